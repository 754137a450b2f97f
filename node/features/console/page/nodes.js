// Node helpers that several views share: status, utilization, grouping and short names.

import { bar } from './components.js';
import { h } from './dom.js';
import { bytes, cores, decimal, duration, percent } from './format.js';

export const CONDITIONS = { lost: 'stopped or unreachable', unfit: 'unhealthy', asleep: 'asleep', cordoned: 'cordoned', full: 'full', well: 'healthy' };
export const MARKS = { lost: '✕', unfit: '!', asleep: '☾', cordoned: '⊘' };
const FULL = 0.95;
const TILE_CHARACTERS = 4; // the length of a name that fits on a small tile
// A test compares this list with scheduler/placement/requirements.py.
const BUILT_IN_LABELS = [
  'arch', 'capabilities', 'cgroup', 'checks', 'classes', 'cpu-binding', 'devices', 'disks', 'files', 'fofoca', 'host', 'images', 'kernel', 'limits',
  'network', 'networks', 'node', 'processes', 'pulls', 'ranges', 'runtime', 'seccomp', 'security', 'services', 'volumes', 'volumes-writable',
];

export const isBuiltInLabel = (name) => BUILT_IN_LABELS.includes(name) || name.startsWith('max.');

/** Return the words for the deadline of a node's drain. */
export const drainDeadline = ({ drain_deadline_unix_s: unixS }) => {
  if (typeof unixS !== 'number') return 'no deadline';
  const remainingS = unixS - Date.now() / 1000;
  return remainingS > 0 ? `deadline in ${duration(Math.round(remainingS))}` : 'deadline passed';
};

/** Return whether the node's figures come from its last report before it became unreachable. */
export const isStale = (node) => node.state !== 'alive';

export const isAsleep = (node) => ['asleep', 'starting'].includes(node.state);

/** Return how long hosts have slept in total, in hours. */
export function sleptHours(nodes) {
  const current = ({ state, since_unix_s }) => (state === 'asleep' ? Math.max(0, Date.now() / 1000 - since_unix_s) : 0);
  return nodes.reduce((sum, { power }) => sum + (power ? power.earlier_sleep_s + current(power) : 0), 0) / 3600;
}

/** Return the node's most important condition, as a key of CONDITIONS. */
export function condition(node) {
  if (isAsleep(node)) return 'asleep';
  if (node.state !== 'alive') return 'lost';
  if (node.condition === 'unhealthy') return 'unfit';
  if (!node.accepting) return 'cordoned';
  return utilization(node, 'fuller') >= FULL ? 'full' : 'well';
}

export const statusText = (node) => [node.state, node.condition].filter(Boolean).join(', ');

/** Return the amount of a GPU type or custom resource in one of a node's `allocatable`, `committed` or `capacity`. */
export const extraCount = (amounts, name) => (Object.hasOwn(amounts.extra ?? {}, name) ? amounts.extra[name] : 0);

/** Return the names of the nodes' GPUs and custom resources. Types such as gpu/a100 also count as their base name. */
export function extraNames(nodes, { types = false } = {}) {
  const names = new Set(nodes.flatMap((node) => Object.keys(node.allocatable.extra ?? {})));
  return [...names].filter((name) => types || !name.includes('/')).sort();
}

/** Return the committed amount of a GPU type or custom resource. Parts of GPUs count as fractions. */
export const extraCommitted = (node, name) => extraCount({ extra: node.committed_gpus }, name) || extraCount(node.committed, name);

const extraRatio = (node, name) => `${decimal(extraCommitted(node, name))}/${extraCount(node.allocatable, name)}`;
const extraShare = (node, name) => extraCommitted(node, name) / (extraCount(node.allocatable, name) || 1);

/** Describe a node's committed GPUs and custom resources, as in "4/4 gpu". */
export const extraText = (node) => extraNames([node]).map((name) => `${extraRatio(node, name)} ${name}`).join(', ');

/** Describe the total committed and allocatable amounts of all resources. */
export function committedText(nodes) {
  const total = (amountOf) => nodes.reduce((sum, node) => sum + amountOf(node), 0);
  const describe = (amountOf, format, label, committed = (node) => amountOf(node.committed)) =>
    `${format(total(committed))} of ${format(total((node) => amountOf(node.allocatable)))} ${label}`;
  return [
    describe((amounts) => amounts.cpu_milli, cores, 'CPU cores'),
    describe((amounts) => amounts.memory_bytes, bytes, 'memory'),
    ...extraNames(nodes).map((name) => describe((amounts) => extraCount(amounts, name), decimal, name, (node) => extraCommitted(node, name))),
  ].join(', ');
}

/**
 * Return a fraction that can exceed 1. It is relative to the allocatable amount, except for the measure 'fuller',
 * which is the largest committed share of a permitted amount. 'extra:NAME' selects a GPU or custom resource.
 */
export function utilization(node, measure) {
  // An overcommitted node can run out of memory while it is far from its permitted amount.
  if (measure === 'load') return Math.max(...['fuller', 'cpuUsed', 'memoryUsed'].map((part) => utilization(node, part)));
  if (measure.startsWith('extra:')) return extraShare(node, measure.slice('extra:'.length));
  const share = (amounts, field) => amounts[field] / (node.allocatable[field] || 1);
  const shares = {
    memory: share(node.committed, 'memory_bytes'),
    cpu: share(node.committed, 'cpu_milli'),
    memoryUsed: share(node.used, 'memory_bytes'),
    cpuUsed: share(node.used, 'cpu_milli'),
  };
  if (measure !== 'fuller') return shares[measure];
  return Math.max(shares.memory / (node.permitted.memory || 1), shares.cpu / (node.permitted.cpu || 1), ...extraNames([node]).map((name) => extraShare(node, name)));
}

/** Draw the used and committed amounts as a bar whose length is the allocatable amount, even if the node overcommits. */
export function amountBar(node, field, ratio, format) {
  const allocatable = node.allocatable[field];
  const whole = allocatable || 1;
  const description = `used ${format(node.used[field])}, committed ${format(node.committed[field])},`
    + ` permitted ${format(allocatable * node.permitted[ratio])}, allocatable ${format(allocatable)}`;
  return bar(description, node.used[field] / whole, node.committed[field] / whole, null);
}

/** Describe a node's permitted overcommit ratios. */
export const ratioText = ({ permitted }) => `CPU ${decimal(permitted.cpu)}, memory ${decimal(permitted.memory)}`;

/** Draw a labelled bar for each resource of a node. */
export function tileRows(node) {
  const row = (label, drawing, share) => h('span', { class: 'tile-row' }, h('i', {}, label), drawing, h('i', {}, percent(share)));
  const extraRow = (name) => {
    const label = `${name} ${extraRatio(node, name)}`;
    return row(label, bar(`${label} committed`, 0, extraShare(node, name), null), extraShare(node, name));
  };
  return [
    row('CPU', amountBar(node, 'cpu_milli', 'cpu', cores), utilization(node, 'cpu')),
    row('memory', amountBar(node, 'memory_bytes', 'memory', bytes), utilization(node, 'memory')),
    ...extraNames([node]).map(extraRow),
    (node.permitted.cpu !== 1 || node.permitted.memory !== 1) && h('span', { class: 'tile-row ratio' }, `permitted ratio: ${ratioText(node)}`),
  ];
}

/** Return a name without the number after its last word, or else without its last part: "cpu" for cpu033, and "gpu-" for gpu-a. */
function stemOf(name) {
  const toSeparator = name.replace(/[^-._]*$/, '');
  const isNumberedWord = /[^-._\d]{2}\d+$/.test(name);
  return isNumberedWord ? name.replace(/\d+$/, '') : toSeparator;
}

/** Return the prefix that small tiles omit: "gpu-" for gpu-a and gpu-b, "cpu" for cpu033 and cpu034, but "" for n1 and n2. */
export function commonPrefix(names) {
  if (names.length < 2) return '';
  let start = names[0];
  for (const name of names) while (!name.startsWith(start)) start = start.slice(0, -1);
  const toSeparator = start.replace(/[^-._]*$/, '');
  if (names.every((name) => name.length - toSeparator.length <= TILE_CHARACTERS)) return toSeparator;
  const toNumber = start.replace(/\d+$/, '');
  return names.every((name) => /^\d/.test(name.slice(toNumber.length))) ? toNumber : toSeparator;
}

/** Group nodes by a label's value, by name prefix ('name') or not at all ('none'). Return [[group, nodes], ...]. */
export function grouped(nodes, by) {
  const groups = new Map();
  for (const node of nodes) {
    const stem = stemOf(node.name).replace(/[-._]$/, '');
    const group = by === 'none' ? '' : by === 'name' ? stem : node.labels[by] ?? `no ${by}`;
    groups.set(group, [...(groups.get(group) ?? []), node]);
  }
  return [...groups].sort(([a], [b]) => a.localeCompare(b, 'en', { numeric: true }));
}

/** Return the labels that are useful for grouping: those with several values, but at most one value per two nodes. */
export function groupings(nodes) {
  const values = new Map();
  for (const node of nodes) {
    for (const [name, value] of Object.entries(node.labels)) values.set(name, (values.get(name) ?? new Set()).add(value));
  }
  return [...values].filter(([, found]) => found.size > 1 && found.size <= nodes.length / 2).map(([name]) => name).sort().slice(0, 20);
}

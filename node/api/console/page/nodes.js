// Node helpers that several views share: status, utilization, grouping and short names.

import { bar } from './components.js';

export const CONDITIONS = { lost: 'unreachable', unfit: 'unhealthy', cordoned: 'cordoned', full: 'full', well: 'healthy' };
export const MARKS = { lost: '✕', unfit: '!', cordoned: '⊘' };
const FULL = 0.95;
// A test compares this list with scheduler/placement/requirements.py.
const BUILT_IN_LABELS = [
  'arch', 'capabilities', 'cgroup', 'checks', 'classes', 'cpu-binding', 'devices', 'disks', 'files', 'fofoca', 'host', 'images', 'kernel', 'limits',
  'network', 'networks', 'node', 'processes', 'pulls', 'ranges', 'runtime', 'seccomp', 'security', 'services', 'volumes', 'volumes-writable',
];

export const isBuiltInLabel = (name) => BUILT_IN_LABELS.includes(name) || name.startsWith('max.');

/** Return whether the node's figures come from its last report before it became unreachable. */
export const isStale = (node) => node.state !== 'alive';

/** Return the node's most important condition, as a key of CONDITIONS. */
export function condition(node) {
  if (node.state !== 'alive') return 'lost';
  if (node.trouble) return 'unfit';
  if (node.draining || !node.accepting) return 'cordoned';
  return utilization(node, 'fuller') >= FULL ? 'full' : 'well';
}

export function statusText(node) {
  if (node.stand_in) return `${node.state}, its jobs failed over to ${node.stand_in}`;
  if (node.draining) return `${node.state}, draining`;
  if (node.trouble) return `${node.state}, unhealthy`;
  return node.accepting || node.state !== 'alive' ? node.state : `${node.state}, cordoned`;
}

/** Return the committed or used fraction of the permitted amount. The result can exceed 1. */
export function utilization(node, measure) {
  const share = (amounts, field, ratio) => amounts[field] / (node.allocatable[field] * node.permitted[ratio] || 1);
  const shares = {
    memory: share(node.committed, 'memory_bytes', 'memory'),
    cpu: share(node.committed, 'cpu_milli', 'cpu'),
    memoryUsed: share(node.used, 'memory_bytes', 'memory'),
    cpuUsed: share(node.used, 'cpu_milli', 'cpu'),
  };
  return measure === 'fuller' ? Math.max(shares.memory, shares.cpu) : shares[measure];
}

/**
 * Draw the used and committed amounts as a bar. Its length is the larger of the allocatable and permitted amounts. With
 * overcommit, a mark shows the allocatable amount.
 */
export function amountBar(node, field, ratio, format) {
  const allocatable = node.allocatable[field];
  const whole = allocatable * Math.max(1, node.permitted[ratio]) || 1;
  const description = `used ${format(node.used[field])}, committed ${format(node.committed[field])},`
    + ` permitted ${format(allocatable * node.permitted[ratio])}, allocatable ${format(allocatable)}`;
  const mark = node.permitted[ratio] > 1 ? allocatable / whole : null;
  return bar(description, node.used[field] / whole, node.committed[field] / whole, mark);
}

/** Return the names' common prefix, up to a separator: "gpu-" for gpu-a and gpu-b, but "" for n1 and n2. */
export function commonPrefix(names) {
  if (names.length < 2) return '';
  let start = names[0];
  for (const name of names) while (!name.startsWith(start)) start = start.slice(0, -1);
  return start.slice(0, start.search(/[^-._]*$/));
}

/** Group nodes by a label's value, by name prefix ('name') or not at all ('none'). Return [[group, nodes], ...]. */
export function grouped(nodes, by) {
  const groups = new Map();
  for (const node of nodes) {
    const stem = node.name.replace(/[-._]?[^-._]*$/, '');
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

// The table of committed, used and peak resources, for one node or for all nodes.

import { h } from './dom.js';
import { bytes, cores, decimal, percent, plural } from './format.js';
import { badge, sorted, table, toNode } from './components.js';
import { extraCommitted, extraCount, extraNames, isAsleep, isStale } from './nodes.js';

/** Each resource is [label, field in amounts, field in ratios, formatter]. */
export const RESOURCES = [['CPU', 'cpu_milli', 'cpu', cores], ['memory', 'memory_bytes', 'memory', bytes]];
export const COLUMNS = ['used', 'predicted peak', 'committed', 'permitted', 'allocatable', 'pressure'];

/** Return RESOURCES, followed by the node's GPUs and custom resources. Those have no ratio. */
export const resourcesOf = (node) => [...RESOURCES, ...extraNames([node], { types: true }).map((name) => [name, name, null, decimal])];

export const amountOf = (amounts, [, field, ratio]) => (ratio ? amounts[field] ?? 0 : extraCount(amounts, field));

const fractionOfAllocatable = (part) => ([node, resource]) => amountOf(node[part] ?? {}, resource) / (amountOf(node.allocatable, resource) || 1);
const SORT_KEYS = { pressure: 'waiting', 'predicted peak': 'peak' };
const BY = {
  node: ([node]) => node.name,
  used: fractionOfAllocatable('used'),
  peak: fractionOfAllocatable('peak'),
  committed: fractionOfAllocatable('committed'),
  permitted: ([node, [, , ratio]]) => node.permitted[ratio] ?? 1,
  waiting: ([node, [, , ratio]]) => node.pressure?.[ratio] ?? 0,
};

/**
 * Return the cell texts for COLUMNS. Some kernels report no pressure.
 */
export function cells(node, [, field, ratio, format]) {
  if (!ratio) {
    const allocatable = format(extraCount(node.allocatable, field));
    const busy = field === 'gpu' ? node.gpu_load?.utilization ?? null : null;
    return [busy === null ? '' : format(busy * extraCount(node.allocatable, field)), '', format(extraCommitted(node, field)), allocatable, allocatable, ''];
  }
  const permitted = node.permitted[ratio];
  const how = node.learns?.includes(ratio) ? ' (learned)' : permitted === 1 ? '' : ` (ratio ${decimal(permitted)})`;
  return [
    format(node.used[field]), node.peak ? format(node.peak[field]) : '', format(node.committed[field]),
    format(Math.round(node.allocatable[field] * permitted)) + how, format(node.allocatable[field]),
    node.pressure?.[ratio] === undefined ? '' : percent(node.pressure[ratio]),
  ];
}

/**
 * Build a table with the totals of all live nodes, followed by one row per node and resource. Amounts are sorted as
 * fractions of the allocatable amount.
 */
export function resourceTable(nodes, shown, sort, currentLink) {
  const row = (name, of, resource) => ({ key: `${resource[0]} of ${of.name}`, cells: [name, resource[0], ...cells(of, resource)] });
  const columns = COLUMNS.map((name) => `#${SORT_KEYS[name] ?? name}|${name}`);
  const all = combine(nodes.filter((node) => node.state === 'alive'));
  const lineCount = nodes.slice(0, shown).flatMap(resourcesOf).length;
  const lines = sorted(nodes.flatMap((node) => resourcesOf(node).map((resource) => [node, resource])), sort, BY).slice(0, lineCount);
  return table(plural(nodes.length, 'node'), ['node', 'resource', ...columns], [
    ...resourcesOf(all).map((resource) => row(h('b', {}, 'all live nodes'), all, resource)),
    ...lines.map(([node, resource]) => row([toNode(node.name), isStale(node) && [' ', isAsleep(node) ? badge(node.state) : badge('stale', 'lost')]], node, resource)),
  ], { by: BY, sort, currentLink });
}

/** Return the highest pressure on a resource, or undefined if no node reports it. */
function highestPressure(nodes, resource) {
  const known = nodes.map((node) => node.pressure?.[resource]).filter((value) => value !== undefined);
  return known.length ? Math.max(...known) : undefined;
}

/** Combine nodes into one summary. Amounts are added, and the pressure is the maximum of any node. */
function combine(nodes) {
  const sum = (amount) => Object.fromEntries(RESOURCES.map(([, field, ratio]) => [field, nodes.reduce((total, node) => total + amount(node, field, ratio), 0)]));
  const [allocatable, used, committed] = ['allocatable', 'used', 'committed'].map((part) => sum((node, field) => node[part][field]));
  const permitted = sum((node, field, ratio) => node.allocatable[field] * node.permitted[ratio]);
  const sumExtra = (amount) => Object.fromEntries(extraNames(nodes, { types: true })
    .map((name) => [name, nodes.reduce((total, node) => total + amount(node, name), 0)]));
  allocatable.extra = sumExtra((node, name) => extraCount(node.allocatable, name));
  committed.extra = sumExtra(extraCommitted);
  return {
    name: '', allocatable, used, committed, learns: nodes.flatMap((node) => node.learns ?? []),
    peak: nodes.every((node) => node.peak) && sum((node, field) => node.peak[field]),
    permitted: Object.fromEntries(RESOURCES.map(([, field, ratio]) => [ratio, permitted[field] / (allocatable[field] || 1)])),
    pressure: Object.fromEntries(RESOURCES.map(([, , ratio]) => [ratio, highestPressure(nodes, ratio)])),
  };
}

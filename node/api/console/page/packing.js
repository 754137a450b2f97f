// Draws a node's capacity with the requests of its jobs packed into it, and its measured usage below.

import { h } from './dom.js';
import { plural } from './format.js';
import { legendEntry } from './chart.js';
import { RESOURCES } from './resources.js';

const SEGMENTS_MAX = 40;

/** Return a map from node names to `{ job, count }` entries, which count each job's running tasks on that node. */
export function jobsByNode(jobs) {
  const found = new Map();
  for (const job of jobs) {
    const counts = new Map();
    for (const task of job.listed ?? []) if (task.state === 'running') counts.set(task.node, (counts.get(task.node) ?? 0) + 1);
    for (const [node, count] of counts) (found.get(node) ?? found.set(node, []).get(node)).push({ job, count });
  }
  return found;
}

export const packingLegend = () => h('p', { class: 'legend' },
  legendEntry('outlined', 'requested by a job'), legendEntry('other', 'requested by other tasks'), legendEntry('filled', 'used'),
  legendEntry('mark', 'allocatable, if the node overcommits'));

/** Draw one bar for each resource. The bar's length is the amount that the node may commit. */
export const packing = (node, entries = []) => RESOURCES.map((resource) => resourceBar(node, entries, resource));

function resourceBar(node, entries, [label, field, ratio, format]) {
  const [allocatable, committed, used] = [node.allocatable[field], node.committed[field], node.used[field]];
  const whole = Math.max(allocatable, allocatable * node.permitted[ratio], committed, 1);
  const share = (amount) => `${(100 * Math.min(amount, whole) / whole).toFixed(2)}%`;
  const text = `${format(committed)} requested and ${format(used)} used of ${format(allocatable)}${ratio === 'cpu' ? ' cores' : ''}`;
  let offset = 0;
  const segments = entries.slice(0, SEGMENTS_MAX).map(({ job, count }) => {
    const amount = count * (job.asked[field] ?? 0);
    offset += amount;
    // A nested SVG element clips the name to its segment.
    return h('svg:svg', { x: share(offset - amount), width: share(amount), height: 22, class: 'segment', 'data-act': 'openJob', 'data-job': job.id },
      h('svg:title', {}, `Job ${job.id} (${job.name}): ${plural(count, 'task')}, ${format(amount)} ${label}`),
      h('svg:rect', { width: '100%', height: 22 }), amount / whole > 0.15 && h('svg:text', { x: 4, y: 15 }, job.name));
  });
  return h('div', { class: 'packing' },
    h('small', {}, h('span', {}, h('b', {}, label), ` ${text}`),
      h('span', {}, `overcommit ratio ${(committed / (allocatable || 1)).toFixed(2)}, limit ${node.permitted[ratio].toFixed(2)}`)),
    h('svg:svg', { height: 31, width: '100%', role: 'img', 'aria-label': `${label}: ${text}` },
      h('svg:rect', { class: 'other', width: share(committed), height: 22 }), segments,
      h('svg:rect', { class: 'filled', y: 24, width: share(used), height: 7 }),
      whole > allocatable && h('svg:rect', { class: 'mark', x: share(allocatable), width: 2, height: 31 })));
}

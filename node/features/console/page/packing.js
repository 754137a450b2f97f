// Draws a node's capacity with its tasks packed into it. Each task shows its request and its measured use.

import { h } from './dom.js';
import { legendEntry } from './chart.js';
import { decimal } from './format.js';
import { extraCommitted, extraCount, extraNames } from './nodes.js';
import { taskLabel } from './ranks.js';
import { RESOURCES } from './resources.js';

const SEGMENTS_MAX = 128;

/** Fetch the unfinished tasks of a live node from that node. Resolve to `{ tasks, error }`. */
export async function loadTasks(api, name, signal) {
  try {
    const { data } = await api.get(`/v1/nodes/${encodeURIComponent(name)}/tasks`, { signal });
    return { tasks: data.filter((task) => !task.ended) };
  } catch (error) {
    if (signal.aborted || error.status === 401) throw error;
    return { tasks: [], error: error.message };
  }
}

export const packingLegend = () => h('p', { class: 'legend' },
  legendEntry('outlined', 'requested by a task'), legendEntry('filled', 'used by the task above it'), legendEntry('excess', 'uses more than requested'),
  legendEntry('other', 'other tasks'), legendEntry('mark', 'allocatable, if the node overcommits'));

/** Draw one bar for each resource. The bar's length is the amount that the node may commit. */
export const packing = (node, { tasks = [], error } = {}) => [
  RESOURCES.map((resource) => resourceBar(node, tasks, resource)),
  extraNames([node]).map((name) => extraBar(node, name)),
  error && h('p', { class: 'note bad' }, `Cannot load the tasks. ${error}`),
];

function extraBar(node, name) {
  const committed = extraCommitted(node, name);
  const allocatable = extraCount(node.allocatable, name);
  const busy = name === 'gpu' ? node.gpu_load?.utilization ?? null : null;
  const text = `${decimal(committed)} requested${busy === null ? '' : ` and ${decimal(busy * allocatable)} used`} of ${allocatable}`;
  return h('div', { class: 'packing' },
    h('small', {}, h('span', {}, h('b', {}, name), ` ${text}`)),
    h('svg:svg', { height: 12, width: '100%', role: 'img', 'aria-label': `${name}: ${text}` },
      h('svg:rect', { class: 'outlined', width: `${(100 * Math.min(1, committed / (allocatable || 1))).toFixed(2)}%`, height: 12 })));
}

function resourceBar(node, tasks, [label, field, ratio, format]) {
  const [allocatable, committed, used] = [node.allocatable[field], node.committed[field], node.used[field]];
  const whole = Math.max(allocatable, allocatable * node.permitted[ratio], committed, 1);
  const share = (amount) => `${(100 * Math.min(amount, whole) / whole).toFixed(2)}%`;
  const text = `${format(committed)} requested and ${format(used)} used of ${format(allocatable)}${ratio === 'cpu' ? ` core${allocatable === 1000 ? '' : 's'}` : ''}`;
  let offset = 0;
  const segments = tasks.toSorted((a, b) => b[field] - a[field]).slice(0, SEGMENTS_MAX).map((task) => {
    const [amount, use] = [task[field], task[`used_${field}`] ?? null];
    offset += amount;
    // A nested SVG element clips the name to its segment.
    return h('svg:svg', { x: share(offset - amount), width: share(amount), height: 31, class: 'segment', 'data-act': 'openJob', 'data-job': task.job },
      h('svg:title', {}, `Task ${task.job}.${taskLabel(task.index)} (${task.name}), ${label}: ${format(amount)} requested, ${use === null ? 'not measured' : `${format(use)} used`}`),
      h('svg:rect', { class: 'request', width: '100%', height: 22 }), amount / whole > 0.02 + 0.013 * Math.min(16, task.name.length) && h('svg:text', { x: 4, y: 15 }, task.name),
      use > 0 && h('svg:rect', { class: use > 1.05 * amount ? 'excess' : 'filled', x: 1, y: 23, width: `${(100 * Math.min(1, use / amount)).toFixed(1)}%`, height: 7 }));
  });
  return h('div', { class: 'packing' },
    h('small', {}, h('span', {}, h('b', {}, label), ` ${text}`),
      h('span', {}, `overcommit ratio ${(committed / (allocatable || 1)).toFixed(2)}, limit ${node.permitted[ratio].toFixed(2)}`)),
    h('svg:svg', { height: 31, width: '100%', role: 'img', 'aria-label': `${label}: ${text}` },
      h('svg:rect', { class: 'other', x: share(offset), width: share(Math.max(0, committed - offset)), height: 22 }), segments,
      whole > allocatable && h('svg:rect', { class: 'mark', x: share(allocatable), width: 2, height: 31 })));
}

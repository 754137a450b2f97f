// The state of a node's GPUs, and the GPU usage of tasks. An unknown value is left out.

import { h } from './dom.js';
import { bytes, counted, decimal, percent, plural } from './format.js';
import { badge, reason, table, toJob } from './components.js';

const COLOURS = { free: 'well', allocated: 'full', cordoned: 'cordoned', withdrawn: 'unfit' };
const JOULES_PER_WATT_HOUR = 3600;

const ifKnown = (value, format) => (typeof value === 'number' ? format(value) : '');
const watts = (value) => `${counted(value)} W`;

/** Describe the GPU usage of a task or a job since its start, as in "40 % busy, peak 10 GiB". */
export const gpuUsageText = (usage) => [
  ifKnown(usage?.utilization, (share) => `${percent(share)} busy`),
  ifKnown(usage?.memory_peak_bytes, (peak) => `peak ${bytes(peak)}`),
  ifKnown(usage?.energy_joules, (joules) => `${decimal(joules / JOULES_PER_WATT_HOUR)} Wh`),
].filter(Boolean).join(', ');

/** Describe the `gpu` of a job's request. */
export const gpuNeedText = ({ memory_bytes: size, milli, type }) =>
  [size && `${bytes(size)} of GPU memory`, milli && `${percent(milli / 1000)} of a GPU`, type && `type ${type}`].filter(Boolean).join(', ');

export const hasGpus = (node) => Boolean(node.allocatable.extra?.gpu || node.withdrawn?.gpu);

/** Fetch the GPUs of a live node. Resolve to `{ gpus, error }`. */
export async function loadGpus(api, name, signal) {
  try {
    return { gpus: (await api.get(`/v1/nodes/${encodeURIComponent(name)}/gpus`, { signal })).data };
  } catch (error) {
    if (signal.aborted || error.status === 401) throw error;
    return { error: error.message };
  }
}

export function gpuTable({ gpus = [], error }) {
  if (error) return h('p', { class: 'note bad' }, `Cannot load the GPUs. ${error}`);
  const holder = (task, position) => [position > 0 && ', ', task.job === null ? 'another user' : toJob(task.job), task.part_bytes > 0 && ` (${bytes(task.part_bytes)})`];
  const memory = (gpu) => [ifKnown(gpu.used_memory_bytes, bytes), ifKnown(gpu.memory_bytes, bytes)];
  return gpus.length > 0 && table(`${plural(gpus.length, 'GPU')} at the latest reading`,
    ['#GPU', 'type', 'state', '#busy', '#memory used', '#memory', '#power', 'jobs and parts', 'reason'],
    gpus.map((gpu) => ({ key: String(gpu.index), cells: [
      gpu.index, gpu.type, badge(gpu.state, COLOURS[gpu.state]), ifKnown(gpu.utilization, percent), ...memory(gpu), ifKnown(gpu.power_watts, watts),
      gpu.tasks.length > 0 && h('span', {}, gpu.tasks.map(holder)), reason(gpu.reason),
    ] })));
}

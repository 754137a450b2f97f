// A task's CPU and memory use against its request, from the history that its node records.

import { h } from '../dom.js';
import { bytes, cores, duration, percent, plural, timestamp } from '../format.js';
import { HEIGHT, axisMaximum, chart, legendEntry } from '../chart.js';
import { bar } from '../components.js';
import { gpuTable, gpuUsageText, loadGpus } from '../gpus.js';
import { taskLabel } from '../ranks.js';

const WIDTH = 1000;
const MEASURABLE_S = 1; // the CPU time of a shorter task is mostly that of its container's set-up

/** Fetch the GPUs of a running task, and their usage since its start. */
async function loadTaskGpus(api, job, task, signal) {
  const { data } = await api.get(`/v1/nodes/${encodeURIComponent(task.node)}/tasks?job=${job.id}`, { signal });
  const { gpus, error } = await loadGpus(api, task.node, signal);
  const isOwn = (holder) => holder.job === job.id && holder.index === task.index;
  return { gpu: data.find(isOwn)?.gpu, devices: { gpus: gpus?.filter((gpu) => gpu.tasks.some(isOwn)), error } };
}

const mayHaveGpus = ({ extra = {}, gpu, whole_node: wholeNode } = {}) => gpu || wholeNode || Object.keys(extra).some((name) => name.split('/')[0] === 'gpu');

/** Fetch the history of a task, and its GPUs. Resolve to `{ steps, gpu, devices, error }`. */
export async function loadUsage(api, job, task, signal) {
  if (!task?.node || task.state === 'pending') return {};
  try {
    const steps = (await api.get(`/v1/jobs/${job.id}/usage?task=${task.index}`, { signal })).data;
    return { steps, ...(task.state === 'running' && mayHaveGpus(job.asked) && await loadTaskGpus(api, job, task, signal)) };
  } catch (error) {
    if (signal.aborted || error.status === 401) throw error;
    return { error: error.message };
  }
}

function usageChart(title, steps, field, got, format, base) {
  const request = got[field];
  const peak = Math.max(...steps.map((each) => each[field]));
  const most = axisMaximum(Math.max(request, peak) * 1.05, base);
  const [from, to] = [steps[0].start_unix_s, steps.at(-1).end_unix_s];
  const y = (value) => (HEIGHT * (1 - value / most)).toFixed(1);
  const outline = steps.map((each) => `V${y(each[field])}H${(WIDTH * (each.end_unix_s - from) / (to - from || 1)).toFixed(1)}`).join('');
  const [used, wanted] = [`${format(steps.at(-1)[field])} last used, at most ${format(peak)}`, `${format(request)} ${got.word}`];
  return chart({
    title, most, format, width: WIDTH, legend: [legendEntry('outlined', used), legendEntry('line', wanted)],
    description: `${title}: ${used}, ${wanted}`, ticks: [timestamp(from), timestamp(to)],
  }, h('svg:path', { class: 'outlined', d: `M0 ${HEIGHT}${outline}V${HEIGHT}z` }), h('svg:path', { class: 'line', d: `M0 ${y(request)}H${WIDTH}` }));
}

function totals({ cpu_ns: cpuNs, memory_peak_bytes: peak, started_unix_s: started, ended_unix_s: ended }, got) {
  const meter = (title, used, request, format) => {
    const text = `${format(used)} of ${format(request)} ${got.word} (${percent(used / request)})`;
    return h('div', {}, h('b', {}, title), h('p', { class: 'note' }, text, bar(text, used / request, 0, null)));
  };
  return h('div', { class: 'graphs' },
    ended - started >= MEASURABLE_S ? meter(`Mean CPU cores over ${duration(ended - started)}`, cpuNs / 1e6 / (ended - started), got.cpu_milli, cores)
      : h('div', {}, h('b', {}, 'CPU time'), h('p', { class: 'note' }, `${Math.round(cpuNs / 1e6)} ms. The run was too short to measure a rate, so summaries count it as one second.`)),
    peak > 0 && meter('Peak memory', peak, got.memory_bytes, bytes));
}

/** Describe the real usage of all tasks of one run in a paragraph. `run` is its ID if the page combines several runs. */
export function jobUsage({ summary, run, asked }) {
  if (!summary?.running && !summary?.finished) return null;
  const amounts = (cpu, memory) => `${cores(cpu)} CPU${memory ? `, ${bytes(memory)}` : ''}`;
  const group = (title, used) => used && [h('b', {}, title), ` Mean use of ${plural(used.tasks, 'task')}: `
    + `${amounts(used.cpu_milli, used.memory_bytes)} (highest: ${amounts(used.cpu_milli_max, used.memory_bytes_max)}). `,
  gpuUsageText(used.gpu) && `GPUs: ${gpuUsageText(used.gpu)}. `];
  return h('p', { class: 'note', 'data-key': run ? `summary ${run}` : 'summary' },
    run && h('b', {}, `Run ${run}. `),
    group(`Running on ${plural(summary.nodes, 'node')}.`, summary.running),
    group('Finished.', summary.finished),
    asked?.cpu_milli && `Requested per task: ${amounts(asked.cpu_milli, asked.memory_bytes)}.`);
}

/** Return the CPU and memory of a task's latest attempt. A row, a retry, a resize or an exclusive node changes them. */
function allocation(task, asked) {
  const grant = task.grants?.find(({ node }) => node === task.node);
  const { cpu_milli: cpu, memory_bytes: memory } = { ...asked, ...task.asked, ...task.resize, ...task.result?.asked, ...grant };
  return { cpu_milli: cpu, memory_bytes: memory, word: cpu === asked.cpu_milli && memory === asked.memory_bytes ? 'requested' : 'allocated' };
}

/** Draw the history of a task, and its totals if it has finished. */
export function taskUsage({ steps = [], gpu, devices = {}, error }, task, asked) {
  const running = task?.state === 'running';
  const gpuText = gpuUsageText(running ? gpu : task?.result?.gpu);
  if (!asked?.cpu_milli || !(running || task?.result?.started_unix_s)) return null;
  const got = allocation(task, asked);
  return h('section', { 'aria-label': 'Resource use', 'data-key': 'usage' },
    h('h2', {}, `Resource use of task ${taskLabel(task.index)}`),
    error && h('p', { class: 'note' }, `Cannot load the history. ${error}`),
    running && !error && !steps.length && h('p', { class: 'note' }, 'The graphs appear after the first two samples.'),
    steps.length > 0 && h('div', { class: 'graphs' },
      usageChart('CPU (cores)', steps, 'cpu_milli', got, cores), usageChart('Memory', steps, 'memory_bytes', got, bytes, 1024)),
    !running && totals(task.result, got),
    gpuText && h('p', { 'data-key': 'gpu' }, h('b', {}, 'GPU use over the run: '), gpuText),
    running && gpuTable(devices));
}

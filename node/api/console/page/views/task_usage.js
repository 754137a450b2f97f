// A task's CPU and memory use against its request. Nodes store no history per task, so the page takes its own samples.

import { h } from '../dom.js';
import { bytes, cores, duration, percent, timestamp } from '../format.js';
import { HEIGHT, axisMaximum, chart, legendEntry } from '../chart.js';
import { bar } from '../components.js';

const SAMPLES_MAX = 1200;
const WIDTH = 1000;
const INTERVAL_MIN_S = 1;

/** Add a sample of a running task to `history`. A new task or attempt starts a new history. */
export async function sampleUsage(api, history, id, task, signal) {
  const key = `${task?.index}.${task?.attempt}`;
  if (history.key !== key) Object.assign(history, { key, samples: [], last: null, error: '' });
  if (task?.state !== 'running') return;
  try {
    const { data } = await api.get(`/v1/jobs/${encodeURIComponent(id)}/steps?tasks=${task.index}`, { signal });
    const [usage, atS] = [data.find((each) => each.task === task.index), Date.now() / 1000];
    const { last } = history;
    history.error = usage ? '' : 'its node reported no measurement';
    if (!usage || (last && atS - last.atS < INTERVAL_MIN_S)) return;
    if (last) history.samples.push({ atS, cpu_milli: Math.max(0, 1000 * (usage.cpu_s - last.cpuS) / (atS - last.atS)), memory_bytes: usage.memory_bytes });
    history.samples = history.samples.slice(-SAMPLES_MAX);
    history.last = { atS, cpuS: usage.cpu_s };
  } catch (error) {
    if (signal.aborted || error.status === 401) throw error;
    history.error = error.message;
  }
}

function usageChart(title, samples, field, request, format, base) {
  const most = axisMaximum(Math.max(request, ...samples.map((each) => each[field])) * 1.05, base);
  const [from, to] = [samples[0].atS, samples.at(-1).atS];
  const y = (value) => (HEIGHT * (1 - value / most)).toFixed(1);
  const points = samples.map((each) => `L${(WIDTH * (each.atS - from) / (to - from)).toFixed(1)} ${y(each[field])}`).join('');
  const [now, wanted] = [`${format(samples.at(-1)[field])} used`, `${format(request)} requested`];
  return chart({
    title, most, format, width: WIDTH, legend: [legendEntry('filled', now), legendEntry('line', wanted)],
    description: `${title}: ${now}, ${wanted}`, ticks: [timestamp(from), timestamp(to)],
  }, h('svg:path', { class: 'filled', d: `M0 ${HEIGHT}${points}V${HEIGHT}z` }), h('svg:path', { class: 'line', d: `M0 ${y(request)}H${WIDTH}` }));
}

function totals({ cpu_ns: cpuNs, memory_peak_bytes: peak, started_unix_s: started, ended_unix_s: ended }, asked) {
  const meter = (title, used, request, format) => {
    const text = `${format(used)} of ${format(request)} requested (${percent(used / request)})`;
    return h('div', {}, h('b', {}, title), h('p', { class: 'note' }, text, bar(text, used / request, 0, null)));
  };
  return h('div', { class: 'graphs' },
    ended > started && meter(`Mean CPU cores over ${duration(ended - started)}`, cpuNs / 1e6 / (ended - started), asked.cpu_milli, cores),
    peak > 0 && meter('Peak memory', peak, asked.memory_bytes, bytes));
}

/** Draw the samples of a running task, and the totals of a finished one. */
export function taskUsage({ samples = [], error }, task, asked) {
  const running = task?.state === 'running';
  if (!asked?.cpu_milli || !(running || task?.result?.started_unix_s)) return null;
  return h('section', { 'aria-label': 'Resource use', 'data-key': 'usage' },
    h('h2', {}, `Resource use of task ${task.index}`),
    running && h('p', { class: 'note' }, error ? `Cannot measure the task: ${error}.` : 'The graphs start when you open this page, and need a few seconds of samples.'),
    samples.length > 1 && h('div', { class: 'graphs' },
      usageChart('CPU (cores)', samples, 'cpu_milli', asked.cpu_milli, cores), usageChart('Memory', samples, 'memory_bytes', asked.memory_bytes, bytes, 1024)),
    !running && totals(task.result, asked));
}

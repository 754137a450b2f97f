// Small history graphs for the last three hours, day or week. Each caption repeats the values as text.

import { param } from './url.js';
import { h } from './dom.js';
import { bytes, cores, counted, duration } from './format.js';
import { HEIGHT, axisMaximum, chart, legendEntry } from './chart.js';
import { choice } from './components.js';

const REFRESH_MS = 60_000;
const SPANS = { hours: '3 hours', day: 'day', week: 'week' };
const STEPS = { hours: 180, day: 96, week: 168 };

// A graph consists of areas and an optional line, largest first. Each has a colour, a label and a value function.
const amounts = (field, ratio, format, more) => ({
  field,
  ratio,
  format,
  ...more,
  parts: [
    { colour: 'line', label: 'permitted', of: (step) => step.permitted[field] },
    { colour: 'outlined', label: 'committed', of: (step) => step.committed[field] },
    { colour: 'filled', label: 'used', of: (step) => step.used[field] },
  ],
});
const GRAPHS = {
  CPU: amounts('cpu_milli', 'cpu', cores, { unit: 'cores' }),
  Memory: amounts('memory_bytes', 'memory', bytes, { base: 1024 }),
  // The history lags behind the current number of waiting jobs on the same page, so the legend has no figure.
  Queue: { format: counted, unit: 'jobs', note: 'all users, without jobs on hold or with an open dependency', parts: [{ colour: 'filled', label: 'queued', of: (step) => step.waiting }] },
  'Longest wait': { format: duration, base: 60, parts: [{ colour: 'filled', label: 'wait', of: (step) => step.oldest_wait_s }] },
  'Running tasks': { format: counted, parts: [{ colour: 'filled', label: 'running', of: (step) => step.containers }] },
  'Finished tasks': { format: counted, summed: true, parts: [
    { colour: 'outlined', label: 'finished', of: (step) => step.ended },
    { colour: 'bad', label: 'failed', of: (step) => step.failed },
  ] },
};

const span = () => (Object.hasOwn(SPANS, param('span')) ? param('span') : 'hours');

/** Fetch the history of a node, or of the cluster if `node` is empty, and cache it in `past`. */
export async function loadTrends(api, past, node, signal) {
  if (past.span === span() && Date.now() - past.atMs < REFRESH_MS) return;
  const query = new URLSearchParams({ span: span(), ...(node && { node }) });
  try {
    const { data } = await api.get(`/v1/trends?${query}`, { signal });
    Object.assign(past, { trend: data, error: '' });
  } catch (error) {
    if (signal.aborted || error.status === 401) throw error;
    Object.assign(past, { trend: null, error: error.message });
  }
  Object.assign(past, { span: span(), atMs: Date.now() });
}

/** Draw the named graphs for `nodes`. Return null until data has arrived. */
export function trends(past, names, nodes) {
  if (past.error) return h('p', { class: 'note bad' }, `Cannot load the history: ${past.error}.`);
  if (!past.trend?.steps.length) return null;
  return h('section', { class: 'trends', 'aria-label': 'History' },
    h('div', { class: 'span' }, choice('Last', 'span', SPANS, span())),
    h('div', { class: 'graphs' }, names.map((name) => graph(name, withPhysicalLine(GRAPHS[name], nodes), past.trend))));
}

/** Add a line for the nodes' current size if they overcommit. A full node would otherwise look mostly empty. */
function withPhysicalLine(definition, nodes) {
  const { field, ratio, parts } = definition;
  const alive = nodes.filter((node) => node.state === 'alive');
  if (!field || !alive.some((node) => node.permitted?.[ratio] > 1)) return definition;
  const size = alive.reduce((total, node) => total + node.allocatable[field], 0);
  return { ...definition, parts: parts.toSpliced(-1, 0, { colour: 'line physical', label: 'physical', of: () => size }) };
}

function graph(name, { format, parts, summed, unit, base, note }, { steps, step_s: stepS }) {
  const end = Math.floor(Date.now() / 1000 / stepS) + 1;
  const count = STEPS[span()];
  const placed = steps.map((step) => ({ ...step, x: step.unix_s / stepS - end + count })).filter(({ x }) => x >= 0 && x < count);
  if (!placed.length) return null;
  const most = axisMaximum(Math.max(...parts.flatMap(({ of }) => placed.map(of))), base);
  const now = ({ of }) => (summed ? placed.reduce((sum, step) => sum + of(step), 0) : of(placed.at(-1)));
  const peak = placed.reduce((best, step) => (parts.at(-1).of(step) > parts.at(-1).of(best) ? step : best));
  const description = `${name}, last ${SPANS[span()]}: ${parts.at(-1).label} peaked at ${format(parts.at(-1).of(peak))}, ${ago(peak, end, stepS)}`;
  const title = summed ? `${name} (per ${duration(stepS)})` : unit ? `${name} (${unit})` : name;
  const legend = parts.toReversed().map((part) => legendEntry(part.colour, note ?? `${format(now(part))} ${part.label}`));
  const ticks = [`${duration(count * stepS)} ago`, `${duration(count * stepS / 2)} ago`, 'now'];
  return chart({ title, legend, description, width: count, most, format, ticks },
    parts.map(({ colour, of }) => h('svg:path', { class: colour, d: path(placed, (step) => HEIGHT * (1 - of(step) / most), !colour.startsWith('line')) })),
    placed.map((step) => h('svg:rect', { class: 'touch', x: step.x, width: 1, height: HEIGHT },
      h('svg:title', {}, `${ago(step, end, stepS)}: ${parts.toReversed().map((part) => `${format(part.of(step))} ${part.label}`).join(', ')}`))));
}

/** Return the SVG path of a step graph, filled to the baseline if `closed`. Missing samples leave gaps. */
function path(placed, height, closed) {
  return placed.map((step, index) => {
    const y = height(step).toFixed(1);
    const begins = placed[index - 1]?.x !== step.x - 1;
    const ends = placed[index + 1]?.x !== step.x + 1;
    return `${begins ? `M${step.x} ${closed ? HEIGHT : y}` : ''}V${y}h1${closed && ends ? `V${HEIGHT}z` : ''}`;
  }).join('');
}

function ago(step, end, stepS) {
  const seconds = (end - 1) * stepS - step.unix_s;
  return seconds > 0 ? `${duration(seconds)} ago` : 'now';
}

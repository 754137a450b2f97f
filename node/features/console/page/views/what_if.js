// The form that simulates a change to the cluster, and the forecast waits beside today's.

import { h } from '../dom.js';
import { counted, duration, plural } from '../format.js';
import { table, time, toJob } from '../components.js';

const TIMEOUT_MS = 70_000; // longer than the API's own limit

const field = (label, name, attributes) => h('label', {}, label, h('input', { name, autocomplete: 'off', ...attributes }));
const ratioField = (label, name) => field(label, name, { type: 'number', min: 0.001, max: 100, step: 'any', placeholder: 'as today' });

const changesOf = ({ count, like, remove, cpu, memory }) => ({
  add: count > 0 ? { [like]: Number(count) } : {},
  remove: remove.split(/[\s,]+/).filter(Boolean),
  cpu_ratio: cpu ? Number(cpu) : null,
  memory_ratio: memory ? Number(memory) : null,
});

function result({ headline, complete, until_s: untilS, now, then, jobs, displaced, stranded, assumed, missing, unixS }) {
  const wait = (seconds) => (seconds === null ? '' : duration(Math.round(seconds)));
  const row = (label, name, format) => ({ key: name, cells: [label, format(now[name]), format(then[name])] });
  const total = now.started_jobs + now.unstarted_jobs;
  return h('div', { class: 'card', 'data-key': 'forecast', role: 'status' },
    h('p', {}, h('b', {}, headline)),
    !complete && h('p', { class: 'notice' }, `The forecast reached its time limit, and covers only the next ${duration(untilS)}. `,
      h('code', {}, 'fofoca sim what-if'), ' has no limit.'),
    missing.length > 0 && h('p', { class: 'notice' }, `The forecast lacks the resources and jobs of ${missing.join(', ')}, which did not respond.`),
    displaced > 0 && h('p', {}, `The change displaces ${plural(displaced, 'running task')}, of which ${counted(stranded)} would not restart.`),
    total === 0 ? h('p', {}, 'No job waits.') : h('div', { class: 'side-by-side' },
      table('Waits by time limits, from now until the last task starts, for the jobs that start in both forecasts', ['forecast', '#today', '#with the change'], [
        row('mean wait', 'mean_wait_s', wait), row('longest wait', 'longest_wait_s', wait),
        row(`jobs that start within ${duration(untilS)}`, 'started_jobs', counted), row('jobs that still wait then', 'unstarted_jobs', counted),
      ]),
      table(`Starts of ${jobs.length < total ? `${jobs.length} of ` : ''}${plural(total, 'waiting job')} by time limits, largest change first`,
        ['#job', 'name', 'owner', '#tasks', 'today', 'with the change'],
        jobs.map((job) => ({ key: String(job.job), cells: [toJob(job.job), job.name, job.owner, counted(job.tasks), job.now, job.then] })))),
    h('p', { class: 'note' }, 'Calculated at ', time(unixS), `. Assumptions: ${['no further jobs arrive', 'no hold is released', ...assumed].join('; ')}.`));
}

/** Return the form's `draw(nodes)` and its `acts`. */
export function whatIf(context) {
  const state = { forecast: null, error: '', running: false };
  return {
    draw: (nodes) => [
      h('p', { class: 'note' }, 'Simulate the current jobs on a changed cluster, as if each ran until its time limit. The real cluster stays as it is.'),
      h('form', { class: 'filters what-if', 'data-key': 'what-if', 'data-act': 'forecast', 'data-on': 'submit' },
        field('Add nodes', 'count', { type: 'number', min: 0, placeholder: '0' }),
        h('label', {}, 'like', h('select', { name: 'like' }, nodes.filter((node) => node.allocatable.cpu_milli).map((node) => node.name)
          .sort((a, b) => a.localeCompare(b, 'en', { numeric: true })).map((name) => h('option', { 'data-key': name }, name)))),
        field('Remove nodes', 'remove', { placeholder: 'names, with commas' }),
        ratioField('CPU ratio', 'cpu'), ratioField('Memory ratio', 'memory'),
        h('button', { class: 'primary', disabled: state.running }, state.running ? 'Simulating ...' : 'Forecast')),
      state.error && h('p', { class: 'bad', role: 'alert' }, state.error),
      state.forecast && result(state.forecast),
    ],
    acts: {
      async forecast(form) {
        const body = changesOf(Object.fromEntries(new FormData(form)));
        Object.assign(state, { forecast: null, error: '', running: true });
        context.redraw();
        try {
          const response = await context.api.request('POST', '/v1/what-if', { body, timeoutMs: TIMEOUT_MS });
          state.forecast = { ...await response.json(), unixS: Date.now() / 1000 };
        } catch (error) {
          state.error = error.message;
        }
        state.running = false;
        context.redraw();
      },
    },
  };
}

// The scheduler page: a timeline of running jobs and planned starts, and each node's capacity with its jobs.

import { param, change, link } from '../url.js';
import { h } from '../dom.js';
import { duration, plural } from '../format.js';
import { legendEntry } from '../chart.js';
import { badge, choice, filterField, missing, more, requested, toNode, whyLink } from '../components.js';
import { condition, statusText, utilization } from '../nodes.js';
import { loadTasks, packing, packingLegend } from '../packing.js';

const JOBS_MAX = 500;
const QUEUED_MAX = 50;
const DETAILED_NODES_MAX = 60;
const [NODES_STEP, ROWS_STEP] = [12, 6];
const WINDOWS = { 900: '15 minutes', 3600: '1 hour', 21600: '6 hours', 86400: '1 day' };

export function scheduler(context) {
  let state = null;
  let held = new Map(); // the tasks of the nodes that are shown, by node
  let [nodesShown, rowsShown] = [NODES_STEP, ROWS_STEP];
  const windowS = () => (Object.hasOwn(WINDOWS, param('window')) ? Number(param('window')) : 3600);

  /** Draw a timeline row. Each span is [CSS class, start, end], in seconds from now. */
  function row(id, name, description, spans, pending) {
    const at = (seconds) => Math.min(100, Math.max(0, 50 + 50 * seconds / windowS()));
    return h('div', { class: 'lane', 'data-key': `${id} ${pending}` },
      h('span', { class: 'lane-name' }, h('a', { href: link(`jobs/${id}`) }, `${id} ${name}`), h('small', { class: 'note', title: description }, description)),
      h('svg:svg', { height: 24, width: '100%', role: 'img', 'aria-label': description },
        spans.map(([kind, from, to]) => h('svg:rect', { class: kind, x: `${Math.min(99.5, at(from))}%`, width: `${Math.max(0.5, at(to) - at(from))}%`, y: 5, height: 14 })),
        h('svg:rect', { class: 'mark', x: '50%', width: 1, height: 24 })),
      whyLink(id, pending));
  }

  function runningRow(job) {
    const start = (job.started_unix_s || job.submitted_unix_s) - state.atS;
    const lastStart = (job.listed ?? []).reduce((latest, task) => Math.max(latest, task.started_unix_s - state.atS), start);
    const end = job.asked.time_limit_s && Math.max(0, lastStart + job.asked.time_limit_s);
    const description = `${job.tasks.running ?? 0} × ${requested(job)}; ${end ? `at most ${duration(Math.ceil(end))} left` : 'no time limit'}`;
    return row(job.id, job.name, description, [['filled', start, 0], ...(end ? [['outlined', 0, end]] : [])], false);
  }

  function queuedRow(entry) {
    const start = entry.start_in_s;
    const when = start === null ? 'no planned start' : `starts in about ${duration(Math.ceil(start))}`;
    const planned = start === null ? [] : [['planned', start, start + (entry.asked?.time_limit_s ?? Infinity)]];
    return row(entry.job, entry.name ?? '', `position ${entry.position}; ${when}`, [['waited', -entry.waiting_s, start ?? 0], ...planned], true);
  }

  function timeline() {
    const cores = (job) => (job.tasks.running ?? 0) * (job.asked.cpu_milli ?? 0);
    const running = state.jobs.filter(matches).sort((a, b) => cores(b) - cores(a));
    const queued = state.queued.filter((entry) => entry.position !== null && !entry.unschedulable && matches({ ...entry, id: entry.job }));
    const hidden = Math.max(0, running.length - rowsShown) + Math.max(0, queued.length - rowsShown);
    const ticks = [`${duration(windowS())} ago`, 'now', `in ${duration(windowS())}`];
    return h('section', { 'aria-label': 'Timeline' },
      h('h2', {}, 'Timeline'),
      h('p', { class: 'legend' }, legendEntry('filled', 'running'), legendEntry('outlined', 'until the time limit'), legendEntry('line', 'waiting'), legendEntry('planned', 'planned')),
      running.length + queued.length === 0 ? h('p', { class: 'note' }, 'No running or queued jobs.')
        : h('div', { class: 'lane', 'aria-hidden': 'true' }, h('span'), h('div', { class: 'x-axis' }, ticks.map((text) => h('span', {}, text)))),
      running.slice(0, rowsShown).map(runningRow),
      queued.slice(0, rowsShown).map(queuedRow),
      hidden > 0 && h('p', {}, h('button', { 'data-act': 'moreRows' }, `Show more (${plural(hidden, 'job')} left)`)));
  }

  const matches = (job) => [job.id, job.name, job.owner, ...new Set(job.listed?.map((task) => task.node))].join(' ').toLowerCase().includes(param('filter').toLowerCase());

  function matchingNodes() {
    const hosting = new Set(state.jobs.filter((job) => matches({ ...job, listed: [] })).flatMap((job) => (job.listed ?? []).map((task) => task.node)));
    return state.nodes.filter((node) => node.state === 'alive' && (node.name.toLowerCase().includes(param('filter').toLowerCase()) || hosting.has(node.name)))
      .sort((a, b) => utilization(b, 'fuller') - utilization(a, 'fuller') || a.name.localeCompare(b.name, 'en', { numeric: true }));
  }

  function draw() {
    if (!state) return h('p', { class: 'note' }, 'Loading ...');
    const nodes = matchingNodes();
    return [
      h('h1', {}, 'Scheduler'),
      h('p', { class: 'note' }, 'The largest running jobs and the fullest live nodes come first.',
        state.jobs.length === JOBS_MAX && ` Only the newest ${JOBS_MAX} running jobs were loaded.`,
        Math.min(nodesShown, nodes.length) > DETAILED_NODES_MAX && ` Only the first ${DETAILED_NODES_MAX} nodes show their tasks.`),
      missing(state.unreachable, 'jobs submitted through these nodes are not shown'),
      state.queueError && h('p', { class: 'note bad' }, `Cannot load the planned starts: ${state.queueError}`),
      h('div', { class: 'controls' }, filterField(param('filter'), 'Job, owner or node'), choice('Time before and after now', 'window', WINDOWS, String(windowS()))),
      timeline(),
      h('section', { 'aria-label': 'Capacity' }, h('h2', {}, 'Capacity'), packingLegend(),
        h('div', { class: 'node-cards' }, nodes.slice(0, nodesShown).map((node) => h('div', { class: 'card', 'data-key': node.name },
          h('p', {}, h('b', {}, toNode(node.name)), ' ', condition(node) !== 'well' && badge(condition(node) === 'full' ? 'full' : statusText(node), condition(node))),
          packing(node, held.get(node.name))))),
        more(Math.min(nodesShown, nodes.length), nodes.length, 'node')),
    ];
  }

  const set = (name) => (field) => { change({ [name]: field.value }); context.redraw(); };
  return {
    title: 'Scheduler',
    everyMs: 10_000,
    async load(signal) {
      const [nodes, jobs, queue] = await Promise.all([
        context.nodes(signal),
        context.api.list(`/v1/jobs?state=running&tasks=live&order=newest&limit=${JOBS_MAX}`, { signal }),
        context.api.get(`/v1/queue?asked=1&count=${QUEUED_MAX}`, { signal }).catch((error) => ({ data: { jobs: [] }, error: error.message })),
      ]);
      state = { nodes, jobs: jobs.data, unreachable: jobs.missing, queued: queue.data.jobs, queueError: queue.error, atS: Date.now() / 1000 };
      context.redraw();
      const shown = matchingNodes().slice(0, Math.min(nodesShown, DETAILED_NODES_MAX));
      held = new Map(await Promise.all(shown.map(async ({ name }) => [name, await loadTasks(context.api, name, signal)])));
    },
    draw,
    acts: {
      filter(field) { set('filter')(field); context.reloadSoon(); },
      window: set('window'),
      more() { nodesShown += 4 * NODES_STEP; context.redraw(); context.reloadSoon(); },
      moreRows() { rowsShown += 4 * ROWS_STEP; context.redraw(); },
    },
  };
}

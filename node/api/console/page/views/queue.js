// The job list: waiting jobs in scheduling order, running jobs and finished jobs. The filters are stored in the URL.

import { param, change, currentLink, link } from '../url.js';
import { h } from '../dom.js';
import { duration, plural, WAIT_LABELS } from '../format.js';
import { requested, badge, choice, filterField, missing, named, sorted, table, taskCounts, time, toJob, imageAndCommand, whyLink } from '../components.js';
import { loadTrends, trends } from '../trends.js';

const PAGE = 200;
const JOBS_MAX = 20_000;
const CONCURRENT_EXPLAINS = 4;
const REASONS_MAX = 25; // only this many waiting jobs get a detailed explanation
const REASON_CACHE_MS = 15_000;
const TABS = { waiting: 'Waiting', running: 'Running', ended: 'Finished', all: 'All' };
const STATES = { waiting: 'pending,running', running: 'running', ended: 'succeeded,failed,cancelled,lost', all: '' };
const RESULTS = { '': 'any', 'failed,lost': 'failed or lost', succeeded: 'succeeded', cancelled: 'cancelled' };
const WAITING_COLUMNS = ['#position', '#job', 'name', 'reason', '#waits|wait time', 'expected start', 'requests', 'owner', '#priority', '#tasks'];

export function queue(context, tab = 'waiting') {
  const current = Object.hasOwn(TABS, tab) ? tab : 'waiting';
  const cache = context.cached(`queue ${current}`, { reasons: new Map(), jobs: null, line: [], leader: '', unreachable: [], whole: true, past: {} });
  let limit = PAGE;

  const BY = {
    job: (job) => job.id, name: (job) => job.name, owner: (job) => job.owner, nodes: (job) => job.nodes?.[0] ?? '', state: (job) => job.state,
    submitted: (job) => job.submitted_unix_s, waits: (job) => -job.submitted_unix_s, tasks: (job) => job.tasks.pending ?? 0,
    ended: (job) => job.ended_unix_s ?? 0,
  };

  /** Build the API request. The server filters and limits the list, so a long queue is not transferred in full. */
  function path() {
    const query = new URLSearchParams({ order: 'newest', limit });
    const states = param('state') || STATES[current];
    if (states) query.set('state', states);
    if (param('ids')) query.set('ids', param('ids'));
    if (Number(param('within')) > 0) query.set('active_since', Math.max(0, Math.floor(Date.now() / 1000 - Number(param('within')))));
    if (param('whose') === 'mine') query.set('owner', context.me.user);
    return `/v1/jobs?${query}`;
  }

  function found() {
    const word = param('filter').toLowerCase();
    const text = (job) => `${job.id} ${job.name} ${job.owner} ${job.nodes ?? ''} ${job.state} ${imageAndCommand(job)}`.toLowerCase();
    const jobs = cache.jobs.filter((job) => text(job).includes(word));
    if (current !== 'waiting') return sorted(jobs, param('sort'), BY);
    // Queued jobs come first, in scheduling order. Held jobs and jobs that wait for dependencies follow.
    const positions = new Map(cache.line.map((row, index) => [row.job, index]));
    const positionOf = (job) => positions.get(job.id) ?? cache.line.length;
    const line = jobs.filter((job) => (job.tasks.pending > 0 || job.state === 'pending') && ['', job.unschedulable ? 'unschedulable' : 'queued'].includes(param('group')))
      .filter((job) => ['', job.waits_for].includes(param('why')))
      .sort((a, b) => positionOf(a) - positionOf(b) || a.submitted_unix_s - b.submitted_unix_s);
    return sorted(line, param('sort'), BY);
  }

  function waitingRow(job) {
    const row = cache.line.find((each) => each.job === job.id);
    return { key: String(job.id), cells: [
      row?.position ?? '-', toJob(job.id), named(job),
      h('span', { class: 'why' }, cache.reasons.get(job.id)?.text ?? [job.waits_for, job.why].filter(Boolean).join(': '), ' ', whyLink(job.id, true)),
      duration(row ? row.waiting_s : Date.now() / 1000 - job.submitted_unix_s), startOf(row), requested(job), job.owner, row?.priority || '', job.tasks.pending,
    ] };
  }

  function waitingTables(jobs, order) {
    const [stuck, queued] = [jobs.filter((job) => job.unschedulable), jobs.filter((job) => !job.unschedulable)];
    const stuckRow = (job) => ({ key: String(job.id), cells: [
      toJob(job.id), named(job), h('span', { class: 'why' }, job.unschedulable, ' ', whyLink(job.id, true)), requested(job), job.owner, time(job.submitted_unix_s),
    ] });
    return [
      stuck.length > 0 && h('section', { class: 'card critical', 'aria-label': 'Unschedulable', 'data-key': 'unschedulable' }, h('h2', {}, 'Unschedulable'),
        table(`${plural(stuck.length, 'job')} that could not start even on idle nodes`, ['#job', 'name', 'reason', 'requests', 'owner', 'submitted'], stuck.map(stuckRow))),
      queued.length > 0 && table(`${plural(queued.length, 'job')} waiting, in scheduling order`, WAITING_COLUMNS, queued.map(waitingRow), order),
    ];
  }

  const nodeList = ({ nodes = [] }) => (nodes.length > 3 ? plural(nodes.length, 'node') : nodes.join(', '));
  const otherRow = (job) => ({ key: String(job.id), cells: [
    toJob(job.id), named(job), [badge(job.state), job.unhealthy > 0 && badge('unhealthy')], taskCounts(job.tasks), requested(job), job.owner, nodeList(job),
    time(job.submitted_unix_s), time(job.ended_unix_s),
  ] });

  function draw() {
    const { jobs, leader, unreachable, whole } = cache;
    if (!jobs) return h('p', { class: 'note' }, 'Loading ...');
    const rows = found();
    const order = { by: BY, sort: param('sort'), currentLink };
    return [
      h('div', { class: 'title' }, h('h1', {}, 'Jobs'), context.mayChange && h('a', { class: 'primary', href: '#/submit' }, 'Submit a job')),
      leader && h('p', { class: 'note' }, `Queue leader: ${leader}. `, h('a', { href: '#/scheduler' }, 'Show the timeline')),
      missing(unreachable, 'jobs submitted through these nodes are not shown'),
      Boolean(cache.historyNote) && h('p', { class: 'note' }, cache.historyNote),
      h('div', { class: 'controls' },
        h('nav', { class: 'tabs', 'aria-label': 'Jobs' }, Object.entries(TABS).map(([name, text]) =>
          h('a', { href: link(`queue/${name}`, { filter: param('filter'), whose: param('whose') }), 'aria-current': name === current ? 'page' : null }, text))),
        filterField(param('filter'), 'Filter'),
        current === 'waiting' && choice('Waiting for', 'why', { '': 'anything', ...WAIT_LABELS }, param('why')),
        current === 'ended' && choice('Result', 'state', RESULTS, param('state')),
        context.operator && choice('Owner', 'whose', { '': 'all users', mine: 'me' }, param('whose')),
        param('ids') && h('a', { href: currentLink({ ids: '' }) }, `Showing ${plural(param('ids').split(',').length, 'selected job')}: show all`),
        (param('group') || param('within')) && h('a', { href: currentLink({ group: '', within: '', state: '' }) }, 'Filtered by the health summary: show all')),
      current === 'waiting' && trends(cache.past, ['Queue', 'Longest wait', 'Finished tasks']),
      rows.length === 0 && h('p', { class: 'note' }, 'No matching jobs.'),
      rows.length > 0 && (current === 'waiting'
        ? waitingTables(rows, order)
        : table(plural(rows.length, 'job'), ['#job', 'name', 'state', 'tasks', 'requests', 'owner', 'nodes', 'submitted', 'ended|finished'], rows.map(otherRow), order)),
      !whole && h('p', {}, `Only the newest ${plural(jobs.length, 'job')} were loaded. `, limit < JOBS_MAX && h('button', { 'data-act': 'more' }, 'Load older jobs')),
    ];
  }

  async function explain(signal) {
    const now = Date.now();
    const wantedReasons = found().filter((job) => !job.unschedulable).slice(0, REASONS_MAX).filter((job) => now - (cache.reasons.get(job.id)?.atMs ?? 0) > REASON_CACHE_MS);
    const next = async () => {
      for (let job = wantedReasons.shift(); job; job = wantedReasons.shift()) {
        const text = await context.api.get(`/v1/jobs/${job.id}/explain`, { signal })
          .then(({ data }) => data.summary, (error) => (signal.aborted ? Promise.reject(error) : error.message));
        cache.reasons.set(job.id, { text, atMs: Date.now() });
      }
    };
    await Promise.all(Array.from({ length: CONCURRENT_EXPLAINS }, next));
    const living = new Set(cache.jobs.map((job) => job.id));
    for (const id of cache.reasons.keys()) if (!living.has(id)) cache.reasons.delete(id);
  }

  const set = (name, again) => (field) => {
    change({ [name]: field.value });
    context.redraw();
    if (again) context.reload();
  };
  return {
    title: 'Jobs',
    same: 'queue',
    events: 'kind=job,task',
    async load(signal) {
      const [all, order] = await Promise.all([
        context.api.list(path(), { signal }),
        // If the queue leader is unreachable, the jobs are still listed, but without their positions.
        current === 'waiting' && context.api.get('/v1/queue', { signal }).catch((error) => ({ data: { jobs: [], leader: `unreachable (${error.message})` } })),
      ]);
      Object.assign(cache, { jobs: all.data, unreachable: all.missing, historyNote: all.historyNote, whole: all.data.length < limit });
      if (!order) return;
      Object.assign(cache, { line: order.data.jobs, leader: order.data.leader });
      context.redraw();
      await Promise.all([explain(signal), loadTrends(context.api, cache.past, '', signal)]);
    },
    draw,
    acts: {
      filter: set('filter'), why: set('why'), state: set('state', true), whose: set('whose', true), span: set('span', true),
      more() { limit = Math.min(JOBS_MAX, limit * 5); context.reload(); },
    },
  };
}

function startOf(row) {
  if (!row) return '';
  if (row.quota) return `limit of ${row.quota}`;
  if (row.making_room) return `${plural(row.making_room, 'node')} being freed`;
  return typeof row.start_in_s === 'number' ? `in about ${duration(row.start_in_s)}` : '';
}

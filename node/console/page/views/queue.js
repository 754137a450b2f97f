// The job list: waiting jobs in scheduling order, running jobs and finished jobs. The filters are stored in the URL.

import { asked, change, here, link } from '../address.js';
import { h } from '../dom.js';
import { duration, plural } from '../format.js';
import { asks, badge, choice, filterField, missing, named, sorted, table, time, whatRuns } from '../parts.js';
import { recall, trends } from '../trends.js';

const PAGE = 200;
const JOBS_MAX = 20_000;
const REASONS_AT_ONCE = 4;
const REASONS_MAX = 25; // only this many waiting jobs get a detailed explanation
const REASON_KEPT_MS = 15_000;
const TABS = { waiting: 'Waiting', running: 'Running', ended: 'Ended', all: 'All' };
const STATES = { waiting: 'pending,running', running: 'running', ended: 'succeeded,failed,cancelled,lost', all: '' };
const ENDINGS = { '': 'any', 'failed,lost': 'failed or lost', succeeded: 'succeeded', cancelled: 'cancelled' };
const WAITS = ['resources', 'priority', 'limit', 'hold', 'begin', 'dependency', 'partition', 'reservation'];
const WAITING_COLUMNS = ['#place', '#job', 'name', 'why', '#waits', 'starts', 'asks for', 'owner', 'home', '#priority', '#tasks'];

export function queue(context, tab = 'waiting') {
  const current = Object.hasOwn(TABS, tab) ? tab : 'waiting';
  const kept = context.remember(`queue ${current}`, { reasons: new Map(), jobs: null, line: [], leader: '', away: [], whole: true, past: {} });
  let limit = PAGE;

  const BY = {
    job: (job) => job.id, name: (job) => job.name, owner: (job) => job.owner, home: (job) => job.home, state: (job) => job.state,
    submitted: (job) => job.submitted_unix_s, waits: (job) => -job.submitted_unix_s, tasks: (job) => job.tasks.pending ?? 0,
    ended: (job) => job.ended_unix_s ?? 0,
  };

  /** Build the API request. The server filters and limits the list, so a long queue is not transferred in full. */
  function path() {
    const query = new URLSearchParams({ order: 'newest', limit });
    const states = (current === 'ended' && asked('state')) || STATES[current];
    if (states) query.set('state', states);
    if (asked('ids')) query.set('ids', asked('ids'));
    if (asked('whose') === 'mine') query.set('owner', context.me.user);
    return `/v1/jobs?${query}`;
  }

  function found() {
    const word = asked('filter').toLowerCase();
    const text = (job) => `${job.id} ${job.name} ${job.owner} ${job.home} ${job.state} ${whatRuns(job)}`.toLowerCase();
    const jobs = kept.jobs.filter((job) => text(job).includes(word));
    if (current !== 'waiting') return sorted(jobs, asked('sort'), BY);
    // Queued jobs come first, in scheduling order. Held jobs and jobs that wait for dependencies follow.
    const places = new Map(kept.line.map((row, index) => [row.job, index]));
    const placeOf = (job) => places.get(job.id) ?? kept.line.length;
    const line = jobs.filter((job) => job.tasks.pending > 0 && ['', job.waits_for].includes(asked('why')))
      .sort((a, b) => placeOf(a) - placeOf(b) || a.submitted_unix_s - b.submitted_unix_s);
    return sorted(line, asked('sort'), BY);
  }

  function waitingRow(job) {
    const row = kept.line.find((each) => each.job === job.id);
    return { key: String(job.id), cells: [
      row?.position ?? '-', toJob(job), named(job),
      h('span', { class: 'why' }, kept.reasons.get(job.id)?.text ?? [job.waits_for, job.why].filter(Boolean).join(': ')),
      duration(row ? row.waiting_s : Date.now() / 1000 - job.submitted_unix_s), startOf(row), asks(job), job.owner, job.home, row?.priority || '', job.tasks.pending,
    ] };
  }

  const otherRow = (job) => ({ key: String(job.id), cells: [
    toJob(job), named(job), [badge(job.state), job.unhealthy > 0 && badge('unhealthy')], counts(job), asks(job), job.owner, job.home,
    time(job.submitted_unix_s), time(job.ended_unix_s),
  ] });

  function draw() {
    const { jobs, leader, away, whole } = kept;
    if (!jobs) return h('p', { class: 'note' }, 'Asking the nodes ...');
    const rows = found();
    const order = { by: BY, sort: asked('sort'), here };
    return [
      h('h1', {}, 'Queue'),
      leader && h('p', { class: 'note' }, `${leader} keeps the order.`),
      missing(away, 'jobs of these homes are not shown'),
      h('div', { class: 'controls' },
        h('nav', { class: 'tabs', 'aria-label': 'Jobs' }, Object.entries(TABS).map(([name, text]) =>
          h('a', { href: link(`queue/${name}`, { filter: asked('filter'), whose: asked('whose') }), 'aria-current': name === current ? 'page' : null }, text))),
        filterField(asked('filter'), 'Filter'),
        current === 'waiting' && choice('Waiting for', 'why', { '': 'anything', ...Object.fromEntries(WAITS.map((word) => [word, word])) }, asked('why')),
        current === 'ended' && choice('How', 'state', ENDINGS, asked('state')),
        context.operator && choice('Whose', 'whose', { '': "everybody's", mine: 'mine' }, asked('whose')),
        asked('ids') && h('a', { href: here({ ids: '' }) }, `Only ${plural(asked('ids').split(',').length, 'chosen job')}: show all`)),
      current === 'waiting' && trends(kept.past, ['Queue', 'Longest wait', 'Ended tasks']),
      rows.length === 0 && h('p', { class: 'note' }, 'None.'),
      rows.length > 0 && (current === 'waiting'
        ? table(`${plural(rows.length, 'job')} waiting, the next one first`, WAITING_COLUMNS, rows.map(waitingRow), order)
        : table(plural(rows.length, 'job'), ['#job', 'name', 'state', 'tasks', 'asks for', 'owner', 'home', 'submitted', 'ended'], rows.map(otherRow), order)),
      !whole && h('p', {}, `Looked at the newest ${jobs.length.toLocaleString('en')}. `, limit < JOBS_MAX && h('button', { 'data-act': 'more' }, 'Look further back')),
    ];
  }

  async function explain(signal) {
    const now = Date.now();
    const wantedReasons = found().slice(0, REASONS_MAX).filter((job) => now - (kept.reasons.get(job.id)?.atMs ?? 0) > REASON_KEPT_MS);
    const next = async () => {
      for (let job = wantedReasons.shift(); job; job = wantedReasons.shift()) {
        const text = await context.api.get(`/v1/jobs/${job.id}/explain`, { signal })
          .then(({ data }) => data.summary, (error) => (signal.aborted ? Promise.reject(error) : error.message));
        kept.reasons.set(job.id, { text, atMs: Date.now() });
      }
    };
    await Promise.all(Array.from({ length: REASONS_AT_ONCE }, next));
    const living = new Set(kept.jobs.map((job) => job.id));
    for (const id of kept.reasons.keys()) if (!living.has(id)) kept.reasons.delete(id);
  }

  const set = (name, again) => (field) => {
    change({ [name]: field.value });
    context.redraw();
    if (again) context.reload();
  };
  return {
    title: 'Queue',
    same: 'queue',
    events: 'kind=job,task',
    async load(signal) {
      const [all, order] = await Promise.all([
        context.api.get(path(), { signal }),
        // If the queue leader is unreachable, the jobs are still listed, but without their positions.
        current === 'waiting' && context.api.get('/v1/queue', { signal }).catch((error) => ({ data: { jobs: [], leader: `nobody in reach (${error.message})` } })),
      ]);
      Object.assign(kept, { jobs: all.data, away: all.missing, whole: all.data.length < limit });
      if (!order) return;
      Object.assign(kept, { line: order.data.jobs, leader: order.data.leader });
      context.redraw();
      await Promise.all([explain(signal), recall(context.api, kept.past, '', signal)]);
    },
    draw,
    acts: {
      filter: set('filter'), why: set('why'), state: set('state', true), whose: set('whose', true), span: set('span', true),
      more() { limit = Math.min(JOBS_MAX, limit * 5); context.reload(); },
    },
  };
}

const toJob = (job) => h('a', { href: link(`jobs/${job.id}`) }, String(job.id));

const counts = (job) => Object.entries(job.tasks).map(([state, count]) => `${count.toLocaleString('en')} ${state}`).join(', ');

function startOf(row) {
  if (!row) return '';
  if (row.quota) return `limit of ${row.quota}`;
  if (row.making_room) return `${plural(row.making_room, 'node')} being freed`;
  return typeof row.start_in_s === 'number' ? `in about ${duration(row.start_in_s)}` : '';
}

// The job list. The server filters, sorts and counts the jobs, and this view displays one page of them.

import { param, currentLink, link } from '../url.js';
import { h } from '../dom.js';
import { counted, duration, plural, waitLabel, WAIT_LABELS } from '../format.js';
import { expectedStart, loadForecast, startCell } from '../expected_start.js';
import { requested, badge, gaps, oneLine, table, taskCounts, time, toJob, imageAndCommand } from '../components.js';
import { Filters, firstRow, loadPartitionNames, menuFilter, minuteBefore, pager, partitionFilter, queryOf, search, textFilter } from '../filters.js';

const MANY_JOBS = 5000; // the agents sort all matches for each refresh
const PAGE = 100;
const TABS = {
  waiting: { label: 'Waiting', states: 'waiting' },
  running: { label: 'Running', states: 'running' },
  ended: { label: 'Finished', states: 'succeeded,failed,cancelled,lost' },
  all: { label: 'All', states: '' },
};
const RESULTS = { '': 'any', 'failed,lost': 'failed or lost', succeeded: 'succeeded', cancelled: 'cancelled' };
const PERIODS = [
  ['', 'at any time'], ['3600', 'in the last hour'], ['86400', 'in the last day'], ['604800', 'in the last week'], ['2592000', 'in the last 30 days'], ['range', 'between two times'],
];
const SHARED_FILTERS = ['filter', 'owner', 'whose', 'account', 'partition', 'node', 'workflow', 'within', 'from', 'to', 'ids'];
const TAB_FILTERS = ['state', 'why', 'lacks', 'group'];
const SORTS = { place: 'queue', job: 'id', name: 'name', owner: 'owner', partition: 'partition', state: 'state', submitted: 'submitted', waits: 'submitted', started: 'started', ended: 'ended' };
const WAITING_COLUMNS = ['place', '#job', 'name', 'owner', 'partition', 'requests', '#waits|waited', 'waiting for', 'expected start'];
const OTHER_COLUMNS = ['#job', 'name', 'owner', 'partition', 'state', 'tasks', 'requests', 'nodes', 'submitted'];

function searchQuery(tab, user) {
  const defaultSort = tab === 'waiting' ? 'place' : '-submitted';
  const sort = Object.hasOwn(SORTS, param('sort').replace(/^-/, '')) ? param('sort') : defaultSort;
  const column = sort.replace(/^-/, '');
  const isReversed = sort.startsWith('-') !== (column === 'waits'); // the longest wait is the earliest submission
  const withinS = Number(param('within'));
  return queryOf({
    ...Object.fromEntries(['account', 'partition', 'node', 'workflow', 'ids', 'lacks'].map((name) => [name, param(name)])),
    text: param('filter'),
    owner: param('owner', param('whose') === 'mine' ? user : ''),
    state: param('state') || TABS[tab].states,
    waits_for: param('why'),
    unschedulable: { unschedulable: 'yes', queued: 'no' }[param('group')],
    active_since: Math.max(withinS > 0 ? minuteBefore(withinS) : 0, Date.parse(param('from')) / 1000 || 0),
    until: Date.parse(param('to')) / 1000,
    sort: SORTS[column],
    reverse: Number(isReversed),
    first: firstRow(),
    count: PAGE,
  });
}

const identity = (job) => [toJob(job.id), oneLine(job.name, `${job.name}\n${imageAndCommand(job)}`), oneLine(job.owner), oneLine(job.partition)];

function waitingRow(job, forecast) {
  const reason = job.unschedulable || job.why || waitLabel(job.waits_for);
  const count = job.tasks.pending > 1 ? `${counted(job.tasks.pending)} × ` : '';
  return { key: String(job.id), cells: [
    job.place && `${counted(job.place)} of ${counted(job.competing)}`,
    ...identity(job),
    oneLine(count + requested(job)),
    duration(Math.round(Date.now() / 1000 - job.submitted_unix_s)),
    h('a', { class: 'why-link one-line', href: link(`jobs/${job.id}`, { why: 1 }), title: reason }, reason),
    job.unschedulable ? badge('unschedulable', 'pending') : startCell(expectedStart(forecast, job.id, job.start_in_s)),
  ] };
}

function otherRow(job, tab) {
  const nodes = (tab === 'running' ? job.nodes : job.used_nodes) ?? [];
  return { key: String(job.id), cells: [
    ...identity(job), [badge(job.state), job.unhealthy > 0 && badge('unhealthy'), job.rerun && [' rerun as ', toJob(job.rerun)]],
    oneLine(taskCounts(job.tasks)), oneLine(requested(job)),
    oneLine(nodes.length > 3 ? plural(nodes.length, 'node') : nodes.join(', '), nodes.join(', ')),
    time(job.submitted_unix_s), time(tab === 'running' ? job.started_unix_s : job.ended_unix_s),
  ] };
}

function jobTable(tab, { jobs, total, leader }, forecast) {
  const order = { by: SORTS, sort: param('sort'), currentLink: (changes) => currentLink({ ...changes, first: '' }) };
  if (tab !== 'waiting') {
    const columns = [...OTHER_COLUMNS, tab === 'running' ? 'started|first started' : 'ended|finished'];
    return table(plural(total.jobs, 'job'), columns, jobs.map((job) => otherRow(job, tab)), order);
  }
  let caption = `${plural(total.jobs, 'job')} waiting`;
  if (['', 'place'].includes(param('sort'))) caption += leader ? ', in scheduling order' : '. Their order is unknown, because the queue leader did not respond.';
  return table(caption, WAITING_COLUMNS, jobs.map((job) => waitingRow(job, forecast)), order);
}

function controls(tab, partitions, operator) {
  const hasFinished = ['ended', 'all'].includes(tab);
  const hasRange = param('within') === 'range' || param('from') || param('to');
  return [
    textFilter('Search', 'filter'),
    operator && textFilter('Owner', 'owner'),
    textFilter('Account', 'account'),
    partitionFilter(partitions),
    (tab !== 'waiting' || param('node')) && textFilter('Runs or ran on', 'node'),
    param('workflow') && textFilter('Workflow', 'workflow'),
    tab === 'waiting' && menuFilter('Waiting for', 'why', Object.entries({ '': 'anything', ...WAIT_LABELS })),
    param('lacks') && textFilter('Nodes lack', 'lacks'),
    tab === 'waiting' && menuFilter('Schedulable', 'group', [['', 'either'], ['queued', 'yes'], ['unschedulable', 'no']]),
    hasFinished && menuFilter('Result', 'state', Object.entries(RESULTS)),
    (hasFinished || hasRange || param('within')) && menuFilter('Active', 'within', PERIODS, hasRange ? 'range' : ''),
    hasRange && [textFilter('Active after', 'from', 'datetime-local'), textFilter('Submitted before', 'to', 'datetime-local')],
    [...SHARED_FILTERS, ...TAB_FILTERS].some((name) => param(name)) && h('a', { href: link(`queue/${tab}`) }, 'Clear the filters'),
  ];
}

export function queue(context, requestedTab) {
  let tab = null; // the tab of the response
  let exact = null; // the job whose ID is the search text
  const filters = new Filters(context);
  let response = null;
  let partitions = null;
  let forecast = null;

  async function loadStarts(jobs, signal) {
    const loaded = await loadForecast(context.api, jobs.map((job) => job.id), signal);
    if (signal.aborted) return;
    forecast = loaded;
    context.redraw();
  }

  const sharedFilters = () => Object.fromEntries(SHARED_FILTERS.map((name) => [name, param(name)]));

  function results() {
    const { total, jobs } = response.data;
    const silent = [...new Set(jobs.flatMap((job) => job.silent_nodes ?? []))].sort();
    return [
      gaps(response),
      silent.length > 0 && h('p', { class: 'notice critical' }, `Tasks of these jobs run on ${silent.join(', ')}, which did not respond. Their states are unconfirmed.`),
      exact && h('p', { class: 'card', 'data-key': 'exact' }, 'Job ', toJob(exact.id), ' ', badge(exact.state), ` ${exact.name}, owner ${exact.owner}`),
      tab === 'waiting' && total.unschedulable > 0 && !param('group') && h('p', { class: 'notice' },
        h('a', { href: currentLink({ group: 'unschedulable', first: '' }) }, plural(total.unschedulable, 'unschedulable job')), ' could not start even on idle nodes.'),
      total.jobs === 0 && h('p', { class: 'note' }, 'No matching jobs. ',
        tab !== 'all' && param('filter') && h('a', { href: link('queue/all', sharedFilters()) }, 'Search all jobs')),
      jobs.length > 0 && h('div', { class: 'job-list', 'data-key': 'jobs' }, jobTable(tab, response.data, forecast)),
      pager(total.jobs, PAGE),
    ];
  }

  function draw() {
    if (!response) return h('p', { class: 'note' }, 'Loading ...');
    context.cached('job list', {}).href = currentLink({});
    const toTab = ([name, { label }]) => h('a', { href: link(`queue/${name}`, sharedFilters()), 'aria-current': name === tab ? 'page' : null }, label);
    return [
      h('div', { class: 'title' }, h('h1', {}, 'Jobs'), h('nav', { class: 'tabs', 'aria-label': 'Job states' }, Object.entries(TABS).map(toTab)),
        context.mayChange && h('a', { class: 'primary', href: '#/submit' }, 'Submit a job')),
      filters.draw(controls(tab, partitions, context.operator)),
      response.refusal ?? results(),
    ];
  }

  return {
    title: 'Jobs',
    get everyMs() { return response?.data?.total.jobs > MANY_JOBS ? 20_000 : 10_000; },
    async load(signal) {
      // Until the user chooses a tab, a search covers all jobs.
      const chosen = Object.hasOwn(TABS, requestedTab) ? requestedTab : param('filter') ? 'all' : 'waiting';
      [response, exact, partitions] = await Promise.all([
        search(context.api, `/v1/search?${searchQuery(chosen, context.me.user)}`, signal),
        /^\d+$/.test(param('filter')) && search(context.api, `/v1/search?ids=${param('filter')}&count=1`, signal).then(({ data }) => data?.jobs[0]),
        partitions ?? loadPartitionNames(context.api, signal),
      ]);
      tab = chosen;
      if (tab === 'waiting' && response.data?.jobs.length) loadStarts(response.data.jobs, signal);
    },
    draw,
    acts: filters.acts,
  };
}

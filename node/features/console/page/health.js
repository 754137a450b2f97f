// The health summary: the problems from GET /v1/cluster/problems, and figures about jobs and nodes.

import { link } from './url.js';
import { h } from './dom.js';
import { counted, plural, WAIT_LABELS } from './format.js';
import { minuteBefore } from './filters.js';
import { condition } from './nodes.js';

const RECENT_S = 3600;
const RESTARTS_S = 900;
const RESTARTS_MAX = 500;
const NAMED_MAX = 3;
const REFRESH_MS = 10_000;
/** The page with the details of a problem, by the start of its kind. The other kinds have none. */
const PAGES = {
  'host-unreachable': () => link('cluster', { is: 'lost' }),
  'agent-stopped': () => link('cluster', { is: 'lost' }),
  'node-': ({ subject }) => link(`cluster/${encodeURIComponent(subject)}`),
  'service-': ({ subject }) => link(`services/${subject.split('/').map(encodeURIComponent).join('/')}`),
  'schedule-': () => link('schedules', { is: 'unhealthy' }),
  'site-': ({ subject }) => link('sites', { filter: subject }),
  'volume-': () => link('volumes'),
  'backup-': () => link('backups'),
  'ingress-': () => link('ingress'),
  'host-name-': () => link('ingress'),
};

const shortList = (names, total = names.length) => names.slice(0, NAMED_MAX).join(', ') + (total > NAMED_MAX ? ` and ${counted(total - NAMED_MAX)} more` : '');

/** Fetch the problems and the jobs into `health`. They are polled less often than the nodes. */
export async function loadHealth(api, health, signal) {
  if (!api.renew && Date.now() - (health.atMs ?? 0) < REFRESH_MS) return;
  const requests = {
    overview: '/v1/overview',
    failed: `/v1/search?state=failed,lost&active_since=${minuteBefore(RECENT_S)}&sort=ended&reverse=1&count=${NAMED_MAX}`,
    restarts: `/v1/events?kind=task.restarted,task.lost&since=${minuteBefore(RESTARTS_S)}&limit=${RESTARTS_MAX}`,
    problems: '/v1/cluster/problems',
    cluster: '/v1/cluster',
  };
  health.errors = [];
  const load = async ([name, path]) => {
    try {
      const response = await (/^\/v1\/(overview|search|events)/.test(path) ? api.list(path, { signal }) : api.get(path, { signal }));
      health[name] = response.data;
    } catch (error) {
      if (signal.aborted || error.status === 401) throw error;
      health.errors.push(`${name}: ${error.message}`);
    }
  };
  await Promise.all(Object.entries(requests).map(load));
  const restarted = [...new Set(health.restarts?.map((event) => event.job))];
  if (restarted.length && health.restarts.length < RESTARTS_MAX) await load(['restarting', `/v1/search?state=pending,running&ids=${restarted}&count=${RESTARTS_MAX}`]);
  else health.restarting = undefined;
  health.atMs = Date.now();
}

/** Return the figures about nodes and jobs that deserve a look, although they are no problems of the cluster. */
function findings(nodes, health) {
  const found = [];
  const add = (kind, count, title, detail, href) => { if (count !== 0) found.push({ kind, count, title, detail, href }); };
  const nodesIn = (wanted) => nodes.filter((node) => condition(node) === wanted);
  const ofNodes = (kind, wanted, title, detail) => {
    const chosen = nodesIn(wanted);
    add(kind, chosen.length, `${chosen.length === 1 ? 'node' : 'nodes'} ${title}`, detail(chosen), link('cluster', { is: wanted }));
  };
  const named = (chosen) => shortList(chosen.map((node) => node.name));

  ofNodes('warning', 'cordoned', 'cordoned', named);
  addJobFindings(add, health);
  ofNodes('plain', 'full', 'full', () => `of ${nodes.length}, with at least 95\u00a0% committed`);
  return found;
}

function addJobFindings(add, { failed, overview, restarts = [], restarting }) {
  const addJobs = (kind, count, state, detail, href) => add(kind, count, `${count === 1 ? 'job' : 'jobs'} ${state}`, detail, href);
  if (failed) {
    const names = shortList(failed.jobs.map((job) => job.name), failed.total.jobs);
    addJobs('warning', failed.total.jobs, 'failed', `in the last hour: ${names}`, link('queue/ended', { state: 'failed,lost', within: RECENT_S }));
  }
  if (restarting) {
    const describe = (job) => `${job.name}: ${plural(restarts.filter((event) => event.job === job.id).length, 'time')} in 15 min`;
    addJobs('warning', restarting.total.jobs, 'restarting', shortList(restarting.jobs.map(describe)), link('queue/all', { ids: restarting.jobs.map((job) => job.id).join() }));
  } else if (restarts.length >= RESTARTS_MAX) {
    add('warning', RESTARTS_MAX, 'or more restarts', 'in the last 15 minutes', link('timeline', { window: RESTARTS_S }));
  }
  if (overview) {
    const reasons = Object.entries(overview.waits_for).sort((a, b) => b[1] - a[1]).map(([code, count]) => `${counted(count)} for ${WAIT_LABELS[code] ?? (code || 'startup')}`);
    addJobs('warning', overview.total.unschedulable, 'unschedulable', 'could not start even on idle nodes', link('queue/waiting', { group: 'unschedulable' }));
    addJobs('plain', overview.total.waiting, 'waiting', reasons.join(', '), link('queue/waiting'));
  }
}

function verdict(faults, health) {
  if (faults) return h('p', { class: 'verdict bad' }, `✕ The cluster has ${plural(faults, 'critical problem')}`);
  if (health.atMs === undefined || health.errors.length) return h('p', { class: 'verdict' }, '… Status incomplete');
  const warnings = health.problems.filter((problem) => problem.severity === 'warning').length;
  if (warnings) return h('p', { class: 'verdict' }, `! The cluster has ${plural(warnings, 'warning')}`);
  return h('p', { class: 'verdict good' }, '✓ The cluster is healthy');
}

function problemRow(problem) {
  const { kind, subject, severity, text, instruction, cause } = problem;
  const page = Object.entries(PAGES).find(([start]) => kind.startsWith(start))?.[1];
  return h('li', { class: `problem is-${severity}`, 'data-key': `${kind} ${subject}` },
    h('b', {}, severity), ' ', page ? h('a', { href: page(problem) }, text) : text,
    cause && h('small', {}, `Cause: ${cause}`),
    h('small', {}, instruction.split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part))));
}

function problemList(problems) {
  const rows = [...Map.groupBy(problems, (problem) => problem.kind)].flatMap(([kind, ofKind]) => [
    ...ofKind.slice(0, NAMED_MAX).map(problemRow),
    ofKind.length > NAMED_MAX && h('li', { class: 'note', 'data-key': kind }, `... and ${counted(ofKind.length - NAMED_MAX)} more (${kind})`),
  ]);
  return rows.length > 0 && h('ul', { class: 'problems', 'aria-label': 'Problems' }, rows);
}

export function healthSummary(nodes, health) {
  const found = findings(nodes, health);
  const { problems = [] } = health;
  return h('section', { 'aria-label': 'Cluster health' },
    verdict(problems.filter((problem) => problem.severity === 'critical').length, health),
    problemList(problems),
    h('div', { class: 'findings' }, found.map(({ kind, count, title, detail, href }) =>
      h('a', { class: `finding ${kind}`, href, 'data-key': title }, h('b', {}, counted(count)), h('span', {}, title), h('small', {}, detail)))),
    health.errors?.length > 0 && h('p', { class: 'note bad' }, `Failed to load ${health.errors.join('; ')}.`));
}

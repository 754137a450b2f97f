// The health summary. Faults of the cluster decide its verdict. It also lists the workloads that need attention.

import { link } from './url.js';
import { h } from './dom.js';
import { counted, plural, WAIT_LABELS } from './format.js';
import { missing } from './components.js';
import { minuteBefore } from './filters.js';
import { condition } from './nodes.js';
import { isContainer, isUnhealthy } from './service_actions.js';
import { scheduleProblem } from './views/schedules.js';

const RECENT_S = 3600;
const RESTARTS_S = 900;
const RESTARTS_MAX = 500;
const NAMED_MAX = 3;
const REFRESH_MS = 10_000;

const shortList = (names, total = names.length) => names.slice(0, NAMED_MAX).join(', ') + (total > NAMED_MAX ? ` and ${counted(total - NAMED_MAX)} more` : '');

/** Fetch jobs, services and schedules into `health`. They are polled less often than the nodes. */
export async function loadHealth(api, health, signal) {
  if (!api.renew && Date.now() - (health.atMs ?? 0) < REFRESH_MS) return;
  const requests = {
    overview: '/v1/overview',
    failed: `/v1/search?state=failed,lost&active_since=${minuteBefore(RECENT_S)}&sort=ended&reverse=1&count=${NAMED_MAX}`,
    restarts: `/v1/events?kind=task.restarted,task.lost&since=${minuteBefore(RESTARTS_S)}&limit=${RESTARTS_MAX}`,
    services: '/v1/services',
    schedules: '/v1/schedules',
    cluster: '/v1/cluster',
  };
  health.errors = [];
  const load = async ([name, path]) => {
    try {
      const response = await (/^\/v1\/(overview|search|events)/.test(path) ? api.list(path, { signal }) : api.get(path, { signal }));
      health[name] = response.data;
      if (name === 'overview') health.missing = response.missing;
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

/**
 * Return the findings, most severe first. A 'critical' finding is a fault of the cluster itself.
 */
function findings(nodes, health) {
  const { services = [], schedules = [], cluster = {} } = health;
  const found = [];
  const add = (kind, count, title, detail, href) => { if (count !== 0) found.push({ kind, count, title, detail, href }); };
  const nodesIn = (wanted) => nodes.filter((node) => condition(node) === wanted);
  const ofNodes = (kind, wanted, title, detail) => {
    const chosen = nodesIn(wanted);
    add(kind, chosen.length, `${chosen.length === 1 ? 'node' : 'nodes'} ${title}`, detail(chosen), link('cluster', { is: wanted }));
  };
  const named = (chosen) => shortList(chosen.map((node) => node.name));

  ofNodes('critical', 'lost', 'unreachable', named);
  ofNodes('critical', 'unfit', 'unhealthy', (chosen) => shortList(chosen.map((node) => `${node.name}: ${node.trouble}`)));
  const suspects = nodes.filter((node) => node.suspect);
  add('warning', suspects.length, `suspect ${suspects.length === 1 ? 'node' : 'nodes'}`, shortList(suspects.map((node) => `${node.name}: ${node.suspect}`)), link('cluster'));
  if (cluster.protected && !cluster.hosts_that_may_be_lost) {
    const unreachable = cluster.members.filter((member) => !member.well).map((member) => member.node);
    add('critical', '0', 'further host failures tolerated', unreachable.length ? `unreachable: ${shortList(unreachable)}` : `not highly available: ${shortList(cluster.unprotected)}`, link('cluster'));
  }
  const unhealthy = services.filter(isUnhealthy);
  for (const [noun, chosen] of [['service', unhealthy.filter((each) => !isContainer(each))], ['container', unhealthy.filter(isContainer)]]) {
    add('warning', chosen.length, `unhealthy ${noun}${chosen.length === 1 ? '' : 's'}`,
      shortList(chosen.map((service) => `${service.name}: ${service.ready} of ${service.replicas} ready`)), link(`${noun}s`, { is: 'unhealthy' }));
  }
  const late = schedules.filter(scheduleProblem);
  add('warning', late.length, late.length === 1 ? 'unhealthy schedule' : 'unhealthy schedules',
    shortList(late.map((each) => `${each.name}: ${scheduleProblem(each)}`)),
    link('schedules', { is: 'unhealthy' }));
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
  if (faults) return h('p', { class: 'verdict bad' }, `✕ The cluster has ${plural(faults, 'problem')}`);
  if (health.atMs === undefined || health.errors.length) return h('p', { class: 'verdict' }, '… Status incomplete');
  return h('p', { class: 'verdict good' }, '✓ The cluster is healthy');
}

export function healthSummary(nodes, health) {
  const found = findings(nodes, health);
  const critical = found.filter((each) => each.kind === 'critical').length;
  return h('section', { 'aria-label': 'Cluster health' },
    verdict(critical, health),
    h('div', { class: 'findings' }, found.map(({ kind, count, title, detail, href }) =>
      h('a', { class: `finding ${kind}`, href, 'data-key': title }, h('b', {}, counted(count)), h('span', {}, title), h('small', {}, detail)))),
    missing(health.missing ?? [], 'jobs submitted through these nodes may not be counted'),
    health.errors?.length > 0 && h('p', { class: 'note bad' }, `Failed to load ${health.errors.join('; ')}.`));
}

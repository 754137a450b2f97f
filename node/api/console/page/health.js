// The health summary. It lists unreachable nodes, failed jobs and other problems, each with a link to the details.

import { link } from './url.js';
import { h } from './dom.js';
import { plural, WAIT_LABELS } from './format.js';
import { ownedKey } from './list_view.js';
import { condition } from './nodes.js';
import { isContainer, isUnhealthy } from './service_actions.js';
import { scheduleProblem } from './views/schedules.js';

const RECENT_S = 3600;
const RESTARTS_S = 900;
const JOBS_MAX = 100;
const NAMED_MAX = 3;
const REFRESH_MS = 10_000;

const shortList = (names, separator = ', ') => names.slice(0, NAMED_MAX).join(separator) + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : '');
/** Count jobs that were selected from `loaded`. A plus sign shows that the API may have more. */
const atLeast = (jobs, loaded = jobs) => jobs.length && `${jobs.length}${loaded.length < JOBS_MAX ? '' : '+'}`;

/** Fetch jobs, services and schedules into `health`. They are polled less often than the nodes. */
export async function loadHealth(api, health, signal) {
  if (!api.renew && Date.now() - (health.atMs ?? 0) < REFRESH_MS) return;
  const nowS = Math.floor(Date.now() / 1000);
  const requests = {
    failed: `/v1/jobs?state=failed,lost&active_since=${nowS - RECENT_S}&order=newest&limit=${JOBS_MAX}`,
    waiting: `/v1/jobs?state=pending&order=newest&limit=${JOBS_MAX}`,
    restarts: `/v1/events?kind=task.restarted,task.lost&since=${nowS - RESTARTS_S}&limit=1000`,
    services: '/v1/services',
    schedules: '/v1/schedules',
    cluster: '/v1/cluster',
  };
  health.errors = [];
  const load = async ([name, path]) => {
    try {
      const response = await (/^\/v1\/(jobs|events)/.test(path) ? api.list(path, { signal }) : api.get(path, { signal }));
      health[name] = response.data;
    } catch (error) {
      if (signal.aborted || error.status === 401) throw error;
      health.errors.push(`${name}: ${error.message}`);
    }
  };
  await Promise.all(Object.entries(requests).map(load));
  const restarted = [...new Set(health.restarts?.map((event) => event.job).reverse())].slice(0, JOBS_MAX);
  if (restarted.length) await load(['restarting', `/v1/jobs?state=pending,running&ids=${restarted}`]);
  else health.restarting = [];
  health.atMs = Date.now();
}

/**
 * Return the findings, most severe first. A 'critical' finding is a problem. A 'warning' is intentional or temporary.
 */
function findings(nodes, health) {
  const { restarts = [], services = [], schedules = [], cluster = {} } = health;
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
    add('critical', chosen.length, `unhealthy ${noun}${chosen.length === 1 ? '' : 's'}`,
      shortList(chosen.map((service) => `${service.name}: ${service.ready} of ${service.replicas} ready`)), link(`${noun}s`, { is: 'unhealthy' }));
  }
  // The instances of an unhealthy service fail, restart or wait for the same cause.
  const reported = new Set(unhealthy.map(ownedKey));
  const ownCause = (jobs) => jobs.filter((job) => job.asked.kind !== 'service' || !reported.has(ownedKey(job)));
  const [failed, waiting, restarting] = [health.failed, health.waiting, health.restarting].map((jobs) => ownCause(jobs ?? []));
  const late = schedules.filter(scheduleProblem);
  add('critical', late.length, late.length === 1 ? 'unhealthy schedule' : 'unhealthy schedules',
    shortList(late.map((each) => `${each.name}: ${scheduleProblem(each)}`)),
    link('schedules', { is: 'unhealthy' }));
  add('critical', atLeast(failed, health.failed), failed.length === 1 ? 'job failed' : 'jobs failed',
    `in the last hour: ${shortList(failed.map((job) => job.name))}`, link('queue/ended', { state: 'failed,lost', within: RECENT_S }));
  const times = new Map();
  for (const event of restarts) times.set(event.job, (times.get(event.job) ?? 0) + 1);
  add('critical', restarting.length, restarting.length === 1 ? 'job restarting' : 'jobs restarting',
    shortList(restarting.map((job) => `${job.name}: ${plural(times.get(job.id) ?? 0, 'time')} in 15 min`)), link('queue/all', { ids: restarting.map((job) => job.id).join() }));
  const stuck = waiting.filter((job) => job.unschedulable);
  add('critical', atLeast(stuck, health.waiting), stuck.length === 1 ? 'job unschedulable' : 'jobs unschedulable',
    shortList(stuck.map((job) => `${job.name}: ${job.unschedulable}`), '; '), link('queue/waiting', { state: 'pending', group: 'unschedulable' }));
  ofNodes('warning', 'cordoned', 'cordoned', named);
  const queued = waiting.filter((job) => !job.unschedulable);
  const reasons = new Map();
  for (const job of queued) reasons.set(job.waits_for || 'startup', (reasons.get(job.waits_for || 'startup') ?? 0) + 1);
  add('warning', atLeast(queued, health.waiting), queued.length === 1 ? 'job waiting' : 'jobs waiting',
    [...reasons].sort((a, b) => b[1] - a[1]).map(([reason, count]) => `${count} for ${WAIT_LABELS[reason] ?? reason}`).join(', '), link('queue/waiting', { state: 'pending', group: 'queued' }));
  ofNodes('plain', 'full', 'full', () => `of ${nodes.length}, with at least 95\u00a0% committed`);
  return found;
}

export function healthSummary(nodes, health) {
  const found = findings(nodes, health);
  const critical = found.filter((each) => each.kind === 'critical').length;
  const unknown = health.atMs === undefined || health.errors.length > 0;
  const verdict = critical ? `${plural(critical, 'problem')} found` : unknown ? 'Status incomplete' : 'No problems found';
  return h('section', { 'aria-label': 'Cluster health' },
    h('p', { class: `verdict ${critical ? 'bad' : unknown ? '' : 'good'}` }, `${critical ? '✕' : unknown ? '…' : '✓'} ${verdict}`),
    h('div', { class: 'findings' }, found.map(({ kind, count, title, detail, href }) =>
      h('a', { class: `finding ${kind}`, href, 'data-key': title }, h('b', {}, String(count)), h('span', {}, title), h('small', {}, detail)))),
    health.errors?.length > 0 && h('p', { class: 'note bad' }, `Failed to load ${health.errors.join('; ')}.`));
}

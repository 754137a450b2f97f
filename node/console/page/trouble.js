// The health summary. It lists unreachable nodes, failed jobs and other problems, each with a link to the details.

import { link } from './address.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { condition } from './nodes.js';

const RECENT_S = 3600;
const RESTARTS_S = 900;
const JOBS_MAX = 100;
const NAMED_MAX = 3;
const ASKED_EVERY_MS = 10_000;

const some = (names) => names.slice(0, NAMED_MAX).join(', ') + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : '');
const atLeast = (jobs) => (jobs.length < JOBS_MAX ? String(jobs.length) : `${JOBS_MAX}+`);

/** Fetch jobs, services and schedules into `health`. They are polled less often than the nodes. */
export async function listen(api, heard, signal) {
  if (Date.now() - (heard.atMs ?? 0) < ASKED_EVERY_MS) return;
  const nowS = Math.floor(Date.now() / 1000);
  const questions = {
    failed: `/v1/jobs?state=failed,lost&active_since=${nowS - RECENT_S}&order=newest&limit=${JOBS_MAX}`,
    waiting: `/v1/jobs?state=pending&order=newest&limit=${JOBS_MAX}`,
    restarts: `/v1/events?kind=task.restarted&since=${nowS - RESTARTS_S}&limit=1000`,
    services: '/v1/services',
    schedules: '/v1/schedules',
    cluster: '/v1/cluster',
  };
  heard.silent = [];
  await Promise.all(Object.entries(questions).map(async ([name, path]) => {
    try {
      heard[name] = (await api.get(path, { signal })).data;
    } catch (error) {
      if (signal.aborted || error.status === 401) throw error;
      heard.silent.push(`${name}: ${error.message}`);
    }
  }));
  heard.atMs = Date.now();
}

/**
 * Return the findings, most severe first. A 'critical' finding is a problem. A 'warning' is intentional or temporary.
 */
function findings(nodes, { failed = [], waiting = [], restarts = [], services = [], schedules = [], cluster = {} }) {
  const found = [];
  const add = (kind, count, title, detail, href) => { if (count !== 0) found.push({ kind, count, title, detail, href }); };
  const those = (wanted) => nodes.filter((node) => condition(node) === wanted);
  const ofNodes = (kind, wanted, title, detail) => {
    const chosen = those(wanted);
    add(kind, chosen.length, `${chosen.length === 1 ? 'node' : 'nodes'} ${title}`, detail(chosen), link('cluster', { is: wanted }));
  };
  const named = (chosen) => some(chosen.map((node) => node.name));

  ofNodes('grave', 'lost', 'lost', named);
  ofNodes('grave', 'unfit', 'unfit', (chosen) => some(chosen.map((node) => `${node.name}: ${node.trouble}`)));
  if (cluster.protected && !cluster.hosts_that_may_be_lost) {
    const away = cluster.members.filter((member) => !member.well).map((member) => member.node);
    add('grave', 'no', 'more host may be lost', away.length ? `away: ${some(away)}` : `not protected: ${some(cluster.unprotected)}`, link('cluster'));
  }
  const ill = services.filter((service) => ['failed', 'degraded'].includes(service.state));
  add('grave', ill.length, ill.length === 1 ? 'service not well' : 'services not well',
    some(ill.map((service) => `${service.name}: ${service.ready} of ${service.replicas} ready`)),
    link('queue/all', { ids: ill.flatMap((service) => service.instances.map((each) => each.job)).slice(0, JOBS_MAX).join() }));
  const late = schedules.filter(({ doing, runs }) => doing || ['failed', 'lost'].includes(runs.at(-1)?.state));
  add('grave', late.length, late.length === 1 ? 'schedule not well' : 'schedules not well',
    some(late.map(({ name, doing, runs }) => `${name}: ${doing || `its last run has ${runs.at(-1).state}`}`)),
    link('queue/all', { ids: late.flatMap(({ runs }) => runs.flatMap((run) => run.job ?? [])).join() }));
  add('grave', failed.length && atLeast(failed), failed.length === 1 ? 'job failed' : 'jobs failed',
    `in the last hour: ${some(failed.map((job) => job.name))}`, link('queue/ended', { state: 'failed,lost' }));
  const times = new Map();
  for (const event of restarts) times.set(event.job, (times.get(event.job) ?? 0) + 1);
  const most = [...times].sort((a, b) => b[1] - a[1]).slice(0, JOBS_MAX);
  add('grave', times.size, times.size === 1 ? 'job restarting' : 'jobs restarting',
    some(most.map(([job, count]) => `${job}: ${plural(count, 'time')} in 15 min`)), link('queue/all', { ids: most.map(([job]) => job).join() }));
  ofNodes('odd', 'cordoned', 'cordoned', named);
  const reasons = new Map();
  for (const job of waiting) reasons.set(job.waits_for || 'a start', (reasons.get(job.waits_for || 'a start') ?? 0) + 1);
  add('odd', waiting.length && atLeast(waiting), waiting.length === 1 ? 'job waiting' : 'jobs waiting',
    [...reasons].sort((a, b) => b[1] - a[1]).map(([reason, count]) => `${count} for ${reason}`).join(', '), link('queue/waiting'));
  ofNodes('plain', 'full', 'full', (chosen) => `of ${nodes.length}: nothing more fits there`);
  return found;
}

export function trouble(nodes, heard) {
  const found = findings(nodes, heard);
  const grave = found.filter((each) => each.kind === 'grave').length;
  const unknown = heard.atMs === undefined || heard.silent.length > 0;
  const verdict = grave ? `${plural(grave, 'thing is', 'things are')} wrong` : unknown ? 'Not all is known yet' : 'Nothing is wrong';
  return h('section', { 'aria-label': 'Is anything wrong?' },
    h('p', { class: `verdict ${grave ? 'bad' : unknown ? '' : 'good'}` }, `${grave ? '✕' : unknown ? '…' : '✓'} ${verdict}`),
    h('div', { class: 'findings' }, found.map(({ kind, count, title, detail, href }) =>
      h('a', { class: `finding ${kind}`, href, 'data-key': title }, h('b', {}, String(count)), h('span', {}, title), h('small', {}, detail)))),
    heard.silent?.length > 0 && h('p', { class: 'note bad' }, `Not answered: ${heard.silent.join('; ')}.`));
}

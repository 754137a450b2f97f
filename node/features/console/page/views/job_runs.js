// The runs of a job that has been rerun. Its page shows the newest run of each task, or with `this_run` only one run.

import { link } from '../url.js';
import { h } from '../dom.js';
import { counted, plural } from '../format.js';
import { badge, isFinal, table, taskCounts, time } from '../components.js';

const SUMMARIES_MAX = 5;

/** Return the runs that have current tasks, oldest first. */
export function currentRuns(job) {
  const runs = job.runs?.filter((run) => run.current > 0) ?? [];
  return runs.length ? runs : [job.runs?.at(-1) ?? job];
}

/** Fetch the usage of the newest current runs with `read(id)`. A rerun can change the request, so only a single run shows it. */
export function loadSummaries(job, read) {
  const runs = currentRuns(job);
  return Promise.all(runs.slice(-SUMMARIES_MAX).map(async ({ id }) => ({ summary: await read(id), ...(runs.length > 1 ? { run: id } : { asked: job.asked }) })));
}

export function runHistory(job, thisRun) {
  if (thisRun) {
    return h('p', { class: 'notice' }, 'This page shows one run. ', h('a', { href: link(`jobs/${job.id}`) }, 'Show the job with all of its runs'));
  }
  if (!job.runs) {
    const matters = isFinal(job.state) && job.state !== 'succeeded';
    return matters && h('p', { class: 'notice' }, 'Reruns are not included, because the home node is unreachable or runs release 0.10.');
  }
  const row = (run) => ({ key: String(run.id), cells: [
    h('a', { href: link(`jobs/${run.id}`, { this_run: 1 }), 'aria-label': `Only run ${run.id}` }, run.id),
    time(run.submitted_unix_s), badge(run.state), taskCounts(run.counts), counted(run.current),
  ] });
  return job.runs.length > 1 && h('section', { class: 'card', 'aria-label': 'Runs', 'data-key': 'runs' },
    table(`${plural(job.runs.length, 'run')}. This page shows the newest run of each task.`, ['job', 'submitted', 'state', 'tasks', '#current tasks'], job.runs.map(row)));
}

// The job page: the reason for waiting or failing, the output, the definition, the tasks and the actions.

import { ownedPath, perform, rerun, saveFile } from '../actions.js';
import { param, change, link } from '../url.js';
import { loadForecast } from '../expected_start.js';
import { h } from '../dom.js';
import { plural } from '../format.js';
import { badge, button, choice, failureCard, isFinal, table, taskCounts, time } from '../components.js';
import { backToJobs, firstRow } from '../filters.js';
import { RANK_STRIDE, taskLabel } from '../ranks.js';
import { definition } from './job_definition.js';
import { explanationCard } from './job_explanation.js';
import { failureGroups } from './job_failures.js';
import { JobResults } from './job_results.js';
import { currentRuns, loadSummaries, runHistory } from './job_runs.js';
import { LogTail } from './log_tail.js';
import { runTime, taskRow } from './task_row.js';
import { jobUsage, loadUsage, taskUsage } from './task_usage.js';

const TASKS_STEP = 100;
const SUMMARY_REFRESH_MS = 10_000;
const FAILED_STATES = 'failed,lost';
const ONLY = { all: 'all', [FAILED_STATES]: 'failed or lost', running: 'running', pending: 'pending', succeeded: 'succeeded', cancelled: 'cancelled' };
const OPERATOR_HOLD = 'held by an operator'; // the API uses the same kind of reason for all holds
const DOWNLOAD_TIMEOUT_MS = 30 * 60_000;

export function job(context, id) {
  let data = null;
  let why = null;
  let script = null;
  let read = null; // the task whose output is shown
  let usage = {};
  let summaries = [];
  let summaryMs = 0;
  let failures = null;
  let forecast = null;
  let members = []; // the listed tasks, and the other members of their gangs
  let defaultTask;
  let links = 0; // a link to another task must replace the number that the user has typed
  let chosenAttempt = 0; // 0 follows the task
  let revealsOutput = param('task') !== '';
  const linkedTask = () => (/^\d+$/.test(param('task')) ? Number(param('task')) : null);
  const thisRun = () => param('this_run') === '1';
  const results = new JobResults(context);
  const tail = new LogTail(context, id);
  const path = `/v1/jobs/${encodeURIComponent(id)}`;
  // A home node of release 0.10 reports no runs, and refuses this parameter in actions.
  const reruns = () => (!thisRun() && data.runs ? 'reruns=1' : '');
  const newestRun = (test = () => true) => (currentRuns(data).findLast(test) ?? currentRuns(data).at(-1)).id;

  /** Count the tasks in the given states. A large array with failures shows only its failed tasks by default. */
  const count = (states) => Object.entries(data.counts).reduce((sum, [state, number]) => sum + (states === 'all' || states.split(',').includes(state) ? number : 0), 0);
  const defaultFilter = () => (count('all') > TASKS_STEP && count(FAILED_STATES) ? FAILED_STATES : 'all');
  const only = () => (Object.hasOwn(ONLY, param('only')) ? param('only') : data ? defaultFilter() : 'all');

  function draw() {
    if (!data) return h('p', { class: 'note' }, 'Loading ...');
    queueMicrotask(() => tail.paint());
    return [
      backToJobs(context),
      h('h1', {}, `Job ${data.id} `, badge(data.state)),
      h('p', { class: 'note' }, h('b', {}, data.name), `, owner ${data.owner}${partitionText(data.asked)}, home node ${data.home}, submitted `, time(data.submitted_unix_s),
        `; ${taskCounts(data.counts)}`),
      runHistory(data, thisRun()),
      progress(),
      summaries.map(jobUsage),
      failures?.count > 1 ? failureGroups(failures) : failureCard(data.last_failure && { ...data.last_failure, task: taskLabel(data.last_failure.task) }),
      explanationCard(data, why, forecast),
      buttons(),
      results.draw(data),
      output(),
      taskUsage(usage, read, data.asked),
      artifacts(),
      definition(data, script),
      tasks(),
    ];
  }

  function progress() {
    const task = data.tasks.find(({ state }) => state === 'running');
    if (!task?.started_unix_s || data.asked.array) return null;
    return h('p', { 'data-key': 'progress' }, 'Started ', time(task.started_unix_s), `, running for ${runTime(task, data.asked)}.`);
  }

  function buttons() {
    if (isFinal(data.state)) {
      const batch = (data.asked?.kind ?? 'batch') === 'batch';
      return batch && !thisRun() && h('p', { class: 'buttons', 'data-key': 'actions' },
        data.state !== 'succeeded' && (count('all') > 1 || data.asked?.workflow) && button('rerunFailed', data.asked?.workflow ? 'Rerun failed steps' : 'Rerun failed tasks'),
        button('rerun', data.asked?.workflow ? 'Rerun the workflow' : 'Rerun'));
    }
    const holds = why?.reasons.filter((reason) => reason.kind === 'hold') ?? [];
    const mayRelease = context.operator || !holds.some((reason) => reason.text.includes(OPERATOR_HOLD));
    return h('p', { class: 'buttons', 'data-key': 'actions' },
      data.counts.pending > 0 && (holds.length ? mayRelease && button('release', 'Release') : button('hold', 'Hold')),
      data.counts.running > 0 && button('requeue', 'Requeue'),
      button('cancel', 'Cancel', { critical: true }));
  }

  function output() {
    const attempts = [...new Set([...(read?.previous ?? []).map((each) => each.attempt), read?.attempt, tail.attempt])].filter(Boolean).sort((a, b) => b - a);
    return h('section', { id: 'task-output', 'aria-label': 'Task output', 'data-key': 'output' },
      h('h2', {}, 'Output'),
      tail.elements(
        count('all') > 1 && h('label', {}, 'Task ',
          h('input', { type: 'number', min: 0, value: (tail.task ?? 0) % RANK_STRIDE, 'data-key': `link ${links}`, 'data-act': 'task', 'data-on': 'change' })),
        Boolean(data.asked.array && data.asked.nodes) && h('label', {}, 'Rank ',
          h('input', { type: 'number', min: 0, value: Math.floor((tail.task ?? 0) / RANK_STRIDE), 'data-key': `link ${links}`, 'data-act': 'rank', 'data-on': 'change' })),
        attempts.length > 1 && choice('Attempt', 'attempt', { 0: 'latest', ...Object.fromEntries(attempts.map((each) => [` ${each}`, each])) }, chosenAttempt ? ` ${chosenAttempt}` : '0'),
      ));
  }

  function artifacts() {
    const found = members.filter((task) => task.result?.artifacts);
    return found.length > 0 && h('section', { 'aria-label': 'Artifacts', 'data-key': 'artifacts' }, h('h2', {}, 'Artifacts'),
      h('p', { class: 'note' }, 'Each button saves a tar archive. ', h('code', {}, `fofoca job download ${data.id}`), ' extracts the artifacts of all tasks.'),
      h('p', { class: 'buttons' }, found.map((task) => h('button', { 'data-act': 'artifacts', value: task.index }, `Download from task ${taskLabel(task.index)}`))));
  }

  async function downloadArtifacts({ value }) {
    const digest = members.find((task) => task.index === Number(value)).result.artifacts;
    try {
      const response = await context.api.request('GET', ownedPath('files', { name: digest, owner: data.owner }), { timeoutMs: DOWNLOAD_TIMEOUT_MS });
      saveFile(`job-${id}-task-${taskLabel(Number(value)).replace('/', '-')}.tar`, await response.blob());
    } catch (error) {
      context.showStatus(`Cannot download the artifacts: ${error.message}`, true);
    }
  }

  function tasks() {
    const all = count('all');
    const total = count(only());
    const last = firstRow() + data.tasks.length;
    const page = (text, to) => h('button', { 'data-act': 'page', 'data-key': text, value: to }, text);
    return h('section', { 'aria-label': 'Tasks', 'data-key': 'tasks' },
      h('h2', {}, 'Tasks'),
      all > 1 && h('div', { class: 'controls' },
        choice('State', 'only', Object.fromEntries(Object.entries(ONLY).map(([states, text]) => [states, `${text} (${count(states).toLocaleString('en')})`])), only()),
        total > TASKS_STEP && h('label', {}, 'Skip the first ',
          h('input', { type: 'number', min: 0, max: total - 1, value: firstRow(), 'data-act': 'first', 'data-on': 'change' })),
        firstRow() > 0 && page('← previous', Math.max(0, firstRow() - TASKS_STEP)),
        last < total && page('next →', last)),
      table(last < total || firstRow() ? `${(firstRow() + 1).toLocaleString('en')} to ${last.toLocaleString('en')} of ${plural(total, 'task')}` : plural(total, 'task'),
        ['#task', 'state', 'node', '#attempt', '#exit', 'started', 'run time', '#peak memory', '#CPU time', 'addresses', 'reason'], data.tasks.map((task) => taskRow(task, data.asked))));
  }

  const confirmAction = (question, detail, yes, method, verb = '', target = `${path}${verb && `/${verb}`}?${reruns()}`) =>
    perform(context, { question, detail, yes, method, path: target, name: ['', 'requeue'].includes(verb) ? data.name : null });

  /** Fetch a part without which the page is complete. Resolve to null on an error. */
  const optional = (url, signal) => context.api.get(url, { signal }).then((response) => response.data, () => null);

  async function loadMembers(signal) {
    const finished = data.tasks.filter((task) => isFinal(task.state)).map((task) => task.index);
    if (!data.asked?.array || !data.asked.nodes || !finished.length) return data.tasks;
    return (await optional(`${path}?tasks=${finished.join(',')}&ranks=1&${reruns()}`, signal))?.tasks ?? data.tasks;
  }

  /** Show the chosen attempt, or else the latest one. Only while the task has failed or waits, show its last failure. */
  function showOutput(run, task) {
    if (run !== tail.id || task !== tail.task) chosenAttempt = 0;
    const failed = data.last_failure?.task === task ? data.last_failure.attempt : 0;
    const attempt = chosenAttempt || (['running', 'succeeded', 'cancelled'].includes(read?.state) ? read.attempt : failed);
    if (run !== tail.id || task !== tail.task || attempt !== tail.attempt) tail.change({ id: run, task, attempt });
  }

  async function load(signal) {
    const chosen = only();
    const query = `first=${firstRow()}&count=${TASKS_STEP}${thisRun() ? '' : '&reruns=1'}${chosen === 'all' ? '' : `&state=${chosen}`}`;
    const shown = (await context.api.get(`${path}?${query}`, { signal })).data;
    if (shown.steps) return location.replace(link(`workflows/${shown.steps[0].id}`));
    const runs = currentRuns(shown);
    const waiting = runs.findLast((run) => run.counts.pending > 0) ?? runs.findLast((run) => run.state === shown.state) ?? runs.at(-1);
    why = await optional(`/v1/jobs/${shown.runs?.length > 1 ? waiting.id : encodeURIComponent(id)}/explain`, signal);
    const before = data;
    data = shown;
    if (!before && only() !== chosen) return load(signal);
    members = await loadMembers(signal);
    results.load(data, thisRun(), signal);
    defaultTask ??= data.last_failure?.task ?? data.tasks[0]?.index;
    const index = linkedTask() ?? defaultTask;
    if (index === undefined) return undefined;
    read = data.tasks.find((task) => task.index === index) ?? (await optional(`${path}?tasks=${index}&${reruns()}`, signal))?.tasks[0];
    if (signal.aborted) return undefined;
    const run = read?.run ?? newestRun();
    showOutput(run, index);
    context.redraw();
    if (revealsOutput) document.getElementById('task-output').scrollIntoView();
    revealsOutput = false;
    forecast = data.counts.pending > 0 ? await loadForecast(context.api, [waiting.id], signal) : null;
    usage = await loadUsage(context.api, { ...data, id: run }, read, signal);
    if (count('all') > 1 && (data.state !== before?.state || Date.now() - summaryMs > SUMMARY_REFRESH_MS)) {
      if (data.asked.array && count(FAILED_STATES) !== (failures?.count ?? 0)) failures = await optional(`${path}/failures?${reruns()}`, signal);
      summaries = await loadSummaries(data, (run) => optional(`/v1/jobs/${run}/summary`, signal));
      summaryMs = signal.aborted ? 0 : Date.now();
    }
    return undefined;
  }

  const again = (changes) => { change(changes); context.reload(); };
  return {
    title: `Job ${id}`,
    changed() {
      if (linkedTask() !== null && linkedTask() !== tail.task) revealsOutput = true;
      links += 1;
      summaryMs = 0;
      if (data) context.redraw();
      context.reload();
    },
    load,
    draw,
    stop: () => tail.stop(),
    acts: {
      cancel: () => confirmAction(`Cancel job ${id}${data.runs?.length > 1 ? ' with all of its runs' : ''}?`,
        'Running tasks will be stopped and pending tasks cancelled. Jobs that need its success will not start.', 'Cancel the job', 'DELETE'),
      hold: () => confirmAction(`Hold job ${id}?`, 'Pending tasks will not start. Running tasks continue.', 'Hold', 'POST', 'hold'),
      release: () => confirmAction(`Release job ${id}?`, 'The job returns to the queue.', 'Release', 'POST', 'release'),
      requeue() {
        const run = newestRun(({ counts }) => counts.running > 0);
        confirmAction(`Requeue job ${run}?`, 'Its running tasks will be stopped and queued again.', 'Requeue', 'POST', 'requeue', `/v1/jobs/${run}/requeue`);
      },
      only: (field) => again({ only: field.value, first: '' }),
      page: (button) => again({ first: button.value }),
      first: (field) => again({ first: Math.min(Number(field.max), Math.max(0, Math.trunc(field.value))) }),
      rank: (field) => again({ task: (tail.task ?? 0) % RANK_STRIDE + Math.max(0, Math.trunc(field.value)) * RANK_STRIDE }),
      task: (field) => again({ task: Math.max(0, Math.trunc(field.value)) }),
      attempt(field) { chosenAttempt = Number(field.value); showOutput(tail.id, tail.task); },
      ...results.acts,
      ...LogTail.acts(() => tail),
      rerun: () => rerun(context, data, false, { editable: true }),
      rerunFailed: () => rerun(context, data, true, { editable: true }),
      artifacts: downloadArtifacts,
      async script() {
        script = await context.api.request('GET', `/v1/jobs/${newestRun()}/script`).then((response) => response.text(), (error) => error.message);
        context.redraw();
      },
    },
  };
}

function partitionText({ partition, partitions } = {}) {
  const names = partitions?.join(' or ') || partition;
  return names ? `, partition ${names}` : '';
}

// The job page: the reason for waiting or failing, the output, the definition, the tasks and the actions.

import { param, change, link } from '../url.js';
import { h } from '../dom.js';
import { bytes, cores, duration, plural } from '../format.js';
import { badge, choice, isFinal, table, time } from '../components.js';
import { LogTail } from './log_tail.js';

const TASKS_STEP = 100;
const FAILED_STATES = 'failed,lost';
const ONLY = { all: 'all', [FAILED_STATES]: 'failed or lost', running: 'running', pending: 'pending', succeeded: 'succeeded', cancelled: 'cancelled' };
const FORMATTERS = {
  cpu_milli: cores, memory_bytes: bytes, time_limit_s: duration, begin_unix_s: time, command: (words) => words.join(' '),
  extra: (amounts) => Object.entries(amounts).map(([name, count]) => `${name}: ${count}`).join(', '),
};

export function job(context, id) {
  let data = null;
  let why = null;
  let script = null;
  let read = null; // the task whose output is shown
  const tail = new LogTail(context, id);
  const path = `/v1/jobs/${encodeURIComponent(id)}`;
  const first = () => Math.max(0, Math.trunc(Number(param('first'))) || 0);

  /** Count the tasks in the given states. A large array with failures shows only its failed tasks by default. */
  const count = (states) => Object.entries(data.counts).reduce((sum, [state, number]) => sum + (states === 'all' || states.split(',').includes(state) ? number : 0), 0);
  const defaultFilter = () => (count('all') > TASKS_STEP && count(FAILED_STATES) ? FAILED_STATES : 'all');
  const only = () => (Object.hasOwn(ONLY, param('only')) ? param('only') : data ? defaultFilter() : 'all');

  function draw() {
    if (!data) return h('p', { class: 'note' }, 'Loading ...');
    queueMicrotask(() => tail.paint());
    return [
      h('p', {}, h('a', { href: '#/queue' }, '← Queue')),
      h('h1', {}, `Job ${data.id} `, badge(data.state)),
      h('p', { class: 'note' }, h('b', {}, data.name), `, owner ${data.owner}, home node ${data.home}, submitted `, time(data.submitted_unix_s),
        `; ${Object.entries(data.counts).map(([state, number]) => `${number.toLocaleString('en')} ${state}`).join(', ')}`),
      failed(),
      explained(),
      buttons(),
      output(),
      definition(),
      tasks(),
    ];
  }

  /** Show the most recent failure, if any. It comes first because users defaultFilterly open the page to see it. */
  function failed() {
    const failure = data.last_failure;
    if (!failure) return null;
    const when = failure.unix_s ? [' ended ', time(failure.unix_s)] : ' ended';
    return h('section', { class: 'card critical', 'aria-label': 'Last failure' },
      h('p', {}, h('b', { class: 'bad' }, failure.reason), `: attempt ${failure.attempt} of task ${failure.task} on `, toNode(failure.node), when),
      failure.last_lines && h('pre', {}, failure.last_lines));
  }

  function explained() {
    if (!why || (isFinal(data.state) && data.last_failure)) return null;
    const place = why.position ? ` Position ${why.position} of ${why.waiting} in the queue (leader: ${why.leader}).` : '';
    const start = typeof why.start_in_s === 'number' ? ` It is expected to start in about ${duration(why.start_in_s)}.` : '';
    const placed = why.tasks.filter((task) => task.reason).slice(0, 20);
    return h('section', { class: 'card', 'aria-label': 'Explanation' },
      h('p', {}, why.summary + (why.summary.endsWith('.') ? '' : '.') + place + start),
      why.pending_tasks > 0 && why.reasons.length > 1 && h('ul', {}, why.reasons.map((reason) => h('li', {}, reason.text))),
      placed.length > 0 && h('details', {}, h('summary', {}, 'Task placement'),
        h('ul', {}, placed.map((task) => h('li', {}, `task ${task.index} on ${task.node || 'no node yet'}: ${task.reason}`)))));
  }

  function buttons() {
    if (isFinal(data.state)) return null;
    const held = why?.reasons.some((reason) => reason.kind === 'hold');
    const button = (act, text, critical) => h('button', { 'data-act': act, class: critical ? 'critical' : null, 'data-key': act }, text);
    return h('p', { class: 'buttons' },
      data.counts.pending > 0 && (held ? button('release', 'Release') : button('hold', 'Hold')),
      data.counts.running > 0 && button('requeue', 'Requeue'),
      button('cancel', 'Cancel', true));
  }

  function output() {
    const attempts = [...new Set([...(read?.previous ?? []).map((each) => each.attempt), read?.attempt, tail.attempt])].filter(Boolean).sort((a, b) => b - a);
    return h('section', { 'aria-label': 'Task output' },
      h('h2', {}, 'Output'),
      h('div', { class: 'controls' },
        count('all') > 1 && h('label', {}, 'Task ', h('input', { type: 'number', min: 0, value: tail.task ?? 0, 'data-act': 'task', 'data-on': 'change' })),
        attempts.length > 1 && choice('Attempt', 'attempt', { 0: 'latest', ...Object.fromEntries(attempts.map((each) => [` ${each}`, each])) }, tail.attempt ? ` ${tail.attempt}` : '0'),
        choice('Stream', 'stream', { both: 'stdout and stderr', stdout: 'stdout', stderr: 'stderr' }, tail.stream),
        h('label', {}, 'Filter lines ', h('input', { type: 'search', value: tail.wanted, 'data-act': 'wanted', 'data-on': 'input', autocomplete: 'off' })),
        h('label', {}, h('input', { type: 'checkbox', 'data-act': 'follow', 'data-on': 'change', checked: tail.follow }), ' follow'),
        h('button', { 'data-act': 'save' }, 'Download'),
        h('span', { class: 'note', id: 'log-state', 'data-own': true })),
      h('pre', { id: 'log', tabindex: 0, 'data-own': true, role: 'region', 'aria-label': 'Output' }));
  }

  function definition() {
    const fields = Object.entries(data.asked ?? {}).filter(([, value]) => value && (typeof value !== 'object' || Object.keys(value).length));
    if (!fields.length) return null;
    return h('section', { 'aria-label': 'Definition' }, h('h2', {}, 'Definition'),
      h('dl', {}, fields.map(([name, value]) => [
        h('dt', {}, name.replace(/_(milli|bytes|s|unix_s)$/, '').replace('_unix', '').replaceAll('_', ' ')),
        h('dd', {}, Object.hasOwn(FORMATTERS, name) ? FORMATTERS[name](value) : Array.isArray(value) ? value.join(', ') : String(value)),
      ])),
      !data.asked.command?.length && script === null && h('button', { 'data-act': 'script' }, 'Show script'),
      script !== null && h('pre', { class: 'card', tabindex: 0, role: 'region', 'aria-label': 'Script' }, script));
  }

  function tasks() {
    const all = count('all');
    const total = count(only());
    const last = first() + data.tasks.length;
    const page = (text, to) => h('button', { 'data-act': 'page', 'data-key': text, value: to }, text);
    return h('section', { 'aria-label': 'Tasks' },
      h('h2', {}, 'Tasks'),
      all > 1 && h('div', { class: 'controls' },
        choice('State', 'only', Object.fromEntries(Object.entries(ONLY).map(([states, text]) => [states, `${text} (${count(states).toLocaleString('en')})`])), only()),
        total > TASKS_STEP && h('label', {}, 'Skip the first ',
          h('input', { type: 'number', min: 0, max: total - 1, value: first(), 'data-act': 'first', 'data-on': 'change' })),
        first() > 0 && page('← previous', Math.max(0, first() - TASKS_STEP)),
        last < total && page('next →', last)),
      table(last < total || first() ? `${(first() + 1).toLocaleString('en')} to ${last.toLocaleString('en')} of ${plural(total, 'task')}` : plural(total, 'task'),
        ['#task', 'state', 'node', '#attempt', '#exit', 'run time', '#peak memory', '#CPU time', 'addresses', 'reason'], data.tasks.map(taskRow)));
  }

  const confirmAction = (question, detail, yes, method, verb = '') =>
    context.confirmAndSend(question, detail, yes, method, verb ? `${path}/${verb}` : path);

  async function load(signal) {
    const chosen = only();
    const query = `first=${first()}&count=${TASKS_STEP}${chosen === 'all' ? '' : `&state=${chosen}`}`;
    const [shown, explanation] = await Promise.all([
      context.api.get(`${path}?${query}`, { signal }),
      context.api.get(`${path}/explain`, { signal }).catch(() => null),
    ]);
    const before = data;
    data = shown.data;
    why = explanation?.data ?? null;
    if (!before && only() !== chosen) return load(signal);
    const failure = data.last_failure;
    const index = tail.task ?? failure?.task ?? data.tasks[0]?.index;
    if (index === undefined) return undefined;
    read = data.tasks.find((task) => task.index === index) ?? (await context.api.get(`${path}?tasks=${index}`, { signal })
      .then((response) => response.data.tasks[0], () => null));
    // Start with the output of the failed attempt, unless the task is running again.
    tail.start(index, failure?.task === index && read?.state !== 'running' ? failure.attempt : 0);
    return undefined;
  }

  const again = (changes) => { change(changes); context.reload(); };
  return {
    title: `Job ${id}`,
    same: `job ${id}`,
    events: `job=${encodeURIComponent(id)}`,
    load,
    draw,
    stop: () => tail.stop(),
    acts: {
      cancel: () => confirmAction(`Cancel job ${id}?`, 'Running tasks will be stopped and pending tasks cancelled.', 'Cancel the job', 'DELETE'),
      hold: () => confirmAction(`Hold job ${id}?`, 'Pending tasks will not start. Running tasks continue.', 'Hold', 'POST', 'hold'),
      release: () => confirmAction(`Release job ${id}?`, 'The job returns to the queue.', 'Release', 'POST', 'release'),
      requeue: () => confirmAction(`Requeue job ${id}?`, 'Running tasks will be stopped and queued again.', 'Requeue', 'POST', 'requeue'),
      only: (field) => again({ only: field.value, first: '' }),
      page: (button) => again({ first: button.value }),
      first: (field) => again({ first: Math.min(Number(field.max), Math.max(0, Math.trunc(field.value))) }),
      task(field) { tail.change({ task: Math.max(0, Math.trunc(field.value)), attempt: 0 }); context.reload(); },
      attempt: (field) => tail.change({ attempt: Number(field.value) }),
      stream: (field) => tail.change({ stream: field.value }),
      follow: (field) => tail.change({ follow: field.checked }),
      wanted(field) { tail.wanted = field.value; tail.paint(); },
      async script() {
        script = await context.api.request('GET', `${path}/script`).then((response) => response.text(), (error) => error.message);
        context.redraw();
      },
      save: () => tail.save(`job-${id}-task-${tail.task}.log`),
    },
  };
}

const toNode = (name) => name && h('a', { href: link(`cluster/${encodeURIComponent(name)}`) }, name);

function taskRow(task) {
  const result = task.result;
  const ran = result?.ended_unix_s && result.started_unix_s ? duration(result.ended_unix_s - result.started_unix_s) : '';
  return { key: String(task.index), cells: [
    task.index, [badge(task.state), task.frozen && badge('frozen'), task.health && badge(task.health)], toNode(task.node), task.attempt || '', exitStatus(task), ran,
    result?.memory_peak_bytes ? bytes(result.memory_peak_bytes) : '', result ? duration(result.cpu_ns / 1e9) : '',
    [...task.addresses, ...task.ports.map((port) => `${port.protocol} ${port.host_port}→${port.port}`)].join(', '),
    h('span', { class: 'why' }, [result?.error, task.reason].filter(Boolean).join('; ')),
  ] };
}

function exitStatus(task) {
  const words = [task.result?.oom_killed && 'out of memory', task.result?.timed_out && 'time limit', task.result?.signal && `signal ${task.result.signal}`];
  return [task.exit_code ?? '', ...words.filter(Boolean)].join(' ');
}

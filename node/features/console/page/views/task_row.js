// One row of a job's task table.

import { currentLink } from '../url.js';
import { h } from '../dom.js';
import { bytes, duration } from '../format.js';
import { badge, time, toNode } from '../components.js';
import { taskLabel } from '../ranks.js';

/** Return the elapsed time of a task's attempt and its limit, as in "12m of 1h". Suspended time does not count. */
export function runTime(task, asked) {
  const isRunning = task.state === 'running';
  const startedS = isRunning ? task.started_unix_s : task.result?.started_unix_s;
  const endedS = isRunning ? task.frozen_unix_s ?? Date.now() / 1000 : task.result?.ended_unix_s;
  if (!startedS || !endedS) return '';
  const elapsed = duration(endedS - startedS - (task.frozen_s ?? 0));
  const limitS = task.time_limit_s === undefined ? asked?.time_limit_s : task.time_limit_s;
  return limitS ? `${elapsed} of ${duration(limitS)}` : elapsed;
}

export function taskRow(task, asked) {
  const result = task.result;
  const label = taskLabel(task.index);
  return { key: String(task.index), cells: [
    task.attempt ? h('a', { href: currentLink({ task: task.index }), 'aria-label': `Output of task ${label}` }, label) : label,
    [badge(task.state), task.frozen && badge('frozen'), task.health && badge(task.health)], toNode(task.node), task.attempt || '', exitStatus(task),
    time(task.started_unix_s), runTime(task, asked),
    result?.memory_peak_bytes ? bytes(result.memory_peak_bytes) : '', result ? duration(result.cpu_ns / 1e9) : '',
    [...task.addresses, ...task.ports.map((port) => `${port.protocol} ${port.host_port}→${port.port}`)].join(', '),
    h('span', { class: 'why' }, [result?.error, task.reason].filter(Boolean).join('; ')),
  ] };
}

function exitStatus(task) {
  const words = [task.result?.oom_killed && 'out of memory', task.result?.timed_out && 'time limit', task.result?.signal && `signal ${task.result.signal}`];
  return [task.exit_code ?? '', ...words.filter(Boolean)].join(' ');
}

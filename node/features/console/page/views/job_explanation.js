// Explains why a job is pending and when it may start, or how it was placed.

import { param } from '../url.js';
import { h } from '../dom.js';
import { sentence } from '../format.js';
import { expectedStart } from '../expected_start.js';
import { isFinal } from '../components.js';
import { taskLabel } from '../ranks.js';

// The position among all waiting jobs would contradict the job's place among those that compete for its nodes.
const POSITION = /; position \d+ of \d+ in the queue of leader [^;]*/;

export function explanationCard(job, why, forecast) {
  if (!why || (isFinal(job.state) && job.last_failure)) return null;
  const summary = why.place ? why.summary.replace(POSITION, '') : why.summary;
  const start = expectedStart(forecast, forecast?.jobs[0]?.job, why.start_in_s);
  const placed = why.tasks.filter((task) => task.reason).slice(0, 20);
  return h('section', { class: `card${why.unschedulable ? ' critical' : ''}`, 'aria-label': 'Explanation' },
    why.pending_tasks > 0 && h('h2', {}, 'Why is this pending?'),
    why.unschedulable && h('p', {}, h('b', { class: 'bad' }, `Unschedulable: ${why.unschedulable}.`)),
    placeText(why) && h('p', {}, h('b', {}, placeText(why))),
    why.pending_tasks > 0 && start && h('p', {}, h('b', {}, 'Expected start: '), `${start.text}${start.details && ` (${start.details})`}${start.note ? `, ${start.note}` : ''}.`),
    h('p', {}, sentence(summary.replace(/^./, (first) => first.toUpperCase()))),
    why.pending_tasks > 0 && why.reasons.length > 1 && h('ul', {}, why.reasons.map((reason) => h('li', {}, reason.text))),
    why.pending_tasks > 0 && !why.unschedulable && !why.reasons.some((reason) => reason.kind === 'hold')
      && h('p', {}, h('a', { href: '#/scheduler' }, 'Show the jobs that occupy the nodes')),
    placed.length > 0 && h('details', { open: Boolean(param('why')) }, h('summary', {}, 'Why this node?'),
      h('ul', {}, placed.map((task) => h('li', {}, `task ${taskLabel(task.index)} on ${task.node || 'no node yet'}: ${task.reason}`)))));
}

function placeText(why) {
  if (!why.place) return why.position && !why.summary.includes('in the queue') ? `Position ${why.position} of ${why.waiting} in the queue (leader: ${why.leader}).` : '';
  const nodes = why.partition ? `its nodes in partition ${why.partition}` : 'its nodes';
  return `Number ${why.place.toLocaleString('en')} of ${why.competing.toLocaleString('en')} in line for ${nodes}.`;
}

// The table of an array's failures by cause.

import { currentLink } from '../url.js';
import { h } from '../dom.js';
import { plural } from '../format.js';
import { reason, table, toNode } from '../components.js';
import { taskLabel } from '../ranks.js';

const separated = (elements) => elements.map((element, position) => [position > 0 && ', ', element]);

function lastLine(group) {
  if (!group.last_line) return group.lines_differ ? 'various messages' : '';
  return h('span', { class: 'why' }, group.lines_differ && 'such as ', h('code', {}, group.last_line));
}

export function failureGroups(failures) {
  const toOutput = (task) => h('a', { href: currentLink({ task }), 'aria-label': `Output of task ${taskLabel(task)}` }, taskLabel(task));
  const row = (group) => ({ key: String(group.examples[0]), cells: [
    group.count.toLocaleString('en'), reason(group.reason), lastLine(group),
    group.node_count > group.nodes.length ? plural(group.node_count, 'node') : separated(group.nodes.map(toNode)),
    h('span', { class: 'why' }, separated(group.examples.map(toOutput)), group.count > group.examples.length && ', ...'),
  ] });
  return h('section', { class: 'card critical', 'aria-label': 'Failures', 'data-key': 'failures' },
    table(`${plural(failures.count, 'failed task')} by cause`, ['#tasks', 'cause', 'last line', 'nodes', 'output'], failures.groups.map(row)),
    failures.ungrouped > 0 && h('p', { class: 'note' }, `${plural(failures.ungrouped, 'more task')} failed for other causes.`));
}

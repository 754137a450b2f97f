// The timeline page: the past, running and planned tasks of each node.

import { param, change, currentLink, link } from '../url.js';
import { h } from '../dom.js';
import { gaps, toNode } from '../components.js';
import { Filters, firstRow, loadPartitionNames, menuFilter, pager, partitionFilter, queryOf, search, textFilter } from '../filters.js';
import { lanes } from '../lanes.js';

const PAGE = 250;
const MANY_TASKS = 10_000;
const WINDOWS = { 300: '5 minutes', 900: '15 minutes', 3600: '1 hour', 21600: '6 hours', 86400: '1 day', 604800: '1 week' };

export function timeline(context) {
  const filters = new Filters(context);
  let response = null;
  let nodes = [];
  let partitions = null;
  const jobsOn = (node) => link('queue/all', { node, within: response.data.window_s });

  function results() {
    const { data } = response;
    const [node] = data.nodes;
    return [
      gaps(response, 'This period has too many finished tasks, so the oldest jobs are not drawn. Select a shorter period, a job or an owner.'),
      data.total === 1 && node && h('p', { class: 'pager' }, h('span', {}, 'Node ', toNode(node)), h('a', { href: jobsOn(node) }, 'List its jobs'),
        param('node') && h('a', { href: currentLink({ node: '' }) }, 'Show all nodes')),
      node ? lanes(data, nodes) : h('p', { class: 'note' }, 'No matching nodes.'),
      node && h('p', { class: 'legend' }, 'Only the jobs at the front of the queue are planned, as if each task ran until its time limit.',
        h('a', { href: link('queue/waiting', { partition: param('partition') }) }, 'List all waiting jobs')),
      pager(data.total, PAGE),
    ];
  }

  return {
    title: 'Timeline',
    // A period with many thousands of tasks is expensive for the home nodes.
    get everyMs() { return response?.data?.bars.reduce((sum, bar) => sum + bar.tasks, 0) > MANY_TASKS ? 60_000 : 15_000; },
    async load(signal) {
      [nodes, partitions] = await Promise.all([context.nodes(signal), partitions ?? loadPartitionNames(context.api, signal)]);
      const query = queryOf({ window_s: param('window'), text: param('filter'), node: param('node'), partition: param('partition'), first: firstRow(), count: PAGE });
      response = await search(context.api, `/v1/timeline?${query}`, signal);
    },
    draw() {
      if (!response) return h('p', { class: 'note' }, 'Loading ...');
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Timeline'),
          filters.draw(textFilter('Job or owner', 'filter'), textFilter('Node', 'node'), partitionFilter(partitions), menuFilter('Before and after now', 'window', Object.entries(WINDOWS), '3600'))),
        !context.operator && h('p', { class: 'note' }, 'Only your own tasks are drawn. The percentages include the tasks of all users.'),
        response.refusal ?? results(),
      ];
    },
    acts: { ...filters.acts, listJobs: (bar) => context.go(jobsOn(bar.dataset.node), '') },
  };
}

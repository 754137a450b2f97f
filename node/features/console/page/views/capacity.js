// The capacity page: the fullest nodes, each with the requests and the measured use of its tasks.

import { param } from '../url.js';
import { h } from '../dom.js';
import { badge, toNode } from '../components.js';
import { Filters, firstRow, pager, textFilter } from '../filters.js';
import { condition, statusText, utilization } from '../nodes.js';
import { loadTasks, packing, packingLegend } from '../packing.js';

const PAGE = 12;

function card({ node, tasks }) {
  const state = condition(node);
  return h('div', { class: 'card', 'data-key': node.name },
    h('p', {}, h('b', {}, toNode(node.name)), ' ', state !== 'well' && badge(state === 'full' ? 'full' : statusText(node), state)),
    packing(node, tasks));
}

export function capacity(context) {
  const filters = new Filters(context);
  let shown = null;
  let total = 0;
  return {
    title: 'Capacity',
    everyMs: 10_000,
    async load(signal) {
      const nodes = (await context.nodes(signal))
        .filter((node) => node.state === 'alive' && node.name.toLowerCase().includes(param('filter').toLowerCase()))
        .sort((a, b) => utilization(b, 'load') - utilization(a, 'load') || a.name.localeCompare(b.name, 'en', { numeric: true }));
      const page = nodes.slice(firstRow(), firstRow() + PAGE);
      shown = await Promise.all(page.map(async (node) => ({ node, tasks: await loadTasks(context.api, node.name, signal) })));
      total = nodes.length;
    },
    draw() {
      if (!shown) return h('p', { class: 'note' }, 'Loading ...');
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Capacity'), filters.draw(textFilter('Node', 'filter'))),
        h('p', { class: 'note' }, total ? 'The fullest live nodes come first.' : 'No matching nodes.'),
        packingLegend(),
        h('div', { class: 'node-cards' }, shown.map(card)),
        pager(total, PAGE),
      ];
    },
    acts: filters.acts,
  };
}

// The capacity page: each partition's resources, what waits, unused requests, the what-if form and the fullest nodes.

import { link, param } from '../url.js';
import { h } from '../dom.js';
import { bytes, cores, counted, decimal, percent, plural, waitLabel } from '../format.js';
import { legendEntry } from '../chart.js';
import { badge, bar, table, toNode } from '../components.js';
import { Filters, firstRow, pager, textFilter } from '../filters.js';
import { condition, statusText, utilization } from '../nodes.js';
import { loadTasks, packing, packingLegend } from '../packing.js';
import { whatIf } from './what_if.js';

const PAGE = 12;
const RESOURCES = [['cpu', 'CPU cores', cores], ['memory', 'memory', bytes], ['gpus', 'GPUs', decimal]];

const section = (title, ...content) => h('section', { 'aria-label': title, 'data-key': title }, h('h2', {}, title), content);
const toWaiting = (count, filter, text = counted(count)) => (count ? h('a', { href: link('queue/waiting', filter) }, text) : text);

function balanceTable(balance, title) {
  const { name, nodes, waiting_jobs: waiting } = balance;
  const absent = ['asleep', 'unreachable'].filter((state) => nodes[state]);
  const rows = RESOURCES.filter(([key]) => key !== 'gpus' || ['physical', ...absent].some((part) => balance.gpus[part])).map(([key, label, format]) => {
    const { physical, permitted, requested, used, ratio } = balance[key];
    const whole = Math.max(physical, requested) || 1;
    return { key, cells: [
      label, format(physical), format(requested), used === null ? '' : format(used),
      ratio === null ? '' : ratio.toFixed(2), ratio === null ? '' : (permitted / physical).toFixed(2),
      ...absent.map((state) => format(balance[key][state])),
      physical > 0 && bar(`${label}: ${percent(ratio)} requested`, (used ?? 0) / whole, requested / whole, physical / whole),
    ] };
  });
  const hosts = ['running', ...absent].map((state) => `${counted(nodes[state])} ${state}`).join(', ');
  return h('div', { class: 'card balance', 'data-key': `partition ${name}` },
    h('p', {}, h('b', {}, title), ` Nodes: ${hosts}. `, toWaiting(waiting, { partition: name }, plural(waiting, 'waiting job')), '.'),
    table(`Resources of ${name ? `partition ${name}` : 'the cluster'}`,
      ['resource', '#physical', '#requested', '#used', '#overcommit ratio', '#permitted ratio', ...absent.map((state) => `#${state}`), 'load'], rows));
}

function partitions({ total, partitions: all }) {
  const coversCluster = all.length === 1 && Object.entries(total.nodes).every(([state, count]) => all[0].nodes[state] === count);
  return section('Partitions',
    h('p', { class: 'legend' }, legendEntry('filled', 'used'), legendEntry('outlined', 'requested'), legendEntry('mark', 'physical, on the running nodes'),
      h('span', {}, 'The overcommit ratio is requested / physical.')),
    all.map((partition) => balanceTable(partition, `Partition ${partition.name}.`)),
    !coversCluster && balanceTable(total, 'Whole cluster.'));
}

function waitingJobs(reasons, operator) {
  const row = ({ reason, lacks, jobs, tasks, unschedulable }) => ({ key: `for ${lacks || reason}`, cells: [
    waitLabel(reason, lacks), toWaiting(jobs, { why: reason, lacks }), counted(tasks), toWaiting(unschedulable, { why: reason, lacks, group: 'unschedulable' }),
  ] });
  return section('Waiting jobs', reasons.length
    ? table(`${operator ? 'Jobs' : 'Your jobs'} by reason. An unschedulable job could not start even on idle nodes.`,
      ['waiting for', '#jobs', '#tasks', '#unschedulable'], reasons.map(row))
    : h('p', { class: 'note' }, operator ? 'No job waits.' : 'None of your jobs waits.'));
}

function unusedRequests(users, operator) {
  const shown = RESOURCES.filter(([key]) => users.some((user) => user[key].requested));
  const use = ({ used, requested }, format) => requested > 0 && `${format(used)} of ${format(requested)} (${percent(used / requested)})`;
  const row = (user) => ({ key: user.name, cells: [
    h('a', { href: link('queue/running', { owner: user.name }) }, user.name), counted(user.tasks), ...shown.map(([key, , format]) => use(user[key], format)),
  ] });
  return section('Unused requests', users.length
    ? table(`${operator ? 'Users whose' : 'Your'} running tasks now use less than half of a request`,
      ['user', '#tasks', ...shown.map(([, label]) => `#${label} used`)], users.map(row))
    : h('p', { class: 'note' }, `No measured request of ${operator ? 'any user' : 'yours'} is mostly unused.`));
}

function card({ node, tasks }) {
  const state = condition(node);
  return h('div', { class: 'card', 'data-key': node.name },
    h('p', {}, h('b', {}, toNode(node.name)), ' ', state !== 'well' && badge(state === 'full' ? 'full' : statusText(node), state)),
    tasks ? packing(node, tasks) : h('p', { class: 'note' }, `${cores(node.capacity.cpu_milli)} CPU and ${bytes(node.capacity.memory_bytes)} are not available now.`));
}

export function capacity(context) {
  const filters = new Filters(context);
  const forecast = whatIf(context);
  let figures = null;
  let nodes = [];
  let shown = null;
  let total = 0;
  return {
    title: 'Capacity',
    everyMs: 10_000,
    async load(signal) {
      [{ data: figures }, nodes] = await Promise.all([context.api.list('/v1/capacity', { signal }), context.nodes(signal)]);
      const load = (node) => (node.state === 'alive' ? utilization(node, 'load') : -1);
      const found = nodes.filter((node) => node.name.toLowerCase().includes(param('filter').toLowerCase()))
        .sort((a, b) => load(b) - load(a) || a.name.localeCompare(b.name, 'en', { numeric: true }));
      const page = found.slice(firstRow(), firstRow() + PAGE);
      shown = await Promise.all(page.map(async (node) => ({ node, tasks: node.state === 'alive' && await loadTasks(context.api, node.name, signal) })));
      total = found.length;
    },
    draw() {
      if (!shown) return h('p', { class: 'note' }, 'Loading ...');
      return [
        h('h1', {}, 'Capacity'),
        partitions(figures),
        h('div', { class: 'side-by-side', 'data-key': 'demand' }, waitingJobs(figures.waiting, context.operator), unusedRequests(figures.underusing, context.operator)),
        context.operator && section('What if', forecast.draw(nodes)),
        section('Nodes',
          filters.draw(textFilter('Node', 'filter')),
          h('p', { class: 'note' }, total ? 'The fullest nodes come first.' : 'No matching nodes.'),
          packingLegend(),
          h('div', { class: 'node-cards' }, shown.map(card)),
          pager(total, PAGE)),
      ];
    },
    acts: { ...filters.acts, ...forecast.acts },
  };
}

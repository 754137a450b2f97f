// The cluster overview: the health summary, the partitions and users, and all nodes as a heat map or a table.

import { param, change, currentLink, link } from '../url.js';
import { h } from '../dom.js';
import { percent, plural } from '../format.js';
import {
  CONDITIONS, MARKS, committedText, commonPrefix, condition, extraNames, extraText, utilization,
  grouped, groupings, isAsleep, sleptHours, isStale, statusText, ratioText, tileRows,
} from '../nodes.js';
import { badge, choice, filterField, more, sorted, table, toNode } from '../components.js';
import { legendEntry } from '../chart.js';
import { resourceTable } from '../resources.js';
import { loadTrends, trends } from '../trends.js';
import { healthSummary, loadHealth } from '../health.js';
import { overviewTables } from '../overview.js';

const HEAT_STEPS = 10;
const DETAILED_MAX = 24; // with more nodes, tiles are small
const SHOWN_STEP = 1000;
const MEASURES = {
  load: 'load',
  fuller: 'committed of permitted',
  memory: 'memory committed',
  cpu: 'CPU committed',
  memoryUsed: 'memory used',
  cpuUsed: 'CPU used',
};
const FORMS = { '': 'map', table: 'table', promises: 'committed and used' };
const BY = {
  node: (node) => node.name,
  state: (node) => Object.keys(CONDITIONS).indexOf(condition(node)),
  CPU: (node) => utilization(node, 'cpu'),
  memory: (node) => utilization(node, 'memory'),
  'CPU used': (node) => utilization(node, 'cpuUsed'),
  'memory used': (node) => utilization(node, 'memoryUsed'),
  containers: (node) => node.containers,
};

export function cluster(context) {
  let shown = SHOWN_STEP;
  let showsAllUsers = false;
  const isAboutNodes = param('is') !== ''; // the nodes that a finding links to must be visible without scrolling
  const state = context.cached('cluster', { nodes: null, health: {}, past: {} });
  let measures = MEASURES;
  const measure = () => (Object.hasOwn(measures, param('measure')) ? param('measure') : 'load');

  function tile(node, small, start) {
    const share = utilization(node, measure());
    const heat = Math.max(0, Math.min(HEAT_STEPS, Math.round(share * HEAT_STEPS)));
    const description = `${node.name}: ${statusText(node)}, ${measures[measure()]} ${percent(share)}${isStale(node) && !isAsleep(node) ? ' (stale)' : ''}${node.leader ? ', queue leader' : ''}`;
    const is = condition(node);
    return h('a', {
      href: link(`cluster/${encodeURIComponent(node.name)}`), class: `tile heat-${heat} is-${is}${small ? ' small' : ''}`,
      title: [description, !isStale(node) && `committed: ${committedText([node])}, permitted ratio: ${ratioText(node)}`].filter(Boolean).join(', '), 'data-key': node.name,
    },
    h('b', {}, [MARKS[is], node.name.slice(start.length), node.leader && '★'].filter(Boolean).join(small ? '' : ' ')),
    !small && h('span', { class: 'tile-state' }, statusText(node)),
    !small && tileRows(node));
  }

  function map(found, by, small) {
    return grouped(found, by).map(([group, members]) => {
      const start = small ? commonPrefix(members.map((node) => node.name)) : '';
      return h('section', { class: `group${group ? ' named' : ''}`, 'data-key': `group ${group}`, 'aria-label': group || 'Nodes' },
        group && h('h2', {}, group, ' ', h('small', {}, String(members.length))),
        h('div', { class: `tiles${small ? ' dense' : ''}` }, members.map((node) => tile(node, small, start))));
    });
  }

  function rows(found, hasExtras) {
    return sorted(found, param('sort'), BY).map((node) => ({ key: node.name, cells: [
      toNode(node.name), badge(`${statusText(node)}${isStale(node) && !isAsleep(node) ? ', figures are stale' : ''}`, condition(node)),
      ...['cpu', 'memory', 'cpuUsed', 'memoryUsed'].map((each) => percent(utilization(node, each))), ratioText(node), ...(hasExtras ? [extraText(node)] : []), node.containers,
      h('span', { class: 'why' }, node.trouble || node.suspect),
    ] }));
  }

  function draw() {
    const { nodes, health } = state;
    if (!nodes) return h('p', { class: 'note' }, 'Loading ...');
    const extras = extraNames(nodes);
    measures = { ...MEASURES, ...Object.fromEntries(extras.map((name) => [`extra:${name}`, `${name} committed`])) };
    const word = param('filter').toLowerCase();
    const found = nodes.filter((node) => textOf(node).includes(word) && ['', condition(node)].includes(param('is')));
    const small = found.length > DETAILED_MAX;
    const labels = groupings(nodes);
    const by = param('group', labels.includes('rack') ? 'rack' : small ? 'name' : 'none');
    const as = Object.hasOwn(FORMS, param('as')) ? param('as') : '';
    return [
      h('h1', {}, 'Cluster'),
      h('p', { class: 'note' }, summary(nodes), faultTolerance(health.cluster)),
      healthSummary(nodes, health),
      !isAboutNodes && overviewTables(health.overview, { operator: context.operator, showsAllUsers }),
      h('h2', {}, 'Nodes'),
      h('div', { class: 'controls' },
        filterField(param('filter'), 'Filter'),
        choice('State', 'is', { '': 'all', ...CONDITIONS }, param('is')),
        choice('View', 'as', FORMS, as),
        !as && choice('Group by', 'group', { none: 'nothing', name: 'name', ...Object.fromEntries(labels.map((name) => [name, name])) }, by),
        !as && choice('Shade by', 'measure', measures, measure()),
        !as && h('span', { class: 'scale', 'aria-hidden': 'true' }, 'empty ',
          Array.from({ length: HEAT_STEPS + 1 }, (_, step) => h('i', { class: `heat-${step}` })), ' full')),
      found.length === 0 && h('p', { class: 'note' }, 'No matching nodes.'),
      as === 'promises' && resourceTable(found, shown, param('sort'), currentLink),
      as === 'table' && table(plural(found.length, 'node'),
        ['node', 'state', '#CPU|CPU committed', '#memory|memory committed', '#CPU used', '#memory used', 'permitted ratio', ...(extras.length ? ['other resources'] : []), '#containers', 'problem'],
        rows(found, extras.length > 0).slice(0, shown), { by: BY, sort: param('sort'), currentLink }),
      h('p', { class: 'legend' }, as === '' && !small && [legendEntry('filled', 'used'), legendEntry('outlined', 'committed')],
        (as === 'table' || (as === '' && !small)) && `Percentages are ${as ? '' : 'the committed '}shares of a node's allocatable resources. Above 100 %, the node overcommits.`),
      as === '' && map(found.slice(0, shown), by, small),
      more(Math.min(shown, found.length), found.length, 'node'),
      trends(state.past, ['CPU', 'Memory', 'Queue', 'Longest wait', 'Finished tasks'], nodes),
    ];
  }

  const set = (name) => (field) => { change({ [name]: field.value }); context.redraw(); };
  return {
    title: 'Cluster',
    same: 'cluster',
    async load(signal) {
      const data = await context.nodes(signal);
      state.nodes = data.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
      context.redraw();
      await Promise.all([loadHealth(context.api, state.health, signal), loadTrends(context.api, state.past, '', signal)]);
    },
    draw,
    acts: {
      ...Object.fromEntries(['filter', 'is', 'as', 'group', 'measure'].map((name) => [name, set(name)])),
      span(field) { change({ span: field.value }); context.reload(); },
      allUsers() { showsAllUsers = true; context.redraw(); },
      more() { shown += SHOWN_STEP; context.redraw(); },
    },
  };
}

function textOf(node) {
  const labels = Object.entries(node.labels).map(([name, value]) => `${name}=${value}`);
  return [node.name, statusText(node), node.trouble ?? '', node.leader ? 'leader' : '', ...(node.partitions ?? []), ...labels].join(' ').toLowerCase();
}

function faultTolerance(cluster) {
  return cluster?.protected ? ` The cluster tolerates ${plural(cluster.hosts_that_may_be_lost, 'more host failure')} without losing a job.` : '';
}

function summary(nodes) {
  const alive = nodes.filter((node) => node.state === 'alive');
  const leader = nodes.find((node) => node.leader);
  return `${plural(nodes.length, 'node')}, ${alive.length} alive. Queue leader: ${leader ? leader.name : 'none'}${leader?.stand_in ? `, running on ${leader.stand_in}` : ''}.`
    + ` Committed: ${committedText(alive)}.`
    + (sleptHours(nodes) ? ` ${nodes.filter(isAsleep).length} asleep, ${sleptHours(nodes).toFixed(1)} host-hours saved.` : '');
}

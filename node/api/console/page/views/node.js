// The node page: status, resources, running tasks and recent events.

import { perform } from '../actions.js';
import { change } from '../url.js';
import { h } from '../dom.js';
import { bytes, cores, plural } from '../format.js';
import { condition, isBuiltInLabel, isStale, statusText } from '../nodes.js';
import { jobsByNode, packing, packingLegend } from '../packing.js';
import { badge, button, events, missing, named, table, time, toJob, whyLink } from '../components.js';
import { COLUMNS, RESOURCES, cells } from '../resources.js';
import { loadTrends, trends } from '../trends.js';

const EVENTS_MAX = 50;
const JOBS_MAX = 500;
const TASKS_MAX = 200;
const REFRESH_MS = 10_000;

export function node(context, name) {
  let found = null;
  let tasks = [];
  let packed = [];
  let unreachable = [];
  let recentEvents = [];
  let requestedMs = 0;
  const past = {};
  const at = (verb) => `/v1/nodes/${encodeURIComponent(name)}/${verb}`;

  function amounts() {
    const head = ['', ...COLUMNS, 'capacity'];
    const row = (resource) => {
      const [label, field, , format] = resource;
      return h('tr', {}, h('th', { scope: 'row' }, label),
        [...cells(found, resource), format(found.capacity[field])].map((text) => h('td', {}, text)));
    };
    return h('div', { class: 'wide', tabindex: 0, role: 'region', 'aria-label': 'Resources' }, h('table', { class: 'amounts' },
      h('thead', {}, h('tr', {}, head.map((text) => (text ? h('th', { scope: 'col' }, text) : h('td', {}))))),
      h('tbody', {}, RESOURCES.map(row))));
  }

  function buttons() {
    return context.operator && found.state === 'alive' && h('p', { class: 'buttons' },
      found.accepting && !found.draining ? button('cordon', 'Cordon') : button('uncordon', 'Uncordon'),
      !found.draining && button('drain', 'Drain', { critical: true }));
  }

  const labels = (builtIn) => h('p', { class: 'labels' }, Object.entries(found.labels).filter(([key]) => isBuiltInLabel(key) === builtIn).sort()
    .map(([key, value]) => h('code', {}, value ? `${key}=${value}` : key)));

  function draw() {
    const back = h('p', {}, h('a', { href: '#/cluster' }, '← Cluster'));
    if (found === null) return [back, h('p', { class: 'note' }, 'Loading ...')];
    if (found === undefined) return [back, h('h1', {}, name), h('p', {}, 'Node not found.')];
    return [
      back,
      h('h1', {}, `${name} `, badge(statusText(found), condition(found))),
      h('p', { class: 'note' }, `Node number ${found.number ?? '?'} at ${found.address || 'an unknown address'};`
        + ` ${plural(found.containers, 'container')}${isStale(found) ? ' at its last report' : ''};`
        + ` ${found.draining ? 'draining' : found.accepting && found.state === 'alive' ? 'accepting tasks' : 'not accepting tasks'}${found.leader ? '; queue leader' : ''}`),
      found.trouble && h('p', { class: 'bad' }, found.trouble),
      isStale(found) && h('p', { class: 'card critical' }, h('b', {}, 'Stale figures. '), 'This node is unreachable. The amounts below are from its last report.'),
      buttons(),
      h('section', { class: `card${isStale(found) ? ' stale' : ''}`, 'aria-label': `Node ${name}` },
        amounts(),
        !isStale(found) && [packing(found, packed), packingLegend()],
        labels(false),
        h('details', {}, h('summary', {}, 'Built-in labels'), labels(true))),
      trends(past, ['CPU', 'Memory', 'Running tasks', 'Finished tasks']),
      h('h2', {}, 'Tasks on this node'),
      missing(unreachable, 'jobs submitted through these nodes are not shown'),
      tasks.length === 0 ? h('p', { class: 'note' }, isStale(found) ? 'No job lists a task on this node any more.' : 'No running tasks.')
        : table(plural(tasks.length, 'task'), ['#job', '#task', 'name', 'owner', '#CPU', '#memory', 'started', 'placement'],
        tasks.slice(0, TASKS_MAX).map(([job, task]) => ({ key: `${job.id}.${task.index}`, cells: [
          toJob(job.id), task.index, named(job), job.owner,
          cores(job.asked.cpu_milli ?? 0), bytes(job.asked.memory_bytes ?? 0), time(task.started_unix_s), whyLink(job.id, false)] }))),
      h('h2', {}, 'Events'),
      events(recentEvents),
    ];
  }

  const confirmAction = (question, detail, yes, verb) => perform(context, { question, detail, yes, path: at(verb), name: verb === 'drain' ? name : null });
  return {
    title: name,
    same: `node ${name}`,
    events: `node=${encodeURIComponent(name)}`,
    async load(signal) {
      const data = await context.nodes(signal);
      found = data.find((each) => each.name === name);
      context.redraw();
      if (!found) return;
      if (found.state === 'alive') await loadTrends(context.api, past, name, signal);
      if (Date.now() - requestedMs < REFRESH_MS) return;
      const [jobs, eventList] = await Promise.all([
        context.api.get(`/v1/jobs?state=running&tasks=live&order=newest&limit=${JOBS_MAX}`, { signal }),
        context.api.get(`/v1/events?node=${encodeURIComponent(name)}&limit=${EVENTS_MAX}`, { signal }),
      ]);
      tasks = jobs.data.flatMap((job) => job.listed.filter((task) => task.node === name && task.state === 'running').map((task) => [job, task]));
      packed = jobsByNode(jobs.data).get(name);
      unreachable = jobs.missing;
      recentEvents = eventList.data;
      requestedMs = Date.now();
    },
    draw,
    acts: {
      span(field) { change({ span: field.value }); context.reload(); },
      cordon: () => confirmAction(`Cordon ${name}?`, 'The node will accept no new tasks. Running tasks continue.', 'Cordon', 'cordon'),
      uncordon: () => confirmAction(`Uncordon ${name}?`, 'The node will accept tasks again. Any drain in progress is cancelled.', 'Uncordon', 'uncordon'),
      drain: () => confirmAction(`Drain ${name}?`, 'The node will accept no new tasks. Its services move to other nodes, and its batch tasks can finish.', 'Drain', 'drain'),
    },
  };
}

// The node page: status, resources, running tasks and recent events.

import { change, link } from '../url.js';
import { h } from '../dom.js';
import { bytes, cores, plural } from '../format.js';
import { amountBar, condition, statusText } from '../nodes.js';
import { badge, events, missing, named, table, time } from '../components.js';
import { COLUMNS, RESOURCES, cells } from '../resources.js';
import { loadTrends, trends } from '../trends.js';

const EVENTS_MAX = 50;
const JOBS_MAX = 500;
const TASKS_MAX = 200;
const REFRESH_MS = 10_000;

export function node(context, name) {
  let found = null;
  let tasks = [];
  let unreachable = [];
  let recentEvents = [];
  let requestedMs = 0;
  const past = {};
  const at = (verb) => `/v1/nodes/${encodeURIComponent(name)}/${verb}`;

  function amounts() {
    const head = ['', ...COLUMNS, 'capacity', ''];
    const row = (resource) => {
      const [label, field, ratio, format] = resource;
      return h('tr', {}, h('th', { scope: 'row' }, label),
        [...cells(found, resource), format(found.capacity[field])].map((text) => h('td', {}, text)),
        h('td', { class: 'stretch' }, amountBar(found, field, ratio, format)));
    };
    return h('div', { class: 'wide', tabindex: 0, role: 'region', 'aria-label': 'Resources' }, h('table', { class: 'amounts' },
      h('thead', {}, h('tr', {}, head.map((text) => (text ? h('th', { scope: 'col' }, text) : h('td', {}))))),
      h('tbody', {}, RESOURCES.map(row))));
  }

  function buttons() {
    const button = (act, text) => h('button', { 'data-act': act, 'data-key': act }, text);
    return context.operator && found.state === 'alive' && h('p', { class: 'buttons' },
      found.accepting && !found.draining ? button('cordon', 'Cordon') : button('uncordon', 'Uncordon'),
      !found.draining && button('drain', 'Drain'));
  }

  function draw() {
    const back = h('p', {}, h('a', { href: '#/cluster' }, '← Cluster'));
    if (found === null) return [back, h('p', { class: 'note' }, 'Loading ...')];
    if (found === undefined) return [back, h('h1', {}, name), h('p', {}, 'Node not found.')];
    return [
      back,
      h('h1', {}, `${name} `, badge(statusText(found), condition(found))),
      h('p', { class: 'note' }, `Node number ${found.number ?? '?'} at ${found.address || 'an unknown address'}; ${plural(found.containers, 'container')};`
        + ` ${found.draining ? 'draining' : found.accepting && found.state === 'alive' ? 'accepting tasks' : 'not accepting tasks'}${found.leader ? '; queue leader' : ''}`),
      found.trouble && h('p', { class: 'bad' }, found.trouble),
      buttons(),
      h('section', { class: 'card', 'aria-label': `Node ${name}` },
        amounts(),
        h('p', { class: 'labels' }, Object.entries(found.labels).sort().map(([key, value]) => h('code', {}, value ? `${key}=${value}` : key)))),
      trends(past, ['CPU', 'Memory', 'Running tasks', 'Finished tasks']),
      h('h2', {}, 'Tasks on this node'),
      missing(unreachable, 'jobs submitted through these nodes are not shown'),
      tasks.length === 0 ? h('p', { class: 'note' }, 'No running tasks.') : table(plural(tasks.length, 'task'), ['#job', '#task', 'name', 'owner', '#CPU', '#memory', 'started'],
        tasks.slice(0, TASKS_MAX).map(([job, task]) => ({ key: `${job.id}.${task.index}`, cells: [
          h('a', { href: link(`jobs/${job.id}`) }, String(job.id)), task.index, named(job), job.owner,
          cores(job.asked.cpu_milli ?? 0), bytes(job.asked.memory_bytes ?? 0), time(task.started_unix_s)] }))),
      h('h2', {}, 'Events'),
      events(recentEvents),
    ];
  }

  const confirmAction = (question, detail, yes, verb) => context.confirmAndSend(question, detail, yes, 'POST', at(verb));
  return {
    title: name,
    same: `node ${name}`,
    events: `node=${encodeURIComponent(name)}`,
    async load(signal) {
      const { data } = await context.api.get('/v1/nodes', { signal });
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

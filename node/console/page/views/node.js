// The node page: status, resources, running tasks and recent events.

import { change, link } from '../address.js';
import { h } from '../dom.js';
import { bytes, cores, plural } from '../format.js';
import { amountBar, condition, words } from '../nodes.js';
import { badge, events, missing, named, table, time } from '../parts.js';
import { COLUMNS, RESOURCES, cells } from '../promises.js';
import { recall, trends } from '../trends.js';

const EVENTS_MAX = 50;
const JOBS_MAX = 500;
const TASKS_MAX = 200;
const ASKED_EVERY_MS = 10_000;

export function node(context, name) {
  let found = null;
  let tasks = [];
  let away = [];
  let happened = [];
  let askedMs = 0;
  const past = {};
  const at = (verb) => `/v1/nodes/${encodeURIComponent(name)}/${verb}`;

  function amounts() {
    const head = ['', ...COLUMNS, 'capacity', ''];
    const row = (resource) => {
      const [label, field, ratio, shape] = resource;
      return h('tr', {}, h('th', { scope: 'row' }, label),
        [...cells(found, resource), shape(found.capacity[field])].map((text) => h('td', {}, text)),
        h('td', { class: 'stretch' }, amountBar(found, field, ratio, shape)));
    };
    return h('div', { class: 'wide', tabindex: 0, role: 'region', 'aria-label': 'Amounts' }, h('table', { class: 'amounts' },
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
    if (found === null) return [back, h('p', { class: 'note' }, 'Asking the node ...')];
    if (found === undefined) return [back, h('h1', {}, name), h('p', {}, 'The cluster knows no node of this name.')];
    return [
      back,
      h('h1', {}, `${name} `, badge(words(found), condition(found))),
      h('p', { class: 'note' }, `number ${found.number ?? '?'} at ${found.address || 'an unknown address'}; ${plural(found.containers, 'container')};`
        + ` ${found.draining ? 'draining' : found.accepting && found.state === 'alive' ? 'takes tasks' : 'takes nothing new'}${found.leader ? '; keeps the queue' : ''}`),
      found.trouble && h('p', { class: 'bad' }, found.trouble),
      buttons(),
      h('section', { class: 'card', 'aria-label': `Node ${name}` },
        amounts(),
        h('p', { class: 'labels' }, Object.entries(found.labels).sort().map(([key, value]) => h('code', {}, value ? `${key}=${value}` : key)))),
      trends(past, ['CPU', 'Memory', 'Running tasks', 'Ended tasks']),
      h('h2', {}, 'What runs here'),
      missing(away, 'what runs here for jobs of these homes is not shown'),
      tasks.length === 0 ? h('p', { class: 'note' }, 'Nothing.') : table(plural(tasks.length, 'task'), ['#job', '#task', 'name', 'owner', '#CPU', '#memory', 'since'],
        tasks.slice(0, TASKS_MAX).map(([job, task]) => ({ key: `${job.id}.${task.index}`, cells: [
          h('a', { href: link(`jobs/${job.id}`) }, String(job.id)), task.index, named(job), job.owner,
          cores(job.asked.cpu_milli ?? 0), bytes(job.asked.memory_bytes ?? 0), time(task.started_unix_s)] }))),
      h('h2', {}, 'What happened'),
      events(happened),
    ];
  }

  const order = (question, detail, yes, verb) => context.order(question, detail, yes, 'POST', at(verb));
  return {
    title: name,
    same: `node ${name}`,
    events: `node=${encodeURIComponent(name)}`,
    async load(signal) {
      const { data } = await context.api.get('/v1/nodes', { signal });
      found = data.find((each) => each.name === name);
      context.redraw();
      if (!found) return;
      if (found.state === 'alive') await recall(context.api, past, name, signal);
      if (Date.now() - askedMs < ASKED_EVERY_MS) return;
      const [jobs, told] = await Promise.all([
        context.api.get(`/v1/jobs?state=running&tasks=live&order=newest&limit=${JOBS_MAX}`, { signal }),
        context.api.get(`/v1/events?node=${encodeURIComponent(name)}&limit=${EVENTS_MAX}`, { signal }),
      ]);
      tasks = jobs.data.flatMap((job) => job.listed.filter((task) => task.node === name && task.state === 'running').map((task) => [job, task]));
      away = jobs.missing;
      happened = told.data;
      askedMs = Date.now();
    },
    draw,
    acts: {
      span(field) { change({ span: field.value }); context.reload(); },
      cordon: () => order(`Cordon ${name}?`, 'It takes nothing new; what it has goes on.', 'Cordon', 'cordon'),
      uncordon: () => order(`Uncordon ${name}?`, 'It takes tasks again; a drain ends.', 'Uncordon', 'uncordon'),
      drain: () => order(`Drain ${name}?`, 'It takes nothing new; its services move to other nodes, batch tasks may end.', 'Drain', 'drain'),
    },
  };
}

// The lists of projects and of operations.

import { ownedPath, perform } from '../actions.js';
import { h } from '../dom.js';
import { badge, reason, table, time, toNode } from '../components.js';
import { listView, ownedKey } from '../list_view.js';
import { isUnhealthy, serviceBadge, serviceLink } from '../service_actions.js';
import { drainDeadline } from '../nodes.js';
import { plural } from '../format.js';

const CHANGE_EVENTS = '/v1/events?kind=node.draining,node.drained,node.uncordoned,service.changed,service.healthy,service.failed&limit=50';

const total = (project, field) => project.services.reduce((sum, service) => sum + service[field], 0);

export function projects(context) {
  const send = (project, verb, yes, detail, more) =>
    perform(context, { path: ownedPath('projects', project, verb), question: `${yes}: ${project.name}?`, yes, detail, ...more });
  return listView(context, {
    title: 'Projects',
    noun: 'project',
    about: 'A project is a group of services that are deployed and rolled back together.',
    empty: ['Create one with ', h('code', {}, 'fofoca compose up'), '.'],
    fetch: (signal) => context.api.get('/v1/projects', { signal }),
    key: ownedKey,
    unhealthy: (each) => each.services.some(isUnhealthy),
    columns: ['project', 'owner', '#version', 'ready', 'services'],
    cells: (each) => [
      each.name, each.owner, each.version ?? '', `${total(each, 'serving')} of ${total(each, 'replicas')}`,
      h('span', { class: 'buttons' }, each.services.map((service) => h('a', { href: serviceLink(service) }, service.name))),
    ],
    actions: {
      start: { label: 'Start', when: (each) => each.services.some((one) => !one.replicas), run: (each) => send(each, 'start', 'Start', 'Stopped services start after their dependencies.') },
      rollback: {
        label: 'Roll back', when: (each) => each.versions.some(({ number }) => number !== each.version),
        run: (each) => send(each, 'rollback', 'Roll back',
          'The services return to the previous successful deployment, and those that were added since are removed. The data in volumes stays as it is.'),
      },
      stop: { label: 'Stop', critical: true, when: (each) => total(each, 'replicas') > 0, run: (each) => send(each, 'stop', 'Stop', 'All services stop. Their volumes remain.', { name: each.name }) },
      remove: { label: 'Remove', critical: true, run: (each) => send(each, 'remove', 'Remove', 'All services are removed. Their volumes remain.', { name: each.name }) },
    },
  });
}

/** Draw the drains and releases. Nodes and service controllers perform them, so they are not stored as operations. */
function drainsAndReleases({ nodes, services, events }) {
  const toService = (owner, name) => h('a', { href: serviceLink({ owner, name }) }, `${owner}/${name}`);
  const unfinished = [
    ...nodes.filter((node) => node.condition === 'draining').map((node) => ({ key: node.name, cells: [
      ['drain of ', toNode(node.name)], badge(node.condition, 'cordoned'), reason(`${node.trouble || `${plural(node.containers, 'task')} left`}, ${drainDeadline(node)}`),
    ] })),
    ...services.filter((service) => service.state === 'updating' && service.replicas).map((service) => ({ key: ownedKey(service), cells: [
      [`release ${service.version} of `, toService(service.owner, service.name)], serviceBadge(service), reason(`${service.readiness}. ${service.reason}`),
    ] })),
  ];
  const past = events.toReversed().map((event) => ({ key: event.id, cells: [
    time(event.unix_s), event.service ? toService(event.owner, event.service) : toNode(event.node), event.by, reason(event.text),
  ] }));
  return h('section', { 'aria-label': 'Drains and releases', 'data-key': 'changes' }, h('h2', {}, 'Drains and releases'),
    unfinished.length ? table('In progress', ['change', 'state', 'details'], unfinished) : h('p', { class: 'note' }, 'None is in progress.'),
    past.length > 0 && [h('h2', {}, 'Recent events'), table(plural(past.length, 'event'), ['time', 'node or service', 'by', 'event'], past)]);
}

export function operations(context) {
  let changes = null;
  const view = listView(context, {
    title: 'Operations',
    noun: 'operation',
    about: 'Changes of projects and containers, restores, and drains that move volumes. The cluster completes or undoes each one. The newest is first.',
    empty: 'Other drains and releases are listed below.',
    async fetch(signal) {
      const { data } = await context.api.get('/v1/operations', { signal });
      return { data: data.toReversed() };
    },
    key: (each) => each.id,
    columns: ['operation', 'state', 'owner', 'node', 'started', 'step', 'details'],
    cells: (each) => [
      [`${each.kind} of ${each.subject}`, h('small', { class: 'runs' }, each.id)], badge(each.state), each.owner, toNode(each.node),
      time(each.created_unix_s), `${each.step} of ${each.steps}`, reason(each.doing || each.error?.detail),
    ],
    actions: {
      cancel: {
        label: 'Cancel', when: (each) => each.finished_unix_s === null,
        run: (each) => perform(context, {
          method: 'DELETE', path: `/v1/operations/${each.id}`, question: `Cancel the ${each.kind} of ${each.subject}?`, yes: 'Cancel it',
          detail: 'Its remaining steps are skipped, except those that undo it or start a workload that it has stopped for its duration.',
        }),
      },
    },
  });
  return {
    ...view,
    async load(signal) {
      const read = async (path) => (await context.api.list(path, { signal })).data;
      const [nodes, services, events] = await Promise.all([context.nodes(signal), read('/v1/services'), read(CHANGE_EVENTS), view.load(signal)]);
      changes = { nodes, services, events };
    },
    draw: () => [view.draw(), changes && drainsAndReleases(changes)],
  };
}

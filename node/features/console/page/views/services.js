// The lists of services and system containers.

import { ownedPath, perform } from '../actions.js';
import { h } from '../dom.js';
import { bytes } from '../format.js';
import { badge, reason, toNode } from '../components.js';
import { listView, ownedKey } from '../list_view.js';
import { isContainer, isUnhealthy, serviceBadge, serviceLink } from '../service_actions.js';

const toService = (service) => h('a', { href: serviceLink(service) }, service.name);

export function services(context) {
  return listView(context, {
    title: 'Services',
    noun: 'service',
    about: 'Unhealthy services are listed first. Open a service to scale it, restart it or roll it back.',
    empty: ['Create one with ', h('code', {}, 'fofoca service deploy'), '.'],
    async fetch(signal) {
      const { data } = await context.api.get('/v1/services', { signal });
      const listed = data.filter((each) => !isContainer(each));
      return { data: listed.sort((a, b) => isUnhealthy(b) - isUnhealthy(a)) };
    },
    key: ownedKey,
    unhealthy: isUnhealthy,
    columns: ['service', 'state', 'instances', '#version', 'owner', 'image', 'published', 'reason'],
    cells: (service) => [
      toService(service), serviceBadge(service), service.readiness, service.version || '', service.owner,
      service.image, service.publish.join(' '), reason(service.reason),
    ],
  });
}

export function containers(context) {
  const send = (each, verb, yes, detail, more) =>
    perform(context, { path: ownedPath('containers', each, verb), question: `${yes} ${each.name}?`, yes, detail, ...more });
  return listView(context, {
    title: 'Containers',
    noun: 'container',
    about: 'System containers keep their files, name and address when they stop.',
    empty: ['Create one with ', h('code', {}, 'fofoca container create'), '.'],
    fetch: (signal) => context.api.get('/v1/containers', { signal }),
    key: ownedKey,
    unhealthy: (each) => each.started && each.state !== 'running',
    columns: ['container', 'state', 'owner', 'node', 'address', 'image', '#size', 'snapshots'],
    cells: (each) => [
      toService(each), badge(each.state), each.owner, toNode(each.node), each.address, each.image,
      each.size_bytes === null ? '' : bytes(each.size_bytes), each.snapshots.join(' '),
    ],
    actions: {
      start: { label: 'Start', when: (each) => !each.started, run: (each) => send(each, 'start', 'Start', 'The container starts on its node.') },
      restart: { label: 'Restart', when: (each) => each.started, run: (each) => send(each, 'restart', 'Restart', 'The container stops, and then starts again.') },
      snapshot: { label: 'Snapshot', run: (each) => send(each, 'snapshot', 'Snapshot', 'A running container is stopped, and then started again.') },
      stop: { label: 'Stop', critical: true, when: (each) => each.started, run: (each) => send(each, 'stop', 'Stop', 'The container keeps its files.', { name: each.name }) },
    },
  });
}

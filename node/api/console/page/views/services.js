// The lists of services and system containers.

import { param } from '../url.js';
import { h } from '../dom.js';
import { bytes } from '../format.js';
import { badge, reason, toNode } from '../components.js';
import { listView, ownedKey } from '../list_view.js';
import { isContainer, isUnhealthy, rootVolume, serviceActions, serviceLink, serviceProblem, serviceState } from '../service_actions.js';

const toService = (service) => h('a', { href: serviceLink(service) }, service.name);

export function services(context) {
  return listView(context, {
    title: 'Services',
    noun: 'service',
    about: 'Unhealthy services are listed first. Open a service to scale it, restart it or roll it back.',
    empty: ['Create one with ', h('code', {}, 'fofoca service deploy'), '.'],
    async fetch(signal) {
      const { data, missing } = await context.api.get('/v1/services', { signal });
      // The health summary counts system containers as services.
      const listed = data.filter((each) => param('is') === 'unhealthy' || !isContainer(each));
      return { data: listed.sort((a, b) => isUnhealthy(b) - isUnhealthy(a)), missing };
    },
    key: ownedKey,
    unhealthy: isUnhealthy,
    columns: ['service', 'state', 'ready', '#version', 'owner', 'image', 'published', 'reason'],
    cells: (service) => [
      toService(service), badge(serviceState(service)), `${service.ready} of ${service.replicas}`, service.version || '', service.owner,
      service.image, service.publish.join(' '), reason(serviceProblem(service)),
    ],
  });
}

export function containers(context) {
  const { start, restart, stop } = serviceActions(context);
  return listView(context, {
    title: 'Containers',
    noun: 'container',
    about: 'System containers keep their files, name and address when they stop.',
    empty: ['Create one with ', h('code', {}, 'fofoca container create'), '.'],
    async fetch(signal) {
      const [all, volumes] = await Promise.all([context.api.get('/v1/services', { signal }), context.api.list('/v1/volumes', { signal })]);
      const byKey = new Map(volumes.data.map((volume) => [ownedKey(volume), volume]));
      const data = all.data.filter(isContainer).map((each) => ({ ...each, root: byKey.get(ownedKey({ ...each, name: rootVolume(each) })) }));
      return { data, missing: volumes.missing };
    },
    key: ownedKey,
    columns: ['container', 'state', 'owner', 'node', 'address', 'image', '#size'],
    cells: (each) => [
      toService(each), badge(serviceState(each)), each.owner, toNode(each.root?.node), each.address, each.image,
      typeof each.root?.size_bytes === 'number' ? bytes(each.root.size_bytes) : '',
    ],
    actions: { start, restart, stop },
  });
}

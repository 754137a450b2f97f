// The links and the actions of services and system containers.

import { ownedPath, perform } from './actions.js';
import { badge } from './components.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { link } from './url.js';

/** A system container is a service whose root file system is in this volume (scheduler/model/system_container.py). */
export const rootVolume = ({ name }) => `container.${name}`;

export const isContainer = (service) => service.volumes?.includes(rootVolume(service)) ?? false;

const mainWord = (status) => status.split(/[, ]/)[0];

export const isUnhealthy = ({ status }) => ['failed', 'down', 'unconfirmed', 'degraded'].includes(mainWord(status));

export const serviceBadge = ({ status }) => badge(status, mainWord(status));

export const serviceLink = ({ owner, name }) => link(`services/${encodeURIComponent(owner)}/${encodeURIComponent(name)}`);

/** Describe how a service's instances are replaced by those of a stored version. */
function replacement({ replicas, stop_first_versions: stopFirst }, version) {
  if (!stopFirst?.includes(version)) return 'New instances start first. If they have no capacity beside the old ones, those stop first.';
  return `Each old instance stops before its replacement starts, so the service ${replicas > 1 ? 'has fewer instances' : 'is down'} meanwhile.`;
}

const isGlobal = (service) => Boolean(service.definition?.deploy?.is_global);

/** Return the actions in the form that `listView` takes. */
export function serviceActions(context) {
  const send = (service, verb, action) => perform(context, { path: ownedPath('services', service, verb), ...action });
  /** Run an action on the service's current document. Unlike a row of the list, it has the effects of a change. */
  const withCurrent = (action) => (listed) => context.api.get(ownedPath('services', listed))
    .then(({ data }) => action(data), (error) => context.showStatus(error.message, true));
  const refuseScaling = ({ name }) => context.showStatus(`Cannot scale ${name}: a global service runs one instance on each node.`, true);
  const others = (service) => service.versions.filter((number) => number !== service.version).toReversed();
  return {
    start: {
      label: 'Start', when: (service) => !service.replicas,
      run: withCurrent(async (service) => {
        const replicas = service.stopped_replicas ?? 1;
        const detail = isGlobal(service) ? 'One instance will start on each eligible node.' : `${plural(replicas, 'instance')} will start.`;
        const started = await send(service, 'scale', { question: `Start ${service.name}?`, detail, yes: 'Start', body: () => ({ replicas }) });
        if (!started || started.version) return;
        // Its first deployment failed, so it has no version to run.
        await context.api.send('POST', ownedPath('services', service, 'restart')).catch((error) => context.showStatus(error.message, true));
      }),
    },
    scale: {
      label: 'Scale', when: (service) => !isContainer(service),
      run: withCurrent((service) => (isGlobal(service) ? refuseScaling(service) : send(service, 'scale', {
        question: `Scale ${service.name}?`, detail: 'Instances will start or stop until this number is running.', yes: 'Scale',
        fields: h('label', {}, 'Instances', h('input', { name: 'replicas', type: 'number', min: 1, required: true, value: service.replicas || 1 })),
        body: ({ replicas }) => ({ replicas: Number(replicas) }),
      }))),
    },
    restart: {
      label: 'Restart', when: (service) => service.replicas > 0,
      run: withCurrent((service) => send(service, 'restart', { question: `Restart ${service.name}?`,
        detail: `All instances will be replaced${isGlobal(service) ? ', except that those on cordoned nodes only stop' : ''}. ${replacement(service, service.version)}`, yes: 'Restart' })),
    },
    rollback: {
      label: 'Roll back', when: (service) => !isContainer(service) && service.previous_version > 0,
      run: withCurrent((service) => {
        const menu = h('select', { name: 'version' }, others(service).map((number) => h('option', { value: number, selected: number === service.previous_version },
          `version ${number}${{ [service.failed_version]: ' (failed)', [service.previous_version]: ' (previous healthy version)' }[number] ?? ''}`)));
        const effect = h('p', { role: 'status' });
        menu.onchange = () => { effect.textContent = service.replicas ? replacement(service, Number(menu.value)) : 'The service stays stopped.'; };
        menu.onchange();
        return send(service, 'rollback', {
          question: `Roll back ${service.name}?`, detail: `The chosen version will replace version ${service.version}.`, yes: 'Roll back',
          fields: [h('label', {}, 'Version', menu), effect], body: ({ version }) => ({ version: Number(version) }),
        });
      }),
    },
    stop: {
      label: 'Stop', critical: true, when: (service) => service.replicas > 0,
      run: (service) => send(service, 'scale', {
        question: `Stop ${service.name}?`, detail: 'All instances will stop. The definition and the volumes remain.', yes: 'Stop', name: service.name, body: () => ({ replicas: 0 }),
      }),
    },
    remove: {
      label: 'Remove', critical: true, when: (service) => !isContainer(service),
      async run(service) {
        const detail = 'All instances will stop, and all versions will be deleted. The volumes remain.';
        if (await send(service, '', { method: 'DELETE', question: `Remove ${service.name}?`, detail, yes: 'Remove', name: service.name })) context.go(link('services'), `Removed ${service.name}.`);
      },
    },
  };
}

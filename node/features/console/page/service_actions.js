// The links and the actions of services and system containers.

import { ownedPath, perform } from './actions.js';
import { badge } from './components.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { link } from './url.js';

/** A system container is a service whose root file system is in this volume (scheduler/model/system_container.py). */
export const rootVolume = ({ name }) => `container.${name}`;

export const isContainer = (service) => service.volumes?.includes(rootVolume(service)) ?? false;

export const isUnhealthy = ({ status }) => ['failed', 'failed, paused', 'down', 'unconfirmed', 'degraded'].includes(status);

export const serviceBadge = ({ status }) => badge(status, status.split(',')[0]);

export const serviceLink = ({ owner, name }) => link(`services/${encodeURIComponent(owner)}/${encodeURIComponent(name)}`);

/** Return the actions in the form that `listView` takes. */
export function serviceActions(context) {
  const send = (service, verb, action) => perform(context, { path: ownedPath('services', service, verb), ...action });
  const others = (service) => service.versions.filter((number) => number !== service.version).toReversed();
  return {
    start: {
      label: 'Start', when: (service) => !service.replicas,
      async run(service) {
        const replicas = service.stopped_replicas ?? 1;
        const started = await send(service, 'scale', { question: `Start ${service.name}?`, detail: `${plural(replicas, 'instance')} will start.`, yes: 'Start', body: () => ({ replicas }) });
        if (!started || started.version) return;
        // Its first deployment failed, so it has no version to run.
        await context.api.send('POST', ownedPath('services', service, 'restart')).catch((error) => context.showStatus(error.message, true));
      },
    },
    scale: {
      label: 'Scale', when: (service) => !isContainer(service),
      run: (service) => send(service, 'scale', {
        question: `Scale ${service.name}?`, detail: 'Instances will start or stop until this number is running.', yes: 'Scale',
        fields: h('label', {}, 'Instances', h('input', { name: 'replicas', type: 'number', min: 1, required: true, value: service.replicas || 1 })),
        body: ({ replicas }) => ({ replicas: Number(replicas) }),
      }),
    },
    restart: {
      label: 'Restart', when: (service) => service.replicas > 0,
      run: (service) => send(service, 'restart', { question: `Restart ${service.name}?`, detail: 'All instances will be replaced in a rolling update.', yes: 'Restart' }),
    },
    rollback: {
      label: 'Roll back', when: (service) => !isContainer(service) && service.previous_version > 0,
      run: (service) => send(service, 'rollback', {
        question: `Roll back ${service.name}?`, detail: `The instances of version ${service.version} will be replaced in a rolling update.`, yes: 'Roll back',
        fields: h('label', {}, 'Version', h('select', { name: 'version' }, others(service).map((number) => h('option', { value: number, selected: number === service.previous_version },
          `version ${number}${{ [service.failed_version]: ' (failed)', [service.previous_version]: ' (previous healthy version)' }[number] ?? ''}`)))),
        body: ({ version }) => ({ version: Number(version) }),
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

// The state and the actions of services and system containers.

import { ownedPath, perform } from './actions.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { link } from './url.js';

/** A system container is a service whose root file system is in this volume (scheduler/model/system_container.py). */
export const rootVolume = ({ name }) => `container.${name}`;

export const isContainer = (service) => service.volumes?.includes(rootVolume(service)) ?? false;

export const isUnhealthy = (service) => service.state === 'failed' || (service.state === 'degraded' && service.replicas > 0);

export const serviceLink = ({ owner, name }) => link(`services/${encodeURIComponent(owner)}/${encodeURIComponent(name)}`);

/** Return the state to display. The API reports `degraded` even if no instance is ready. */
export function serviceState(service) {
  if (!service.replicas && service.final_failure) return 'failed';
  if (!service.replicas) return service.leaving || service.instances.length ? 'stopping' : 'stopped';
  if (isContainer(service)) return service.ready ? 'running' : service.version ? 'starting' : 'failed';
  if (service.state === 'degraded' && !service.ready && service.unconfirmed) return 'unconfirmed';
  return service.state === 'degraded' && !service.ready ? 'down' : service.state;
}

/** Return the most important problem or activity of a service, or "". */
export function serviceProblem(service) {
  if (service.failed_version) return `The deployment of version ${service.failed_version} failed: ${service.failed_reason}`;
  return service.instances.find((each) => each.reason)?.reason || service.doing || '';
}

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
      label: 'Roll back', when: (service) => !isContainer(service) && others(service).length > 0,
      run: (service) => send(service, 'rollback', {
        question: `Roll back ${service.name}?`, detail: `The instances of version ${service.version} will be replaced in a rolling update.`, yes: 'Roll back',
        fields: h('label', {}, 'Version', h('select', { name: 'version' }, h('option', { value: 0 }, 'the previous healthy version'),
          others(service).map((number) => h('option', { value: number }, `version ${number}${number === service.failed_version ? ' (failed)' : ''}`)))),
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

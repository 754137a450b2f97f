// The lists of host names and of volume backups.

import { ownedPath, perform } from '../actions.js';
import { h } from '../dom.js';
import { duration } from '../format.js';
import { badge, reason, time } from '../components.js';
import { listView, ownedKey } from '../list_view.js';
import { serviceLink } from '../service_actions.js';

const TONES = { ok: 'running', valid: 'running', late: 'lost', failing: 'failed', expired: 'failed' };

export const backupBadge = (state = 'none') => badge(state, TONES[state]);

export const isBehind = (backup) => ['late', 'failing'].includes(backup.state);

const target = ({ owner, service, port }) => (port ? h('a', { href: serviceLink({ owner, name: service }) }, `${service}:${port}`) : service);

export function ingress(context) {
  return listView(context, {
    title: 'Ingress',
    noun: 'route',
    about: 'The host names that the cluster serves over HTTPS.',
    empty: ['Deploy a service with ', h('code', {}, '--ingress HOST:PORT'), '.'],
    fetch: (signal) => context.api.get('/v1/host-names', { signal }),
    key: (each) => `${each.host}${each.path} ${each.service}`,
    columns: ['host name', 'owner', 'target', 'certificate', 'issuer', 'expires'],
    cells: (each) => [
      each.host + each.path, each.owner, [target(each), each.shadowed && badge('shadowed')],
      badge(each.certificate, TONES[each.certificate]), each.issuer, time(each.expires_unix_s),
    ],
    actions: {
      release: {
        label: 'Release', critical: true, when: (each) => !each.service,
        run: (each) => perform(context, {
          method: 'DELETE', path: `/v1/host-names/${encodeURIComponent(each.host)}`, question: `Release ${each.host}?`,
          detail: 'Any user can then take this name.', yes: 'Release', name: each.host,
        }),
      },
    },
  });
}

export function backups(context) {
  return listView(context, {
    title: 'Backups',
    noun: 'backup schedule',
    about: 'The volumes that are backed up. The Volumes page also shows those that are not.',
    empty: ['Create one with ', h('code', {}, 'fofoca volume backup set'), '.'],
    fetch: (signal) => context.api.get('/v1/volume-backups', { signal }),
    key: ownedKey,
    unhealthy: isBehind,
    columns: ['volume', 'state', 'owner', 'every', 'keep', 'latest', 'repository', 'reason'],
    cells: (each) => [
      each.name, backupBadge(each.state), each.owner, each.every_s ? duration(each.every_s) : 'on request', each.keep,
      time(each.latest?.unix_s), each.nodes.join(', ') || each.repository, reason(each.error || (isBehind(each) && each.note)),
    ],
    actions: {
      restore: {
        label: 'Restore', critical: true, when: (each) => Boolean(each.latest),
        run: (each) => perform(context, {
          path: `/v1/volume-restores?owner=${encodeURIComponent(each.owner)}`, body: () => ({ volumes: [each.name] }),
          question: `Restore ${each.name} from its latest backup?`, yes: 'Restore', name: each.name,
          detail: 'Its services are stopped meanwhile. The present files become a separate volume.',
        }),
      },
    },
  });
}

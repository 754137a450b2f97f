// The list of user volumes, with the tasks that mount them.

import { ownedPath, perform } from '../actions.js';
import { link } from '../url.js';
import { h } from '../dom.js';
import { bytes } from '../format.js';
import { badge, toNode } from '../components.js';
import { listView, ownedKey } from '../list_view.js';
import { backupBadge } from './applications.js';

const USERS_SHOWN = 3;

function state(volume) {
  if (volume.asleep) return badge('asleep');
  if (volume.unreachable) return badge('node unreachable', 'lost');
  if (volume.missing) return badge('missing', 'failed');
  if (volume.used_by.length) return badge('in use', 'running');
  return badge(/^container\.[^.]+$/.test(volume.name) ? 'container stopped' : 'unused');
}

const users = ({ used_by: tasks, job_names: names = {} }) => h('span', { class: 'buttons' },
  tasks.slice(0, USERS_SHOWN).map((task) => h('a', { href: link(`jobs/${parseInt(task, 10)}`) }, names[task] ?? task)),
  tasks.length > USERS_SHOWN && `and ${tasks.length - USERS_SHOWN} more`);

export function volumes(context) {
  return listView(context, {
    title: 'Volumes',
    noun: 'volume',
    about: 'A volume is stored on one node. Tasks that mount it run on that node.',
    empty: ['A job or service with ', h('code', {}, '--volume NAME:PATH'), ' creates one.'],
    fetch: (signal) => context.api.list('/v1/volumes', { signal }),
    key: ownedKey,
    columns: ['volume', 'state', 'owner', 'node', '#size', 'used by', 'backup'],
    cells: (volume) => [volume.name, state(volume), volume.owner, toNode(volume.node), volume.size_bytes === null ? '' : bytes(volume.size_bytes), users(volume), backupBadge(volume.backup)],
    actions: {
      remove: {
        label: 'Delete', critical: true,
        // `fofoca container rm` deletes the volumes of a system container together with its service.
        when: (volume) => !volume.used_by.length && !volume.unreachable && !volume.missing && !volume.name.startsWith('container.'),
        run: (volume) => perform(context, {
          method: 'DELETE', path: ownedPath('volumes', volume), question: `Delete ${volume.owner}'s volume ${volume.name}?`,
          detail: 'All its files are deleted permanently.', yes: 'Delete', name: volume.name,
        }),
      },
    },
  });
}

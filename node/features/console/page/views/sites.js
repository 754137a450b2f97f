// The list of sites, which are containers that the gateway starts on demand.

import { perform } from '../actions.js';
import { h } from '../dom.js';
import { duration } from '../format.js';
import { badge, reason, toHours, toJob, toNode } from '../components.js';
import { listView } from '../list_view.js';

export function sites(context) {
  const send = (site, verb, action) => perform(context, { path: `/v1/sites/${encodeURIComponent(site.key)}${verb}`, ...action });
  return listView(context, {
    title: 'Sites',
    noun: 'site',
    about: 'A site starts with its first request, and sleeps when it is idle.',
    empty: ['The first request to the gateway creates a site. ', h('code', {}, 'fofoca site --help'), ' has an example.'],
    fetch: (signal) => context.api.list('/v1/sites', { signal }),
    key: (site) => site.key,
    columns: ['site', 'state', 'application', 'host names', 'node', '#job', '#idle for', 'reason'],
    cells: (site) => [
      toHours(site.key, { site: site.key }), badge(site.phase), site.application, site.hosts.join(', '), toNode(site.node), toJob(site.job),
      site.job ? duration(Math.floor(site.idle_for_s)) : '', reason(site.reason),
    ],
    actions: {
      wake: {
        label: 'Wake', when: (site) => !['awake', 'starting'].includes(site.phase),
        run: (site) => send(site, '/wake', { question: `Wake ${site.key}?`, detail: 'Its container starts now.', yes: 'Wake' }),
      },
      sleep: {
        label: 'Sleep', when: (site) => Boolean(site.job),
        run: (site) => send(site, '/sleep', { question: `Put ${site.key} to sleep?`, detail: 'Its container stops. The next request starts it again.', yes: 'Sleep' }),
      },
      restart: {
        label: 'Restart', when: (site) => site.phase === 'awake',
        run: (site) => send(site, '/restart', { question: `Restart ${site.key}?`, detail: 'Its container is replaced.', yes: 'Restart' }),
      },
      remove: {
        label: 'Remove', critical: true,
        run: (site) => send(site, '', { method: 'DELETE', question: `Remove ${site.key}?`, detail: 'Its container stops, and the site is removed.', yes: 'Remove', name: site.key }),
      },
    },
  });
}

// The list of schedules with their recent runs.

import { ownedPath, perform } from '../actions.js';
import { link } from '../url.js';
import { h } from '../dom.js';
import { shellQuoted, timestamp } from '../format.js';
import { badge, reason, time } from '../components.js';
import { listView, ownedKey } from '../list_view.js';

const RUNS_SHOWN = 3;

function recentRun(run) {
  const title = [timestamp(run.unix_s), run.reason].filter(Boolean).join(': ');
  return run.job ? h('a', { href: link(`jobs/${run.job}`), title }, badge(run.state)) : h('span', { title }, badge(run.state));
}

export function schedules(context) {
  const send = (schedule, verb, yes, detail, more) =>
    perform(context, { path: ownedPath('schedules', schedule, verb), question: `${yes}: ${schedule.name}?`, yes, detail, ...more });
  return listView(context, {
    title: 'Schedules',
    noun: 'schedule',
    about: 'A schedule submits a job at fixed times. The newest run is on the left.',
    empty: ['See ', h('code', {}, 'fofoca schedule --help'), ' to create one.'],
    fetch: (signal) => context.api.get('/v1/schedules', { signal }),
    key: ownedKey,
    unhealthy: ({ doing, runs }) => doing || ['failed', 'lost'].includes(runs.at(-1)?.state),
    columns: ['schedule', 'owner', 'when', 'next run', 'recent runs', 'reason'],
    cells: (each) => [
      [each.name, h('small', { class: 'runs' }, shellQuoted(each.command))], each.owner, [h('code', {}, each.every), h('small', { class: 'runs' }, each.timezone)],
      each.paused ? badge('paused') : time(each.next_unix_s), h('span', { class: 'buttons' }, each.runs.slice(-RUNS_SHOWN).reverse().map(recentRun)),
      reason(each.doing || each.runs.at(-1)?.reason),
    ],
    actions: {
      run: { label: 'Run now', run: (each) => send(each, 'run', 'Run now', 'An extra run is submitted now.') },
      pause: { label: 'Pause', when: (each) => !each.paused, run: (each) => send(each, 'pause', 'Pause', 'No new runs will start. Current runs continue.') },
      resume: { label: 'Resume', when: (each) => each.paused, run: (each) => send(each, 'resume', 'Resume', 'Runs will start at their scheduled times again.') },
      remove: {
        label: 'Remove', critical: true,
        run: (each) => send(each, '', 'Remove', 'The schedule is deleted. Current runs continue.', { method: 'DELETE', name: each.name }),
      },
    },
  });
}

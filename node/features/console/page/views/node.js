// The node page: status, resources, running tasks and recent events.

import { change, link } from '../url.js';
import { h } from '../dom.js';
import { bytes, cores, plural } from '../format.js';
import { condition, drainDeadline, isAsleep, isBuiltInLabel, isStale, statusText } from '../nodes.js';
import { gpuTable, gpuUsageText, hasGpus, loadGpus } from '../gpus.js';
import { cordon, drain, nodeButtons, uncordon } from '../node_actions.js';
import { loadTasks, packing, packingLegend } from '../packing.js';
import { badge, definitions, events, reason, table, time, toHours, toJob, toNode, whyLink } from '../components.js';
import { taskLabel } from '../ranks.js';
import { COLUMNS, amountOf, cells, resourcesOf } from '../resources.js';
import { loadTrends, trends } from '../trends.js';

const EVENTS_MAX = 50;
const TASKS_MAX = 30;
const REFRESH_MS = 10_000;

export function node(context, name) {
  let found = null;
  let held = null;
  let gpus = {};
  let lost = [];
  let recentEvents = null;
  let requestedMs = 0;
  const past = {};

  function amounts() {
    const head = ['', ...COLUMNS, 'capacity'];
    const row = (resource) => {
      const [label, , , format] = resource;
      // A live node reports its GPUs and custom resources only as allocatable.
      const capacity = amountOf(found.capacity, resource) || amountOf(found.allocatable, resource);
      return h('tr', {}, h('th', { scope: 'row' }, label),
        [...cells(found, resource), format(capacity)].map((text) => h('td', {}, text)));
    };
    return h('div', { class: 'wide', tabindex: 0, role: 'region', 'aria-label': 'Resources' }, h('table', { class: 'amounts' },
      h('thead', {}, h('tr', {}, head.map((text) => (text ? h('th', { scope: 'col' }, text) : h('td', {}))))),
      h('tbody', {}, resourcesOf(found).map(row))));
  }

  function assignments() {
    const toPartition = (partition, position) => [position > 0 && ', ', h('a', { href: link('queue/all', { partition }) }, partition)];
    const period = (reservation) => h('div', {}, h('b', {}, reservation.name), ' from ', time(reservation.start_unix_s), ' until ', time(reservation.end_unix_s));
    return definitions({
      partitions: found.partitions?.length && found.partitions.map(toPartition),
      reservations: found.reservations?.length && found.reservations.map(period),
      'cordon reason': found.closed_for && [`${found.closed_for} (${found.closed_by}, `, time(found.closed_unix_s), ')'],
      history: [h('a', { href: link('queue/all', { node: name }) }, 'Jobs that ran here'), ', ', h('a', { href: link('scheduler', { node: name }) }, 'timeline')],
    });
  }

  const labels = (builtIn) => h('p', { class: 'labels' }, Object.entries(found.labels).filter(([key]) => isBuiltInLabel(key) === builtIn).sort()
    .map(([key, value]) => h('code', {}, value ? `${key}=${value}` : key)));

  const measured = (amount, format) => (typeof amount === 'number' ? format(amount) : '');
  const taskRow = (task) => ({ key: `${task.job}.${task.index}.${task.attempt}`, cells: [
    toJob(task.job), taskLabel(task.index), task.name, task.owner, cores(task.cpu_milli), measured(task.used_cpu_milli, cores),
    bytes(task.memory_bytes), measured(task.used_memory_bytes, bytes), ...(gpus.gpus ? [gpuUsageText(task.gpu)] : []), time(task.started_unix_s), whyLink(task.job, false),
  ] });

  const lostRow = ({ job, ...task }) => ({ key: `${job.id}.${task.index}`, cells: [
    toJob(job.id), taskLabel(task.index), job.name, badge(task.state), task.node !== name && toNode(task.node), task.state !== 'running' && reason(task.reason),
  ] });

  const loading = () => h('p', { class: 'note' }, 'Loading ...');

  /** Sum the tasks of each job, and list the jobs that use the most CPU. */
  function jobTable() {
    const byJob = new Map();
    for (const task of held.tasks) {
      if (!byJob.has(task.job)) byJob.set(task.job, []);
      byJob.get(task.job).push(task);
    }
    const sum = (group, field) => group.reduce((total, task) => (typeof task[field] === 'number' ? total + task[field] : total), null);
    const groups = [...byJob.values()].sort((a, b) => sum(b, 'used_cpu_milli') - sum(a, 'used_cpu_milli'));
    const row = (group) => ({ key: String(group[0].job), cells: [
      toJob(group[0].job), group.length, group[0].name, group[0].owner, cores(sum(group, 'cpu_milli')), measured(sum(group, 'used_cpu_milli'), cores),
      bytes(sum(group, 'memory_bytes')), measured(sum(group, 'used_memory_bytes'), bytes),
    ] });
    const head = ['#job', '#tasks', 'name', 'owner', '#CPU', '#CPU used', '#memory', '#memory used'];
    const others = groups.slice(TASKS_MAX);
    return [
      table(`${plural(held.tasks.length, 'task')} of ${plural(groups.length, 'job')}, busiest first`, head, groups.slice(0, TASKS_MAX).map(row)),
      others.length > 0 && h('details', {}, h('summary', {}, plural(others.length, 'more job')), table('Other jobs', head, others.map(row))),
    ];
  }

  function tasks() {
    return [
      held.tasks.length === 0 ? h('p', { class: 'note' }, isStale(found) ? 'No job lists a task on this node any more.' : 'No running tasks.')
        : held.tasks.length > TASKS_MAX ? jobTable()
        : table(plural(held.tasks.length, 'task'), ['#job', '#task', 'name', 'owner', '#CPU', '#CPU used', '#memory', '#memory used', ...(gpus.gpus ? ['GPU use'] : []), 'started', 'placement'],
          held.tasks.map(taskRow)),
    ];
  }

  function draw() {
    const back = h('p', {}, h('a', { href: '#/cluster' }, '← Cluster'));
    if (found === null) return [back, loading()];
    if (found === undefined) return [back, h('h1', {}, name), h('p', {}, 'Node not found.')];
    return [
      back,
      h('h1', {}, `${name} `, badge(statusText(found), condition(found))),
      h('p', { class: 'note' }, `Node number ${found.number ?? '?'} at ${found.address || 'an unknown address'};`
        + (found.stand_in ? '' : ` ${plural(found.containers, 'container')}${isStale(found) ? ' at its last report' : ''};`)
        + ` ${found.accepting && found.state === 'alive' ? 'accepting tasks' : 'not accepting tasks'}${found.leader ? '; queue leader' : ''}`),
      found.condition === 'draining' && h('p', { class: 'card' }, `This node is draining: ${plural(found.containers, 'task')} left, ${drainDeadline(found)}.`),
      found.trouble && h('p', { class: 'bad' }, found.trouble),
      found.suspect && h('p', { class: 'bad' }, found.suspect),
      found.power?.error && h('p', { class: 'bad' }, found.power.error),
      found.state === 'asleep' && h('p', { class: 'card' }, 'This host is switched off. Wake it with ', h('code', {}, `fofoca node wake ${name}`), '.'),
      isStale(found) && !isAsleep(found) && h('p', { class: 'card critical' }, h('b', {}, 'Stale figures. '),
        found.state === 'left' ? 'The agent of this node is stopped or is restarting. ' : 'This node does not respond. ',
        found.stand_in ? ['Only its capacity is known. ', toNode(found.stand_in), ' manages the records of the jobs that were submitted through it.'] : 'The amounts below are from its last report.'),
      assignments(),
      context.operator && nodeButtons(found),
      h('section', { class: `card${isStale(found) ? ' stale' : ''}`, 'aria-label': `Node ${name}` },
        amounts(),
        held && !isStale(found) && [packing(found, held), packingLegend()],
        labels(false),
        h('details', {}, h('summary', {}, 'Built-in labels'), labels(true))),
      (gpus.gpus?.length > 0 || gpus.error) && h('section', { 'aria-label': 'GPUs', 'data-key': 'gpus' }, h('h2', {}, 'GPUs'), gpuTable(gpus)),
      trends(past, ['CPU', 'Memory', 'Running tasks', 'Finished tasks'], [found]),
      !isStale(found) && h('p', {}, toHours('Hourly usage of tasks and sites', { node: name })),
      h('h2', {}, 'Tasks on this node'),
      held ? tasks() : loading(),
      lost.length > 0 && h('section', { 'aria-label': 'Lost tasks' }, h('h2', {}, 'Where its tasks went'),
        table('The tasks that were most recently lost here', ['#job', '#task', 'name', 'state now', 'node now', 'reason'], lost.map(lostRow))),
      h('h2', {}, 'Events'),
      recentEvents ? events(recentEvents) : loading(),
    ];
  }

  /** Find the node's tasks in the jobs' records. An unreachable node does not report them. */
  async function recordedTasks(signal) {
    const jobs = await context.api.list('/v1/jobs?state=running&tasks=live&order=newest', { signal });
    const tasks = jobs.data.flatMap((job) => (job.listed ?? []).filter((task) => task.node === name && task.state === 'running').map((task) => (
      { ...task, job: job.id, name: job.name, owner: job.owner, cpu_milli: job.asked.cpu_milli ?? 0, memory_bytes: job.asked.memory_bytes ?? 0 })));
    return { tasks };
  }

  /** Return the tasks that were most recently lost on this node, as their jobs record them now. */
  async function lostTasks(signal) {
    const { data: losses } = await context.api.list(`/v1/events?node=${encodeURIComponent(name)}&kind=task.lost&limit=${TASKS_MAX}`, { signal });
    const read = (id) => context.api.get(`/v1/jobs/${id}?tasks=${losses.filter(({ job }) => job === id).map((loss) => loss.tasks || 0)}&count=${TASKS_MAX}`, { signal })
      .then(({ data: job }) => job.tasks.map((task) => ({ ...task, job })), () => [{ job: { id }, index: 0, state: 'unknown', reason: 'Its job could not be read.' }]);
    return (await Promise.all([...new Set(losses.map(({ job }) => job))].map(read))).flat();
  }

  return {
    title: name,
    same: `node ${name}`,
    async load(signal) {
      const data = await context.nodes(signal);
      found = data.find((each) => each.name === name);
      context.redraw();
      if (!found) return;
      const reported = isStale(found) ? null : await loadTasks(context.api, name, signal);
      held = reported && !reported.error ? reported : await recordedTasks(signal);
      gpus = isStale(found) || !hasGpus(found) ? {} : await loadGpus(context.api, name, signal);
      if (!isStale(found)) await loadTrends(context.api, past, name, signal);
      if (!context.api.renew && Date.now() - requestedMs < REFRESH_MS) return;
      recentEvents = (await context.api.list(`/v1/events?node=${encodeURIComponent(name)}&limit=${EVENTS_MAX}`, { signal })).data;
      lost = isStale(found) && !isAsleep(found) ? await lostTasks(signal) : [];
      requestedMs = Date.now();
    },
    draw,
    acts: {
      span(field) { change({ span: field.value }); context.reload(); },
      cordon: () => cordon(context, found),
      uncordon: () => uncordon(context, found),
      drain: () => drain(context, found),
    },
  };
}

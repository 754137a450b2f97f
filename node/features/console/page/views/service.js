// The page of a service or system container: its problem, actions, instances, output and definition.

import { ownedPath } from '../actions.js';
import { h } from '../dom.js';
import { plural } from '../format.js';
import { badge, button, command, definitions, failureCard, reason, table, toJob, toNode } from '../components.js';
import { isContainer, isUnhealthy, serviceActions, serviceBadge } from '../service_actions.js';
import { LogTail } from './log_tail.js';

const INSTANCES_MAX = 500;

export function service(context, owner, name) {
  const actions = Object.entries(context.mayChange ? serviceActions(context) : {});
  let data = null;
  let container = null; // a system container has states of its own
  let failure = null;
  let shownJob = null; // the instance whose output is shown
  let tail = null;

  const instanceRow = (each) => ({ key: `${each.job}.${each.index}`, cells: [
    toJob(each.job), [badge(each.state), each.unhealthy && badge('unhealthy')], each.ready ? 'yes' : 'no', each.version, toNode(each.node),
    each.addresses.join(', '), reason(each.reason),
  ] });

  function draw() {
    const back = h('p', {}, data && isContainer(data) ? h('a', { href: '#/containers' }, '← Containers') : h('a', { href: '#/services' }, '← Services'));
    if (data === null) return [back, h('p', { class: 'note' }, 'Loading ...')];
    if (data === undefined) return [back, h('h1', {}, name), h('p', {}, 'Service not found.')];
    queueMicrotask(() => tail?.paint());
    return [
      back,
      h('h1', {}, `${data.name} `, container ? badge(container.state) : serviceBadge(data)),
      h('p', { class: 'note' }, [data.version ? `Version ${data.version}` : 'No healthy version yet', data.readiness, `owner ${data.owner}`].filter(Boolean).join(', ')),
      data.reason && h('section', { class: `card${isUnhealthy(data) ? ' critical' : ''}`, 'aria-label': 'Status', 'data-key': 'status' }, h('p', {}, data.reason)),
      failureCard(failure),
      h('p', { class: 'buttons', 'data-key': 'actions' }, actions.filter(([, { when }]) => when(data)).map(([act, { label, critical }]) => button(act, label, { critical }))),
      h('h2', {}, 'Instances'),
      data.instances.length
        ? table(plural(data.instances.length, 'instance'), ['#job', 'state', 'ready', '#version', 'node', 'addresses', 'reason'], data.instances.slice(0, INSTANCES_MAX).map(instanceRow))
        : h('p', { class: 'note' }, 'No instances.'),
      tail && h('section', { 'aria-label': 'Instance output', 'data-key': 'output' }, h('h2', {}, 'Output of instance ', toJob(shownJob)), tail.elements()),
      h('h2', {}, 'Definition'),
      definitions({
        command: data.command.length > 0 && command(data.command), image: data.image, address: data.address, published: data.publish.join(', '),
        volumes: data.volumes?.join(', '), 'stored versions': data.versions.join(', '),
      }),
      data.definition && h('details', { 'data-key': 'definition' }, h('summary', {}, 'All settings'),
        definitions(Object.fromEntries(Object.entries(data.definition).map(([field, value]) => [field, h('code', {}, JSON.stringify(value))])))),
    ];
  }

  /** Follow the output of the first instance that is not ready, or else keep following the current one. */
  async function inspectInstance(signal) {
    const unready = data.instances.find((each) => !each.ready);
    const job = (unready ?? data.instances.find((each) => each.job === shownJob) ?? data.instances[0])?.job ?? null;
    if (job !== shownJob) {
      tail?.stop();
      [shownJob, tail] = [job, job && new LogTail(context, job)];
      tail?.start(0, 0);
    }
    // If the instance's home node is unreachable, the instance's reason reports that.
    failure = unready && await context.api.get(`/v1/jobs/${job}?count=1`, { signal }).then((response) => response.data.last_failure, () => null);
  }

  return {
    title: name,
    async load(signal) {
      try {
        const read = async (kind) => (await context.api.get(ownedPath(kind, { owner, name }), { signal })).data;
        const found = await read('services');
        container = isContainer(found) ? await read('containers') : null;
        data = found;
      } catch (error) {
        if (error.status !== 404) throw error;
        data = undefined;
        tail?.stop();
        return;
      }
      await inspectInstance(signal);
    },
    draw,
    stop: () => tail?.stop(),
    acts: { ...LogTail.acts(() => tail), ...Object.fromEntries(actions.map(([act, { run }]) => [act, () => run(data)])) },
  };
}

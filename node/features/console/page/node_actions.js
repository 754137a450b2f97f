// The dialogs that cordon, uncordon and drain a node.

import { perform } from './actions.js';
import { button } from './components.js';
import { h } from './dom.js';
import { isStale } from './nodes.js';

const NAMED_MAX = 10;

const listed = (names) => names.slice(0, NAMED_MAX).join(', ') + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : '');
const reasonField = () => h('label', {}, 'Reason (optional)', h('input', { name: 'reason', autocomplete: 'off' }));
const whenBack = (node) => (isStale(node) ? ' This takes effect when the host returns.' : '');

function pathOf(node, verb, query = {}) {
  const given = Object.entries(query).filter(([, value]) => ![undefined, null, ''].includes(value));
  return `/v1/nodes/${encodeURIComponent(node.name)}/${verb}?${new URLSearchParams(given)}`;
}

export function nodeButtons(node) {
  const isClosed = ['cordoned', 'draining', 'drained'].includes(node.condition);
  return h('p', { class: 'buttons' },
    !isClosed && button('cordon', 'Cordon'),
    (isClosed || node.condition === 'unhealthy') && button('uncordon', 'Uncordon'), // a fault hides a cordon
    !isStale(node) && button('drain', node.draining ? 'Change the drain' : 'Drain', { critical: true }));
}

export const cordon = (context, node) => perform(context, {
  question: `Cordon ${node.name}?`, detail: `The node will accept no new tasks.${whenBack(node) || ' Running tasks continue.'}`, yes: 'Cordon',
  fields: reasonField(), path: ({ reason }) => pathOf(node, 'cordon', { reason }),
});

export const uncordon = (context, node) => perform(context, {
  question: `Uncordon ${node.name}?`,
  detail: `The node will accept tasks again${node.condition === 'unhealthy' ? ' when its fault has cleared' : ''}.`
    + `${whenBack(node)}${node.condition === 'draining' ? ' Its drain is cancelled.' : ''}`,
  yes: 'Uncordon', path: pathOf(node, 'uncordon'),
});

/** Describe a response of POST /v1/drain-plans. */
function effects({ stopped_services: stopped, reduced_services: reduced, volumes }, movesVolumes) {
  const subject = stopped.length || reduced?.length ? 'Any other services' : 'Services';
  return [
    stopped.length > 0 && h('p', { class: 'bad' }, h('b', {}, 'These services go down, '), `because no other node can run them: ${listed(stopped)}.`),
    reduced?.length > 0 && h('p', { class: 'bad' }, h('b', {}, 'Instances of these services stop and wait, '), `because no other node can take them: ${listed(reduced)}.`),
    !reduced && h('p', { class: 'bad' }, 'Until the upgrade has finished, the cluster cannot check whether other nodes have capacity for the services.'),
    volumes.length > 0 && h('p', {}, movesVolumes ? `These move, and their services are stopped meanwhile: ${listed(volumes)}.` : `These stay on the node: ${listed(volumes)}.`),
    reduced && h('p', {}, `${subject} move to other nodes, except for global services, which stop here.`),
  ].filter(Boolean);
}

export async function drain(context, node) {
  const nodes = [node.name];
  const dryRun = (moves) => context.api.send('POST', '/v1/drain-plans', { nodes, move_volumes: moves }, ['in-use']);
  const plans = await Promise.all([false, true].map(dryRun)).catch((error) => context.showStatus(error.message, true));
  if (!plans) return;
  const planFor = (moves) => plans[moves ? 1 : 0];
  const hasVolumes = plans[0].volumes.length > 0;
  const move = h('input', { type: 'checkbox', name: 'move' });
  const shown = h('div', { class: 'form', role: 'status' }, effects(plans[0], false));
  move.onchange = () => shown.replaceChildren(...effects(planFor(move.checked), move.checked));
  const options = ({ minutes, reason }) => ({ deadline_s: minutes ? minutes * 60 : null, reason });
  await perform(context, {
    question: `Drain ${node.name}?`, detail: 'The node will accept no new tasks.', yes: 'Drain', name: node.name,
    fields: [
      shown,
      hasVolumes && h('label', { class: 'check' }, move, 'Move the volumes to other nodes'),
      h('label', {}, 'Deadline for batch tasks (minutes)', h('input', { name: 'minutes', type: 'number', min: 0 }),
        h('small', { class: 'note' }, 'Without one, they run until they finish. After it, they are requeued or lost, as their --on-lost option specifies.')),
      reasonField(),
    ],
    path: (values) => (values.move ? '/v1/drains' : pathOf(node, 'drain', options(values))),
    body: (values) => values.move && { nodes, ...options(values) },
    accepts: (values) => (planFor(values.move).stopped_services.length ? ['in-use'] : []),
  });
}

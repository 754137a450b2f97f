// The tables of partitions and users on the first page. All figures come from GET /v1/overview.

import { link } from './url.js';
import { h } from './dom.js';
import { cores, counted, decimal, plural } from './format.js';
import { badge, table } from './components.js';

const USERS_SHOWN = 8;

const gpusOf = ({ gpus, gpu_parts_milli: partsMilli }) => (partsMilli ? decimal(gpus + partsMilli / 1000) : counted(gpus));

/** Return the cells for the numbers of running and waiting jobs. Each links to those jobs. */
function jobCells(counts, filter) {
  return ['running', 'waiting'].map((tab) => (counts[tab] ? h('a', { href: link(`queue/${tab}`, filter) }, counted(counts[tab])) : '0'));
}

function partitionTable(partitions, hasGpus, caption) {
  const columns = ['partition', '#usable nodes', '#running', '#waiting', '#free cores', ...(hasGpus ? ['#free GPUs'] : [])];
  return table(caption, columns, partitions.map((partition) => {
    const { name, free, capacity } = partition;
    const cells = [
      [h('a', { href: link('queue/all', { partition: name }) }, name), partition.default && h('small', { class: 'note' }, ' default'), !partition.open && [' ', badge('closed', 'paused')]],
      `${partition.available_nodes} of ${partition.nodes}`,
      ...jobCells(partition.jobs, { partition: name }),
      `${cores(free.cpu_milli)} of ${cores(capacity.cpu_milli)}`,
    ];
    if (hasGpus) cells.push(capacity.gpus > 0 && `${gpusOf(free)} of ${counted(capacity.gpus)}`);
    return { key: name, cells };
  }));
}

function userTable(users, hasGpus, caption) {
  const columns = ['user', '#running', '#waiting', '#cores', ...(hasGpus ? ['#GPUs'] : []), '#fair share'];
  return table(caption, columns, users.map(({ name, jobs, shares }) => {
    const factors = shares.filter((share) => share.factor !== null);
    const factorText = ({ factor, account }) => factor.toFixed(2) + (factors.length > 1 && account ? ` in ${account}` : '');
    return { key: name, cells: [
      h('a', { href: link('queue/all', { owner: name }) }, name), ...jobCells(jobs, { owner: name }),
      cores(jobs.cpu_milli), ...(hasGpus ? [gpusOf(jobs)] : []), factors.map(factorText).join(', '),
    ] };
  }));
}

/** Draw both tables. The view's handler `allUsers` must set `showsAllUsers`. */
export function overviewTables(overview, { operator, showsAllUsers }) {
  if (!overview) return null;
  const { partitions } = overview;
  const hasGpus = overview.total.gpus > 0 || partitions.some((partition) => partition.capacity.gpus > 0);
  const users = overview.users.toSorted((a, b) => b.jobs.cpu_milli - a.jobs.cpu_milli || b.jobs.waiting - a.jobs.waiting);
  const shown = showsAllUsers ? users : users.slice(0, USERS_SHOWN);
  return h('div', { class: 'side-by-side', 'data-key': 'overview' },
    h('section', { 'aria-label': 'Partitions' }, h('h2', {}, 'Partitions'),
      partitionTable(partitions, hasGpus, operator ? 'Jobs and free capacity' : 'Your jobs and the free capacity')),
    users.length > 0 && h('section', { 'aria-label': 'Users' }, h('h2', {}, 'Users'),
      userTable(shown, hasGpus, operator ? 'Jobs and the resources that they hold' : 'Your jobs and the resources that they hold'),
      shown.length < users.length && h('button', { 'data-act': 'allUsers' }, `Show all ${plural(users.length, 'user')}`)));
}

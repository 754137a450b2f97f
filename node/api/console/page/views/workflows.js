// The list of workflows, and a workflow's steps as a graph. A workflow is the set of jobs with the same identifier.

import { rerun } from '../actions.js';
import { link } from '../url.js';
import { h } from '../dom.js';
import { plural } from '../format.js';
import { badge, button, isFinal, missing, taskCounts, time } from '../components.js';
import { listView } from '../list_view.js';

const JOBS_MAX = 2000;
const [BOX_WIDTH, BOX_HEIGHT, COLUMN, ROW, MARGIN] = [190, 52, 250, 68, 4];
const NAME_LENGTH_MAX = 22;

/** Group jobs into workflows. A step that was rerun is represented by its newest job. */
function groupWorkflows(jobs) {
  const found = new Map();
  for (const job of jobs.filter((each) => each.asked?.workflow).sort((a, b) => a.id - b.id)) {
    const key = `${job.owner} ${job.asked.workflow}`;
    if (!found.has(key)) found.set(key, { id: job.id, owner: job.owner, submitted: job.submitted_unix_s, names: new Map(), byName: new Map() });
    const { names, byName } = found.get(key);
    const needs = (job.asked.after ?? []).map((text) => names.get(parseInt(text.split(':')[1], 10))).filter((name) => name && name !== job.name);
    names.set(job.id, job.name);
    // A rerun omits the dependencies that were already satisfied.
    byName.set(job.name, { ...job, needs: byName.get(job.name)?.needs ?? needs });
  }
  return [...found.values()].map((each) => {
    const steps = [...each.byName.values()];
    const state = ['running', 'pending', 'failed', 'lost', 'cancelled', 'succeeded'].find((name) => steps.some((step) => step.state === name));
    return { ...each, steps, state, stepNames: [...each.byName.keys()].join(', ') };
  }).sort((a, b) => b.submitted - a.submitted);
}

async function fetchWorkflows(context, query, signal) {
  const response = await context.api.list(`/v1/jobs?${new URLSearchParams({ ...query, order: 'newest', limit: JOBS_MAX })}`, { signal });
  return { data: groupWorkflows(response.data), missing: response.missing };
}

const progress = ({ steps }) => `${steps.filter((step) => step.state === 'succeeded').length} of ${plural(steps.length, 'step')} succeeded`;

export function workflows(context) {
  return listView(context, {
    title: 'Workflows',
    noun: 'workflow',
    about: `The workflows among the newest ${plural(JOBS_MAX, 'job')}, each under the job ID of its first step.`,
    empty: ['Submit one with ', h('code', {}, 'fofoca submit --file'), '.'],
    fetch: (signal) => fetchWorkflows(context, {}, signal),
    key: (each) => String(each.id),
    columns: ['workflow', 'state', 'progress', 'steps', 'owner', 'submitted'],
    cells: (each) => [
      h('a', { href: link(`workflows/${each.id}`) }, String(each.id)), badge(each.state), progress(each),
      h('span', { class: 'runs', title: each.stepNames }, each.stepNames), each.owner, time(each.submitted),
    ],
  });
}

/** Draw each step to the right of the steps that it needs. `steps` are in dependency order. */
function graph(steps) {
  const boxes = new Map();
  const heights = [];
  for (const step of steps) {
    const column = Math.max(-1, ...step.needs.map((name) => boxes.get(name).column)) + 1;
    heights[column] = (heights[column] ?? 0) + 1;
    boxes.set(step.name, { column, x: MARGIN + column * COLUMN, y: MARGIN + (heights[column] - 1) * ROW });
  }
  const edge = (from, to) => {
    const [x1, y1, x2, y2] = [from.x + BOX_WIDTH, from.y + BOX_HEIGHT / 2, to.x, to.y + BOX_HEIGHT / 2];
    const curve = (x, start, end) => `C${x + 27} ${start} ${x + 27} ${end} ${x + 54} ${end}`;
    // An edge that skips columns runs between two rows, so that it passes behind no step.
    const between = y1 + ROW / 2;
    const route = to.column - from.column > 1 ? `${curve(x1, y1, between)}H${x2 - 60}${curve(x2 - 60, between, y2)}` : curve(x1, y1, y2);
    return h('svg:path', { class: 'edge', d: `M${x1} ${y1}${route}H${x2}m-6 -4l6 4l-6 4` });
  };
  const box = (step, { x, y }) => h('svg:a', { href: link(`jobs/${step.id}`), class: `step is-${step.state}`, 'data-key': step.name },
    h('svg:title', {}, `${step.name}: ${taskCounts(step.tasks)}${step.needs.length ? `; needs ${step.needs.join(', ')}` : ''}`),
    h('svg:rect', { x, y, width: BOX_WIDTH, height: BOX_HEIGHT, rx: 8 }),
    h('svg:text', { x: x + 10, y: y + 21, class: 'bold' }, step.name.length > NAME_LENGTH_MAX ? `${step.name.slice(0, NAME_LENGTH_MAX - 1)}…` : step.name),
    h('svg:text', { x: x + 10, y: y + 40 }, `${step.state}, job ${step.id}`));
  const size = { width: (heights.length - 1) * COLUMN + BOX_WIDTH + 2 * MARGIN, height: Math.max(...heights) * ROW };
  return h('div', { class: 'wide card', tabindex: 0, role: 'region', 'aria-label': 'Steps' }, h('svg:svg', size,
    steps.map((step) => step.needs.map((name) => edge(boxes.get(name), boxes.get(step.name)))),
    steps.map((step) => box(step, boxes.get(step.name)))));
}

/** The workflow that contains the job `id`. */
export function workflow(context, id) {
  let owner = null;
  let response = null;
  const current = () => response.data.find((each) => each.names.has(Number(id)));
  return {
    title: `Workflow ${id}`,
    events: 'kind=job,task',
    async load(signal) {
      owner ??= (await context.api.get(`/v1/jobs/${encodeURIComponent(id)}?count=1`, { signal })).data.owner;
      response = await fetchWorkflows(context, { owner }, signal);
    },
    draw() {
      const back = h('p', {}, h('a', { href: '#/workflows' }, '← Workflows'));
      if (!response) return [back, h('p', { class: 'note' }, 'Loading ...')];
      const found = current();
      if (!found) return [back, h('h1', {}, `Workflow ${id}`), h('p', {}, `Job ${id} is not a workflow step among its owner's newest ${plural(JOBS_MAX, 'job')}.`)];
      const hasFailed = found.steps.some((step) => isFinal(step.state) && step.state !== 'succeeded');
      return [
        back,
        h('h1', {}, `Workflow ${found.id} `, badge(found.state)),
        h('p', { class: 'note' }, `${progress(found)}, owner ${found.owner}, submitted `, time(found.submitted)),
        missing(response.missing, 'jobs submitted through these nodes are not shown'),
        h('p', { class: 'buttons' }, hasFailed && button('rerunFailed', 'Rerun failed steps'), isFinal(found.state) && button('rerun', 'Rerun all steps')),
        graph(found.steps),
      ];
    },
    acts: { rerunFailed: () => rerun(context, current().steps[0], true), rerun: () => rerun(context, current().steps[0], false) },
  };
}

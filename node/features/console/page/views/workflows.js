// The list of workflows, and a workflow's steps as a graph. A workflow is the set of jobs with the same identifier.

import { rerun } from '../actions.js';
import { link, param } from '../url.js';
import { h } from '../dom.js';
import { plural } from '../format.js';
import { badge, button, gaps, isFinal, table, taskCounts, time } from '../components.js';
import { Filters, firstRow, menuFilter, pager, queryOf, search, textFilter } from '../filters.js';

const PAGE = 100;
const STATES = [['', 'any'], ...['pending', 'running', 'succeeded', 'failed', 'lost', 'cancelled'].map((state) => [state, state])];
const [BOX_WIDTH, BOX_HEIGHT, COLUMN, ROW, MARGIN] = [190, 52, 250, 68, 4];
const NAME_LENGTH_MAX = 22;

const progress = (flow) => `${flow.states.succeeded ?? 0} of ${plural(flow.step_count, 'step')} succeeded`;

function row(flow) {
  const names = flow.names.join(', ');
  return { key: String(flow.id), cells: [
    h('a', { href: link(`workflows/${flow.id}`) }, String(flow.id)), badge(flow.state), progress(flow),
    h('span', { class: 'runs', title: names }, names), flow.owner, time(flow.submitted_unix_s),
  ] };
}

export function workflows(context) {
  const filters = new Filters(context);
  let response = null;

  function results() {
    const { data } = response;
    return [
      gaps(response),
      data.total > 0
        ? table(`${plural(data.total, 'workflow')}, newest first`, ['workflow', 'state', 'progress', 'steps', 'owner', 'submitted'], data.workflows.map(row))
        : h('p', { class: 'card note' }, 'No matching workflows. Submit one with ', h('code', {}, 'fofoca submit --file'), '.'),
      pager(data.total, PAGE),
    ];
  }

  return {
    title: 'Workflows',
    everyMs: 10_000,
    async load(signal) {
      const query = queryOf({ text: param('filter'), owner: param('owner'), state: param('state'), first: firstRow(), count: PAGE });
      response = await search(context.api, `/v1/workflows?${query}`, signal);
    },
    draw() {
      if (!response) return h('p', { class: 'note' }, 'Loading ...');
      return [
        h('h1', {}, 'Workflows'),
        filters.draw(textFilter('Search', 'filter'), context.operator && textFilter('Owner', 'owner'), menuFilter('State', 'state', STATES)),
        response.refusal ?? results(),
      ];
    },
    acts: filters.acts,
  };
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
  let response = null;

  async function rerunSteps(onlyFailed) {
    const [firstStep] = response.data.steps;
    await rerun(context, { ...firstStep, asked: { workflow: response.data.workflow } }, onlyFailed);
  }

  return {
    title: `Workflow ${id}`,
    everyMs: 5000,
    async load(signal) {
      response = await context.api.list(`/v1/workflows/${encodeURIComponent(id)}`, { signal });
    },
    draw() {
      const back = h('p', {}, h('a', { href: '#/workflows' }, '← Workflows'));
      if (!response) return [back, h('p', { class: 'note' }, 'Loading ...')];
      const found = response.data;
      const hasFailed = found.steps.some((step) => isFinal(step.state) && step.state !== 'succeeded');
      return [
        back,
        h('h1', {}, `Workflow ${found.id} `, badge(found.state)),
        h('p', { class: 'note' }, `${progress(found)}, owner ${found.owner}, submitted `, time(found.submitted_unix_s), '. ',
          h('a', { href: link('queue/all', { workflow: found.workflow, owner: found.owner }) }, 'List its jobs')),
        gaps(response),
        h('p', { class: 'buttons' }, hasFailed && button('rerunFailed', 'Rerun failed steps'), isFinal(found.state) && button('rerun', 'Rerun all steps')),
        graph(found.steps),
      ];
    },
    acts: { rerunFailed: () => rerunSteps(true), rerun: () => rerunSteps(false) },
  };
}

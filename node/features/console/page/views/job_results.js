// The results of a sweep or an array: a plot, and one page of a sorted table.

import { change, currentLink, param } from '../url.js';
import { h } from '../dom.js';
import { bytes, counted, duration, plural, timestamp } from '../format.js';
import { badge, button, reason, table } from '../components.js';
import { menuFilter, pager, firstRow } from '../filters.js';
import { loadRows, resultColumns, sortedRows } from '../results.js';
import { scatter } from '../scatter.js';

const PAGE = 20;
const COLUMNS_MAX = 100;
const UNASKED_TASKS_MAX = 10_000; // most arrays without parameters have no results, so a large one is read on request
const PAUSE_FACTOR = 20; // after a slow read, the page pauses this many times as long
const FORMATS = { state: badge, run_s: duration, memory_peak_bytes: bytes, result_error: reason };
const SCALES = [['', 'linear'], ['x', 'logarithmic x'], ['y', 'logarithmic y'], ['xy', 'logarithmic x and y']];

export class JobResults {
  #memos = new Map();

  constructor(context) {
    Object.assign(this, { context, columns: null, error: '', version: '', nextMs: 0, isLoading: false, isWanted: false });
    this.acts = {
      setFilter: (field) => { change({ [field.name]: field.value }); context.redraw(); },
      results: () => { this.isWanted = true; context.reload(); },
    };
  }

  /** Read the results again if tasks have changed their state. This can take long, so the page does not wait for it. */
  async load(job, thisRun, signal) {
    this.taskCount = Object.values(job.counts).reduce((sum, count) => sum + count, 0);
    this.isWanted ||= this.taskCount <= UNASKED_TASKS_MAX || job.tasks.some((task) => task.row) || Boolean(param('sort') || param('y'));
    const version = JSON.stringify([job.counts, job.runs?.length, thisRun]);
    this.isBehind = version !== this.version;
    if (!job.asked.array || !this.isWanted || this.isLoading || !this.isBehind) return;
    if (thisRun !== this.thisRun) Object.assign(this, { thisRun, columns: null, nextMs: 0 });
    if (Date.now() < this.nextMs) return;
    const startedMs = Date.now();
    this.isLoading = true;
    try {
      const rows = await loadRows(this.context.api, job.id, thisRun, signal);
      Object.assign(this, { columns: resultColumns(rows), count: rows.length, version, readMs: startedMs, isBehind: false, error: '' });
      this.#memos.clear();
    } catch (error) {
      this.error = error.message;
    }
    this.isLoading = false;
    this.nextMs = Date.now() + PAUSE_FACTOR * Math.max(0, Date.now() - startedMs - 200);
    if (!signal.aborted) this.context.redraw();
  }

  /** Return `compute()`, which is called again only if the results or `inputs` have changed. */
  #memo(name, inputs, compute) {
    const key = JSON.stringify(inputs);
    if (this.#memos.get(name)?.key !== key) this.#memos.set(name, { key, value: compute() });
    return this.#memos.get(name).value;
  }

  #plot() {
    const { index, parameters, results, usage } = this.columns;
    const numeric = [...results, ...usage].filter((column) => column.isNumber).slice(0, COLUMNS_MAX);
    const choices = { y: numeric, x: [...parameters, index] };
    const [y, x] = Object.entries(choices).map(([name, columns]) => columns.find(({ key }) => key === param(name)) ?? columns[0]);
    const menu = (label, name, chosen) => menuFilter(label, name, choices[name].map((column) => [column.key, column.label]), chosen.key);
    return [
      h('div', { class: 'filters' }, menu('Result (y)', 'y', y), menu('Parameter (x)', 'x', x), menuFilter('Scale', 'log', SCALES)),
      this.#memo('plot', [x.key, y.key, param('log')], () => scatter(x, y, this.count, param('log'), FORMATS[y.key])).cloneNode(true),
    ];
  }

  #table() {
    const { index, parameters, state, results, usage, errors } = this.columns;
    const columns = [index, ...parameters, state, ...results.slice(0, COLUMNS_MAX), ...usage, ...errors];
    const sort = param('sort');
    const by = columns.find(({ key }) => key === sort.replace(/^-/, '')) ?? index;
    const order = this.#memo('order', sort, () => sortedRows(by.values, this.count, sort.startsWith('-')));
    const cell = ({ key, values }, row) => {
      const value = values[row] ?? '';
      if (key === 'index') return h('a', { href: currentLink({ task: value }), 'aria-label': `Output of task ${value}` }, value);
      return value !== '' && FORMATS[key] ? FORMATS[key](value) : String(value).length > 30 ? reason(value) : value;
    };
    const first = firstRow('skip');
    return [
      table(`Results of ${plural(this.count, 'task')}${this.isBehind ? `, as of ${timestamp(this.readMs / 1000)}` : ''}`, columns,
        order.slice(first, first + PAGE).map((row) => ({ key: String(row), cells: columns.map((column) => cell(column, row)) })),
        { by: Object.fromEntries(columns.map(({ key }) => [key, key])), sort, currentLink: (changes) => currentLink({ ...changes, skip: '' }) }),
      results.length > COLUMNS_MAX && h('p', { class: 'note' }, `The table has the first ${COLUMNS_MAX} of ${counted(results.length)} results. For all, use `,
        h('code', {}, 'fofoca job results'), '.'),
      pager(this.count, PAGE, 'skip'),
    ];
  }

  draw(job) {
    if (!job.asked.array) return null;
    if (this.taskCount && !this.isWanted) return h('p', { 'data-key': 'results' }, button('results', 'Show the results'));
    const { parameters = [], results = [], errors = [] } = this.columns ?? {};
    const hasTable = parameters.length + results.length + errors.length > 0;
    const isExpected = this.taskCount > UNASKED_TASKS_MAX || job.tasks.some((task) => task.row);
    return (hasTable || isExpected || this.error) && h('section', { 'aria-label': 'Results', 'data-key': 'results' },
      h('h2', {}, 'Results'),
      this.error && h('p', { class: 'notice' }, `Cannot load the ${hasTable ? 'latest ' : ''}results. ${this.error}`),
      hasTable ? [this.#plot(), this.#table()] : !this.error && h('p', { class: 'note' }, this.columns ? 'No task has reported a result.' : 'Reading the results ...'));
  }
}

// UI components that several views share.

import { link } from './url.js';
import { h } from './dom.js';
import { bytes, cores, timestamp, plural, shellQuoted } from './format.js';

const FINAL = ['succeeded', 'failed', 'cancelled', 'lost'];

export const isFinal = (state) => FINAL.includes(state);

export const badge = (text, state = text) => h('span', { class: `badge state-${state}` }, text);

export const time = (unixS) =>
  unixS ? h('time', { datetime: new Date(unixS * 1000).toISOString() }, timestamp(unixS)) : '';

export const toJob = (id) => (id ? h('a', { href: link(`jobs/${id}`) }, String(id)) : '');

export const toNode = (name) => name && h('a', { href: link(`cluster/${encodeURIComponent(name)}`) }, name);

/** Link to the hourly usage of a `subject`, which has a site, a user or a node. */
export const toHours = (text, subject) => h('a', { href: link('hours', subject), title: 'Show the hourly usage' }, text);

export const whyLink = (id, pending) => h('a', { class: 'why-link', href: link(`jobs/${id}`, { why: 1 }) }, pending ? 'Why is this pending?' : 'Why this node?');

export const reason = (text) => (text ? h('span', { class: 'why' }, text) : '');

export const taskCounts = (counts) => Object.entries(counts).map(([state, count]) => `${count.toLocaleString('en')} ${state}`).join(', ');

/** Build a button for the view's handler `act`. */
export const button = (act, text, { value, critical } = {}) => h('button', { 'data-act': act, 'data-key': act, value, class: critical ? 'critical' : null }, text);

/** Show a command with shell quoting and a copy button. */
export const command = (words) => h('span', { class: 'command' }, h('code', {}, shellQuoted(words)), button('copy', 'Copy'));

/** Show an object's values as a definition list, without the empty ones. */
export const definitions = (values) => h('dl', {}, Object.entries(values).filter(([, value]) => value).map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)]));

/** Show a job's most recent failure with its last output lines. */
export function failureCard(failure) {
  if (!failure) return null;
  const when = failure.unix_s ? [' ended ', time(failure.unix_s)] : ' ended';
  return h('section', { class: 'card critical', 'aria-label': 'Last failure', 'data-key': 'failure' },
    h('p', {}, h('b', { class: 'bad' }, failure.reason), `: attempt ${failure.attempt} of task ${failure.task} on `, toNode(failure.node), when),
    failure.last_lines && h('pre', {}, failure.last_lines));
}

export const imageAndCommand = ({ asked = {} }) => [asked.image, shellQuoted(asked.command ?? [])].filter(Boolean).join(': ');

/** Describe the resources that each task of a job requests. */
export function requested({ asked = {} }) {
  const more = Object.entries(asked.extra ?? {}).map(([name, count]) => `${count} ${name}`);
  return asked.cpu_milli ? [`${cores(asked.cpu_milli)} CPU`, bytes(asked.memory_bytes ?? 0), ...more].join(', ') : '';
}

/**
 * Build a table that scrolls horizontally, and becomes a list of cards on a narrow screen.
 *
 * `columns` lists the column names. A leading # marks a numeric column. "key|label" displays a label that differs from
 * the sort key in the URL. A column that a user has named is `{ key, label, isNumber }`. `order` has `by` (see `sorted`),
 * the current `sort`, and `currentLink`, which builds the header links.
 */
export function table(caption, columns, rows, order = { by: {} }) {
  const number = columns.map((column) => column.isNumber ?? column.startsWith('#'));
  const keys = columns.map((column) => column.key ?? column.replace('#', '').split('|')[0]);
  const labels = columns.map((column) => column.label ?? column.replace('#', '').split('|').at(-1));
  const cell = (content, index) => h('td', { class: number[index] ? 'number' : null, 'data-label': labels[index] }, content);
  const head = (name, index) => {
    const now = { [name]: 'ascending', [`-${name}`]: 'descending' }[order.sort];
    const next = { undefined: number[index] ? `-${name}` : name, ascending: `-${name}`, descending: name }[now];
    return h('th', { scope: 'col', class: number[index] ? 'number' : null, 'aria-sort': now },
      Object.hasOwn(order.by, name) ? h('a', { href: order.currentLink({ sort: next }) }, labels[index], { ascending: ' ↑', descending: ' ↓' }[now]) : labels[index]);
  };
  return h('div', { class: 'wide', tabindex: 0, role: 'region', 'aria-label': caption },
    h('table', { class: 'cards' },
      h('caption', {}, caption),
      h('thead', {}, h('tr', {}, keys.map(head))),
      h('tbody', {}, rows.map(({ key, cells }) => h('tr', { 'data-key': key }, cells.map(cell))))));
}

/** Sort items by the key in `sort`: "CPU" ascends and "-CPU" descends. `by` maps each key to a function. */
export function sorted(items, sort, by) {
  const name = sort.replace(/^-/, '');
  if (!Object.hasOwn(by, name)) return items;
  const compare = (a, b) => (typeof a === 'number' ? a - b : String(a).localeCompare(String(b), 'en', { numeric: true }));
  const sign = sort.startsWith('-') ? -1 : 1;
  return items.toSorted((a, b) => sign * compare(by[name](a), by[name](b)));
}

/** Show a table of events, newest first. */
export function events(found) {
  if (!found.length) return h('p', { class: 'note' }, 'No recent events.');
  return table(plural(found.length, 'event'), ['time', 'event', '#job', 'message'], found.toReversed().map((event) => ({ key: event.id, cells: [
    time(event.unix_s), event.kind, toJob(event.job), reason(event.text),
  ] })));
}

/** Show the notice `incomplete` if the field `complete` of a response about jobs is false. */
export function gaps(response, incomplete = 'The archive is still being indexed, so older jobs may be missing.') {
  return response.data.complete === false && h('p', { class: 'notice' }, incomplete);
}

/** Show a text on one line, shortened if necessary, with a tooltip. */
export const oneLine = (text, title = text) => text && h('span', { class: 'one-line', title }, text);

/** Build the filter field. The / key focuses it. */
export function filterField(value, label) {
  return h('label', {}, `${label} `,
    h('input', { id: 'filter', type: 'search', value, 'data-act': 'filter', 'data-on': 'input', autocomplete: 'off' }));
}

export function choice(label, act, options, chosen) {
  return h('label', {}, `${label} `,
    h('select', { 'data-act': act, 'data-on': 'change' },
      Object.entries(options).map(([value, text]) => h('option', { value, selected: value === chosen }, text))));
}

/** Build a "Show more" button if the list is truncated. */
export function more(shown, total, noun) {
  if (shown >= total) return null;
  return h('p', {}, h('button', { 'data-act': 'more' }, `Show more (${plural(total - shown, noun)} left)`));
}

/** Draw a bar with a filled part, an outlined part and an optional mark. Each is a fraction of the bar's length. */
export function bar(label, filled, outlined, mark) {
  const length = (share) => String(Math.min(100, Math.max(0, share * 100)).toFixed(1));
  return h('svg:svg', { class: 'bar', viewBox: '0 0 100 8', preserveAspectRatio: 'none', role: 'img', 'aria-label': label },
    h('svg:rect', { class: 'bar-back', width: 100, height: 8 }),
    h('svg:rect', { class: 'bar-outlined', width: length(outlined), height: 8 }),
    h('svg:rect', { class: 'bar-filled', width: length(filled), height: 8 }),
    mark !== null && h('svg:rect', { class: 'bar-mark', x: length(mark - 0.006), width: 1.2, height: 8 }));
}

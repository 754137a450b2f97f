// UI components that several views share.

import { h } from './dom.js';
import { bytes, cores, timestamp, plural } from './format.js';

const FINAL = ['succeeded', 'failed', 'cancelled', 'lost'];

export const isFinal = (state) => FINAL.includes(state);

export const badge = (text, state = text) => h('span', { class: `badge state-${state}` }, text);

export const time = (unixS) =>
  unixS ? h('time', { datetime: new Date(unixS * 1000).toISOString() }, timestamp(unixS)) : '';

/** Show a job's name above its image and command. Home nodes of the first release report neither. */
export function named(job) {
  const runs = imageAndCommand(job);
  return [job.name, runs && h('small', { class: 'runs', title: runs }, runs)];
}

export const imageAndCommand = ({ asked = {} }) => [asked.image, asked.command?.join(' ')].filter(Boolean).join(': ');

/** Describe the resources that each task of a job requests. */
export function requested({ asked = {} }) {
  const more = Object.entries(asked.extra ?? {}).map(([name, count]) => `${count} ${name}`);
  return asked.cpu_milli ? [`${cores(asked.cpu_milli)} CPU`, bytes(asked.memory_bytes ?? 0), ...more].join(', ') : '';
}

/**
 * Build a table that scrolls horizontally, and becomes a list of cards on a narrow screen.
 *
 * `columns` lists the column names. A leading # marks a numeric column. "key|label" displays a label that differs from
 * the sort key in the URL. `order` has `by` (see `sorted`), the current `sort`, and `currentLink`, which builds the header
 * links.
 */
export function table(caption, columns, rows, order = { by: {} }) {
  const number = columns.map((name) => name.startsWith('#'));
  const keys = columns.map((name) => name.replace('#', '').split('|')[0]);
  const labels = columns.map((name) => name.replace('#', '').split('|').at(-1));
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
    time(event.unix_s), event.kind, event.job ? h('a', { href: `#/jobs/${event.job}` }, String(event.job)) : '', h('span', { class: 'why' }, event.text),
  ] })));
}

/** Show a warning if any nodes did not respond. */
export function missing(names, what) {
  if (!names.length) return null;
  return h('p', { class: 'note bad' }, `No response from ${names.join(', ')}: ${what}.`);
}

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

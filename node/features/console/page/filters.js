// The filter and paging controls of the lists that the server searches. Their values are stored in the URL.

import { param, change, currentLink } from './url.js';
import { h } from './dom.js';
import { counted } from './format.js';

const TYPING_PAUSE_MS = 250;
let instances = 0;

/** Return a query string without the empty values. */
export const queryOf = (values) => String(new URLSearchParams(Object.entries(values).filter(([, value]) => value)));

/** Return the timestamp of some seconds ago, rounded down to a minute so that consoles can share the server's work. */
export const minuteBefore = (seconds) => Math.max(0, Math.floor((Date.now() / 1000 - seconds) / 60) * 60);

/** Return the number of rows before the current page. */
export const firstRow = (name = 'first') => Math.max(0, parseInt(param(name), 10) || 0);

/** The controls of one view, which must add `acts` to its own. */
export class Filters {
  constructor(context) {
    instances += 1;
    this.key = `filters ${instances}`; // a link to other filters must replace the text that the user has typed
    this.acts = {
      setFilter: (field) => {
        // A shared link must select the same period in every time zone.
        const value = field.type === 'datetime-local' && field.value ? new Date(field.value).toJSON() : field.value.trim();
        change({ [field.name]: value, first: '', ...(field.name === 'within' && { from: '', to: '' }) });
        clearTimeout(this.timer);
        this.timer = setTimeout(context.reload, field.tagName === 'INPUT' ? TYPING_PAUSE_MS : 0);
      },
    };
  }

  draw(...controls) {
    return h('div', { class: 'filters', role: 'search', 'data-key': this.key }, controls);
  }
}

/** "2026-03-01T12:00:00.000Z" -> "2026-03-01T13:00" in the browser's time zone, or "" if the text is invalid */
function localTime(text) {
  const at = new Date(text);
  return new Date(at - at.getTimezoneOffset() * 60_000).toJSON()?.replace(/:[\d.]+Z$/, '') ?? '';
}

/** Link to the job list as the user has left it. */
export const backToJobs = (context) => h('p', {}, h('a', { href: context.cached('job list', {}).href ?? '#/queue' }, '← Jobs'));

/** Build a text field for a URL parameter. The / key focuses the one named "filter". */
export function textFilter(label, name, type = 'search') {
  const value = type === 'datetime-local' ? localTime(param(name)) : param(name);
  return h('label', { 'data-key': name }, label,
    h('input', { id: name === 'filter' && name, name, type, value, 'data-act': 'setFilter', 'data-on': 'input', autocomplete: 'off' }));
}

/** Build a menu for a URL parameter. `options` is a list of [value, text]. Any other value in the URL is added. */
export function menuFilter(label, name, options, otherwise = '') {
  const chosen = param(name, otherwise);
  const all = options.some(([value]) => value === chosen) ? options : [...options, [chosen, chosen]];
  return h('label', { 'data-key': name }, label,
    h('select', { name, 'data-act': 'setFilter', 'data-on': 'change' },
      all.map(([value, text]) => h('option', { value, selected: value === chosen, 'data-key': `=${value}` }, text))));
}

export function partitionFilter(names) {
  if (!names.length && !param('partition')) return null;
  return menuFilter('Partition', 'partition', [['', 'all'], ...names.map((name) => [name, name])]);
}

export async function loadPartitionNames(api, signal) {
  const { data } = await api.get('/v1/settings', { signal });
  return data.filter((setting) => setting.kind === 'partition').map((setting) => setting.name);
}

/** Resolve to the response, or to `{ refusal }` if a filter is invalid. The user needs the controls to correct it. */
export async function search(api, path, signal) {
  try {
    return await api.list(path, { signal });
  } catch (error) {
    if (![400, 422].includes(error.status)) throw error;
    return { refusal: h('p', { class: 'bad', role: 'alert' }, error.message) };
  }
}

/** Show the links to the other pages of a list with `total` rows. `name` is the URL parameter. */
export function pager(total, pageSize, name = 'first') {
  const first = firstRow(name);
  if (!first && total <= pageSize) return null;
  const lastFirst = Math.max(0, Math.ceil(total / pageSize) - 1) * pageSize;
  const toPage = (text, row) => h('a', { href: currentLink({ [name]: row || '' }), 'data-key': text }, text);
  return h('nav', { class: 'pager', 'aria-label': 'Pages' },
    first < total && h('span', { class: 'note' }, `${counted(first + 1)} to ${counted(Math.min(total, first + pageSize))} of ${counted(total)}`),
    first > 0 && [toPage('First', 0), toPage('Previous', Math.min(lastFirst, Math.max(0, first - pageSize)))],
    first + pageSize < total && [toPage('Next', first + pageSize), toPage('Last', lastFirst)]);
}

// Builds a page that shows one API list as a filterable table, with actions for each row.

import { param, change, currentLink } from './url.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { button, filterField, more, table } from './components.js';

const SHOWN_STEP = 200;

/**
 * Return a view. `list` has these members:
 *   title, noun   the page title, and the name of one item
 *   about, empty  a description of the page, and the hint for an empty list
 *   fetch(signal) resolves to `{ data }`
 *   key(item)     a unique string, which the filter also searches
 *   columns, cells(item)
 *   unhealthy(item)  optional: selects the items for `?is=unhealthy`
 *   actions       optional: `{ label, when(item), run(item), critical }` by name
 */
export function listView(context, list) {
  const actions = Object.entries(context.mayChange ? list.actions ?? {} : {});
  let response = null;
  let shown = SHOWN_STEP;
  const shownTexts = new WeakMap();

  /** Return the text of an item's cells, which has states that no field of the item has. */
  function shownText(item) {
    if (!shownTexts.has(item)) shownTexts.set(item, h('div', {}, list.cells(item).map((cell) => [cell, ' '])).textContent.toLowerCase());
    return shownTexts.get(item);
  }

  function row(item) {
    const buttons = actions.filter(([, action]) => action.when?.(item) ?? true)
      .map(([name, action]) => button(name, action.label, { value: list.key(item), critical: action.critical }));
    return { key: list.key(item), cells: [...list.cells(item), ...(actions.length ? [h('span', { class: 'buttons' }, buttons)] : [])] };
  }

  function draw() {
    if (!response) return h('p', { class: 'note' }, 'Loading ...');
    const word = param('filter').toLowerCase();
    const onlyUnhealthy = list.unhealthy && param('is') === 'unhealthy';
    const text = (item) => [list.key(item), ...Object.values(item).flat().filter((value) => typeof value === 'string')].join(' ');
    const matches = (item) => text(item).toLowerCase().includes(word) || shownText(item).includes(word);
    const found = response.data.filter((item) => (!onlyUnhealthy || list.unhealthy(item)) && matches(item));
    return [
      h('h1', {}, list.title),
      h('p', { class: 'note' }, list.about),
      h('div', { class: 'controls' }, filterField(param('filter'), 'Filter'),
        onlyUnhealthy && h('a', { href: currentLink({ is: '' }) }, `Showing unhealthy ${list.noun}s: show all`)),
      found.length > 0
        ? table(plural(found.length, list.noun), [...list.columns, ...(actions.length ? ['actions'] : [])], found.slice(0, shown).map(row))
        : h('p', { class: 'card note' }, response.data.length ? `No matching ${list.noun}s.` : [`There are no ${list.noun}s. `, list.empty]),
      more(Math.min(shown, found.length), found.length, list.noun),
    ];
  }

  return {
    title: list.title,
    everyMs: 5000,
    async load(signal) { response = await list.fetch(signal); },
    draw,
    acts: {
      ...Object.fromEntries(actions.map(([name, { run }]) => [name, ({ value }) => run(response.data.find((item) => list.key(item) === value))])),
      filter(field) { change({ filter: field.value }); context.redraw(); },
      more() { shown += SHOWN_STEP; context.redraw(); },
    },
  };
}

export const ownedKey = ({ owner, name }) => `${owner}/${name}`;

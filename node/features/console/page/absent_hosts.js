// States what the current view's responses omit: the data of silent nodes and sleeping hosts, and parts of the history.
//
// The API client records every response here, and main.js draws the notices above every view.

import { h } from './dom.js';

const NAMED_MAX = 12;
const REPEAT_MS = 75_000; // views repeat their requests more often than this

function listed(names) {
  const others = names.length - NAMED_MAX;
  return others > 0 ? h('span', { title: names.join(', ') }, `${names.slice(0, NAMED_MAX).join(', ')} and ${others} more`) : names.join(', ');
}

export class AbsentHosts {
  #responses = new Map();

  /** Record a response's headers. They replace those of an earlier request that differs only in its parameters' values. */
  record(path, headers) {
    const names = (header) => (headers.get(header) ?? '').split(',');
    this.#responses.set(path.replace(/=[^&]*/g, ''), {
      atMs: Date.now(), silent: names('x-fofoca-missing'), asleep: names('x-fofoca-asleep'), history: headers.get('x-fofoca-history'),
    });
  }

  /** Forget the responses from before a time. By default, these are the ones that the view no longer requests. */
  forget(beforeMs = Date.now() - REPEAT_MS) {
    for (const [key, { atMs }] of this.#responses) if (atMs < beforeMs) this.#responses.delete(key);
  }

  draw() {
    const all = (field) => [...new Set([...this.#responses.values()].flatMap((response) => response[field]))].filter(Boolean).sort();
    const [silent, asleep] = [all('silent'), all('asleep')];
    return h('div', { id: 'absent', 'data-key': 'absent', role: 'status' },
      silent.length > 0 && h('p', { class: 'notice critical' }, h('b', {}, 'No response from ', listed(silent), '. '), 'This page may be incomplete.'),
      asleep.length > 0 && h('p', { class: 'notice' }, h('b', {}, 'Asleep: ', listed(asleep), '. '),
        'This page omits the data on sleeping hosts. An operator can run ', h('code', {}, `fofoca node wake ${asleep.length > 1 ? 'NODE' : asleep[0]}`), '.'),
      all('history').map((note) => h('p', { class: 'notice' }, note)));
  }
}

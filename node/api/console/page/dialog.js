// The confirmation dialog that is shown before any change.

import { h, render } from './dom.js';

/** Show the dialog, and resolve to true if the user confirms. Escape declines. */
export function confirm(question, detail, yes) {
  const dialog = document.getElementById('dialog');
  render(
    dialog,
    h('form', { method: 'dialog' },
      h('h2', { id: 'question' }, question),
      h('p', {}, detail),
      h('p', { class: 'buttons' },
        h('button', { value: '', autofocus: true }, 'No'),
        h('button', { value: 'yes', class: 'critical' }, yes))),
  );
  dialog.showModal();
  // The `close` event is not used because it fires a frame later, when the next dialog may already be open.
  return new Promise((resolve) => {
    dialog.onsubmit = (event) => resolve(event.submitter.value === 'yes');
    dialog.oncancel = () => resolve(false);
  });
}

// The confirmation dialog that is shown before any change.

import { h } from './dom.js';

/**
 * Show the dialog. Resolve to the values of its fields if the user confirms, and to null otherwise. Escape declines.
 *
 * `name` marks a destructive action, which the user confirms by typing that name. `fields` are additional form elements.
 */
export function confirm({ question, detail, yes, name, fields }) {
  const dialog = document.getElementById('dialog');
  const accept = h('button', { value: 'yes', class: name ? 'critical' : 'primary', disabled: Boolean(name) }, yes);
  const decline = h('button', { type: 'button', autofocus: !name && !fields }, 'Back');
  const typed = name && h('input', { id: 'confirm-name', autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' });
  const form = h('form', { method: 'dialog', class: 'form' },
    h('h2', { id: 'question' }, question),
    h('p', {}, detail),
    fields,
    typed && h('label', {}, h('span', {}, 'Type ', h('b', {}, name), ' to confirm'), typed),
    h('p', { class: 'buttons' }, decline, accept));
  if (typed) typed.oninput = () => { accept.disabled = typed.value.trim() !== name; };
  dialog.replaceChildren(form);
  dialog.showModal();
  // The `close` event is not used because it fires a frame later, when the next dialog may already be open.
  return new Promise((resolve) => {
    form.onsubmit = () => resolve(Object.fromEntries(new FormData(form)));
    dialog.oncancel = () => resolve(null);
    decline.onclick = () => { dialog.close(); resolve(null); };
  });
}

/** Decline the open dialog, if there is one. */
export function dismissDialog() {
  const dialog = document.getElementById('dialog');
  if (!dialog.open) return;
  dialog.close();
  dialog.oncancel();
}

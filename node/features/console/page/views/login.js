// The login form. It accepts a token from `fofoca token create`.

import { h } from '../dom.js';

export function login(context, refused) {
  let message = refused;
  return {
    title: 'Log in',
    draw: () =>
      h('form', { class: 'login', 'data-act': 'logIn', 'data-on': 'submit' },
        h('h1', {}, 'Log in'),
        h('label', { for: 'token' }, 'Token'),
        h('input', { id: 'token', type: 'password', autocomplete: 'off', required: true, autofocus: true, spellcheck: 'false' }),
        h('p', { class: 'note' }, 'If you have an account on a node, run ', h('code', {}, 'fofoca console'), ' there for a login link.'),
        h('p', { class: 'note' }, 'An administrator can create a token with ',
          h('code', {}, 'fofoca token create NAME --role user'),
          '. The browser stores the token until you close this tab.'),
        message && h('p', { class: 'bad', role: 'alert' }, message),
        h('p', { class: 'buttons' }, h('button', {}, 'Log in'))),
    acts: {
      async logIn() {
        const field = document.getElementById('token');
        try {
          await context.logIn(field.value.trim());
        } catch (error) {
          message = error.message;
          context.redraw();
          field.select();
        }
      },
    },
  };
}

// Reads login links. Those of `fofoca console` have a single-use code, and those of a lab have a token.

import { Api } from './api.js';
import { confirm } from './dialog.js';

export const TOKEN = 'fofoca.token'; // the key in the session storage
const PREFIX = '#code=';

/**
 * Store the token from a `fofoca lab console` link, and remove it from the URL. Return true if there was a token. This
 * works only on a loopback address, because elsewhere a crafted link could log a user in to another account.
 */
export function takeLoginToken() {
  const [name, token] = location.hash.split('=');
  if (name !== '#login' || !token || !location.hostname.startsWith('127.')) return false;
  sessionStorage.setItem(TOKEN, token);
  history.replaceState(null, '', '#/cluster');
  return true;
}

export const hasLoginCode = () => location.hash.startsWith(PREFIX);

/** Remove the code from the URL. Resolve to its token, or to null if the user declines. Throws ApiError. */
export async function redeemLoginCode() {
  const code = location.hash.slice(PREFIX.length);
  history.replaceState(null, '', '#/cluster');
  const { token, user } = await new Api(null).send('POST', '/console/session', { code });
  // Anyone can send a link to their own account, and then read what the recipient submits there.
  const accepted = await confirm({ question: `Log in as ${user}?`, detail: 'Continue only if you created this link yourself.', yes: 'Log in' });
  return accepted && token;
}

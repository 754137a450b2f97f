// The application shell: login, routing and event dispatch.
//
// A view is a function that takes the context and the path arguments, and returns an object with these members:
//   title         the page title
//   load(signal)  fetches data from the API
//   draw()        returns the elements to display
//   acts          event handlers, by the name in `data-act`
//   everyMs       optional: the polling interval
//   same          optional: the scroll position is preserved between views with the same value
//   changed()     optional: called instead of opening the view again if only the URL's parameters have changed
//   stop()        optional: called when the view is closed
//
// The URL fragment holds the view and its filters (url.js), and no secrets.

import { link, read } from './url.js';
import { Api, ApiError } from './api.js';
import { copyCode } from './actions.js';
import { dismissDialog } from './dialog.js';
import { h, render } from './dom.js';
import { duration } from './format.js';
import { Freshness } from './freshness.js';
import { Refresh } from './refresh.js';
import { Tabs } from './tabs.js';
import { TOKEN, hasLoginCode, redeemLoginCode, takeLoginToken } from './login_link.js';
import { OtherNodes } from './other_nodes.js';
import { PAGES, SECTIONS } from './routes.js';
import { login } from './views/login.js';

const REFUSED = [400, 403, 404, 422];
const main = document.getElementById('main');

takeLoginToken();
let api = new Api(sessionStorage.getItem(TOKEN));
let me = null;
let view = null;
let viewPath = '';
let refresh = null;
let cache = new Map();
let errorShown = false;
let hasData = false; // whether the current view has been drawn since its first loading message
const otherNodes = new OtherNodes(document.getElementById('elsewhere'));
const fresh = new Freshness(document.getElementById('fresh'), (text) => { errorShown = true; showStatus(text, true); otherNodes.offer(); });
const tabs = new Tabs(() => api.token, () => api.token && showLogin(''));

function startWith(token) {
  sessionStorage.setItem(TOKEN, token);
  api = new Api(token);
  start();
}

/** Log in with a link from `fofoca console`. If that fails, an existing session continues. */
async function startWithCode() {
  try {
    const token = await redeemLoginCode();
    if (!token) return start();
    clearSession();
    return startWith(token);
  } catch (error) {
    await start();
    return showStatus(error.message, true);
  }
}

/** Identify the user, then show the view that the URL selects. */
async function start() {
  try {
    me = (await api.get('/v1/version')).data;
  } catch (error) {
    me = null;
    if (error instanceof ApiError && [401, 403].includes(error.status)) {
      const borrowed = api.token ? null : await tabs.borrow((late) => api.token || startWith(late));
      if (borrowed) return void startWith(borrowed);
      const refused = api.token ? error.message : '';
      clearSession();
      show(login(context, refused));
    } else {
      showStatus(`${error.message}. Retrying.`, true);
      setTimeout(start, 3000);
    }
    return;
  }
  route();
}

function clearSession() {
  sessionStorage.removeItem(TOKEN);
  api = new Api(null);
  me = null;
  // The next user of this tab must not see the previous user's data.
  cache = new Map();
  render(main);
}

const context = {
  get api() { return api; },
  get me() { return me; },
  get operator() { return ['operator', 'admin'].includes(me?.role); },
  get mayChange() { return me?.role !== 'door'; },
  showStatus,
  redraw,
  reload: () => refresh?.now(),
  /** Return a view's cached state, which survives while other views are shown. */
  cached(name, first) {
    if (!cache.has(name)) cache.set(name, first);
    return cache.get(name);
  },
  /** Log in with a token. If the node accepts the token, it is stored for this tab only. */
  async logIn(token) {
    const tried = new Api(token);
    me = (await tried.get('/v1/version')).data;
    api = tried;
    sessionStorage.setItem(TOKEN, token);
    route();
  },
  /** Fetch all nodes. */
  async nodes(signal) {
    const { data } = await api.get('/v1/nodes', { signal });
    otherNodes.remember(data, me?.node);
    return data;
  },
  /** Open another view and show a message there. */
  go(href, message) {
    history.pushState(null, '', href);
    route();
    showStatus(message);
  },
};

function route() {
  if (me === null) return;
  showStatus('');
  if (!otherNodes.self) context.nodes().catch(() => {}); // without the list, no other node is offered
  const [name, ...args] = read().path;
  if (view?.changed && viewPath === String(read().path)) return void view.changed();
  viewPath = String(read().path);
  const page = Object.hasOwn(PAGES, name) && PAGES[name];
  if (page) show(args[0] && page.item ? page.item(context, ...args) : page.list(context), page.parent ?? name);
  else location.replace('#/cluster');
}

function show(next, name = '') {
  refresh?.stop();
  refresh = null;
  view?.stop?.();
  const again = view?.same !== undefined && view.same === next.same;
  view = next;
  api.absent.forget(Infinity);
  document.title = `${next.title} - Fofoca`;
  drawFrame(name);
  if (!again) window.scrollTo(0, 0);
  redraw();
  hasData = false;
  fresh.begin();
  if (next.load) refresh = new Refresh(api, next, { fresh, loaded: onLoaded, failed });
}

function drawFrame(current) {
  const entry = (name, label, currentKind) => h('a', { href: `#/${name}`, 'aria-current': currentKind, 'data-key': name }, label);
  const siblings = Object.values(SECTIONS).find((pages) => pages.includes(current)) ?? [];
  render(document.getElementById('nav'), me && Object.entries(SECTIONS).map(([label, pages]) => entry(pages[0], label, pages === siblings && 'true')));
  render(document.getElementById('pages'), siblings.length > 1 && siblings.map((name) => entry(name, PAGES[name].label, name === current && 'page')));
  render(
    document.getElementById('who'),
    me && h('span', {}, `${me.user} (${me.role}) on ${me.node}, cluster ${me.cluster}`),
    me && api.token && h('button', { 'data-act': 'logOut' }, 'Log out'),
  );
}

function redraw() {
  hasData = true;
  render(main, api.absent.draw(), view.draw());
}

function onLoaded() {
  if (errorShown) showStatus('');
  errorShown = false;
  otherNodes.hide();
  redraw();
}

function failed(error, retryMs) {
  if (error instanceof ApiError && error.status === 401) {
    showLogin(error.message);
    return;
  }
  if (REFUSED.includes(error.status) || (error.status && !hasData)) fresh.onRefusal();
  if (error.status && !hasData) {
    render(main, [h('h1', {}, view.title), h('p', { role: 'alert' }, error.message)]);
    return;
  }
  errorShown = true;
  if (error.status === 0) otherNodes.offer();
  showStatus(`${error.message.replace(/\.$/, '')}. Retrying in ${duration(Math.ceil(retryMs / 1000))}. The data may be out of date.`, true);
}

function showLogin(reason) {
  dismissDialog();
  clearSession();
  showStatus('');
  otherNodes.hide();
  show(login(context, reason));
}

function showStatus(text, bad = false) {
  const status = document.getElementById('status');
  status.textContent = text;
  status.className = bad ? 'bad' : '';
}

const common = {
  copy: (button) => copyCode(context, button),
  openJob: (element) => context.go(link(`jobs/${element.dataset.job}`), ''),
  logOut() {
    showLogin('');
    tabs.broadcastLogout();
  },
};

function act(event) {
  const element = event.target.closest('[data-act]');
  if (!element || (element.dataset.on ?? 'click') !== event.type) return;
  if (event.type === 'submit') event.preventDefault();
  (common[element.dataset.act] ?? view.acts[element.dataset.act])?.(element);
}

for (const type of ['click', 'input', 'change', 'submit']) document.addEventListener(type, act);
document.querySelector('.skip').addEventListener('click', (event) => {
  event.preventDefault(); // the link's fragment would replace the view
  main.focus();
});
document.addEventListener('keydown', (event) => {
  const typing = event.target.closest('input, select, textarea, dialog');
  const filter = document.getElementById('filter');
  if (event.key === '/' && !typing && filter) {
    event.preventDefault();
    filter.focus();
  }
});
window.addEventListener('hashchange', () => {
  dismissDialog(); // its action belongs to the previous view
  if (hasLoginCode()) return startWithCode();
  if (!takeLoginToken()) return route();
  api = new Api(sessionStorage.getItem(TOKEN));
  return start();
});
if (hasLoginCode()) startWithCode();
else start();

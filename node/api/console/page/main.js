// The application shell: login, routing and event dispatch.
//
// A view is a function that takes the context and the path arguments, and returns an object with these members:
//   title         the page title
//   load(signal)  fetches data from the API
//   draw()        returns the elements to display
//   acts          event handlers, by the name in `data-act`
//   events        optional: the filter for GET /v1/events that selects the events that trigger a reload
//   everyMs       optional: the polling interval when no event stream is connected
//   same          optional: the scroll position is preserved between views with the same value
//   stop()        optional: called when the view is closed
//
// The URL fragment holds the view and its filters (url.js), and no secrets.

import { read } from './url.js';
import { Api, ApiError } from './api.js';
import { confirm } from './dialog.js';
import { h, render } from './dom.js';
import { duration } from './format.js';
import { Freshness } from './freshness.js';
import { EventStream } from './event_stream.js';
import { MIN_INTERVAL_MS, Poll } from './poll.js';
import { Tabs } from './tabs.js';
import { cluster } from './views/cluster.js';
import { images } from './views/images.js';
import { job } from './views/job.js';
import { login } from './views/login.js';
import { node } from './views/node.js';
import { queue } from './views/queue.js';
import { usage } from './views/usage.js';

const TOKEN = 'fofoca.token';
const IDLE_INTERVAL_MS = 15_000; // the polling interval while the event stream is connected
const VIEWS = { cluster, queue, images, usage };
const NAMES = { cluster: 'Cluster', queue: 'Queue', images: 'Images', usage: 'Usage' };
const main = document.getElementById('main');

takeLoginToken();
let api = new Api(sessionStorage.getItem(TOKEN));
let me = null;
let view = null;
let poll = null;
let eventStream = null;
let cache = new Map();
let errorShown = false;
const fresh = new Freshness(document.getElementById('fresh'), (text) => { errorShown = true; showStatus(text, true); });
const tabs = new Tabs(() => api.token, () => api.token && showLogin(''));

function startWith(token) {
  sessionStorage.setItem(TOKEN, token);
  api = new Api(token);
  start();
}

/** Identify the user, then show the view that the URL selects. */
async function start() {
  try {
    me = (await api.get('/v1/version')).data;
  } catch (error) {
    me = null;
    if (error instanceof ApiError && [401, 403].includes(error.status)) {
      const borrowed = api.token ? null : await tabs.borrow((late) => api.token || startWith(late));
      if (borrowed) {
        startWith(borrowed);
        return;
      }
      const refused = api.token ? error.message : '';
      clearSession();
      show(login(context, refused));
    } else {
      showStatus(`${error.message}. Retrying.`, true);
      setTimeout(start, 3000);
    }
    return;
  }
  showStatus('');
  route();
}

/**
 * Store the token from a `fofoca lab console` link, and remove it from the URL. Return true if there was a token. This
 * works only on a loopback address, because elsewhere a crafted link could log a user in to another account.
 */
function takeLoginToken() {
  const [name, token] = location.hash.split('=');
  if (name !== '#login' || !token || !location.hostname.startsWith('127.')) return false;
  sessionStorage.setItem(TOKEN, token);
  history.replaceState(null, '', '#/cluster');
  return true;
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
  showStatus,
  redraw,
  confirm,
  reload: () => poll?.now(),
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
  /** Request confirmation, send the request, and show the result. */
  async confirmAndSend(question, detail, yes, method, path) {
    if (!(await confirm(question, detail, yes))) return;
    try {
      await api.send(method, path);
      showStatus(`${yes}: request accepted.`);
    } catch (error) {
      showStatus(error.message, true);
    }
    poll?.now();
  },
};

function route() {
  if (me === null) return;
  const [name, ...args] = read().path;
  if (name === 'jobs' && args[0]) show(job(context, args[0]), 'queue');
  else if (name === 'cluster' && args[0]) show(node(context, args[0]), 'cluster');
  else if (Object.hasOwn(VIEWS, name)) show(VIEWS[name](context, ...args), name);
  else location.replace('#/cluster');
}

function show(next, name = '') {
  poll?.stop();
  eventStream?.stop();
  poll = eventStream = null;
  view?.stop?.();
  const again = view?.same !== undefined && view.same === next.same;
  view = next;
  document.title = `${next.title} - Fofoca`;
  drawFrame(name);
  if (!again) window.scrollTo(0, 0);
  redraw();
  fresh.begin();
  if (next.load) {
    const pace = () => (eventStream?.connected ? IDLE_INTERVAL_MS : next.everyMs ?? MIN_INTERVAL_MS);
    poll = new Poll(async (signal) => {
      fresh.onRequest();
      await next.load(signal);
      if (view !== next) return;
      onLoaded();
      fresh.onResponse();
    }, failed, pace);
    poll.now();
    if (next.events !== undefined) eventStream = new EventStream(api, next.events, () => poll?.soon());
  }
}

function drawFrame(current) {
  const link = (name) =>
    h('a', { href: `#/${name}`, 'aria-current': name === current ? 'page' : null, 'data-key': name }, NAMES[name]);
  render(document.getElementById('nav'), me && Object.keys(NAMES).map(link));
  render(
    document.getElementById('who'),
    me && h('span', {}, `${me.user} (${me.role}) on ${me.node}, cluster ${me.cluster}`),
    me && api.token && h('button', { 'data-act': 'logOut' }, 'Log out'),
  );
}

function redraw() {
  render(main, view.draw());
}

function onLoaded() {
  if (errorShown) showStatus('');
  errorShown = false;
  redraw();
}

function failed(error, retryMs) {
  if (error instanceof ApiError && error.status === 401) {
    showLogin(error.message);
    return;
  }
  errorShown = true;
  showStatus(`${error.message}. Retrying in ${duration(Math.ceil(retryMs / 1000))}. The data may be out of date.`, true);
}

function showLogin(reason) {
  clearSession();
  show(login(context, reason));
}

function showStatus(text, bad = false) {
  const status = document.getElementById('status');
  status.textContent = text;
  status.className = bad ? 'bad' : '';
}

const common = {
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
document.addEventListener('keydown', (event) => {
  const typing = event.target.closest('input, select, textarea, dialog');
  const filter = document.getElementById('filter');
  if (event.key === '/' && !typing && filter) {
    event.preventDefault();
    filter.focus();
  }
});
window.addEventListener('hashchange', () => {
  if (!takeLoginToken()) return route();
  api = new Api(sessionStorage.getItem(TOKEN));
  return start();
});
start();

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
// The URL fragment holds the view and its filters (address.js), and no secrets.

import { read } from './address.js';
import { Api, ApiError } from './api.js';
import { confirm } from './dialog.js';
import { h, render } from './dom.js';
import { duration } from './format.js';
import { Freshness } from './freshness.js';
import { News } from './news.js';
import { LEAST_MS, Poll } from './poll.js';
import { Tabs } from './tabs.js';
import { cluster } from './views/cluster.js';
import { images } from './views/images.js';
import { job } from './views/job.js';
import { login } from './views/login.js';
import { node } from './views/node.js';
import { queue } from './views/queue.js';
import { usage } from './views/usage.js';

const TOKEN = 'fofoca.token';
const CALM_MS = 15_000; // the polling interval while the event stream is connected
const VIEWS = { cluster, queue, images, usage };
const NAMES = { cluster: 'Cluster', queue: 'Queue', images: 'Images', usage: 'Usage' };
const main = document.getElementById('main');

takeLogin();
let api = new Api(sessionStorage.getItem(TOKEN));
let me = null;
let view = null;
let poll = null;
let news = null;
let memory = new Map();
let trouble = false;
const fresh = new Freshness(document.getElementById('fresh'), (text) => { trouble = true; say(text, true); });
const tabs = new Tabs(() => api.token, () => api.token && leave(''));

/** Identify the user, then show the view that the URL selects. */
async function start() {
  try {
    me = (await api.get('/v1/version')).data;
  } catch (error) {
    me = null;
    if (error instanceof ApiError && [401, 403].includes(error.status)) {
      const borrowed = api.token ? null : await tabs.borrow();
      if (borrowed) {
        sessionStorage.setItem(TOKEN, borrowed);
        api = new Api(borrowed);
        start();
        return;
      }
      const refused = api.token ? error.message : '';
      forget();
      show(login(context, refused));
    } else {
      say(`${error.message}; trying again`, true);
      setTimeout(start, 3000);
    }
    return;
  }
  say('');
  route();
}

/**
 * Store the token from a `fofoca lab console` link, and remove it from the URL. Return true if there was a token. This
 * works only on a loopback address, because elsewhere a crafted link could log a user in to another account.
 */
function takeLogin() {
  const [name, token] = location.hash.split('=');
  if (name !== '#login' || !token || !location.hostname.startsWith('127.')) return false;
  sessionStorage.setItem(TOKEN, token);
  history.replaceState(null, '', '#/cluster');
  return true;
}

function forget() {
  sessionStorage.removeItem(TOKEN);
  api = new Api(null);
  me = null;
  // The next user of this tab must not see the previous user's data.
  memory = new Map();
  render(main);
}

const context = {
  get api() { return api; },
  get me() { return me; },
  get operator() { return ['operator', 'admin'].includes(me?.role); },
  say,
  redraw,
  confirm,
  reload: () => poll?.now(),
  /** Return a view's cached state, which survives while other views are shown. */
  remember(name, first) {
    if (!memory.has(name)) memory.set(name, first);
    return memory.get(name);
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
  async order(question, detail, yes, method, path) {
    if (!(await confirm(question, detail, yes))) return;
    try {
      await api.order(method, path);
      say(`${yes}: ordered.`);
    } catch (error) {
      say(error.message, true);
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
  news?.stop();
  poll = news = null;
  view?.stop?.();
  const again = view?.same !== undefined && view.same === next.same;
  view = next;
  document.title = `${next.title} - Fofoca`;
  drawFrame(name);
  if (!again) window.scrollTo(0, 0);
  redraw();
  fresh.begin();
  if (next.load) {
    const pace = () => (news?.heard ? CALM_MS : next.everyMs ?? LEAST_MS);
    poll = new Poll(async (signal) => {
      fresh.asked();
      await next.load(signal);
      if (view !== next) return;
      answered();
      fresh.answered();
    }, failed, pace);
    poll.now();
    if (next.events !== undefined) news = new News(api, next.events, () => poll?.soon());
  }
}

function drawFrame(current) {
  const link = (name) =>
    h('a', { href: `#/${name}`, 'aria-current': name === current ? 'page' : null, 'data-key': name }, NAMES[name]);
  render(document.getElementById('nav'), me && Object.keys(NAMES).map(link));
  render(
    document.getElementById('who'),
    me && h('span', {}, `${me.user} (${me.role}) at ${me.node}, cluster ${me.cluster}`),
    me && api.token && h('button', { 'data-act': 'logOut' }, 'Log out'),
  );
}

function redraw() {
  render(main, view.draw());
}

function answered() {
  if (trouble) say('');
  trouble = false;
  redraw();
}

function failed(error, retryMs) {
  if (error instanceof ApiError && error.status === 401) {
    leave(error.message);
    return;
  }
  trouble = true;
  say(`${error.message}; trying again in ${duration(Math.ceil(retryMs / 1000))}. What is shown may be old.`, true);
}

function leave(why) {
  forget();
  show(login(context, why));
}

function say(text, bad = false) {
  const status = document.getElementById('status');
  status.textContent = text;
  status.className = bad ? 'bad' : '';
}

const common = {
  logOut() {
    leave('');
    tabs.tellLoggedOut();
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
  if (!takeLogin()) return route();
  api = new Api(sessionStorage.getItem(TOKEN));
  return start();
});
start();

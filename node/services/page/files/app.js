// Chooses the view by the address, and keeps it up to date.

import { attempt, onChange } from './act.js';
import { Problem, get, setRole } from './api.js';
import { h, patch, waitForClick } from './dom.js';
import { pressed } from './keys.js';
import { holdBack } from './leaving.js';
import { finishLogin, noteSessionEnd, renderSignIn, signInWithCode } from './login.js';
import { formatDocumentTitle, renderNavigation, revealCurrentLink } from './navigation.js';
import { chooseNodeState } from './regions.js';
import { card, emptyState, prose } from './show.js';

/**
 * The first part of the address -> the module of its view, and the function in it. A module is loaded on first use.
 * The function takes {page, ref, part, query, mesh, refresh}, and returns elements.
 */
const VIEWS = {
  '': ['./overview.js', 'overview'],
  alerts: ['./alerts.js', 'alerts'],
  batches: ['./batches.js', 'batches'],
  conflicts: ['./conflicts.js', 'conflicts'],
  connections: ['./connections.js', 'connections'],
  'dead-letters': ['./dead-letters.js', 'deadLetters'],
  mesh: ['./nodes.js', 'nodes'],
  new: ['./new.js', 'newTask'],
  settings: ['./settings.js', 'settings'],
  sites: ['./sites.js', 'sites'],
  tables: ['./tables.js', 'tables'],
  tasks: ['./tasks.js', 'tasks'],
};
const TASK_VIEW = ['./task.js', 'task'];
const MIN_REFRESH_MS = 2000;
const MAX_REFRESH_MS = 6000;
const PATIENCE_MS = 3500; // with the longest pause, a node that hangs is reported within ten seconds
const PAUSE_FACTOR = 20; // a slow view is refreshed less often, so that an open page costs a node little

const top = document.getElementById('top');
const main = document.getElementById('main');
let mesh = null; // the last overview
let shownAt = 0;
let timer = 0;
let latestRefresh = 0;
let shownAddress = null;

const parseAddress = () => {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?');
  const [page, ref, part] = path.split('/').map(decodeURIComponent);
  return { page, ref, part, query: new URLSearchParams(query) };
};

const readMesh = async () => {
  mesh = await get('/v1/overview');
  mesh.nodes.sort((one, other) => one.name.localeCompare(other.name, 'en', { numeric: true }));
  for (const node of mesh.nodes) node.state = chooseNodeState(node, mesh);
  setRole(mesh.role);
};

const renderNotFound = (text = 'There is no page at this address.') =>
  [card(null, emptyState('search', 'Not found', text, h('a.button', { href: '#/' }, 'Go to the overview')))];

const renderNodeLink = ({ name, addresses: { http } }) =>
  [h('a', { href: http.includes('://') ? http : `${location.protocol}//${http}` }, name), ' '];

const hideOutage = () => main.querySelector('[data-key="outage"]')?.remove();

/** Keep what was shown last, say how old it is, and offer the other nodes. */
const showOutage = (message) => {
  if (mesh) mesh.unreachable = true;
  const others = (mesh?.nodes ?? []).filter((node) => node.state === 'alive' && node.id !== mesh.node);
  const links = others.filter((node) => node.addresses.http).map(renderNodeLink);
  const notice = h('section.notice.bad', { role: 'alert', 'data-key': 'outage' },
    h('strong', null, message),
    shownAt > 0 && ` What you see is from ${new Date(shownAt).toLocaleTimeString()}.`,
    links.length > 0 && h('p', null, 'Go on with another node: ', links));
  const shown = main.querySelector('[data-key="outage"]');
  if (shown) patch(shown, [...notice.childNodes]);
  else main.prepend(notice);
  patch(top, renderNavigation(parseAddress().page, mesh));
};

const renderProblem = (error) => {
  if (error.status === 401) {
    noteSessionEnd(error, mesh !== null);
    mesh = null;
    return renderSignIn(refresh);
  }
  if (error.status === 404) return renderNotFound(error.message);
  return [h('section.notice.bad', { role: 'alert' }, prose(error.message))];
};

const loadView = async ({ page, ref }) => {
  if (!Object.hasOwn(VIEWS, page)) return () => renderNotFound();
  const [file, name] = page === 'tasks' && ref ? TASK_VIEW : VIEWS[page];
  try {
    return (await import(file))[name];
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    throw new Problem({ status: 0, detail: 'This view could not be loaded from the node. Reload the page.' });
  }
};

/** Resolves to the content of the view, or to the Problem if the node does not answer. */
const renderView = async (address) => {
  try {
    const [view] = await Promise.all([loadView(address), readMesh()]);
    return await view({ ...address, mesh, refresh });
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    return error.status ? renderProblem(error) : error;
  }
};

const showView = (address, content) => {
  document.title = formatDocumentTitle(address.page, address.ref);
  hideOutage();
  patch(top, renderNavigation(address.page, mesh));
  patch(main, [content]);
  if (shownAddress !== location.hash) revealCurrentLink();
  shownAddress = location.hash;
  shownAt = Date.now();
};

const refresh = async () => {
  clearTimeout(timer);
  const thisRefresh = ++latestRefresh;
  const began = performance.now();
  const address = parseAddress();
  const reportSilence = () => thisRefresh === latestRefresh && showOutage('This node has not answered yet.');
  const patience = setTimeout(reportSilence, PATIENCE_MS);
  const content = await renderView(address).finally(() => clearTimeout(patience));
  await waitForClick();
  if (thisRefresh !== latestRefresh) return;
  if (content instanceof Problem) showOutage(content.message);
  else showView(address, content);
  main.removeAttribute('aria-busy');
  const pause = Math.min(MAX_REFRESH_MS, Math.max(MIN_REFRESH_MS, PAUSE_FACTOR * (performance.now() - began)));
  if (!main.querySelector('#sign-in-error')) timer = setTimeout(refreshIfVisible, pause);
};

const refreshIfVisible = () => {
  if (!document.hidden) refresh();
};

const start = async () => {
  if (new URLSearchParams(location.search).has('state')) return attempt(finishLogin);
  const code = /^#code=(.+)/.exec(location.hash)?.[1];
  if (code) {
    history.replaceState(null, '', '/'); // the code must not stay in the history
    await signInWithCode(code);
  }
  return refresh();
};

const followAddress = async ({ oldURL, newURL }) => {
  if (holdBack({ oldURL, newURL })) return;
  if (location.hash.startsWith('#code=')) {
    await start();
    return;
  }
  const isOtherView = oldURL.split('?')[0] !== newURL.split('?')[0];
  patch(top, renderNavigation(parseAddress().page, mesh));
  main.setAttribute('aria-busy', 'true');
  await refresh();
  if (isOtherView || !main.contains(document.activeElement)) main.focus({ preventScroll: true });
  if (isOtherView || parseAddress().query.has('cursor')) scrollTo(0, 0);
};

const skipToContent = (event) => {
  event.preventDefault();
  main.focus();
};

addEventListener('hashchange', followAddress);
document.addEventListener('visibilitychange', refreshIfVisible);
document.addEventListener('keydown', pressed);
document.querySelector('.skip').addEventListener('click', skipToContent);
onChange(refresh);
start();

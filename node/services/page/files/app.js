// Chooses the view by the address, and keeps it up to date.

import { attempt, onChange } from './act.js';
import { alerts } from './alerts.js';
import { Problem, get, signIn, signOut } from './api.js';
import { h, patch } from './dom.js';
import { pressed } from './keys.js';
import { finishLogin, loginButton } from './login.js';
import { newTask } from './new.js';
import { nodes } from './nodes.js';
import { overview } from './overview.js';
import { settings } from './settings.js';
import { duration } from './show.js';
import { task } from './task.js';
import { tasks } from './tasks.js';

const PAGES = [['', 'Overview', overview], ['tasks', 'Tasks', tasks], ['nodes', 'Nodes', nodes], ['alerts', 'Alerts', alerts], ['settings', 'Settings', settings], ['new', 'New task', newTask]];
const EVERY = 2000;
const SHARE = 20; // a slow answer is asked for less often, so that looking costs a node little

const top = document.getElementById('top');
const main = document.getElementById('main');
let mesh = null; // the last overview
let heard = 0; // when it came
let timer = 0;
let turn = 0;

const route = () => {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?');
  const [page, ref, part] = path.split('/').map(decodeURIComponent);
  return { page: page ?? '', ref, part, query: new URLSearchParams(query) };
};

const header = (page, signedIn) => [
  h('a.brand', { href: '#/' }, h('img', { src: '/page/icon.svg', alt: '', width: 24, height: 24 }), mesh?.tenant ? `collect / ${mesh.tenant}` : 'collect'),
  signedIn && h('nav', { 'aria-label': 'Pages' }, PAGES.filter(([name]) => name !== 'settings' || !mesh?.tenant).map(([name, title]) =>
    h('a', { href: `#/${name}`, 'aria-current': name === page && 'page' }, title))),
  signedIn && mesh && h('a.health', { href: '#/', 'data-state': mesh.health.state, title: mesh.health.summary }, mesh.health.state),
  signedIn && h('button.plain', { onclick: () => attempt(signOut) }, 'Sign out'),
];

const refresh = async () => {
  clearTimeout(timer);
  const mine = ++turn, began = performance.now(), now = route();
  let content, signedIn = true;
  try {
    const view = now.page === 'tasks' && now.ref ? task : (PAGES.find(([name]) => name === now.page) ?? PAGES[0])[2];
    mesh = await get('/v1/overview');
    mesh.nodes.sort((one, other) => one.name.localeCompare(other.name, 'en', { numeric: true }));
    mesh.tasks = Object.fromEntries(Object.entries(mesh.tasks).sort()); // so that no button moves under the pointer
    heard = Date.now();
    content = await view({ ...now, mesh, refresh });
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    signedIn = error.status !== 401;
    if (!signedIn) mesh = null;
    content = signedIn ? [trouble(error), error.status ? [] : shownBefore()] : await signInForm();
  }
  if (mine !== turn) return; // something newer is on its way
  patch(top, header(now.page, signedIn));
  patch(main, content);
  main.removeAttribute('aria-busy');
  if (signedIn) timer = setTimeout(refreshIfSeen, Math.min(3 * EVERY, Math.max(EVERY, SHARE * (performance.now() - began))));
};

const refreshIfSeen = () => {
  if (!document.hidden) refresh();
};

const shownBefore = () => [...main.children].filter((child) => child.dataset.key !== 'trouble');

/** Says so above what was shown last, and where to go on. */
const trouble = (error) => {
  const others = (mesh?.nodes ?? []).filter((node) => node.state === 'alive' && node.id !== mesh.node && node.addresses.http);
  return h('section.notice.bad', { role: 'alert', 'data-key': 'trouble' }, h('strong', null, error.message),
    !error.status && heard > 0 && ` What you see is ${duration((Date.now() - heard) / 1000)} old.`,
    !error.status && others.length > 0 && h('p', null, 'Go on with another node: ',
      others.map((node) => [h('a', { href: addressOf(node) }, node.name), ' '])));
};

const addressOf = ({ addresses: { http } }) => (http.includes('://') ? http : `${location.protocol}//${http}`);

const signInForm = async () => {
  const enter = async (event) => {
    event.preventDefault();
    const token = event.target.elements.token.value.trim();
    await enterWith(`Bearer ${token}`, 'This token is not right.');
  };
  return [h('section.card.narrow', null, h('h1', null, 'Sign in'), await loginButton(),
    h('p', null, 'Run this on a computer from which you control the mesh. It opens this page for you:'),
    h('pre', null, 'collect open'),
    h('form', { onsubmit: enter }, h('input', { hidden: true, autocomplete: 'username', value: 'collect' }),
      h('label', null, 'Or paste an access token, or what ', h('code', null, 'collect token api'), ' prints:',
      h('input', { name: 'token', type: 'password', required: true, autocomplete: 'current-password' })),
    h('p.error', { id: 'sign-in-error', role: 'alert' }, signInError), h('button.primary', null, 'Sign in')))];
};

let signInError = '';
const enterWith = async (proof, refusal) => {
  try {
    await signIn(proof);
    signInError = '';
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    signInError = error.status === 401 ? refusal : error.message;
  }
  await refresh();
};

const begin = async () => {
  if (new URLSearchParams(location.search).has('state')) return attempt(finishLogin);
  const code = /^#code=(.+)/.exec(location.hash)?.[1];
  if (!code) return refresh();
  history.replaceState(null, '', '/'); // the code does not stay in the history
  return enterWith(`Code ${code}`, 'This link was used, or is too old. Run `collect open` again.');
};

addEventListener('hashchange', async ({ oldURL, newURL }) => {
  if (location.hash.startsWith('#code=')) {
    await begin();
    return;
  }
  patch(top, header(route().page, mesh !== null));
  main.setAttribute('aria-busy', 'true');
  await refresh();
  main.focus({ preventScroll: true });
  if (oldURL.split('?')[0] !== newURL.split('?')[0] || route().query.has('cursor')) scrollTo(0, 0);
});
document.addEventListener('visibilitychange', refreshIfSeen);
document.addEventListener('keydown', pressed);
document.querySelector('.skip').onclick = (event) => { event.preventDefault(); main.focus(); };
onChange(refresh);
begin();

// The navigation, which is a sidebar on a wide screen and a header on a phone.

import { attempt } from './act.js';
import { hasRole } from './api.js';
import { h } from './dom.js';
import { icon } from './icons.js';
import { leave } from './login.js';
import { judgeAll } from './verdict.js';

const LINKS = [
  { page: '', title: 'Overview', symbol: 'overview' },
  { page: 'tasks', title: 'Tasks', symbol: 'tasks' },
  { page: 'tables', title: 'Tables', symbol: 'database' },
  { page: 'connections', title: 'Connections', symbol: 'connections' },
  { page: 'dead-letters', title: 'Dead letters', symbol: 'letters' },
  { page: 'mesh', title: 'Mesh', symbol: 'mesh', apart: true },
  { page: 'sites', title: 'Sites', symbol: 'sites', isShown: (mesh) => mesh.sites > 0 },
  { page: 'conflicts', title: 'Conflicts', symbol: 'warning', isShown: (mesh) => mesh.conflict_count > 0 },
  { page: 'alerts', title: 'Alerts', symbol: 'alerts' },
  { page: 'settings', title: 'Settings', symbol: 'settings', isShown: (mesh) => !mesh.tenant || hasRole('admin') },
  { href: '/docs', title: 'API', symbol: 'api' },
];

const renderBrand = (tenant) =>
  h('a.brand', { href: '#/' },
    h('img', { src: '/page/icon.svg', alt: '', width: 24, height: 24 }),
    h('span', null, tenant ? `collect / ${tenant}` : 'collect'));

const renderLink = ({ page, href = `#/${page}`, title, symbol, apart }, current) =>
  h('a', { href, class: apart && 'apart', 'aria-current': page === current && 'page' }, icon(symbol), title);

const renderHealth = (mesh) => {
  const { tone, label, headline, href } = judgeAll(mesh);
  return h('a.health', { href, 'data-state': tone, title: headline }, label);
};

/** Build the navigation with the link to `page` marked. `mesh` is the last overview, or null if nobody is signed in. */
export const renderNavigation = (page, mesh) => {
  if (!mesh) return [renderBrand()];
  const links = LINKS.filter(({ isShown }) => !isShown || isShown(mesh));
  return [
    renderBrand(mesh.tenant),
    renderHealth(mesh),
    hasRole('operator') && h('a.button.primary', { href: '#/new' }, icon('plus'), 'New task'),
    h('nav', { 'aria-label': 'Pages' }, links.map((link) => renderLink(link, page))),
    mesh.who && h('p.note.who', null, 'Signed in as ', h('strong', null, mesh.who), ` (${mesh.role})`),
    h('button.plain', { onclick: () => attempt(leave) }, icon('sign-out'), h('span', null, 'Sign out')),
  ];
};

/** On a phone, the navigation is one row. Scroll it sideways to the current link. */
export const revealCurrentLink = () => {
  const link = document.querySelector('#top nav [aria-current]');
  if (link) link.parentElement.scrollLeft = link.offsetLeft - (innerWidth - link.offsetWidth) / 2;
};

/** Return the title of the browser's tab for a page. `ref` names the task or connection that is open. */
export const formatDocumentTitle = (page, ref) =>
  [ref, LINKS.find((link) => link.page === page)?.title, 'collect'].filter(Boolean).join(' · ');

// The list of tasks. The nodes filter and sort it, and one request fills a whole page.

import { button, control, slowDown } from './act.js';
import { get, hasRole } from './api.js';
import { h } from './dom.js';
import { capitalize, card, emptyState, number, pageTitle, renderRemarkRow } from './show.js';
import {
  findRemark, nameTask, renderFreshness, renderRoute, renderRunStrip, renderSchedule, renderStatus, renderTaskName,
} from './task-cells.js';
import { applyToMatching } from './tasks-actions.js';
import { countTasks } from './verdict.js';

const COLUMNS = [
  { title: 'Task', order: 'name', kind: 'col-name', render: renderTaskName },
  { title: 'Source and sink', kind: 'col-route', render: renderRoute },
  { title: 'Schedule', order: 'next', kind: 'col-schedule', render: renderSchedule },
  { title: 'Status', order: 'state', kind: 'col-status', render: renderStatus },
  { title: 'Data as of', order: '-lag', kind: 'col-freshness', render: renderFreshness },
  { title: 'Last runs', order: '-updated', kind: 'col-runs', render: renderRunStrip },
];
const STATES = ['failed', 'partial', 'running', 'pending', 'scheduled', 'paused', 'succeeded', 'cancelled'];
/** The nodes count and filter by state. These labels also name the status that most tasks in that state show. */
const STATE_LABELS = {
  failed: 'Failing or failed', running: 'Running or streaming', scheduled: 'Healthy or scheduled',
};
const ACTIONS = ['pause', 'resume', 'retry', 'cancel'];
const PAGE_SIZE = 50;
const MAX_CAUSES = 10;

const marked = new Set();

/** Say that there are no tasks, and how to create the first. */
export const renderNoTasks = () => card(null, hasRole('operator')
  ? emptyState('tasks', 'There are no tasks yet',
    'A task copies data from a database, an API or files to a sink: once, on a schedule, or continuously.',
    h('a.button.primary', { href: '#/new' }, 'Create your first task'))
  : emptyState('tasks', 'There are no tasks yet', 'Your role can only look. Ask an operator to create a task.'));

/** Show tasks as a table without controls. */
export const renderTaskTable = (mesh, items) =>
  renderTable(mesh, COLUMNS.map(({ title, kind }) => h('th', { class: kind, scope: 'col' }, title)), items, () => null);

const renderTable = (mesh, headings, items, renderFirstCell) => {
  const renderRow = (task) => {
    const row = h('tr', { 'data-key': task.id },
      renderFirstCell(task),
      COLUMNS.map(({ kind, render }) => h('td', { class: kind }, render(task, mesh))));
    return [row, renderRemarkRow(findRemark(task), row.children.length)];
  };
  return h('div.scroll', null, h('table.tasks', null,
    h('thead', null, h('tr', null, headings)),
    h('tbody', null, items.map(renderRow))));
};

/** Go to the first page of the list `view`, with these changes to its query. An empty value removes a key. */
export const changeQuery = (view, query, changes) => {
  // A search that the same click has just submitted is in the address, but not yet in `query`.
  const [path, current] = location.hash.split('?');
  const next = new URLSearchParams(path === `#/${view}` ? current : query);
  next.delete('cursor');
  for (const [name, value] of Object.entries(changes)) {
    if (value) next.set(name, value);
    else next.delete(name);
  }
  location.hash = `#/${view}?${next}`;
};

/** Show a filter that is on or off. */
export const renderChip = (label, isPressed, onclick, title) =>
  h('button.chip', { 'aria-pressed': String(isPressed), onclick, title }, label);

/** Show a field that calls `search` with its text. */
export const renderSearch = (label, value, search) => h('input', {
  type: 'search',
  placeholder: label,
  'aria-label': label,
  value: value ?? '',
  onchange: (event) => search(event.target.value.trim()),
});

/** Show the buttons that lead to the first and the next page of a list. */
export const renderPaging = (page, query, go) => h('div.actions', null,
  query.has('cursor') && h('button', { onclick: () => go({}) }, 'First page'),
  page.next && h('button', { onclick: () => go({ cursor: page.next }) }, 'Next page'));

const renderFilters = (mesh, filter, go) => {
  const toPattern = (text) => (!text || text.includes('*') ? text : `*${text.toLowerCase()}*`);
  const states = STATES.filter((word) => mesh.tasks[word] || word === filter.state);
  const renderStateChip = (word) => renderChip(
    [STATE_LABELS[word] ?? capitalize(word), ' ', h('b', null, number(mesh.tasks[word] ?? 0))],
    filter.state === word,
    () => go({ state: word }));
  return h('div.filters', null,
    renderSearch('Search by name', filter.name, (text) => go({ name: toPattern(text) })),
    renderSearch('URL or description', filter.text ?? filter.description, (text) => go({ text, description: '' })),
    !mesh.tenant && renderSearch('Tenant', filter.tenant, (text) => go({ tenant: text })),
    renderChip(['All ', h('b', null, number(countTasks(mesh)))], !filter.state, () => go({ state: '' })),
    states.map(renderStateChip),
    renderChip('Last run failed', Boolean(filter.last_run), () => go({ last_run: !filter.last_run && 'failed' })));
};

const renderCauses = (groups, chosen, go) => h('div.chips', null,
  renderChip('Any cause', !chosen, () => go({ cause: '' })),
  groups.slice(0, MAX_CAUSES).map(({ cause, summary }) =>
    renderChip(summary || cause, cause === chosen, () => go({ cause }), summary || cause)));

const controlMarked = (action, tasks) => {
  const isUnchanged = ({ state }) => (state === 'paused') === (action === 'pause');
  return control(action, tasks.map(({ id }) => id), {}, tasks.filter(isUnchanged).map(({ id }) => id));
};

const renderActions = (page, { mesh, filter, refresh }) => {
  // An action on all matching tasks cannot select them by a text.
  if ((filter.description || filter.text) && !marked.size) return h('p.quiet', null, 'Mark the tasks that you want to change.');
  const all = page.next ? 'All that match:' : `All ${number(page.items.length)}:`;
  const markedTasks = page.items.filter(({ id }) => marked.has(id));
  const apply = (action) =>
    (marked.size ? controlMarked(action, markedTasks) : applyToMatching(action, filter, mesh));
  const unmark = () => {
    marked.clear();
    refresh();
  };
  return h('div.actions.toolbar', null,
    h('span.quiet', null, marked.size ? `${number(marked.size)} marked:` : all),
    ACTIONS.map((action) => button(capitalize(action), () => apply(action), { kind: 'small' })),
    marked.size > 0 && button('Slow down', () => slowDown(markedTasks), { kind: 'small' }),
    marked.size > 0 && h('button.plain.small', { onclick: unmark }, 'Unmark'));
};

const renderCheckbox = (label, ids, refresh) => {
  const onchange = ({ target }) => {
    for (const id of ids) marked[target.checked ? 'add' : 'delete'](id);
    refresh();
  };
  return h('input', { type: 'checkbox', 'aria-label': label, checked: ids.every((id) => marked.has(id)), onchange });
};

const renderHeading = ({ title, order, kind }, sort, go) => {
  if (!order) return h('th', { class: kind, scope: 'col' }, title);
  const key = order.replace('-', '');
  const isSorted = sort.replace('-', '') === key;
  const [direction, arrow, reversed] = sort.startsWith('-')
    ? ['descending', ' ↓', key]
    : ['ascending', ' ↑', `-${key}`];
  return h('th', { class: kind, scope: 'col', 'aria-sort': isSorted && direction },
    h('button.plain', { onclick: () => go({ sort: isSorted ? reversed : order }) }, title, isSorted && arrow));
};

const renderList = (page, { mesh, filter, sort, go, refresh }) => {
  if (!page.items.length) {
    const clear = h('a.button', { href: '#/tasks' }, 'Show all tasks');
    const searchText = () => go({ name: '', text: filter.name.replaceAll('*', ''), description: '' });
    const other = filter.name && h('button', { onclick: searchText }, 'Search URLs and descriptions');
    return card(null, emptyState('search', 'No task matches', 'Try another name, or remove a filter.', other, clear));
  }
  const mayChange = hasRole('operator');
  const ids = page.items.map(({ id }) => id);
  const markAll = mayChange && h('th.col-mark', null, renderCheckbox('Mark all', ids, refresh));
  const renderMark = (task) =>
    mayChange && h('td.col-mark', null, renderCheckbox(`Mark ${nameTask(task)}`, [task.id], refresh));
  return card(null,
    mayChange && renderActions(page, { mesh, filter, refresh }),
    renderTable(mesh, [markAll, COLUMNS.map((column) => renderHeading(column, sort, go))], page.items, renderMark));
};

/** The view `#/tasks`. Its filters, its order and its page are kept in the address. */
export const tasks = async ({ mesh, query, refresh }) => {
  const keys = ['state', 'name', 'description', 'text', 'tenant', 'last_run'];
  const filter = Object.fromEntries(keys.map((key) => [key, query.get(key)]));
  const sort = query.get('sort') ?? 'name';
  const cause = query.get('cause');
  const groups = cause || filter.last_run || filter.state === 'failed' ? (await get('/v1/failures')).groups : [];
  const selection = cause ? { ...filter, last_run: 'failed', error: cause } : filter;
  const page = await get('/v1/tasks', { ...selection, sort, limit: PAGE_SIZE, cursor: query.get('cursor') });
  for (const id of marked) if (!page.items.some((task) => task.id === id)) marked.delete(id);
  const title = pageTitle('Tasks', 'What is copied from where to where, and how fresh it is.');
  if (!page.items.length && !countTasks(mesh)) return [title, renderNoTasks()];
  const go = (changes) => changeQuery('tasks', query, changes);
  return [
    title,
    renderFilters(mesh, filter, go),
    (cause || groups.length > 0) && renderCauses(groups, cause, go),
    page.partial && h('p.notice', null, 'Tasks may be missing, because some nodes did not answer.'),
    renderList(page, { mesh, filter: selection, sort, go, refresh }),
    renderPaging(page, query, go),
  ];
};

// The tables of all tasks. The nodes search, sort and count them, and one request fills a whole page.

import { get } from './api.js';
import { h } from './dom.js';
import { capitalize, card, count, emptyState, nameHost, number, pageTitle, state, table } from './show.js';
import { nameTask, renderCopyAge, renderEndpoint } from './task-cells.js';
import { changeQuery, renderChip, renderNoTasks, renderPaging, renderSearch } from './tasks.js';
import { countTasks } from './verdict.js';

const PAGE_SIZE = 50;
const ORDERS = { status: 'Problems first', age: 'Oldest data first', name: 'By name' };
const COLUMNS = [
  ['Table', 'col-name'], ['Source', 'col-end'], ['Sink', 'col-end'], ['Status', 'col-status'],
  ['Data as of', 'col-freshness'],
];

const renderFilters = (page, filter, go) => {
  const total = Object.values(page.tones).reduce((sum, tables) => sum + tables, 0);
  const statuses = new Set([...Object.keys(page.statuses), filter.status].filter(Boolean));
  const renderStatusChip = (status) => renderChip(
    [capitalize(status), ' ', h('b', null, number(page.statuses[status] ?? 0))],
    status === filter.status,
    () => go({ status }));
  const renderOrder = ([sort, label]) => h('option', { value: sort, selected: sort === filter.sort }, label);
  return h('div.filters', null,
    renderSearch('Search tables', filter.search, (search) => go({ search })),
    (page.unsorted || filter.task) && renderSearch('Task', filter.task, (task) => go({ task })),
    renderChip(['All ', h('b', null, number(total))], !filter.status, () => go({ status: '' })),
    [...statuses].map(renderStatusChip),
    h('select', { 'aria-label': 'Order', onchange: ({ target }) => go({ sort: target.value }) },
      Object.entries(ORDERS).map(renderOrder)));
};

const renderName = ({ name, source, task, task_name: taskName, task_label: label, tenant }, mesh) => {
  const address = `#/tasks/${task}`;
  const href = name ? `${address}/streams?${new URLSearchParams({ name })}` : address;
  const owner = tenant !== 'default' && !mesh.tenant && `${tenant} / `;
  return [
    h('a.name', { href }, source.objects || source.place.split('/').pop() || source.system),
    h('div.note', null, 'task ', owner, h('a', { href: address }, nameTask({ id: task, name: taskName, label }))),
  ];
};

const renderStatus = ({ status, tone, dead_letters: letters }) => h('div.badges', null,
  state(tone, status),
  letters > 0 && state('warning', count(letters, 'dead letter')));

const renderList = (page, mesh) => {
  const toRow = (stream) => ({
    key: `${stream.task} ${stream.name}`,
    cells: [
      renderName(stream, mesh),
      renderEndpoint({ ...stream.source, objects: '' }),
      (stream.status !== 'skipped' || stream.copied_at) && stream.sinks.map((sink) => renderEndpoint(sink)),
      renderStatus(stream),
      renderCopyAge(stream),
    ],
    remark: nameHost(stream.error, stream.fault),
  });
  const clear = h('a.button', { href: '#/tables' }, 'Show all tables');
  const empty = emptyState('search', 'No table matches', 'Try another word, or remove a filter.', clear);
  return card(null, h('div.tasks.tables', null, table(COLUMNS, page.items.map(toRow), empty)));
};

/** The view `#/tables`. Its filters, its order and its page are kept in the address. */
export const tables = async ({ mesh, query }) => {
  const title = pageTitle('Tables', 'Where each table is copied to, and how fresh the copy is. Batches are left out.');
  const filter = Object.fromEntries(['search', 'task', 'status', 'sort'].map((key) => [key, query.get(key)]));
  const page = await get('/v1/streams', { ...filter, limit: PAGE_SIZE, cursor: query.get('cursor') });
  if (!page.items.length && !countTasks(mesh)) return [title, renderNoTasks()];
  const go = (changes) => changeQuery('tables', query, changes);
  return [
    title,
    renderFilters(page, filter, go),
    page.unsorted && h('p.notice', null, 'There are too many tasks to list all tables. Enter a task, such as shop-*.'),
    page.partial && h('p.notice', null, 'Tables may be missing, because some nodes did not answer.'),
    renderList(page, mesh),
    renderPaging(page, query, go),
  ];
};

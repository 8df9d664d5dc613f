// Batches: their progress, their failures, rejected rows and warnings by cause, and the backlogs of rate keys.

import { button, confirmed, controlMatching } from './act.js';
import { get } from './api.js';
import { slowDownBatch } from './batch-rate.js';
import { h } from './dom.js';
import {
  amount, bar, capitalize, card, count, duration, emptyState, formatError, number, pageTitle, properties, prose, state,
  table, when,
} from './show.js';
import { findRemark, formatBatchAddress, nameTask, renderStatus } from './task-cells.js';
import { changeQuery, renderChip, renderPaging } from './tasks.js';

const RUN_STATES = ['succeeded', 'partial', 'failed'];
const OVERVIEW_BATCHES = 5;
const PAGE_SIZE = 50;

const countInStates = (batch, states) => states.reduce((sum, word) => sum + (batch.tasks[word] ?? 0), 0);
const countEnded = (batch) => countInStates(batch, RUN_STATES); // a cancelled task has not done its work
const isActive = (batch) => ['pending', 'running'].includes(batch.state);
const countIncomplete = (batch) => countInStates(batch, ['failed', 'partial']);

/** Count the tasks that a retry takes. A partial task counts only if it has an error. */
const countFailed = (batch) => {
  const withError = batch.failures.reduce((sum, { tasks }) => sum + tasks, 0); // rare causes are not listed
  return Math.max(countInStates(batch, ['failed']), Math.min(withError, countIncomplete(batch)));
};

/** List the causes of rejected rows and of warnings, each with a label. */
const listWarnings = ({ rejections, warnings }) => [
  ...rejections.map((each) => ({ ...each, label: `${count(each.rows, 'row')} rejected` })),
  ...warnings.map((each) => ({ ...each, label: count(each.tasks, 'warning') })),
];

const listOutages = ({ outages }) => outages.map((each) => ({ ...each, label: `${number(each.tasks)} waiting` }));

const formatEnded = (batch) =>
  `${number(countEnded(batch))} of ${batch.complete ? '' : 'at least '}${number(batch.total)}`;
const formatRate = ({ rate }) => (rate ? `${amount(rate)} tasks/s` : null);

const renderEnd = ({ finished_at: finishedAt, eta_s: eta }) => {
  if (finishedAt) return when(finishedAt);
  return eta === null ? null : `in about ${duration(Math.ceil(eta))}`;
};

const renderState = (batch) => {
  if (batch.state !== 'finished') return state(batch.state);
  const { cancelled = 0 } = batch.tasks;
  if (cancelled && (batch.cancelled_at || cancelled === batch.total)) return state('cancelled');
  return state(cancelled || countIncomplete(batch) || listWarnings(batch).length ? 'warning' : 'good', 'finished');
};

/** The bar is full only if the batch is finished: incomplete counts may lack its open tasks. */
const renderProgress = (batch) =>
  bar(Math.min(countEnded(batch) / Math.max(1, batch.total), batch.state === 'finished' ? 1 : 0.99));

const renderIncomplete = ({ complete }) =>
  !complete && h('p.notice', null, 'The counts are incomplete, because a node has not answered.');

/** Apply an action to the tasks of a batch. `error`: only to those that have failed for this cause. */
const controlBatch = async (action, { name, tenant }, error) => {
  const question = `Cancel the batch ${name}? Its remaining tasks do not run. Data that was already written is kept.`;
  if (action === 'cancel' && !(await confirmed(question, 'Cancel the batch', 'Keep the batch'))) return;
  await controlMatching(action, { batch: name, tenant, ...(error && { error }) });
};

const renderAction = (label, action, batch, { error, kind } = {}) =>
  button(label, () => controlBatch(action, batch, error), { kind, role: 'operator' });

const renderPauseButtons = (batch, kind) => [
  isActive(batch) && renderAction('Pause', 'pause', batch, { kind }),
  batch.tasks.paused > 0 && renderAction('Resume', 'resume', batch, { kind }),
];

const describeFirstCause = (batch) => {
  const failures = batch.failures.map((each) => ({ ...each, label: `${number(each.tasks)} failed` }));
  const [first, ...others] = [...listOutages(batch), ...failures, ...listWarnings(batch)];
  if (!first) return null;
  const more = others.length ? ` (and ${count(others.length, 'other cause')})` : '';
  return `${first.label}${more}: ${formatError(first.summary || first.cause)}`;
};

const renderBatchTable = (items) => {
  const toRow = (batch) => ({
    key: `${batch.tenant}/${batch.name}`,
    remark: describeFirstCause(batch),
    cells: [
      [
        h('a.name', { href: formatBatchAddress(batch.name, batch.tenant) }, batch.name),
        batch.tenant !== 'default' && h('div.note', null, batch.tenant),
      ],
      renderState(batch),
      renderProgress(batch),
      formatEnded(batch),
      number(countFailed(batch)),
      formatRate(batch) ?? '–',
      renderEnd(batch) ?? '–',
      h('div.actions', null, renderPauseButtons(batch, 'small')),
    ],
  });
  const columns = [
    ['Batch'], ['State'], ['Progress'], ['Ended', 'number'], ['Failed', 'number'], ['Rate', 'wide'], ['End'], [''],
  ];
  return table(columns, items.map(toRow));
};

const fetchBatches = (limit) => get('/v1/batches', { limit });

/** Show the rate keys for which tasks wait, if there are any. `tenant`: only its keys. */
const renderRateKeys = async (tenant) => {
  const findTenant = ({ name }) => /^(.*):/.exec(name)?.[1] ?? 'default';
  const uses = (await get('/v1/resources')).filter((use) => use.backlog && (!tenant || findTenant(use) === tenant));
  const toRow = ({ setting, name, resource, backlog, used, limit }) => {
    const unit = resource === 'rate' ? 'requests/s' : 'requests at once';
    const usage = limit ? `${amount(used)} of ${amount(limit)} ${unit}` : 'It has no limit';
    return { key: setting, cells: [name, number(backlog), usage] };
  };
  const rows = uses.toSorted((one, other) => other.backlog - one.backlog).map(toRow);
  return rows.length > 0 && card('Rate keys', table([['Key'], ['Waiting tasks', 'number'], ['Use', 'number']], rows));
};

/** Show the first batches and the rate keys on the overview. A mesh without them shows nothing. */
export const renderBacklog = async () => {
  const [page, keys] = await Promise.all([fetchBatches(OVERVIEW_BATCHES), renderRateKeys()]);
  const title = h('div.title', null, h('h2', null, 'Batches'), h('a', { href: '#/batches' }, 'All batches'));
  return [page.items.length > 0 && card(null, title, renderIncomplete(page), renderBatchTable(page.items)), keys];
};

const renderList = async (query) => {
  const limit = Number(query.get('limit')) || PAGE_SIZE;
  const [page, keys] = await Promise.all([fetchBatches(limit), renderRateKeys()]);
  const empty = emptyState('tasks', 'There are no batches', '`collect submit --bulk FILE` creates one.');
  const hasMore = page.items.length === PAGE_SIZE && limit === PAGE_SIZE;
  return [
    pageTitle('Batches', 'The unfinished ones first, and then the newest.'),
    renderIncomplete(page),
    card(null,
      page.items.length ? renderBatchTable(page.items) : empty,
      hasMore && h('a', { href: '#/batches?limit=1000' }, 'Show up to 1,000')),
    keys,
  ];
};

const renderCauses = (batch, chosen, go) => {
  const renderCause = ({ cause, summary, tasks }) => h('div.cause.problem', { 'data-key': cause },
    h('span', null, state('failed', count(tasks, 'task'))),
    h('div', null, h('p', null, prose(formatError(summary || cause)))),
    h('span.actions', null,
      renderChip('List them', cause === chosen, () => go({ error: cause !== chosen && cause, state: '' })),
      renderAction(`Retry ${number(tasks)}`, 'retry', batch, { error: cause, kind: 'small' })));
  return batch.failures.length > 0 && card('Failures by cause', batch.failures.map(renderCause));
};

const renderOutages = (batch) => {
  const renderOutage = ({ cause, label, summary, remedy }) => h('div.cause.problem', { 'data-key': cause },
    h('span', null, state('warning', label)),
    h('div', null, h('p', null, prose(capitalize(summary))), h('p.quiet', null, prose(capitalize(remedy)))));
  const outages = listOutages(batch);
  return outages.length > 0 && card('Outages', outages.map(renderOutage));
};

const renderWarnings = (batch) => {
  const renderCause = ({ cause, label, summary, example }) => h('div.cause.problem', { 'data-key': cause },
    h('span', null, state('warning', label)),
    h('div', null, h('p', null, prose(summary))),
    h('a', { href: `#/tasks/${example}` }, 'Show an example'));
  const causes = listWarnings(batch);
  return causes.length > 0 && card('Rejected rows and warnings by cause', causes.map(renderCause));
};

const renderStateChips = (batch, filter, go) => {
  const renderCount = (word, total, chosen, isPressed) =>
    renderChip([`${word} `, h('b', null, number(total))], isPressed, () => go({ state: chosen, error: '' }));
  return h('div.filters', null,
    renderCount('All', batch.total, '', !filter.state && !filter.error),
    Object.entries(batch.tasks).map(([word, total]) =>
      renderCount(capitalize(word), total, word, filter.state === word)));
};

/** The tasks of a batch differ only in what they fetch and in how they end, so that gets the room. */
const renderTasks = (items, mesh) => {
  const toRow = (task) => ({
    key: task.id,
    remark: findRemark(task),
    cells: [
      h('a.name', { href: `#/tasks/${task.id}` }, nameTask(task)),
      renderStatus(task, mesh),
      number(task.run?.records.written),
      when(task.run?.finished_at),
    ],
  });
  const columns = [['Task', 'col-name'], ['Status'], ['Rows', 'number'], ['Ended', 'wide']];
  return table(columns, items.map(toRow), 'No task matches.');
};

const renderBatch = async (name, mesh, query) => {
  const path = `batches/${encodeURIComponent(name)}`;
  const batch = await get(`/v1/${path}`, { tenant: query.get('tenant') });
  const filter = { batch: name, tenant: batch.tenant, state: query.get('state'), error: query.get('error') };
  const [page, keys] = await Promise.all([
    get('/v1/tasks', { ...filter, limit: PAGE_SIZE, cursor: query.get('cursor') }),
    isActive(batch) && renderRateKeys(batch.tenant),
  ]);
  const go = (changes) => changeQuery(path, query, changes);
  const failed = countFailed(batch);
  return [
    pageTitle(name, h('a', { href: '#/batches' }, 'All batches'),
      renderPauseButtons(batch),
      failed > 0 && renderAction(`Retry ${number(failed)} failed`, 'retry', batch),
      batch.state !== 'finished' && button('Slow down', () => slowDownBatch(batch, mesh), { role: 'operator' }),
      batch.state !== 'finished' && renderAction('Cancel', 'cancel', batch)),
    renderIncomplete(batch),
    card(null, renderProgress(batch), properties([
      ['State', renderState(batch)],
      ['Tasks ended', formatEnded(batch)],
      ['Cancelled', batch.tasks.cancelled > 0 && number(batch.tasks.cancelled)],
      ['Rows', number(batch.records)],
      ['Rate', formatRate(batch)],
      ['End', renderEnd(batch)],
      ['Submitted', when(batch.created_at)],
    ])),
    renderOutages(batch),
    keys,
    renderCauses(batch, filter.error, go),
    renderWarnings(batch),
    renderStateChips(batch, filter, go),
    page.partial && h('p.notice', null, 'Tasks may be missing, because some nodes did not answer.'),
    card(null, renderTasks(page.items, mesh)),
    renderPaging(page, query, go),
  ];
};

/** The views `#/batches` and `#/batches/NAME`. The query of a batch has its tenant, and the filter of its tasks. */
export const batches = ({ ref, mesh, query }) => (ref ? renderBatch(ref, mesh, query) : renderList(query));

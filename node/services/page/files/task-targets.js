// The targets of a task. The node searches, sorts and counts them. Their ids and errors are only ever shown as text.

import { button, confirmed, say } from './act.js';
import { Problem, get, post, taskPath } from './api.js';
import { h } from './dom.js';
import { capitalize, card, count, nameHost, number, state, table, when } from './show.js';
import { isStreaming } from './task-cells.js';
import { canCompare, renderBound, renderCardTitle, renderSentence, taskAddress } from './task-parts.js';
import { changeQuery, renderChip, renderPaging, renderSearch } from './tasks.js';

const PAGE_SIZE = 50;
const TONES = { failed: 'failed', gone: 'cancelled', missing: 'warning', pending: 'pending', succeeded: 'succeeded' };
const COLUMNS = [
  ['Target'], ['State'], ['Last success'], ['Cursor', 'wide'], ['Rows of last run', 'number'], [''],
];

const listStates = (states) => Object.keys(TONES).filter((word) => states[word]);

/** Show what the mesh knows of the targets, which needs no sink: their numbers, and a few errors. */
export const renderTargetsCard = (task) => {
  const { states, errors, faults } = task.targets;
  const toRow = ([id, error]) => ({ key: id, cells: [id], remark: nameHost(error, faults[id]) });
  return card(null,
    renderCardTitle('Targets', null, h('a', { href: taskAddress(task, 'targets') }, 'Show all targets')),
    h('div.badges', null, listStates(states).map((word) => state(TONES[word], `${number(states[word])} ${word}`))),
    states.failed > 0 && table([['Failed target']], Object.entries(errors).map(toRow)));
};

const renderControls = (task, { id, state: word }) => {
  const run = async (options) => {
    await post(taskPath(task.id, 'run'), { targets: [id], queue: true, ...options });
    say(`A run of ${id} was requested.`);
  };
  const reload = async () => {
    const question = `Reload this target? All rows of ${id} are read again, and replace its rows in the sink.`;
    if (await confirmed(question, 'Reload it')) await run({ full_refresh: true });
  };
  const compare = async () => {
    await post(taskPath(task.id, 'diff'), { target: id });
    location.hash = taskAddress(task, 'compare');
  };
  const erase = async () => {
    const { records } = await post(taskPath(task.id, 'targets/erase'), { target: id });
    say(`${id} was erased, with ${count(records, 'row')}.`);
  };
  const small = { kind: 'small', role: 'operator' };
  const eraser = button('Erase', erase, { kind: 'small danger', role: 'admin' });
  if (word === 'missing') return eraser;
  return h('div.actions', null,
    word === 'gone' && eraser,
    !isStreaming(task) && button('Run', run, small),
    canCompare(task) && button('Compare', compare, small),
    button('Reload', reload, small));
};

const renderCursors = (cursors) => {
  const [first, ...others] = Object.entries(cursors);
  if (!first) return '–';
  const more = others.length > 0 && ` and ${number(others.length)} more`;
  return h('div.cut', { title: JSON.stringify(cursors) }, first[0] && `${first[0]} = `, renderBound(first[1]), more);
};

/** Show a page of the targets, those with problems first. The query keys `state` and `search` filter them. */
export async function renderTaskTargets({ task, query }) {
  const filter = Object.fromEntries(['search', 'state', 'cursor'].map((key) => [key, query.get(key)]));
  const page = await get(taskPath(task.id, 'targets'), { ...filter, limit: PAGE_SIZE }).catch((error) => error);
  if (page instanceof Problem) return [h('p.notice.bad', null, renderSentence(page.message)), renderTargetsCard(task)];
  const go = (changes) => changeQuery(taskAddress(task, 'targets').slice(2), query, changes);
  const renderStateChip = (word) => renderChip(
    [capitalize(word), ' ', h('b', null, number(page.states[word]))], word === filter.state, () => go({ state: word }));
  const toRow = (target) => ({
    key: target.id,
    cells: [
      target.id,
      state(TONES[target.state], target.state),
      target.last_success ? when(target.last_success) : 'never',
      renderCursors(target.cursors),
      number(target.rows),
      renderControls(task, target),
    ],
    remark: nameHost(target.error, target.fault),
  });
  return [
    h('div.filters', null,
      renderSearch('Search targets', filter.search, (search) => go({ search })),
      renderChip('All', !filter.state, () => go({ state: '' })),
      listStates(page.states).map(renderStateChip)),
    card(null, table(COLUMNS, page.items.map(toRow), task.run ? 'No target matches.' : 'The task has not run yet.')),
    renderPaging(page, query, go),
  ];
}

// Dead letters in groups by cause, for one task and for all tasks.

import { button } from './act.js';
import { get, taskPath } from './api.js';
import {
  correctGroup, correctLetter, discardLetters, downloadLetters, isOutdated, isTable, replayGroup,
} from './dead-letter-actions.js';
import { h } from './dom.js';
import { card, count, emptyState, number, pageTitle, state, table, when } from './show.js';
import { nameTask } from './task-cells.js';
import { formatValue, nameStream, reloadStream, renderCardTitle, renderSentence, taskAddress } from './task-parts.js';

const TASKS_PER_PAGE = 10;
const LETTERS_PER_PAGE = 50;
const GROUPS_PER_TASK = 5;
const MAX_TEXT_LENGTH = 160;
const EXPLANATION = 'Rows that could not be stored. They are missing from the sink.';

const renderEmpty = (...actions) => card(null, emptyState('letters', 'No dead letters',
  'If a row cannot be read or stored, it is kept here, so that you can correct it and replay it.', ...actions));

/** Show the dead letters of all tasks. */
export async function deadLetters({ query }) {
  const page = await get('/v1/tasks', { dead_letters: true, limit: TASKS_PER_PAGE, cursor: query.get('cursor') });
  const sections = await Promise.all(page.items.filter((task) => task.dead_letters).map(renderTaskSection));
  return [
    pageTitle('Dead letters', EXPLANATION),
    page.partial && h('p.notice', null, 'Some nodes do not answer, so tasks may be missing from this list.'),
    sections.length ? sections : renderEmpty(h('a.button', { href: '#/tasks' }, 'Go to the tasks')),
    page.next && h('a', { href: `#/dead-letters?${new URLSearchParams({ cursor: page.next })}` }, 'More tasks →'),
  ];
}

async function renderTaskSection(task) {
  const groups = await readGroups(task);
  const href = taskAddress(task, 'dead-letters');
  const summary = `${count(task.dead_letters, 'dead letter')}, ${count(groups.length, 'cause')}`;
  return h('section.stack', { 'data-key': task.id },
    renderCardTitle(h('a', { href }, nameTask(task)), summary),
    groups.slice(0, GROUPS_PER_TASK).map((group) => renderGroup(task, group, group.examples.slice(0, 3))),
    groups.length > GROUPS_PER_TASK && h('a', { href }, 'Show all causes'));
}

/** Show the dead letters of one task, or all those with the cause that the query names. */
export async function renderTaskLetters({ task, query }) {
  const groups = task.dead_letters ? await readGroups(task) : [];
  if (!groups.length) return renderEmpty();
  const chosen = groups.find(({ cause }) => cause === query.get('cause'));
  if (chosen) return renderWholeGroup(task, chosen, query.get('cursor'));
  const all = { count: task.dead_letters };
  const canReplay = groups.some((group) => group.canReplay);
  const actions = groups.length > 1 && [
    canReplay && button('Replay all', () => replayGroup(task, all), { role: 'operator' }),
    button('Download all', () => downloadLetters(task)),
    button('Discard all', () => discardLetters(task, all), { kind: 'danger', role: 'operator' }),
  ];
  return [
    renderCardTitle(count(task.dead_letters, 'dead letter'), EXPLANATION, actions),
    groups.map((group) => renderGroup(task, group, group.examples)),
  ];
}

/** `mirror` is the stream of a group if a replay could overwrite its newer changes, in a table or in a topic. */
async function readGroups(task) {
  const [groups, streams] = await Promise.all([
    get(taskPath(task.id, 'dead-letters/causes')),
    task.changes ? get(taskPath(task.id, 'streams')) : [],
  ]);
  const mirrors = streams.filter((stream) => !stream.can_replay);
  return groups.map((group) => ({
    ...group,
    mirror: mirrors.find(({ name }) => name === group.stream) ?? mirrors[0],
    canReplay: !mirrors.length && !task.targets && !isOutdated(group),
  }));
}

async function renderWholeGroup(task, group, cursor) {
  const { cause } = group;
  const page = await get(taskPath(task.id, 'dead-letters'), { cause, cursor, limit: LETTERS_PER_PAGE });
  const next = page.next && h('a', { href: taskAddress(task, 'dead-letters', { cause, cursor: page.next }) }, 'Next →');
  return [
    h('a', { href: taskAddress(task, 'dead-letters') }, '← All causes'),
    renderGroup(task, group, page.items, next),
  ];
}

function renderGroup(task, group, letters, footer = renderMoreLink(task, group, letters)) {
  const title = h('span.task-name', null,
    h('span', null, nameStream(task, group.stream), group.column && [h('span.quiet', null, ' › '), group.column]),
    state('warning', count(group.count, isOutdated(group) ? 'outdated row' : 'row')));
  const step = group.step.replace(/^sink .*/, 'sink');
  const verdict = isOutdated(group) ? 'Found outdated' : `Rejected by the ${step}`;
  const origin = [`${verdict}${group.count > 1 ? ', most recently' : ''} `, when(group.last_at), '.'];
  return h('section.card', { 'data-key': group.cause },
    renderCardTitle(title, origin, renderGroupButtons(task, group)),
    h('p.letter-reason', null, renderSentence(group.reason)),
    isOutdated(group) && h('p.quiet', null, 'The sink keeps the newer version. You can discard these.'),
    group.mirror && h('p.quiet', null,
      'A replay could overwrite newer rows of this copy. Remove the cause, reload the table, then discard these.'),
    task.targets && h('p.quiet', null, 'Remove the cause, reload the target, then discard these.'),
    renderLetters(task, group, letters),
    footer);
}

function renderMoreLink(task, { cause, count: total }, letters) {
  const href = taskAddress(task, 'dead-letters', { cause });
  return total > letters.length && h('a', { href }, `Show all ${number(total)}`);
}

function renderGroupButtons(task, group) {
  const operate = (label, work, kind = '') => button(label, work, { kind: `small ${kind}`, role: 'operator' });
  const canCorrect = group.column && group.count > 1 && group.canReplay;
  return [
    group.mirror && operate('Reload the table', () => reloadStream(task, group.mirror)),
    group.canReplay && operate('Replay', () => replayGroup(task, group)),
    canCorrect && operate('Correct all', () => correctGroup(task, group)),
    button('Download', () => downloadLetters(task, group.cause), { kind: 'small' }),
    operate('Discard', () => discardLetters(task, group), 'danger'),
  ];
}

const shorten = (text) => (text.length > MAX_TEXT_LENGTH ? `${text.slice(0, MAX_TEXT_LENGTH)}…` : text);

function renderValue(value) {
  if (value === null || value === undefined || value === '') return h('i.quiet', null, value === '' ? 'empty' : 'null');
  return h('code.rejected', null, shorten(formatValue(value)));
}

function summarizeRecord({ record, column }) {
  if (!isTable(record)) return shorten(formatValue(record));
  const fields = Object.entries(record).filter(([name]) => name !== column);
  return shorten(fields.map(([name, value]) => `${name}: ${formatValue(value)}`).join(' · '));
}

function renderLetters(task, group, letters) {
  const operate = (label, work) => button(label, work, { kind: 'small', role: 'operator' });
  const rows = letters.map((letter) => ({
    key: letter.id,
    cells: [
      ...(group.column ? [renderValue(letter.record[group.column])] : []),
      h('span.reason', { title: letter.reason }, summarizeRecord(letter)),
      h('div.actions.end', null,
        group.canReplay && operate('Correct', () => correctLetter(task, letter)),
        group.count > 1 && operate('Discard', () => discardLetters(task, { ids: letter.id, count: 1 }))),
    ],
  }));
  const columns = group.column ? [[`Value of ${group.column}`, 'letter-value'], ['Rest of the row']] : [['Row']];
  return table([...columns, ['', 'number']], rows, 'These dead letters are gone.');
}

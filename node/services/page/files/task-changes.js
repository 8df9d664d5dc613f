// Applies the choices of the editor to a task. Only what the user has changed is written. Nothing here draws or sends.

import { Problem } from './api.js';
import { STREAM, chooseFullMode, createDraft, listSinks, setKeylessModes, setStream } from './draft.js';
import { escapePattern } from './task-parts.js';
import { readExpressions, readRules, writeSteps } from './transforms.js';

const FULL_MODES = ['full', 'replace'];
const PLACE_OPTIONS = ['table', 'collection', 'path'];

const isPattern = (name) => /[*?[]/.test(name);
const getSettings = (task, name) => task.streams?.[escapePattern(name)];
const hasPatternWith = (task, ...options) => Object.entries(task.streams ?? {})
  .some(([pattern, settings]) => isPattern(pattern) && options.some((option) => settings[option]));

/** Copy the tables and lists of a task. Exact numbers and typed credentials are shared. */
function copyTask(value) {
  if (Array.isArray(value)) return value.map(copyTask);
  if (!value || Object.getPrototypeOf(value) !== Object.prototype) return value;
  return Object.fromEntries(Object.entries(value).map(([name, inner]) => [name, copyTask(inner)]));
}

/** Return the steps of only this stream, or with '' those that all streams share, as `transforms.js` takes them. */
function listSteps(task, stream, isSingle) {
  const shared = (task.transform ?? []).filter((step) => isSingle || (step.stream ?? '') === stream);
  return stream ? [shared, getSettings(task, stream)?.transform ?? []] : [shared];
}

/**
 * Read the choices that a task has now: the parts of a draft that `Preview` changes, and `run`, with the `cursor` and
 * the `key` of a source without tables. `isSingle`: the task has one stream, whose name is ''.
 */
export function readChoices(task, isSingle) {
  const { columns, rules, expressions, maskKey } = createDraft();
  const steps = [task, ...Object.values(task.streams ?? {})].flatMap(({ transform = [] }) => transform);
  const named = [...Object.keys(task.streams ?? {}), ...steps.map(({ stream = '' }) => stream)];
  for (const stream of new Set(['', ...isSingle ? [] : named.map((name) => name.replace(/\[([*?[])]/g, '$1'))])) {
    rules.set(stream, readRules(listSteps(task, stream, isSingle)));
    expressions.set(stream, readExpressions(listSteps(task, stream, isSingle)));
  }
  const run = { cursor: task.incremental?.field ?? '', key: [listSinks(task)[0]?.key ?? []].flat().join(', ') };
  return { columns, rules, expressions, run, maskKey: steps.find((step) => step.mask_key)?.mask_key ?? maskKey };
}

/**
 * Return a copy of the task with the user's choices. Throws a Problem if they cannot be written.
 * @param {object} base The task.
 * @param {object} choices From `readChoices`, as the user has changed them.
 * @param {object} source `tables`: as the picker has changed them, or none. `noun`: the option that names one table.
 *   `isSingle`: see `readChoices`. `isMirror`: it follows the log of its database.
 */
export function applyChoices(base, choices, { tables, noun, isSingle, isMirror }) {
  const task = copyTask(base);
  const picked = tables.filter(({ isSelected }) => isSelected);
  if (tables.length === 0) writeColumnCursor(task, choices.run);
  writeTransforms(task, choices, '', isSingle);
  if (isSingle && tables.every(({ selected, isSelected }) => selected === isSelected)) {
    if (picked.length > 0 && picked[0].cursor !== picked[0].task_cursor) setTaskCursor(task, picked[0].cursor);
    return task;
  }
  if (isSingle) widenTask(task, noun, isMirror);
  for (const table of tables) writeSelection(task, table);
  writeCursors(task, picked);
  const changed = picked.filter((table) => !table.selected || table.cursor !== table.task_cursor);
  if (!isMirror && !hasPatternWith(task, 'key', 'mode')) setKeylessModes(task, changed);
  const isCopied = (name) => name && (tables.length === 0 || picked.some((table) => table.name === name));
  for (const stream of new Set([...choices.rules.keys(), ...choices.expressions.keys()].filter(isCopied))) {
    writeTransforms(task, choices, stream, false);
  }
  for (const [name, settings] of Object.entries(task.streams ?? {})) {
    if (Object.keys(settings).length === 0 && JSON.stringify(base.streams?.[name]) !== '{}') delete task.streams[name];
  }
  return task;
}

function writeTransforms(task, choices, stream, isSingle) {
  const lists = listSteps(task, stream, isSingle);
  const [shared, own] = lists;
  const before = [...shared];
  writeSteps(lists, choices, stream);
  const isNew = (step) => !before.includes(step);
  const kept = (task.transform ?? []).filter((step) => shared.includes(step) || isNew(step));
  const isFirst = (step) => 'where' in step || 'compute' in step;
  const added = shared.filter(isNew);
  task.transform = [...added.filter(isFirst), ...kept, ...added.filter((step) => !isFirst(step))];
  if (task.transform.length === 0) delete task.transform;
  if (own?.length > 0) setStream(task, stream, { transform: own });
  else if (own) delete getSettings(task, stream)?.transform;
}

/** Set the cursor of the whole task. Where its first run begins is a value of the former cursor. */
function setTaskCursor(task, field) {
  const { start, ...kept } = task.incremental ?? {};
  delete task.mode;
  delete task.incremental;
  if (field) Object.assign(task, { mode: 'incremental', incremental: { ...kept, field } });
}

function writeColumnCursor(task, { cursor, key }) {
  const [sink] = listSinks(task);
  if (cursor !== (task.incremental?.field ?? '')) setTaskCursor(task, cursor);
  if (!sink || key === [sink.key ?? []].flat().join(', ')) return;
  if (key) sink.key = [key];
  else delete sink.key;
}

/** Turn a task for one table into a task for several. Its transforms, cursor and key stay with that table. */
function widenTask(task, noun, isMirror) {
  const name = task.source[noun];
  const key = listSinks(task).find((sink) => sink.key)?.key;
  const transform = task.transform?.map(({ stream, ...step }) => step);
  for (const sink of listSinks(task)) {
    separateStreams(sink, task.source.stream ?? name, noun);
    delete sink.key;
  }
  for (const option of [noun, 'stream', 'key']) delete task.source[option];
  delete task.transform;
  const cursor = task.incremental?.field;
  if (isMirror) task.source.tables = [escapePattern(name)];
  else task.streams = { '*': { skip: true }, [escapePattern(name)]: { skip: false } };
  if (key) setStream(task, name, { key: [key].flat() });
  if (cursor) setStream(task, name, { cursor });
  if (transform) setStream(task, name, { transform });
}

/** Put `{stream}` where the sink has the name of the table, so that this table is written to the same place. */
function separateStreams(sink, name, noun) {
  const option = PLACE_OPTIONS.find((each) => typeof sink[each] === 'string');
  if (!option || JSON.stringify(sink).includes(STREAM)) return;
  const place = sink[option];
  const start = place.lastIndexOf(name);
  if (start < 0 || /[a-z0-9]/i.test(place.charAt(start - 1) + place.charAt(start + name.length))) {
    const message = `each ${noun} needs a place of its own, but all would be written to ${place}`;
    const example = option === 'path' ? `${place.replace(/\/$/, '')}/${STREAM}` : STREAM;
    const remedy = `write \`${example}\` there. The copy in ${place} then stays, but is no longer updated`;
    throw new Problem({ status: 422, errors: [{ pointer: `/sink/${option}`, message, remedy }] });
  }
  sink[option] = place.slice(0, start) + STREAM + place.slice(start + name.length);
}

function removeName(source, option, name) {
  const rest = source[option]?.filter((pattern) => pattern !== name && pattern !== escapePattern(name));
  if (rest?.length > 0) source[option] = rest;
  else delete source[option];
}

function writeSelection(task, { name, selected, isSelected, missing }) {
  if (isSelected && !selected) addTable(task, name);
  if (selected && !isSelected) removeTable(task, name, missing);
}

/** The task names the table, because a task with masks would hold back a table that merely appears. */
function addTable(task, name) {
  const { source } = task;
  removeName(source, 'exclude', name);
  if (source.tables) source.tables = [...new Set([...source.tables, escapePattern(name)])];
  const hasSkips = Object.values(task.streams ?? {}).some(({ skip }) => skip);
  if (hasSkips || !source.tables) setStream(task, name, { skip: false });
}

/** The settings of the table stay in the task, so that it has its masks if it is added again or returns. */
function removeTable(task, name, isMissing) {
  const { source } = task;
  const { skip, ...settings } = getSettings(task, name) ?? {};
  const isListed = source.tables?.length > 1 && !source.tables.some(isPattern);
  const isSkippedByDefault = task.streams?.['*']?.skip
    && !Object.entries(task.streams).some(([pattern, other]) => isPattern(pattern) && other.skip === false);
  const staysOut = isListed || isSkippedByDefault;
  const isUnneeded = isMissing ? staysOut || !settings.transform : staysOut && Object.keys(settings).length === 0;
  if (isUnneeded) {
    if (source.tables?.length > 1) removeName(source, 'tables', name);
    delete task.streams?.[escapePattern(name)];
  } else setStream(task, name, { skip: true });
}

function writeCursors(task, picked) {
  const field = picked.find(({ cursor }) => cursor)?.cursor;
  const wasFull = task.mode !== 'incremental';
  if (wasFull && !field) return;
  if (wasFull) setTaskCursor(task, field);
  for (const table of picked) {
    const isNew = wasFull || !table.selected;
    if (table.cursor !== table.task_cursor || (isNew && !table.cursor && task.incremental)) writeCursor(task, table);
  }
}

/** Without a mode that says so, a table that lacks the cursor of the task would be copied with a warning. */
function writeCursor(task, { name, key, cursor }) {
  const hasPatterns = hasPatternWith(task, 'cursor', 'mode');
  setStream(task, name, {});
  const settings = getSettings(task, name);
  delete settings.cursor;
  if (!cursor) {
    if (!FULL_MODES.includes(settings.mode)) settings.mode = settings.key ? 'full' : chooseFullMode(task, { key });
    return;
  }
  if (FULL_MODES.includes(settings.mode)) delete settings.mode;
  if (hasPatterns) settings.mode ??= 'incremental';
  if (hasPatterns || cursor !== task.incremental?.field) settings.cursor = cursor;
}

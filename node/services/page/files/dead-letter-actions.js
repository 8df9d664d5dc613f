// Corrects, replays, discards and downloads dead letters.

import { openDialog, say } from './act.js';
import { Problem, get, getFile, post, remove, taskPath } from './api.js';
import { h } from './dom.js';
import { count, nameHost } from './show.js';
import { formatValue, hasEnded, renderSentence, saveFile } from './task-parts.js';

const MAX_REPLAY_BYTES = 400 * 1024; // a node accepts 512 KiB of records at once
const MAX_DIGITS = 15; // a longer number is sent as text, because JavaScript could round it
const POLL_MS = 500;
const MAX_POLLS = 240;

/** Check whether a record has fields. Of one that could not be parsed, or is too large, only a text is kept. */
export const isTable = (record) =>
  Object.getPrototypeOf(record ?? '') === Object.prototype && Object.keys(record).sort().join() !== 'bytes,truncated';

/** Save the dead letters of a task, or those with one cause, in the format of `collect task retry --file`. */
export async function downloadLetters(task, cause) {
  const path = taskPath(task.id, cause ? `dead-letters?cause=${cause}` : 'dead-letters');
  saveFile(`${task.name ?? task.id}-dead-letters.jsonl`, [await getFile(path, 'application/x-ndjson')]);
}

/** Delete the dead letters with this `cause` or these `ids`, or else all. The node has the user asked first. */
export async function discardLetters(task, { cause, ids, count: total }) {
  const subject = count(total, 'dead letter');
  const query = (ids && `?ids=${ids}`) || (cause && `?cause=${cause}`) || '';
  await remove(taskPath(task.id, `dead-letters${query}`));
  say(`${subject} discarded.`);
}

async function readLetters(task, cause) {
  const letters = [];
  let cursor = null;
  do {
    const page = await get(taskPath(task.id, 'dead-letters'), { cause, cursor });
    letters.push(...page.items);
    cursor = page.next;
  } while (cursor);
  return letters;
}

function splitBySize(letters, correction) {
  const chunks = [];
  let size = Infinity;
  for (const { id, record } of letters) {
    const bytes = new TextEncoder().encode(JSON.stringify([id, record, correction])).length + 20;
    if (size + bytes > MAX_REPLAY_BYTES) {
      chunks.push([]);
      size = 0;
    }
    chunks.at(-1).push({ id, ...correction });
    size += bytes;
  }
  return chunks;
}

/** Resolves to the run when it has ended, or to null if that takes long. */
async function waitForRun(task, id) {
  for (let poll = 0; poll < MAX_POLLS; poll += 1) {
    await new Promise((resolve) => { setTimeout(resolve, POLL_MS); });
    const { run } = await get(taskPath(task.id), { run: id });
    if (hasEnded(run)) return run;
  }
  return null;
}

/** Send only ids and corrections, so that the other values never pass through the browser's numbers. */
async function replayLetters(task, letters, correction = {}) {
  const runs = [];
  for (const chunk of splitBySize(letters, correction)) {
    runs.push((await post(taskPath(task.id, 'retry'), { letters: chunk })).started_run);
  }
  if (!runs.length) return;
  const closeMessage = say(`Replaying ${count(letters.length, 'row')}…`);
  const run = await waitForRun(task, runs.at(-1)).finally(closeMessage);
  if (run) await reportReplay(task, letters, run);
  else say('The replay has not ended yet. You can follow it under Runs.');
}

async function reportReplay(task, letters, run) {
  const ids = new Set(letters.map(({ id }) => id));
  const left = (await readLetters(task)).filter(({ id }) => ids.has(id)).length;
  const replayed = `${count(letters.length - left, 'row')} replayed.`;
  if (left === 0) say(replayed);
  else if (run.error) say(`The replay failed: ${nameHost(run.error, run.fault)}`, { bad: true });
  else say(`${replayed} ${count(left, 'row was', 'rows were')} rejected again.`, { bad: true });
}

/** Replay the dead letters with the cause of this group, or all, as they are. */
export async function replayGroup(task, { cause }) {
  await replayLetters(task, await readLetters(task, cause));
}

/** Convert typed text to a value of the same kind as the one that it replaces. */
function parseValue(name, text, before) {
  if (typeof before === 'string') return text;
  try {
    const value = JSON.parse(text);
    if (typeof value === 'number') return text.replace(/\D/g, '').length > MAX_DIGITS ? text.trim() : value;
    if (typeof before === 'object' && before !== null) refuseLongNumbers(name, text);
    return before === null && typeof value === 'object' ? text : value;
  } catch (error) {
    if (error instanceof SyntaxError) return text;
    throw error;
  }
}

function refuseLongNumbers(name, text) {
  if (!/\d{16}/.test(text)) return;
  const remedy = 'Download the dead letter, edit it, and replay it with `collect task retry --file`.';
  throw new Problem({ detail: `${name} has a number that a browser would round. ${remedy}` });
}

/** Make the inputs for one field. `read` returns its new value, or undefined if it was not edited. */
function makeValueInput(name, before, isRejected) {
  const text = before === null ? '' : formatValue(before);
  const isNull = h('input', { type: 'checkbox', checked: before === null, 'aria-label': `${name} is null` });
  const input = h(text.includes('\n') || text.length > 60 ? 'textarea' : 'input', {
    value: text,
    autofocus: isRejected,
    'aria-invalid': isRejected && 'true',
    oninput: () => { isNull.checked = false; },
  });
  const initial = input.value;
  const read = () => {
    if (isNull.checked) return before === null ? undefined : null;
    return input.value === initial && before !== null ? undefined : parseValue(name, input.value, before);
  };
  const element = h('div.letter-field', null, h('label', null, name, input), h('label.null', null, isNull, 'null'));
  return { name, element, read };
}

const askForCorrection = (title, reason, content, yes) =>
  openDialog(title, [h('p.letter-reason', null, renderSentence(reason)), content], { yes, no: 'Go back' });

/** Let the user edit the record of a dead letter, and replay it. */
export async function correctLetter(task, letter) {
  if (!isTable(letter.record)) return correctText(task, letter);
  const inputs = Object.entries(letter.record)
    .map(([name, value]) => makeValueInput(name, value, name === letter.column));
  const fields = h('div.letter-fields', null, inputs.map(({ element }) => element));
  if (!(await askForCorrection('Correct the row', letter.reason, fields, 'Replay the corrected row'))) return;
  const edited = inputs.map(({ name, read }) => [name, read()]).filter(([, value]) => value !== undefined);
  await replayLetters(task, [letter], { set: Object.fromEntries(edited) });
}

async function correctText(task, letter) {
  const oninput = () => input.setCustomValidity(holdsTable(input.value) ? '' : 'Write the row as {"name": value}.');
  const input = h('textarea', { rows: 6, value: formatValue(letter.record), oninput });
  oninput();
  const help = h('small', null, 'Write the row as a JSON object: {"id": 7, "name": "Ada"}');
  const field = h('label', null, 'Row', input, help);
  if (!(await askForCorrection('Correct the row', letter.reason, field, 'Replay the corrected row'))) return;
  await replayLetters(task, [letter], { json: input.value }); // the node parses it, and so keeps all digits
}

function holdsTable(text) {
  try {
    return isTable(JSON.parse(text));
  } catch {
    return false;
  }
}

/** Ask for one value for the rejected column of all dead letters of a group, and replay them. */
export async function correctGroup(task, { cause, column, reason, examples, count: total }) {
  const before = examples[0].record[column];
  const { element, read } = makeValueInput(column, before, true);
  const subject = count(total, 'row');
  if (!(await askForCorrection(`Set ${column} in ${subject}`, reason, element, `Replay ${subject} with this value`))) {
    return;
  }
  const edited = read();
  const value = edited === undefined ? before : edited;
  await replayLetters(task, await readLetters(task, cause), { set: { [column]: value } });
}

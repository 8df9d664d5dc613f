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

/** Check whether a replay has found that the sink has a newer version of a dead letter, or of those of a group. */
export const isOutdated = ({ code }) => code === 'outdated';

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

/**
 * Replay dead letters. Resolves to {total, run, left}: `run` is null if it has not ended yet, and `left` has the
 * letters that are still listed, as they are now. Only ids and corrections are sent, so that the other values never
 * pass through the browser's numbers.
 */
async function replayLetters(task, letters, correction = {}) {
  if (!letters.length) throw new Problem({ detail: 'These dead letters are gone.' });
  const runs = [];
  for (const chunk of splitBySize(letters, correction)) {
    runs.push((await post(taskPath(task.id, 'retry'), { letters: chunk })).started_run);
  }
  const closeMessage = say(`Replaying ${count(letters.length, 'row')}…`);
  const run = await waitForRun(task, runs.at(-1)).finally(closeMessage);
  const ids = new Set(letters.map(({ id }) => id));
  const left = run ? (await readLetters(task)).filter(({ id }) => ids.has(id)) : letters;
  return { total: letters.length, run, left };
}

const describeFailure = (run) => `The replay failed: ${nameHost(run.error, run.fault)}`;

function reportReplay({ total, run, left }) {
  if (!run) return say('The replay has not ended yet. You can follow it under Runs.');
  if (left.length && run.error) return say(describeFailure(run), { bad: true });
  const outdated = left.filter(isOutdated).length;
  const rejected = left.length - outdated;
  const sentences = [
    total > left.length && `${count(total - left.length, 'row')} replayed.`,
    outdated && `${count(outdated, 'row is', 'rows are')} outdated: the sink has a newer version.`,
    rejected && `${count(rejected, 'row was', 'rows were')} rejected again.`,
  ];
  return say(sentences.filter(Boolean).join(' '), { bad: rejected > 0 });
}

/** Replay the dead letters with the cause of this group, or all, as they are. */
export async function replayGroup(task, { cause }) {
  reportReplay(await replayLetters(task, await readLetters(task, cause)));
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
  throw refuseField(name, `${name} has a number that a browser would round. ${remedy}`);
}

const pointAt = (name) => `/${encodeURIComponent(name)}`;
const refuseField = (name, message) => new Problem({ detail: message, errors: [{ pointer: pointAt(name), message }] });

/** Make the inputs for one field. `read` returns its new value, or undefined if it was never edited. */
function makeValueInput(name, before, isRejected) {
  const text = before === null ? '' : formatValue(before);
  const isNull = h('input', { type: 'checkbox', checked: before === null, 'aria-label': `${name} is null` });
  const input = h(text.includes('\n') || text.length > 60 ? 'textarea' : 'input', {
    value: text,
    'data-pointer': pointAt(name),
    autofocus: isRejected,
    'aria-invalid': isRejected && 'true',
    oninput: () => { isNull.checked = false; },
  });
  const initial = input.value;
  let wasEdited = false; // the dead letter keeps a rejected correction, so undoing one is an edit too
  const read = () => {
    const isAsBefore = isNull.checked ? before === null : before !== null && input.value === initial;
    if (isAsBefore) return wasEdited ? before : undefined;
    wasEdited = true;
    return isNull.checked ? null : parseValue(name, input.value, before);
  };
  const element = h('div.letter-field', null, h('label', null, name, input), h('label.null', null, isNull, 'null'));
  return { name, element, read };
}

/**
 * Ask for a correction, and replay `letters` with it. The dialog stays open while a row is rejected for a reason that
 * can be corrected in it, and its next replay takes only the rows that are left.
 * @param {object} dialog `title`, `reason`, `content`; `yes`: the label of its button. `read`: returns the correction.
 *   `findField`: names the field of the dialog for the column that was rejected; null if the dialog has none.
 */
async function askForCorrection(task, letters, { title, reason, content, yes, read, findField }) {
  const firstReason = h('p.letter-reason', null, renderSentence(reason));
  let waiting = letters;
  const submit = async () => {
    const outcome = await replayLetters(task, waiting, read());
    const { run, left } = outcome;
    const wrong = left.find((letter) => !isOutdated(letter) && (!letter.column || findField(letter.column) !== null));
    if (!run || !wrong || !content.isConnected) return reportReplay(outcome);
    waiting = left;
    if (run.error) throw new Problem({ detail: describeFailure(run) });
    firstReason.hidden = true;
    for (const input of content.querySelectorAll('[aria-invalid]')) input.removeAttribute('aria-invalid');
    const field = findField(wrong.column);
    throw field === null ? new Problem({ detail: wrong.reason }) : refuseField(field, wrong.reason);
  };
  await openDialog(title, [firstReason, content], { yes, no: 'Go back', submit });
}

/** Let the user edit the record of a dead letter, and replay it. */
export async function correctLetter(task, letter) {
  const editor = isTable(letter.record) ? makeFieldEditor(letter) : makeTextEditor(letter);
  const words = { title: 'Correct the row', reason: letter.reason, yes: 'Replay the corrected row' };
  await askForCorrection(task, [letter], { ...words, ...editor });
}

function makeFieldEditor({ record, column }) {
  const inputs = Object.entries(record).map(([name, value]) => makeValueInput(name, value, name === column));
  const listEdits = () => inputs.map(({ name, read }) => [name, read()]).filter(([, value]) => value !== undefined);
  return {
    content: h('div.letter-fields', null, inputs.map(({ element }) => element)),
    read: () => ({ set: Object.fromEntries(listEdits()) }),
    findField: (name) => name ?? null,
  };
}

function makeTextEditor({ record }) {
  const input = h('textarea', { rows: 6, value: formatValue(record), 'data-pointer': pointAt('row') });
  const help = h('small', null, 'Write the row as a JSON object: {"id": 7, "name": "Ada"}');
  const read = () => {
    if (!holdsTable(input.value)) throw refuseField('row', 'This is not a JSON object');
    return { json: input.value }; // the node parses it, and so keeps all digits
  };
  return { content: h('label', null, 'Row', input, help), read, findField: () => 'row' };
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
  const readCorrection = () => {
    const edited = read();
    return { set: { [column]: edited === undefined ? before : edited } };
  };
  await askForCorrection(task, await readLetters(task, cause), {
    title: `Set ${column} in ${subject}`,
    reason,
    content: element,
    yes: `Replay ${subject} with this value`,
    read: readCorrection,
    findField: (name) => (name === column ? name : null),
  });
}

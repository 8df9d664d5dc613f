// What the user does: ask first if it cannot be undone, report the result, and show the new state.

import { Problem, amend, get, hasRole, onLosses, post, taskPath } from './api.js';
import { h } from './dom.js';
import { describeProblem, drawProblem, drawSubmitForm } from './refusals.js';
import { capitalize, count, prose } from './show.js';

const MESSAGE_MS = { plain: 8000, bad: 20000, undo: 60000 };
const PAST_TENSE = { run: 'started', pause: 'paused', resume: 'resumed', retry: 'retried', cancel: 'cancelled' };
const OPPOSITE = { pause: 'resume', resume: 'pause' };
const PARALLEL_REQUESTS = 6;

let notifyChange = () => {};

/** Call `listener` after every change. */
export const onChange = (listener) => {
  notifyChange = listener;
};

/** Show a message for a while. `undo`: {label, work} adds a button. Returns a function that closes it. */
export const say = (text, { bad = false, undo } = {}) => {
  const close = () => message.remove();
  const runUndo = () => {
    close();
    attempt(undo.work);
  };
  const message = h(bad ? 'p.message.bad' : 'p.message', null,
    h('span', null, prose(text)),
    undo && h('button', { onclick: runUndo }, undo.label),
    h('button.plain', { onclick: close, 'aria-label': 'Close this message' }, '×'));
  document.getElementById('messages').append(message);
  setTimeout(close, undo ? MESSAGE_MS.undo : MESSAGE_MS[bad ? 'bad' : 'plain']);
  return close;
};

/** Show the warnings in the answer to a change, such as that a region lacks it. */
export const sayWarnings = ({ warnings = [] }) => {
  for (const warning of warnings) say(capitalize(warning), { bad: true });
};

/** Run `work`, show a refusal of the API as a message, and refresh the view. */
export const attempt = async (work) => {
  try {
    await work();
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    say(describeProblem(error), { bad: true });
  }
  notifyChange();
};

/** Show a button that attempts `work`. `kind`: its classes. `role`: users without this role do not see it. */
export const button = (label, work, { kind = '', disabled = false, role = 'viewer', title } = {}) => {
  const onclick = async ({ currentTarget: pressed }) => {
    pressed.disabled = true;
    await attempt(work);
    pressed.disabled = false;
    if (document.activeElement === document.body) pressed.focus({ preventScroll: true }); // disabling took the focus
  };
  return hasRole(role) && h('button', { class: kind, disabled, title, onclick }, label);
};

/** Show a dialog. `drawContent` gets the function that closes it. Resolves to the argument of that function. */
export const showDialog = (title, drawContent, kind) =>
  new Promise((resolve) => {
    const close = (result = null) => {
      dialog.close();
      dialog.remove();
      resolve(result);
    };
    const dialog = h('dialog', { class: kind, 'aria-label': title }, h('h2', null, title), drawContent(close));
    dialog.addEventListener('cancel', () => close());
    document.body.append(dialog);
    dialog.showModal();
  });

/**
 * Open a dialog with a form. Resolves to its FormData, or to null if the user leaves it.
 * @param {object} [settings]
 * @param {string} [settings.yes] The label of the main button, which says what it does. Without it, the dialog informs.
 * @param {string} [settings.no] The label of the button that leaves it.
 * @param {Function} [settings.submit] Sends the FormData. If it throws a Problem, the dialog stays open and shows it.
 * @param {string} [settings.refused] The title of such a refusal.
 */
export const openDialog = (title, content, { yes, no = 'Close', danger = false, submit, refused } = {}) =>
  showDialog(title, (close) => drawSubmitForm(content, {
    label: yes,
    kind: danger && 'danger',
    before: h('button', { type: 'button', onclick: () => close() }, no),
    submit: async (form) => {
      await submit?.(form);
      close(form);
    },
    drawRefusal: (problem) => drawProblem(problem, refused),
  }));

/** Ask before something that cannot be undone. The first sentence of `question` is the title. */
export const confirmed = async (question, yes, no = 'Go back') => {
  const [, title, detail] = /^(.*?\?|.*)\s*(.*)$/s.exec(question);
  const content = detail ? h('p.quiet', null, prose(detail)) : null;
  return (await openDialog(title, content, { yes, no, danger: true })) !== null;
};

onLosses(async (text, losses) => {
  const isCertain = losses.some((loss) => loss.is_certain !== false);
  const sentences = text.split('\n').map((line) => h('p', null, prose(line)));
  const buttons = { yes: 'Continue', no: 'Go back', danger: true };
  const title = isCertain ? 'This would destroy data' : 'This could overwrite newer rows';
  return (await openDialog(title, sentences, buttons)) !== null;
});

/**
 * Ask for texts, and `submit` those that are filled in, by name. The dialog stays open if the API refuses them.
 * `fields`: [name, label, value] for each. The name is the JSON pointer of the text in the request, without the slash.
 */
export const asked = (question, yes, fields, submit) => {
  const inputs = fields.map(([name, label, value]) => h('label', null, label, h('input', { name, value })));
  const readTexts = (form) =>
    Object.fromEntries([...form].map(([name, text]) => [name, text.trim()]).filter(([, text]) => text));
  return openDialog(question, inputs, { yes, no: 'Go back', submit: (form) => submit(readTexts(form)) });
};

const getRate = (task) => task.spec.limits?.rate ?? null;

/** Give tasks a rate, unless somebody has changed one since `seen` was read. Resolves to the changed tasks. */
const replaceRates = async (seen, chooseRate) => {
  const current = await Promise.all(seen.map(({ id }) => get(taskPath(id))));
  if (current.some((task, index) => getRate(task) !== getRate(seen[index]))) {
    throw new Problem({ status: 412, detail: 'The rate has been changed meanwhile. Look at its new value first.' });
  }
  return Promise.all(seen.map(({ id }, index) => amend(id, { limits: { rate: chooseRate(index) } })));
};

/** Ask for a rate limit, and give it to each of these tasks. */
export const slowDown = async (tasks) => {
  const label = 'Rate, such as 50/s or 600/m. It applies at once. Leave it empty for no limit.';
  const subject = count(tasks.length, 'task');
  const submit = async ({ 'limits/rate': rate = null }) => {
    const changed = await replaceRates(tasks, () => Number(rate) || rate);
    const undo = { label: 'Undo the rate', work: () => replaceRates(changed, (index) => getRate(tasks[index])) };
    say(`${subject} set to ${rate ?? 'no limit'}.`, { undo });
  };
  const shown = getRate(tasks[0]) === null ? '' : `${getRate(tasks[0])}/s`;
  await asked(`Limit ${subject}`, 'Set the rate', [['limits/rate', label, shown]], submit);
};

const confirmCancel = (ids) => {
  const subject = ids.length === 1 ? 'the task' : count(ids.length, 'task');
  const effect = 'Running work stops, and no more runs are scheduled. Data that was already written is kept.';
  return confirmed(`Cancel ${subject}? ${effect}`, `Cancel ${subject}`, `Keep ${subject}`);
};

/** Send a request for each item, a few at a time. Resolves to the `answers` and the `failures`. */
export const sendEach = async (items, send) => {
  const waiting = [...items];
  const failures = [];
  const answers = [];
  const sendWaiting = async () => {
    while (waiting.length) {
      try {
        answers.push(await send(waiting.pop()));
      } catch (error) {
        failures.push(error);
      }
    }
  };
  await Promise.all(Array.from({ length: PARALLEL_REQUESTS }, sendWaiting));
  return { failures, answers };
};

/** Report an action that the node has accepted. `answers`: one for each task. `undo`: see `say`. */
export const reportControl = (action, answers, undo) => {
  const warnings = answers.flatMap((answer) => answer.warnings);
  const waiting = ['run', 'retry'].includes(action) ? answers.filter(({ state }) => state === 'paused').length : 0;
  if (answers.length > waiting) say(`${count(answers.length - waiting, 'task')} ${PAST_TENSE[action]}.`, { undo });
  if (waiting) say(`${count(waiting, 'task is', 'tasks are')} paused, so the run waits until you resume.`);
  if (warnings.length) say(warnings.join(' '), { bad: true });
};

/**
 * Run, pause, resume, retry or cancel each of these tasks, and report the result.
 * `unchanged`: the ids of those that are in the wanted state already. An undo leaves them alone.
 */
export const control = async (action, ids, body = {}, unchanged = []) => {
  if (action === 'cancel' && !(await confirmCancel(ids))) return;
  const { failures, answers } = await sendEach(ids, (id) => post(taskPath(id, action), body));
  const changed = answers.filter(({ id }) => !unchanged.includes(id));
  const opposite = OPPOSITE[action];
  const undo = opposite && { label: `Undo: ${opposite}`, work: () => control(opposite, changed.map(({ id }) => id)) };
  reportControl(action, changed, undo);
  if (answers.length > 0 && changed.length === 0) say('Nothing was changed.');
  for (const [mayHaveChanged, group] of Map.groupBy(failures, (failure) => failure.mayHaveChanged)) {
    const outcome = mayHaveChanged ? 'may not have been' : 'could not be';
    say(`${count(group.length, 'task')} ${outcome} ${PAST_TENSE[action]}: ${group[0].message}`, { bad: true });
  }
};

/**
 * Apply an action to all tasks that match a filter of `/v1/tasks`, and report it.
 * `review` resolves to what the node's answer does not tell: `total`, the number of tasks that changed, and `undo`.
 */
export const controlMatching = async (action, filter, review) => {
  const { told, warnings = [] } = await post(`/v1/tasks:${action}?${new URLSearchParams(filter)}`);
  const { total = told, undo } = await review?.().catch(() => null) ?? {}; // the action has succeeded all the same
  say([`${count(total, 'task')} ${PAST_TENSE[action]}.`, ...warnings].join(' '), { bad: warnings.length > 0, undo });
};

/** Cancel one run of a task. `run`: its id; by default the current one. */
export const cancelRun = async (id, run) => {
  const question = 'Cancel this run? The task keeps its schedule, and its next run collects what is missing.';
  if (!(await confirmed(question, 'Cancel the run', 'Keep the run'))) return;
  const { warnings } = await post(taskPath(id, 'cancel-run'), { run });
  say(['Cancelling the run.', ...warnings].join(' '), { bad: warnings.length > 0 });
};

/** Show a button that marks an unusual run as normal. `run`: its id; by default the last unusual run. */
export const normalButton = (id, run) => {
  const markNormal = async () => {
    await post(taskPath(id, 'normal'), { run });
    const undo = { label: 'Undo: it was unusual', work: () => post(taskPath(id, 'normal'), { run, undo: true }) };
    say('Runs like this one raise no alert now.', { undo });
  };
  return button('That was normal', markNormal, { kind: 'small', role: 'operator' });
};

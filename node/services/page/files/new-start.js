// The last step of the wizard: once, on a schedule or continuously, and the start.

import { confirmed, say } from './act.js';
import { Problem, get, post, taskPath } from './api.js';
import { drawLogo } from './catalog.js';
import { h } from './dom.js';
import { hasTables, isEndless, listSelected, mirrorsDeletes, proposeName } from './draft.js';
import { drawField, drawSelect } from './form.js';
import { icon } from './icons.js';
import { tryTask } from './preview.js';
import { drawProblem } from './refusals.js';
import { storeSecrets } from './secrets.js';
import { capitalize, count, formatError, prose } from './show.js';

const SCHEDULES = [
  ['every 1m', 'Every minute'],
  ['every 5m', 'Every 5 minutes'],
  ['every 15m', 'Every 15 minutes'],
  ['every 1h', 'Every hour'],
  ['every 6h', 'Every 6 hours'],
  ['daily', 'Every day'],
  ['cron', 'Cron expression'],
];
const STATEMENT = /`((?:(?:ALTER|CREATE|GRANT|SET|SELECT|CALL) |rs\.|db\.)[^`]*)`/;
const NAMED_TABLES = 8;

/** Draw the choice of how the task runs, its name, and the button that starts it. */
export function drawStartStep(wizard) {
  const { draft } = wizard;
  const details = h('div.stack');
  const showDetails = () => {
    const draw = { once: () => [], schedule: drawSchedule, continuous: drawContinuous }[draft.run.kind];
    details.replaceChildren(h('div.stack', null, draw(wizard, showDetails)));
    details.hidden = draft.run.kind === 'once';
  };
  const choose = (kind) => {
    draft.run.kind = kind;
    wizard.update();
    showDetails();
  };
  if (!canFollow(draft) && draft.run.kind === 'continuous') draft.run.kind = 'once';
  const name = drawName(wizard);
  showDetails();
  return wizard.drawForm([
    wizard.drawHeading('When should it run?'),
    drawRoute(draft),
    h('div.run-kinds', { role: 'radiogroup', 'aria-label': 'When it runs' },
      listRunKinds(draft).map((kind) => drawRunKind(kind, draft.run.kind, choose))),
    details,
    name,
  ], { label: 'Start the task', submit: () => startDraft(wizard) });
}

const canFollow = (draft) => isEndless(draft) || (hasTables(draft) && Boolean(draft.source.entry.changes));

function listRunKinds(draft) {
  const continuous = canFollow(draft)
    ? 'Follow every change within seconds.'
    : 'Only for PostgreSQL, MySQL, MongoDB and queues.';
  return [
    { kind: 'once', title: 'Once', text: 'Copy now. You can run it again later.' },
    { kind: 'schedule', title: 'On a schedule', text: 'Copy now, and then at regular times.' },
    { kind: 'continuous', title: 'Continuously', text: continuous, disabled: !canFollow(draft) },
  ];
}

function drawRunKind({ kind, title, text, disabled = false }, chosen, choose) {
  return h('label.check', null,
    h('input', { type: 'radio', name: 'run', checked: kind === chosen, disabled, onchange: () => choose(kind) }),
    h('span', null, h('strong', null, title), h('small', null, text)));
}

function drawRoute(draft) {
  const drawEnd = ({ entry, connection, options }, text) => h('div.named', null, drawLogo(entry), h('span', null,
    h('strong', null, connection?.name ?? entry.title),
    h('small', null, text || (options.path ?? connection?.url ?? options.url ?? entry.text))));
  const tables = hasTables(draft) && count(listSelected(draft).length, draft.source.entry.tableOption);
  return h('div.wizard-route', null, drawEnd(draft.source, tables), icon('arrow'), drawEnd(draft.sink));
}

function drawName(wizard) {
  const { draft } = wizard;
  const setName = (name) => {
    draft.name = name;
    input.value = name;
    wizard.update();
  };
  const oninput = () => {
    draft.isNameTyped = true;
    draft.name = input.value;
    wizard.update();
  };
  const attributes = { required: true, pattern: '[a-z0-9\\-]{1,63}', 'data-pointer': '/name', autocomplete: 'off' };
  const input = h('input', { ...attributes, value: draft.name, oninput });
  if (!draft.isNameTyped) {
    setName(proposeName(draft));
    findFreeName(draft.name, wizard.tenant).then((name) => !draft.isNameTyped && setName(name), () => {});
  }
  return h('div.fields', null, drawField('Task name', input, 'Lower-case letters, digits and hyphens.'));
}

async function findFreeName(stem, tenant) {
  const { items } = await get('/v1/tasks', { name: `${stem}*`, tenant });
  const taken = items.map(({ name }) => name);
  let name = stem;
  for (let number = 2; taken.includes(name); number += 1) name = `${stem}-${number}`;
  return name;
}

function drawSchedule(wizard, redraw) {
  const { draft, draft: { run } } = wizard;
  const choose = (key) => (value) => {
    const position = [...wizard.root.querySelectorAll('select')].indexOf(document.activeElement);
    run[key] = value;
    wizard.update();
    redraw();
    wizard.root.querySelectorAll('select')[position]?.focus();
  };
  const drawInput = (key, attributes) => h('input', {
    ...attributes,
    required: true,
    value: run[key],
    'data-pointer': '/schedule',
    oninput: ({ target }) => {
      run[key] = target.value;
      wizard.update();
    },
  });
  const zone = `In the time zone ${Intl.DateTimeFormat().resolvedOptions().timeZone}.`;
  return [
    h('div.fields', null,
      drawField('Repeat', drawSelect(SCHEDULES, run.schedule, choose('schedule'))),
      run.schedule === 'daily' && drawField('At', drawInput('time', { type: 'time' }), zone),
      run.schedule === 'cron'
        && drawField('Cron expression', drawInput('cron', { placeholder: 'e.g. 30 6 * * 1-5' }), zone),
      drawCursorChoice(draft, choose)),
    !isEndless(draft) && h('p.notice.info', null, describeRuns(draft, wizard.buildTask())),
  ];
}

function drawCursorChoice(draft, choose) {
  const { run, source, sink } = draft;
  if (!['incremental', 'full'].every((mode) => source.entry.info.modes.includes(mode))) return null;
  if (hasTables(draft)) {
    const choices = [[true, 'Only new and changed rows'], [false, 'All rows']];
    const hasCursor = listSelected(draft).some(({ cursor }) => cursor);
    return hasCursor && drawField('Each run reads', drawSelect(choices, run.isIncremental, choose('isIncremental')));
  }
  return drawColumnCursor(run, [...draft.columns.get('')?.keys() ?? []], sink.entry.info.modes, choose);
}

/**
 * Draw the choice of `cursor` and `key` for a source without tables. `modes`: the write modes of the sink.
 * `choose` takes one of the two names, and returns the function that gets its new value.
 */
export function drawColumnCursor({ cursor, key }, known, modes, choose) {
  const columns = [...new Set([...known, cursor, key])].filter(Boolean);
  const cursors = [['', 'All rows'], ...columns.map((name) => [name, `Rows with a higher ${name}`])];
  const keys = [['', 'None: append the rows'], ...columns.map((name) => [name, name])];
  return [
    drawField('Each run reads', drawSelect(cursors, cursor, choose('cursor'))),
    Boolean(cursor) && modes.includes('upsert')
      && drawField('Key', drawSelect(keys, key, choose('key')), 'A row replaces the one with the same key.'),
  ];
}

function describeFullRuns(sink, modes) {
  const mode = sink.mode ?? ((sink.key && 'upsert') || (modes.includes('replace') ? 'replace' : 'append'));
  if (mode === 'append') return 'Each run reads all rows and adds them to the earlier ones, so rows will repeat.';
  if (mode === 'upsert' && !['delete', 'mark'].includes(sink.on_delete)) {
    return 'Each run reads all rows and updates the copy by key. Deleted rows will stay in the copy.';
  }
  return 'Each run reads all rows, so updates and deletes in the source reach the copy.';
}

function describeRuns(draft, task) {
  if (!task.incremental) return describeFullRuns(task.sink, draft.sink.entry.info.modes);
  const upserts = draft.sink.entry.info.modes.includes('upsert') && task.sink.mode !== 'append';
  const tables = listSelected(draft);
  const keyless = tables.filter(({ cursor, key }) => cursor && upserts && !key.length);
  const appendsAll = task.streams?.['*'] || task.sink.mode === 'upsert';
  const appended = keyless.filter(({ cursor }) => appendsAll || cursor !== task.incremental.field);
  const isFull = (table) => !table.cursor || (keyless.includes(table) && !appended.includes(table));
  const names = tables.filter(isFull).map(({ name }) => name);
  const listed = names.length > NAMED_TABLES ? count(names.length, 'table') : names.join(', ');
  return [
    'A cursor does not see deleted rows, so they stay in the copy. ',
    !(upserts && (hasTables(draft) || task.sink.key)) && 'A changed row is added again, beside its earlier version. ',
    appended.length > 0 && 'In a table without a key, a changed row is added again. ',
    names.length > 0 && `Copied in full each time, for lack of a cursor or a key: ${listed}.`,
  ];
}

function drawContinuous(wizard) {
  const { draft } = wizard;
  if (!hasTables(draft)) return [h('p.notice.info', null, 'The task reads new rows until you pause it.')];
  const result = h('div.stack', { 'aria-live': 'polite' });
  const check = async () => {
    result.replaceChildren(h('p.waiting', null, 'Checking the settings of the server…'));
    result.replaceChildren(h('div.stack', null, await checkServer(wizard, check), drawPublication(wizard)));
  };
  check();
  const effect = mirrorsDeletes(draft)
    ? 'The sink becomes a mirror: all rows are loaded, and then every insert, update and delete is applied.'
    : 'The sink gets a history: all rows, and then a row for every insert, update and delete.';
  return [h('p.quiet', null, effect), result];
}

/** Try to follow the changes, and draw what the server lacks for that. */
async function checkServer(wizard, checkAgain) {
  try {
    const { warnings } = await tryTask(wizard.buildTask());
    return [
      h('p.notice.good', null, 'The server is ready for change data capture.'),
      warnings.map((warning) => h('div.notice.remedies', null, drawRemedy(capitalize(warning)))),
    ];
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    if (error.remedies.includes('source.publication')) {
      wizard.draft.run.publication = 'collect'; // the name in the statement that the error proposes
      wizard.update();
    }
    const again = h('div.actions', null, h('button', { type: 'button', onclick: checkAgain }, 'Check again'));
    return [drawServerProblem(error), again];
  }
}

/** Draw the name of the publication, once the server has asked for one. */
function drawPublication(wizard) {
  const { run } = wizard.draft;
  const oninput = ({ target }) => {
    run.publication = target.value;
    wizard.update();
  };
  const help = 'The one that an administrator has created. If this is empty, the task creates its own.';
  return run.publication !== undefined
    && h('div.fields', null, drawField('Publication', h('input', { value: run.publication, oninput }), help));
}

function drawServerProblem(problem) {
  if (problem.errors.length) return drawProblem(problem);
  return h('div.notice.bad.remedies', { role: 'alert' },
    h('strong', null, 'The server is not ready for change data capture.'),
    drawRemedy(formatError(problem.message)));
}

/** Draw a message of the API. Each statement in it becomes a block that can be copied. */
function drawRemedy(message) {
  const parts = message.split(STATEMENT);
  const drawText = (text) => text && h('p', null, prose(text.replace(/^[,.] /, '')));
  return h('div', null, parts.map((part, index) => (index % 2 ? h('pre', null, part.replace(/;?$/, ';')) : drawText(part))));
}

/** Ask whether to start a task whose preview has failed with this error. Without an error, there is nothing to ask. */
export async function confirmStart(error) {
  const question = `Start although the preview has failed? The first run will probably fail too: ${error}`;
  return !error || confirmed(question, 'Start anyway');
}

async function startDraft(wizard) {
  await wizard.preview?.loading;
  if (!(await confirmStart(wizard.draft.previewError))) return;
  const task = wizard.buildTask();
  await storeSecrets(task, wizard.ownTenant);
  if (wizard.draft.run.kind === 'continuous') await tryTask(task);
  await startTask(wizard, task, { runsNow: true });
}

/** Create the task and open it. `runsNow`: a scheduled task does not wait for its first scheduled time. */
export async function startTask(wizard, task, { runsNow = false } = {}) {
  const plans = await post('/v1/tasks/plan', task);
  if (plans.some(({ does }) => does !== 'create')) {
    const message = `there is already a task named ${task.name}`;
    throw new Problem({ status: 409, errors: [{ pointer: '/name', message, remedy: 'choose another name' }] });
  }
  const created = await post('/v1/tasks', task);
  wizard.isFinished = true;
  try {
    if (runsNow && task.schedule) await post(taskPath(created.id, 'run'));
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    say(`The task was created, but waits for its schedule: ${error.message}`, { bad: true });
  }
  location.hash = Array.isArray(created) ? '#/tasks?sort=-created' : `#/tasks/${created.id}`;
}

// Edits a task, by form or as TOML, and shows what the change will do before it is applied.

import { control, say } from './act.js';
import { Problem, ask, get, taskPath } from './api.js';
import { loadSystems } from './catalog.js';
import { h, waitForClick } from './dom.js';
import { drawFields, formatTask, readDefinition } from './form.js';
import { formatLabel } from './labels.js';
import { guardInput } from './leaving.js';
import { drawProblem, markProblems, placeErrors } from './refusals.js';
import { storeSecrets } from './secrets.js';
import { card, prose, table } from './show.js';
import { nameTask } from './task-cells.js';
import { DataEditor } from './task-edit-data.js';
import { formatValue, hasEnded, renderCardTitle, renderSentence, taskAddress } from './task-parts.js';

const TOML = 'application/toml';
const text = (description, example) => ({ type: 'string', description, examples: [example] });
const whole = (description, example) => ({ type: 'integer', description, examples: [example] });
const SCHEDULE_OPTIONS = {
  schedule: text('`every 15m`, or cron such as `0 6 * * *`. Leave it empty to run only on request.', 'every 1h'),
  timezone: text('The time zone of a cron schedule. By default UTC.', 'Europe/Berlin'),
  priority: whole('From 0 to 9. Tasks with a higher number go first. By default 5.', 7),
};
const LIMIT_OPTIONS = {
  rate: { ...text('Rows a second on all nodes together. By default unlimited.', '500/s'), type: ['string', 'number'] },
  concurrency: whole('Shards that run at once. By default all of them.', 4),
};
const RANGE_OPTIONS = {
  from: text('The first value to collect.', '2024-01-01'),
  to: text('The end of the range. This value is not included.', '2025-01-01'),
};

let editor = null; // it holds what was typed, so refreshes of the page must not replace it

addEventListener('hashchange', () => {
  if (location.hash !== editor?.address) editor = null;
});

/** Show the editor of a task. The same element is returned until the user leaves it. */
export function renderEditor(task, mesh) {
  if (editor?.id !== task.id) editor = { id: task.id, address: location.hash, element: createEditor(task, mesh) };
  return editor.element;
}

async function createEditor(task, mesh) {
  const reads = [readDefinition(task), get('/v1/plugins'), loadSystems()];
  const [{ task: draft }, plugins] = await Promise.all(reads).catch((error) => {
    editor = null;
    throw error;
  });
  const review = h('div.stack.review');
  const session = { task, mesh, plugins, draft, textarea: null, body: h('div.stack'), review };
  const onsubmit = (event) => {
    event.preventDefault();
    runStep(session, reviewChange);
  };
  session.switcher = h('div.chips');
  session.form = h('form.editor', { onsubmit, oninput: () => noteChange(session) }, session.body, session.review);
  guardInput(() => session.isChanged && session.form.isConnected);
  showForm(session);
  const title = h('div', null, h('h1', null, `Edit ${nameTask(task)}`));
  return h('div', { 'data-key': `edit ${task.id} ${performance.now()}` },
    h('p.quiet', null, h('a', { href: taskAddress(task) }, '← Back to the task')),
    h('div.title', null, title, session.switcher),
    session.form);
}

/** Run a step, and show a refusal of the API beside the fields. */
async function runStep(session, step) {
  try {
    markProblems(session.form, null);
    await step(session);
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    resetReview(session);
    session.review.prepend(drawProblem(placeErrors(session.form, error), 'The task was not changed.'));
    if (!session.form.querySelector('.field-error')) session.review.scrollIntoView({ block: 'nearest' });
  }
}

function noteChange(session) {
  session.isChanged = true;
  resetReview(session);
}

function resetReview(session) {
  if (session.review.children.length === 1 && session.review.firstChild.matches('.actions')) return;
  session.review.replaceChildren(h('div.actions', null,
    h('button.primary', null, 'Review the change'),
    h('a.button', { href: taskAddress(session.task) }, 'Leave without saving')));
}

function showContent(session, ...content) {
  const renderChoice = (label, isChosen, step) => h('button.chip', {
    'aria-pressed': String(isChosen),
    onclick: () => isChosen || runStep(session, step),
  }, label);
  const isText = Boolean(session.textarea);
  const choices = [renderChoice('Form', !isText, switchToForm), renderChoice('TOML', isText, switchToText)];
  session.switcher.replaceChildren(...choices);
  session.body.replaceChildren(...content.flat().filter(Boolean));
  resetReview(session);
}

async function readText(session) {
  if (session.textarea) return session.textarea.value;
  const task = session.data?.buildTask() ?? session.draft;
  await storeSecrets(task, session.mesh.tenant);
  const isUnused = ([name, value]) => name === 'limits' && Object.keys(value).length === 0;
  return (await formatTask(Object.fromEntries(Object.entries(task).filter((pair) => !isUnused(pair))))).toml;
}

async function switchToText(session) {
  const value = await readText(session);
  const rows = Math.max(16, value.split('\n').length + 2);
  session.textarea = h('textarea', { rows, value, spellcheck: 'false', 'aria-label': 'The task as TOML' });
  showContent(session, card(null, session.textarea));
}

async function switchToForm(session) {
  session.draft = (await formatTask(session.textarea.value)).task;
  showForm(session);
}

function showForm(session) {
  const { draft } = session;
  const drawOwn = (properties, values, pointer) => drawFields({ properties }, values, { pointer });
  session.textarea = null;
  if (!draft.source) {
    session.data = null;
    const hint = h('p.quiet', null, 'Choose TOML to edit the steps.');
    showContent(session, card('Schedule', drawOwn(SCHEDULE_OPTIONS, draft, '')), hint);
    return;
  }

  const sinks = [draft.sink ?? []].flat();
  draft.limits ??= {};
  session.data = new DataEditor(draft, session.plugins, session.mesh.tenant, () => noteChange(session));
  const reloadData = () => waitForClick().then(() => session.data?.reload());
  showContent(session,
    session.data.root,
    card('Schedule', drawOwn(SCHEDULE_OPTIONS, draft, '')),
    draft.range && card(`Range of ${draft.range.field}`, drawOwn(RANGE_OPTIONS, draft.range, '/range')),
    card('Limits', drawOwn(LIMIT_OPTIONS, draft.limits, '/limits')),
    h('div', { onchange: reloadData }, renderPlugin(session, 'source', draft.source, '/source')),
    sinks.map((sink, index) => renderPlugin(session, 'sink', sink, index ? `/sink/${index}` : '/sink')),
    h('p.quiet', null, 'Choose TOML to edit all other settings. The form keeps them as they are.'));
}

function renderPlugin({ plugins, data }, kind, values, pointer) {
  const plugin = plugins.find((each) => each.kind === kind && each.name === values?.plugin);
  if (!plugin) return null;
  const isSecret = (name) => JSON.stringify(plugin.options.properties[name]).includes('"secret"');
  const names = Object.keys(plugin.options.properties ?? {});
  const belongsToConnection = (name) => !(name in values) && (name === 'url' || isSecret(name));
  const hidden = values.connection ? names.filter(belongsToConnection) : [];
  if (kind === 'source' && data.noun) hidden.push('tables'); // they are picked from the list
  const link = values.connection && h('a', { href: `#/connections/${values.connection}` }, values.connection);
  return card(null,
    renderCardTitle(kind === 'sink' ? 'Sink' : 'Source', link && ['It uses the connection ', link, '.']),
    drawFields(plugin.options, values, { pointer, hidden, first: [] }));
}

async function reviewChange(session) {
  if (!session.textarea) await session.data?.check();
  const toml = await readText(session);
  const plan = await ask('POST', taskPath(session.task.id, 'plan'), toml, TOML);
  const latest = await get(taskPath(session.task.id));
  const isOutdated = JSON.stringify(latest.spec) !== JSON.stringify(session.task.spec);
  if (Object.keys(plan.changes).length === 0) {
    session.isChanged = false;
    resetReview(session);
    session.review.prepend(h('p.notice.info', { role: 'status' }, 'The task already has this definition.'));
    session.review.scrollIntoView({ block: 'nearest' });
    return;
  }
  const review = renderPlan(plan, isOutdated, renderApplyButtons(session, { toml, plan, latest }));
  session.review.replaceChildren(review);
  review.focus();
  review.scrollIntoView({ block: 'nearest' });
}

function describeSetting(value) {
  if (Array.isArray(value)) return value.map(describeSetting).join(typeof value[0] === 'object' ? '; ' : ', ');
  if (value === null || typeof value !== 'object') return formatValue(value);
  const { plugin, ...options } = value;
  const pairs = Object.entries(options).map(([name, inner]) => `${name} ${describeSetting(inner)}`).join(', ');
  return plugin ? `${plugin}: ${pairs}` : pairs;
}

function renderChangedValue(value) {
  return value === null ? h('span.quiet', null, 'default') : h('code', null, describeSetting(value));
}

function renderLoss({ effect, tables }) {
  return h('p.notice.bad', null, h('strong', null, 'This would destroy data: '),
    prose(tables.length > 0 ? `${effect}: ${tables.join(', ')}.` : `${effect}.`));
}

const canReload = ({ losses }) => losses.length > 0 && losses.every((loss) => loss.can_reload);

function renderPlan(plan, isOutdated, buttons) {
  const formatPart = (part, index, parts) => {
    if (['streams', 'mask', 'compute'].includes(parts[index - 1])) return part; // the name of a table or a column
    return /^\d+$/.test(part) ? Number(part) + 1 : formatLabel(part);
  };
  const formatPointer = (pointer) =>
    pointer.replace('/sink/0', '/sink').split('/').slice(1).map(formatPart).join(' › ');
  const rows = Object.entries(plan.changes).map(([pointer, values]) => ({
    key: pointer,
    cells: [formatPointer(pointer), ...values.map(renderChangedValue)],
  }));
  return h('section.card', { tabindex: -1 },
    h('h2', null, 'What this change will do'),
    isOutdated && h('p.notice.bad', null,
      'Someone else has changed the task since you opened it. Your change would undo theirs, as listed here.'),
    table([['Setting'], ['Now'], ['After the change']], rows),
    h(plan.starts_over ? 'div.notice' : 'div.notice.good', null,
      plan.effects.map((effect) => h('p', null, renderSentence(effect)))),
    plan.losses.map(renderLoss),
    canReload(plan) && h('p.notice.info', null, 'A reload by key keeps those rows: it reads all rows again and '
      + 'updates the copy. Rows that it does not read stay as they are, even if you have added a mask.'),
    plan.warnings.map((warning) => h('p.notice', null, renderSentence(warning))),
    buttons);
}

function renderApplyButtons(session, reviewed) {
  const renderButton = (tag, label, step) => h(tag, { type: 'button', onclick: () => runStep(session, step) }, label);
  const { plan, latest } = reviewed;
  const isIdle = latest.state === 'scheduled' || hasEnded(latest);
  return h('div.actions', null,
    renderButton('button.primary', plan.starts_over ? 'Apply and start over' : 'Apply the change', () =>
      applyChange(session, reviewed)),
    canReload(plan) && renderButton('button', 'Apply and reload by key', () =>
      applyChange(session, reviewed, { reload: true, runNow: isIdle })),
    isIdle && renderButton('button', 'Apply and run now', () => applyChange(session, reviewed, { runNow: true })),
    renderButton('button', 'Continue editing', resetReview));
}

async function applyChange(session, { toml, plan }, { runNow = false, reload = false } = {}) {
  const { task } = session;
  try {
    await ask('PUT', taskPath(task.id) + (reload ? '?reload=true' : ''), toml, TOML, { 'If-Match': `"${plan.revision}"` });
  } catch (error) {
    if (error.status !== 412) throw error;
    const detail = 'Someone has changed or run the task since your review. Review it again.';
    throw new Problem({ status: 412, detail });
  }
  session.isChanged = false;
  say('The task was changed.');
  location.hash = taskAddress(task);
  if (runNow) await control('run', [task.id]);
}

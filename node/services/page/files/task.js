// One task: its head, and the tabs below it.

import { asked, button, cancelRun, confirmed, control, reportControl, slowDown } from './act.js';
import { get, hasRole, post, taskPath } from './api.js';
import { renderTaskLetters } from './dead-letters.js';
import { h } from './dom.js';
import { readDefinition } from './form.js';
import { capitalize, card, localTime, number, properties, prose, state, table, tabs, when } from './show.js';
import { renderTaskSites } from './sites.js';
import { describeSteps, nameTask, renderBatchLink, renderSchedule, renderStatus } from './task-cells.js';
import { renderComparison } from './task-compare.js';
import { renderEditor } from './task-edit.js';
import { canCompare, hasEnded, saveFile, taskAddress } from './task-parts.js';
import { renderRuns } from './task-runs.js';
import { renderStreams } from './task-streams.js';
import { renderSummary } from './task-summary.js';
import { renderTaskTargets } from './task-targets.js';
import { canRetryPastRuns } from './verdict.js';

const ACTION_HINTS = {
  retry: 'Repeat what has failed',
  run: 'Start a new run',
  pause: 'Stop collecting until you resume the task',
  cancel: 'Stop the task and its schedule. The copy is kept.',
};

let formatted = { spec: '', toml: '' }; // the last definition that was converted to TOML

/** Show the task `ref` with the tab `part`. Each tab is a function of {task, query, mesh, refresh, nameNode}. */
export async function task({ ref, part, query, mesh, refresh }) {
  const current = await get(taskPath(ref));
  if (part === 'edit' && hasRole('operator')) return [await renderEditor(current, mesh)];
  const nameNode = (id) => mesh.nodes.find((node) => node.id === id)?.name ?? id;
  const context = { task: current, query, mesh, refresh, nameNode };
  const address = `#/tasks/${encodeURIComponent(ref)}`;
  return tabs(renderHead(current, mesh), address, part, listParts(current, part), context);
}

function listParts(current, chosen) {
  const { dead_letters: letters, sites, targets, source } = current;
  const compare = canCompare(current) || chosen === 'compare' ? [['compare', 'Compare', renderComparison]] : [];
  const common = [['log', 'Log', renderLog], ['definition', 'Definition', renderDefinition]];
  if (!source) return [['', 'Summary', renderSummary], ['runs', 'Runs', renderRuns], ...common];
  if (sites) return [['', 'Sites', renderTaskSites], ...compare, ...common];
  return [
    ['', 'Summary', renderSummary],
    targets ? ['targets', 'Targets', renderTaskTargets] : ['streams', 'Tables', renderStreams],
    ['runs', 'Runs', renderRuns],
    ...compare,
    ['dead-letters', ['Dead letters', letters > 0 && h('span.tab-count', null, number(letters))], renderTaskLetters],
    ...common,
  ];
}

function renderHead(current, mesh) {
  const tenant = current.tenant !== 'default' && ` / ${current.tenant}`;
  const [badges] = renderStatus(current, mesh);
  const [schedule] = renderSchedule(current);
  return h('div.task-head', null,
    h('p.quiet', null, h('a', { href: '#/tasks' }, 'Tasks'), tenant, ` / ${nameTask(current)}`),
    h('div.title', null,
      h('div.task-name', null, h('h1', null, nameTask(current)), badges),
      h('div.actions', null, hasRole('operator') && [
        renderAcceptButton(current), renderButtons(current), renderDueButton(current),
      ])),
    current.spec.description && h('p.quiet', null, current.spec.description),
    properties([
      ...listWorkFacts(current),
      ['Batch', current.batch && renderBatchLink(current)],
      ['Schedule', schedule],
      ['Next run', current.next_run_at && when(current.next_run_at)],
    ]));
}

function listWorkFacts({ source, sinks, spec, sites }) {
  if (!source) return [['Steps', describeSteps(spec)]];
  return [
    ['Source', renderEndpoint(source, spec.source, sites)],
    ['Sink', sinks.map((sink, index) => renderEndpoint(sink, spec.sink[index]))],
  ];
}

function renderEndpoint({ system, place, objects }, { connection }, isAtSites = false) {
  const link = connection && !isAtSites && h('a', { href: `#/connections/${connection}` }, connection);
  const where = link || connection || place;
  return h('div', null, `${system} `, h('span.place', null, where, objects && ` › ${objects}`));
}

function renderAcceptButton({ id, run }) {
  const names = run?.held_back ?? [];
  const accept = async () => {
    const question = `Accept what is new? ${names.join(', ')} will be copied without a mask.`;
    if (await confirmed(question, 'Accept and run')) await control('run', [id], { accept_new: true, queue: true });
  };
  const title = 'The task hides fields, so it holds back new tables and columns';
  return names.length > 0 && button('Accept new columns', accept, { kind: 'primary', title });
}

function renderDueButton({ id, spec }) {
  const runPastDays = async () => {
    const label = 'A day such as 2027-01-02, or a period such as 2026-12-01..2026-12-31';
    const submit = async ({ due = '' }) => reportControl('run', [await post(taskPath(id, 'run'), { due })]);
    await asked('Run past days', 'Run', [['due', label, '']], submit);
  };
  const usesDue = /\{due[-+0-9a-z]*:(epoch|[^{}]*%)/.test(JSON.stringify({ ...spec, description: '' }));
  return usesDue && button('Run past days', runPastDays);
}

function renderButtons(current) {
  const act = (action, label, kind) =>
    button(label, () => control(action, [current.id]), { kind, title: ACTION_HINTS[action] });
  const edit = h('a.button', { href: taskAddress(current, 'edit') }, 'Edit');
  const isRecurring = Boolean(current.spec.schedule || current.spec.after?.length);
  if (isRecurring && current.state === 'cancelled') return [act('run', 'Start again', 'primary'), edit];
  if (hasEnded(current)) {
    const canRetry = current.state === 'partial' ? Boolean(current.last_error) : current.state !== 'succeeded';
    return [canRetry && act('retry', 'Retry', 'primary'), act('run', 'Run again'), edit];
  }
  const openRun = current.run && !hasEnded(current.run) ? current.run.id : null;
  const hasOpenRun = openRun !== null || current.state === 'pending';
  const isWaiting = current.state === 'scheduled';
  const hasFailed = isWaiting && (current.last_run === 'failed' || current.sites?.statuses.failing > 0);
  return [
    (hasFailed || (isWaiting && canRetryPastRuns(current))) && act('retry', 'Retry', 'primary'),
    isWaiting && act('run', 'Run now', hasFailed ? '' : 'primary'),
    current.state === 'paused' ? act('resume', 'Resume', 'primary') : act('pause', 'Pause'),
    isWaiting && current.sites?.statuses.paused > 0 && act('resume', 'Resume all'),
    edit,
    current.source && button('Slow down', () => slowDown([current])),
    isRecurring && hasOpenRun && button('Cancel run', () => cancelRun(current.id, openRun)),
    act('cancel', 'Cancel task', 'danger'),
  ];
}

async function renderLog({ task: current }) {
  const entries = await get(taskPath(current.id, 'log'), { full: true });
  const rows = entries.map(({ at, text, level, node }, index) => ({
    key: entries.length - index,
    cells: [
      at ? localTime(at) : 'Now',
      [renderLevel(level), prose(capitalize(hideRunIds(text))), node && h('span.quiet', null, ` · ${node}`)],
    ],
  }));
  return card(null, table([['When'], ['What happened']], rows, 'Nothing has happened yet.'));
}

const renderLevel = (level) => level !== 'info' && [state(level === 'error' ? 'failed' : level, level), ' '];

const hideRunIds = (text) => text.replace(/\brun (0-submit|\d{8}T\S*[^\s:])/g, 'run');

async function renderDefinition({ task: current }) {
  const spec = JSON.stringify(current.spec);
  if (formatted.spec !== spec) formatted = { spec, toml: (await readDefinition(current)).toml };
  const { toml } = formatted;
  const log = await get(taskPath(current.id, 'log'));
  const edits = log.filter(({ kind }) => kind === 'edit');
  const rows = edits.map(({ at, text }) => ({ key: at, cells: [localTime(at), capitalize(text)] }));
  const download = () => saveFile(`${current.name ?? current.id}.toml`, [toml]);
  return [
    card(null,
      h('div.title', null,
        h('div', null, h('h2', null, 'Task file'), h('p.quiet', null, 'Created ', when(current.created_at), '.')),
        h('div.actions', null, button('Download', download))),
      h('pre', { tabindex: 0 }, toml)),
    rows.length > 0 && card('Recent changes', table([['When'], ['Change']], rows)),
  ];
}

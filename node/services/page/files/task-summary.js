// The first tab of a task: what needs attention, its streams, its coverage and its runs.

import { normalButton } from './act.js';
import { get, hasRole, taskPath } from './api.js';
import { h } from './dom.js';
import { amount, bytes, card, count, duration, formatError, nameHost, properties, when } from './show.js';
import { isStreaming } from './task-cells.js';
import { renderCoverage } from './task-coverage.js';
import { readComparison, renderCardTitle, renderSentence, taskAddress } from './task-parts.js';
import { listChangedValues, renderRunCharts, renderRunFacts } from './task-runs.js';
import { isSkipped, renderStreamTable } from './task-streams.js';
import { renderTargetsCard } from './task-targets.js';

const MAX_STREAMS = 12;
const MODES = { full: 'All rows in each run', incremental: 'New and changed rows', range: 'A range of values' };

/** Show the summary of a task. */
export async function renderSummary({ task, nameNode }) {
  const read = (part) => get(taskPath(task.id, part));
  const [why, streams, runs, coverage, comparison] = await Promise.all([
    read('why'),
    read('streams'),
    read('runs'),
    task.mode === 'range' && read('coverage'),
    readComparison(task, { summary: true }),
  ]);
  return [
    renderNotices(task, why, comparison),
    task.targets ? renderTargetsCard(task) : task.source && renderStreamsCard(task, streams, comparison),
    coverage && renderCoverage(task, coverage),
    task.run && renderLatestRun(task),
    runs.length > 1 && card('Runs', renderRunCharts(task, runs)),
    renderDetails(task, nameNode),
  ];
}

function renderNotices(task, why, comparison) {
  const link = (part, label) => h('a', { href: taskAddress(task, part) }, label);
  const anomalies = task.run?.anomalies.map(({ text }) => text).join('; ');
  const changedValues = task.run ? listChangedValues(task.run) : [];
  const lost = task.dead_letters === 1 ? 'is' : 'are';
  return [
    renderFailure(task, why),
    renderStoppedTables(task),
    task.avoided_hosts.filter(({ host }) => host !== task.reason_fault?.host).map(renderAvoidedHost),
    renderWaiting(task, why),
    task.late_s > 0 && h('p.notice', null, `This run should have ended ${duration(task.late_s)} ago.`),
    comparison?.state === 'different' && h('p.notice.bad', null,
      'The copy differed from the source ', when(comparison.finished_at), '. ',
      link('compare', 'See the rows')),
    task.dead_letters > 0 && h('p.notice', null,
      `${count(task.dead_letters, 'row')} could not be stored, and ${lost} missing from the sink. `,
      link('dead-letters', 'See the dead letters')),
    anomalies && h('p.notice', null,
      `The last run was unusual: ${anomalies}.`, hasRole('operator') && normalButton(task.id, task.run.id)),
    [...new Set([...task.warnings, ...changedValues])].map((warning) => h('p.notice', null, renderSentence(warning))),
  ];
}

function renderFailure(task, why) {
  const isRetrying = task.reason_code === 'retrying';
  const hasFailed = !isStreaming(task) && (task.last_run === 'failed' || task.last_error);
  if (!isRetrying && !hasFailed) return null;
  const causes = isRetrying || !task.last_error ? why.errors : [nameHost(task.last_error, task.last_fault)];
  const sides = isRetrying || !task.last_fault ? why.failed_sides : [task.last_fault.side];
  const outcome = task.last_run === 'partial' ? 'The last run failed in part' : 'The last run failed';
  return h('section.notice.bad', null,
    h('h2', null, isRetrying ? 'This run has errors, and is trying again' : outcome),
    causes.slice(0, 5).map((cause) => h('p', null, renderSentence(formatError(cause)))),
    sides.map((side) => linkCulprit(task, side)));
}

function renderAvoidedHost({ host, error, failed_at: failedAt, succeeded_on: others }) {
  return h('p.notice', null,
    `The task failed on ${host} `, when(failedAt), others.length > 0 && `, but works on ${others.join(', ')}`, '. ',
    renderSentence(formatError(error)));
}

/** Show cause and remedy in full, because the list of streams cuts them off. A run that ends fails with them. */
function renderStoppedTables(task) {
  const stopped = task.changes?.tables.filter(({ state }) => state === 'stopped') ?? [];
  return isStreaming(task) && stopped.slice(0, 5).map(({ name, reason, fault }) =>
    h('p.notice.bad', null, renderSentence(nameHost(`table ${name} is stopped: ${reason}`, fault))));
}

/** Link to the connection of the source or the sink that has failed. It can be tested and repaired there. */
function linkCulprit({ spec, tenant }, side) {
  const { connection } = { source: spec.source, sink: spec.sink?.length === 1 && spec.sink[0] }[side] || {};
  const href = `#/connections/${connection}?tenant=${tenant}`;
  return connection && h('p', null, h('a', { href }, `Check the connection ${connection}`));
}

function renderWaiting(task, why) {
  const isStuck = task.reason_code === 'no-node' || ['paused', 'pending'].includes(task.state);
  const isHeld = task.state === 'running' && task.reason_code === 'waiting';
  const reason = task.state === 'pending' ? why.reasons[0] : task.reason;
  return (isStuck || isHeld) && reason && h('p.notice.info', null, renderSentence(reason));
}

function renderStreamsCard(task, streams, comparison) {
  const needsAttention = (stream) => (stream.error || stream.dead_letters ? 1 : -isSkipped(stream));
  const first = streams.toSorted((one, other) => needsAttention(other) - needsAttention(one)).slice(0, MAX_STREAMS);
  const isCut = streams.length > MAX_STREAMS;
  const all = isCut && h('a', { href: taskAddress(task, 'streams') }, `Show all ${count(streams.length, 'table')}`);
  return card(null,
    renderCardTitle('Tables', null, all),
    renderStreamTable(task, isCut ? first : streams, comparison));
}

function renderLatestRun(task) {
  const timeline = h('a', { href: taskAddress(task, 'runs', { run: task.run.id }) }, 'Show its timeline');
  const title = task.run.finished_at ? 'Last run' : 'This run';
  return card(null, renderCardTitle(title, null, timeline), renderRunFacts(task, task.run));
}

function renderDetails({ spec, changes, ...task }, nameNode) {
  const formatBytes = (value) => typeof value === 'number' && bytes(value);
  return card('Details', properties([
    ['Reads', changes ? 'The change log' : task.source && MODES[task.mode]],
    ['Replication slot', changes?.slot],
    ['Log not yet read', formatBytes(changes?.lag_bytes)],
    ['Log kept by the source', formatBytes(changes?.retained_bytes)],
    ['Written in 24 hours', formatBytes(task.run?.sink_bytes_per_day)],
    ['Waiting', task.run?.sink_wait],
    ['Priority', `${task.priority} of 9`],
    ['Rate limit', spec.limits?.rate && `${amount(spec.limits.rate)} a second`],
    ['Scheduler', task.steward && nameNode(task.steward)],
    ['Created', when(task.created_at)],
    ['ID', task.id],
  ]));
}

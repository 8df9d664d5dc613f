// The runs of a task: on a time axis, in a table, and one run in detail.

import { button, normalButton } from './act.js';
import { get, getFile, hasRole, taskPath } from './api.js';
import { h, svg } from './dom.js';
import {
  amount, bar, bytes, capitalize, card, count, duration, emptyState, formatError, formatExactTime, localTime, nameHost,
  number, properties, state, table,
} from './show.js';
import { renderSentence, saveFile, taskAddress } from './task-parts.js';
import { renderShards } from './task-shards.js';
import { listTicks, makeScale, renderAxis, renderGrid, toPercent } from './time-axis.js';

const MAX_RUNS = 200;
const MIN_AXIS_MS = 10000;
const MIN_BAR_SHARE = 0.05;
const LEGEND = [['succeeded', 'Succeeded'], ['partial', 'Incomplete or unusual'], ['failed', 'Failed']];

/** Show all runs, or the one that the query names. */
export async function renderRuns({ task, query, nameNode }) {
  const runs = await get(taskPath(task.id, 'runs'));
  if (!runs.length) {
    return card(null, emptyState('tasks', 'No runs yet', 'The first run appears here as soon as it starts.'));
  }
  const chosen = runs.length === 1 ? runs[0] : runs.find(({ id }) => id === query.get('run'));
  if (!chosen) return [card(null, renderRunCharts(task, runs)), card(null, renderRunTable(task, runs))];
  return [
    runs.length > 1 && h('a', { href: taskAddress(task, 'runs') }, '← All runs'),
    card(['Run of ', localTime(chosen.started_at)], renderRunFacts(task, chosen), renderRemarks(chosen),
      h('div.actions', null, button('Download report', () => downloadReport(task, chosen)))),
    await renderShards(task, chosen, nameNode),
  ];
}

async function downloadReport(task, run) {
  const report = await getFile(`${taskPath(task.id, 'report')}?run=${run.id}`, 'application/json');
  saveFile(`report-${run.id}.json`, [report]);
}

const measureSeconds = (run) => (new Date(run.finished_at ?? Date.now()) - new Date(run.started_at)) / 1000;

/** Show a due time in the time zone of its task, because that is the day which the run has collected. */
const renderDue = ({ due_at: due }) => due && h('span', { title: due }, due.slice(0, 16).replace('T', ' '));

/** Show the figures of a run. */
export function renderRunFacts(task, run) {
  const { read, written, skipped, dead } = run.records;
  const speed = run.rate > 0 && h('small.below', null, `${amount(run.rate)} rows/s`);
  return [
    !run.finished_at && !task.changes && run.progress !== null && bar(run.progress),
    properties([
      ['State', state(run.state)],
      ['Due', renderDue(run)],
      ['Started', run.started_at && localTime(run.started_at)],
      ['Duration', run.started_at && [duration(measureSeconds(run)), speed]],
      ['Time left', run.eta_s !== null && duration(run.eta_s)],
      ['Read', task.source && [count(read, 'row'), run.bytes > 0 && h('small.below', null, bytes(run.bytes))]],
      ['Written', task.source && count(written, 'row')],
      ['Filtered out', skipped > 0 && count(skipped, 'row')],
      ['Rejected', dead > 0 && count(dead, 'row')],
    ]),
    (run.notes ?? []).map((text) => h('p.quiet', null, text)),
  ];
}

/** Describe the values that a run could not store exactly. */
export const listChangedValues = ({ records }) =>
  Object.entries(records.changed_values).map(([why, total]) => `${count(total, 'value')} changed in ${why}`);

function listWarnings({ warnings, anomalies, schema_changes: changes, records }) {
  return [
    ...anomalies.map(({ text }) => text),
    ...warnings,
    ...listChangedValues({ records }),
    ...Object.entries(records.dropped).map(([why, total]) => `${number(total)} left out: ${why}`),
    ...changes,
  ];
}

function renderRemarks(run) {
  const warnings = listWarnings(run);
  return [
    run.error && h('p.notice.bad', null, renderSentence(formatError(nameHost(run.error, run.fault)))),
    warnings.length > 0 && h('div.notice', null, warnings.map((text) => h('p', null, renderSentence(text)))),
  ];
}

function renderRunTable(task, runs) {
  const renderRemark = (text) => h('span.reason', { title: text }, formatError(text));
  const hasDueTimes = runs.some((run) => run.due_at);
  const rows = runs.slice(-MAX_RUNS).reverse().map((run) => ({
    key: run.id,
    cells: [
      h('a', { href: taskAddress(task, 'runs', { run: run.id }) }, localTime(run.started_at)),
      ...(hasDueTimes ? [renderDue(run)] : []),
      state(run.state),
      run.started_at ? duration(measureSeconds(run)) : '–',
      number(run.records.written),
      number(run.records.dead),
      [
        [nameHost(run.error, run.fault), ...listWarnings(run)].filter(Boolean).slice(0, 2).map(renderRemark),
        run.anomalies.length > 0 && hasRole('operator') && normalButton(task.id, run.id),
      ],
    ],
  }));
  const columns = [
    ['Started'], ...(hasDueTimes ? [['Due']] : []),
    ['State'], ['Duration', 'number wide'], ['Rows written', 'number'], ['Rejected', 'number wide'],
    ['Errors and warnings', 'wide'],
  ];
  return table(columns, rows);
}

/** Show the rows and the duration of each run on a time axis, and what is expected of the next one. */
export function renderRunCharts(task, allRuns) {
  const runs = allRuns.filter((run) => run.started_at).slice(-MAX_RUNS);
  if (!runs.length) return null;
  const times = runs.map((run) => Date.parse(run.started_at));
  const [first, last] = [Math.min(...times), Math.max(...times)];
  const margin = Math.max((last - first) / 30, (MIN_AXIS_MS - (last - first)) / 2);
  const axis = { place: makeScale(first - margin, last + margin), ticks: listTicks(first - margin, last + margin) };
  const legend = LEGEND.map(([word, label]) => h('span.key', { 'data-state': word }, label));
  return [
    h('div.lanes', null,
      task.source
        && renderLane(task, runs, axis, { title: 'Rows read', measure: (run) => run.records.read, format: amount }),
      renderLane(task, runs, axis, { title: 'Duration', measure: measureSeconds, format: duration }),
      h('span'),
      renderAxis(axis.ticks)),
    h('div.legend', null, legend),
    task.forecast && renderForecast(task.forecast),
  ];
}

/** A failed run has a cross above its bar, so that it stands out although it has read nothing. */
function renderLane(task, runs, { place, ticks }, { title, measure, format }) {
  const top = Math.max(...runs.map(measure));
  const width = runs.length > 40 ? 4 : 8;
  const renderBar = (run) => {
    const height = Math.max(MIN_BAR_SHARE, measure(run) / (top || 1));
    const href = taskAddress(task, 'runs', { run: run.id });
    const x = toPercent(place(Date.parse(run.started_at)));
    const cross = run.state === 'failed' && svg('text', { x, y: toPercent(Math.max(0.2, 0.95 - height)) }, '×');
    return svg('a', { href, tabindex: -1, 'aria-label': describeRun(run) }, cross, svg('rect', {
      'data-state': run.anomalies.length ? 'unusual' : run.state,
      x,
      y: toPercent(1 - height),
      height: toPercent(height),
      width,
      rx: 2,
      transform: `translate(${-width / 2})`,
    }, svg('title', null, describeRun(run))));
  };
  const failedLast = runs.toSorted((one, other) => (one.state === 'failed') - (other.state === 'failed'));
  return [
    h('div', null, title, h('small.below', null, `up to ${format(top)}`)),
    svg('svg', { class: 'lane', height: 72, role: 'group', 'aria-label': `${title} of each run` },
      renderGrid(ticks), failedLast.map(renderBar)),
  ];
}

function describeRun(run) {
  const figures = `${count(run.records.read, 'row')} in ${duration(measureSeconds(run))}`;
  const lines = [formatExactTime(run.started_at), `${capitalize(run.state)}: ${figures}`, nameHost(run.error, run.fault)];
  return lines.filter(Boolean).join('\n');
}

function renderForecast({ records, seconds, learning }) {
  const describe = ({ low, high }, format) => [...new Set([format(low), format(high)])].join(' to ');
  return h('p.quiet', null,
    `A run is expected to read ${describe(records, number)} rows in ${describe(seconds, duration)}.`,
    learning && ' Unusual runs are marked after 14 runs.');
}

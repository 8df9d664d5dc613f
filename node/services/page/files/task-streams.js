// The streams of a task: a table of all, and one stream with its schema.

import { button } from './act.js';
import { Problem, get, hasRole, post, taskPath } from './api.js';
import { h } from './dom.js';
import {
  badge, capitalize, card, count, formatError, lasting, localTime, nameHost, number, properties, state, table,
} from './show.js';
import { renderCopyAge } from './task-cells.js';
import { renderStreamOutcome } from './task-compare.js';
import {
  canCompare, nameStream, readComparison, reloadStream, renderBound, renderCardTitle, renderSentence, taskAddress,
} from './task-parts.js';

const READ_MODES = { full: 'Everything', incremental: 'New rows', range: 'A range', changes: 'The change log' };
const WRITE_MODES = { append: 'Appends', upsert: 'Updates by key', replace: 'Replaces the copy' };

let tableSources = null; // asked for their columns when a stream is opened; other sources could have side effects
let sample = { key: '' }; // the columns of the open stream, as the source has them now: {key, result, error}

/** Show all streams, or the one that the query names. */
export async function renderStreams({ task, query, refresh }) {
  const [streams, comparison] = await Promise.all([
    get(taskPath(task.id, 'streams')),
    readComparison(task, { summary: true }),
  ]);
  const chosen = streams.length === 1 ? streams[0] : streams.find(({ name }) => name === query.get('name'));
  if (!chosen) return card(null, renderStreamTable(task, streams, comparison));
  tableSources ??= (await get('/v1/plugins')).filter((plugin) => plugin.reads_tables).map(({ name }) => name);
  return [
    streams.length > 1 && h('a', { href: taskAddress(task, 'streams') }, '← All tables'),
    renderStream(task, chosen, comparison),
    renderSchemaChanges(chosen),
    renderSchema(task, chosen, refresh),
  ];
}

/** Whether the task leaves this stream out. */
export const isSkipped = ({ status }) => status === 'skipped';

/** Show a row for each stream, the skipped ones last. */
export function renderStreamTable(task, streams, comparison) {
  const hasCursors = streams.some((stream) => stream.cursor_field);
  const columns = [
    ['Table'],
    ['Status'],
    ['Rows written', 'number wide'],
    ['Data as of'],
    hasCursors && ['Cursor', 'wide'],
    ['Schema', 'wide'],
    canCompare(task) && ['Last comparison', 'wide'],
    ['', 'number wide'],
  ];
  const rows = streams.toSorted((one, other) => isSkipped(one) - isSkipped(other)).map((stream) => ({
    key: stream.name,
    cells: listCells(task, stream, comparison, hasCursors),
    remark: nameHost(stream.error, stream.fault) ?? stream.warnings[0],
  }));
  return table(columns.filter(Boolean), rows, 'The tables appear here when the first run has started.');
}

function listCells(task, stream, comparison, hasCursors) {
  const address = taskAddress(task, 'streams', { name: stream.name });
  const changes = stream.schema_changes.length;
  return [
    h('a.name', { href: address }, nameStream(task, stream.name)),
    [state(stream.status), stream.dead_letters > 0 && h('div', null, renderLetterLink(task, stream))],
    renderRows(task, stream),
    renderCopyAge(stream),
    ...(hasCursors ? [renderCursor(stream) ?? '–'] : []),
    h('a', { href: address }, changes ? count(changes, 'change') : 'Columns'),
    ...(canCompare(task) ? [renderStreamOutcome(task, comparison, stream.name)] : []),
    renderReloadButton(task, stream, 'small'),
  ];
}

/** Old runs are deleted, so the sum of a long-lived task says where it begins. */
function renderRows(task, { rows, rows_since: since, records, mode }) {
  const hasOtherRuns = mode !== 'changes' && records.written !== (rows ?? 0);
  return [
    h('span', { title: 'Since the last full load. A row that is written again counts again.' }, number(rows)),
    task.pruned && since && mode !== 'full' && h('small.below', null, 'in the last ', lasting(since)),
    hasOtherRuns && h('small.below', null, `${number(records.written)} in last run`),
  ];
}

const renderLetterLink = (task, stream) =>
  h('a.below', { href: taskAddress(task, 'dead-letters') }, count(stream.dead_letters, 'dead letter'));

function renderCursor({ cursor, cursor_field: field }) {
  if (!field) return null;
  return [cursor === null ? h('span.quiet', null, 'none yet') : renderBound(cursor), h('small.below', null, field)];
}

function renderReloadButton(task, stream, kind = '') {
  const canReload = !['skipped', 'missing', 'dropped'].includes(stream.state);
  return canReload && button('Reload', () => reloadStream(task, stream), { kind, role: 'operator' });
}

function renderStream(task, stream, comparison) {
  const title = h('span.task-name', null, nameStream(task, stream.name), state(stream.status));
  const since = stream.rows_since && h('small.below', null, 'since ', localTime(stream.rows_since));
  return card(null,
    renderCardTitle(title, null, renderReloadButton(task, stream)),
    stream.error && h('p.notice.bad', null, renderSentence(formatError(nameHost(stream.error, stream.fault)))),
    stream.warnings.map((warning) => h('p.notice', null, renderSentence(warning))),
    properties([
      ['Rows written', [number(stream.rows), since]],
      ['In the last run', stream.mode !== 'changes' && count(stream.records.written, 'row')],
      ['Data as of', renderCopyAge(stream)],
      ['Cursor', renderCursor(stream)],
      ['Reads', READ_MODES[stream.mode]],
      ['Writes', [...new Set(stream.write_modes)].map((mode) => WRITE_MODES[mode] ?? mode).join(', ')],
      ['Key', stream.key.join(', ')],
      ['Last comparison', canCompare(task) && renderStreamOutcome(task, comparison, stream.name)],
      ['Not stored', stream.dead_letters > 0 && renderLetterLink(task, stream)],
    ]));
}

const makeSampleKey = (task, stream) => JSON.stringify([task.id, task.spec, stream.name, stream.schema_changes.length]);

async function readSample(task, stream) {
  const reading = { key: makeSampleKey(task, stream) };
  sample = reading;
  try {
    const query = stream.name ? `?${new URLSearchParams({ stream: stream.name })}` : '';
    reading.result = await post(`/v1/tasks/try${query}`, task.spec);
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    reading.error = error.message;
  }
}

function renderSchema(task, stream, refresh) {
  const isSampled = () => sample.key === makeSampleKey(task, stream);
  if (!isSampled() && hasRole('operator') && tableSources.includes(task.spec.source.plugin)) {
    readSample(task, stream).then(refresh);
  }
  const { result, error } = isSampled() ? sample : {};
  const isReading = isSampled() && !result && !error;
  const isCurrent = Object.keys(result?.fields ?? {}).length > 0;
  const origin = isCurrent ? 'As the source has it now, after the transforms.' : 'As the runs have recorded it.';
  const read = button('Read from the source', () => readSample(task, stream), { kind: 'small', role: 'operator' });
  return card(null,
    renderCardTitle('Schema', isReading ? 'Reading the types from the source…' : origin, !isReading && read),
    error && h('p.notice.bad', null, renderSentence(error)),
    isCurrent ? renderSampledColumns(stream, result) : renderColumns(stream, stream.columns, []));
}

function renderSampledColumns(stream, { fields, columns, streams }) {
  const key = streams.find(({ name }) => name === stream.name)?.key ?? [];
  return renderColumns({ ...stream, key: stream.key.length ? stream.key : key }, fields, Object.values(columns));
}

function renderColumns(stream, types, storedTypes) {
  const renderType = (type) => (type ? h('code.type', null, type) : '–');
  const rows = Object.entries(types).map(([name, type]) => ({
    key: name,
    cells: [
      [name, ' ', stream.key.includes(name) && badge('key'), ' ', name === stream.cursor_field && badge('cursor')],
      renderType(type),
      ...storedTypes.map((stored) => renderType(stored[name])),
    ],
  }));
  const columns = [['Column'], ['Type'], ...storedTypes.map(() => ['Stored as'])];
  const reader = hasRole('operator') ? 'They are read' : 'An operator can read them';
  return table(columns, rows, `The runs have not recorded the columns. ${reader} from the source.`);
}

function renderSchemaChanges({ schema_changes: changes }) {
  const rows = changes.map(({ at, text }) => ({ key: `${at} ${text}`, cells: [capitalize(text), localTime(at)] }));
  const empty = 'None. When a run adds or widens a column in the sink, it is listed here.';
  return card('Schema changes', table([['Change'], ['In the run of', 'number']], rows, empty));
}

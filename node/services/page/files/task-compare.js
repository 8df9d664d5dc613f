// Compares the source of a task with its copy, lists the rows that differ, and repairs them.

import { button, confirmed } from './act.js';
import { hasRole, post, remove, taskPath } from './api.js';
import { h } from './dom.js';
import { bar, card, count, emptyState, number, prose, state, table, when } from './show.js';
import {
  canCompare, escapePattern, formatValue, nameStream, readComparison, renderCardTitle, renderSentence, saveFile,
  taskAddress,
} from './task-parts.js';

const MAX_ROWS = 100;
const TONES = { repaired: 'equal', incomplete: 'warning' };
const KINDS = {
  missing: 'Missing from the copy',
  extra: 'Only in the copy',
  changed: 'Different values',
  duplicate: 'Twice in the copy',
};
const EXPLAINED = {
  newer: 'newer than the last run',
  kept: 'kept only in the copy',
  superseded: 'superseded',
  unsettled: 'still changing',
  rejected: 'rejected, as in a run',
};

const sum = (streams, measure) => streams.reduce((total, stream) => total + measure(stream), 0);
const countRemaining = (stream) => stream.missing + stream.extra + stream.changed + stream.rejected - stream.repaired;
const canRepair = (stream) => countRemaining(stream) > stream.rejected && !stream.repair_obstacle;

function renderOutcome(streams, isQuick) {
  const worst = ['different', 'running', 'incomplete', 'repaired', 'equal']
    .find((word) => streams.some((stream) => stream.state === word));
  const labels = {
    different: `${number(sum(streams, countRemaining))} different`,
    running: 'comparing',
    equal: isQuick && 'equal counts',
  };
  return state(TONES[worst] ?? worst, labels[worst] || worst);
}

/** Show what the latest comparison has found for one stream, as a link to it. */
export function renderStreamOutcome(task, comparison, name) {
  const all = comparison?.streams ?? [];
  const streams = all.filter((stream) => stream.name === name || !name || !stream.name);
  const href = taskAddress(task, 'compare');
  if (!streams.length) return h('a', { href }, 'Not compared');
  const time = comparison.finished_at && h('small.below', null, when(comparison.finished_at));
  return h('a.outcome', { href }, renderOutcome(streams, comparison.quick), time);
}

/** Show the latest comparison of a task. */
export async function renderComparison({ task }) {
  const comparison = await readComparison(task);
  if (!comparison && !canCompare(task)) {
    const text = 'A comparison needs a source that can be read again in full, and a sink that can be read back.';
    return card(null, emptyState('search', 'This task cannot be compared', text));
  }
  if (!comparison) {
    const text = 'A comparison reads the source and the copy, and lists each row that differs. It changes nothing.';
    const advice = hasRole('operator') ? '' : ' Ask an operator to start one.';
    return card(null, emptyState('search', 'Not compared yet', text + advice, ...renderStartButtons(task, 'primary')));
  }
  return [
    card(null,
      renderVerdict(task, comparison),
      comparison.state === 'running' && bar(comparison.progress ?? 0),
      comparison.error && h('p.notice', null, renderSentence(comparison.error)),
      comparison.streams.length > 0 && renderStreamResults(task, comparison)),
    renderDifferences(task, comparison),
  ];
}

const startComparison = (task, options) => post(taskPath(task.id, 'diff'), options);

function renderStartButtons(task, kind = '') {
  if (!canCompare(task)) return [];
  if (task.targets) return [h('a.button', { href: taskAddress(task, 'targets') }, 'Choose a target')];
  return [
    button('Compare all rows', () => startComparison(task, {}), { kind, role: 'operator' }),
    button('Compare counts only', () => startComparison(task, { quick: true }), { role: 'operator' }),
  ];
}

async function repairRows(task, comparison) {
  const names = comparison.streams.filter(canRepair).map(({ name }) => name).filter(Boolean);
  const question = 'Repair the copy? The rows are compared again. Those that differ are rewritten from the source, '
    + 'and rows that should not be in the copy are deleted. The source is not changed.';
  if (!(await confirmed(question, 'Repair the copy'))) return;
  const streams = [...new Set(names)].map(escapePattern);
  await startComparison(task, { repair: true, target: comparison.target, streams: streams.length > 200 ? [] : streams });
}

function describeVerdict({ state: outcome, streams, quick, repair }) {
  const remaining = sum(streams, countRemaining);
  return {
    running: repair ? 'Repairing…' : 'Comparing…',
    equal: quick ? 'The numbers of rows are equal' : 'The copy equals the source',
    repaired: `${count(sum(streams, (stream) => stream.repaired), 'row')} repaired`,
    different: `${count(remaining, 'row differs', 'rows differ')} from the source`,
    incomplete: 'Not everything could be compared',
  }[outcome];
}

function renderVerdict(task, comparison) {
  const title = [comparison.target && `Target ${comparison.target}: `, describeVerdict(comparison)];
  if (comparison.state === 'running') {
    const stop = button('Stop comparing', () => remove(taskPath(task.id, 'diff')), { role: 'operator' });
    return renderCardTitle(title, `${count(comparison.rows, 'row')} read so far.`, !comparison.scheduled && stop);
  }
  const scope = comparison.quick ? 'Counted' : `Compared ${count(comparison.rows, 'row')}`;
  const repair = canCompare(task) && comparison.streams.some(canRepair)
    && button('Repair', () => repairRows(task, comparison), { kind: 'primary', role: 'operator' });
  return renderCardTitle(title, [`${scope} `, when(comparison.finished_at), '.'], repair, renderStartButtons(task));
}

function labelStream(task, { name, sink, site }) {
  const place = site ? ` at ${site}` : '';
  return nameStream(task, name) + place + (task.spec.sink.length > 1 ? ` (sink ${sink + 1})` : '');
}

function listRemarks(stream) {
  const explained = Object.entries(EXPLAINED).filter(([kind]) => stream[kind] > 0);
  const obstacle = stream.repair_obstacle;
  const isUnsaid = obstacle && !stream.notes.some((note) => note.endsWith(obstacle)); // a repair has noted it
  const counts = explained.map(([kind, text]) => `${number(stream[kind])} ${text}`);
  return [stream.error, ...counts, ...stream.notes, isUnsaid && `it cannot be repaired: ${obstacle}`];
}

function renderStreamResults(task, comparison) {
  const renderCount = (value) => (value ? h('b', null, number(value)) : h('span.quiet', null, '0'));
  const rows = comparison.streams.map((stream) => ({
    key: `${stream.sink} ${stream.site} ${stream.name}`,
    cells: [
      [
        h('b', null, labelStream(task, stream)),
        listRemarks(stream).filter(Boolean).map((remark) => h('small.below', null, prose(remark))),
      ],
      renderOutcome([stream], comparison.quick),
      number(stream.rows),
      number(stream.sink_rows),
      ...[stream.missing, stream.extra, stream.changed].map(renderCount),
    ],
  }));
  const counts = ['Missing', 'Extra', 'Changed'].map((title) => [title, 'number wide']);
  return table([['Table'], ['Result'], ['Source', 'number'], ['Copy', 'number'], ...counts], rows);
}

function renderDifferences(task, comparison) {
  const differences = comparison.streams.flatMap((stream) =>
    stream.differences.map((difference) => ({ stream: labelStream(task, stream), ...difference })));
  if (!differences.length) return null;
  const rows = differences.slice(0, MAX_ROWS).map(({ stream, key, kind, columns = [], repaired }, index) => ({
    key: index,
    cells: [
      stream,
      h('code', null, Object.entries(key).map(([name, value]) => `${name} = ${formatValue(value)}`).join(', ')),
      [KINDS[kind] ?? kind, columns.length > 0 && [' in ', h('b', null, columns.join(', '))]],
      repaired ? state('equal', 'repaired') : state('different'),
    ],
  }));
  const total = sum(comparison.streams, (stream) => stream.missing + stream.extra + stream.changed);
  const lines = () => differences.map((difference) => `${JSON.stringify(difference)}\n`);
  const download = button(`Download ${count(differences.length, 'key')}`, () =>
    saveFile(`${task.name ?? task.id}-differences.jsonl`, lines()), { kind: 'small' });
  const extent = total > rows.length && `The first ${number(rows.length)} of ${count(total, 'row')}.`;
  return card(null,
    renderCardTitle(comparison.state === 'repaired' ? 'Rows that differed' : 'Rows that differ', extent, download),
    table([['Table'], ['Key'], ['Difference'], ['State', 'wide']], rows));
}

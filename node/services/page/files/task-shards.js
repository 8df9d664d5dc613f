// The shards of one run: as a timeline with a lane for each node, and in a table.

import { get, taskPath } from './api.js';
import { h, svg } from './dom.js';
import { capitalize, card, count, duration, nameHost, number, state, table } from './show.js';
import { renderCardTitle } from './task-parts.js';
import { listTicks, makeScale, renderAxis, renderGrid, toPercent } from './time-axis.js';

const MAX_SHARDS = 1000;
const MAX_TABLE_ROWS = 200;
const COLOURS = 6;
const MIN_BAR_SHARE = 0.006;
const LANE_PADDING = 6;

/** Show where and when the shards of a run were executed. */
export async function renderShards(task, run, nameNode) {
  const found = await get(taskPath(task.id, 'shards'), { run: run.id, by_state: true, limit: MAX_SHARDS });
  const shards = found.map((shard) => describeShard(shard, nameNode));
  const total = Object.values(run.shards).reduce((sum, some) => sum + some, 0);
  const describePart = (shown) =>
    total > shown && `${number(shown)} of ${count(total, 'shard')}, unfinished ones first.`;
  const explanation = 'A run is split into shards. Each bar is the last attempt of one.';
  return [
    card(null, renderCardTitle('Timeline', describePart(shards.length) || explanation), renderTimeline(run, shards)),
    card(null, renderCardTitle('Shards', describePart(Math.min(shards.length, MAX_TABLE_ROWS))), renderTable(shards)),
  ];
}

function describeShard(shard, nameNode) {
  const [, stream = '', part] = /^(?:(.*)\/)?(.*)$/s.exec(shard.id);
  const isOpen = ['running', 'leased'].includes(shard.state);
  return {
    ...shard,
    stream,
    label: [stream, part === '(publish)' ? 'publishing' : `shard ${part}`].filter(Boolean).join(', '),
    node: shard.node && nameNode(shard.node),
    start: Date.parse(shard.started_at),
    end: isOpen ? Date.now() : Date.parse(shard.updated_at),
  };
}

function renderTimeline(run, allShards) {
  const shards = allShards.filter((shard) => shard.node && shard.started_at);
  if (!shards.length) return h('p.quiet', null, 'No node has reported on a shard of this run.');
  const start = Date.parse(run.started_at);
  const end = Math.max(Date.parse(run.finished_at) || Date.now(), ...shards.map((shard) => shard.end));
  const streams = [...new Set(shards.map(({ stream }) => stream))].sort();
  const chart = { place: makeScale(start, end), ticks: listTicks(start, end, true), streams };
  const nodes = [...new Set(shards.map(({ node }) => node))].sort();
  const legend = streams.length <= COLOURS && streams.map((name, index) => name && h(`span.key.s${index}`, null, name));
  const hasFailures = shards.some((shard) => shard.state === 'failed');
  return [
    h('div.lanes.timeline', null,
      nodes.map((node) => renderNodeLane(node, shards.filter((shard) => shard.node === node), chart)),
      h('span'),
      renderAxis(chart.ticks)),
    h('div.legend', null, legend, hasFailures && h('span.key', { 'data-state': 'failed' }, 'Failed')),
  ];
}

/** Give each shard the first row in which it overlaps no other. */
function arrangeBars(shards, place) {
  const rowEnds = [];
  return shards.toSorted((one, other) => one.start - other.start).map((shard) => {
    const left = Math.min(place(shard.start), 1 - MIN_BAR_SHARE);
    const width = Math.max(MIN_BAR_SHARE, place(shard.end) - left);
    const free = rowEnds.findIndex((end) => end <= left);
    const row = free < 0 ? rowEnds.length : free;
    rowEnds[row] = left + width;
    return { shard, left, width, row };
  });
}

function renderNodeLane(node, shards, { place, ticks, streams }) {
  const bars = arrangeBars(shards, place);
  const rows = Math.max(...bars.map(({ row }) => row)) + 1;
  const rowHeight = rows > 8 ? 8 : 16;
  const renderBar = ({ shard, left, width, row }) => svg('rect', {
    class: shard.state !== 'failed' && `s${streams.indexOf(shard.stream) % COLOURS}`,
    'data-state': shard.state === 'failed' && 'failed',
    x: toPercent(left),
    width: toPercent(width),
    y: LANE_PADDING + row * rowHeight,
    height: rowHeight - 2,
    rx: 3,
  }, svg('title', null, summarizeShard(shard)));
  const written = shards.reduce((sum, shard) => sum + shard.records.written, 0);
  const height = Math.max(rows * rowHeight, 32) + 2 * LANE_PADDING;
  return [
    h('div', null, h('b', null, node), h('small.below', null, count(written, 'row'))),
    svg('svg', { class: 'lane', height, role: 'img', 'aria-label': `${count(shards.length, 'shard')} on ${node}` },
      renderGrid(ticks), bars.map(renderBar)),
  ];
}

const formatDuration = (shard) => (shard.started_at ? duration((shard.end - shard.start) / 1000) : '–');

function describeStages({ seconds }) {
  const stages = Object.entries(seconds).filter(([, spent]) => spent >= 0.005);
  return stages.map(([stage, spent]) => `${stage} ${duration(spent)}`).join(', ');
}

function summarizeShard(shard) {
  const outcome = `${capitalize(shard.state)}: ${count(shard.records.written, 'row')} in ${formatDuration(shard)}`;
  return [shard.label, outcome, describeStages(shard), nameHost(shard.error, shard.fault)].filter(Boolean).join('\n');
}

function renderTable(shards) {
  const rows = shards.slice(0, MAX_TABLE_ROWS).map((shard) => ({
    key: shard.id,
    cells: [
      [shard.label, shard.error && h('div.error', null, capitalize(nameHost(shard.error, shard.fault)))],
      [state(shard.state), shard.attempt > 1 && h('small.below', null, `attempt ${shard.attempt}`)],
      shard.node ?? '–',
      number(shard.records.written),
      formatDuration(shard),
      h('span.quiet', null, describeStages(shard)),
    ],
  }));
  const columns = [
    ['Shard'], ['State'], ['Node'], ['Rows written', 'number'], ['Duration', 'number wide'], ['Time spent in', 'wide'],
  ];
  return table(columns, rows, 'This run has no shards: it is being planned, failed before that, or found nothing new.');
}

// A line chart over time, as SVG. Coordinates are percentages, so that it fits any width.

import { h, patch, svg } from './dom.js';
import { amount } from './show.js';

const COLORS = 6;
const DAY_SECONDS = 86400;
const pointerShares = new Map(); // label of a chart -> where the pointer is, from 0 (left) to 1 (right)

/** Round up to a number whose half is round too. */
const roundUp = (value) => {
  const power = 10 ** Math.floor(Math.log10(value || 1));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= value);
};

const formatTimeAt = ({ start, step, lastIndex }, share) => {
  const day = lastIndex * step > DAY_SECONDS && { month: 'short', day: 'numeric' };
  const instant = new Date(start + share * lastIndex * step * 1000);
  return instant.toLocaleString([], { hour: '2-digit', minute: '2-digit', ...day });
};

const renderLegend = (chart) => {
  const share = pointerShares.get(chart.label);
  const shownIndex = Math.round((share ?? 1) * chart.lastIndex);
  const renderKey = ([name, values], index) =>
    h(`span.key.s${index % COLORS}`, null, `${name} `, h('b', null, amount(values[shownIndex] ?? 0)));
  return [chart.series.map(renderKey), h('span.quiet', null, share === undefined ? 'now' : formatTimeAt(chart, share))];
};

const drawSeries = ({ lastIndex, top }, values, index) => {
  const toPoint = (value, at) => `${((100 * at) / lastIndex).toFixed(2)},${(100 - (100 * value) / top).toFixed(1)}`;
  const points = values.map(toPoint).join(' ');
  return svg('g', { class: `s${index % COLORS}` },
    svg('polygon', { points: `0,100 ${points} 100,100` }),
    svg('polyline', { points }));
};

const drawPlot = (chart) => {
  const followPointer = ({ type, clientX, currentTarget: area }) => {
    const { left, width } = area.getBoundingClientRect();
    pointerShares.set(chart.label, type === 'pointerleave' ? undefined : (clientX - left) / width);
    patch(area.closest('figure').firstChild, renderLegend(chart));
  };
  const attributes = { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': chart.label };
  return svg('svg', { ...attributes, onpointermove: followPointer, onpointerleave: followPointer },
    [0, 50, 100].map((y) => svg('line', { class: 'rule', x1: 0, x2: 100, y1: y, y2: y })),
    chart.series.map(([, values], index) => drawSeries(chart, values, index)));
};

/**
 * Show lines over time. The legend reads the values at the pointer.
 * @param series [name, values] for each line.
 * @param start The time of the first value, in milliseconds.
 * @param step The seconds between two values.
 */
export const lines = (label, series, start, step) => {
  const top = roundUp(Math.max(0, ...series.flatMap(([, values]) => values)));
  const chart = { label, series, start, step, top, lastIndex: Math.max(1, series[0][1].length - 1) };
  const ticks = [top, top / 2, 0].map((value) => h('span', null, amount(value)));
  return h('figure.chart', null,
    h('div.legend', null, renderLegend(chart)),
    h('div.plot', null, h('div.axis', { 'aria-hidden': 'true' }, ticks), drawPlot(chart)),
    h('figcaption', null, [0, 0.5, 1].map((share) => h('span', null, formatTimeAt(chart, share)))));
};

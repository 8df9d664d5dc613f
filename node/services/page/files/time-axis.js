// A horizontal axis of local time, for charts in SVG. Places are percentages, so that a chart fits any width.

import { svg } from './dom.js';

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
const STEPS = [
  ...[10, 20, 50, 100, 200, 500],
  ...[1, 2, 5, 10, 15, 30].flatMap((factor) => [factor * SECOND, factor * MINUTE]),
  ...[1, 2, 3, 6, 12].map((factor) => factor * HOUR),
  ...[1, 2, 7, 14, 30, 90, 365].map((factor) => factor * DAY),
].sort((one, other) => one - other);

/** Format a share between 0 and 1 as a length in SVG. */
export const toPercent = (share) => `${(100 * share).toFixed(3)}%`;

/** Return a function that gives the share, from 0 to 1, at which a number lies between `start` and `end`. */
export const makeScale = (start, end) => (value) => Math.min(1, Math.max(0, (value - start) / (end - start || 1)));

function chooseStep(start, end) {
  const maxTicks = innerWidth < 700 ? 3 : 6;
  return STEPS.find((step) => (end - start) / step <= maxTicks) ?? (end - start) / maxTicks;
}

function formatClock(instant, step) {
  const date = new Date(instant);
  const isMidnight = date.getHours() === 0 && date.getMinutes() === 0;
  const showsDay = step >= DAY || (step >= HOUR && isMidnight);
  if (showsDay) return date.toLocaleDateString([], { month: 'short', day: 'numeric' });
  return date.toLocaleTimeString([], { timeStyle: step < MINUTE ? 'medium' : 'short' });
}

function formatOffset(milliseconds, step) {
  const [size, unit] = [[DAY, 'd'], [HOUR, 'h'], [MINUTE, 'min']].find(([length]) => step >= length) ?? [SECOND, 's'];
  return `${Number((milliseconds / size).toFixed(2))} ${unit}`;
}

/**
 * List the ticks between two instants, as {share, label}.
 * @param {boolean} relative Label them with the time since `start`, instead of the time of day.
 */
export function listTicks(start, end, relative = false) {
  const step = chooseStep(start, end);
  const origin = relative ? start : new Date(start).setHours(0, 0, 0, 0);
  const place = makeScale(start, end);
  const ticks = [];
  for (let at = origin + Math.ceil((start - origin) / step) * step; at <= end; at += step) {
    ticks.push({ share: place(at), label: relative ? formatOffset(at - start, step) : formatClock(at, step) });
  }
  return ticks;
}

/** Draw a vertical line for each tick. */
export const renderGrid = (ticks) =>
  ticks.map(({ share }) => svg('line', { x1: toPercent(share), x2: toPercent(share), y1: 0, y2: '100%' }));

/** Draw the labels of the ticks. */
export function renderAxis(ticks) {
  const chooseAnchor = (share) => (share < 0.04 ? 'start' : share > 0.94 ? 'end' : 'middle');
  return svg('svg', { class: 'time-axis', 'aria-hidden': 'true' }, ticks.map(({ share, label }) =>
    svg('text', { x: toPercent(share), y: 14, 'text-anchor': chooseAnchor(share) }, label)));
}

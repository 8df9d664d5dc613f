// Charts as SVG: lines over time, and a bar for each run. Places are percentages, so a chart fits any width.

import { h, patch, svg } from './dom.js';
import { amount } from './show.js';

const COLOURS = 4;
const pointed = new Map(); // label of a chart -> where the pointer is, from 0 to 1

/** The next round number, whose half is round too. */
const ceiling = (most) => {
  const power = 10 ** Math.floor(Math.log10(most || 1));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= most);
};

const plot = (label, top, props, ...content) => h('div.plot', null,
  h('div.axis', { 'aria-hidden': 'true' }, [top, top / 2, 0].map((value) => h('span', null, amount(value)))),
  svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': label, ...props },
    [0, 50, 100].map((y) => svg('line', { class: 'rule', x1: 0, x2: 100, y1: y, y2: y })), content));

/** `series`: [name, values]. `start`: milliseconds. `step`: seconds. The legend reads the values at the pointer. */
export const lines = (label, series, start, step) => {
  const last = Math.max(1, series[0][1].length - 1);
  const top = ceiling(Math.max(0, ...series.flatMap(([, values]) => values)));
  const clock = (share) => new Date(start + share * last * step * 1000).toLocaleString([], {
    hour: '2-digit', minute: '2-digit', ...(last * step > 86400 && { month: 'short', day: 'numeric' }),
  });
  const legend = (share = pointed.get(label)) => [
    series.map(([name, values], at) => h(`span.key.s${at % COLOURS}`, null, `${name} `, h('b', null, amount(values[Math.round((share ?? 1) * last)] ?? 0)))),
    h('span.quiet', null, share === undefined ? 'now' : clock(share)),
  ];
  const point = ({ type, clientX, currentTarget: area }) => {
    const { left, width } = area.getBoundingClientRect();
    pointed.set(label, type === 'pointerleave' ? undefined : (clientX - left) / width);
    patch(area.closest('figure').firstChild, legend());
  };
  const line = ([, values], at) => svg('polyline', {
    class: `s${at % COLOURS}`, points: values.map((value, n) => `${(100 * n / last).toFixed(2)},${(100 - 100 * value / top).toFixed(1)}`).join(' '),
  });
  return h('figure.chart', null, h('div.legend', null, legend()),
    plot(label, top, { onpointermove: point, onpointerleave: point }, series.map(line)),
    h('figcaption', null, [0, 0.5, 1].map((share) => h('span', null, clock(share)))));
};

/** `items`: {value, state, title}, oldest first. `band`: what is expected next; it is drawn behind the bars. */
export const bars = (label, items, band) => {
  const top = ceiling(Math.max(band?.high ?? 0, ...items.map(({ value }) => value)));
  const width = 100 / Math.max(20, items.length);
  const height = (value) => Math.max(2, 100 * value / top);
  return h('figure.chart', null, h('div.legend', null, h('span', null, label), band && h('span.key.band', null, 'expected next')),
    plot(label, top, null,
      band && svg('rect', { class: 'band', x: 0, width: 100, y: 100 - height(band.high), height: height(band.high - band.low) }),
      items.map(({ value, state, title }, at) => svg('rect', {
        'data-state': state, x: (at + 0.15) * width, width: 0.7 * width, y: 100 - height(value), height: height(value),
      }, svg('title', null, title)))));
};

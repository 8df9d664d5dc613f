// How values look: numbers, times, states, bars. Small parts that several views share.

import { h } from './dom.js';

const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumFractionDigits: 1 });
const short = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });

export const number = (value) =>
  value === null || value === undefined ? '–' : (Math.abs(value) >= 1e6 ? compact : whole).format(value);
export const amount = (value) => short.format(value);
export const percent = (share) => `${Math.floor(share * 100)} %`;
export const count = (value, word) => `${number(value)} ${word}${value === 1 ? '' : 's'}`;

export const duration = (seconds) => {
  const units = [[86400, 'd'], [3600, 'h'], [60, 'min']];
  const found = units.find(([size]) => seconds >= size);
  return found ? `${Math.floor(seconds / found[0])} ${found[1]}` : `${Math.max(0, Number(seconds.toFixed(seconds < 1 ? 2 : 0)))} s`;
};

/** How long ago, or in how long; the exact time when you point at it. */
export const when = (instant) => {
  if (!instant) return '–';
  const seconds = age(instant);
  return time(instant, seconds >= 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`);
};
export const lasting = (instant) => time(instant, duration(age(instant)));

const age = (instant) => Math.round((Date.now() - new Date(instant)) / 1000);
const time = (instant, text) => h('time', { datetime: instant, title: new Date(instant).toLocaleString() }, text);

export const state = (word) => h('span.state', { 'data-state': word }, word);

export const bar = (share, label = 'progress') =>
  share === null || share === undefined
    ? '–'
    : h('span.bar', null, h('progress', { max: 1, value: share, 'aria-label': label }), h('span', null, percent(share)));

/** Text of the API, in which `commands` stand between backticks. */
export const prose = (text) => text.split('`').map((part, at) => (at % 2 ? h('code', null, part) : part));

export const facts = (pairs) =>
  h('dl.facts', null, pairs.filter(([, value]) => value !== null && value !== undefined && value !== '')
    .map(([name, value]) => h('div', null, h('dt', null, name), h('dd', null, value))));

export const card = (title, ...content) => h('section.card', null, title && h('h2', null, title), ...content);

/** `columns`: [title, class]; `rows`: {key, cells}. */
export const table = (columns, rows, empty) =>
  rows.length
    ? h('div.scroll', null, h('table', null,
      h('thead', null, h('tr', null, columns.map(([title, kind]) => h('th', { class: kind, scope: 'col' }, title)))),
      h('tbody', null, rows.map(({ key, cells }) =>
        h('tr', { 'data-key': key }, cells.map((cell, at) => h('td', { class: columns[at][1] }, cell)))))))
    : h('p.quiet', null, empty);

/** `head`, a tab for each of `parts`, and the content of the chosen part. A part: [name, title, function of `given`]. */
export const tabs = async (head, address, chosen, parts, ...given) => {
  const [shown, , content] = parts.find(([name]) => name === chosen) ?? parts[0];
  return [head,
    h('nav.tabs', { 'aria-label': 'Parts' }, parts.map(([name, title]) =>
      h('a', { href: `${address}${name && `/${name}`}`, 'aria-current': name === shown && 'page' }, title))),
    h('div', { 'data-key': shown }, await content(...given))];
};

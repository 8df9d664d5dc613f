// Formats values, and builds the components that several views share.

import { h } from './dom.js';
import { icon } from './icons.js';

const NO_VALUE = '–';
const TIME_UNITS = [[86400, 'd'], [3600, 'h'], [60, 'min']];
const BYTE_UNITS = ['B', 'kB', 'MB', 'GB', 'TB', 'PB'];

const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumFractionDigits: 1 });
const short = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const exactTime = new Intl.DateTimeFormat(undefined, { dateStyle: 'full', timeStyle: 'long' });
const shortTime = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'short' });

const isMissing = (value) => value === null || value === undefined;

/** Format a whole number: "12,345", or "1.2M" from a million on. */
export const number = (value) =>
  (isMissing(value) ? NO_VALUE : (Math.abs(value) >= 1e6 ? compact : whole).format(value));

/** Format a number with three significant digits: "0.25", "12.3K". */
export const amount = (value) => short.format(value);

/** Format a share between 0 and 1. It is rounded down, so that only a whole is "100 %". */
export const percent = (share) => `${Math.floor(share * 100)} %`;

/** Format a number with its noun: "1 task", "2 tasks". */
export const count = (value, word, plural = `${word}s`) => `${number(value)} ${value === 1 ? word : plural}`;

/** Format a number of bytes: "1.2 MB". */
export const bytes = (value) => {
  if (isMissing(value)) return NO_VALUE;
  const power = Math.min(BYTE_UNITS.length - 1, Math.floor(Math.log10(Math.max(1, value)) / 3));
  return `${Number((value / 1000 ** power).toPrecision(3))} ${BYTE_UNITS[power]}`;
};

/** Format seconds in the largest unit that fits: "3 h". */
export const duration = (seconds) => {
  const unit = TIME_UNITS.find(([size]) => seconds >= size);
  if (unit) return `${Math.floor(seconds / unit[0])} ${unit[1]}`;
  return `${Math.max(0, Number(seconds.toFixed(seconds < 1 ? 2 : 0)))} s`;
};

/** Begin a text with a capital letter, unless it begins with a name such as `wal_level` or `orders.csv`. */
export const capitalize = (text) => (/^\w+[_.]\w/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1));

/** Put the error of a run into the words of the page, which names no plugins. */
export const formatError = (text) => capitalize(text.replace(/^(on [^:]+: )?(source|sink) [\w-]+: /, '$1$2: '));

/** Put the hosts of an error in front of it, as the commands do. */
export const nameHosts = (text, hosts) => {
  const names = [...new Set(hosts)].filter(Boolean).sort().join(', ');
  return text && names ? `on ${names}: ${text}` : text;
};

export const nameHost = (text, fault) => nameHosts(text, [fault?.host]);

/** Format an instant in full, in the user's time zone. */
export const formatExactTime = (instant) => exactTime.format(new Date(instant));

const measureAge = (instant) => Math.round((Date.now() - new Date(instant)) / 1000);

const renderTime = (instant, text) =>
  h('time', { datetime: new Date(instant).toISOString(), title: formatExactTime(instant) }, text);

/** Show how long ago an instant was, or in how long it is. The exact local time appears on hover. */
export const when = (instant) => {
  if (!instant) return NO_VALUE;
  const seconds = measureAge(instant);
  if (seconds === 0) return renderTime(instant, 'just now');
  return renderTime(instant, seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`);
};

/** Show the time that has passed since an instant, without "ago". */
export const lasting = (instant) => renderTime(instant, duration(measureAge(instant)));

/** Show an instant as a local date and time. The seconds and the time zone appear on hover. */
export const localTime = (instant) => (instant ? renderTime(instant, shortTime.format(new Date(instant))) : NO_VALUE);

/** Show a badge in the colour of a state. The states and their colours are listed in style.css. */
export const state = (word, label = word) => h('span.state', { 'data-state': word }, label);

/** Show a neutral badge. */
export const badge = (label) => h('span.badge', null, label);

/** Show a progress bar for a share between 0 and 1. */
export const bar = (share, label = 'progress') => {
  if (isMissing(share)) return NO_VALUE;
  const progress = h('progress', { max: 1, value: share, 'aria-label': label });
  return h('span.bar', null, progress, h('span', null, percent(share)));
};

/** Precedes the output of a step in its error. */
export const OUTPUT_SEPARATOR = '; output: ';

/** Show a text of the API, in which `commands` stand between backticks. The output of a step gets its lines back. */
export const prose = (text) => {
  const [message, ...output] = text.split(OUTPUT_SEPARATOR);
  const parts = message.split('`').map((part, index) => (index % 2 ? h('code', null, part) : part));
  if (output.length === 0) return parts;
  return [...parts, h('samp', null, output.join(OUTPUT_SEPARATOR).replaceAll(' | ', '\n'))];
};

/** Show [name, value] pairs. Pairs without a value are left out. */
export const properties = (pairs) => {
  const known = pairs.filter(([, value]) => !isMissing(value) && value !== '' && value !== false);
  const renderPair = ([name, value]) => h('div', null, h('dt', null, name), h('dd', null, value));
  return h('dl.properties', null, known.map(renderPair));
};

/** Show a panel. The title may be null. */
export const card = (title, ...content) => h('section.card', null, title && h('h2', null, title), ...content);

/** Show the heading of a view, a sentence about it, and its buttons. */
export const pageTitle = (title, description, ...actions) =>
  h('div.title', null,
    h('div', null, h('h1', null, title), description && h('p.quiet', null, description)),
    h('div.actions', null, actions));

/** Show that there is nothing yet, and what to do next. `symbol` names an icon; `actions` are buttons or links. */
export const emptyState = (symbol, title, text, ...actions) =>
  h('div.empty', null,
    icon(symbol),
    h('h2', null, title),
    h('p', null, typeof text === 'string' ? prose(text) : text),
    actions.some(Boolean) && h('div.actions', null, actions));

/** Show an error or a warning below its row, across `width` columns: in one cell, its cause would be cut off. */
export const renderRemarkRow = (text, width) => Boolean(text) &&
  h('tr.remark', null, h('td', { colspan: width }, h('div', { title: text }, prose(formatError(text)))));

/**
 * Show a table.
 * @param columns [title, class] for each column. The class 'number' aligns right; 'wide' is hidden on a phone.
 * @param rows {key, cells, remark} for each row. The optional remark is an error or a warning.
 * @param empty A text or an element that is shown if there are no rows.
 */
export const table = (columns, rows, empty) => {
  if (!rows.length) return empty instanceof Node ? empty : h('p.quiet', null, empty);
  const renderHeading = ([title, kind]) =>
    h('th', { class: kind, scope: 'col' }, title || h('span.hidden', null, 'Actions'));
  const renderRow = ({ key, cells, remark }) => [
    h('tr', { 'data-key': key }, cells.map((cell, index) => h('td', { class: columns[index][1] }, cell))),
    renderRemarkRow(remark, columns.length),
  ];
  return h('div.scroll', { tabindex: 0 }, h('table', null,
    h('thead', null, h('tr', null, columns.map(renderHeading))),
    h('tbody', null, rows.map(renderRow))));
};

/** Show `head`, a tab for each of `parts`, and the chosen part. A part is [name, title, function of `given`]. */
export const tabs = async (head, address, chosen, parts, ...given) => {
  const [shown, , renderContent] = parts.find(([name]) => name === chosen) ?? parts[0];
  const renderTab = ([name, title]) =>
    h('a', { href: `${address}${name && `/${name}`}`, 'aria-current': name === shown && 'page' }, title);
  return [
    head,
    h('nav.tabs', { 'aria-label': 'Parts' }, parts.map(renderTab)),
    h('div', { 'data-key': shown }, await renderContent(...given)),
  ];
};

// Shows the response of an HTTP API in the wizard, where the user picks the paths of the records and the next page.

import { Problem } from './api.js';
import { drawConnectionProblem } from './connection-form.js';
import { h } from './dom.js';
import { buildTask } from './draft.js';
import { tryTask } from './preview.js';
import { table } from './show.js';

const SEPARATOR = '›'; // between the keys of a flattened response, because a key may have a dot
const PAGING = /\{(page|offset|cursor)(?::(\d+))?\}/g;
const FIRST_PAGE = { page: '1', offset: '0', cursor: '' };
const PATH_OPTIONS = ['next', 'has_more', 'columns', 'add_fields'];

/** Draw a button that shows each path of the first response with its value. `connect`: saves the connection. */
export function drawResponse(wizard, connect) {
  const result = h('div.response', { 'aria-live': 'polite' });
  const show = async ({ currentTarget: button }) => {
    if (!button.form.reportValidity()) return;
    button.disabled = true;
    result.replaceChildren(h('p.waiting', null, 'Asking the API…'));
    try {
      await connect();
      result.replaceChildren(drawPaths(wizard, await tryTask(buildTrial(wizard.draft))));
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      result.replaceChildren(h('div.stack', null, drawConnectionProblem(error, null, wizard.ownTenant)));
    } finally {
      button.disabled = false;
    }
  };
  return [h('div.actions', null, h('button', { type: 'button', onclick: show }, 'Show the response')), result];
}

/** The task reads the first response as a single record, which has a field for each path. */
function buildTrial(draft) {
  const source = { ...buildTask(draft).source, records: '[{r: @}]' };
  for (const name of PATH_OPTIONS) delete source[name];
  const isSent = ([, value]) => value !== '{cursor}';
  const fill = (value) => {
    if (typeof value === 'string') return value.replace(PAGING, (_, name, first) => first ?? FIRST_PAGE[name]);
    if (value?.constructor !== Object) return value;
    return Object.fromEntries(Object.entries(value).filter(isSent).map(([name, inner]) => [name, fill(inner)]));
  };
  const transform = [{ plugin: 'fields', flatten: SEPARATOR }];
  return { source: { ...fill(source), next: '' }, transform, sink: { plugin: 'discard' } };
}

function formatPath(field) {
  const quote = (key) => (/^[a-z_]\w*$/i.test(key) ? key : JSON.stringify(key));
  return field.split(SEPARATOR).slice(1).map(quote).join('.');
}

function drawPaths(wizard, { fields, records: [record = {}] }) {
  const { source } = wizard.draft;
  const drawButton = (option, label, path) => {
    const onclick = () => {
      source.options[option] = path;
      wizard.invalidate();
      source.redraw();
      wizard.root.querySelector(`[data-pointer="/source/${option}"]`).focus();
    };
    return h('button.small', { type: 'button', 'aria-label': `${label}: ${path}`, onclick }, label);
  };
  const drawChoice = (path, value) => {
    if (!path) return h('span.quiet', null, 'Leave Rows empty');
    if (value.startsWith('[')) return drawButton('records', 'Use as rows', path);
    const isFlag = ['true', 'false'].includes(value);
    if (isFlag) return /more|next/i.test(path) && drawButton('has_more', 'Use as “more pages”', path);
    return /next|cursor|token|after|continu/i.test(path) && drawButton('next', 'Use as next page', path);
  };
  const rows = Object.keys(fields).map((field) => {
    const path = formatPath(field);
    const value = record[field] ?? 'null';
    const cells = [h('code', null, path || '@'), h('span.address', null, value), drawChoice(path, value)];
    return { key: field, cells };
  });
  return table([['Path'], ['Value'], ['']], rows, 'The response is empty.');
}

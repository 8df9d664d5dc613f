// The list in which the user picks tables and their cursors. The wizard and the editor use it.

import { Problem } from './api.js';
import { h } from './dom.js';
import { drawSelect } from './form.js';
import { bytes, capitalize, emptyState, number, table } from './show.js';

const MAX_SHOWN = 300;
const NO_CURSOR = 'None: copy in full';
const CURSOR_HELP = 'The cursor is a column that grows whenever a row changes. '
  + 'With it, a scheduled run reads only new and changed rows. An id or a time of creation misses updates.';

/**
 * Draw the parts of the picker: `search`, `list` and `help`. It changes `isSelected` and `cursor` of the tables.
 * @param {object[]} tables As the API lists them. One that is `skipped` cannot be picked, unless it is `selected`.
 * @param {object} settings `noun`: "table" or "collection". `hasCursors`. `onchange`: called after each change.
 */
export function drawTablePicker(tables, settings) {
  const list = h('div.table-choice');
  const showMatches = (search) => {
    const matches = tables.filter(({ name }) => name.toLowerCase().includes(search.trim().toLowerCase()));
    list.replaceChildren(...drawTables(matches, settings));
  };
  const search = h('input', {
    type: 'search',
    placeholder: 'Filter',
    'aria-label': `Filter ${settings.noun}s`,
    oninput: ({ target }) => tables.length > 0 && showMatches(target.value),
    onkeydown: ({ key }) => key !== 'Enter', // Enter would submit the form
  });
  const help = settings.hasCursors && h('small.quiet', null, CURSOR_HELP);
  const advice = 'Check the database and the rights of the user.';
  if (tables.length > 0) showMatches('');
  else list.append(emptyState('database', `No ${settings.noun}s found`, advice));
  return { search, list, help };
}

/** Throw a refusal unless one of the tables is picked. */
export function requireSelection(tables, noun) {
  if (tables.some(({ isSelected }) => isSelected)) return;
  throw new Problem({ status: 422, detail: `Pick at least one ${noun}.` });
}

const isChoosable = ({ skipped, selected }) => !skipped || Boolean(selected);

function drawTables(tables, settings) {
  const { noun, hasCursors, onchange } = settings;
  const choosable = tables.filter(isChoosable);
  const boxes = new Map();
  const select = (some, isSelected) => {
    for (const each of some) each.isSelected = isSelected;
    for (const [each, box] of boxes) box.checked = each.isSelected;
    all.checked = choosable.every((each) => each.isSelected);
    all.indeterminate = !all.checked && choosable.some((each) => each.isSelected);
  };
  const drawBox = (some, attributes) => h('input', {
    ...attributes,
    type: 'checkbox',
    onchange: ({ target }) => {
      select(some, target.checked);
      onchange();
    },
  });
  const all = drawBox(choosable, { 'aria-label': `All ${noun}s` });
  const rows = tables.slice(0, MAX_SHOWN).map((each) => {
    boxes.set(each, drawBox([each], { disabled: !isChoosable(each) }));
    return { key: each.name, cells: drawCells(each, boxes.get(each), settings) };
  });
  const title = h('label.check', null, all, capitalize(noun));
  const columns = [[title], ['Rows', 'number'], ['Key', 'wide'], [hasCursors ? 'Cursor' : 'Note']];
  select([], true);
  return [
    table(columns, rows, 'Nothing matches the filter.'),
    tables.length > MAX_SHOWN
      ? h('p.quiet', null, `Use the filter to see the other ${number(tables.length - MAX_SHOWN)}.`) : '',
  ];
}

function drawCells(stream, box, settings) {
  const { name, records, key } = stream;
  return [
    h('label.check', null, box, name),
    [number(records), stream.bytes > 0 && h('small.below', null, bytes(stream.bytes))],
    key.length ? h('code', null, key.join(', ')) : h('span.quiet', null, 'None'),
    drawCursor(stream, settings),
  ];
}

function drawCursor(stream, { hasCursors, onchange }) {
  const choose = (cursor) => {
    stream.cursor = cursor;
    onchange();
  };
  const columns = [...new Set([...stream.cursors, stream.task_cursor])].filter(Boolean);
  if (stream.skipped) return h('span.quiet', null, `Not copied: ${stream.skipped}`);
  if (!hasCursors) return null;
  if (columns.length === 0) return h('span.quiet', null, NO_CURSOR);
  const choices = [[null, NO_CURSOR], ...columns.map((column) => [column, column])];
  return drawSelect(choices, stream.cursor, choose, { 'aria-label': `Cursor of ${stream.name}` });
}

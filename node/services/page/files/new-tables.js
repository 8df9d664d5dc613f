// The step of the wizard that picks the tables of a database.

import { Problem } from './api.js';
import { testConnection } from './connection-form.js';
import { h } from './dom.js';
import { findDefaultSchema, listSelected } from './draft.js';
import { drawProblem, drawSelect } from './form.js';
import { bytes, capitalize, count, emptyState, number, table } from './show.js';

const MAX_SHOWN = 300;
const OWN_TABLES = '_collect_'; // the tables in which a sink keeps its state

/** List the tables of the source in `draft.listing`. What the user has chosen for the same tables stays. */
export async function readTables(draft, wanted) {
  const { connection } = draft.source;
  const before = draft.listing?.url === connection.url ? draft.listing : null;
  const schema = wanted ?? before?.schema ?? findDefaultSchema(connection);
  const { streams, schemas, note } = await testConnection(connection, { streams: true, schema });
  if (!streams.length && schemas.length && !wanted) return readTables(draft, schemas[0]);
  const earlier = new Map(before?.schema === schema ? before.tables.map((each) => [each.name, each]) : []);
  const tables = streams.filter(({ name }) => !name.startsWith(OWN_TABLES)).map((stream) => {
    const { isSelected = !stream.skipped, cursor } = earlier.get(stream.name) ?? stream;
    return { ...stream, isSelected, cursor };
  });
  const hasOwnTables = tables.length < streams.length;
  draft.listing = { url: connection.url, schema, schemas: [schema, ...schemas].sort(), tables, hasOwnTables, note };
  return undefined;
}

/** Draw the list of tables, each with its size, its key and a proposed cursor. */
export function drawTablesStep(wizard) {
  const { draft } = wizard;
  const { tables, note } = draft.listing;
  const noun = draft.source.entry.tableOption;
  const list = h('div.table-choice');
  const summary = h('p', { role: 'status' });
  const onchange = () => {
    summary.textContent = describeSelection(draft, noun);
    wizard.invalidate();
  };
  const showMatches = (search) => {
    const matches = tables.filter(({ name }) => name.toLowerCase().includes(search.trim().toLowerCase()));
    list.replaceChildren(...drawTables(draft, matches, onchange));
  };
  const check = () => {
    if (!listSelected(draft).length) throw new Problem({ status: 422, detail: `Pick at least one ${noun}.` });
  };
  const oninput = ({ target }) => showMatches(target.value);
  const onkeydown = ({ key }) => key !== 'Enter'; // Enter would submit the step
  const search = h('input',
    { type: 'search', placeholder: 'Filter', 'aria-label': `Filter ${noun}s`, oninput, onkeydown });
  summary.textContent = describeSelection(draft, noun);
  showMatches('');
  return wizard.drawForm([
    wizard.drawHeading(`Which ${noun}s do you want?`, null, drawSchemaChoice(wizard, list), search),
    note && h('p.notice', null, `${capitalize(note)}.`),
    list,
    summary,
    supportsCursors(draft) && h('small.quiet', null, 'The cursor is a column that grows whenever a row changes. '
      + 'With it, a scheduled run reads only new and changed rows. An id or a time of creation misses updates.'),
  ], { check });
}

const supportsCursors = ({ source }) => source.entry.info.modes.includes('incremental');

function describeSelection(draft, noun) {
  const { tables, hasOwnTables } = draft.listing;
  const selected = listSelected(draft);
  const rows = selected.reduce((sum, { records }) => sum + (records ?? 0), 0);
  const later = selected.length === tables.length && !hasOwnTables ? 'are copied too' : 'are left out';
  const size = `${selected.some(({ records }) => records === null) ? 'at least' : 'about'} ${count(rows, 'row')}`;
  const stored = selected.reduce((sum, each) => sum + (each.bytes ?? 0), 0);
  const volume = stored > 0 ? ` in ${bytes(stored)}` : '';
  return `${number(selected.length)} of ${count(tables.length, noun)}, ${size}${volume}. New ${noun}s ${later}.`;
}

function drawSchemaChoice(wizard, list) {
  const { schema, schemas } = wizard.draft.listing;
  const choose = async (wanted) => {
    list.replaceChildren(h('p.quiet', null, 'Reading the tables…'));
    try {
      await readTables(wizard.draft, wanted);
      wizard.invalidate();
      wizard.show();
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      list.replaceChildren(drawProblem(error));
    }
  };
  const choices = schemas.map((name) => [name, `Schema ${name}`]);
  return schemas.length > 1 && drawSelect(choices, schema, choose, { 'aria-label': 'Schema' });
}

function drawTables(draft, tables, onchange) {
  const noun = draft.source.entry.tableOption;
  if (!draft.listing.tables.length) {
    return [emptyState('database', `No ${noun}s found`, 'Go back, and check the database and the rights of the user.')];
  }
  const choosable = tables.filter(({ skipped }) => !skipped);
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
    boxes.set(each, drawBox([each], { disabled: Boolean(each.skipped) }));
    return { key: each.name, cells: drawCells(draft, each, boxes.get(each), onchange) };
  });
  const columns = [[h('label.check', null, all, capitalize(noun))], ['Rows', 'number'], ['Key', 'wide'], ['Cursor']];
  select([], true);
  return [
    table(columns, rows, 'Nothing matches the filter.'),
    tables.length > MAX_SHOWN
      ? h('p.quiet', null, `Use the filter to see the other ${number(tables.length - MAX_SHOWN)}.`) : '',
  ];
}

function drawCells(draft, stream, box, onchange) {
  const { name, records, key, cursors, skipped } = stream;
  const choose = (cursor) => {
    stream.cursor = cursor;
    onchange();
  };
  const choices = [[null, 'None: copy in full'], ...cursors.map((column) => [column, column])];
  const hasChoice = supportsCursors(draft) && cursors.length > 0 && !skipped;
  return [
    h('label.check', null, box, name),
    [number(records), stream.bytes > 0 && h('small.below', null, bytes(stream.bytes))],
    key.length ? h('code', null, key.join(', ')) : h('span.quiet', null, 'None'),
    hasChoice
      ? drawSelect(choices, stream.cursor, choose, { 'aria-label': `Cursor of ${name}` })
      : h('span.quiet', null, skipped ? `Not copied: ${skipped}` : choices[0][1]),
  ];
}

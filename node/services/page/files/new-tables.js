// The step of the wizard that picks the tables of a database.

import { Problem } from './api.js';
import { testConnection } from './connection-form.js';
import { h } from './dom.js';
import { findDefaultSchema, listSelected } from './draft.js';
import { drawSelect } from './form.js';
import { drawProblem } from './refusals.js';
import { bytes, capitalize, count, number } from './show.js';
import { drawTablePicker, requireSelection } from './table-picker.js';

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
  const summary = h('p', { role: 'status' }, describeSelection(draft, noun));
  const onchange = () => {
    summary.textContent = describeSelection(draft, noun);
    wizard.invalidate();
  };
  const hasCursors = draft.source.entry.info.modes.includes('incremental');
  const { search, list, help } = drawTablePicker(tables, { noun, hasCursors, onchange });
  return wizard.drawForm([
    wizard.drawHeading(`Which ${noun}s do you want?`, null, drawSchemaChoice(wizard, list), search),
    note && h('p.notice', null, `${capitalize(note)}.`),
    list,
    summary,
    help,
  ], { check: () => requireSelection(tables, noun) });
}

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

// Tells the user of the wizard that tables of the sink already have rows, or that its folder is another task's.

import { Problem, get, taskPath } from './api.js';
import { h } from './dom.js';
import { STREAM, buildTask, listSelected, listWrittenTables } from './draft.js';
import { tryTask } from './preview.js';
import { count, number } from './show.js';

const ADDRESS_OPTIONS = ['plugin', 'connection', 'url', 'password', 'tls', 'path', 'engine', 'schema'];
const NAMED_TABLES = 8;
const OWNER_FILE = '.collect-owner';
const CHECKED_FOLDERS = 3;
const ADDING_MODES = { append: 'Append to them', upsert: 'Update them by key' };

/** List the tables of a sink by reading it as a source. One that cannot be read, such as a new file, has none. */
async function listTables(sink, plugins) {
  if (!plugins.some(({ kind, name }) => kind === 'source' && name === sink.plugin)) return [];
  const source = Object.fromEntries(Object.entries(sink).filter(([name]) => ADDRESS_OPTIONS.includes(name)));
  try {
    return (await tryTask({ source, sink: { plugin: 'discard' } }, { query: { tables: true } })).tables;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    return [];
  }
}

/** Throw a refusal if the task would write to tables with rows, unless the user has chosen to add to them. */
export async function refuseOccupiedTables({ draft, plugins }) {
  const { sink } = buildTask(draft);
  const written = listWrittenTables(draft);
  const place = JSON.stringify([sink, written]);
  if (written.length === 0 || sink.mode in ADDING_MODES || sink.key || draft.sink.acceptedPlace === place) return;
  const tables = await listTables(sink, plugins);
  const occupied = tables.filter(({ name, records }) => records > 0 && written.includes(name));
  if (occupied.length > 0) throw Object.assign(new Problem({ status: 409 }), { occupied, place });
}

/** Find the task that has written a folder, if it still exists. The folder names it in a file. */
async function findOwner({ connection }, folder, placement) {
  const source = { plugin: 'jsonl', connection, path: `${folder.replace(/\/$/, '')}/${OWNER_FILE}`, min_age: 0 };
  try {
    const { records: [owner] } = await tryTask({ source, sink: { plugin: 'discard' }, placement });
    return owner && await get(taskPath(owner.task));
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    return null;
  }
}

/** Throw a refusal if the sink's folder belongs to another task. Any task may append to such a folder. */
export async function refuseOwnedFolder(draft) {
  const { sink, placement } = buildTask(draft);
  if (!draft.sink.entry.isLocal || draft.sink.entry.engine || !sink.path || sink.mode === 'append') return;
  const streams = listSelected(draft).slice(0, CHECKED_FOLDERS).map(({ name }) => name);
  const folders = sink.path.includes(STREAM) ? streams.map((name) => sink.path.split(STREAM).join(name)) : [sink.path];
  for (const folder of folders) {
    const owner = await findOwner(sink, folder, placement);
    if (!owner) continue;
    const message = `the folder ${folder} belongs to the task ${owner.name ?? owner.id}`;
    throw new Problem({ status: 409, errors: [{ pointer: '/sink/path', message, remedy: 'choose another folder' }] });
  }
}

/** Draw a refusal of `refuseOccupiedTables`, with the write modes to choose from. Returns null for any other problem. */
export function drawOccupiedTables({ occupied, place }, endpoint) {
  if (!occupied) return null;
  const noun = endpoint.entry.tableOption;
  const named = occupied.slice(0, NAMED_TABLES).map(({ name, records }) => `${name} (about ${count(records, 'row')})`);
  const more = occupied.length > NAMED_TABLES ? `, and ${number(occupied.length - NAMED_TABLES)} more` : '';
  const accept = ({ target }) => {
    endpoint.acceptedPlace = place;
    target.form.requestSubmit();
  };
  const drawMode = (mode) => {
    const choose = ({ target }) => {
      endpoint.options.mode = mode;
      target.form.requestSubmit();
    };
    return h('button', { type: 'button', onclick: choose }, ADDING_MODES[mode]);
  };
  const modes = endpoint.entry.info.modes.filter((mode) => mode in ADDING_MODES);
  return [
    h('div.notice', { role: 'alert' },
      h('p', null, h('strong', null, `The sink already has rows in ${named.join(', ')}${more}.`)),
      h('p', null, 'A full copy fails rather than delete rows that it has not written. A task with a cursor, or a '
        + `continuous one, may overwrite rows with the same key. To keep them apart, choose another ${noun} name.`)),
    h('div.actions', null, modes.map(drawMode), h('button', { type: 'button', onclick: accept }, 'Continue anyway')),
  ];
}

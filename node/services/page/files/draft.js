// What the user has chosen in the wizard, and the task that follows from it. Nothing here draws or sends anything.

import { CONNECTION_KINDS, findKind } from './catalog.js';
import { chooseName } from './connection-form.js';
import { TypedSecret, decodeText } from './secrets.js';
import { escapePattern } from './task-parts.js';
import { writeSteps } from './transforms.js';

export const STREAM = '{stream}';
const LAKES = ['delta', 'iceberg'];

/** Create an empty draft. `source` and `sink` become endpoints; see `createEndpoint`. */
export function createDraft() {
  return {
    source: null,
    sink: null,
    listing: null, // {connection, schema, schemas, tables}; each table has `isSelected` and its chosen `cursor`
    columns: new Map(), // stream -> column -> type in the source, as the preview has found them
    rules: new Map(), // stream -> column -> 'drop', or the kind of mask
    expressions: new Map(), // stream -> {where, compute}
    previewed: null, // the stream that the preview shows
    maskKey: new TypedSecret('mask_key', crypto.getRandomValues(new Uint32Array(8)).join('-')),
    run: { kind: 'once', schedule: 'every 1h', time: '03:00', cron: '', isIncremental: true, cursor: '', key: '' },
    host: null, // behind a load balancer: the name of the node that has the local files, or '' for any node
    name: '',
    offeredKey: [], // the columns that the preview has found to look like a key
    previewError: '', // why the last preview has failed
    text: null, // the TOML, once the user edits it
    textError: '', // why the preview of that text has failed
    storedText: null, // its last version that has parsed, without credentials
  };
}

/**
 * Create the source or the sink of a draft for an entry of the gallery. It has a saved `connection`, or a `form` for
 * a new one, or neither: then the `options` of the plugin have the address.
 */
export const createEndpoint = (entry) => ({ entry, connection: null, form: null, options: {} });

/** Whether the source is a database whose tables can be listed. */
export const hasTables = ({ source }) => Boolean(source?.entry.tableOption && (source.connection || source.form));

/** List the tables that the user has picked. */
export const listSelected = (draft) =>
  (hasTables(draft) ? draft.listing?.tables.filter(({ isSelected }) => isSelected) ?? [] : []);

/** Whether the source has no end, as a queue. */
export const isEndless = ({ source }) => 'idle_timeout' in (source.entry.info.options.properties ?? {});

/** Whether the source delivers several streams, each of which needs its own table or folder. */
export function hasStreams(draft) {
  const { entry, options } = draft.source;
  if (hasTables(draft) || ['airbyte', 'singer'].includes(entry.plugin)) return true;
  return Boolean(entry.tableOption) && !options[entry.tableOption] && !options.query;
}

/** Name the data after its connection, its file or its plugin. */
function nameSource({ source: { connection, options, entry } }) {
  const place = options.table ?? options.collection ?? options.queue ?? options.path ?? options.url ?? '';
  const parts = String(place).split('?')[0].split('/').map((part) => /^[a-z][\w-]*/i.exec(part)?.[0]);
  return parts.findLast(Boolean) ?? connection?.name ?? entry.plugin;
}

/** Propose a name for the task, such as "shop-to-parquet". */
export function proposeName(draft) {
  const sink = draft.sink && (draft.sink.connection?.name ?? draft.sink.entry.title);
  const words = [nameSource(draft), sink].filter(Boolean).join('-to-');
  return words.toLowerCase().replace(/[^a-z0-9]+/g, '-').slice(0, 58);
}

/** Propose the table or the folder of a sink. */
export function proposeSinkOptions(draft, entry) {
  const name = nameSource(draft);
  if (entry.tableOption) {
    const file = entry.engine && { path: `warehouse.${entry.engine}` };
    return { ...file, [entry.tableOption]: hasStreams(draft) ? STREAM : name.replaceAll('-', '_') };
  }
  if (!entry.isLocal) return {};
  const folder = `${LAKES.includes(entry.plugin) ? 'lake' : 'copies'}/${name}`;
  return { path: hasStreams(draft) ? `${folder}/${STREAM}` : folder };
}

/** Return a table of the source that the sink would overwrite, if there is one. */
export function findOverwrittenTable(draft) {
  const { source, sink, listing } = draft;
  const locate = ({ connection, options, entry }) =>
    connection?.url.replace(/^[^/]*\/\/([^@/]*@)?|\?.*/g, '').replace(/^localhost\b/, '127.0.0.1')
      ?? `${entry.engine}:${options.path}`;
  if (!hasTables(draft) || locate(source) !== locate(sink)) return undefined;
  if ((sink.options.schema ?? findDefaultSchema(source.connection)) !== listing.schema) return undefined;
  const names = listSelected(draft).map(({ name }) => name);
  return listWrittenTables(draft).find((written) => names.includes(written));
}

/** List the tables that the task would write, if its sink is a database. */
export function listWrittenTables(draft) {
  const pattern = draft.sink.options[draft.sink.entry.tableOption];
  if (!pattern) return [];
  return hasTables(draft) ? listSelected(draft).map(({ name }) => pattern.split(STREAM).join(name)) : [pattern];
}

/** Return the schema that a connection uses unless another is named. */
export function findDefaultSchema({ url }) {
  const database = decodeText(url.split('?')[0].split('/').pop());
  return { postgresql: 'public', mysql: database, duckdb: 'main', sqlite: 'main' }[findKind(url)] ?? '';
}

/** Whether the endpoint is a file or a folder of a node, unless its path is a URL. */
export function usesNodeFolder({ entry, connection, form }) {
  const kind = form?.kind ?? (connection && findKind(connection.url));
  return form || connection ? CONNECTION_KINDS[kind]?.isFile : entry.isLocal;
}

const hasLocalPath = (endpoint) =>
  endpoint && usesNodeFolder(endpoint) && !String(endpoint.options.path).includes('://');

function buildEndpoint({ entry, connection, form, options }, taken) {
  const name = connection?.name ?? (form && chooseName(form, taken));
  const needsEngine = entry.engine && !String(options.path).endsWith(`.${entry.engine}`);
  const engine = needsEngine && { engine: entry.engine };
  return { plugin: entry.plugin, ...(name && { connection: name }), ...engine, ...options };
}

/** Add settings to the table of one stream in `[streams]`. */
export function setStream(task, name, settings) {
  task.streams ??= {};
  task.streams[escapePattern(name)] = { ...task.streams[escapePattern(name)], ...settings };
}

/** List the sinks of a task, which may have one or a list. */
export const listSinks = (task) => [task.sink ?? []].flat();

/** Choose the mode of a table without a cursor in an incremental task. A stated upsert keeps the rows of the sink. */
export const chooseFullMode = (task, { key }) =>
  (listSinks(task).some((sink) => sink.mode === 'upsert' || sink.key) && key.length > 0 ? 'full' : 'replace');

/** Give those of the tables that lack the key for a stated upsert a mode of their own. Otherwise they would stop. */
export function setKeylessModes(task, tables) {
  if (!listSinks(task).some((sink) => sink.mode === 'upsert' && !sink.key)) return;
  for (const { name, key, cursor } of tables) {
    const own = task.streams?.[escapePattern(name)] ?? {};
    if (key.length > 0 || own.key || (own.mode ?? 'incremental') !== 'incremental') continue;
    setStream(task, name, { mode: task.incremental && cursor ? 'append' : 'replace' });
  }
}

function addTables(task, draft, selected) {
  const { schema, tables, hasOwnTables } = draft.listing;
  if (schema) task.source.schema = schema;
  if (!hasOwnTables && selected.length === tables.length) return;
  if (task.source.plugin === draft.source.entry.changes) {
    task.source.tables = selected.map(({ name }) => escapePattern(name));
    return;
  }
  task.streams = { '*': { skip: true } };
  for (const { name } of selected) setStream(task, name, { skip: false });
}

function addCursors(task, draft) {
  const tables = listSelected(draft);
  const field = hasTables(draft) ? tables.find(({ cursor }) => cursor)?.cursor : draft.run.cursor;
  if (!field || !draft.source.entry.info.modes.includes('incremental')) return;
  Object.assign(task, { mode: 'incremental', incremental: { field } });
  if (!hasTables(draft) && draft.run.key) task.sink.key = [draft.run.key];
  for (const { name, key, cursor } of tables) {
    if (cursor !== field) setStream(task, name, cursor ? { cursor } : { mode: chooseFullMode(task, { key }) });
  }
}

function addSchedule(task, { schedule, time, cron }) {
  const [hour, minute] = time.split(':').map(Number);
  task.schedule = { daily: `${minute ?? 0} ${hour} * * *`, cron: cron.trim() }[schedule] ?? schedule;
  if (!task.schedule.startsWith('every')) task.timezone = Intl.DateTimeFormat().resolvedOptions().timeZone;
}

function followChanges(task, draft) {
  task.mode = 'incremental';
  task.source.idle_timeout = 'never';
  if (!hasTables(draft)) return;
  task.source.plugin = draft.source.entry.changes;
  if (draft.run.publication) task.source.publication = draft.run.publication;
}

/** Whether the sink can hold a mirror. Others get a history of the changes. */
export const mirrorsDeletes = ({ sink }) =>
  'on_delete' in (sink.entry.info.options.properties ?? {}) && sink.options.mode !== 'append';

/**
 * Build the task, as far as it is known.
 * @param {object} draft
 * @param {object} [settings]
 * @param {string[]} [settings.taken] The names of the saved connections.
 * @param {boolean} [settings.withRun] Whether to include the name, and when and how the task runs.
 * @param {string} [settings.only] Read only this table.
 */
export function buildTask(draft, { taken = [], withRun = false, only } = {}) {
  if (!draft.source) return {};
  const task = { ...(withRun && { name: draft.name }), source: buildEndpoint(draft.source, taken) };
  const kind = withRun ? draft.run.kind : 'once';
  const selected = listSelected(draft).filter(({ name }) => only === undefined || name === only);
  if (draft.sink) task.sink = buildEndpoint(draft.sink, taken);
  if (draft.host && [draft.source, draft.sink].some(hasLocalPath)) task.placement = { nodes: [draft.host] };
  if (!draft.source.entry.info.modes.includes('full')) task.mode = 'incremental';
  if (kind === 'continuous') followChanges(task, draft);
  if (hasTables(draft) && draft.listing) addTables(task, draft, selected);
  if (kind === 'schedule') addSchedule(task, draft.run);
  if (kind === 'schedule' && draft.run.isIncremental) addCursors(task, draft);
  if (kind !== 'continuous' && hasTables(draft)) setKeylessModes(task, selected);
  for (const stream of new Set([...draft.rules.keys(), ...draft.expressions.keys()])) {
    const transform = [];
    writeSteps([transform], draft, stream);
    if (transform.length === 0 || (hasTables(draft) && !selected.some(({ name }) => name === stream))) continue;
    if (stream) setStream(task, stream, { transform });
    else task.transform = transform;
  }
  return task;
}

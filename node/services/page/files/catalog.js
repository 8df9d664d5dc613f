// The sources and sinks of the gallery, and the kinds of connections. The node describes the databases and
// other servers, in `GET /v1/systems`. Any other plugin gets a generic entry.

import { get } from './api.js';
import { h, svg } from './dom.js';
import { formatLabel } from './labels.js';

const PAGE = 'M6 3h8l4 4v14H6zM14 3v4h4';
const GLYPHS = {
  bars: 'M5 4v16M9.5 4v16M14 4v16M18.5 10v4',
  braces: 'M9 4C5 4 8 12 4 12c4 0 1 8 5 8M15 4c4 0 1 8 5 8-4 0-1 8-5 8',
  cloud: 'M7 18a4 4 0 0 1-.5-8 5.5 5.5 0 0 1 10.7-.5A4.3 4.3 0 0 1 17 18z',
  columns: 'M4 4h4v16H4zM10 4h4v10h-4zM16 4h4v13h-4z',
  database: 'M4 6c0-4 16-4 16 0S4 10 4 6v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0',
  delta: 'M12 4 3 20h18zM12 12l-2.5 4.5h5z',
  duck: 'M9 6a6 6 0 1 0 0 12A6 6 0 0 0 9 6M17.5 10H20a2 2 0 0 1 0 4h-2.5z',
  elephant: 'M9 5C5 3 2 5 3 10c.5 3 2 5 4 5l2-2M15 5c4-2 7 0 6 5-.5 3-2 5-4 5l-2-2M9 5c2-1 4-1 6 0 1.5 2 1 6-1 9v5'
    + 'c0 2.5-4 2.5-4 0v-5C8 11 7.5 7 9 5M10.5 9v.01M13.5 9v.01',
  feather: 'M20 4C10 4 7 10 7 17c7 0 13-3 13-13M4 20 15 9',
  feed: 'M5 5a14 14 0 0 1 14 14M5 11a8 8 0 0 1 8 8M6 18v.01',
  file: `${PAGE}M9 12h6M9 16h6`,
  globe: 'M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18M3 12h18M12 3c-5 5-5 13 0 18M12 3c5 5 5 13 0 18',
  grid: 'M4 5h16v14H4zM4 10h16M4 14.5h16M10 5v14',
  iceberg: 'm6 10 4-6 3 3 2-1 3 4M3 10h18M6 10l2 7 4 4 4-5 2-6',
  layers: 'm12 4 9 4-9 4-9-4zM3 12l9 4 9-4M3 16l9 4 9-4',
  leaf: 'M12 3c-7 6-6 12 0 15 6-3 7-9 0-15M12 9v12',
  plugin: 'M5 8h4a2.5 2.5 0 1 1 4 0h4v4a2.5 2.5 0 1 1 0 4v4H5z',
  queue: 'M3 8h4v8H3zM10 8h4v8h-4zM17 12h4m-2-2 2 2-2 2',
  tags: 'm8 7-5 5 5 5M16 7l5 5-5 5M13.5 5l-3 14',
  terminal: 'M3 5h18v14H3zM7 10l3 2-3 2M13 15h4',
};

/** The kinds of connections to file stores. `store`: the option, and its schema, that holds the credentials. */
const STORE_KINDS = {
  s3: { title: 'S3', logo: 'cloud amber', schemes: ['s3'], example: 's3://bucket/folder', store: ['s3', 'S3'] },
  gcs: {
    title: 'Google Cloud Storage', logo: 'cloud red', schemes: ['gs'], example: 'gs://bucket/folder',
    store: ['gcs', 'Gcs'],
  },
  azure: {
    title: 'Azure Blob Storage', logo: 'cloud blue', schemes: ['az', 'abfss'], example: 'az://container/folder',
    store: ['azure', 'Azure'],
  },
  sftp: {
    title: 'SFTP', logo: 'terminal grey', schemes: ['sftp'], example: 'sftp://user@host/folder',
    store: ['sftp', 'Sftp'],
  },
};

/**
 * The kinds of connections, once `loadSystems` has run. `logo`: a glyph and a colour. A kind with a `port` has fields
 * for the parts of its URL, and the others have one field with an `example`.
 */
export const CONNECTION_KINDS = {};

const PLACES = ['s3', 'gcs', 'azure', 'sftp', 'http'];
const DRIVER_KIND = 'sqlalchemy'; // it takes the schemes that no other system has

let systems = null; // [name, system], in the order of the gallery

/** Ask the node for its systems, once. Call it before anything else in this module. */
export async function loadSystems() {
  if (systems) return;
  const rank = ([name, { changes, table_option: hasTables }]) => 2 * !hasTables + !changes + (name === DRIVER_KIND) / 2;
  systems = Object.entries(await get('/v1/systems')).sort((first, second) => rank(first) - rank(second));
  for (const [name, system] of systems) CONNECTION_KINDS[name] = describeKind(system);
  Object.assign(CONNECTION_KINDS, STORE_KINDS);
}

function describeKind({ title, icon, colour, ports, path_title: path, example_url: url }) {
  const [[scheme, port]] = Object.entries(ports);
  const kind = { title, logo: `${icon} ${colour}`, schemes: Object.keys(ports) };
  if (port && !url) return { ...kind, port, path: path || undefined };
  if (!url || url.includes('://')) return { ...kind, example: url || `${scheme}://…` };
  return { ...kind, isFile: true, example: url.slice(scheme.length + 1) };
}

/** `changes`: the plugin that follows its log. `tableOption`: the option that names one table. */
function describeSystem(role, name, system) {
  const kind = CONNECTION_KINDS[name];
  const tableOption = system.table_option || undefined;
  const group = tableOption ? 'Databases' : 'APIs and queues';
  const entry = { ...kind, group, plugin: system[role], text: system[`${role}_summary`], kinds: [name], tableOption };
  if (role === 'source') return { ...entry, changes: system.changes || undefined };
  if (kind.isFile) return { ...entry, kinds: [], isLocal: true, first: ['path', 'table'], engine: name };
  return name === 'postgresql' ? { ...entry, first: ['schema'] } : entry;
}

const describeFile = (plugin, title, logo, text, first = []) =>
  ({ group: 'Files and lakes', plugin, title, logo, text, kinds: PLACES, isLocal: true, first });

const describeService = (plugin, title, logo, text, kind, first) =>
  ({ group: 'APIs and queues', plugin, title, logo, text, kinds: kind ? [kind] : [], first });

const describeProgram = (plugin, title, text) =>
  ({ group: 'Plugins and programs', plugin, title, logo: 'terminal grey', text, kinds: [] });

const SOURCES = [
  describeFile('csv', 'CSV', 'grid teal', 'Plain or compressed, with detected types'),
  describeFile('parquet', 'Parquet', 'columns blue', 'Files or partitioned folders'),
  describeFile('excel', 'Excel', 'grid green', 'Sheets of Excel and LibreOffice workbooks', ['sheet']),
  describeFile('json', 'JSON', 'braces amber', 'Arrays, or lists within documents', ['records']),
  describeFile('jsonl', 'JSON Lines', 'braces violet', 'One row on each line'),
  describeFile('xml', 'XML', 'tags red', 'Elements of documents', ['records']),
  describeFile('avro', 'Avro', 'file blue', 'Container files with their schema'),
  describeFile('lines', 'Text and logs', 'file grey', 'Lines, optionally split by a pattern', ['pattern']),
  describeFile('delta', 'Delta Lake', 'delta teal', 'A table in a folder or a bucket'),
  describeFile('iceberg', 'Iceberg', 'iceberg blue', 'A table in a folder or a bucket'),
  describeService('http', 'HTTP API', 'globe violet', 'Any REST API, page by page', 'http', ['url', 'records', 'next']),
  describeService('crawl', 'Web site', 'globe teal', 'Pages, found by links or sitemaps', null, ['depth', 'max_pages']),
  describeService('feed', 'RSS or Atom', 'feed amber', 'Entries of a feed', null, []),
  describeService('rabbitmq', 'RabbitMQ', 'queue amber', 'Messages of a queue', 'rabbitmq', []),
  describeService('redis', 'Redis keys', 'layers red', 'Hashes, strings, lists and sets', 'redis', ['keys']),
  describeService('redis-stream', 'Redis stream', 'layers red', 'Entries of a stream', 'redis', []),
  describeService('redis-list', 'Redis list', 'layers red', 'Elements, removed once they are stored', 'redis', []),
  describeProgram('airbyte', 'Airbyte connector', 'A connector that is installed on the nodes'),
  describeProgram('singer', 'Singer tap', 'A tap that is installed on the nodes'),
  describeProgram('exec', 'Program', 'The JSON lines that a program prints'),
  describeProgram('python', 'Python function', 'A generator that is installed on the nodes'),
  { ...describeProgram('bench', 'Sample data', 'Generated rows, to try things out'), logo: 'grid grey' },
];

const SINKS = [
  describeFile('parquet', 'Parquet', 'columns blue', 'Typed files in a folder or a bucket'),
  describeFile('delta', 'Delta Lake', 'delta teal', 'Lake tables with upserts and deletes'),
  describeFile('iceberg', 'Iceberg', 'iceberg blue', 'Lake tables with upserts and deletes'),
  describeFile('csv', 'CSV', 'grid teal', 'Text files in a folder or a bucket'),
  describeFile('jsonl', 'JSON Lines', 'braces violet', 'One row on each line'),
  describeService('http', 'Webhook', 'globe violet', 'Posts the rows in batches', 'http', ['url']),
  describeService('rabbitmq', 'RabbitMQ', 'queue amber', 'Messages to an exchange', 'rabbitmq', ['exchange']),
  describeService('redis', 'Redis', 'layers red', 'Hashes, a stream or a list', 'redis', ['hash', 'stream', 'list']),
  describeProgram('singer', 'Singer target', 'A target that is installed on the nodes'),
  describeProgram('exec', 'Program', 'Passes JSON lines to a program'),
  describeProgram('discard', 'Discard', 'Stores nothing, to measure a source'),
];

/** List the gallery for 'source' or 'sink'. Each entry has the `info` of its plugin, from `GET /v1/plugins`. */
export function listEntries(role, plugins) {
  const listed = role === 'source' ? SOURCES : SINKS;
  const described = systems.map(([name, system]) => describeSystem(role, name, system))
    .filter(({ plugin }) => plugin && !listed.some((entry) => entry.plugin === plugin));
  const known = [...described.filter(({ tableOption }) => tableOption), ...listed,
    ...described.filter(({ tableOption }) => !tableOption)];
  const installed = plugins.filter(({ kind }) => kind === role);
  const covered = new Set([...known.flatMap(({ plugin, changes }) => [plugin, changes]), role === 'sink' && 'sqlite']);
  const others = installed.filter(({ name }) => !covered.has(name)).map(({ name, description }) =>
    ({ ...describeProgram(name, formatLabel(name), description), logo: 'plugin violet', isForeign: true }));
  return [...known.filter(({ group }) => group !== 'Plugins and programs'), ...others,
    ...known.filter(({ group }) => group === 'Plugins and programs')]
    .map((entry) => ({ ...entry, info: installed.find(({ name }) => name === entry.plugin) }))
    .filter(({ info }) => info)
    .map((entry) => ({ ...entry, text: entry.text || entry.info.description }));
}

/** Return the key in `CONNECTION_KINDS` for the URL of a connection. */
export function findKind(url) {
  const scheme = url.split(':')[0].toLowerCase();
  return Object.keys(CONNECTION_KINDS).find((kind) => CONNECTION_KINDS[kind].schemes.includes(scheme)) ?? DRIVER_KIND;
}

/** Draw the icon of an entry of the gallery, or of a kind of connection. */
export function drawLogo({ logo }) {
  const [glyph, colour] = logo.split(' ');
  return h('span.logo', { 'data-colour': colour },
    svg('svg', { class: 'icon', viewBox: '0 0 24 24', 'aria-hidden': 'true' }, svg('path', { d: GLYPHS[glyph] ?? GLYPHS.plugin })));
}

/** Draw a button of a gallery. */
export function drawGalleryCard({ logo, title, text }, choose) {
  return h('button.gallery-card', { type: 'button', onclick: choose },
    drawLogo({ logo }),
    h('span', null, h('strong', null, title), text && h('small', null, text)));
}

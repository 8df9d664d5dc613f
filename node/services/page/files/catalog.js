// The sources and destinations of the gallery, and the kinds of connections. Any other plugin gets a generic entry.

import { h, svg } from './dom.js';
import { formatLabel } from './form.js';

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

/**
 * The kinds of connections. `logo`: a glyph and a colour. A kind with a `port` has fields for the parts of its URL, and
 * the others have one field with an `example`. `store`: the option, and its schema, that holds the credentials.
 */
export const CONNECTION_KINDS = {
  postgresql: { title: 'PostgreSQL', logo: 'elephant blue', schemes: ['postgresql', 'postgres'], port: 5432 },
  mysql: { title: 'MySQL or MariaDB', logo: 'database teal', schemes: ['mysql', 'mariadb'], port: 3306 },
  mongodb: { title: 'MongoDB', logo: 'leaf green', schemes: ['mongodb', 'mongodb+srv'], port: 27017 },
  clickhouse: { title: 'ClickHouse', logo: 'bars amber', schemes: ['clickhouse', 'clickhouses'], port: 8123 },
  redis: { title: 'Redis', logo: 'layers red', schemes: ['redis', 'rediss'], port: 6379, path: 'Database number' },
  rabbitmq: { title: 'RabbitMQ', logo: 'queue amber', schemes: ['amqp', 'amqps'], port: 5672, path: 'Virtual host' },
  duckdb: { title: 'DuckDB', logo: 'duck amber', schemes: ['duckdb'], isFile: true, example: 'shop.duckdb' },
  sqlite: { title: 'SQLite', logo: 'feather blue', schemes: ['sqlite'], isFile: true, example: 'shop.db' },
  http: { title: 'HTTP API', logo: 'globe violet', schemes: ['https', 'http'], example: 'https://api.example.org/v1' },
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
  sqlalchemy: {
    title: 'Other SQL database', logo: 'database grey', schemes: [], example: 'mssql+pyodbc://user@host/database',
  },
};

const PLACES = ['s3', 'gcs', 'azure', 'sftp', 'http'];

/** `changes`: the plugin that follows its log. `tableOption`: the option that names one table. */
const describeDatabase = (kind, plugin, text, more) =>
  ({ ...CONNECTION_KINDS[kind], group: 'Databases', plugin, text, kinds: [kind], tableOption: 'table', ...more });

const describeFile = (plugin, title, logo, text, first = []) =>
  ({ group: 'Files and lakes', plugin, title, logo, text, kinds: PLACES, isLocal: true, first });

const describeService = (plugin, title, logo, text, kind, first) =>
  ({ group: 'APIs and queues', plugin, title, logo, text, kinds: kind ? [kind] : [], first });

const describeProgram = (plugin, title, text) =>
  ({ group: 'Plugins and programs', plugin, title, logo: 'terminal grey', text, kinds: [] });

const SOURCES = [
  describeDatabase('postgresql', 'sql', 'Tables, or every change as it happens', { changes: 'postgresql-changes' }),
  describeDatabase('mysql', 'sql', 'Tables, or every change as it happens', { changes: 'mysql-changes' }),
  describeDatabase('mongodb', 'mongodb', 'Collections, or every change as it happens', {
    changes: 'mongodb-changes', tableOption: 'collection',
  }),
  describeDatabase('clickhouse', 'clickhouse', 'Tables and views'),
  describeDatabase('duckdb', 'sql', 'Tables of a database file'),
  describeDatabase('sqlite', 'sql', 'Tables of a database file'),
  describeDatabase('sqlalchemy', 'sqlalchemy', 'SQL Server, Oracle and more'),
  describeFile('csv', 'CSV', 'grid teal', 'Plain or compressed, with detected types'),
  describeFile('parquet', 'Parquet', 'columns blue', 'Files or partitioned folders'),
  describeFile('excel', 'Excel', 'grid green', 'Sheets of Excel and LibreOffice workbooks', ['sheet']),
  describeFile('json', 'JSON', 'braces amber', 'Arrays, or lists within documents', ['records']),
  describeFile('jsonl', 'JSON Lines', 'braces violet', 'One record on each line'),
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
  { ...describeProgram('bench', 'Sample data', 'Generated records, to try things out'), logo: 'grid grey' },
];

const IN_A_FILE = { kinds: [], isLocal: true, first: ['path', 'table'] };
const DESTINATIONS = [
  describeDatabase('postgresql', 'sql', 'Creates the tables, and keeps their types', { first: ['schema'] }),
  describeDatabase('mysql', 'sql', 'Creates the tables, and keeps their types'),
  describeDatabase('duckdb', 'sql', 'A database file for analytics', { ...IN_A_FILE, engine: 'duckdb' }),
  describeDatabase('mongodb', 'mongodb', 'A collection for each table', { tableOption: 'collection' }),
  describeDatabase('clickhouse', 'clickhouse', 'Creates the tables, and keeps their types'),
  describeDatabase('sqlite', 'sql', 'A small database file', { ...IN_A_FILE, engine: 'sqlite' }),
  describeDatabase('sqlalchemy', 'sqlalchemy', 'SQL Server, Oracle and more'),
  describeFile('parquet', 'Parquet', 'columns blue', 'Typed files in a folder or a bucket'),
  describeFile('delta', 'Delta Lake', 'delta teal', 'Lake tables with upserts and deletes'),
  describeFile('iceberg', 'Iceberg', 'iceberg blue', 'Lake tables with upserts and deletes'),
  describeFile('csv', 'CSV', 'grid teal', 'Text files in a folder or a bucket'),
  describeFile('jsonl', 'JSON Lines', 'braces violet', 'One record on each line'),
  describeService('http', 'Webhook', 'globe violet', 'Posts the records in batches', 'http', ['url']),
  describeService('rabbitmq', 'RabbitMQ', 'queue amber', 'Messages to an exchange', 'rabbitmq', ['exchange']),
  describeService('redis', 'Redis', 'layers red', 'Hashes, a stream or a list', 'redis', ['hash', 'stream', 'list']),
  describeProgram('singer', 'Singer target', 'A target that is installed on the nodes'),
  describeProgram('exec', 'Program', 'Passes JSON lines to a program'),
  describeProgram('discard', 'Discard', 'Stores nothing, to measure a source'),
];

/** List the gallery for 'source' or 'sink'. Each entry has the `info` of its plugin, from `GET /v1/plugins`. */
export function listEntries(role, plugins) {
  const known = role === 'source' ? SOURCES : DESTINATIONS;
  const installed = plugins.filter(({ kind }) => kind === role);
  const covered = new Set([...known.flatMap(({ plugin, changes }) => [plugin, changes]), role === 'sink' && 'sqlite']);
  const others = installed.filter(({ name }) => !covered.has(name)).map(({ name, description }) =>
    ({ ...describeProgram(name, formatLabel(name), description), logo: 'plugin violet', isForeign: true }));
  return [...known.filter(({ group }) => group !== 'Plugins and programs'), ...others,
    ...known.filter(({ group }) => group === 'Plugins and programs')]
    .map((entry) => ({ ...entry, info: installed.find(({ name }) => name === entry.plugin) }))
    .filter(({ info }) => info);
}

/** Return the key in `CONNECTION_KINDS` for the URL of a connection. */
export function findKind(url) {
  const scheme = url.split(':')[0].toLowerCase();
  return Object.keys(CONNECTION_KINDS).find((kind) => CONNECTION_KINDS[kind].schemes.includes(scheme)) ?? 'sqlalchemy';
}

/** Draw the icon of an entry of the gallery, or of a kind of connection. */
export function drawLogo({ logo }) {
  const [glyph, colour] = logo.split(' ');
  return h('span.logo', { 'data-colour': colour },
    svg('svg', { class: 'icon', viewBox: '0 0 24 24', 'aria-hidden': 'true' }, svg('path', { d: GLYPHS[glyph] })));
}

/** Draw a button of a gallery. */
export function drawGalleryCard({ logo, title, text }, choose) {
  return h('button.gallery-card', { type: 'button', onclick: choose },
    drawLogo({ logo }),
    h('span', null, h('strong', null, title), text && h('small', null, text)));
}

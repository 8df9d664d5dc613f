// The steps of the wizard that choose a source or a sink from a gallery, and connect to it.

import { confirmed } from './act.js';
import { Problem, hasRole, isBalanced, post } from './api.js';
import { CONNECTION_KINDS, drawGalleryCard, drawLogo, findKind, listEntries } from './catalog.js';
import { openEditor } from './connection-dialogs.js';
import {
  addConnection, createConnectionForm, drawConnectionFields, drawConnectionProblem, drawSkipTest, testConnection,
} from './connection-form.js';
import { h } from './dom.js';
import {
  buildTask, createDraft, createEndpoint, findOverwrittenTable, hasStreams, hasTables, proposeSinkOptions,
  usesNodeFolder,
} from './draft.js';
import { drawField, drawFields, drawSelect } from './form.js';
import { drawOccupiedTables, refuseOccupiedTables, refuseOwnedFolder } from './new-occupied.js';
import { drawResponse } from './new-response.js';
import { readTables } from './new-tables.js';
import { storeSecrets } from './secrets.js';
import { capitalize, emptyState } from './show.js';

const STORE_OPTIONS = ['s3', 'azure', 'gcs', 'sftp'];
const CONNECTION_OPTIONS = ['password', 'tls', 'auth', 'engine', ...STORE_OPTIONS];
const SHOWN_CONNECTIONS = 9;

/** Draw the gallery of sources. */
export function drawSourceStep(wizard) {
  const { draft } = wizard;
  const choose = async (entry, connection) => {
    const isSame = draft.source?.entry.title === entry.title && (!connection || connection === draft.source.connection);
    if (!isSame) {
      const question = 'Choose another source? What you have entered in the later steps will be lost.';
      if (draft.sink && !(await confirmed(question, 'Change the source', 'Keep it'))) return;
      const { text, storedText } = draft;
      Object.assign(draft, createDraft(), { text, storedText, source: startEndpoint(entry, connection) });
      wizard.invalidate();
    }
    wizard.advance();
  };
  return drawGallery(wizard, 'source', 'Where is the data?', choose);
}

/** Draw the form of the source. It goes on once the source has answered. */
export function drawConnectStep(wizard) {
  const { draft } = wizard;
  const check = async () => {
    await connect(wizard, draft.source);
    if (hasTables(draft)) await readTables(draft);
    else {
      const untransformed = buildTask({ ...draft, rules: new Map(), expressions: new Map() });
      await post('/v1/tasks/try', { ...untransformed, sink: { plugin: 'discard' } });
    }
  };
  return drawEndpointForm(wizard, 'source', check, h('a.button.small', { href: '#/new' }, 'Change source'));
}

/** Draw the gallery of sinks, or the form of the chosen one. */
export function drawSinkStep(wizard) {
  const { draft } = wizard;
  const setSink = (sink) => {
    draft.sink = sink;
    wizard.invalidate();
    wizard.show();
    wizard.root.querySelector('section h2').focus();
  };
  if (!draft.sink) {
    const choose = (entry, connection) =>
      setSink({ ...startEndpoint(entry, connection), options: proposeSinkOptions(draft, entry) });
    return drawGallery(wizard, 'sink', 'Where should the data go?', choose);
  }
  const check = async () => {
    await connect(wizard, draft.sink);
    await checkSink(draft);
    await storeSecrets(buildTask(draft), wizard.ownTenant);
    await post('/v1/tasks/plan', buildTask(draft));
    await refuseOccupiedTables(wizard);
    await refuseOwnedFolder(draft);
  };
  const change = h('button.small', { type: 'button', onclick: () => setSink(null) }, 'Change sink');
  return drawEndpointForm(wizard, 'sink', check, change);
}

/** Refuse a sink that would overwrite the source, or in which no table can be created. */
async function checkSink(draft) {
  const { connection, entry, options } = draft.sink;
  const overwritten = findOverwrittenTable(draft);
  if (overwritten) {
    const detail = `This would overwrite the ${entry.tableOption} ${overwritten} of the source. `
      + 'Choose another database or schema.';
    throw new Problem({ status: 422, detail });
  }
  if (!connection || findKind(connection.url) !== 'postgresql') return;
  const { read_only: detail } = await testConnection(connection, { schema: options.schema ?? '' });
  if (detail) throw new Problem({ status: 422, detail });
}

/** Create an endpoint for an entry of the gallery. Without a saved connection, an admin gets a form for a new one. */
function startEndpoint(entry, connection = null) {
  const needsForm = !connection && !entry.isLocal && entry.kinds.length > 0 && hasRole('admin');
  return { ...createEndpoint(entry), connection, form: needsForm ? createConnectionForm(entry.kinds[0]) : null };
}

/** Save and test the connection of an endpoint, and store the credentials in its options. */
async function connect(wizard, endpoint) {
  if (endpoint.form) {
    await wizard.readConnections();
    endpoint.connection = await addConnection(endpoint.form, wizard.tenant, wizard.takenNames);
    endpoint.form = null;
    wizard.connections.push(endpoint.connection);
    endpoint.redraw();
  } else if (endpoint.connection && findKind(endpoint.connection.url) !== 'http') {
    await testConnection(endpoint.connection);
  }
  await storeSecrets(endpoint.options, wizard.ownTenant);
  if (usesNodeFolder(endpoint) && /^\//.test(endpoint.options.path)) await makePathRelative(endpoint);
}

/** A task has no absolute paths, but that is what a user copies from a terminal. */
async function makePathRelative({ options, redraw }) {
  const folder = await readNodeFolder();
  if (!options.path.startsWith(`${folder}/`)) {
    const detail = `The node reads and writes only in \`${folder}\`. Choose a path in that folder. `
      + 'To allow another, add `[roots.NAME]` to `node.toml`, and write the path as `NAME:path`.';
    throw new Problem({ status: 422, detail });
  }
  options.path = options.path.slice(folder.length + 1);
  redraw();
}

function drawGallery(wizard, role, title, choose) {
  const entries = listEntries(role, wizard.plugins);
  const saved = wizard.connections.flatMap((connection) => {
    const entry = entries.find(({ kinds, isLocal }) => !isLocal && kinds.includes(findKind(connection.url)));
    const text = connection.url.replace(/^[^/]*\/\/([^@/]*@)?/, '');
    return entry && !connection.proxy ? [{ entry, connection, group: 'Saved connections', title: connection.name, text }] : [];
  });
  const cards = [...saved.slice(0, SHOWN_CONNECTIONS), ...entries.map((entry) => ({ ...entry, entry }))];
  const groups = h('div.stack');
  const drawCard = ({ entry, connection, ...shown }) => {
    const { error } = entry.info;
    const button = drawGalleryCard({ ...shown, logo: entry.logo, ...(error && { text: error }) },
      () => choose(entry, connection));
    button.disabled = Boolean(error);
    return button;
  };
  const showMatches = (search) => {
    const matches = cards.filter((card) => describeForSearch(card).includes(search.trim().toLowerCase()));
    const drawGroup = (name) => h('div.gallery-group', null,
      h('h3', null, name), h('div.gallery', null, matches.filter(({ group }) => group === name).map(drawCard)));
    groups.replaceChildren(...[...new Set(matches.map(({ group }) => group))].map(drawGroup));
    if (matches.length) return;
    groups.append(emptyState('search', 'Nothing matches', 'Many services work as an HTTP API, or through Singer.'));
  };
  const oninput = ({ target }) => showMatches(target.value);
  showMatches('');
  const search = h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search', oninput });
  return [wizard.drawHeading(title, null, search), groups];
}

function describeForSearch({ title, text, entry }) {
  const places = entry.kinds.flatMap((kind) => [kind, CONNECTION_KINDS[kind].title]);
  return [title, text, entry.plugin, ...places].join(' ').toLowerCase();
}

function drawEndpointForm(wizard, role, check, changeButton) {
  const endpoint = wizard.draft[role];
  const { entry } = endpoint;
  const fields = h('div.stack');
  endpoint.redraw = () => fields.replaceChildren(...[
    entry.kinds.length > 0 && drawConnectionChoice(wizard, endpoint),
    endpoint.form && drawConnectionFields(endpoint.form, {
      plugins: wizard.plugins, taken: wizard.takenNames, onchange: wizard.invalidate,
    }),
    !(role === 'source' && hasTables(wizard.draft)) && h('div.options', null, drawOptions(wizard, role)),
    usesNodeFolder(endpoint) && (isBalanced() ? drawHostChoice(wizard) : drawNodeFolder()),
  ].filter(Boolean));
  endpoint.redraw();
  const heading = h('div.title', null,
    h('div.named', null, drawLogo(entry), h('span', null,
      h('h2', { tabindex: -1 }, entry.title), h('small', null, entry.text))),
    h('div.actions', null, changeButton));
  const drawRefusal = (problem) => drawOccupiedTables(problem, endpoint)
    ?? [drawConnectionProblem(problem, null, wizard.ownTenant), drawSkipTest(endpoint.form)];
  const isApi = role === 'source' && entry.plugin === 'http';
  const response = isApi && drawResponse(wizard, () => connect(wizard, endpoint));
  return wizard.drawForm([heading, fields, response], { label: 'Test and continue', check, drawRefusal });
}

/** Find the folder to which paths are relative. The plan of a task says where the node would write its files. */
async function readNodeFolder() {
  const probe = { source: { plugin: 'bench' }, sink: { plugin: 'jsonl', path: 'probe' } };
  const [{ sinks: [sink] }] = await post('/v1/tasks/plan', probe);
  return sink.replace(/^jsonl |\/probe$/g, '');
}

function drawNodeFolder() {
  const note = h('p.quiet');
  const show = (folder) => note.append('The folder of this node is ', h('code', null, folder), '.');
  readNodeFolder().then(show, (error) => {
    if (!(error instanceof Problem)) throw error;
  });
  return note;
}

/** Draw the choice of the node with the files. Without it, each request would use the folder of another node. */
function drawHostChoice(wizard) {
  const { draft } = wizard;
  const workers = wizard.nodes.filter(({ state, roles }) => state === 'alive' && roles.includes('collect'));
  const choices = [...workers.map(({ name }) => [name, name]), ['', 'Any node: the folder is shared']];
  draft.host ??= choices[0][0];
  const choose = (host) => {
    draft.host = host;
    wizard.invalidate();
  };
  return drawField('Node', drawSelect(choices, draft.host, choose), 'All local paths of the task are on this node.');
}

/** Draw the choice between the saved connections, a new one, and none. */
function drawConnectionChoice(wizard, endpoint) {
  const { entry } = endpoint;
  const { properties } = entry.info.options;
  const kinds = entry.kinds.filter((kind) => !entry.isLocal || (kind === 'http' ? 'headers' : kind) in properties);
  const saved = wizard.connections.filter(({ url, proxy }) => !proxy && kinds.includes(findKind(url)));
  const choices = [
    ...(entry.isLocal ? [['none', 'A folder on the nodes']] : []),
    ...saved.map(({ name, url }) => [`saved ${name}`, `${name} (${url})`]),
    ...(hasRole('admin') ? kinds.map((kind) => [kind, `New connection: ${CONNECTION_KINDS[kind].title}`]) : []),
    ...(entry.isLocal ? [] : [['none', 'No connection: write the address into the task']]),
  ];
  const choose = (choice) => {
    endpoint.connection = saved.find(({ name }) => choice === `saved ${name}`) ?? null;
    endpoint.form = kinds.includes(choice) ? createConnectionForm(choice) : null;
    wizard.invalidate();
    endpoint.redraw();
    wizard.root.querySelector('select').focus();
  };
  const edit = async () => {
    await openEditor(endpoint.connection);
    await wizard.readConnections();
    wizard.invalidate();
    endpoint.connection = wizard.connections.find(({ name }) => name === endpoint.connection.name);
    endpoint.redraw();
  };
  if (endpoint.form && !entry.isLocal && saved.length === 0) return null;
  const chosen = endpoint.form?.kind ?? (endpoint.connection ? `saved ${endpoint.connection.name}` : 'none');
  const mayEdit = endpoint.connection && hasRole('admin') && !(wizard.ownTenant && endpoint.connection.granted);
  const help = !hasRole('admin') && 'Only admins can add connections and store passwords.';
  return h('div.field-row', null,
    drawField(entry.isLocal ? 'Location' : 'Connection', drawSelect(choices, chosen, choose), help),
    mayEdit && h('button', { type: 'button', onclick: edit }, 'Edit'));
}

function drawOptions(wizard, role) {
  const { entry, connection, form, options } = wizard.draft[role];
  const isConnected = Boolean(connection || form);
  const properties = { ...entry.info.options.properties, ...(role === 'sink' && describeWriting(entry.info)) };
  const hidden = listHiddenOptions(entry, isConnected);
  const required = (entry.info.options.required ?? []).filter((name) => !(isConnected && name === 'url'));
  for (const name of hidden) delete options[name];
  if (entry.isLocal) properties.path = describePath(entry, role, isConnected);
  if (entry.engine) required.push('path');
  if (role === 'sink' && entry.tableOption) properties[entry.tableOption] = describeTable(wizard.draft);
  if (isConnected && entry.plugin === 'http') properties.url = RELATIVE_URL;
  const address = isConnected || entry.isLocal ? [] : ['url', 'password', entry.tableOption];
  const first = entry.first || entry.kinds.length ? [...address, ...entry.first ?? []] : undefined;
  return drawFields({ ...entry.info.options, properties, required }, options, {
    pointer: `/${role}`, first, hidden, secrets: wizard.secrets, onchange: wizard.invalidate,
  });
}

const RELATIVE_URL = {
  type: 'string',
  title: 'Path',
  description: 'What follows the base URL. It may be empty.',
  examples: ['orders'],
};

function listHiddenOptions(entry, isConnected) {
  if (entry.engine) return ['url', ...CONNECTION_OPTIONS];
  if (entry.isLocal) return STORE_OPTIONS;
  if (!isConnected) return [];
  return entry.plugin === 'http' ? CONNECTION_OPTIONS : ['url', 'path', ...CONNECTION_OPTIONS];
}

function describeTable(draft) {
  const noun = draft.sink.entry.tableOption;
  const placeholder = hasStreams(draft) ? '`{stream}` stands for the name in the source. ' : '';
  const description = `${placeholder}A missing ${noun} is created.`;
  return { type: 'string', title: capitalize(`${noun} name`), description };
}

function describePath({ engine, plugin, info }, role, isConnected) {
  const base = `Relative to ${isConnected ? 'the URL of the connection' : 'the folder of the node'}.`;
  if (engine) return { type: 'string', title: 'File', description: `${base} It is created if it is missing.` };
  if (role === 'sink') {
    return { type: 'string', title: 'Folder', description: `${base} \`{stream}\` stands for the name of each table.` };
  }
  const isFolder = ['delta', 'iceberg'].includes(plugin);
  const more = isFolder ? '' : ` Use \`*\` for several files.${isConnected ? '' : ' A web address works too.'}`;
  return { ...info.options.properties.path, title: isFolder ? 'Folder' : 'Files', description: base + more };
}

/** Describe the keys that a task may give any sink, besides the options of its plugin. */
function describeWriting({ modes }) {
  const description = 'What a run does with the rows that are there. By default it follows from how the task runs.';
  const mode = { enum: modes, title: 'Write mode', description };
  const key = {
    type: 'array',
    items: { type: 'string' },
    description: 'The columns that identify a row. By default the primary key.',
  };
  return modes.includes('upsert') ? { mode, key } : { mode };
}

// The fields of a connection, and the requests that save and test it. The wizard and the Connections view share them.

import { say } from './act.js';
import { Problem, ask, post, remove } from './api.js';
import { CONNECTION_KINDS, findKind } from './catalog.js';
import { h } from './dom.js';
import { drawField, drawFields, drawSelect } from './form.js';
import { drawProblem } from './refusals.js';
import { decodeText, revealSecrets, splitPassword } from './secrets.js';
import { prose } from './show.js';

const SERVER_URL = /^([\w+.-]+):\/\/(?:([^@/]*)@)?([^/?]*)(?:\/([^?]*))?(?:\?(.*))?$/;
const NAME_RULE = { pattern: '\\w[\\w\\-]{0,62}', title: 'Letters, digits, _ and -' };
const describeText = (description, example) => ({ type: 'string', description, examples: example && [example] });
const describeSecret = (description) => ({ type: 'object', properties: { secret: {} }, description });

const SSH = {
  description: 'Reach the server through an SSH server. Write the host above as the SSH server sees it.',
  required: ['host', 'user', 'host_key'],
  properties: {
    host: describeText('The SSH server.', 'bastion.example.org'),
    user: describeText('The user on the SSH server.'),
    host_key: describeText('The public key that the SSH server must present.', 'ssh-ed25519 AAAA…'),
    private_key: describeSecret('Paste the contents of the key file.'),
    password: describeSecret('Instead of a key.'),
    passphrase: describeSecret('If the key is encrypted.'),
    port: { type: 'integer', default: 22 },
  },
};
const TLS = {
  description: 'Paste the contents of PEM files.',
  properties: {
    ca: { ...describeSecret('The authority that has signed the certificate of the server.'), title: 'Authority' },
    cert: { ...describeSecret('If the server asks for one.'), title: 'Client certificate' },
    key: { ...describeSecret('Without a passphrase.'), title: 'Client key' },
  },
};
const TRANSPORT = {
  properties: { ssh: { $ref: '#/$defs/SSH', title: 'SSH tunnel' }, tls: { $ref: '#/$defs/TLS', title: 'TLS files' } },
  $defs: { SSH, TLS },
};

/** The ways to sign in to an HTTP API: their fields, and the options of the connection that they make. */
const SIGN_INS = {
  bearer: { title: 'Bearer token', fields: { token: describeSecret('') } },
  basic: { title: 'User and password', fields: { user: describeText(''), password: describeSecret('Optional.') } },
  headers: { title: 'API key in a header', fields: { name: describeText('', 'X-Api-Key'), key: describeSecret('') } },
  params: { title: 'API key in the URL', fields: { name: describeText('', 'api_key'), key: describeSecret('') } },
  oauth2: {
    title: 'OAuth 2',
    fields: {
      token_url: describeText('', 'https://login.example.org/oauth/token'),
      client_id: describeText(''),
      client_secret: describeSecret(''),
      scope: describeText('Optional.'),
      refresh_token: describeSecret('Optional.'),
    },
  },
};

/** Create what a connection form holds. `existing`: the connection to edit, as the API lists it. */
export function createConnectionForm(kind, existing) {
  const { schemes, isFile } = CONNECTION_KINDS[kind];
  const form = { kind, existing, scheme: schemes[0], name: '', password: '', store: {}, signIn: {}, transport: {} };
  if (existing) readUrl(form, isFile ? existing.url.replace(/^\w+:/, '') : existing.url);
  return form;
}

function readUrl(form, text) {
  const { url, password } = splitPassword(text.trim().replace(/^jdbc:/, ''));
  form.url = url;
  if (password && form.kind === 'http') {
    form.signInKind = 'basic';
    form.signIn = { user: decodeText(SERVER_URL.exec(url)[2]), password };
    form.url = url.replace(/\/\/[^@/]*@/, '//');
  } else if (password) form.password = password;
  const parts = CONNECTION_KINDS[form.kind].port && SERVER_URL.exec(url);
  if (!parts) return;
  const [, scheme, user = '', servers, database = '', query] = parts;
  const [, host, port] = /^([^,]*):(\d+)$/.exec(servers) ?? ['', servers, ''];
  Object.assign(form, { scheme, host, port, query, user: decodeText(user), database: decodeText(database) });
}

function buildUrl({ kind, url = '', scheme, user, host = '', port, database = '', query }) {
  const { isFile, port: defaultPort } = CONNECTION_KINDS[kind];
  if (isFile) return `${scheme}:${url}`;
  if (!defaultPort) return url;
  const login = user ? `${encodeURIComponent(user)}@` : '';
  const server = port ? `${host}:${port}` : host;
  return `${scheme}://${login}${server}/${encodeURIComponent(database)}${query ? `?${query}` : ''}`;
}

/** Return the typed name, or else a free one after the database, the file or the host. `taken`: the names in use. */
export function chooseName(form, taken) {
  if (form.name) return form.name;
  const host = SERVER_URL.exec(form.url ?? '')?.[3].replace(/^(api|www)\./, '');
  const source = form.database || (host ?? form.url?.split('/').pop());
  const stem = /^[a-z][\w-]{0,50}/i.exec(source ?? '')?.[0] ?? form.kind;
  let name = stem;
  for (let number = 2; taken.includes(name); number += 1) name = `${stem}-${number}`;
  return name;
}

/** Draw the fields. `plugins` has the schemas of the file stores. `onchange` is called after each change. */
export function drawConnectionFields(form, { plugins, taken, onchange = () => {} }) {
  const kind = CONNECTION_KINDS[form.kind];
  const container = h('div.stack');
  const inputs = {};
  const showValues = (except) => {
    for (const [key, input] of Object.entries(inputs)) if (input !== except) input.value = form[key] ?? '';
    if (inputs.name) inputs.name.placeholder = chooseName(form, taken);
    onchange();
  };
  const drawInput = (key, label, attributes, help) => {
    const oninput = ({ target, inputType }) => {
      form[key] = key === 'password' ? target.value : target.value.trim();
      if (inputType === 'insertFromPaste' && target.value.includes('://') && key !== 'password') takeUrl(target);
      else if (kind.port && !['url', 'name', 'password'].includes(key)) form.url = buildUrl(form);
      showValues(target);
    };
    const onchange = ({ target }) => key !== 'password' && target.value.includes('://') && takeUrl(target);
    inputs[key] = h('input', { spellcheck: 'false', autocomplete: 'off', ...attributes, oninput, onchange });
    return drawField(label, inputs[key], help);
  };
  const takeUrl = (input) => {
    const { signIn } = form;
    readUrl(form, input.value);
    if (input === inputs.name) form.name = '';
    if (form.signIn !== signIn) container.querySelector('.sign-in')?.replaceWith(drawSignIn(form));
    showValues();
  };
  container.append(...[
    kind.port ? drawServerFields(form, drawInput) : drawAddressFields(form, drawInput, plugins),
    !form.existing && h('div.fields', null,
      drawInput('name', 'Connection name', NAME_RULE, 'Other tasks can use it by this name.')),
    !kind.isFile && !kind.store && h('details.more', null,
      h('summary', null, 'SSH tunnel and TLS files'), drawFields(TRANSPORT, form.transport)),
  ].flat().filter(Boolean));
  showValues();
  return container;
}

function drawPassword(form, drawInput) {
  const placeholder = form.existing && 'Unchanged';
  return drawInput('password', 'Password', { type: 'password', autocomplete: 'new-password', placeholder },
    'Stored as a secret, and never shown again.');
}

function drawServerFields(form, drawInput) {
  const { port, schemes, path } = CONNECTION_KINDS[form.kind];
  const placeholder = `${schemes[0]}://user:password@host:${port}/database`;
  return [
    drawInput('url', 'URL', { placeholder, 'data-pointer': '/url' }, 'Paste a URL, or fill in the fields below.'),
    h('div.server-fields', null,
      drawInput('host', 'Host', { required: true }, 'As the nodes reach it: `localhost` is their own machine.'),
      drawInput('port', 'Port', { placeholder: port, inputmode: 'numeric', pattern: '\\d*' }),
      drawInput('database', path ?? 'Database', { required: !path }),
      drawInput('user', 'User'),
      drawPassword(form, drawInput)),
  ];
}

function drawAddressFields(form, drawInput, plugins) {
  const { example, isFile, store } = CONNECTION_KINDS[form.kind];
  const attributes = { required: true, placeholder: `e.g. ${example}`, 'data-pointer': '/url' };
  if (isFile) return drawInput('url', 'File', attributes, 'Relative to the folder of the node.');
  if (form.kind === 'http') return [drawInput('url', 'Base URL', attributes), drawSignIn(form)];
  if (!store) return [drawInput('url', 'URL', attributes), h('div.fields', null, drawPassword(form, drawInput))];
  const { $defs } = plugins.find(({ name }) => name === 'csv').options;
  return [
    drawInput('url', 'URL', attributes, form.existing && 'Fields that you leave empty stay as they are.'),
    drawFields($defs[store[1]], form.store, { pointer: `/options/${store[0]}` }),
  ];
}

function drawSignIn(form) {
  const fields = h('div');
  const showFields = () => {
    const properties = SIGN_INS[form.signInKind]?.fields ?? {};
    const required = Object.keys(properties).filter((name) => !properties[name].description);
    fields.replaceChildren(drawFields({ properties, required }, form.signIn));
    fields.hidden = !form.signInKind;
  };
  const choose = (signInKind) => {
    Object.assign(form, { signInKind, signIn: {} });
    showFields();
  };
  const choices = Object.entries(SIGN_INS).map(([name, { title }]) => [name, title]);
  const select = drawSelect([[undefined, form.existing ? 'Unchanged' : 'None'], ...choices], form.signInKind, choose);
  showFields();
  return h('div.stack.sign-in', null, h('div.fields', null, drawField('Authentication', select)), fields);
}

function buildOptions({ kind, store, signInKind, signIn, existing }) {
  const [storeOption] = CONNECTION_KINDS[kind].store ?? [];
  if (storeOption) return { [storeOption]: revealSecrets(store) };
  if (!signInKind) return {};
  const { name, key, token, user, password, ...client } = revealSecrets(signIn);
  const earlier = existing && { auth: null, headers: { Authorization: null } };
  if (signInKind === 'oauth2') return { ...earlier, auth: { type: signInKind, ...client } };
  if (name) return { ...earlier, [signInKind]: { ...earlier?.[signInKind], [name]: key } };
  const login = () => btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password ?? ''}`)));
  return { ...earlier, headers: { Authorization: token ? `Bearer ${token}` : `Basic ${login()}` } };
}

/** Return the address of a connection in the API. `part`: such as '/test'. */
export function locateConnection({ name, tenant }, part = '', query = {}) {
  return `/v1/connections/${encodeURIComponent(name)}${part}?${new URLSearchParams({ tenant, ...query })}`;
}

/** Have a node connect and sign in. `query`: see `POST /v1/connections/{name}/test`. */
export const testConnection = (connection, query) => post(locateConnection(connection, '/test', query));

/** Add or change the connection. Resolves to the answer of the API. `target`: its name and its tenant. */
export function saveConnection(form, target, query) {
  const url = buildUrl(form);
  if (findKind(url) !== form.kind) {
    const { title, schemes, example = `${schemes[0]}://…` } = CONNECTION_KINDS[form.kind];
    throw new Problem({ status: 422, detail: `This is not a URL for ${title}. Write it like ${example}` });
  }
  const body =
    { url, password: form.password || undefined, options: buildOptions(form), ...revealSecrets(form.transport) };
  return ask(form.existing ? 'PATCH' : 'PUT', locateConnection(target, '', query), JSON.stringify(body));
}

/** Add a connection and test it. If the test fails, the connection is removed again, and `form.hasFailed` is set. */
export async function addConnection(form, tenant, taken) {
  const target = { name: chooseName(form, taken), tenant };
  if (taken.includes(target.name)) {
    throw new Problem({ status: 409, detail: `A connection named ${target.name} exists. Choose another name.` });
  }
  const { connection, notes = [] } = await saveConnection(form, target);
  if (form.skipsTest) return connection;
  try {
    await testConnection(connection);
  } catch (error) {
    form.hasFailed = true;
    await remove(locateConnection(connection, '', { force: true }));
    throw error;
  }
  for (const note of notes) say(`${connection.name}: ${note}`);
  return connection;
}

/** Offer to keep a connection whose test has failed: many APIs refuse requests for their base URL. */
export function drawSkipTest(form) {
  const onclick = ({ target }) => {
    form.skipsTest = true;
    target.form.requestSubmit();
  };
  return form?.kind === 'http' && form.hasFailed && h('p', null,
    'Some APIs refuse their base URL even with valid credentials.',
    h('button.small', { type: 'button', onclick }, 'Save without the test'));
}

/** Draw a refusal. If the network rules of a tenant have caused it, also say who can help. */
export function drawConnectionProblem(problem, title, tenant) {
  const notice = drawProblem(problem, title);
  if (tenant && problem.code === 'network') {
    notice.append(h('p', null, prose('Your tenant may reach only public addresses and its own networks. An admin '
      + `of the whole mesh can add it for you: \`collect connections add NAME URL --tenant ${tenant}\``)));
  }
  return notice;
}

// The dialogs that add a connection, edit it, and change its password. Each stays open until its test has passed.

import { say, showDialog } from './act.js';
import { ask, get } from './api.js';
import { CONNECTION_KINDS, drawGalleryCard, findKind } from './catalog.js';
import {
  addConnection, createConnectionForm, drawConnectionFields, drawConnectionProblem, drawSkipTest, locateConnection,
  saveConnection, testConnection,
} from './connection-form.js';
import { h } from './dom.js';
import { drawField } from './form.js';
import { drawSubmitForm } from './refusals.js';

const WIDE = 'connection-dialog';

const drawClose = (close) => h('button', { type: 'button', onclick: () => close() }, 'Close');

function showForm(title, content, save, drawRefusal) {
  return showDialog(title, (close) => drawSubmitForm(content, {
    label: 'Save and test',
    before: drawClose(close),
    submit: async () => close(await save()),
    drawRefusal,
  }), WIDE);
}

/** Ask for the kind of a new connection, and then for its settings. Resolves to the connection, if one was added. */
export async function openNewConnection(ownTenant) {
  const tenant = ownTenant ?? 'default';
  const kind = await showDialog('New connection', (close) => [
    h('div.gallery', null,
      Object.entries(CONNECTION_KINDS).map(([name, entry]) => drawGalleryCard(entry, () => close(name)))),
    h('div.actions', null, drawClose(close)),
  ], WIDE);
  if (!kind) return undefined;
  const [plugins, connections] = await Promise.all([get('/v1/plugins'), get('/v1/connections', { tenant })]);
  const taken = connections.map(({ name }) => name);
  const form = createConnectionForm(kind);
  return showForm(`New connection: ${CONNECTION_KINDS[kind].title}`,
    drawConnectionFields(form, { plugins, taken }),
    () => addConnection(form, tenant, taken),
    (problem) => [drawConnectionProblem(problem, 'The connection was not saved.', ownTenant), drawSkipTest(form)]);
}

/** Show a form that changes a connection and tests it. Resolves to the result of the test, if it has passed. */
function showChangeForm(title, content, connection, change) {
  let isSaved = false;
  const save = async () => {
    isSaved = false;
    const { warnings } = await change();
    isSaved = true;
    for (const warning of warnings) say(`${connection.name}: ${warning}`, { bad: true });
    return testConnection(connection);
  };
  const drawRefusal = (problem) =>
    drawConnectionProblem(problem, isSaved ? 'Saved, but the test has failed.' : 'Nothing was changed.');
  return showForm(title, content, save, drawRefusal);
}

/** Edit a connection. Resolves to the result of the test, if it has passed. */
export async function openEditor(connection) {
  const form = createConnectionForm(findKind(connection.url), connection);
  const hasMoved = h('input', { type: 'checkbox' });
  const content = [
    drawConnectionFields(form, { plugins: await get('/v1/plugins'), taken: [] }),
    h('label.check', null, hasMoved, h('span', null, 'It is the same data at a new address',
      h('small', null, 'Otherwise a new address stops incremental tasks until you reload them.'))),
  ];
  const change = () => saveConnection(form, connection, { same_database: hasMoved.checked });
  return showChangeForm(`Edit ${connection.name}`, content, connection, change);
}

/** Whether the credentials of a connection are a single password. Others are changed in the editor. */
export function hasPassword({ url }) {
  const kind = findKind(url);
  const { isFile, store } = CONNECTION_KINDS[kind];
  return !(isFile || store || kind === 'http');
}

/** Ask for a new password. Resolves to the result of the test, if it has passed. */
export function openPasswordChange(connection) {
  const input = h('input', { type: 'password', required: true, autocomplete: 'new-password' });
  const effect = 'Tasks use it from their next run on. Pause and resume those that run continuously.';
  const content = drawField('New password', input, `For \`${connection.url}\`. ${effect}`);
  const change = () => ask('PATCH', locateConnection(connection), JSON.stringify({ password: input.value }));
  return showChangeForm(`Change the password of ${connection.name}`, content, connection, change);
}

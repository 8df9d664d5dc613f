// The Connections view: all connections with the tasks that use them, and one connection in detail.

import { button, confirmed, control, say, sayWarnings } from './act.js';
import { Problem, get, hasRole, remove } from './api.js';
import { CONNECTION_KINDS, drawLogo, findKind, loadSystems } from './catalog.js';
import { hasPassword, openEditor, openNewConnection, openPasswordChange } from './connection-dialogs.js';
import { drawConnectionProblem, locateConnection, testConnection } from './connection-form.js';
import { h } from './dom.js';
import {
  badge, capitalize, card, count, emptyState, formatError, nameHost, pageTitle, properties, state, table, when,
} from './show.js';
import { isStreaming, nameTask } from './task-cells.js';

const USAGE_MAX_AGE_MS = 6000; // finding the tasks asks every node, so it is not repeated with each refresh
const LISTED_TASKS = 200;
const TASKS_IN_A_ROW = 3;

const tests = new Map(); // by `identify`: the last test from this page, as {at, result} or {at, problem}
let usage = { address: '', readAt: 0, tasks: new Map() };

const identify = ({ name, tenant }) => `${name}@${tenant}`;
const getKind = ({ url }) => CONNECTION_KINDS[findKind(url)];
const hasFailed = (task) => task.state === 'failed' || (task.last_run === 'failed' && !isStreaming(task));
const linkTask = (task) =>
  h('a', { href: `#/tasks/${encodeURIComponent(task.id ?? task.name)}` }, nameTask(task));

const describeCause = ({ message }) => capitalize(message.replace(/^(on [^:]+: )?connection \S+: (\S+: )?/gm, '$1'));
const listFailedAttempts = (test) => test?.result?.attempts.filter(({ error }) => error) ?? [];

function linkConnection({ name, tenant }, mesh) {
  return `#/connections/${name}${tenant === (mesh.tenant ?? 'default') ? '' : `?tenant=${tenant}`}`;
}

/** Show all connections, or the one that the address names. */
export async function connections({ ref, query, mesh }) {
  const [all] = await Promise.all([get('/v1/connections'), refreshUsage(), loadSystems()]);
  if (!ref) return drawList(all, mesh);
  const tenant = query.get('tenant') ?? mesh.tenant ?? 'default';
  const connection = all.find((each) => each.name === ref && each.tenant === tenant);
  if (!connection) throw new Problem({ status: 404, detail: `There is no connection named ${ref}.` });
  return drawDetails(connection, mesh);
}

/** Find the tasks of each connection: all that are unfinished or scheduled, and the recent or failed ones. */
async function refreshUsage() {
  if (usage.address === location.hash && Date.now() - usage.readAt < USAGE_MAX_AGE_MS) return;
  const [all, ...pages] = await Promise.all([
    get('/v1/connections', { tasks: true }),
    get('/v1/tasks', { sort: '-created', limit: LISTED_TASKS }),
    get('/v1/tasks', { last_run: 'failed', limit: LISTED_TASKS }),
  ]);
  const tasks = new Map(all.map((each) => [identify(each), new Map(each.tasks.map((name) => [name, { name }]))]));
  for (const task of pages.flatMap(({ items }) => items)) {
    const { source, sink, steps } = task.spec;
    for (const { connection: name } of source ? [source, ...sink] : steps) {
      tasks.get(identify({ name, tenant: task.tenant }))?.set(task.name ?? task.id, task);
    }
  }
  usage = { address: location.hash, readAt: Date.now(), tasks };
}

function listTasks(connection) {
  const tasks = [...usage.tasks.get(identify(connection))?.values() ?? []];
  return tasks.sort((one, other) => hasFailed(other) - hasFailed(one));
}

function recordTest(connection, outcome) {
  tests.set(identify(connection), { at: new Date().toISOString(), ...outcome });
}

async function runTest(connection) {
  try {
    recordTest(connection, { result: await testConnection(connection) });
  } catch (problem) {
    if (problem.status !== 422) throw problem;
    recordTest(connection, { problem });
  }
}

async function changeWith(openDialog, connection) {
  const result = await openDialog(connection);
  if (result) recordTest(connection, { result });
  else tests.delete(identify(connection));
}

function drawList(all, mesh) {
  const add = async () => {
    const connection = await openNewConnection(mesh.tenant);
    if (connection) say(`The connection ${connection.name} was added.`);
  };
  const testAll = async () => {
    for (const connection of all) await runTest(connection);
  };
  const addButton = button('New connection', add, { kind: 'primary', role: 'admin' });
  const description = 'Databases, APIs and buckets, with their credentials. Tasks refer to them by name.';
  if (!all.length) {
    const next = hasRole('admin') ? 'Add one here, or while you create a task.' : 'Ask an admin to add one.';
    const text = `A connection keeps an address and its password in one place. ${next}`;
    const empty = emptyState('connections', 'No connections yet', text, addButton);
    return [pageTitle('Connections', description), card(null, empty)];
  }
  const columns = [['Connection'], ['Used by'], ['Test']];
  return [
    pageTitle('Connections', description, button('Test all', testAll, { role: 'operator' }), addButton),
    h('section.card.connections', null, table(columns, all.map((connection) => drawRow(connection, mesh)))),
  ];
}

function drawRow(connection, mesh) {
  const kind = getKind(connection);
  const tasks = listTasks(connection);
  const test = tests.get(identify(connection));
  const isForeign = connection.tenant !== (mesh.tenant ?? 'default');
  const failed = tasks.filter(hasFailed).length;
  const cells = [
    h('div.named', null, drawLogo(kind), h('span', null,
      h('a.name', { href: linkConnection(connection, mesh) }, connection.name),
      isForeign && [' ', badge(`tenant ${connection.tenant}`)],
      h('small', null, connection.url))),
    h('div.actions', null,
      tasks.length === 0 && h('span.quiet', null, 'No tasks'),
      tasks.slice(0, TASKS_IN_A_ROW).map(linkTask),
      tasks.length > TASKS_IN_A_ROW && h('a.quiet', { href: linkConnection(connection, mesh) }, 'and more'),
      failed > 0 && state('failed', `${failed} failing`)),
    [
      h('div.actions', null,
        button('Test', () => runTest(connection), { kind: 'small', role: 'operator' }),
        test && (test.problem ? state('failed', 'Fails') : state('good', 'Works')),
        listFailedAttempts(test).map(({ node }) => state('failed', `Fails on ${node}`)),
        test?.problem && drawRepair(connection, mesh, 'small')),
      test?.problem && h('p.reason', { title: test.problem.message }, describeCause(test.problem)),
    ],
  ];
  return { key: identify(connection), cells };
}

/** The admin of a tenant may not change what an admin of the whole mesh has added. */
const mayChange = (connection, mesh) => hasRole('admin') && !(mesh.tenant && connection.granted);

function drawRepair(connection, mesh, kind) {
  if (!mayChange(connection, mesh)) return null;
  if (!hasPassword(connection)) return button('Edit', () => changeWith(openEditor, connection), { kind });
  return button('Change password', () => changeWith(openPasswordChange, connection), { kind });
}

function drawDetails(connection, mesh) {
  const kind = getKind(connection);
  const tasks = listTasks(connection);
  return [
    h('p.quiet', null, h('a', { href: '#/connections' }, 'Connections'), ` / ${connection.name}`),
    pageTitle(h('span.named', null, drawLogo(kind), connection.name), null,
      button('Test', () => runTest(connection), { role: 'operator' }),
      hasPassword(connection) && drawRepair(connection, mesh),
      mayChange(connection, mesh) && button('Edit', () => changeWith(openEditor, connection)),
      button('Delete', () => deleteConnection(connection), { kind: 'danger', role: 'admin' })),
    h('div', { 'data-key': 'test', 'aria-live': 'polite' }, drawTest(connection, tasks, mesh)),
    card('Settings', h('p.address', null, connection.url), properties([
      ['System', kind.title],
      ['Credentials', !kind.isFile ? 'Never shown' : null],
      ['SSH tunnel', connection.ssh],
      ['TLS files', connection.tls.join(', ')],
      ['SQL steps', connection.allow_sql ? 'Allowed' : null],
      ['Tenant', connection.tenant],
      ['Stored on', connection.nodes.join(', ') || 'No live node'],
    ])),
    card('Tasks that use it', drawTasks(connection, tasks)),
  ];
}

function drawTest(connection, tasks, mesh) {
  const test = tests.get(identify(connection));
  const failed = tasks.filter(hasFailed);
  if (test?.problem) return drawConnectionProblem(test.problem, 'The connection does not work.', mesh.tenant);
  if (!test) {
    return failed.length > 0 && h('p.notice', null, `${count(failed.length, 'task')} with this connection failed. `,
      hasRole('operator') && 'Press Test to see whether the connection is the cause.');
  }
  const runAgain = async () => {
    await control('run', failed.map(({ id }) => id));
    usage.readAt = 0;
  };
  const nodes = test.result.attempts.filter(({ error }) => !error).map(({ node }) => node).join(', ');
  const causes = listFailedAttempts(test).map(({ node, error }) => describeCause({ message: `on ${node}: ${error}` }));
  if (causes.length) {
    return h('section.notice', null,
      h('strong', null, `The connection works only from ${nodes}.`), causes.map((cause) => h('p', null, cause)));
  }
  return h('p.notice.good', null,
    h('strong', null, 'The connection works. '), `Tested from ${nodes}, `, when(test.at), '. ',
    test.result.note && `${capitalize(test.result.note)}.`,
    failed.length > 0 && button(`Run ${count(failed.length, 'failed task')} again`, runAgain, { kind: 'small' }));
}

function drawTasks(connection, tasks) {
  if (!tasks.length) {
    return emptyState('tasks', 'No task uses this connection', 'Choose it as the source or the sink of a task.',
      hasRole('operator') && h('a.button', { href: '#/new' }, 'New task'));
  }
  const describeUse = ({ source, sink }) => [
    !source && 'SQL steps',
    source?.connection === connection.name && 'Source',
    sink?.some((each) => each.connection === connection.name) && 'Sink',
  ].filter(Boolean).join(', ');
  return table([['Task'], ['Used as'], ['State'], ['Last error', 'wide']], tasks.map((task) => ({
    key: task.id ?? task.name,
    cells: [
      linkTask(task),
      task.spec ? describeUse(task.spec) : '–',
      state(hasFailed(task) ? 'failed' : task.state ?? 'active'),
      hasFailed(task) ? h('p.reason', null, formatError(nameHost(task.last_error, task.last_fault) ?? '')) : '–',
    ],
  })));
}

async function deleteConnection(connection) {
  const current = await get('/v1/connections', { tasks: true, tenant: connection.tenant });
  const users = current.find(({ name }) => name === connection.name)?.tasks ?? [];
  const effect = users.length
    ? `These tasks cannot run until you add it again: ${users.join(', ')}.`
    : 'Its credentials are removed from all nodes. No data is deleted.';
  if (!(await confirmed(`Delete the connection ${connection.name}? ${effect}`, 'Delete the connection'))) return;
  const deletion = await remove(locateConnection(connection, '', { force: users.length > 0 }));
  tests.delete(identify(connection));
  location.hash = '#/connections';
  say(`The connection ${connection.name} was deleted.`);
  sayWarnings(deletion);
}

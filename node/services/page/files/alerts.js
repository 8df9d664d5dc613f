// Alerts: what is wrong, who was told, and what is silenced.

import { button, normalButton, openDialog, say } from './act.js';
import { get, post, remove } from './api.js';
import { h } from './dom.js';
import { drawField } from './form.js';
import {
  card, count, emptyState, formatError, lasting, nameHost, number, pageTitle, prose, state, table, when,
} from './show.js';

const OPERATOR = { role: 'operator' };

/** Show the state of an alert, its summary, and how long it has lasted. */
export const renderAlertHeadline = (alert) => {
  const word = alert.state === 'firing' ? alert.severity : alert.state;
  const tenant = alert.tenant && alert.tenant !== 'default' && `in ${alert.tenant} `;
  return h('p', null,
    alert.silenced ? state('silenced') : state(alert.severity, alert.resolving ? 'resolving' : word), ' ',
    h('strong', null, prose(alert.summary)), ' ',
    h('span.quiet', null, tenant, 'for ', lasting(alert.since)));
};

const endSilence = ({ id }) => remove(`/v1/silences/${id}`);

const compilePattern = (pattern) =>
  new RegExp(`^${pattern.replace(/[^\w*?]/g, '\\$&').replaceAll('*', '.*').replaceAll('?', '.')}$`);

/** Say how many open alerts a silence for these names and patterns matches. An alert lists only some of its tasks. */
const describeMatches = (text, open) => {
  const patterns = text.split(',').map((pattern) => pattern.trim()).filter(Boolean).map(compilePattern);
  const isNamed = ({ task, site }) => task || site;
  const isMatch = (example) => isNamed(example) && patterns.some((pattern) => pattern.test(example.name));
  const matching = open.filter(({ examples }) => !text.trim() || examples.some(isMatch));
  const unsure = open.filter((alert) =>
    !matching.includes(alert) && alert.count > alert.examples.length && alert.examples.some(isNamed));
  const more = unsure.length ? ` ${number(unsure.length)} more may match, by tasks that are not listed.` : '';
  return `This matches ${number(matching.length)} of ${count(open.length, 'open alert')}.${more}`;
};

const drawTasksField = (open) => {
  const matches = h('p', { role: 'status' }, describeMatches('', open));
  const oninput = ({ target }) => matches.replaceChildren(describeMatches(target.value, open));
  const help = 'Names or patterns, separated by commas, such as `orders, shop-*`. Leave it empty for all alerts.';
  return [drawField('Tasks or sites', h('input', { name: 'tasks', oninput }), help), matches];
};

/** Silence one alert, or without `alert` those that the user names. `open`: all open alerts. */
const startSilence = ({ alert, open }) => {
  const fields = [
    drawField('For how long', h('input', { name: 'expires', value: '2h', required: true })),
    !alert && drawTasksField(open),
    drawField('Why', h('input', { name: 'reason' })),
  ];
  const submit = async (form) => {
    const read = (name) => form.get(name)?.trim() || null;
    const body = { alert: alert?.id, expires: read('expires'), tasks: read('tasks'), reason: read('reason') };
    const silence = await post('/v1/silences', body);
    say(`Silenced for ${body.expires}.`, { undo: { label: 'Undo', work: () => endSilence(silence) } });
  };
  const buttons = { yes: 'Silence it', no: 'Go back', submit, refused: 'Nothing was silenced' };
  return openDialog(alert ? 'Silence this alert' : 'Send no messages for a while', fields, buttons);
};

const renderExamples = ({ examples, count: total, rule }) => {
  const renderExample = ({ name, label, text, task, site, fault }) => h('li', null,
    site || task ? h('a', { href: site ? `#/sites/${site}` : `#/tasks/${task}` }, label || name) : name, ' ',
    prose(rule === 'failed' ? formatError(nameHost(text, fault)) : nameHost(text, fault)),
    rule === 'anomaly' && normalButton(task));
  const more = total > examples.length && h('li', null, `and ${number(total - examples.length)} more`);
  return examples.length > 0 && h('ul.quiet', null, examples.map(renderExample), more);
};

const renderDelivery = ([receiver, { outcome, at, error }]) => (error
  ? h('p.error', null, `Not delivered to ${receiver}: `, prose(error))
  : h('p.note', null, `${outcome === 'sent' ? 'Sent' : 'Sending'} to ${receiver} `, when(at)));

const renderAlert = (alert) => {
  const makeOrder = (action) => () => post(`/v1/alerts/${alert.id}/${action}`);
  return h('div.cause', { 'data-key': alert.id },
    h('div', null,
      renderAlertHeadline(alert),
      renderExamples(alert),
      alert.acknowledged_by && h('p.note', null, `Acknowledged by ${alert.acknowledged_by}.`),
      Object.entries(alert.deliveries).map(renderDelivery)),
    h('span.actions', null,
      !alert.acknowledged_by && button('Acknowledge', makeOrder('acknowledge'), OPERATOR),
      !alert.silenced && button('Silence', () => startSilence({ alert }), OPERATOR),
      alert.rule === 'manual' && button('Resolve', makeOrder('resolve'), OPERATOR)));
};

const describeSilence = (silence, all) => {
  const keys = ['alert', 'rule', 'tenant', 'tasks'].filter((key) => silence[key]);
  const filters = keys.map((key) => `${key} ${silence[key]}`);
  return all.find(({ id }) => id === silence.alert)?.summary ?? (filters.join(', ') || 'all alerts');
};

const renderSilences = (silences, all) => {
  const toRow = (silence) => ({
    key: silence.id,
    cells: [
      describeSilence(silence, all),
      when(silence.ends_at),
      silence.by,
      silence.reason,
      button('End now', () => endSilence(silence), OPERATOR),
    ],
  });
  return card('Silences', table([['What'], ['Ends'], ['By', 'wide'], ['Reason'], ['', 'number']], silences.map(toRow)));
};

const testReceiver = async (name) => {
  const { error } = await post(`/v1/alerts/receivers/${encodeURIComponent(name)}/test`);
  say(error ? `${name} got no message: ${error}` : `${name} took the test message.`, { bad: Boolean(error) });
};

const renderSettingsLink = (text) => h('p', null, h('a', { href: '#/settings' }, text));

const renderReceivers = ({ receivers }) => {
  const toRow = ([name, kind]) => ({
    key: name,
    cells: [name, kind, button('Test', () => testReceiver(name), { kind: 'small', ...OPERATOR })],
  });
  const empty = 'Nobody gets a message yet. A receiver can be a webhook, an e-mail address or an Alertmanager.';
  return card('Receivers',
    table([['Name'], ['Kind'], ['', 'number']], Object.entries(receivers).map(toRow), empty),
    renderSettingsLink('Add a receiver in the settings'));
};

const renderRules = ({ rules }) => {
  const empty = 'You need none for failed, stalled, late or unusual runs, dead letters, or the health of the mesh.';
  return card('Your rules',
    table([['Name'], ['Fires when']], Object.entries(rules).map((cells) => ({ key: cells[0], cells })), empty),
    renderSettingsLink('Add a rule in the settings'));
};

const renderResolved = (resolved) => {
  const toRow = (alert) => ({ key: alert.id, cells: [prose(alert.summary), when(alert.since), when(alert.ends_at)] });
  return card('Resolved in the last day', table([['Alert'], ['Began'], ['Ended']], resolved.map(toRow)));
};

/** The view `#/alerts`. */
export const alerts = async ({ mesh }) => {
  const [all, silences, setup] = await Promise.all([
    get('/v1/alerts'),
    get('/v1/silences'),
    !mesh.tenant && get('/v1/alerts/setup'),
  ]);
  const open = all.filter((alert) => alert.state !== 'resolved');
  const resolved = all.filter((alert) => alert.state === 'resolved');
  const noAlerts = emptyState('alerts', 'No alert is open', 'Failed, late and unusual runs appear here by themselves.');
  return [
    pageTitle('Alerts', 'One alert for each cause, however many tasks it affects.',
      button('Silence for maintenance', () => startSilence({ open }), OPERATOR)),
    open.length ? card('Open', open.map(renderAlert)) : card(null, noAlerts),
    silences.length > 0 && renderSilences(silences, all),
    setup && h('div.grid', null, renderReceivers(setup), renderRules(setup)),
    resolved.length > 0 && renderResolved(resolved),
  ];
};

// What is wrong, who was told, and what is silenced.

import { asked, button, normalButton, say } from './act.js';
import { get, post, remove } from './api.js';
import { h } from './dom.js';
import { card, lasting, number, prose, state, table, when } from './show.js';

export const alerts = async ({ mesh }) => {
  const [all, silences, setup] = await Promise.all([get('/v1/alerts'), get('/v1/silences'), !mesh.tenant && get('/v1/alerts/setup')]);
  const open = all.filter((alert) => alert.state !== 'resolved'), over = all.filter((alert) => alert.state === 'resolved');
  return [
    h('div.title', null, h('h1', null, 'Alerts'), h('div.actions', null, button('Silence for maintenance', () => silence(null)))),
    card('Open', open.length ? open.map(group) : h('p.quiet', null, 'No alert is open.')),
    silences.length > 0 && card('Silences', table([['What'], ['Ends'], ['By', 'wide'], ['Reason'], ['', 'number']], silences.map((each) => ({
      key: each.id, cells: [matched(each, all), when(each.ends_at), each.by, each.reason, button('End now', () => unsilence(each))],
    })))),
    setup && h('div.grid', null, receivers(setup), rules(setup)),
    over.length > 0 && card('Resolved in the last day', table([['Alert'], ['Began'], ['Ended']],
      over.map((alert) => ({ key: alert.id, cells: [prose(alert.summary), when(alert.since), when(alert.ends_at)] })))),
  ];
};

export const headline = (alert) => h('p', null, state(alert.silenced ? 'silenced' : alert.state === 'firing' ? alert.severity : alert.state), ' ',
  h('strong', null, prose(alert.summary)), ' ', h('span.quiet', null, alert.tenant && alert.tenant !== 'default' && `in ${alert.tenant} `, 'for ', lasting(alert.since)));

const group = (alert) => {
  const act = (action) => () => post(`/v1/alerts/${alert.id}/${action}`), more = alert.count - alert.examples.length;
  return h('div.cause', { 'data-key': alert.id },
    h('div', null, headline(alert),
      alert.examples.length > 0 && h('ul', null, alert.examples.map(({ name, text, task }) =>
        h('li', null, task ? h('a', { href: `#/tasks/${task}` }, name) : name, ' ', prose(text), alert.rule === 'anomaly' && normalButton(task))), more > 0 && h('li', null, `and ${number(more)} more`)),
      alert.acknowledged_by && h('p.quiet', null, `Acknowledged by ${alert.acknowledged_by}.`),
      Object.entries(alert.deliveries).map(([name, { outcome, at, error }]) => (error
        ? h('p.error', null, `Not delivered to ${name}: `, prose(error))
        : h('p.quiet', null, `${outcome === 'sent' ? 'Sent' : 'Sending'} to ${name} `, when(at))))),
    h('span.actions', null, !alert.acknowledged_by && button('Acknowledge', act('acknowledge')),
      !alert.silenced && button('Silence', () => silence(alert)), alert.rule === 'manual' && button('Resolve', act('resolve'))));
};

const silence = async (alert) => {
  const given = await asked(alert ? `Send no messages about "${alert.summary}".` : 'Send no messages for a while.', 'Silence it', [
    ['expires', 'For how long', '2h'], ...(alert ? [] : [['tasks', 'Tasks, such as shop-*. Leave it empty for all alerts.', '']]), ['reason', 'Why', ''],
  ]);
  if (!given) return;
  const made = await post('/v1/silences', { ...given, alert: alert?.id });
  say(`Silenced for ${given.expires}.`, { undo: { label: 'Undo', work: () => unsilence(made) } });
};

const unsilence = ({ id }) => remove(`/v1/silences/${id}`);

const matched = (each, all) => all.find(({ id }) => id === each.alert)?.summary
  ?? (['alert', 'rule', 'tenant', 'tasks'].filter((key) => each[key]).map((key) => `${key} ${each[key]}`).join(', ') || 'all alerts');

const receivers = (setup) => card('Receivers',
  table([['Name'], ['Kind'], ['', 'number']], Object.entries(setup.receivers).map(([name, kind]) => ({ key: name, cells: [name, kind, button('Test', () => test(name))] })),
    'Nobody gets a message yet.'),
  h('p.quiet', null, prose(`Node ${setup.steward} sends. To add a receiver: \`collect config set alerts.receivers.NAME '{url = "URL"}'\``)));

const test = async (name) => {
  const { error } = await post(`/v1/alerts/receivers/${encodeURIComponent(name)}/test`);
  say(error ? `${name} got no message: ${error}` : `${name} took the test message.`, { bad: Boolean(error) });
};

const rules = (setup) => card('Your rules',
  table([['Name'], ['Fires when']], Object.entries(setup.rules).map((cells) => ({ key: cells[0], cells })),
    'None. Failed, stalled, late and unusual runs raise alerts without a rule. So do dead letters, tasks that no node can run, and the health of the mesh.'),
  h('p.quiet', null, prose('To add a rule: `collect config set alerts.rules.NAME \'{metric = "lag", above = "2h"}\'`')));

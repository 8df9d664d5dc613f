// The settings of the mesh: their values, who changed them, and the way back.

import { attempt, button, confirmed, say } from './act.js';
import { audit, backup, tenants, tokens } from './admin.js';
import { ask, get, post } from './api.js';
import { h } from './dom.js';
import { card, count, prose, table, tabs, when } from './show.js';

export const settings = ({ ref }) => tabs(h('h1', null, 'Settings'), '#/settings', ref, [
  ['', 'Values', values], ['tenants', 'Tenants', tenants], ['tokens', 'Tokens', tokens], ['audit', 'Audit', audit], ['backup', 'Backup', backup],
]);

/** For the overview: the values that end by themselves. */
export const temporary = async () => {
  const found = (await get('/v1/config')).settings.filter(({ until }) => until);
  return found.map(({ key, value, who, until }) =>
    h('p.notice', null, `${who} has set `, h('a', { href: '#/settings' }, key), ` to ${text(value)}. That ends `, when(until), '.'));
};

const values = async () => {
  const [now, history] = await Promise.all([get('/v1/config'), get('/v1/config/history')]);
  const apart = now.nodes.filter((node) => !node.in_step);
  return [
    h('p', null, `Revision ${now.revision} is in use on ${now.nodes.length - apart.length} of ${count(now.nodes.length, 'node')}.`,
      apart.map((node) => ` ${node.name} ${node.revision === null ? 'is away' : 'has other values'}.`)),
    card('Change a setting', form()),
    card('Values', table([['Key'], ['Value'], ['Changed'], ['Actions', 'number']], now.settings.toSorted((one, other) => !one.who - !other.who).map(valueRow))),
    card('History', table([['Revision'], ['Who'], ['Changes'], ['Actions']], history.map(revisionRow), 'Nothing was changed yet.')),
  ];
};

const text = (value) => (value === null ? 'not set' : JSON.stringify(value));
const line = ({ key, before, after }) => `${key}: ${text(before)} → ${text(after)}`;
const parsed = (typed) => {
  try {
    return JSON.parse(typed);
  } catch {
    return typed;
  }
};

const change = async (key, value, expires = null) => {
  const { changes: [made] } = await ask('PATCH', '/v1/config', JSON.stringify({ changes: { [key]: value }, expires }));
  if (made) say(line(made), { undo: { label: 'Undo', work: () => change(key, made.before) } });
  else say('Nothing was changed.');
};

const form = () => {
  const save = (event) => {
    event.preventDefault();
    const { key, value, expires } = Object.fromEntries(new FormData(event.target));
    attempt(() => change(key.trim(), parsed(value), expires.trim() || null));
  };
  return h('form', { id: 'setting', onsubmit: save }, h('div.fields', null,
    h('label', null, 'Key', h('input', { name: 'key', required: true })),
    h('label', null, 'Value, as text or JSON', h('input', { name: 'value', required: true })),
    h('label', null, 'Undo it after a time, such as 10m', h('input', { name: 'expires' }))),
    h('button.primary', null, 'Save'));
};

const edit = ({ key, value }) => {
  const fields = document.getElementById('setting').elements;
  fields.key.value = key.replace('*', '');
  fields.value.value = value === null ? '' : text(value);
  fields[key.endsWith('*') ? 'key' : 'value'].focus();
};

const valueRow = (setting) => ({
  key: setting.key,
  cells: [
    [h('code', null, setting.key), h('div.quiet', null, prose(setting.about))],
    h('code', null, text(setting.value)),
    setting.who && [`${setting.who}, `, when(setting.at), setting.until && h('div', null, 'ends ', when(setting.until))],
    [h('button', { onclick: () => edit(setting) }, 'Edit'), ' ', setting.who && button('Unset', () => change(setting.key, null))],
  ],
});

const rollBack = async (revision) => {
  const { changes } = await post('/v1/config/rollback?plan=true', { revision });
  if (!changes.length) say('The settings have these values already.');
  else if (await confirmed(`Go back to revision ${revision}? ${changes.map(line).join('; ')}`, 'Roll back')) {
    await post('/v1/config/rollback', { revision });
  }
};

const revisionRow = ({ revision, node, who, at, changes }, place) => ({
  key: `${revision} ${node}`,
  cells: [
    String(revision),
    [`${who}, `, when(at)],
    changes.map((each) => h('div', null, line(each), each.lost_to && h('span.error', null, ` lost to ${each.lost_to}`))),
    place > 0 && button('Roll back to this', () => rollBack(revision)),
  ],
});

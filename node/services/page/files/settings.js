// The settings of the mesh: their values with names and units, who changed them, and the way back.

import { button, openDialog, say, sayWarnings } from './act.js';
import { renderAudit, renderBackup, renderTenants, renderTokens } from './admin.js';
import { Problem, ask, get, post } from './api.js';
import { h } from './dom.js';
import { drawField, drawFields } from './form.js';
import { formatLabel } from './labels.js';
import { drawProblem } from './refusals.js';
import { storeSecrets } from './secrets.js';
import { card, count, emptyState, pageTitle, prose, table, tabs, when } from './show.js';

/** Title -> the first words of its keys. Other keys come last. */
const SECTIONS = {
  Alerts: ['alerts'],
  'Tasks and retention': ['tasks', 'retention'],
  Limits: ['limits', 'rates', 'concurrency', 'memory'],
  'Access and tenants': ['access', 'tenants'],
  Other: [],
};
/** The title of a number's schema -> its units, the largest first: [size, word, text that the API reads]. */
const UNITS = {
  duration: [[86400, 'day', 'd'], [3600, 'hour', 'h'], [60, 'minute', 'm'], [1, 'second', 's']],
  size: [[2 ** 30, 'GiB'], [2 ** 20, 'MiB'], [1e9, 'GB'], [1e6, 'MB'], [2 ** 10, 'KiB'], [1, 'byte', 'B']],
};
const ADMIN = { kind: 'small', role: 'admin' };

const isFamily = ({ key }) => key.endsWith('*');

const resolveSchema = (schema = {}, definitions = {}) => {
  const variant = schema.anyOf?.find(({ type }) => type !== 'null') ?? schema;
  return variant.$ref ? definitions[variant.$ref.split('/').pop()] : { ...schema, ...variant };
};

const findUnit = (value, { title }) => UNITS[title]?.find(([size]) => size === 1 || (value && value % size === 0));

const formatNumber = (value, schema) => {
  if (schema.title === 'rate') return `${Number(value.toPrecision(6))} per second`;
  const [size, word, short] = findUnit(value, schema) ?? [];
  if (!size) return value.toLocaleString('en');
  return `${value / size} ${word}${short && value !== size ? 's' : ''}`;
};

const formatValue = (value, schema, definitions = schema?.$defs) => {
  const resolved = resolveSchema(schema, definitions);
  if (value === null || value === '') return 'Not set';
  if (typeof value === 'boolean') return value ? 'Yes' : 'No';
  if (typeof value === 'number') return formatNumber(value, resolved);
  if (typeof value === 'string') return value;
  if (Array.isArray(value)) return value.map((item) => formatValue(item, resolved.items, definitions)).join('; ');
  const formatField = ([name, field]) =>
    `${formatLabel(name)}: ${formatValue(field, resolved.properties?.[name], definitions)}`;
  return Object.entries(value).map(formatField).join(', ') || 'Defaults';
};

/** Write amounts as the user would type them, such as "5m" for 300 seconds. */
const toTypedValue = (value, schema, definitions) => {
  const resolved = resolveSchema(schema, definitions);
  const unit = typeof value === 'number' && findUnit(value, resolved);
  if (unit) return `${value / unit[0]}${unit[2] ?? unit[1]}`;
  if (value?.constructor !== Object) return value;
  const convertField = ([name, field]) => [name, toTypedValue(field, resolved.properties?.[name], definitions)];
  return Object.fromEntries(Object.entries(value).map(convertField));
};

/** Find the setting with this key, or else its family. */
const findSetting = (all, key) =>
  all.find((setting) => setting.key === key)
  ?? all.find((setting) => isFamily(setting) && key.startsWith(setting.key.slice(0, -1)));

const formatTitle = (all, key) => {
  if (key.endsWith('*')) return findSetting(all, key).title;
  const title = findSetting(all, key)?.title;
  const family = all.find((setting) => isFamily(setting) && setting.title === title);
  return family ? `${title} “${key.slice(family.key.length - 1)}”` : title || key;
};

const describeChange = (all, { key, before, after }) => {
  const schema = findSetting(all, key)?.schema;
  return `${formatTitle(all, key)}: ${formatValue(before, schema)} → ${formatValue(after, schema)}`;
};

const hasMaskedSecret = (value) => Object.values(value ?? {}).includes('***');

const changeSetting = async (all, key, value, expires = null) => {
  const body = JSON.stringify({ changes: { [key]: value }, expires });
  const revision = await ask('PATCH', '/v1/config', body);
  sayWarnings(revision);
  const [change] = revision.changes;
  if (!change) return say('Nothing was changed.');
  // The page never sees a secret, so only a rollback can bring back one that was replaced.
  if (hasMaskedSecret(change.before) && !hasMaskedSecret(value)) return say(describeChange(all, change));
  const undo = { label: 'Undo', work: () => changeSetting(all, key, change.before) };
  return say(describeChange(all, change), { undo });
};

/** Draw the fields of a setting. They write into `draft.value`. */
const drawValueFields = ({ schema, value }, draft) => {
  const definitions = schema.$defs ?? {};
  const resolved = resolveSchema(schema, definitions);
  if (value !== null) draft.value = toTypedValue(value, schema, definitions);
  if (!resolved.properties) {
    return drawFields({ properties: { value: schema }, required: ['value'] }, draft, { definitions });
  }
  draft.value ??= {};
  return drawFields(resolved, draft.value, { definitions, first: Object.keys(resolved.properties).slice(0, 4) });
};

/** The pointer of an error begins with the key of the setting, which the title of the dialog already names. */
const removeKey = (item) => ({ ...item, pointer: item.pointer?.replace(/^\/[^/]*/, '') });

const editSetting = async (all, setting) => {
  const draft = {};
  const fields = [
    h('p.quiet', null, prose(setting.about)),
    isFamily(setting) && drawField('Name', h('input', { name: 'member', required: true })),
    drawValueFields(setting, draft),
    drawField('Undo after', h('input', { name: 'expires' }), 'For a temporary change, enter a time such as 10m.'),
  ];
  const save = async (refusal) => {
    const form = await openDialog(formatTitle(all, setting.key), [refusal, fields], { yes: 'Save', no: 'Discard' });
    if (!form) return;
    try {
      await storeSecrets(draft);
      const key = setting.key.replace('*', () => form.get('member').trim());
      await changeSetting(all, key, draft.value, form.get('expires').trim() || null);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      await save(drawProblem({ message: error.message, errors: error.errors.map(removeKey) }, 'The setting was not changed'));
    }
  };
  await save(null);
};

const renderSetting = (all, setting) => {
  const { key, about, value, schema, who, at, until } = setting;
  const origin = who ? [`Set by ${who} `, when(at), until && [', ends ', when(until)]] : value !== null && 'Default';
  return h('div.cause.setting', { 'data-key': key },
    h('div', null, h('h3', { title: key }, formatTitle(all, key)), h('p.quiet', null, prose(about))),
    h('div', null, !isFamily(setting) && [h('p', null, formatValue(value, schema)), h('p.note', null, origin)]),
    h('span.actions', null,
      who && button('Reset', () => changeSetting(all, key, null), ADMIN),
      button(isFamily(setting) ? 'Add' : 'Edit', () => editSetting(all, setting), ADMIN)));
};

const findSection = ({ key }) =>
  Object.keys(SECTIONS).find((title) => SECTIONS[title].includes(key.split('.')[0])) ?? 'Other';

const renderValues = async () => {
  const { revision, settings: all, nodes } = await get('/v1/config');
  const apart = nodes.filter((node) => !node.in_step);
  const sorted = all.toSorted((one, other) => one.title.localeCompare(other.title));
  const renderSection = (title) => {
    const members = sorted.filter((setting) => findSection(setting) === title);
    return card(title, members.map((setting) => renderSetting(all, setting)));
  };
  return [
    h(apart.length ? 'p.notice' : 'p.quiet', null,
      `Revision ${revision} is in use on ${nodes.length - apart.length} of ${count(nodes.length, 'node')}.`,
      apart.map((node) => ` ${node.name} ${node.revision === null ? 'is away' : 'has other values'}.`)),
    Object.keys(SECTIONS).map(renderSection),
  ];
};

const rollBack = async (all, revision) => {
  const { changes } = await post('/v1/config/rollback?plan=true', { revision });
  if (!changes.length) return say('The settings have these values already.');
  const list = h('ul', null, changes.map((change) => h('li', null, describeChange(all, change))));
  const buttons = { yes: 'Roll back', no: 'Keep the values' };
  const isConfirmed = await openDialog(`Roll back to revision ${revision}?`, list, buttons);
  return isConfirmed && sayWarnings(await post('/v1/config/rollback', { revision }));
};

const renderHistory = async () => {
  const [{ settings: all }, history] = await Promise.all([get('/v1/config'), get('/v1/config/history')]);
  const renderChange = (change) =>
    h('p', null, describeChange(all, change), change.lost_to && h('span.error', null, ` lost to ${change.lost_to}`));
  const toRow = ({ revision, node, who, at, changes }, index) => ({
    key: `${revision} ${node}`,
    cells: [
      String(revision),
      [who, h('p.note', null, when(at))],
      changes.map(renderChange),
      index > 0 && button('Roll back to this', () => rollBack(all, revision), ADMIN),
    ],
  });
  const empty = emptyState('clock', 'Nothing was changed yet', 'Each change appears here, and can be undone.');
  return card(null, table([['Revision'], ['Who'], ['Changes'], ['', 'number']], history.map(toRow), empty));
};

/** Show a notice for each value that ends by itself. */
export const renderTemporarySettings = async () => {
  const { settings: all } = await get('/v1/config');
  return all.filter(({ until }) => until).map(({ key, value, schema, who, until }) => h('p.notice', null,
    `${who} has set `,
    h('a', { href: '#/settings' }, formatTitle(all, key)),
    ` to ${formatValue(value, schema)}. That ends `, when(until), '.'));
};

/** The view `#/settings[/PART]`. */
export const settings = ({ ref }) =>
  tabs(pageTitle('Settings', 'They apply to the whole mesh at once, without a restart.'), '#/settings', ref, [
    ['', 'Values', renderValues],
    ['history', 'History', renderHistory],
    ['tenants', 'Tenants', renderTenants],
    ['tokens', 'Tokens', renderTokens],
    ['audit', 'Audit', renderAudit],
    ['backup', 'Backup', renderBackup],
  ]);

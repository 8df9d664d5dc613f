// The settings of the mesh: their values with names and units, who changed them, and the way back.

import { button, openDialog, say, sayWarnings } from './act.js';
import { renderAudit, renderBackup, renderTenants, renderTokens } from './admin.js';
import { Problem, get, post } from './api.js';
import { h } from './dom.js';
import { drawField, drawFields } from './form.js';
import { formatLabel } from './labels.js';
import { drawReceiverUrl } from './receiver-url.js';
import { isCredentialName } from './secrets.js';
import { countSecondsLeft, sendIfRevision, undoRevision, writeSetting } from './setting-changes.js';
import { card, count, duration, emptyState, localTime, pageTitle, prose, table, tabs, when } from './show.js';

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
const MEMBER_NAME = /^[\w.:@-]{1,128}$/; // `WILDCARD_PART` of node/config/setting.py

const formatShortTime = (instant) => localTime(instant).textContent;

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

/** Only `collect tenant delete` removes a tenant, since it also removes what the tenant owns. */
const isTenant = ({ key }) => key.startsWith('tenants.') && key !== 'tenants.default';

const describeRevision = (all, { changes: [change], until }) => {
  if (!change) return 'Nothing was changed.';
  return describeChange(all, change) + (until ? `, until ${formatShortTime(until)}` : '');
};

const canUndo = (setting, { before, after }) => {
  // The page never sees a secret, so only a rollback can bring back one that was replaced.
  const losesSecret = hasMaskedSecret(before) && (!hasMaskedSecret(after) || Boolean(setting.until));
  return !losesSecret && !(isTenant(setting) && before === null);
};

const changeSetting = async (all, setting, value, expires) => {
  const report = (revision, undo) => {
    sayWarnings(revision);
    say(describeRevision(all, revision), { undo });
  };
  const revision = await writeSetting(setting, value, expires);
  const [change] = revision.changes;
  const undo = { label: 'Undo', work: async () => report(await undoRevision(setting, revision)) };
  report(revision, change && canUndo(setting, { before: change.before, after: value }) && undo);
};

/** Draw the fields of a setting. They write into `draft.value`. `hidden`: the fields that are drawn elsewhere. */
const drawValueFields = ({ schema }, draft, hidden) => {
  const definitions = schema.$defs ?? {};
  const resolved = resolveSchema(schema, definitions);
  if (!resolved.properties) {
    return drawFields({ properties: { value: schema }, required: ['value'] }, draft, { definitions });
  }
  draft.value ??= {};
  const first = Object.keys(resolved.properties).slice(0, 4);
  const fields = drawFields(resolved, draft.value, { pointer: '/value', definitions, first, hidden });
  for (const input of fields.querySelectorAll('input[data-pointer]')) {
    if (isCredentialName(input.dataset.pointer.split('/').pop())) input.type = 'password';
  }
  return fields;
};

/** Draw the field for the time limit. `read` returns it, and keeps the end of a temporary value unless it is edited. */
const drawTimeLimit = ({ until }) => {
  const left = until ? `${Math.ceil(countSecondsLeft(until) / 60)}m` : '';
  const input = h('input', { name: 'expires', value: left });
  const help = until
    ? `This value ends on ${formatShortTime(until)}. Empty the field to make it permanent.`
    : 'For a temporary change, enter a time such as 10m.';
  const read = () =>
    (until && input.value === left ? Math.max(1, countSecondsLeft(until)) : input.value.trim() || null);
  return { field: drawField('Undo after', input, help), read };
};

/** The node's pointers begin with the key of the setting, and those of the fields with `/value`. */
const pointAtField = (item, key, hasFields) => {
  const [, first, ...rest] = (item.pointer ?? '').split('/');
  if (first !== key) return item;
  return { ...item, pointer: hasFields && !rest.length ? '' : ['/value', ...rest].join('/') };
};

const nameNewMember = (family, name) => {
  if (MEMBER_NAME.test(name)) return { key: family.key.slice(0, -1) + name, isNew: true };
  throw new Problem({ errors: [{ pointer: '/member', message: 'Use only letters, digits and . _ : @ -' }] });
};

const editSetting = (all, setting) => {
  const { key, schema, value } = setting;
  const draft = value === null ? {} : { value: toTypedValue(value, schema, schema.$defs ?? {}) };
  const url = key.startsWith('alerts.receivers.') && drawReceiverUrl(draft.value ??= {});
  const limit = drawTimeLimit(setting);
  const fields = [
    h('p.quiet', null, prose(setting.about)),
    isFamily(setting) && drawField('Name', h('input', { name: 'member', required: true })),
    url && url.field,
    drawValueFields(setting, draft, url ? ['url'] : []),
    key !== 'tenants.*' && limit.field,
  ];
  const submit = async (form) => {
    const seen = isFamily(setting) ? nameNewMember(setting, form.get('member').trim()) : setting;
    if (url) url.commit();
    try {
      await changeSetting(all, seen, draft.value, limit.read());
    } catch (error) {
      const hasFields = Boolean(resolveSchema(schema, schema.$defs).properties);
      if (error instanceof Problem) error.errors = error.errors.map((item) => pointAtField(item, seen.key, hasFields));
      throw error;
    }
  };
  const buttons = { yes: 'Save', no: 'Discard', submit, refused: 'The setting was not changed' };
  return openDialog(formatTitle(all, key), fields, buttons);
};

const renderSetting = (all, setting) => {
  const { key, about, value, schema, who, at, until } = setting;
  const origin = who ? [`Set by ${who} `, when(at), until && [', ends ', when(until)]] : value !== null && 'Default';
  return h('div.cause.setting', { 'data-key': key },
    h('div', null, h('h3', { title: key }, formatTitle(all, key)), h('p.quiet', null, prose(about))),
    h('div', null, !isFamily(setting) && [h('p', null, formatValue(value, schema)), h('p.note', null, origin)]),
    h('span.actions', null,
      who && !isTenant(setting) && button('Reset', () => changeSetting(all, setting, null), ADMIN),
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
  const { changes, revision: planned } = await post('/v1/config/rollback?plan=true', { revision });
  if (!changes.length) return say('The settings have these values already.');
  const list = h('ul', null, changes.map((change) => h('li', null, describeChange(all, change))));
  const buttons = { yes: 'Roll back', no: 'Keep the values' };
  const isConfirmed = await openDialog(`Roll back to revision ${revision}?`, list, buttons);
  // A rollback also takes back any change that follows its plan, so each such change refuses it.
  return isConfirmed && sayWarnings(await sendIfRevision('POST', '/v1/config/rollback', { revision }, planned - 1));
};

const renderTimeLimit = (at, until) => h('p.note', null,
  `For ${duration(Math.round((new Date(until) - new Date(at)) / 1000))}. `,
  countSecondsLeft(until) > 0 ? 'Ends on ' : 'Ended on ', localTime(until), '.');

const renderHistory = async () => {
  const [{ settings: all }, history] = await Promise.all([get('/v1/config'), get('/v1/config/history')]);
  const renderChange = (change) =>
    h('p', null, describeChange(all, change), change.lost_to && h('span.error', null, ` lost to ${change.lost_to}`));
  const toRow = ({ revision, node, who, at, until, changes }, index) => ({
    key: `${revision} ${node}`,
    cells: [
      String(revision),
      [who, h('p.note', null, when(at))],
      [changes.map(renderChange), until && renderTimeLimit(at, until)],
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

const ACCESS_PARTS = [['tokens', 'Tokens', renderTokens], ['audit', 'Audit', renderAudit]];
const TENANT_PARTS = [['', 'Quotas', renderTenants], ...ACCESS_PARTS];
const MESH_PARTS = [
  ['', 'Values', renderValues],
  ['history', 'History', renderHistory],
  ['tenants', 'Tenants', renderTenants],
  ...ACCESS_PARTS,
  ['backup', 'Backup', renderBackup],
];

/** The view `#/settings[/PART]`. A tenant sees only its own parts. */
export const settings = ({ ref, mesh, query }) => {
  const about = mesh.tenant
    ? `The quotas, access tokens and audit log of the tenant ${mesh.tenant}.`
    : 'They apply to the whole mesh at once, without a restart.';
  return tabs(pageTitle('Settings', about), '#/settings', ref, mesh.tenant ? TENANT_PARTS : MESH_PARTS, mesh, query);
};

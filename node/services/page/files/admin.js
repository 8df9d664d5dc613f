// The other parts of the settings: tenants, access tokens, the audit log, and the backup.

import { button, confirmed, sayWarnings } from './act.js';
import { get, hasRole, post, remove } from './api.js';
import { h } from './dom.js';
import {
  amount, bar, bytes, card, duration, emptyState, localTime, number, properties, prose, state, table, when,
} from './show.js';
import { changeQuery, renderChip, renderPaging, renderSearch } from './tasks.js';

const AUDIT_PAGE_SIZE = 50;
const TIMESTAMP = /^\d{4}-\d\d-\d\dT[\d:.]+Z$/;

const renderHint = (text) => h('p.quiet', null, prose(text));

const renderAdminsOnly = (subject) =>
  card(null, emptyState('settings', 'Only for admins', `Sign in with the role admin to see ${subject}.`));

const renderQuota = (name, used, limit = null) => {
  const [formatUsed, formatLimit] = name.includes('bytes') ? [bytes, bytes] : [number, amount];
  if (limit === null) return formatUsed(used);
  return [h('p', null, `${formatUsed(used)} of ${formatLimit(limit)}`), bar(limit ? used / limit : 1, 'used')];
};

const renderTenant = ({ name, policy, used, held }) => {
  const toProperty = ([quota, value]) => [quota.replaceAll('_', ' '), renderQuota(quota, value, policy[quota])];
  return card(h('a', { href: `#/tasks?tenant=${name}` }, name),
    held && h('p.notice', null, prose(held)),
    properties([['weight', String(policy.weight ?? 1)], ...Object.entries(used).map(toProperty)]));
};

/** Show each tenant with the use of its quotas. */
export const renderTenants = async (mesh) => [
  (await get('/v1/tenants')).map(renderTenant),
  renderHint(mesh.tenant
    ? 'Only an admin of the whole mesh can change these quotas.'
    : 'To create a tenant, run `collect tenant create NAME`. Its quotas are under Values.'),
];

const listNamesakes = async ({ name, tenant }) => (await get('/v1/access-tokens'))
  .filter((token) => token.state === 'valid' && token.name === name && token.tenant === tenant);

/** Revoke all tokens of this name and tenant: a person gets one at each single sign-on. */
const revokeToken = async (token, mesh) => {
  const { length } = await listNamesakes(token);
  const question = length > 1
    ? `Revoke all ${length} tokens of ${token.name}? That signs them out everywhere, and cannot be undone.`
    : `Revoke the token ${token.name}? That cannot be undone.`;
  if (!(await confirmed(question, length > 1 ? 'Revoke them' : 'Revoke it', 'Keep the access'))) return;

  // A name stands for the tokens of the admin's own tenant, and revokes them at once, even the admin's own.
  const isOwnTenant = token.tenant === (mesh.tenant ?? null);
  const refs = isOwnTenant ? [token.name] : (await listNamesakes(token)).map(({ id }) => id);
  const answers = await Promise.all(refs.map((ref) => remove(`/v1/access-tokens/${encodeURIComponent(ref)}`)));
  sayWarnings(answers[0]?.[0] ?? {});
};

const toTokenRow = (token, mesh) => ({
  key: token.id,
  cells: [
    token.name,
    token.role,
    token.tenant ?? 'all',
    state(token.state),
    token.expires_at ? when(token.expires_at) : 'never',
    when(token.last_used_at),
    token.state === 'valid' && button('Revoke', () => revokeToken(token, mesh), { kind: 'small danger' }),
  ],
});

/** Show the access tokens. */
export const renderTokens = async (mesh) => {
  if (!hasRole('admin')) return renderAdminsOnly('the access tokens');
  const tokens = await get('/v1/access-tokens');
  const hint = 'To give a person or a program access, run `collect access create NAME --role viewer`.';
  if (!tokens.length) return card(null, emptyState('settings', 'There are no access tokens', hint));
  const columns = [
    ['Name'], ['Role'], ['Tenant'], ['State'], ['Expires', 'wide'], ['Last used', 'wide'], ['', 'number'],
  ];
  return card(null, table(columns, tokens.map((token) => toTokenRow(token, mesh))), renderHint(hint));
};

const formatAuditValue = (value) => {
  if (value === null) return 'not set';
  if (typeof value !== 'object') return String(value);
  if (Array.isArray(value)) return value.map(formatAuditValue).join(', ') || 'none';
  return Object.entries(value).map(([key, inner]) => `${key} ${formatAuditValue(inner)}`).join(', ') || 'none';
};

const renderAuditValue = (value) =>
  (TIMESTAMP.test(value) && Date.parse(value) ? localTime(value) : formatAuditValue(value));

const renderAuditChange = ([pointer, [before, after]]) => h('p.reason', null,
  `${pointer.slice(1).replaceAll('/', ' › ')}: `, renderAuditValue(before), ' → ', renderAuditValue(after));

const toAuditRow = ({ at, who, address, operation, on, status, changes = {} }) => ({
  key: at,
  cells: [
    [who ?? address, h('p.note', null, when(at))],
    [operation.replaceAll('_', ' '), h('p.note', null, on), Object.entries(changes).map(renderAuditChange)],
    status < 400 ? state('good', 'done') : state('failed', `refused (${status})`),
  ],
});

/** Resolves to {entries, missing, next}, the newest entry first. `cursor`, `next`: the time at which a page begins. */
const fetchAuditPage = async (filter, cursor) => {
  const operation = filter.operation?.toLowerCase().replaceAll(' ', '_');
  const query = { ...filter, operation, until: cursor, limit: AUDIT_PAGE_SIZE + 1 };
  const { entries, missing } = await get('/v1/audit', query);
  if (entries.length <= AUDIT_PAGE_SIZE) return { entries: entries.toReversed(), missing };

  // The page may end within a millisecond, so the next one gets all entries of that instant.
  const oldest = entries[0].at;
  const later = entries.filter(({ at }) => at > oldest);
  if (later.length) return { entries: later.toReversed(), missing, next: oldest };
  return { entries: entries.toReversed(), missing, next: new Date(new Date(oldest) - 1).toISOString() };
};

const renderAuditFilters = (filter, go) => h('div.filters.audit', null,
  renderSearch('Who, by full name', filter.who, (who) => go({ who })),
  renderSearch('Operation, such as create task', filter.operation, (operation) => go({ operation })),
  renderSearch('Part of the path', filter.on, (on) => go({ on })),
  renderChip('Access denied', Boolean(filter.refused), () => go({ refused: !filter.refused && 'true' })));

/** Show a page of the audit log. Its filters and its page are kept in the address. */
export const renderAudit = async (mesh, query) => {
  if (!hasRole('admin')) return renderAdminsOnly('the audit log');
  const filter = Object.fromEntries(['who', 'operation', 'on', 'refused'].map((key) => [key, query.get(key)]));
  const page = await fetchAuditPage(filter, query.get('cursor'));
  const go = (changes) => changeQuery('settings/audit', query, changes);
  const empty = query.size
    ? emptyState('search', 'No entry matches', 'Try another word, or remove a filter.')
    : emptyState('clock', 'Nothing was changed yet', 'Each request that changes something appears here.');
  const renderMissing = ([name, why]) => h('p.notice', null, `The entries of ${name} are missing: ${why}`);
  return card(null,
    renderAuditFilters(filter, go),
    Object.entries(page.missing).map(renderMissing),
    table([['Who', 'col-who'], ['Operation', 'col-change'], ['Result']], page.entries.map(toAuditRow), empty),
    renderPaging(page, query, go));
};

const toBackupRow = ({ node, url, lag_s: lag, drill, error }) => ({
  key: node,
  cells: [
    node,
    url ?? 'nowhere',
    lag === null ? '–' : duration(lag),
    drill ? when(drill.at) : 'not proven yet',
    [error, ...(drill?.problems ?? [])].filter(Boolean).map((text) => h('p.error', null, prose(text))),
  ],
});

/** Show the state of each node's backup. */
export const renderBackup = async () => {
  const nodes = await get('/v1/backup');
  if (!nodes.some(({ url }) => url)) {
    const hint = 'Run `collect backup key`, then fill in `[backup]` in node.toml.';
    return card(null, emptyState('database', 'No node makes a backup', hint));
  }
  return card(null,
    table([['Node'], ['Written to'], ['Age', 'number'], ['Last drill'], ['Problems']], nodes.map(toBackupRow)),
    h('div.actions', null, button('Drill now', () => post('/v1/backup/drill'), { role: 'operator' })));
};

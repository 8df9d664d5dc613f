// The other parts of the settings: tenants, access tokens, the audit log, and the backup.

import { button, confirmed, sayWarnings } from './act.js';
import { get, hasRole, post, remove } from './api.js';
import { h } from './dom.js';
import {
  amount, bar, bytes, card, duration, emptyState, number, properties, prose, state, table, when,
} from './show.js';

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
export const renderTenants = async () => [
  (await get('/v1/tenants')).map(renderTenant),
  renderHint('To create a tenant, run `collect tenant create NAME`. Its quotas are under Values.'),
];

const revokeToken = async ({ id, name }) => {
  const isConfirmed = await confirmed(`Revoke the token ${name}? That cannot be undone.`, 'Revoke it', 'Keep it');
  if (!isConfirmed) return;
  const [revoked] = await remove(`/v1/access-tokens/${id}`);
  sayWarnings(revoked);
};

const toTokenRow = (token) => ({
  key: token.id,
  cells: [
    token.name,
    token.role,
    token.tenant ?? 'all',
    state(token.state),
    token.expires_at ? when(token.expires_at) : 'never',
    when(token.last_used_at),
    token.state === 'valid' && button('Revoke', () => revokeToken(token), { kind: 'small danger' }),
  ],
});

/** Show the access tokens. */
export const renderTokens = async () => {
  if (!hasRole('admin')) return renderAdminsOnly('the access tokens');
  const tokens = await get('/v1/access-tokens');
  const hint = 'To give a person or a program access, run `collect access create NAME --role viewer`.';
  if (!tokens.length) return card(null, emptyState('settings', 'There are no access tokens', hint));
  const columns = [
    ['Name'], ['Role'], ['Tenant'], ['State'], ['Expires', 'wide'], ['Last used', 'wide'], ['', 'number'],
  ];
  return card(null, table(columns, tokens.map(toTokenRow)), renderHint(hint));
};

const formatAuditValue = (value) => {
  if (value === null) return 'not set';
  if (typeof value !== 'object') return String(value);
  if (Array.isArray(value)) return value.map(formatAuditValue).join(', ') || 'none';
  return Object.entries(value).map(([key, inner]) => `${key} ${formatAuditValue(inner)}`).join(', ') || 'none';
};

const toAuditRow = ({ at, who, address, operation, on, status, changes = {} }) => {
  const renderChange = ([key, values]) => h('p.reason', null, `${key}: ${values.map(formatAuditValue).join(' → ')}`);
  return {
    key: at,
    cells: [
      when(at),
      who ?? address,
      operation.replaceAll('_', ' '),
      [on, Object.entries(changes).map(renderChange)],
      status < 400 ? state('good', 'done') : state('failed', `refused (${status})`),
    ],
  };
};

/** Show the latest entries of the audit log. */
export const renderAudit = async () => {
  if (!hasRole('admin')) return renderAdminsOnly('the audit log');
  const { entries, missing } = await get('/v1/audit');
  const empty = emptyState('clock', 'Nothing was changed yet', 'Each request that changes something appears here.');
  return card(null,
    Object.entries(missing).map(([name, why]) => h('p.notice', null, `The entries of ${name} are missing: ${why}`)),
    table([['When'], ['Who'], ['Operation'], ['On', 'wide'], ['Result']], entries.toReversed().map(toAuditRow), empty),
    renderHint('These are the last 100 entries. `collect access audit` searches all.'));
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

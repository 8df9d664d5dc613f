// Conflicts: the changes that have lost against concurrent ones, with what was kept instead.

import { button, say } from './act.js';
import { get, remove } from './api.js';
import { h } from './dom.js';
import { badge, card, count, emptyState, localTime, pageTitle, state } from './show.js';

const MAX_SUMMARY_CONFLICTS = 3;
const MAX_VALUE_LENGTH = 400; // characters; the tooltip has all
const EXPLANATION = 'These changes were made without knowledge of each other, and the mesh has decided between them. '
  + 'If you still want a change that lost, make it again.';

/** A token that a revoked token has created stays valid. So it has not lost, and may need an admin. */
const isValidToken = ({ kind }) => kind === 'token';

const renderValue = (value) => {
  const text = JSON.stringify(value);
  if (text.length <= MAX_VALUE_LENGTH) return h('code', null, text);
  return h('code', { title: text }, `${text.slice(0, MAX_VALUE_LENGTH)}…`);
};

const renderChange = (outcome, { action, value, who, node, region, at }) => {
  const origin = [who && `by ${who}`, node && `on ${node}`, region && `in region ${region}`].filter(Boolean).join(' ');
  return h('div.change', null,
    h('span', null, outcome),
    h('div', null,
      h('p', null, action, value !== null && [': ', renderValue(value)]),
      h('p.note', null, origin && `${origin}, `, localTime(at))));
};

const dismiss = async ({ id, kind, name }) => {
  await remove(`/v1/conflicts/${encodeURIComponent(id)}`);
  say(`The conflict of the ${kind} ${name} is dismissed.`);
};

const renderConflict = (conflict) => {
  const { id, kind, name, tenant, kept, lost, remedy } = conflict;
  const showsTenant = kind !== 'tenant' && tenant && tenant !== 'default';
  const secondOutcome = state('warning', isValidToken(conflict) ? 'valid' : 'lost');
  const advice = isValidToken(conflict) ? 'The new token is still valid. To revoke it: ' : 'Remedy: ';
  return h('article.conflict', { 'data-key': id },
    h('div.title', null,
      badge(kind),
      h('h3', null, name),
      showsTenant && h('span.quiet', null, `of tenant ${tenant}`),
      conflict.may_dismiss && h('div.actions', null, button('Dismiss', () => dismiss(conflict), { kind: 'small' }))),
    h('div.grid', null, renderChange(state('good', 'kept'), kept), renderChange(secondOutcome, lost)),
    remedy && h('p', null, advice, h('code', null, remedy)));
};

const putTokensFirst = (all) => all.toSorted((one, other) => isValidToken(other) - isValidToken(one));

/** Show the newest conflicts of the overview, if it has any. */
export const renderNewestConflicts = ({ conflicts: newest, conflict_count: total }) => total > 0 && card(null,
  h('div.title', null,
    h('div', null, h('h2', null, count(total, 'conflict')), h('p.quiet', null, EXPLANATION)),
    total > MAX_SUMMARY_CONFLICTS && h('div.actions', null, h('a', { href: '#/conflicts' }, 'All conflicts'))),
  putTokensFirst(newest).slice(0, MAX_SUMMARY_CONFLICTS).map(renderConflict));

/** The view `#/conflicts`. */
export const conflicts = async () => {
  const all = await get('/v1/conflicts');
  const none = emptyState('check', 'No conflicts', 'Changes that lose against concurrent ones are listed for 30 days.');
  return [
    pageTitle('Conflicts', all.length > 0 && EXPLANATION),
    all.length ? card(`${count(all.length, 'conflict')}, newest first`, all.map(renderConflict)) : card(null, none),
  ];
};

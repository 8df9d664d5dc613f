// Which parts of a task's range are collected, and the backfill of a gap.

import { attempt, button, openDialog, say } from './act.js';
import { hasRole, post, taskPath } from './api.js';
import { h, svg } from './dom.js';
import { card, count, state, table } from './show.js';
import { formatValue, isInstant, renderBound, renderCardTitle } from './task-parts.js';
import { makeScale, toPercent } from './time-axis.js';

const MIN_PART_SHARE = 0.008;
const MAX_ROWS = 100;
const LABELS = { collected: 'Collected', missing: 'Missing', twice: 'Collected twice' };

const toNumber = (bound) => (isInstant(bound) ? Date.parse(bound) : Number(bound));
const formatBound = (bound) => (isInstant(bound) ? new Date(bound).toLocaleString() : formatValue(bound));

/** Show the coverage of a task with a range. */
export function renderCoverage(task, { field, span, covered, missing, overlaps }) {
  const canBackfill = hasRole('operator') && !['running', 'pending'].includes(task.state);
  const parts = Object.entries({ collected: covered, missing, twice: overlaps }).flatMap(([kind, ranges]) =>
    ranges.map(([from, to]) => ({
      kind,
      from,
      to,
      backfill: kind === 'missing' && canBackfill && (() => backfillGap(task, field, { from, to })),
    })));
  const advice = canBackfill ? ' Select a gap to backfill it.' : '';
  const summary = missing.length ? `The values of ${field} have ${count(missing.length, 'gap')}.${advice}` : [
    `All values of ${field} from `, renderBound(span[0]), ' up to ', renderBound(span[1]), ' are collected.',
  ];
  const addRange = () => backfillGap(task, field, { from: span[0], to: span[1] });
  return card(null,
    renderCardTitle('Coverage', summary, canBackfill && button('Backfill a range', addRange, { kind: 'small' })),
    renderStrip(span, parts),
    parts.length > 1 && renderParts(parts));
}

/** Only numbers and points in time can be placed on a line. */
function renderStrip([low, high], parts) {
  if (Number.isNaN(toNumber(low) + toNumber(high))) return null;
  const place = makeScale(toNumber(low), toNumber(high));
  const renderPart = ({ kind, from, to, backfill }) => {
    const left = Math.min(place(toNumber(from)), 1 - MIN_PART_SHARE);
    return svg('rect', {
      'data-state': kind,
      class: backfill && 'selectable',
      x: toPercent(left),
      width: toPercent(Math.max(MIN_PART_SHARE, place(toNumber(to)) - left)),
      height: '100%',
      rx: 4,
      onclick: backfill ? () => attempt(backfill) : null,
    }, svg('title', null, `${LABELS[kind]}: ${formatBound(from)} up to ${formatBound(to)}`));
  };
  return h('figure.coverage', null,
    svg('svg', { role: 'img', 'aria-label': 'The collected and the missing parts' }, parts.map(renderPart)),
    h('figcaption', null, h('span', null, renderBound(low)), h('span', null, renderBound(high))));
}

function renderParts(parts) {
  const gapsFirst = parts.toSorted((one, other) => (other.kind === 'missing') - (one.kind === 'missing'));
  const shown = gapsFirst.slice(0, MAX_ROWS).sort((one, other) => toNumber(one.from) - toNumber(other.from));
  const rows = shown.map(({ kind, from, to, backfill }) => ({
    key: `${kind} ${from}`,
    cells: [
      state(kind, LABELS[kind].toLowerCase()),
      renderBound(from),
      renderBound(to),
      backfill && button('Backfill', backfill, { kind: 'small' }),
    ],
  }));
  return table([['Part'], ['From'], ['Up to'], ['', 'number']], rows);
}

function toLocalInput(instant) {
  const date = new Date(instant);
  return new Date(date - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

/** Make the input for a bound. `read` returns its value; one that was not edited keeps all its digits. */
function makeBoundInput(name, bound) {
  const input = isInstant(bound)
    ? h('input', { name, type: 'datetime-local', step: 1, required: true, value: toLocalInput(bound) })
    : h('input', { name, required: true, value: formatValue(bound) });
  const initial = input.value;
  const read = () => {
    if (input.value === initial) return bound;
    return isInstant(bound) ? new Date(input.value).toISOString() : input.value.trim();
  };
  return { input, read };
}

async function backfillGap(task, field, gap) {
  const [from, to] = [makeBoundInput('from', gap.from), makeBoundInput('to', gap.to)];
  const zone = isInstant(gap.from) ? ', in your time zone' : '';
  const content = [
    h('p.quiet', null, `A run collects the missing rows whose ${field} lies between these values${zone}. `,
      'The range of the task becomes this interval, together with the collected parts that it touches.'),
    h('label', null, 'From (included)', from.input),
    h('label', null, 'Up to (not included)', to.input),
  ];
  const submit = async () => {
    await post(taskPath(task.id, 'backfill'), { from: from.read(), to: to.read() });
    say('The backfill has started.');
  };
  const refused = 'The backfill was not started';
  await openDialog('Backfill a range', content, { yes: 'Start the backfill', no: 'Go back', submit, refused });
}

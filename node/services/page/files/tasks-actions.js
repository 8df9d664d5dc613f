// Applies an action to all tasks that match the filter of the list.

import { confirmed, control, controlMatching, openDialog } from './act.js';
import { get } from './api.js';
import { h } from './dom.js';
import { capitalize, count } from './show.js';

const MAX_LISTED = 1000;
const OTHER_PAGES = 'This includes the tasks on other pages of the list.';
/** A retry without states would also restart the tasks that somebody has cancelled on purpose. */
const NOT_CANCELLED = 'failed,partial,running,pending,scheduled,paused,succeeded';

const listInState = (filter, state) => get('/v1/tasks', { ...filter, state, limit: MAX_LISTED });
const isWhole = ({ next, partial }) => !next && !partial;
const orAll = (filter) => (Object.keys(filter).length > 0 ? filter : { all: true });

/** Pause the tasks. The undo resumes only these, so it is offered only if they can be told from those paused before. */
async function pauseMatching(filter) {
  const before = await listInState(filter, 'paused');
  const pausedBefore = new Set(before.items.map(({ id }) => id));
  const review = async () => {
    const after = await listInState(filter, 'paused');
    const ids = after.items.map(({ id }) => id).filter((id) => !pausedBefore.has(id));
    if (isWhole(before) && isWhole(after)) {
      return { total: ids.length, undo: ids.length > 0 && { label: 'Undo: resume', work: () => control('resume', ids) } };
    }
    const resumeAll = () => controlMatching('resume', { ...filter, state: 'paused' });
    return { undo: isWhole(before) && pausedBefore.size === 0 && { label: 'Resume all that match', work: resumeAll } };
  };
  await controlMatching('pause', orAll(filter), review);
}

async function retryMatching(filter, label, mesh) {
  const isFiltered = Object.keys(filter).length > 0;
  const page = isFiltered && await listInState(filter, 'cancelled');
  const cancelled = page ? page.items.length : mesh.tasks.cancelled ?? 0;
  const subject = `${page?.next ? 'more than ' : ''}${count(cancelled, 'cancelled task')}`;
  const form = await openDialog(`${label}?`, [
    h('p.quiet', null, OTHER_PAGES),
    cancelled > 0 && h('label.check', null,
      h('input', { type: 'checkbox', name: 'cancelled' }), h('span', null, `Also restart ${subject}`)),
  ], { yes: label, no: 'Go back', danger: true });
  if (form) await controlMatching('retry', form.has('cancelled') ? orAll(filter) : { ...filter, state: NOT_CANCELLED });
}

/** Ask, and then apply the action to all tasks that match. Empty values of the filter are left out. */
export async function applyToMatching(action, selection, mesh) {
  const filter = Object.fromEntries(Object.entries(selection).filter(([, value]) => value));
  const label = `${capitalize(action)} all ${Object.keys(filter).length > 0 ? 'matching tasks' : 'tasks'}`;
  if (action === 'retry' && !filter.state) return retryMatching(filter, label, mesh);
  if (!(await confirmed(`${label}? ${OTHER_PAGES}`, label))) return undefined;
  return action === 'pause' ? pauseMatching(filter) : controlMatching(action, orAll(filter));
}

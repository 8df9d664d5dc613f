// Slows down a batch. Its tasks share a rate only through a rate key, so tasks without one get a key of the batch.

import { asked, openDialog, say, sayWarnings, sendEach } from './act.js';
import { Problem, amend, ask, get, hasRole } from './api.js';
import { h } from './dom.js';
import { count, number, prose } from './show.js';

const MAX_EDITED_TASKS = 1000;
const LABEL = 'Requests of all its tasks together, such as 50/s or 600/m.';

const explain = (name, text) => openDialog(`The batch ${name} cannot be slowed down here`, h('p', null, prose(text)));

const requireRate = (rate, pointer) => {
  if (rate) return Number(rate) || rate;
  throw new Problem({ status: 422, errors: [{ pointer, message: 'enter a rate, such as 50/s' }] });
};

function setSharedRate(name, key, setting) {
  const submit = async ({ value }) => {
    const body = JSON.stringify({ value: requireRate(value, '/value') });
    sayWarnings(await ask('PUT', `/v1/config/${encodeURIComponent(setting)}`, body));
    say(`The rate key ${key} is set to ${value}. You can change that in the settings.`);
  };
  const label = `${LABEL} It also applies to other tasks with the rate key ${key}.`;
  return asked(`Slow down the batch ${name}`, 'Set the rate', [['value', label, '']], submit);
}

/** Resolves to the number of tasks that were changed. */
async function amendAll(tasks, limits) {
  const { answers, failures } = await sendEach(tasks, ({ id }) => amend(id, { limits }));
  const refusal = failures.find(({ status }) => status !== 409); // such a task has ended meanwhile
  if (refusal) throw refusal;
  return answers.length;
}

function setRateOfTasks(name, key, tasks) {
  const submit = async ({ 'limits/rate': rate }) => {
    const limits = { rate_key: key, rate: requireRate(rate, '/limits/rate') };
    // The first task alone, so that a wrong rate is refused at once.
    let total = await amendAll(tasks.slice(0, 1), limits);
    const closeMessage = say(`Changing ${count(tasks.length, 'task')}…`);
    total += await amendAll(tasks.slice(1), limits).finally(closeMessage);
    say(`${count(total, 'task')} now share ${rate}.`);
  };
  return asked(`Slow down the batch ${name}`, 'Set the rate', [['limits/rate', LABEL, '']], submit);
}

/** Ask for a rate, and give it to the tasks of a batch that have not ended. */
export async function slowDownBatch({ name, tenant }, mesh) {
  const filter = { batch: name, tenant, state: 'pending,running,paused' };
  const { items, next } = await get('/v1/tasks', { ...filter, limit: MAX_EDITED_TASKS });
  const ownKey = `batch-${name}`.replace(/[^\w-]/g, '-').toLowerCase().slice(0, 63);
  const keys = [...new Set(items.map(({ spec }) => spec.limits?.rate_key ?? ownKey))];
  const [key] = keys;
  if (keys.length === 0) return explain(name, 'All its tasks have ended.');
  if (keys.length > 1) return explain(name, `Set each of its rate keys in the settings: ${keys.join(', ')}.`);
  if (key !== ownKey) {
    const setting = `rates.${tenant === 'default' ? '' : `${tenant}:`}${key}`;
    if (hasRole('admin') && !mesh.tenant) return setSharedRate(name, key, setting);
    return explain(name, `Its tasks share the rate key ${key}. Ask an admin of the mesh to set \`${setting}\`.`);
  }
  if (!next) return setRateOfTasks(name, key, items);
  return explain(name, `It has more than ${number(MAX_EDITED_TASKS)} open tasks without a rate key. Pause it, or cancel it `
    + 'and submit the rest again with a `rate_key` in their limits.');
}

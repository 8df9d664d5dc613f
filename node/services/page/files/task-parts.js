// Small parts that the tabs of a task share.

import { confirmed, say } from './act.js';
import { get, post, taskPath } from './api.js';
import { h } from './dom.js';
import { capitalize, localTime, OUTPUT_SEPARATOR, prose } from './show.js';

const ENDED_STATES = ['succeeded', 'partial', 'failed', 'cancelled'];
const INSTANT = /^\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)$/;

/** Check whether a task or a run has ended. */
export const hasEnded = ({ state }) => ENDED_STATES.includes(state);

/** Check whether a value of a cursor or a range is a point in time. */
export const isInstant = (value) => typeof value === 'string' && INSTANT.test(value);

/** Return the address of a tab of a task. */
export function taskAddress(task, part = '', query = undefined) {
  const ref = (task.tenant === 'default' && task.name) || task.id;
  return `#/tasks/${ref}${part && `/${part}`}${query ? `?${new URLSearchParams(query)}` : ''}`;
}

/** Format any value of a record as text. */
export const formatValue = (value) => (typeof value === 'string' ? value : JSON.stringify(value));

/** Show a value of a cursor or a range. A point in time is shown in local time. */
export const renderBound = (value) => (isInstant(value) ? localTime(value) : formatValue(value));

/** Show a text of the API as a sentence. */
export const renderSentence = (text) => {
  const isComplete = /[.?]$/.test(text) || text.includes(OUTPUT_SEPARATOR);
  return prose(capitalize(isComplete ? text : `${text}.`));
};

/** Show the heading of a card, with a sentence below it and buttons beside it. */
export const renderCardTitle = (title, description, ...actions) =>
  h('div.title', null,
    h('div', null, h('h2', null, title), description && h('p.quiet', null, description)),
    h('div.actions', null, actions));

/** Return what to call a stream. The only stream of a task has no name of its own. */
export function nameStream({ spec: { source = {} } }, name) {
  const schema = source.schema && !source.query && `schema ${source.schema}`;
  const names = [name, source.table, source.collection, source.stream, source.path, schema, 'rows'];
  return names.find((each) => each && typeof each === 'string');
}

/** Check whether the copy of a task can be compared with its source. A node of an older version does not say. */
export const canCompare = (task) => task.can_compare !== false;

/** Read the latest comparison of a task. Resolves to null if it was never compared. */
export const readComparison = (task, query = {}) => get(taskPath(task.id, 'diff'), { ...query, optional: true });

/** Ask, and then collect one stream again from its beginning. Without a name, the whole task is reloaded. */
export async function reloadStream(task, stream) {
  const label = nameStream(task, stream.name);
  const isHistory = stream.mode === 'changes' && !stream.write_modes.includes('upsert');
  const effect = isHistory ? 'added to its history, after a row that marks the reload' : 'replace its copy in the sink';
  const others = stream.name ? ' The other tables continue as usual.' : '';
  const { range } = task.spec;
  const rows = range ? `Only its rows with ${range.field} from ${range.from} up to ${range.to}` : 'All its rows';
  const loss = range ? ' Rows outside that range, such as those of earlier backfills, may be removed.' : '';
  const question = `Reload ${label}? ${rows} are read again and ${effect}.${loss}${others}`;
  if (!(await confirmed(question, `Reload ${label}`))) return;
  const streams = stream.name ? [escapePattern(stream.name)] : [];
  await post(taskPath(task.id, 'run'), { full_refresh: true, streams });
  say(`The reload of ${label} has started.`);
}

/** Make a pattern that matches only this name. */
export const escapePattern = (name) => name.replace(/[*?[]/g, '[$&]');

/** Let the browser save these texts or blobs as one file. */
export function saveFile(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: 'application/octet-stream' }));
  h('a', { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

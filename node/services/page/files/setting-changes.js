// Changes one setting without overwriting another admin's change, and undoes that with its time limit.

import { Problem, ask, get } from './api.js';
import { storeSecrets } from './secrets.js';

const PRECONDITION_FAILED = 412;

/** Count the seconds that a temporary value has left. */
export const countSecondsLeft = (until) => Math.ceil((new Date(until) - Date.now()) / 1000);

/** Send a change that the node refuses unless the settings are at this revision. */
export const sendIfRevision = async (method, path, body, revision) => {
  try {
    return await ask(method, path, JSON.stringify(body), undefined, { 'If-Match': `"${revision}"` });
  } catch (error) {
    if (error.status !== PRECONDITION_FAILED) throw error;
    throw new Problem({ status: error.status, detail: 'Someone has changed the settings meanwhile. Try again.' });
  }
};

const describeRival = (seen, current) => {
  if (seen.isNew) {
    return { errors: [{ pointer: '/member', message: 'This name exists already. Choose another, or edit that one.' }] };
  }
  const change = current?.who ? `${current.who} has changed this setting` : 'This setting was reset, or has ended,';
  return { detail: `${change} meanwhile. Look at its new value first.` };
};

/** The revision counts the changes of all keys. So compare this key, and return the revision for `If-Match`. */
const readRevisionIfUnchanged = async (seen) => {
  const { revision, settings } = await get('/v1/config');
  const current = settings.find(({ key }) => key === seen.key);
  if ((current?.at ?? null) === (seen.at ?? null)) return revision;
  throw new Problem({ status: PRECONDITION_FAILED, ...describeRival(seen, current) });
};

/**
 * Give a setting a new value, or null for its default. Resolves to the new revision.
 * @param {object} seen The setting as the user saw it: `key`, and `at` if it was set. `isNew`: the user adds it.
 * @param expires Seconds, or a text such as "10m". Null for a permanent change.
 */
export const writeSetting = async (seen, value, expires = null) => {
  const revision = await readRevisionIfUnchanged(seen);
  await storeSecrets(value);
  return sendIfRevision('PATCH', '/v1/config', { changes: { [seen.key]: value }, expires }, revision);
};

const describeWritten = (key, { at, changes }, otherwise) =>
  (changes.length ? { key, at: changes[0].after === null ? null : at } : otherwise);

/** Take back `revision`, which has replaced the setting `before`. Resolves to the revision that does so. */
export const undoRevision = async (before, revision) => {
  const [{ key, before: value }] = revision.changes;
  const seen = describeWritten(key, revision);
  if (!before.until) return writeSetting(seen, value);

  // A temporary value covers a permanent one, which applies again at its end. Both must come back.
  const history = await get('/v1/config/history', { key });
  const covered = history.find((earlier) => earlier.revision < before.revision && !earlier.until);
  const restored = await writeSetting(seen, covered?.changes.find((change) => change.key === key).after ?? null);
  const seconds = countSecondsLeft(before.until);
  return seconds > 0 ? writeSetting(describeWritten(key, restored, seen), value, seconds) : restored;
};

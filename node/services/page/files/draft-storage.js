// Keeps the draft of the wizard while its browser tab is reloaded. `blanking.js` removes its credentials.

import { say } from './act.js';
import { Problem } from './api.js';
import { blankToml, blankValue, hasCredentials } from './blanking.js';
import { listEntries } from './catalog.js';
import { createDraft, createEndpoint } from './draft.js';
import { formatTask } from './form.js';

const STORAGE_KEY = 'collect-draft';
const EARLIER_FAILURE = 'preview it again to see why.';

const packMaps = (maps) => [...maps].map(([stream, map]) => [stream, [...map]]);
const unpackMaps = (pairs) => new Map(pairs.map(([stream, entries]) => [stream, new Map(entries)]));

/** Check whether a source or a sink has credentials, which the user must type again after a reload. */
const losesInput = (endpoint) => Boolean(endpoint)
  && (hasCredentials({ ...endpoint.options, plugin: endpoint.entry.plugin }) || hasCredentials(endpoint.form));

function packEndpoint(endpoint) {
  if (!endpoint) return null;
  const { plugin, ...options } = blankValue({ ...endpoint.options, plugin: endpoint.entry.plugin });
  return { title: endpoint.entry.title, connection: endpoint.connection?.name, form: blankValue(endpoint.form), options };
}

/**
 * Return a task file without its credentials, or null if it does not parse: then they cannot be found for certain.
 * It keeps its comments and its layout, unless a credential is written in a form that only the parser understands.
 */
export async function blankTaskFile(text) {
  try {
    const { task } = await formatTask(text);
    const blanked = blankToml(text, task);
    const isExact = (result) => JSON.stringify(result.task) === JSON.stringify(blankValue(task));
    return await formatTask(blanked).then(isExact, () => false) ? blanked : (await formatTask(blankValue(task))).toml;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    return null;
  }
}

/** Remember the draft of the wizard, or forget it if its task was started. */
export function saveDraft(wizard) {
  const { draft, user } = wizard;
  sessionStorage.removeItem(STORAGE_KEY);
  if (wizard.isFinished || !(draft.source || draft.storedText)) return;
  const {
    columns, rules, expressions, source, sink, maskKey, text, storedText, textError, previewError, ...choices
  } = draft;
  const incomplete = (losesInput(source) && 'connect') || (losesInput(sink) && 'sink');
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify({
    user,
    reached: incomplete ? wizard.limitProgress(incomplete) : wizard.reached,
    isBlanked: Boolean(incomplete) || text !== storedText,
    source: packEndpoint(source),
    sink: packEndpoint(sink),
    columns: packMaps(columns),
    rules: packMaps(rules),
    expressions: [...expressions],
    choices: {
      ...choices,
      text: storedText,
      storedText,
      textError: textError && EARLIER_FAILURE, // an error may quote a credential
      previewError: previewError && EARLIER_FAILURE,
      maskKey: maskKey.value ? undefined : maskKey,
    },
  }));
}

/** Returns null if the plugin is gone. Without its connection, the user chooses another. */
function unpackEndpoint(wizard, role, saved) {
  const entry = saved && listEntries(role, wizard.plugins).find(({ title }) => title === saved.title);
  if (!entry) return null;
  const connection = wizard.connections.find(({ name }) => name === saved.connection) ?? null;
  return { ...createEndpoint(entry), connection, form: saved.form ?? null, options: saved.options ?? {} };
}

/** Give the wizard the draft that the same user had before the page was reloaded. */
export function restoreDraft(wizard) {
  const saved = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  if (saved?.user !== wizard.user) return;
  const source = unpackEndpoint(wizard, 'source', saved.source);
  const sink = unpackEndpoint(wizard, 'sink', saved.sink);
  const maps = {
    columns: unpackMaps(saved.columns),
    rules: unpackMaps(saved.rules),
    expressions: new Map(saved.expressions),
  };
  wizard.draft = { ...createDraft(), ...saved.choices, ...maps, source, sink };
  if (saved.isBlanked) say('Your draft is back, but without its passwords and tokens. Check it, and enter them again.');
  wizard.reached = source ? saved.reached : 0;
  const isGone = (before, now) => before && (!now || before.connection !== now.connection?.name);
  if (isGone(saved.sink, sink)) wizard.reached = wizard.limitProgress('sink');
  if (isGone(saved.source, source)) wizard.reached = wizard.limitProgress('connect');
}

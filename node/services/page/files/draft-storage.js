// Keeps the draft of the wizard while its browser tab is reloaded.
//
// Credentials are never kept. That is why a connection form, the options of a step that was not completed, and edited
// TOML are left out. The options of a completed step hold only the names of stored secrets.

import { listEntries } from './catalog.js';
import { createDraft, proposeSinkOptions } from './draft.js';
import { startEndpoint } from './new-endpoints.js';

const STORAGE_KEY = 'collect-draft';

const packMaps = (maps) => [...maps].map(([stream, map]) => [stream, [...map]]);
const unpackMaps = (pairs) => new Map(pairs.map(([stream, entries]) => [stream, new Map(entries)]));

function packEndpoint(endpoint, isComplete) {
  if (!endpoint) return null;
  const { entry, connection, options } = endpoint;
  return { title: entry.title, connection: connection?.name, options: isComplete ? options : null };
}

/** Remember the draft of the wizard, or forget it if its task was started. */
export function saveDraft(wizard) {
  const { draft, user, reached } = wizard;
  sessionStorage.removeItem(STORAGE_KEY);
  if (wizard.isFinished || !draft.source) return;
  const { listing, previewed, run, host, name, isNameTyped, maskKey } = draft;
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify({
    user,
    reached,
    source: packEndpoint(draft.source, wizard.hasCompleted('connect')),
    sink: packEndpoint(draft.sink, wizard.hasCompleted('sink')),
    columns: packMaps(draft.columns),
    rules: packMaps(draft.rules),
    expressions: [...draft.expressions],
    choices: { listing, previewed, run, host, name, isNameTyped, maskKey: maskKey.value ? undefined : maskKey },
  }));
}

/** Returns null if the plugin or the connection is gone. */
function unpackEndpoint(wizard, role, saved) {
  const entry = saved && listEntries(role, wizard.plugins).find(({ title }) => title === saved.title);
  const connection = wizard.connections.find(({ name }) => name === saved?.connection);
  if (!entry || (saved.connection && !connection)) return null;
  const endpoint = startEndpoint(entry, connection);
  return saved.options ? { ...endpoint, form: null, options: saved.options } : endpoint;
}

/** Give the wizard the draft that the same user had before the page was reloaded, if it is still usable. */
export function restoreDraft(wizard) {
  const saved = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  if (saved?.user !== wizard.user) return;
  const source = unpackEndpoint(wizard, 'source', saved.source);
  const sink = unpackEndpoint(wizard, 'sink', saved.sink);
  if (!source || (saved.sink && !sink)) return;
  const maps = {
    columns: unpackMaps(saved.columns),
    rules: unpackMaps(saved.rules),
    expressions: new Map(saved.expressions),
  };
  wizard.draft = { ...createDraft(), ...saved.choices, ...maps, source, sink };
  wizard.reached = saved.reached;
  if (sink && !saved.sink.options) sink.options = proposeSinkOptions(wizard.draft, sink.entry);
}

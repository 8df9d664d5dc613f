// Asks the node that served this page, and keeps the session and its role.

const KEY = 'collect-session';
const ROLES = ['viewer', 'operator', 'admin'];
let currentRole = 'viewer';
const answeringNodes = new Set();

/** Whether a load balancer spreads the requests of this page over several nodes. */
export const isBalanced = () => answeringNodes.size > 1;

/** A second remedy that only the command line has. */
const COMMAND_OPTION = /,? or (use|add|pass|repeat it with) --[a-z][^;.]*/g;

export class Problem extends Error {
  constructor(told) {
    super(told.detail?.replace(COMMAND_OPTION, ''));
    this.status = told.status;
    this.type = told.type ?? '';
    this.errors = told.errors ?? [];
    this.losses = told.losses ?? [];
    this.code = told.fault?.code;
    this.remedies = told.fault?.remedies ?? [];
    this.mayHaveChanged = Boolean(told.state_changed);
  }
}

const JSON_TYPE = 'application/json';
const TIMEOUT_MS = 30000;
const LONG_TIMEOUT_MS = 900000;
/** These requests change nothing, although their method is POST. */
const TRIAL = /\/(try|plan|format|test)(\?|$)|[?&]plan=true/;

/** Previews and downloads take as long as their sources do. */
const chooseTimeout = (path, headers) =>
  (TRIAL.test(path) || headers.Accept || path.endsWith('/drill') ? LONG_TIMEOUT_MS : TIMEOUT_MS);

const describeLostAnswer = (method, path) => {
  const isChange = method !== 'GET' && !TRIAL.test(path) && !path.startsWith('/v1/sessions');
  const detail = isChange ? 'No answer came. It is not known whether this was saved.' : 'This node does not answer.';
  return new Problem({ status: 0, detail, state_changed: isChange });
};

/** Turn an integer that is too long for a number of JavaScript into its text, so that no digit is lost. */
const keepDigits = (_, value, { source = '' } = {}) =>
  (typeof value === 'number' && !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? source : value);

const readJson = async (response) => {
  const text = await response.text();
  return JSON.parse(text, /[:,[]-?\d{16}/.test(text) ? keepDigits : undefined);
};

const send = async (method, path, headers, body) => {
  let response, answer;
  try {
    response = await fetch(path, { method, headers, body, signal: AbortSignal.timeout(chooseTimeout(path, headers)) });
    if (response.ok) answeringNodes.add(response.headers.get('X-Collect-Node'));
    if (response.ok && headers.Accept) return await response.blob();
    answer = response.status === 204 ? null : await readJson(response);
  } catch {
    throw describeLostAnswer(method, path);
  }
  if (!response.ok) throw new Problem(answer);
  return answer;
};

let confirmLosses = async () => false;

/** Have `listener` ask the user when the node says that a request would destroy data. It gets its text and losses. */
export const onLosses = (listener) => {
  confirmLosses = listener;
};

export const ask = async (method, path, body, type = JSON_TYPE, headers = {}) => {
  const session = { 'X-Collect-Session': localStorage.getItem(KEY) ?? '' };
  const allHeaders = { ...session, ...(body && { 'Content-Type': type }), ...headers };
  try {
    return await send(method, path, allHeaders, body);
  } catch (error) {
    if (!error.losses?.length) throw error;
    const isAccepted = await confirmLosses(error.message, error.losses);
    if (!isAccepted) throw new Problem({ status: error.status, detail: 'Nothing was changed.' });
  }
  return send(method, `${path}${path.includes('?') ? '&' : '?'}yes=true`, allHeaders, body);
};

/** Read an answer of this media type as a Blob. */
export const getFile = (path, type) => ask('GET', path, undefined, undefined, { Accept: type });

/** Keep the text of a number that JavaScript would write differently, such as `1.0` or a long integer. */
const keepNumber = (_, value, { source } = {}) =>
  (typeof value === 'number' && source && source !== String(value) ? JSON.rawJSON(source) : value);

/** Like `ask`, for an answer that is sent back later: `JSON.stringify` writes its numbers as they came. */
export async function askExactly(method, path, body, type) {
  const answer = await ask(method, path, body, type, { Accept: JSON_TYPE });
  return JSON.parse(await answer.text(), keepNumber);
}

export const get = (path, query = {}) => {
  const given = Object.entries(query).filter(([, value]) => value);
  return ask('GET', given.length ? `${path}?${new URLSearchParams(given)}` : path);
};
export const post = (path, body = {}) => ask('POST', path, JSON.stringify(body));
export const amend = (id, changes) => ask('PATCH', taskPath(id), JSON.stringify(changes));
/** A task as text: JSON if it begins like that, otherwise TOML. */
export const postText = (path, text) =>
  askExactly('POST', path, text, text.trimStart().startsWith('{') ? JSON_TYPE : 'application/toml');
export const remove = (path) => ask('DELETE', path);
export const taskPath = (id, part) => `/v1/tasks/${encodeURIComponent(id)}${part ? `/${part}` : ''}`;

/** `proof`: "Bearer TOKEN", or "Code CODE" from `collect open`. */
export const signIn = async (proof) => {
  const { key } = await send('POST', '/v1/sessions', { Authorization: proof });
  localStorage.setItem(KEY, key);
};

export const signOut = async () => {
  await remove('/v1/sessions');
  localStorage.removeItem(KEY);
};

/** Remember the role that the API reports for this session. */
export const setRole = (role) => {
  currentRole = role;
};

/** Check whether the user has at least this role. Views use it to hide what the API would refuse. */
export const hasRole = (role) => ROLES.indexOf(currentRole) >= ROLES.indexOf(role);

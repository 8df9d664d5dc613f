// Removes the credentials from what the user has typed, before the browser stores it.
//
// A value counts as a credential by its name, or in a request also because it looks random. SQL and the names of columns
// are the user's data, whatever they are called, so only the passwords of URLs are removed from them.

import { TypedSecret, decodeText, isCredentialName } from './secrets.js';

/** A password, also one that is only half typed. A port is no password. */
const PASSWORD = /(:\/\/[^\s:/@"'[]*):(?!\{|\d+(?:[/?,\s"']|$))(?:[^\s"']*(?=@)|[^\s"'/]*)/g;
const PASSWORD_WITHOUT_SCHEME = /^(?!mailto:)([\w.-]+):(?!\/\/)\S+(?=@)/;
const TOKEN_AS_USER = /(https?:\/\/)[^\s/@"']+@/g;
const WEB_ADDRESS = /(https?:\/\/[^\s/"']*)([^\s"'?]*)/g;
const LONG_SEGMENT = /(?<=\/)[\w:-]{20,}(?=\/|$)/g;
const PARAMETER = /([\w.%[\]-]+)=([^\s&;"']+)/g;
const QUOTED_VALUE = /([\w.-]+)(["']?\s*[=:]\s*)(?:"(?:[^"\\\n]|\\.)*"|'[^'\n]*')/g;
const LABELLED_VALUE = /([\w-]+)(: *)(?:Bearer |Basic )?[^\s"'/][^\s"']*/g;
const BEARER = /\b(Bearer) \S+/g;
const PLACEHOLDER = /^\{[\w.:]+\}$/;
const SHORT_NAME = /(^|[-_.])(pw|passcode|session|sessionid|sid|appid|application[-_]key)$/i;
const TOML_STRING_OR_COMMENT = /"""[^]*?"""|'''[^]*?'''|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|#.*/g;

const SQL_OPTIONS = ['query', 'where', 'sql', 'filter'];
const COLUMN_OPTIONS = ['rename', 'types', 'formats', 'mask', 'cast', 'compute', 'columns', 'fields'];
const REQUEST_OPTIONS = ['headers', 'params', 'body', 'config', 'auth', 'env'];
const MIN_KEY_LENGTH = 12;

const looksRandom = (text) => /^[\w.~+/=%-]{16,}$/.test(text) && /\d/.test(text) && /[a-z]{2}.*[a-z]/i.test(text);

/** In a task, `key` names columns, and `secret` names a stored secret. */
function hasCredentialName(name) {
  const words = decodeText(name).replace(/\[(.*?)\]/g, '.$1');
  return !['key', 'secret'].includes(name) && (isCredentialName(words) || SHORT_NAME.test(words));
}

function isCredentialInRequest(name, value) {
  if (PLACEHOLDER.test(value)) return false;
  const isLongKey = ['key', 'code', 'value'].includes(name) && /^\S+$/.test(value) && value.length >= MIN_KEY_LENGTH;
  return hasCredentialName(name) || name === 'secret' || isLongKey || looksRandom(value);
}

/** The token of a webhook is a long part of its path. Elsewhere, such a part must also look random. */
function blankPath(address, server, path) {
  const isToken = (segment) => /hook/.test(address) || [/[A-Z]/, /[a-z]/, /\d/].every((kind) => kind.test(segment));
  return server + path.replace(LONG_SEGMENT, (segment) => (isToken(segment) ? '' : segment));
}

const blankLogins = (text) => text.replace(PASSWORD, '$1').replace(TOKEN_AS_USER, '$1');

/** Blank the passwords and tokens in a text, such as a URL, a header or a comment. */
function blankText(text) {
  return blankLogins(text)
    .replace(PASSWORD_WITHOUT_SCHEME, '$1')
    .replace(WEB_ADDRESS, blankPath)
    .replace(PARAMETER, (whole, name, value) => (isCredentialInRequest(name, value) ? `${name}=` : whole))
    .replace(QUOTED_VALUE, (whole, name, sign) => (hasCredentialName(name) ? `${name}${sign}""` : whole))
    .replace(LABELLED_VALUE, (whole, name, sign) => (hasCredentialName(name) ? name + sign : whole))
    .replace(BEARER, '$1 ');
}

/** Blank an argument of a command that follows an option such as `--password` or `-u`. */
function blankArgument(argument, previous) {
  if (/^(-u|--user)$/.test(previous)) return argument.split(':')[0];
  return /^--?\w/.test(previous) && hasCredentialName(previous.replace(/^-+/, '')) ? '' : argument;
}

function blankScalar(value, path) {
  const name = path.at(-1) ?? '';
  const parents = path.slice(0, -1);
  const isInRequest = parents.some((parent) => REQUEST_OPTIONS.includes(parent)) && name !== 'secret';
  const isAboutColumns = !isInRequest && parents.some((parent) => COLUMN_OPTIONS.includes(parent));
  if (isAboutColumns || SQL_OPTIONS.includes(name)) return typeof value === 'string' ? blankLogins(value) : value;
  if (PLACEHOLDER.test(value)) return value;
  if (isInRequest ? isCredentialInRequest(name, String(value)) : hasCredentialName(name)) return '';
  return typeof value === 'string' ? blankText(value) : value;
}

/** Copy options without their credentials. The name of a stored secret stays. `path`: the names that lead to them. */
export function blankValue(value, path = []) {
  if (value instanceof TypedSecret) return value.value ? undefined : value.toJSON();
  if (['string', 'number'].includes(typeof value)) return blankScalar(value, path);
  if (Array.isArray(value)) {
    const blankItem = (item, index) => (typeof item === 'string' ? blankArgument(item, value[index - 1]) : item);
    return value.map((item, index) => blankValue(blankItem(item, index), path));
  }
  if (value?.constructor !== Object) return value;

  const copy = Object.fromEntries(Object.entries(value).map(([name, inner]) => [name, blankValue(inner, [...path, name])]));
  // Whoever knows the address of a webhook can post to it.
  if (value.plugin === 'webhook' && typeof copy.url === 'string') copy.url = copy.url.replace(/(:\/\/[^/]*\/).*/, '$1');
  return copy;
}

/** Check whether options have a credential that `blankValue` removes. */
export const hasCredentials = (value) => JSON.stringify(blankValue(value)) !== JSON.stringify(value);

/** List the texts that differ between a value and its blanked copy, each as a pair. */
function listChanges(value, blanked) {
  if (typeof value === 'string') return value === blanked ? [] : [[value, blanked]];
  return Object.entries(value ?? {}).flatMap(([name, inner]) => listChanges(inner, blanked?.[name]));
}

/** Blank the credentials of `task` in its TOML, and those in the comments. Unusual spellings of a string are missed. */
export function blankToml(text, task) {
  const changes = new Map(listChanges(task, blankValue(task)));
  return text.replace(TOML_STRING_OR_COMMENT, (token) => {
    if (token.startsWith('#')) return blankText(token);
    const content = token.slice(1, -1);
    return changes.has(content) ? JSON.stringify(changes.get(content)) : token;
  });
}

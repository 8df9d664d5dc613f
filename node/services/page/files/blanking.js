// Removes the credentials from what the user has typed, before the browser stores it.

import { TypedSecret, isCredentialName } from './secrets.js';

/** A password, also one that is only half typed. A port is no password. */
const PASSWORD = /(:\/\/[^\s:/@"'[]*):(?!\{|\d+(?:[/?,\s"']|$))(?:[^\s"']*(?=@)|[^\s"'/]*)/g;
const TOKEN_AS_USER = /(https?:\/\/)[^\s/@"']+@/g;
const WEB_ADDRESS = /(https?:\/\/[^\s/"']*)([^\s"'?]*)/g;
const LONG_SEGMENT = /(?<=\/)[\w:-]{20,}(?=\/|$)/g;
const PARAMETER = /([?&]?)([\w.-]+)=[^\s&;"'{[][^\s&;"']*/g;
const PLACEHOLDER = /^\{[\w.:]+\}$/;
const ASSIGNMENT = /([\w.-]+)(["']?\s*[=:]\s*)(?:"(?:[^"\\\n]|\\.)*"|'[^'\n]*')/g;
const AUTHORIZATION = /\b(Bearer|Basic) [\w.~+/=-]{8,}/g;

/** In a task, `key` names columns, and `secret` names a stored secret. */
const holdsCredential = (name) => !['key', 'secret'].includes(name) && isCredentialName(name);

/** The token of a webhook is a long part of its path. Elsewhere, such a part must also look random. */
function blankPath(address, server, path) {
  const isToken = (segment) => /hook/.test(address) || [/[A-Z]/, /[a-z]/, /\d/].every((kind) => kind.test(segment));
  return server + path.replace(LONG_SEGMENT, (segment) => (isToken(segment) ? '' : segment));
}

function blankParameter(whole, separator, name) {
  const isCredential = separator ? isCredentialName(name) : holdsCredential(name);
  return isCredential ? `${separator}${name}=` : whole;
}

/** Blank the passwords and tokens in a text, such as a URL or a task file. */
export function blankText(text) {
  return text
    .replace(PASSWORD, '$1')
    .replace(TOKEN_AS_USER, '$1')
    .replace(WEB_ADDRESS, blankPath)
    .replace(PARAMETER, blankParameter)
    .replace(ASSIGNMENT, (whole, name, sign) => (holdsCredential(name) ? `${name}${sign}""` : whole))
    .replace(AUTHORIZATION, '$1 ');
}

/** Copy options without their credentials. The name of a stored secret stays. `parent`: the option that has them. */
export function blankValue(value, name = '', parent = '') {
  if (value instanceof TypedSecret) return value.value ? undefined : value.toJSON();
  if (Array.isArray(value)) return value.map((item) => blankValue(item, name, parent));
  if (value?.constructor === Object) {
    return Object.fromEntries(Object.entries(value).map(([key, inner]) => [key, blankValue(inner, key, name)]));
  }
  if (!['string', 'number'].includes(typeof value) || PLACEHOLDER.test(value)) return value;
  const isKeyOfRequest = name === 'key' && ['headers', 'params', 'body', 'config', 'tls'].includes(parent);
  if (holdsCredential(name) || isKeyOfRequest) return '';
  return typeof value === 'string' ? blankText(value) : value;
}

/** Check whether options have a credential that `blankValue` removes. */
export const hasCredentials = (value) => JSON.stringify(blankValue(value)) !== JSON.stringify(value);

// Credentials that the user types. They stay out of a task's JSON and TOML, and are sent only to be stored.

import { ask } from './api.js';

const matchWhole = (...parts) => new RegExp(`^(${parts.join('')})$`, 'i');

// The patterns of plugins/shared/options/credential_names.py. A test keeps them the same.
const CREDENTIAL = matchWhole(
  '.*(password|passwd|passphrase|secret|token|credentials?|authorization|jwt|connection[-_.]?string)',
  '|.*(access|account|api|app|auth|bearer|client|consumer|encryption|license|master|private|refresh|secret|session',
  '|signing|subscription)[-_.]?key',
  '|(.*[-_.])?(auth|authentication|cookie|pass|pwd|sas|sig|signature)',
);
const ORDINARY = matchWhole(
  '(.*[-_.$])?(continuation|cursor|delta|idempotency|next|(next|prev|start)?page|pagination|paging|resume|skip|sync)',
  '[-_.]?token',
  '|(.*[-_.])?(foreign|host|idempotency|partition|primary|public|routing|sort|unique)[-_.]?key',
  '|.*[-_.](file|name|path|type)|.*tokenizer',
);

/** A credential in a task. As JSON, it is the reference `{secret: NAME}`. */
export class TypedSecret {
  /** @param {string} label Part of the secret's name. A random suffix keeps it from replacing another secret. */
  constructor(label, value) {
    const suffix = crypto.getRandomValues(new Uint32Array(1))[0].toString(36);
    this.name = `${label.replace(/[^a-z0-9]+/gi, '_').replace(/^_/, '').slice(-24)}_${suffix}`.toUpperCase();
    this.value = value;
  }

  toJSON() {
    return { secret: this.name };
  }
}

/** Whether a header, parameter or setting of this name usually holds a credential. */
export const isCredentialName = (name) => /^key$/i.test(name) || (CREDENTIAL.test(name) && !ORDINARY.test(name));

/** Separate the password from a URL. It may contain `@` and `/`, or be the parameter `password`. */
export function splitPassword(text) {
  const login = /^([\w+.-]+:\/\/[^:/@]*):(?!\d+\/)(.*)(@[^@]*)$/s.exec(text);
  if (login) return { url: login[1] + login[3], password: decodeText(login[2]) };
  const parameter = /^([\w+.-]+:\/\/.*[?&])password=([^&]*)&?(.*)$/s.exec(text);
  if (parameter) return { url: (parameter[1] + parameter[3]).replace(/[?&]$/, ''), password: decodeText(parameter[2]) };
  return { url: text, password: '' };
}

/** Undo percent-encoding. Text that is not validly encoded is returned as it is. */
export function decodeText(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function listTypedSecrets(value) {
  if (value instanceof TypedSecret) return [value];
  return value && typeof value === 'object' ? Object.values(value).flatMap(listTypedSecrets) : [];
}

/** Store the credentials that were typed into `task`, and forget their values. `tenant`: that of the user, if any. */
export async function storeSecrets(task, tenant) {
  for (const secret of listTypedSecrets(task).filter(({ value }) => value)) {
    if (tenant && !secret.name.startsWith(`${tenant}.`)) secret.name = `${tenant}.${secret.name}`;
    await ask('PUT', `/v1/secrets/${secret.name}`, JSON.stringify({ value: secret.value }));
    secret.value = '';
  }
}

/** Copy `value` with its typed credentials as plain text, which is how a connection takes them. */
export function revealSecrets(value) {
  if (value instanceof TypedSecret) return value.value;
  if (!value || typeof value !== 'object') return value;
  if (Array.isArray(value)) return value.map(revealSecrets);
  return Object.fromEntries(Object.entries(value).map(([name, inner]) => [name, revealSecrets(inner)]));
}

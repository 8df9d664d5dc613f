// The field for the URL of an alert receiver. Services put their tokens into any part of it, such as the path.

import { h } from './dom.js';
import { drawField } from './form.js';
import { TypedSecret } from './secrets.js';

const MORE_THAN_HOST = /^https?:\/\/[^/?]*(@|\?|\/.)/i;
const ONLY_HOST = /^(https?|smtps?):\/\/[^/?@]*\/?$/i;
const HELP = 'A URL with a path, a query or a password may hold a token, so it is stored as a secret.';

/** Draw the field. `commit` writes a typed URL into `receiver`; call it last, because it depends on the kind. */
export const drawReceiverUrl = (receiver) => {
  const before = receiver.url;
  const shown = typeof before === 'string' ? before : '';
  const secret = new TypedSecret('receiver url', '');
  const input = h('input', {
    'data-pointer': '/value/url',
    required: !before?.secret,
    spellcheck: 'false',
    autocomplete: 'off',
    value: shown,
    placeholder: before?.secret && 'Hidden. Type to replace it.',
    oninput: () => {
      input.type = input.value.includes('://') && !ONLY_HOST.test(input.value) ? 'password' : 'text';
    },
  });
  const commit = () => {
    const url = input.value.trim();
    const isSecret = receiver.kind === 'apprise' || (receiver.kind !== 'email' && MORE_THAN_HOST.test(url));
    if (!url || (url === shown && receiver.kind !== 'apprise')) receiver.url = before;
    else receiver.url = isSecret ? Object.assign(secret, { value: url }) : url;
  };
  return { field: drawField('URL', input, HELP), commit };
};

// Signs in with a token, with a link from `collect open`, or at the OpenID Connect provider of the mesh.

import { button } from './act.js';
import { Problem, get, post, signIn, signOut } from './api.js';
import { h } from './dom.js';
import { capitalize, prose } from './show.js';

const STORAGE_KEY = 'collect-login'; // in sessionStorage, so that only this tab knows the verifier
const REDIRECT = { redirect_uri: `${location.origin}/` };
let lastError = '';
let endReason = ''; // why the last session has ended
let hasLeft = false; // the user has signed out in this tab, and needs no reason

const trySignIn = async (proof, refusal) => {
  try {
    await signIn(proof);
    lastError = '';
    endReason = '';
    hasLeft = false;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    lastError = error.status === 401 ? refusal : error.message;
  }
};

/** Sign in with the code of a link from `collect open`. If that fails, the form shows why. */
export const signInWithCode = (code) =>
  trySignIn(`Code ${code}`, 'This link was used, or is too old. Run `collect open` again.');

/** End the session at the user's wish. */
export const leave = async () => {
  await signOut();
  hasLeft = true;
};

/** Remember why the node has answered with the status 401. `wasSignedIn`: this tab has had a session until now. */
export const noteSessionEnd = ({ type, message }, wasSignedIn) => {
  if (type.endsWith('session-ended')) endReason = `${capitalize(message)}.`;
  else if (wasSignedIn) endReason = 'Your session has ended: you have signed out in another tab.';
};

const goToProvider = async () => {
  const { url, ...login } = await get('/v1/login/start', REDIRECT);
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ ...login, hash: location.hash }));
  location.assign(url);
};

/** Complete the sign-in after the provider has sent the browser back. */
export const finishLogin = async () => {
  const answer = new URLSearchParams(location.search);
  const login = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  sessionStorage.removeItem(STORAGE_KEY);
  history.replaceState(null, '', `/${login?.hash ?? ''}`);
  if (answer.get('state') !== login?.state) {
    throw new Problem({ detail: 'This sign-in did not begin here. Try again.' });
  }
  if (!answer.has('code')) throw new Problem({ detail: `The provider refused: ${answer.get('error')}` });
  const { token } = await post('/v1/login', { ...REDIRECT, code: answer.get('code'), verifier: login.verifier });
  await signIn(`Bearer ${token}`);
};

/** Show the ways to sign in. `refresh` is called after each attempt. */
export const renderSignIn = async (refresh) => {
  const { oidc } = await get('/v1/login').catch(() => ({}));
  const submitToken = async (event) => {
    event.preventDefault();
    await trySignIn(`Bearer ${event.target.elements.token.value.trim()}`, 'This token is not right.');
    await refresh();
  };
  return h('section.card.narrow', null,
    h('h1', null, 'Sign in'),
    oidc && button('Sign in with your account', goToProvider, { kind: 'primary' }),
    h('p', null, 'Run this on a computer from which you control the mesh. It opens this page for you:'),
    h('pre', null, 'collect open'),
    h('form', { onsubmit: submitToken },
      h('input', { hidden: true, autocomplete: 'username', value: 'collect' }),
      h('label', null, 'Or paste an access token',
        h('input', { name: 'token', type: 'password', required: true, autocomplete: 'current-password' }),
        h('small', null, prose('`collect token api` prints one.'))),
      h('p.error', { id: 'sign-in-error', role: 'alert' }, prose(lastError || (hasLeft ? '' : endReason))),
      h('button.primary', null, 'Sign in')));
};

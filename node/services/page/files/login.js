// Signs in at the OpenID Connect provider of the mesh. Only this tab knows the verifier.

import { button } from './act.js';
import { Problem, get, post, signIn } from './api.js';
import { h } from './dom.js';

const KEY = 'collect-login';
const back = { redirect_uri: `${location.origin}/` };

const leave = async () => {
  const { url, ...begun } = await get('/v1/login/start', back);
  sessionStorage.setItem(KEY, JSON.stringify({ ...begun, hash: location.hash }));
  location.assign(url);
};

/** Nothing, if the mesh has no provider. */
export const loginButton = async () => {
  const { oidc } = await get('/v1/login').catch(() => ({}));
  return oidc && h('p', null, button('Sign in with your account', leave, { kind: 'primary' }));
};

/** Call it when the provider has sent the browser back. */
export const finishLogin = async () => {
  const answer = new URLSearchParams(location.search), begun = JSON.parse(sessionStorage.getItem(KEY));
  sessionStorage.removeItem(KEY);
  history.replaceState(null, '', `/${begun?.hash ?? ''}`);
  if (answer.get('state') !== begun?.state) throw new Problem({ detail: 'This sign-in did not begin here. Try again.' });
  if (!answer.has('code')) throw new Problem({ detail: `The provider refused: ${answer.get('error')}` });
  const { token } = await post('/v1/login', { ...back, code: answer.get('code'), verifier: begun.verifier });
  await signIn(`Bearer ${token}`);
};

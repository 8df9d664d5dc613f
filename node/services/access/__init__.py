"""Controls access to the API: access tokens with roles, and sign-in.

tokens.py    /v1/access-tokens: creates, lists and revokes tokens
service.py   /v1/login
oidc.py      signs people in with OpenID Connect

`node.api.auth` checks the token of each request. That is why the records live in `node.security.access_tokens`.
"""

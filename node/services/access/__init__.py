"""Controls access to the API: access tokens with roles, and sign-in.

routes.py         /v1/access-tokens
tokens.py         creates, lists and revokes tokens
login_routes.py   /v1/login
oidc.py           signs people in with OpenID Connect

`node.api.auth` checks the token of each request. That is why the records live in `node.security.access_tokens`.
"""

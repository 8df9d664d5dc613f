"""What the bearer of an access token may do.

Each route names a role. A viewer reads, an operator also changes tasks, and an admin may do everything.
A tenant's token has its role only in that tenant. It can use a route only if the route names a scope.
"""

import asyncio
import time

from aiohttp import web

from collect_node.schema.access import ROLES
from node.api.context import Caller, get_caller
from node.api.route import Route
from node.problems import Refused, build_refusal
from node.security.access_tokens import PREFIX, AccessTokenRecord, AccessTokens, hash_access_token, is_token_damaged

CHECK_INTERVAL = 0.25
"""Seconds between two checks for tokens that have become invalid."""
REMEDY = "An admin makes another with `collect access create NAME`. After `collect access login`, sign in again"


class TokenClients:
    """Tracks clients with access tokens. Connections and streams end soon after a token expires or is revoked."""

    def __init__(self, tokens: AccessTokens) -> None:
        self._tokens = tokens
        self._connected: dict[web.RequestHandler, bytes] = {}

    def forget_connection(self, request: web.Request) -> None:
        """Forget the connection's previous token: a proxy sends the requests of several clients over one connection."""
        self._connected.pop(request.protocol, None)

    def identify_caller(self, request: web.Request, text: str) -> Caller | None:
        """Return the owner of this token, or None if the text is not an access token. Raises Refused 401."""
        if not text.startswith(PREFIX):
            return None
        now = time.time()
        key = hash_access_token(text)
        record = self._tokens.get(key)
        if record is None or not record.is_valid(now):
            raise build_refusal(
                401, "unauthorized", f"the access token {_explain_invalid_token(text, record)}. {REMEDY}"
            )
        self._tokens.uses[key] = int(now)
        self._connected[request.protocol] = key
        return Caller(record.name, record.plain_role, record.tenant, record.expires, record.tenant_epoch)

    async def disconnect_invalid_clients_forever(self) -> None:
        """End the connections of invalid tokens, for as long as the node runs."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            for connection, key in list(self._connected.items()):
                record = self._tokens.get(key)
                if connection.transport is None:
                    del self._connected[connection]
                elif record is None or not record.is_valid(time.time()):
                    connection.transport.abort()


def _explain_invalid_token(token: str, record: AccessTokenRecord | None) -> str:
    if record is not None:
        return f"{record.name!r} {'was revoked' if record.withdrawn else 'has expired'}"
    if is_token_damaged(token):
        return "is damaged (its checksum is wrong): copy the whole token again"
    return "is not known here: it is for another mesh, or expired long ago"


def require_role(caller: Caller, route: Route) -> None:
    """Raise Refused 403 if the caller's role is lower than that of the route."""
    needed = route.role or ROLES[-1]
    if caller.role not in ROLES[ROLES.index(needed) :]:
        raise build_refusal(
            403,
            "role",
            f"this needs the role {needed}, but the access token {caller.name!r} has the role {caller.role}: "
            f"ask an admin for another with `collect access create NAME --role {needed}`",
        )


def require_scope(request: web.Request, route: Route) -> None:
    """Raise Refused 403 if a tenant's token asks for the whole mesh, or names another tenant."""
    token_tenant = get_caller(request).tenant
    if token_tenant is None:
        return
    if route.scope == "mesh":
        raise _build_scope_error(token_tenant, "the whole mesh")
    # As in a task file, the tenant `default` stands for the tenant of the token.
    requested = (name for name in request.query.getall("tenant", ()) if name != "default")
    for named in (request.match_info.get("tenant"), *requested):
        if named and named != token_tenant:
            raise _build_scope_error(token_tenant, f"the tenant {named[:64]!r}")


def _build_scope_error(token_tenant: str, wanted: str) -> Refused:
    return build_refusal(
        403,
        "tenant",
        f"this concerns {wanted}, but your token is for the tenant {token_tenant!r}: ask an admin of the mesh",
    )

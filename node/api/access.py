"""What the bearer of an access token may do.

Each route names a role. A viewer reads, an operator also changes tasks, and an admin may do everything.
A tenant's token has its role only in that tenant. It can use a route only if the route names a scope.
"""

import asyncio
import time

from aiohttp import web

from collect_node.schema.access import ROLES
from node.api.connections import CONNECTIONS, ConnectionLimits
from node.api.context import Caller, get_caller
from node.api.route import Route
from node.api.sessions import build_session_end
from node.base.problems import Refused, build_refusal
from node.security.access_tokens import AccessTokens, is_token_damaged

CHECK_INTERVAL = 0.25
"""Seconds between two checks for tokens that have become invalid."""
REMEDY = "An admin makes another with `collect access create NAME`. After `collect access login`, sign in again"


class TokenClients:
    """Tracks clients with access tokens. Their requests and streams end soon after a token expires or is revoked."""

    def __init__(self, tokens: AccessTokens) -> None:
        self._tokens = tokens
        self._connected: dict[web.RequestHandler, tuple[bytes, ConnectionLimits]] = {}

    def forget_connection(self, request: web.Request) -> None:
        """Forget the connection's previous token: a proxy sends the requests of several clients over one connection."""
        self._connected.pop(request.protocol, None)

    def identify_caller(self, request: web.Request, key: bytes, *, is_browser: bool) -> Caller | None:
        """Return the owner of the access token with this hash, or None if it is unknown. Raises Refused 401.

        `is_browser`: the request has a session or a code in place of the token.
        """
        record = self._tokens.get(key)
        if record is None:
            return None
        now = time.time()
        if not record.is_valid(now):
            problem = "was revoked" if record.withdrawn else "has expired"
            if is_browser:
                raise build_session_end(f"the access of {record.name} {problem}")
            raise build_refusal(401, "unauthorized", f"the access token {record.name!r} {problem}. {REMEDY}")
        self._tokens.uses[key] = int(now)
        self._connected[request.protocol] = key, request.app[CONNECTIONS]
        return Caller(record.name, record.plain_role, record.tenant, record.expires, record.tenant_epoch, record.id)

    async def disconnect_invalid_clients_forever(self) -> None:
        """End the connections of invalid tokens, for as long as the node runs."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            for connection, (key, limits) in list(self._connected.items()):
                record = self._tokens.get(key)
                # An idle connection stays open: a proxy may be about to send the request of another client over it.
                if connection.transport is None or connection not in limits.busy:
                    del self._connected[connection]
                elif record is None or not record.is_valid(time.time()):
                    connection.transport.abort()


def explain_unknown_token(token: str) -> str:
    """Say why an access token has no record, and what to do."""
    if is_token_damaged(token):
        return f"the access token is damaged (its checksum is wrong): copy the whole token again. {REMEDY}"
    return f"the access token is not known here: it is for another mesh, or expired long ago. {REMEDY}"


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

"""What the bearer of an access token may do.

Each route names a role. A viewer reads, an operator also changes tasks, and an admin may do everything.
A tenant's token has its role only in that tenant. It can use a route only if the route names a scope.
"""

import asyncio
import time
from typing import Any

from aiohttp import web

from collect_node.schema.access import ROLES
from node.api.context import Caller, get_caller
from node.api.route import Route
from node.problems import Refused, refuse
from node.security.access_tokens import PREFIX, AccessTokens, is_damaged, verifier_of

EVERY = 0.25
"""Seconds between two checks for tokens that have become invalid."""


class TokenBearers:
    """Tracks clients with access tokens. Connections and streams end soon after a token expires or is revoked."""

    def __init__(self, tokens: AccessTokens) -> None:
        self._tokens = tokens
        self._connected: dict[Any, bytes] = {}

    def release(self, request: web.Request) -> None:
        """Forget the connection's previous token: a proxy sends the requests of several clients over one connection."""
        self._connected.pop(request.protocol, None)

    def caller(self, request: web.Request, text: str) -> Caller | None:
        """The owner of this token, or None if the text is not an access token. Raises Refused 401."""
        if not text.startswith(PREFIX):
            return None
        now, key = time.time(), verifier_of(text)
        record = self._tokens.get(key)
        if record is None or not record.good(now):
            raise self._refused(text)
        self._tokens.uses[key] = int(now)
        self._connected[request.protocol] = key
        return Caller(record.name, record.plain_role, record.tenant, record.expires)

    def _refused(self, text: str) -> Refused:
        record = self._tokens.get(verifier_of(text))
        if record is not None:
            why = f"{record.name!r} {'was revoked' if record.withdrawn else 'has expired'}"
        elif is_damaged(text):
            why = "is damaged (its checksum is wrong): copy the whole token again"
        else:
            why = "is not known here: it is for another mesh, or expired long ago"
        return refuse(401, "unauthorized", f"the access token {why}. {REMEDY}")

    async def follow(self) -> None:
        """End the connections of invalid tokens, for as long as the node runs."""
        while True:
            await asyncio.sleep(EVERY)
            for connection, key in list(self._connected.items()):
                record = self._tokens.get(key)
                if connection.transport is None:
                    del self._connected[connection]
                elif record is None or not record.good(time.time()):
                    connection.transport.abort()


REMEDY = "An admin makes another with `collect access create NAME`. After `collect login`, sign in again"


def require_role(caller: Caller, route: Route) -> None:
    """Raises Refused 403."""
    needed = route.role or ROLES[-1]
    if caller.role not in ROLES[ROLES.index(needed) :]:
        raise refuse(
            403,
            "role",
            f"this needs the role {needed}, but the access token {caller.name!r} has the role {caller.role}: "
            f"ask an admin for another with `collect access create NAME --role {needed}`",
        )


def require_scope(request: web.Request, route: Route) -> None:
    """Raises Refused 403 if a tenant's token asks for the whole mesh, or names another tenant."""
    own = get_caller(request).tenant
    if own is None:
        return
    if route.scope == "mesh":
        raise _outside(own, "the whole mesh")
    # As in a task file, the tenant `default` stands for the tenant of the token.
    asked = (name for name in request.query.getall("tenant", ()) if name != "default")
    for named in (request.match_info.get("tenant"), *asked):
        if named and named != own:
            raise _outside(own, f"the tenant {named[:64]!r}")


def _outside(own: str, wanted: str) -> Refused:
    detail = f"this concerns {wanted}, but your token is for the tenant {own!r}: ask an admin of the mesh"
    return refuse(403, "tenant", detail)

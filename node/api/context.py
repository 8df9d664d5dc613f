"""What the server knows about itself and about the sender of a request."""

import asyncio
import dataclasses
import random
import re
from typing import Any, NamedTuple

from aiohttp import web


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ApiContext:
    """What all routes know about their server. `closing`: set when the server stops, so that streams end."""

    node_id: str
    closing: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class Caller(NamedTuple):
    """The sender of a request: its token's name, role and tenant. A token without a tenant acts in all tenants."""

    name: str
    role: str
    tenant: str | None = None
    expires: int = 0
    """Unix seconds; 0: never."""
    tenant_epoch: int = 0
    """The epoch of the tenant when the token was made."""
    token_id: str = ""
    """The id of the access token. The API token has none."""


ANONYMOUS = Caller("", "")
"""The sender of a request without a valid token. Only open routes answer such a request."""

CONTEXT = web.AppKey("context", ApiContext)
_REQUEST_ID = web.RequestKey("request_id", str)
_VALID_REQUEST_ID = re.compile(r"[A-Za-z0-9._-]{1,128}")
RECEIVED_AT = web.RequestKey("received_at", float)
"""When the headers had arrived, by `time.perf_counter`."""
CALLER = web.RequestKey("caller", Caller)
VERIFIER = web.RequestKey("verifier", bytes)
"""The hash of the caller's token."""
CHANGE = web.RequestKey("change", tuple[Any, Any])


def get_caller(request: web.Request) -> Caller:
    """Return the sender of the request, or ANONYMOUS."""
    caller: Caller = request.get(CALLER, ANONYMOUS)
    return caller


def get_request_id(request: web.Request) -> str:
    """Return the id that the client gave the request in X-Request-Id, or else a random one that stays the same."""
    given = request.headers.get("X-Request-Id")
    if given and _VALID_REQUEST_ID.fullmatch(given):
        return given
    request_id: str = request.setdefault(_REQUEST_ID, f"{random.getrandbits(128):032x}")
    return request_id


def record_change(request: web.Request, before: Any, after: Any) -> None:
    """Tell the audit log what the request has changed. Give tables or structs without secrets, or None for nothing."""
    request[CHANGE] = before, after

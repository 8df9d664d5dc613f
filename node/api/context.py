"""What the server knows about itself and about the sender of a request."""

import asyncio
import dataclasses
from typing import Any, NamedTuple

from aiohttp import web


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """`closing`: set when the server stops, so that streams end."""

    node_id: str
    closing: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class Caller(NamedTuple):
    """The sender of a request: its token's name, role and tenant. A token without a tenant acts in all tenants."""

    name: str
    role: str
    tenant: str | None = None
    expires: int = 0
    """Unix seconds; 0: never."""


ANONYMOUS = Caller("", "")
"""The sender of a request without a valid token. Only open routes answer such a request."""

CONTEXT = web.AppKey("context", Context)
REQUEST_ID = web.RequestKey("request_id", str)
CALLER = web.RequestKey("caller", Caller)
CHANGE = web.RequestKey("change", tuple[Any, Any])


def get_caller(request: web.Request) -> Caller:
    """Return the sender of the request, or ANONYMOUS."""
    caller: Caller = request.get(CALLER, ANONYMOUS)
    return caller


def record_change(request: web.Request, before: Any, after: Any) -> None:
    """Tell the audit log what the request has changed. Give tables or structs without secrets, or None for nothing."""
    request[CHANGE] = before, after

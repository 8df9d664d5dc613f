"""Describes one API operation: how it is reached and documented. Also holds the context available to handlers."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, cast

from aiohttp import web
from msgspec import Meta

from collect_node.schema.access import Role

T = TypeVar("T")

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

JSON = "application/json"
NDJSON = "application/x-ndjson"
TOML = "application/toml"
EVENTS = "text/event-stream"
BYTES = "application/octet-stream"
PROBLEM = "application/problem+json"


@dataclasses.dataclass(frozen=True, slots=True)
class Parameter:
    """A query parameter, a header, or a part of the path. `shape`: its type, for the schema."""

    name: str
    about: str
    shape: Any = str
    where: str = "query"
    required: bool = False


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Route:
    """`path`: aiohttp's form. `body`: the type of the request body, or None. `media`: its media types.
    `answers`: status -> type of the answer. `answer_media`: the media types of the answers.
    `problems`: the statuses of its own refusals. The OpenAPI document adds those common to all operations.
    `role`: the lowest role allowed. A route without one is for admins only, and fails a test.
    `scope`: what a tenant's token gets. "mesh": a refusal. "tenant": its own part, because the handler filters by
    `tenant_of(request)`. "shared": the same as everyone, because the answer reveals nothing about any tenant.
    """

    method: str
    path: str
    handler: Handler
    name: str
    about: str
    tag: str
    parameters: tuple[Parameter, ...] = ()
    body: Any = None
    body_required: bool = True
    media: tuple[str, ...] = (JSON,)
    answers: dict[int, Any]
    answer_media: tuple[str, ...] = (JSON,)
    problems: tuple[int, ...] = ()
    role: Role | None = None
    scope: Literal["mesh", "tenant", "shared"] = "mesh"
    open: bool = False


TENANT = Parameter("tenant", "The tenant of a task that is given by its name.")
IF_MATCH = Parameter(
    "If-Match",
    "The revision (ETag) that you expect. If the current one differs, the change is refused.",
    Annotated[str, Meta(pattern=r'^(\*|(W/)?"[0-9]{1,19}")$')],
    "header",
)
KEY = Parameter(
    "Idempotency-Key",
    "Identifies this request, so that repeating it through any node has no further effect. Reusing the key for "
    "another request is refused (409). If two nodes accept different requests with one key at the same moment, one "
    "wins, and the task's `warnings` report the other.",
    Annotated[str, Meta(pattern=r"^[!-~]{1,128}$")],
    "header",
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """`parts`: type -> the object that provides it. `closing`: set when the server stops, so that streams end."""

    node_id: str
    version: str
    routes: tuple[Route, ...]
    parts: Mapping[type, object]
    closing: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


CONTEXT = web.AppKey("context", Context)
REQUEST_ID = web.RequestKey("request_id", str)
ROUTES = web.AppKey("routes", dict[web.AbstractRoute, Route])


class Caller(NamedTuple):
    """The sender of a request: its token's name, role and tenant. A token without a tenant acts in all tenants."""

    name: str
    role: str
    tenant: str | None = None
    expires: int = 0
    """Unix seconds; 0: never."""


CALLER = web.RequestKey("caller", Caller)
"""Missing in a request without a valid token. Only open routes are answered then."""


CHANGE = web.RequestKey("change", tuple[Any, Any])


def record_change(request: web.Request, before: Any, after: Any) -> None:
    """Tell the audit log what the request has changed. Give tables or structs without secrets, or None for nothing."""
    request[CHANGE] = before, after


def own_tenant(request: web.Request) -> str | None:
    """The tenant of the token; None for a token for the whole mesh."""
    caller = request.get(CALLER)
    return None if caller is None else caller.tenant


def route_of(request: web.Request) -> Route | None:
    """The request's route, or None if no route matches its path and method."""
    return request.app[ROUTES].get(request.match_info.route)


def part(request: web.Request, kind: type[T]) -> T:
    """The object of this type that a service offers to handlers."""
    return cast("T", request.app[CONTEXT].parts[kind])

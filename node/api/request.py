"""Reads the body of a request, and declares the parameters that many routes share, such as `TenantFilter`."""

import asyncio
import uuid
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node.schema.spec import Limits, Name, Retry, Seconds
from node.api.connections import CONNECTIONS, FREE_BODY_BYTES
from node.api.context import Caller
from node.api.response import TOML
from node.api.signature import From, Param
from node.base.problems import build_parameter_error, build_refusal, build_validation_error
from node.spec.check import convert_fields, parse_json
from node.spec.model import RequestBody
from node.spec.problems import SpecProblems, find_closest_word
from node.spec.toml import parse_toml
from node.spec.units import parse_amounts
from plugins.shared.tables.names import check_patterns

S = TypeVar("S", bound=msgspec.Struct)

BODY_TIMEOUT = 30.0
"""Seconds allowed for a body to arrive, so that a slow sender cannot hold resources for long."""
MAX_LIMIT = 1000
"""Maximum items on one page."""
_OTHER_TASK_FORMATS = f"send a task file with Content-Type: {TOML}, and one task on each line to /v1/tasks/bulk"


async def read_body(request: web.Request) -> bytes:
    """Read the whole body, within the application's size limit."""
    if request.content.is_eof() and request.content.total_bytes <= FREE_BODY_BYTES:
        return request.content.read_nowait()  # it arrived with the headers
    body = bytearray()
    try:
        with request.app[CONNECTIONS].track_body() as reservation:
            async with asyncio.timeout(BODY_TIMEOUT):
                async for chunk in request.content.iter_any():
                    body += chunk
                    if len(body) > request.client_max_size:
                        raise web.HTTPRequestEntityTooLarge(max_size=request.client_max_size, actual_size=len(body))
                    reservation.grow_to(len(body))
            return bytes(body)
    except TimeoutError:
        raise build_refusal(408, "slow-body", f"the body did not arrive within {BODY_TIMEOUT:g} s") from None


def decode_json(body: bytes) -> Any:
    """Decode a body. Raises Refused 400."""
    try:
        return parse_json(body)
    except ValueError as error:
        raise build_refusal(400, "malformed", f"the body is {error}") from None


def decode_task(request: web.Request, body: bytes) -> Any:
    """Decode a task from the body: TOML if the content type says so, otherwise JSON."""
    is_toml = request.content_type == TOML
    try:
        return parse_toml(body) if is_toml else parse_json(body)
    except ValueError as error:
        remedy = "" if is_toml else f"; {_OTHER_TASK_FORMATS}"
        raise build_refusal(400, "malformed", f"the body is {error}{remedy}") from None


async def read_typed_body(request: web.Request, shape: type[S]) -> tuple[S, dict[str, Any]]:
    """Return the body both as `shape` and as sent. A missing body is an empty table. Every error is reported."""
    body = await read_body(request)
    table = decode_json(body) if body else {}
    problems = SpecProblems()
    converted = convert_fields(shape, parse_amounts(table, problems), "", problems)
    if converted is None or problems.items:
        raise build_validation_error(problems.items, "the request")
    return converted, table


def extract_given_fields(section: msgspec.Struct, table: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that the sender gave, including defaults and nulls, with their values from `section`."""
    values: dict[str, Any] = {}
    for field in msgspec.structs.fields(section):
        if field.encode_name in table:
            value = getattr(section, field.name)
            inner = table[field.encode_name]
            values[field.name] = extract_given_fields(value, inner) if isinstance(value, msgspec.Struct) else value
    return values


def check_parameters(request: web.Request, *known: str) -> None:
    """Refuse parameters that the operation does not have: a misspelt filter must not match everything."""
    for name in request.query:
        if name not in known:
            guess = find_closest_word(name, known)
            hint = f"; did you mean {guess!r}?" if guess else ""
            raise build_parameter_error(name, f"unknown parameter{hint}", allowed=sorted(known))


_REVISION = Param(
    "The revision (ETag) that you expect. If the current one differs, the change is refused.",
    name="If-Match",
    where="header",
    shape=Annotated[str, Meta(pattern=r'^(\*|(W/)?"[0-9]{1,19}")$')],
)
_IDEMPOTENCY_KEY = Param(
    "Identifies this request, so that repeating it through any node has no further effect. Reusing the key for "
    "another request is refused (409). If two nodes accept different requests with one key at the same moment, one "
    "wins, and the task's `warnings` report the other.",
    name="Idempotency-Key",
    where="header",
    error="must be 1 to 128 visible ASCII characters",
)

GivenKey = Annotated[str | None, Meta(pattern=r"^[!-~]{1,128}$"), _IDEMPOTENCY_KEY]
"""The Idempotency-Key that the client sent. Give the argument the default None."""
Confirmed = Annotated[
    bool,
    Param("Accept that data is destroyed. Without it, the answer is 428 and lists the `losses`.", "yes"),
]
"""For a route with `destroys=True`: pass it to `require_confirmation`. Give the argument the default False."""
NameParam = Annotated[Name, Param(error="is 1 to 63 of a-z, 0-9 and -")]
"""A parameter that holds the name of a tenant, or a name of the same form."""
FilterText = Annotated[str | None, Param(shape=Annotated[str, Meta(min_length=1)])]
"""A filter that is either left out or has a value."""
PageSize = Annotated[int, Meta(ge=1, le=MAX_LIMIT), Param("The maximum number of items in the answer.")]
PathId = Annotated[str, Param(name="id")]
"""The variable `{id}` of the path, for an argument with a better name."""


def _parse_revision(etag: Annotated[str, _REVISION] = "*") -> int | None:
    text = etag.strip().removeprefix("W/").strip('"')
    if text == "*":
        return None
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise build_parameter_error("If-Match", "must be the ETag of an earlier answer", value=text[:64])
    return int(text)


def _ensure_idempotency_key(key: GivenKey = None) -> str:
    return key or uuid.uuid4().hex


def _select_tenant(caller: Caller, tenant: FilterText = None) -> str | None:
    """Select the tenant that the request is limited to.

    Args:
        tenant: Limit the request to this tenant. A tenant's token is always limited to its own tenant.

    """
    return caller.tenant or tenant


def _select_owner(caller: Caller, tenant: NameParam = "default") -> str:
    """Select the tenant that owns what the path names.

    Args:
        tenant: The tenant that owns it. Each tenant has its own names.

    """
    return caller.tenant or tenant


IfMatch = Annotated[int | None, From(_parse_revision)]
"""The revision in If-Match; None if the header is absent or "*"."""
IdempotencyKey = Annotated[str, From(_ensure_idempotency_key)]
"""The request's Idempotency-Key, or a new one if the client sent none."""
TenantFilter = Annotated[str | None, From(_select_tenant)]
"""The tenant of the token, or else the parameter `tenant`. None: all tenants."""
OwningTenant = Annotated[str, From(_select_owner)]
"""The tenant of the token, or else the parameter `tenant`, or else "default"."""


class PriorityBody(RequestBody):
    """The new priority of the tasks. Higher ones run first."""

    priority: Annotated[int, Meta(ge=0, le=9)]


class PatchBody(RequestBody):
    """The keys that can change while a task runs. An absent key keeps its value."""

    priority: Annotated[int, Meta(ge=0, le=9)] | None = None
    limits: Limits | None = None
    retry: Retry | None = None


TargetId = Annotated[str, Meta(min_length=1, max_length=255)]


class RunBody(RequestBody):
    """What to do if a sink and the mesh disagree about earlier runs. `full_refresh`: collect everything again, and
    replace the records in the sinks. `accept_sink`: continue with the sinks as they are. `streams`: limit the full
    refresh to the streams with these names or patterns. `queue`: if a run is in progress, start this one after it;
    a full refresh cannot be queued. `accept_new`: copy the new tables and columns that the task has held back.
    `reload`: read all rows again and update them by key, which keeps the others.
    `targets`: collect only the targets with these ids; a full refresh then replaces only their rows.
    `due`: for a task that uses `{due}`, run a past day such as `2027-01-02`, a time, or each time of the schedule in a
    period such as `2026-12-01..2026-12-31`. These runs are always queued.
    """

    full_refresh: bool = False
    accept_sink: bool = False
    accept_new: bool = False
    streams: list[Annotated[str, msgspec.Meta(min_length=1, max_length=256)]] = []
    queue: bool = False
    reload: bool = False
    targets: Annotated[list[TargetId], Meta(max_length=1000)] = []
    due: Annotated[str, Meta(min_length=1, max_length=100)] | None = None

    def __post_init__(self) -> None:
        check_patterns(self.streams)


class RetryBody(RequestBody):
    """How to retry. `letters`: dead letters to replay, each with its `id` and either a whole `record`, that record
    as text in `json`, or the fields to `set` in its stored record. `codes`, `ids`: select among the listed dead
    letters. `dead_letters`: replay all of them. With none of these, the failed part of the last run is retried.
    """

    strategy: Literal["fixed", "linear", "exponential"] | None = None
    attempts: Annotated[int, Meta(ge=1, le=1000)] | None = None
    delay: Seconds | None = None
    max_delay: Seconds | None = None
    letters: list[dict[str, Any]] | None = None
    codes: list[str] | None = None
    ids: list[str] | None = None
    dead_letters: bool = False


class Nothing(RequestBody):
    """An empty body."""

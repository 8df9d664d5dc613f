"""/v1/locks: named locks with a fencing token."""

import re
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node.schema.cluster import Lock
from collect_node.schema.spec import Name
from collect_node.schema.tasks import ProblemItem
from node.api.request import check_parameters, idempotency_key, parameter_int, read_table
from node.api.response import json_answer
from node.api.route import KEY, Parameter, Route, own_tenant, part
from node.problems import bad_parameter, invalid
from node.runtime.locks import Locks
from node.spec.model import Section

MAX_TOKEN = (1 << 63) - 1
SHORTEST, LONGEST = 1.0, 3600.0
"""Seconds; a shorter lock would be lost to one slow disk, a longer one outlives its holder for too long."""


_NAME = re.compile(r"[A-Za-z0-9._-]{1,128}")
Ttl = Annotated[
    float,
    Meta(
        description='Seconds, or text such as "30s" or "10m".',
        extra_json_schema={"minimum": SHORTEST, "maximum": LONGEST},
    ),
]


class LockBody(Section):
    """`ttl`: how long to hold the lock. `holder`: the name others see. `token`: the current token, to renew it."""

    ttl: Ttl = 30.0
    holder: Annotated[str, Meta(max_length=128)] = ""
    token: Annotated[int, Meta(ge=1, le=MAX_TOKEN)] | None = None


async def put(request: web.Request) -> web.Response:
    """Without `token`, take the lock: 200 with its token, or 409 with the holder. With `token`, renew it: 409 if it is
    no longer held under that token. Without a majority of the slot's replicas, the answer is 503. The protected
    resource must reject tokens below the largest it has seen, because a frozen holder may write after losing the lock.
    """
    check_parameters(request, "tenant")
    body, _ = await read_table(request, LockBody)
    key = idempotency_key(request)
    locks, tenant, name, ttl = part(request, Locks), _tenant(request), _name(request), _ttl(body)
    if body.token is None:
        lock = await locks.acquire(tenant, name, holder=body.holder, ttl=ttl, key=key)
    else:
        lock = await locks.renew(tenant, name, token=body.token, holder=body.holder, ttl=ttl)
    return json_answer(lock, headers={"Idempotency-Key": key})


async def get(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    return json_answer(await part(request, Locks).read(_tenant(request), _name(request)))


async def delete(request: web.Request) -> web.Response:
    """Free the lock before it expires. `token` identifies the holder."""
    check_parameters(request, "tenant", "token")
    token = parameter_int(request, "token", low=1, high=MAX_TOKEN)
    if token is None:
        raise bad_parameter("token", "is needed: the token under which the lock is held")
    return json_answer(await part(request, Locks).release(_tenant(request), _name(request), token=token))


def _name(request: web.Request) -> str:
    name = request.match_info["name"]
    if not _NAME.fullmatch(name):
        raise bad_parameter(
            "name", "of a lock is 1 to 128 of A-Z, a-z, 0-9, '.', '_' and '-'", value=name[:64]
        )
    return name


def _tenant(request: web.Request) -> str:
    tenant = own_tenant(request) or request.query.get("tenant", "default")
    try:
        return msgspec.convert(tenant, Name)
    except msgspec.ValidationError:
        raise bad_parameter("tenant", "is 1 to 63 of a-z, 0-9 and -", value=tenant[:64]) from None


def _ttl(body: LockBody) -> float:
    if not SHORTEST <= body.ttl <= LONGEST:
        item = ProblemItem(
            pointer="/ttl",
            message="is not between 1s and 1h",
            value=body.ttl,
            allowed=["1s", "1h"],
            remedy="renew the lock to hold it longer",
        )
        raise invalid([item], "the lock")
    return body.ttl


_PATH = "/v1/locks/{name}"
_TENANT = Parameter("tenant", "Whose lock it is; tenants do not see each other's.", Name)
_LOCK = Parameter(
    "name", "The name of the lock.", Annotated[str, Meta(pattern=f"^{_NAME.pattern}$")], "path", True
)
_TOKEN = Parameter(
    "token", "The token of the held lock.", Annotated[int, Meta(ge=1, le=MAX_TOKEN)], required=True
)

ROUTES = (
    Route(
        method="PUT", path=_PATH, handler=put, name="hold_lock", about="Take a named lock, or renew it.", tag="locks",
        role="operator", scope="tenant", parameters=(_LOCK, _TENANT, KEY), body=LockBody, body_required=False,
        answers={200: Lock}, problems=(409, 422, 503),
    ),
    Route(
        method="GET", path=_PATH, handler=get, name="read_lock", about="Who has a named lock.", tag="locks",
        role="viewer", scope="tenant", parameters=(_LOCK, _TENANT), answers={200: Lock}, problems=(503,),
    ),
    Route(
        method="DELETE", path=_PATH, handler=delete, name="free_lock", about="Free a named lock.", tag="locks",
        role="operator", scope="tenant", parameters=(_LOCK, _TENANT, _TOKEN), answers={200: Lock},
        problems=(409, 503),
    ),
)  # fmt: skip

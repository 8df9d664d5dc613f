"""/v1/locks: named locks with a fencing token.

Only the routes are here. Plugins hold locks too, so the locks themselves are in `node.runtime.locks`.
"""

from typing import Annotated

from msgspec import Meta

from collect_node.schema.cluster import Lock
from collect_node.schema.tasks import ProblemItem
from node.api.request import IdempotencyKey, OwningTenant
from node.api.response import Reply
from node.api.route import delete, get, put
from node.api.signature import Param
from node.base.problems import build_validation_error
from node.service import Service
from node.spec.model import RequestBody

MIN_TTL = 1.0
MAX_TTL = 3600.0
"""Seconds. A shorter lock would be lost to one slow disk, and a longer one outlives its holder for too long."""

FencingToken = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
LockName = Annotated[
    str,
    Meta(pattern=r"^[A-Za-z0-9._-]{1,128}$"),
    Param("The name of the lock.", error="of a lock is 1 to 128 of A-Z, a-z, 0-9, '.', '_' and '-'"),
]
Ttl = Annotated[
    float,
    Meta(
        description='Seconds, or text such as "30s" or "10m".',
        extra_json_schema={"minimum": MIN_TTL, "maximum": MAX_TTL},
    ),
]


class LockBody(RequestBody):
    """A request to take or renew a lock.

    `ttl`: how long to hold the lock. `holder`: the name others see. `token`: the current token, to renew it.
    """

    ttl: Ttl = 30.0
    holder: Annotated[str, Meta(max_length=128)] = ""
    token: FencingToken | None = None


class LockService(Service):
    tag = "locks"

    @put("/v1/locks/{name}", role="operator", scope="tenant", problems=(409, 503), destroys=False)
    async def hold_lock(self, name: LockName, tenant: OwningTenant, key: IdempotencyKey, body: LockBody) -> Reply[Lock]:
        """Take a named lock, or renew it.

        Without `token`, take the lock: 200 with its token, or 409 with the holder. With `token`, renew it: 409 if it is
        no longer held under that token. Without a majority of the slot's replicas, the answer is 503. The protected
        resource must reject tokens below the largest it has seen, because a frozen holder may write after losing the
        lock.
        """
        if not MIN_TTL <= body.ttl <= MAX_TTL:
            item = ProblemItem(
                pointer="/ttl",
                message="is not between 1s and 1h",
                value=body.ttl,
                allowed=["1s", "1h"],
                remedy="renew the lock to hold it longer",
            )
            raise build_validation_error([item], "the lock")
        locks = self.host.locks
        if body.token is None:
            lock = await locks.acquire(tenant, name, holder=body.holder, ttl=body.ttl, key=key)
        else:
            lock = await locks.renew(tenant, name, token=body.token, holder=body.holder, ttl=body.ttl)
        return Reply(lock, {"Idempotency-Key": key})

    @get("/v1/locks/{name}", role="viewer", scope="tenant", problems=(503,))
    async def read_lock(self, name: LockName, tenant: OwningTenant) -> Lock:
        """Get the current holder of a named lock."""
        return await self.host.locks.read(tenant, name)

    @delete("/v1/locks/{name}", role="operator", scope="tenant", problems=(409, 503), destroys=False)
    async def free_lock(self, name: LockName, tenant: OwningTenant, token: FencingToken) -> Lock:
        """Release a named lock before it expires.

        Args:
            token: The token under which the lock is held.

        """
        return await self.host.locks.release(tenant, name, token=token)

"""Gives clients of the API the concurrency permits and rate tokens that tasks use.

A client does not renew its permit each second, as a shard does. All nodes do that for it until the permit expires. So
the permit survives the death of any node.
"""

import asyncio
import contextlib
from typing import Annotated

import msgspec

from collect_node.plugin import Retryable
from collect_node.schema.cluster import Allocation
from node.api.request import NameParam, OwningTenant
from node.api.route import delete, put
from node.api.signature import From
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.problems import Refused, build_not_found, build_refusal
from node.execution.host.plugin_calls import ReadKeyLimits, RequestPermit
from node.execution.host.plugin_context import Unlimited
from node.execution.host.shared_rate import KeyClient, SharedRate, explain_missing_limit, qualify_rate_key
from node.service import ServiceHost
from node.services.resources.permits import CLIENT_PREFIX, SharedPermits
from node.spec.model import RequestBody

MAX_WAIT = 3.0
"""Seconds for which a request waits. Its client must not time out meanwhile."""


class RecordPermit(Call[None], name="permit.record"):
    """The node of a client -> all nodes: renew this permit for `ttl` seconds."""

    key: str
    holder: str
    ttl: float


class AllocationBody(RequestBody):
    """A request for a permit.

    `ttl`: how long to hold the permit. Seconds, or text such as "10m".
    """

    ttl: Annotated[float, msgspec.Meta(ge=1, le=86_400)] = 60.0


def _identify_permit(key: NameParam, holder: NameParam, tenant: OwningTenant) -> Allocation:
    """Identify the permit that the path names. Each tenant has its own keys.

    Args:
        key: The `rate_key` of the external system.
        holder: Your name for the permit.

    """
    return Allocation(key=qualify_rate_key(tenant, key), holder=holder, expires_in=0)


NamedPermit = Annotated[Allocation, From(_identify_permit)]
_PATH = "/v1/resources/{key}/permits/{holder}"


class Allocations:
    tag = "resources"

    def __init__(self, host: ServiceHost, permits: SharedPermits) -> None:
        self._host = host
        self._permits = permits
        self._until: dict[tuple[str, str], float] = {}
        """(key, holder) -> when the permit expires."""

    @put(_PATH, role="operator", scope="tenant", problems=(404, 409, 503), destroys=False, long_poll=True)
    async def allocate_permit(self, permit: NamedPermit, body: AllocationBody) -> Allocation:
        """Take a permit of an external system, or renew it.

        Waits up to three seconds for a permit of `concurrency.KEY` and a turn of `rates.KEY`, then answers 409. If you
        ask again within three seconds, you keep your place in the queue. If you hold the permit already, it is renewed.
        """
        key = permit.key
        limited, rated = await self._require_limits(key)
        renews = limited and self._until.get((key, permit.holder), 0) > read_boottime()
        shared = SharedRate(KeyClient(self._host.rpc.call_local, key), Unlimited())
        try:
            async with asyncio.timeout(MAX_WAIT):
                if limited:
                    await shared.wait_for_permit(CLIENT_PREFIX + permit.holder)
                if rated and not renews:
                    await shared.take()
        except TimeoutError:
            detail = f"{key} is at its limit; ask again, or see its use with `collect resources`"
            raise shared.refusal or build_refusal(409, "busy", detail, retry_after=1.0) from None
        except Retryable as closed:
            raise build_refusal(409, "busy", str(closed), retry_after=closed.after) from None
        if not limited:
            return permit
        await self._host.ask_live_nodes(RecordPermit(key, permit.holder, body.ttl))
        return msgspec.structs.replace(permit, expires_in=body.ttl)

    @delete(_PATH, role="operator", scope="tenant", problems=(404,), destroys=False)
    async def release_permit(self, permit: NamedPermit) -> Allocation:
        """Give a permit back, or give up a place in the queue."""
        await self._require_limits(permit.key)
        await self._host.ask_live_nodes(RecordPermit(permit.key, permit.holder, 0))
        await self._notify_coordinator(permit.key, permit.holder, "release")
        return permit

    @handles
    async def _record_permit(self, call: RecordPermit) -> None:
        self._until[call.key, call.holder] = read_boottime() + call.ttl

    async def renew_all_permits(self) -> None:
        self._until = {names: until for names, until in self._until.items() if until > read_boottime()}
        await asyncio.gather(*(self._notify_coordinator(*names, "renew") for names in self._until))

    async def _require_limits(self, key: str) -> tuple[bool, bool]:
        if not any(limits := await self._permits.read_limits(ReadKeyLimits(key))):
            raise build_not_found(explain_missing_limit(key))
        return limits

    async def _notify_coordinator(self, key: str, holder: str, action: str) -> None:
        with contextlib.suppress(Refused):  # renewals are repeated, and permits expire anyway
            await self._permits.request_permit(RequestPermit(key, CLIENT_PREFIX + holder, action))

"""Named locks of users and plugins. Each request asks the voters of the lock's slot; any node can ask."""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from collect_node.schema.cluster import Lock
from collect_node.schema.tasks import ProblemItem
from gossip.identity import NodeId
from node.base.calls import handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused, build_refusal
from node.core.machine import Core
from node.core.protocol.leases import LOCK_PREFIX, LeaseToken
from node.core.quorum.quorum import ALONE_REMEDY
from node.core.quorum.request import LeaseResult
from node.execution.host.plugin_calls import AcquireLock, ReleaseLock, RenewLock
from node.runtime.driver import CoreDriver
from node.spec.tenant_grants import qualify_tenant
from sharding.slots import DEFAULT_REGION, digest_to_slot, hash_name, make_slot

EMPTY_TOKEN: LeaseToken = (0, "", 0)


def describe_lock_holder(holder: str) -> ProblemItem:
    return ProblemItem(pointer="", message="held", value=holder, remedy="try again when it is free")


def find_lock_holder(refused: Refused) -> str:
    """Return the holder that a refusal names with `describe_lock_holder`, or ""."""
    return next((str(item.value) for item in refused.problem.errors if item.message == "held"), "")


class Locks:
    """The fencing token of a lock is the epoch of its lease: a number that grows for ever."""

    def __init__(self, core: Core, driver: CoreDriver, get_tenant_epoch: Callable[[str], int] = lambda _: 0) -> None:
        self._core = core
        self._driver = driver
        self._get_tenant_epoch = get_tenant_epoch

    async def acquire(
        self, tenant: str, name: str, *, holder: str, ttl: float, key: str, region: str = DEFAULT_REGION
    ) -> Lock:
        """Take the lock. Repeating a request with the same `key` succeeds again, perhaps with a larger token.

        `region`: the region whose nodes vote. It must be the same in all requests for a lock, and the other operations
        know only the default. Raises Refused 409 while another holder has the lock, and 503 without a majority.
        """
        return await self._hold_lease("take", tenant, name, (0, key, 0), ttl=ttl, holder=holder, region=region)

    async def renew(self, tenant: str, name: str, *, token: int, holder: str, ttl: float) -> Lock:
        """Hold the lock for `ttl` seconds from now. Raises Refused 409 if it is no longer held under this token."""
        lease_token, current_holder = await self._resolve_token(tenant, name, token)
        return await self._hold_lease("renew", tenant, name, lease_token, ttl=ttl, holder=holder or current_holder)

    async def release(self, tenant: str, name: str, *, token: int) -> Lock:
        """Release the lock. Raises Refused 409 if it is not held under this token."""
        lease_token, _ = await self._resolve_token(tenant, name, token)
        await self._require_majority("release", tenant, name, lease_token)
        return Lock(name=name, tenant=tenant, held=False, token=token)

    async def read(self, tenant: str, name: str) -> Lock:
        result = await self._require_majority("read", tenant, name, EMPTY_TOKEN)
        if result.grant is None:
            return Lock(name=name, tenant=tenant, held=False)
        left = round(result.left, 3)
        return Lock(name=name, tenant=tenant, held=True, holder=result.note, token=result.grant[0], expires_in=left)

    @handles
    async def answer_plugin(self, call: AcquireLock | RenewLock | ReleaseLock) -> Lock:
        """Carry out a lock operation for a plugin, which may run in a worker process."""
        if isinstance(call, AcquireLock):
            return await self.acquire(call.tenant, call.name, holder=call.holder, ttl=call.ttl, key=call.key)
        if isinstance(call, RenewLock):
            return await self.renew(call.tenant, call.name, token=call.token, holder=call.holder, ttl=call.ttl)
        return await self.release(call.tenant, call.name, token=call.token)

    async def _resolve_token(self, tenant: str, name: str, token: int) -> tuple[LeaseToken, str]:
        """Return the full lease token for this epoch, and its holder."""
        result = await self._require_majority("read", tenant, name, EMPTY_TOKEN)
        if result.grant is None or result.grant[0] != token:
            now = f"{result.note or 'another'} holds it under token {result.grant[0]}" if result.grant else "it is free"
            raise build_refusal(
                409, "lock-lost", f"lock {name} is not held under token {token} any more: {now}; stop what relied on it"
            )
        return result.grant, result.note

    async def _require_majority(self, kind: str, tenant: str, name: str, token: LeaseToken) -> LeaseResult:
        result = await self._request_vote(kind, tenant, name, token)
        if not result.won:
            raise self._build_no_majority_error(result)
        return result

    async def _request_vote(
        self,
        kind: str,
        tenant: str,
        name: str,
        token: LeaseToken,
        *,
        ttl: float = 0.0,
        holder: str = "",
        region: str = DEFAULT_REGION,
    ) -> LeaseResult:
        future: asyncio.Future[LeaseResult] = asyncio.get_running_loop().create_future()
        slot = make_slot(region, digest_to_slot(hash_name(tenant, name), self._core.config.slots))

        def on_result(result: LeaseResult) -> None:
            if not future.done():
                future.set_result(result)

        self._core.propose_lease(
            kind,
            f"{LOCK_PREFIX}{qualify_tenant(tenant, self._get_tenant_epoch(tenant))}/{name}",
            slot,
            token,
            on_result,
            ttl=ttl,
            note=holder,
            now=read_boottime(),
            wall_ms=read_wall_ms(),
        )
        self._driver.flush_soon()
        return await future

    async def _hold_lease(
        self,
        kind: str,
        tenant: str,
        name: str,
        token: LeaseToken,
        *,
        ttl: float,
        holder: str,
        region: str = DEFAULT_REGION,
    ) -> Lock:
        """Take or renew the lease of a lock. Raises Refused 409, 503."""
        result = await self._request_vote(kind, tenant, name, token, ttl=ttl, holder=holder, region=region)
        left = result.until - read_boottime()
        if result.won and left > 0:
            return Lock(
                name=name, tenant=tenant, held=True, holder=holder, token=result.token[0], expires_in=round(left, 3)
            )
        if result.grant is None or result.left <= 0:
            raise self._build_no_majority_error(result)

        other = result.note or "another holder"
        detail = f"lock {name} is held by {other}, for at most {result.left:.1f} s if it is not renewed"
        item = describe_lock_holder(other)
        raise build_refusal(409, "locked", detail, errors=[item], retry_after=max(1.0, min(result.left, 5.0)))

    def _build_no_majority_error(self, result: LeaseResult) -> Refused:
        """Build the error for a request that no majority of the voters answered, or that this node cannot make yet."""
        unreachable = self._core.ownership.regions.unreachable
        if not result.ready and unreachable:
            detail = f"this node has not heard from a node that votes on locks yet; {_describe_regions(unreachable)}"
        elif self._core.leases.waits_alone:
            detail = f"this node is alone, and waits for other nodes before it grants locks; {ALONE_REMEDY}"
        elif not result.ready:
            detail = "this node has not heard from a node that votes on locks yet; `collect cluster` shows the nodes"
        else:
            detail = f"a lock needs a majority of the replicas of its slot; {self._describe_silence(result.silent)}"
        return build_refusal(503, "no-majority", detail, retry_after=1.0)

    def _describe_silence(self, silent: Sequence[NodeId]) -> str:
        """Say which voters did not answer, and what an operator can do."""
        if not silent:
            return "others asked at the same time"

        ownership = self._core.ownership
        names = {node: ownership.members[node].meta.name if node in ownership.members else node for node in silent}
        regions = self._core.map_node_regions()
        unreachable = ownership.regions.unreachable.intersection(regions[node] for node in silent if node in regions)

        parts = [f"no answer from {', '.join(names.values())}"]
        if unreachable:
            parts.append(_describe_regions(unreachable))
        for node, name in names.items():
            # The nodes of an unreachable region may still run. Forgetting them would give a lock to both sides.
            if node not in self._core.leases.live and regions.get(node) not in unreachable:
                parts.append(f"if {name} will not return: `collect cluster drain {node} --forget`")
        return "; ".join(parts)


def _describe_regions(unreachable: Iterable[str]) -> str:
    return "; ".join(f"region {region} cannot be reached, and is down or cut off" for region in sorted(unreachable))

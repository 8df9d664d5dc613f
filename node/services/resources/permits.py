"""Limits the concurrent requests that all tasks on all nodes have open at a server.

The node that grants the rate tokens of a key also grants its permits, under the same lock, first come first served. A
shard renews its permit while its request is open. So the permit of a dead shard expires, and a node that takes over
learns of the open requests before it grants the first permit. During a partition, each side grants its share of the
permits; see `shares`.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable

import msgspec

from collect_node.schema.spec import DEFAULT_PRIORITY, Count
from node.base.calls import handles
from node.base.clock import read_boottime
from node.config.setting import Setting, drop_qualified_value
from node.execution.host.plugin_calls import ReadKeyLimits, RequestPermit
from node.execution.host.shared_rate import RENEWAL_INTERVAL
from node.service import ServiceHost
from node.services.resources.adaptive_limit import AdaptiveLimit
from node.services.resources.key_locks import GRANT_AHEAD, LOCK_TTL, KeyLocks
from node.services.resources.rates import RATES, PriorityTally, SharedRates
from node.services.resources.shares import MAX_REQUEST_TIME


class Concurrency(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    max: Count
    adaptive: bool = False


KEY_CONCURRENCY: Setting[Concurrency | None] = Setting(
    "concurrency.*",
    Concurrency,
    None,
    "The limit on concurrent requests for all tasks with this `rate_key`, such as `{max = 16, adaptive = true}`.",
    title="Shared request limit",
    drop_tenant=drop_qualified_value,
)
CLIENT_PREFIX = "@"
"""The id prefix of a permit held by an API client."""
TAKEOVER_DELAY = 2 * RENEWAL_INTERVAL
"""Seconds in which a new coordinator learns of the open requests from their renewals."""


class GivePermit(RequestPermit, name="permit.give"):
    """The node of a shard or of a client -> the node that gives the permits of the key."""


@dataclasses.dataclass
class _PermitLease:
    """A concurrency permit that one request holds or waits for.

    `until`: when the lease expires unless renewed. `round`: the adaptive limit's round when the permit was given.
    """

    until: float = 0.0
    round: int = -1
    priority: int = DEFAULT_PRIORITY
    granted: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class PermitQueue:
    """The permits of one key, by request id. `opens`: no permit is given before this time.

    `starting`: the tasks that were just admitted, less one for each request that has come since.
    `locks`: the locks of the key, which tell whether requests may be open beyond a partition.
    """

    def __init__(self, opens: float = 0.0, locks: KeyLocks | None = None) -> None:
        self.locks = locks or KeyLocks()
        self.opens = opens
        self.open: dict[str, _PermitLease] = {}
        self.waiting: dict[str, _PermitLease] = {}
        self.starting = PriorityTally()
        self._adaptive = AdaptiveLimit()

    @property
    def holders(self) -> list[str]:
        return [request[1:] for request in self.open if request[0] == CLIENT_PREFIX]

    def compute_limit(self, setting: Concurrency) -> int:
        """Return the current limit.

        The permits of API clients are added to an adaptive limit. They report no latency, so it could otherwise never
        grow again.
        """
        return min(self._adaptive.allowed + len(self.holders), setting.max) if setting.adaptive else setting.max

    def count_requests(self, priority: int, now: float) -> int:
        """Count the requests of at least this priority that are open, wait, or are about to come."""
        leases = (*self.open.values(), *self.waiting.values())
        return sum(lease.priority >= priority for lease in leases) + self.starting.count_from(priority, now)

    def acquire_permit(self, request: str, now: float, priority: int = DEFAULT_PRIORITY) -> asyncio.Event:
        """Queue the request, or keep its place. The event is set when it has a permit."""
        lease = self.open.get(request) or self.waiting.get(request)
        if lease is None:
            lease = self.waiting[request] = _PermitLease(priority=priority)
            self.starting.remove_first(now)
        lease.until = now + LOCK_TTL
        return lease.granted

    def renew_permit(self, request: str, now: float) -> None:
        lease = self.open.setdefault(request, _PermitLease())
        lease.until = now + LOCK_TTL
        lease.granted.set()  # an API client extends its permit with a claim, also after the key has moved

    def release(self, request: str, setting: Concurrency, outcome: tuple[float, bool] | None, now: float) -> None:
        """End a request. `outcome`: its duration in seconds, and whether the server was overloaded."""
        self.waiting.pop(request, None)
        lease = self.open.pop(request, None)
        if setting.adaptive and outcome and lease:
            # An unused limit must not grow.
            ceiling = setting.max if self.waiting else min(self._adaptive.value, setting.max)
            self._adaptive.record_response(
                outcome[0],
                overloaded=outcome[1],
                began=lease.round,
                ceiling=max(1, ceiling),  # a share may have no permits
                now=now,
            )

    def drop_expired_leases(self, now: float) -> None:
        self._drop_expired_permits(now)
        self.waiting = {request: lease for request, lease in self.waiting.items() if lease.until > now}

    def _drop_expired_permits(self, now: float) -> None:
        # A request beyond a partition stays open, although its renewals no longer arrive.
        if now >= self.locks.divided_at + MAX_REQUEST_TIME:
            self.open = {request: lease for request, lease in self.open.items() if lease.until > now}

    def grant_waiting_requests(self, setting: Concurrency, now: float) -> None:
        self._drop_expired_permits(now)
        opens = max(
            self.opens,
            self.locks.taken_over_at + TAKEOVER_DELAY,  # until then the renewals went to the former holder
            self.locks.unknown_until + MAX_REQUEST_TIME,
        )
        while self.waiting and now >= opens and len(self.open) < self.compute_limit(setting):
            request = next(iter(self.waiting))
            if (lease := self.waiting.pop(request)).until > now:
                self.open[request] = lease
                lease.round = self._adaptive.round
                lease.granted.set()


class SharedPermits:
    def __init__(self, host: ServiceHost, rates: SharedRates) -> None:
        self._host = host
        self._rates = rates
        self.permits: dict[str, PermitQueue] = {}
        self.on_release: Callable[[str], None] = lambda _key: None

    def ensure_queue(self, key: str, now: float) -> PermitQueue:
        if key not in self.permits:  # the lock may be free at once, long before the next renewals arrive
            alone = len(self._host.core.ownership.members) == 1
            opens = now if alone else now + TAKEOVER_DELAY
            self.permits[key] = PermitQueue(opens, self._rates.ensure_schedule(key).locks)
        return self.permits[key]

    def maintain_queues(self, now: float) -> None:
        """Renew the locks of the keys with open permits, and drop the queues that are unused."""
        for key, permits in list(self.permits.items()):
            if permits.open and self._rates.holds_lock(key):
                # If all their holders are cut off, no call would show the partition before the permits expire.
                self._rates.ensure_lock(key, now)
            permits.drop_expired_leases(now)
            if not (permits.open or permits.waiting or (self.get_setting(key) and self._rates.is_coordinator(key))):
                del self.permits[key]

    def get_setting(self, key: str) -> Concurrency | None:
        return self._host.settings.get(KEY_CONCURRENCY, key)

    def find_share(self, key: str) -> Concurrency | None:
        """Return the setting of the key, reduced to the part that this node grants."""
        if (setting := self.get_setting(key)) is None:
            return None
        return msgspec.structs.replace(setting, max=self._rates.find_share(key).divide_concurrency(setting.max))

    @handles
    async def read_limits(self, call: ReadKeyLimits) -> tuple[bool, bool]:
        """Return whether the key has a concurrency limit, and whether it has a rate."""
        return self.get_setting(call.key) is not None, self._host.settings.get(RATES, call.key) is not None

    @handles
    async def request_permit(self, call: RequestPermit) -> bool:
        """Acquire, renew or release a permit for a shard or a client of this node."""
        return await self._rates.call_coordinator(call.key, GivePermit(*msgspec.structs.astuple(call)))

    @handles
    async def give_permit(self, call: GivePermit) -> bool:
        """Return False if the caller must acquire it again. Raises Refused 503 without the lock."""
        key = call.key
        now = read_boottime()
        if (setting := self.find_share(key)) is None:
            return True

        permits = self.ensure_queue(key, now)
        schedule = self._rates.ensure_lock(key, now)

        given = None
        match call.action:
            case "claim":
                given = permits.acquire_permit(call.request, now, call.priority)
            case "renew":
                permits.renew_permit(call.request, now)
            case _:
                permits.release(call.request, setting, call.outcome, now)
                self.on_release(key)

        if schedule.locks.until <= now:
            raise schedule.build_lock_refusal()
        permits.grant_waiting_requests(setting, now)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GRANT_AHEAD / 2):
                return given is None or await given.wait()
        return False

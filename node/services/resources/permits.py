"""Limits the requests that all tasks on all nodes have open at a target.

The node that gives the turns of a key also gives its permits, under the same lock, first come first served. A shard
renews its permit while its request is open. So the permit of a dead shard expires, and a node that takes over learns of
the open requests before it gives the first permit.
"""

import asyncio
import contextlib
import dataclasses

import msgspec

from collect_node.schema.spec import Count
from node.calls import handles
from node.clock import boottime
from node.config.setting import Setting
from node.execution.plugin_calls import ReadTargetLimits, RequestPermit
from node.execution.shared_rate import RENEWAL
from node.problems import refuse
from node.service import Host
from node.services.resources.adaptive_limit import AdaptiveLimit
from node.services.resources.rates import AHEAD, RATES, TTL, SharedRates


class Concurrency(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    max: Count
    adaptive: bool = False


TARGET_CONCURRENCY: Setting[Concurrency | None] = Setting(
    "concurrency.*",
    Concurrency,
    None,
    "Requests that all tasks with this `rate_key` may have open at once, such as `{max = 16, adaptive = true}`.",
)
CLIENT = "@"
"""The id prefix of a permit held by an API client."""


class GivePermit(RequestPermit, name="permit.give"):
    """The node of a shard or of a client -> the node that gives the permits of the key."""


@dataclasses.dataclass
class _Claim:
    """`until`: when the claim expires unless renewed. `round`: the adaptive limit's round when the permit was given."""

    until: float = 0.0
    round: int = -1
    given: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class Permits:
    """The permits of one key, by request id. `opens`: no permit is given before this time."""

    def __init__(self, opens: float = 0.0) -> None:
        self._opens = opens
        self.open: dict[str, _Claim] = {}
        self.waiting: dict[str, _Claim] = {}
        self._adaptive = AdaptiveLimit()

    @property
    def holders(self) -> list[str]:
        return [request[1:] for request in self.open if request[0] == CLIENT]

    def limit(self, setting: Concurrency) -> int:
        """Clients report no latency. If they could use up an adaptive limit, it would never grow again."""
        return min(self._adaptive.allowed + len(self.holders), setting.max) if setting.adaptive else setting.max

    def claim(self, request: str, now: float) -> asyncio.Event:
        """Queue the request, or keep its place. The event is set when it has a permit."""
        claim = self.open.get(request) or self.waiting.setdefault(request, _Claim())
        claim.until = now + TTL
        return claim.given

    def renew(self, request: str, now: float) -> None:
        self.open.setdefault(request, _Claim()).until = now + TTL

    def release(self, request: str, setting: Concurrency, outcome: tuple[float, bool] | None, now: float) -> None:
        """`outcome`: the request's duration in seconds, and whether the target was overloaded."""
        self.waiting.pop(request, None)
        claim = self.open.pop(request, None)
        if setting.adaptive and outcome and claim:
            # An unused limit must not grow.
            most = setting.max if self.waiting else min(self._adaptive.value, setting.max)
            self._adaptive.observe(outcome[0], overloaded=outcome[1], began=claim.round, most=most, now=now)

    def expire(self, now: float) -> None:
        for claims in (self.open, self.waiting):
            for request in [request for request, claim in claims.items() if claim.until <= now]:
                del claims[request]

    def admit(self, setting: Concurrency, now: float) -> None:
        self.open = {request: claim for request, claim in self.open.items() if claim.until > now}
        while self.waiting and now >= self._opens and len(self.open) < self.limit(setting):
            request = next(iter(self.waiting))
            if (claim := self.waiting.pop(request)).until > now:
                self.open[request], claim.round = claim, self._adaptive.round
                claim.given.set()


class SharedPermits:
    def __init__(self, host: Host, rates: SharedRates) -> None:
        self._host, self._rates = host, rates
        self.permits: dict[str, Permits] = {}

    def tick(self, now: float) -> None:
        for key, permits in list(self.permits.items()):
            permits.expire(now)
            if not (permits.open or permits.waiting or (self.setting(key) and self._rates.keeps(key))):
                del self.permits[key]

    def setting(self, key: str) -> Concurrency | None:
        return self._host.settings.get(TARGET_CONCURRENCY, key)

    @handles
    async def read_limits(self, call: ReadTargetLimits) -> tuple[bool, bool]:
        """Return whether the key has a concurrency limit, and whether it has a rate."""
        return self.setting(call.key) is not None, self._host.settings.get(RATES, call.key) is not None

    @handles
    async def request_permit(self, call: RequestPermit) -> bool:
        """Claim, renew or release a permit for a shard or a client of this node."""
        return await self._rates.call_keeper(call.key, GivePermit(*msgspec.structs.astuple(call)))

    @handles
    async def give_permit(self, call: GivePermit) -> bool:
        """Return False if the caller must claim again. Raises Refused 503 without the lock."""
        key, request, now = call.key, call.request, boottime()
        if (setting := self.setting(key)) is None:
            return True
        if key not in self.permits:  # the lock may be free at once, long before the next renewals arrive
            alone = len(self._host.core.ownership.members) == 1
            self.permits[key] = Permits(now if alone else now + 2 * RENEWAL)
        permits, lock, given = self.permits[key], self._rates.hold(key, now), None
        match call.action:
            case "claim":
                given = permits.claim(request, now)
            case "renew":
                permits.renew(request, now)
            case _:
                permits.release(request, setting, call.outcome, now)
        if lock.until <= now:
            raise refuse(503, "no-turn", lock.trouble)
        permits.admit(setting, now)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(AHEAD / 2):
                return given is None or await given.wait()
        return False

"""What a plugin can use while it runs: the rate limit of its shard, counters, and named locks.

The rate limit is GCRA, the generic cell rate algorithm (ITU-T I.371): a leaky bucket that needs one number.
Locks are renewed and released automatically, so a plugin only has to hold them in an `async with` block.
"""

import asyncio
import contextlib
import uuid
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

import msgspec

from collect_node._plugin.context import Metrics
from collect_node.plugin import Permanent, Retryable
from node.base.calls import Ask
from node.base.clock import read_boottime
from node.base.problems import Refused
from node.execution.host.plugin_calls import AcquireLock, ReleaseLock, RenewLock

MAX_RATE_SLEEP = 1.0
"""Seconds after which a call that waits for the rate limit checks whether the rate has changed."""
MIN_RATE_SLEEP = 1e-9
"""Seconds below which a wait for the rate limit is only a rounding error."""


class Unlimited:
    """The budget of a plugin that no rate limit applies to."""

    async def take(self, amount: float = 1) -> None:
        pass


class RateLimiter:
    """Allows at most `rate` units per second, without bursts. The rate may be set, changed or removed at any time.

    Taking `amount` units delays the next reservation by `amount / rate` seconds. So any window of T seconds holds at
    most `rate * T` units plus one `take`. Reservations are counted in units, so a new rate also moves the earlier ones.

    Args:
        rate: Units per second, or None for no limit.
        clock: Returns monotonic seconds.
        sleep: Waits for a number of seconds. Tests replace it, together with the clock.

    """

    def __init__(
        self,
        rate: float | None,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self.rate = rate
        self._clock = clock
        self._sleep = sleep
        self._changed_at = clock()
        self._allowed_at_change = 0.0
        self._reserved = 0.0

    def set_rate(self, rate: float | None) -> None:
        """Change the rate, or remove it with None. Calls of `take` that wait follow within `MAX_RATE_SLEEP`."""
        self._allowed_at_change = self._count_allowed()
        self._changed_at = self._clock()
        self.rate = rate

    def _count_allowed(self) -> float:
        """Count the units whose time has come since the limiter was created."""
        if not self.rate:
            return self._reserved
        return self._allowed_at_change + (self._clock() - self._changed_at) * self.rate

    async def take(self, amount: float = 1) -> None:
        """Wait until `amount` units are allowed. A cancelled wait returns them, unless another has queued behind it."""
        if not self.rate:
            return
        start = max(self._reserved, self._count_allowed())
        self._reserved = end = start + amount
        try:
            while self.rate and (wait := (start - self._count_allowed()) / self.rate) > MIN_RATE_SLEEP:
                await self._sleep(min(wait, MAX_RATE_SLEEP))
        except BaseException:
            if self._reserved == end:
                self._reserved = start
            raise


class _PluginMetrics:
    def __init__(self) -> None:
        self.counts = Counter[str]()

    def count(self, name: str, amount: int = 1) -> None:
        self.counts[name] += amount


class PluginCounters:
    """The plugin counters of one process. Plugins choose the names."""

    def __init__(self) -> None:
        self._by_plugin = defaultdict[str, _PluginMetrics](_PluginMetrics)

    def get_metrics(self, plugin: str) -> Metrics:
        return self._by_plugin[plugin]

    def merge(self, counts: dict[str, dict[str, int]]) -> None:
        for plugin, names in counts.items():
            self._by_plugin[plugin].counts.update(names)

    def copy_counts(self) -> dict[str, dict[str, int]]:
        """Return all counters as plugin -> name -> sum."""
        return {plugin: dict(metrics.counts) for plugin, metrics in self._by_plugin.items() if metrics.counts}

    def take_counts(self) -> dict[str, dict[str, int]]:
        """Return all counters and reset them to zero."""
        counts = self.copy_counts()
        for plugin in counts:
            self._by_plugin[plugin].counts.clear()
        return counts


LOCK_RETRY_DELAY = 0.5
"""Seconds between two attempts to get a lock that is taken."""
MAX_LOCK_TTL = 3600.0
"""Seconds; the longest ttl of a lock."""


@dataclass(eq=False)
class AcquiredLock:
    """A named lock that a plugin holds.

    Attributes:
        number: The fencing token of the lock.
        until: When the lock expires, on the clock of `read_boottime`.

    """

    number: int
    until: float

    @property
    def lost(self) -> bool:
        return read_boottime() >= self.until

    def require_held(self) -> None:
        if self.lost:
            raise Retryable("the lock could not be renewed in time; another holder may have it", code="lock-lost")


class TaskLocks(msgspec.Struct, frozen=True):
    """The named locks of one task. `holder()`: the name that other clients see as the holder."""

    ask: Ask
    tenant: str
    holder: Callable[[], str]

    @contextlib.asynccontextmanager
    async def hold(self, name: str, *, ttl: float = 30.0, wait: float | None = None) -> AsyncIterator[AcquiredLock]:
        if not 1 <= ttl <= MAX_LOCK_TTL:
            raise Permanent(f"the ttl of a lock must be 1 to {MAX_LOCK_TTL:g} seconds, not {ttl:g}", code="lock")
        acquired = await self._acquire_lock(name, ttl, wait)
        renewal = asyncio.get_running_loop().create_task(self._renew_forever(acquired, name, ttl))
        try:
            yield acquired
            acquired.require_held()
        finally:
            renewal.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await renewal
            if not acquired.lost:
                with contextlib.suppress(Refused):  # the lock expires anyway
                    await self.ask(ReleaseLock(self.tenant, name, acquired.number))

    async def _acquire_lock(self, name: str, ttl: float, wait: float | None) -> AcquiredLock:
        call = AcquireLock(self.tenant, name, self.holder(), ttl, uuid.uuid4().hex)
        deadline = None if wait is None else read_boottime() + wait
        while True:
            sent = read_boottime()
            try:
                lock = await self.ask(call)
            except Refused as refused:
                if deadline is not None and read_boottime() + LOCK_RETRY_DELAY > deadline:
                    raise Retryable(str(refused), code="locked", after=refused.retry_after) from refused
            else:
                return AcquiredLock(lock.token or 0, sent + lock.expires_in)
            await asyncio.sleep(LOCK_RETRY_DELAY)

    async def _renew_forever(self, acquired: AcquiredLock, name: str, ttl: float) -> None:
        call = RenewLock(self.tenant, name, self.holder(), ttl, acquired.number)
        while not acquired.lost:
            await asyncio.sleep(ttl / 3)
            sent = read_boottime()
            try:
                lock = await self.ask(call)
            except Refused as refused:
                if refused.problem.status == 409:
                    acquired.until = 0.0
            else:
                acquired.until = max(acquired.until, sent + lock.expires_in)

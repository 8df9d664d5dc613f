"""What a plugin can use while it runs: the rate limit of its shard, counters, and named locks.

The rate limit is GCRA, the generic cell rate algorithm (ITU-T I.371): a leaky bucket that needs one number.
Locks are renewed and released for the plugin, in the node and in worker processes alike.
"""

import asyncio
import contextlib
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable

from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.context import Metrics
from node.calls import Ask
from node.clock import boottime
from node.execution.plugin_calls import AcquireLock, ReleaseLock, RenewLock
from node.problems import Refused


class Unlimited:
    """A shard without a rate limit."""

    async def take(self, amount: float = 1) -> None:
        pass


class Gcra:
    """Allows at most `rate` units per second, without bursts.

    Taking `amount` units delays the next turn by `amount / rate` seconds. So any window of T seconds holds at
    most `rate * T` units plus one `take`. `clock`: monotonic seconds. `sleep`: waits that many seconds. Tests
    replace both.
    """

    def __init__(
        self,
        rate: float,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._interval = 1 / rate
        self._clock = clock
        self._sleep = sleep
        self._next = clock()

    def pace(self, rate: float) -> None:
        """Change the rate. Turns that were already given stay."""
        self._interval = 1 / rate

    async def take(self, amount: float = 1) -> None:
        """Wait for the turn of `amount` units. A cancelled wait returns its units, if no other call has
        queued behind it.
        """
        turn = max(self._next, self._clock())
        self._next = after = turn + amount * self._interval
        try:
            while (wait := turn - self._clock()) > 0:
                await self._sleep(wait)
        except BaseException:
            if self._next == after:
                self._next = turn
            raise


class Tally:
    """The plugin counters of one process. Plugins choose the names."""

    def __init__(self) -> None:
        self._counts: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self._views: dict[str, _View] = {}

    def for_plugin(self, plugin: str) -> Metrics:
        view = self._views.get(plugin)
        if view is None:
            view = self._views[plugin] = _View(self, plugin)
        return view

    def add(self, plugin: str, name: str, amount: int) -> None:
        counts = self._counts[plugin]
        counts[name] = counts.get(name, 0) + amount

    def merge(self, counts: dict[str, dict[str, int]]) -> None:
        for plugin, names in counts.items():
            for name, amount in names.items():
                self.add(plugin, name, amount)

    def snapshot(self) -> dict[str, dict[str, int]]:
        """All counters: plugin -> name -> sum."""
        return {plugin: dict(names) for plugin, names in self._counts.items()}

    def drain(self) -> dict[str, dict[str, int]]:
        """All counters, which then start again at zero."""
        counts = self.snapshot()
        self._counts.clear()
        return counts


class _View:
    __slots__ = ("_plugin", "_tally")

    def __init__(self, tally: Tally, plugin: str) -> None:
        self._tally = tally
        self._plugin = plugin

    def count(self, name: str, amount: int = 1) -> None:
        self._tally.add(self._plugin, name, amount)


PAUSE = 0.5
"""Seconds between two attempts to get a lock that is taken."""
LONGEST = 3600.0
"""Seconds; the longest ttl of a lock."""


class Held:
    """A lock that the plugin holds. `number`: its fencing token."""

    def __init__(self, number: int, until: float) -> None:
        self.number = number
        self._until = until

    @property
    def lost(self) -> bool:
        return boottime() >= self._until

    def require_held(self) -> None:
        if self.lost:
            raise Retryable("the lock could not be renewed in time; another holder may have it", code="lock-lost")

    def prolong(self, until: float) -> None:
        """The lock was renewed until `until`."""
        self._until = max(self._until, until)

    def end(self) -> None:
        """The lock belongs to another holder."""
        self._until = 0.0


class TaskLocks:
    """The named locks of one task. `holder()`: the name that other clients see as the holder."""

    def __init__(self, ask: Ask, tenant: str, holder: Callable[[], str]) -> None:
        self._ask, self._tenant, self._holder = ask, tenant, holder

    @contextlib.asynccontextmanager
    async def hold(self, name: str, *, ttl: float = 30.0, wait: float | None = None) -> AsyncIterator[Held]:
        if not 1 <= ttl <= LONGEST:
            raise Permanent(f"the ttl of a lock must be 1 to {LONGEST:g} seconds, not {ttl:g}", code="lock")
        held = await self._acquire(name, ttl, wait)
        renewal = asyncio.get_running_loop().create_task(self._keep(held, name, ttl))
        try:
            yield held
            held.require_held()
        finally:
            renewal.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await renewal
            if not held.lost:
                with contextlib.suppress(Refused):  # the lock expires anyway
                    await self._ask(ReleaseLock(self._tenant, name, held.number))

    async def _acquire(self, name: str, ttl: float, wait: float | None) -> Held:
        call = AcquireLock(self._tenant, name, self._holder(), ttl, uuid.uuid4().hex)
        end = None if wait is None else boottime() + wait
        while True:
            sent = boottime()
            try:
                lock = await self._ask(call)
            except Refused as refused:
                if end is not None and boottime() + PAUSE > end:
                    raise Retryable(str(refused), code="locked", after=refused.retry_after) from None
            else:
                return Held(lock.token or 0, sent + lock.expires_in)
            await asyncio.sleep(PAUSE)

    async def _keep(self, held: Held, name: str, ttl: float) -> None:
        call = RenewLock(self._tenant, name, self._holder(), ttl, held.number)
        while not held.lost:
            await asyncio.sleep(ttl / 3)
            sent = boottime()
            try:
                lock = await self._ask(call)
            except Refused as refused:
                if refused.problem.status == 409:
                    held.end()
            else:
                held.prolong(sent + lock.expires_in)

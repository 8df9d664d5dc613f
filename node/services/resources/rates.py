"""Shares the request rate of a server among all tasks on all nodes.

One node, the coordinator of a key, grants its tokens, evenly spaced. It holds a majority lock meanwhile, and grants no
token for a time after the lock expires. So the tokens of two nodes never mix, and a node that is cut off gets none.
The requests that a worker has ready at one moment cost a call to that node. In return no part of the rate lies unused
on an idle node, as it would if nodes leased shares of it. With several regions there is a lock for each, and during a
partition a coordinator on each side; see `shares`.

A key that is in use stays with the holder of its lock, so a node that joins or returns interrupts nothing. Any other
node names the holder in its refusal, and the caller goes there. An unused key belongs to the node that ranks first for
it, among those that have caught up.

The coordinator also closes the key when a response reports a rate limit; see `ProbeTimer`. It keeps that in memory
only. After a failover the key is open, and the next such response closes it again.
"""

import asyncio
import dataclasses
import heapq
import math
import random
import uuid
from collections import Counter, deque
from typing import NamedTuple

import msgspec

from collect_node.schema.spec import PerSecond
from gossip.identity import NodeId
from node.base.calls import Call, R, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused, build_refusal
from node.config.setting import Setting, drop_qualified_value
from node.core.scheduling.circuit_breaker import PROBE_POLL_INTERVAL, ProbeTimer
from node.execution.host.plugin_calls import ReportResponse, RequestReservations, Reservations
from node.runtime.calls import NoAnswer
from node.runtime.locks import describe_lock_holder, find_lock_holder
from node.service import ServiceHost
from node.services.resources.key_locks import GRANT_AHEAD, LOCK_TTL, KeyLocks, LockAnswer
from node.services.resources.shares import MESH_LOCK, LockPlan, Share, plan_locks
from sharding.placement import choose_node
from sharding.slots import DEFAULT_REGION

RATES: Setting[float | None] = Setting(
    "rates.*",
    PerSecond,
    None,
    'The rate limit that all tasks with this `rate_key` share, such as "50/s".',
    title="Shared rate limit",
    drop_tenant=drop_qualified_value,
)
LOCK_WAIT = GRANT_AHEAD / 2
"""Seconds for which a call waits for the lock."""
RETRY_LATENCY = 0.1
"""Seconds by which a request that got no token may be late to ask again, and still counts as waiting."""
USABLE_SHARE = 0.975
"""The used share of a rate. Requests arrive less evenly than they are reserved: see `make bench ONLY=rate-limits`."""
LOCK_TENANT = "_rates"
"""The tenant of the mesh locks. No real tenant has such a name. The locks of a region have its name after an `@`."""
RESERVATION_TOLERANCE = 0.02
"""The part of an interval by which a token may come early, so that a rounding error does not skip a reservation."""
MAX_CLOCK_JITTER = 0.01
"""Seconds by which two readings of the time of day may disagree before the reservations follow the new one."""
MIN_WINDOW_SECONDS = 5.0
MIN_WINDOW_TOKENS = 3
"""The use of a key is averaged over at least so many seconds, and at least the time of so many tokens."""


class GrantReservations(RequestReservations, name="rate.give-many"):
    """The node of a shard -> the coordinator of the key."""


class RecordResponse(ReportResponse, name="rate.record"):
    """The node of a shard -> the coordinator of the key."""


class ReadTokenAge(Call[float | None], name="rate.token-age"):
    """A new coordinator -> all nodes: report the seconds since your last token of the key; None if there was none."""

    key: str


class PriorityTally:
    """Counts requests or tasks by priority, each until a given time."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._ends: list[tuple[float, int, int]] = []
        """A heap of (until, priority, count)."""

    def add(self, priority: int, count: int, until: float) -> None:
        self._counts[priority] += count
        heapq.heappush(self._ends, (until, priority, count))

    def remove_first(self, now: float) -> None:
        """Remove the one that would end next, if there is any."""
        self.drop_ended(now)
        if self._ends:
            until, priority, count = heapq.heappop(self._ends)
            self._counts[priority] -= count
            if count > 1:
                self.add(priority, count - 1, until)

    def drop_ended(self, now: float) -> None:
        while self._ends and self._ends[0][0] <= now:
            _, priority, count = heapq.heappop(self._ends)
            self._counts[priority] -= count

    def count_from(self, priority: int, now: float) -> int:
        """Count those with at least this priority."""
        self.drop_ended(now)
        return sum(count for level, count in self._counts.items() if level >= priority)


class CountedToken(NamedTuple):
    """A granted token, which adds `per_second` to the use of its key from its own time `start` until `end`."""

    start: float
    end: float
    per_second: float


@dataclasses.dataclass
class TokenSchedule:
    """One key's tokens. `last`: time of the last token.

    `waiting`: the requests that wait for the time of their token, or to ask again.
    `clock_offset`: the time of day minus this node's clock, in seconds.
    """

    locks: KeyLocks = dataclasses.field(default_factory=KeyLocks)
    last: float = -math.inf
    clock_offset: float = 0.0
    granted: float = 0
    renewal: asyncio.Task[None] | None = None
    waiting: PriorityTally = dataclasses.field(default_factory=PriorityTally)
    _counted: deque[CountedToken] = dataclasses.field(default_factory=deque)

    def build_lock_refusal(self) -> Refused:
        """Build the refusal of a call that needs the lock."""
        errors = [describe_lock_holder(self.locks.other_holder)] if self.locks.other_holder else []
        return build_refusal(503, "no-turn", self.locks.trouble, errors=errors)

    def measure_rate(self, now: float) -> float:
        """Return the recent tokens per second. A token that was granted ahead counts only once its time has come."""
        return sum(token.per_second for token in self._counted if token.start <= now < token.end)

    def drop_old_tokens(self, now: float) -> None:
        """Forget the tokens that `measure_rate` no longer counts."""
        while self._counted and self._counted[0].end <= now:
            self._counted.popleft()

    def _count_token(self, start: float, amount: float, rate: float) -> None:
        """Spread a token over the window of the measurement. `rate` is that of the whole key."""
        # The window is a whole number of intervals. Otherwise it would at times hold one token more than the rate.
        interval = amount / (self.locks.share.divide_rate(rate) or rate)
        window = interval * max(MIN_WINDOW_TOKENS, math.ceil(MIN_WINDOW_SECONDS / interval))
        self._counted.append(CountedToken(start, start + window, amount / window))

    def take_tokens(self, call: RequestReservations, rate: float, now: float) -> tuple[list[float], float]:
        """Return the seconds until each token that is granted, and until the other requests ask again.

        `rate` is that of the whole key. Raises Refused 503 if the lock ends before the first token.
        """
        self.waiting.drop_ended(now)
        delays: list[float] = []
        while len(delays) < call.count:
            start = self._find_next_token(call.amount, rate, now)
            if start > now + GRANT_AHEAD or (delays and start >= self.locks.until):
                break
            if start >= self.locks.until:
                raise self.build_lock_refusal()
            self.last = start
            self.granted += call.amount
            if call.amount:
                self._count_token(start, call.amount, rate)
            self.waiting.add(call.priority, 1, start)
            delays.append(start - now)

        if len(delays) == call.count:
            return delays, 0.0
        retry_after = _choose_retry_delay()
        self.waiting.add(call.priority, call.count - len(delays), now + retry_after + RETRY_LATENCY)
        return delays, retry_after

    def _find_next_token(self, amount: float, rate: float, now: float) -> float:
        """Return the time of the next token. Reservations are numbered from the epoch, so all regions agree."""

        def find_first_reservation(not_before: float) -> int:
            return math.ceil((not_before + self.clock_offset) * rate - RESERVATION_TOLERANCE)

        share = self.locks.share
        if share.is_whole:
            start = max(now, self.last + amount / rate)
            if self.locks.enlarged_at > now - 1 / rate:  # the other side may have used the current reservation
                start = max(start, find_first_reservation(self.locks.enlarged_at) / rate - self.clock_offset)
            return start

        reservation = share.find_reservation(find_first_reservation(now))
        last = max(self.last, self.locks.unknown_until)
        if last > -math.inf:
            reservation = max(reservation, share.find_reservation(find_first_reservation(last) + 1, math.ceil(amount)))
        return max(now, reservation / rate - self.clock_offset)


def _choose_retry_delay() -> float:
    """Return a random delay, so that no process is always the first to ask again."""
    return GRANT_AHEAD * random.uniform(0.25, 0.75)


class SharedRates:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._lock_key = uuid.uuid4().hex
        self.schedules: dict[str, TokenSchedule] = {}
        self._probe_timers: dict[str, ProbeTimer] = {}
        self._last_answers: dict[str, tuple[NodeId, float]] = {}
        """Key -> the coordinator that last answered this node or stands in for a silent one, and since when."""

    def get_rate(self, key: str, task_rate: float | None) -> float:
        """Return the setting, or else the rate of the task. Raises Refused 409."""
        if (rate := self._host.settings.get(RATES, key) or task_rate) is None:
            raise build_refusal(
                409,
                "no-rate",
                f"limits.rate_key {key!r} has no rate; "
                f"add limits.rate, or have an admin set one with `collect config set rates.{key} 50/s`",
            )
        return rate

    def get_probe_timer(self, key: str) -> ProbeTimer:
        return self._probe_timers.get(key) or ProbeTimer()

    @handles
    async def request_reservations(self, call: RequestReservations) -> Reservations:
        """Get reservations for the shards of a process on this node."""
        return await self.call_coordinator(call.key, GrantReservations(*msgspec.structs.astuple(call)))

    def _find_rate(self, call: RequestReservations) -> float | None:
        if call.needs_rate:
            return self.get_rate(call.key, call.rate)
        return self._host.settings.get(RATES, call.key) or call.rate

    @handles
    async def report_response(self, call: ReportResponse) -> None:
        """Tell the coordinator for a shard on this node."""
        report = RecordResponse(call.key, call.probe, call.is_rate_limited, call.retry_after)
        await self.call_coordinator(call.key, report)

    def _list_candidates(self) -> list[NodeId]:
        """List the nodes that may coordinate a key."""
        ownership = self._host.core.ownership
        live = sorted(ownership.get_live_nodes())
        storing = [node for node in live if ownership.members[node].meta.weight] or live
        return [node for node in storing if not ownership.members[node].meta.behind] or storing

    def _can_keep_key(self, holder: str) -> bool:
        return holder in self._list_candidates()

    def _find_coordinator(self, key: str) -> NodeId:
        if key in self._last_answers:
            node, answered_at = self._last_answers[key]
            # Once the lock has expired, all nodes must go by rank again. Otherwise two could take it in turn.
            if read_boottime() < answered_at + LOCK_TTL and self._can_keep_key(node):
                return node
        return choose_node(key, dict.fromkeys(self._list_candidates(), 0.0)) or self._host.core.me

    def holds_lock(self, key: str) -> bool:
        return key in self.schedules and self.schedules[key].locks.until > read_boottime()

    def find_share(self, key: str) -> Share:
        """Return the part of the key that this node grants. Without a lock, that of the regions that it can reach."""
        if self.holds_lock(key):
            return self.schedules[key].locks.share
        regions = self._plan_locks().regions
        return Share(regions, self._host.core.ownership.regions.alive.intersection(regions))

    def _plan_locks(self) -> LockPlan:
        return plan_locks(self._host.core.leases.electorates.for_requests)

    def is_coordinator(self, key: str) -> bool:
        """Check whether this node grants the tokens of the key, or would unless another node holds its lock."""
        return self.holds_lock(key) or self._find_coordinator(key) == self._host.core.me

    async def call_coordinator(self, key: str, call: Call[R], *, timeout: float = GRANT_AHEAD) -> R:
        """Call the node that gives the reservations of the key. Raises Refused."""
        try:
            return await self._call_node(self._find_coordinator(key), key, call, timeout)
        except Refused as refused:
            holder = find_lock_holder(refused)
            if not self._can_keep_key(holder):
                raise
        return await self._call_node(NodeId(holder), key, call, timeout)

    async def _call_node(self, node: NodeId, key: str, call: Call[R], timeout: float) -> R:
        try:
            answer = await self._host.rpc.call_node(node, call, timeout=timeout)
        except NoAnswer as error:
            self._prefer_own_region(key, node)
            raise build_refusal(503, "no-turn", str(error)) from None
        self._last_answers[key] = (node, read_boottime())
        return answer

    def _prefer_own_region(self, key: str, silent: NodeId) -> None:
        """If a node of another region is silent, ask in this region next. Gossip is slow to report a partition."""
        if silent not in self._host.core.ownership.members or self._is_in_own_region(silent):
            return
        near = filter(self._is_in_own_region, self._list_candidates())
        if substitute := choose_node(key, dict.fromkeys(near, 0.0)):
            self._last_answers[key] = (substitute, read_boottime())

    @handles
    async def grant_reservations(self, call: GrantReservations) -> Reservations:
        """Raises Refused 409 if the key has no rate, and 503 without its lock."""
        rate = self._find_rate(call)
        schedule = await self.require_lock(call.key)
        now = read_boottime()

        timer = self._probe_timers.get(call.key)
        if timer is None or not timer.is_holding(now):
            return self._grant_reservations(call, schedule, rate, now)
        if wait := timer.compute_wait(now):
            return Reservations(now=now, retry_after=wait, is_closed=True)

        reservations = self._grant_reservations(
            msgspec.structs.replace(call, count=min(call.count, 1)), schedule, rate, now
        )
        probe = timer.start_probe(now) if reservations.delays else ""
        return msgspec.structs.replace(reservations, retry_after=PROBE_POLL_INTERVAL, is_closed=True, probe=probe)

    def _grant_reservations(
        self, call: GrantReservations, schedule: TokenSchedule, rate: float | None, now: float
    ) -> Reservations:
        if rate is None:
            return Reservations(now=now, delays=[0.0] * call.count)
        delays, retry_after = schedule.take_tokens(call, rate * USABLE_SHARE, now)
        return Reservations(now=now, delays=delays, interval=1 / rate, retry_after=retry_after)

    @handles
    async def record_response(self, call: RecordResponse) -> None:
        timer = self._probe_timers.setdefault(call.key, ProbeTimer())
        if call.is_rate_limited:
            timer.pause(call.probe, call.retry_after, read_boottime())
        else:
            timer.end_probe(call.probe, read_boottime())
        await self.require_lock(call.key)  # if another node holds it, the caller repeats the report there

    async def require_lock(self, key: str) -> TokenSchedule:
        """Wait briefly for the lock of the key, unless this node holds it. Raises Refused 503."""
        schedule = self.ensure_lock(key, read_boottime())
        if schedule.locks.until <= read_boottime() and schedule.renewal is not None:
            await asyncio.wait([schedule.renewal], timeout=LOCK_WAIT)
        if schedule.locks.until <= read_boottime():
            raise schedule.build_lock_refusal()
        return schedule

    def ensure_schedule(self, key: str) -> TokenSchedule:
        if key not in self.schedules:
            self.schedules[key] = TokenSchedule()
        return self.schedules[key]

    def ensure_lock(self, key: str, now: float) -> TokenSchedule:
        """Begin to take or renew the locks of the key, if that is due."""
        schedule = self.ensure_schedule(key)
        schedule.locks.follow_plan(self._plan_locks())
        is_due = schedule.locks.until < now + LOCK_TTL - GRANT_AHEAD
        if is_due and (schedule.renewal is None or schedule.renewal.done()):
            schedule.renewal = asyncio.create_task(self._acquire_locks(key, schedule))
        return schedule

    async def _acquire_locks(self, key: str, schedule: TokenSchedule) -> None:
        """Take or renew the locks of the key in one round."""
        locks = schedule.locks
        plan = locks.plan
        answers: dict[str, LockAnswer] = {}
        for names in locks.list_steps():
            results = await asyncio.gather(*(self._request_lock(key, name) for name in names))
            answers.update(zip(names, results, strict=True))
            if locks.should_end_round(answers, read_boottime()):
                break

        if locks.may_have_moved(answers):
            await self._adopt_last_token(key, schedule)
        if locks.plan != plan:  # the next round asks for the right locks
            return

        now = read_boottime()
        tracker = self._host.core.ownership.regions
        lost_at = {region: at for region in plan.regions if (at := tracker.find_loss_time(region)) is not None}
        locks.record_round(answers, now, lost_at)
        clock_offset = read_wall_ms() / 1000 - now
        if abs(clock_offset - schedule.clock_offset) > MAX_CLOCK_JITTER:
            schedule.clock_offset = clock_offset

    async def _request_lock(self, key: str, name: str) -> LockAnswer:
        """Ask for the mesh lock of the key, or for its lock in the region with this name."""
        tenant, region = (LOCK_TENANT, DEFAULT_REGION) if name == MESH_LOCK else (f"{LOCK_TENANT}@{name}", name)
        sent_at = read_boottime()
        me = self._host.core.me
        try:
            lock = await self._host.locks.acquire(
                tenant, key, holder=me, ttl=LOCK_TTL, key=self._lock_key, region=region
            )
        except Refused as refused:
            holder = find_lock_holder(refused)
            is_live = holder != me and self._can_keep_key(holder) and await self._can_reach_holder(key, NodeId(holder))
            return LockAnswer(sent_at, trouble=str(refused), holder=holder, is_holder_live=is_live)
        return LockAnswer(sent_at, lock.expires_in, lock.token or 0)

    async def _can_reach_holder(self, key: str, holder: NodeId) -> bool:
        """Check whether the holder of a lock answers calls from this region.

        Gossip does not tell: if only two of three regions are cut apart, the third keeps their nodes alive for both.
        """
        if self._is_in_own_region(holder):
            return True
        try:
            await self._host.rpc.call_node(holder, ReadTokenAge(key), timeout=GRANT_AHEAD)
        except NoAnswer:
            return False
        except Refused:  # that is an answer too
            pass
        return True

    def _is_in_own_region(self, node: NodeId) -> bool:
        return self._host.core.ownership.members[node].meta.region == self._host.core.config.region

    async def _adopt_last_token(self, key: str, schedule: TokenSchedule) -> None:
        """Continue after the last token of the former coordinator. At a low rate, the next one is not due yet."""
        answers = await self._host.ask_live_nodes(ReadTokenAge(key))
        if ages := [age for age in answers.values() if age is not None]:
            schedule.last = read_boottime() - min(ages)

    @handles
    async def read_token_age(self, call: ReadTokenAge) -> float | None:
        schedule = self.schedules.get(call.key)
        return read_boottime() - schedule.last if schedule and schedule.granted else None

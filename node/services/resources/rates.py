"""Shares the request rate of a server among all tasks on all nodes.

One node, the coordinator of a key, grants its tokens, evenly spaced. It holds a majority lock meanwhile, and grants no
token for a time after the lock expires. So the tokens of two nodes never mix, and a node that is cut off gets none.
The requests that a worker has ready at one moment cost a call to that node. In return no part of the rate lies unused
on an idle node, as it would if nodes leased shares of it.

A key that is in use stays with the holder of its lock, so a node that joins or returns interrupts nothing. Any other
node names the holder in its refusal, and the caller goes there. An unused key belongs to the node that ranks first for
it, among those that have caught up.

The coordinator also closes the key when a response reports a rate limit; see `KeyClosure`. It keeps that in memory
only. After a failover the key is open, and the next such response closes it again.
"""

import asyncio
import dataclasses
import heapq
import math
import random
import uuid
from collections import Counter

import msgspec

from collect_node.schema.spec import PerSecond
from gossip.identity import NodeId
from node.calls import Call, R, handles
from node.clock import read_boottime
from node.config.setting import Setting, drop_qualified_value
from node.core.scheduling.closed_keys import PROBE_POLL_INTERVAL, KeyClosure
from node.execution.host.plugin_calls import ReportResponse, RequestTurns, Turns
from node.problems import Refused, build_refusal
from node.runtime.calls import NoAnswer
from node.runtime.locks import describe_lock_holder, find_lock_holder
from node.service import ServiceHost
from sharding.placement import choose_node

RATES: Setting[float | None] = Setting(
    "rates.*",
    PerSecond,
    None,
    'The rate limit that all tasks with this `rate_key` share, such as "50/s".',
    title="Shared rate limit",
    drop_tenant=drop_qualified_value,
)
LOCK_TTL = 4.0
"""The lock's lifetime in seconds. After its holder dies, no request is sent for about this long."""
GRANT_AHEAD = 1.0
"""Seconds for which tokens are granted in advance. A new rate takes effect after this long."""
LOCK_WAIT = GRANT_AHEAD / 2
"""Seconds for which a call waits for the lock."""
RETRY_LATENCY = 0.1
"""Seconds by which a request that got no token may be late to ask again, and still counts as waiting."""
USABLE_SHARE = 0.975
"""The share of a rate that is used. Requests arrive less evenly than their turns: see `make bench ONLY=rate-limits`."""
LOCK_TENANT = "_rates"
"""The tenant of the locks. No real tenant has such a name."""


class GiveTurns(RequestTurns, name="rate.give-many"):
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


@dataclasses.dataclass
class TokenSchedule:
    """One key's tokens. `last`: time of the last token. `until`: when the lock ends. `trouble`: why it is not held.

    `waiting`: the requests that wait for the time of their token, or to ask again.
    `other_holder`: the node that was last seen to hold the lock; "" once this node has got it.
    `lock_epoch`: the fencing token with which this node last got the lock.
    `taken_over_at`: when this node last got the lock after it had seen another holder.
    """

    last: float = -math.inf
    until: float = 0.0
    granted: float = 0
    trouble: str = "its lock is not held yet"
    other_holder: str = ""
    lock_epoch: int = 0
    taken_over_at: float = -math.inf
    renewal: asyncio.Task[None] | None = None
    per_second: float = 0.0
    waiting: PriorityTally = dataclasses.field(default_factory=PriorityTally)
    _measured: tuple[float, float] = (-math.inf, 0)

    def build_lock_refusal(self) -> Refused:
        """Build the refusal of a call that needs the lock."""
        errors = [describe_lock_holder(self.other_holder)] if self.other_holder else []
        return build_refusal(503, "no-turn", self.trouble, errors=errors)

    def measure_rate(self, now: float) -> None:
        """Set `per_second` from the tokens since the last call."""
        (then, granted) = self._measured
        self._measured = (now, self.granted)
        self.per_second = round((self.granted - granted) / (now - then), 1)

    def take_tokens(self, call: RequestTurns, rate: float, now: float) -> tuple[list[float], float]:
        """Return the seconds until each token that is granted, and until the other requests ask again.

        Raises Refused 503 if the lock ends before the first token.
        """
        self.waiting.drop_ended(now)
        delays: list[float] = []
        while len(delays) < call.count:
            start = max(now, self.last + call.amount / rate)
            if start > now + GRANT_AHEAD or (delays and start >= self.until):
                break
            if start >= self.until:
                raise self.build_lock_refusal()
            self.last = start
            self.granted += call.amount
            self.waiting.add(call.priority, 1, start)
            delays.append(start - now)

        if len(delays) == call.count:
            return delays, 0.0
        retry_after = _choose_retry_delay()
        self.waiting.add(call.priority, call.count - len(delays), now + retry_after + RETRY_LATENCY)
        return delays, retry_after


def _choose_retry_delay() -> float:
    """Return a random delay, so that no process is always the first to ask again."""
    return GRANT_AHEAD * random.uniform(0.25, 0.75)


class SharedRates:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._lock_key = uuid.uuid4().hex
        self.schedules: dict[str, TokenSchedule] = {}
        self._closures: dict[str, KeyClosure] = {}
        self._last_answers: dict[str, tuple[NodeId, float]] = {}
        """Key -> the coordinator that last answered this node, and when."""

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

    def get_closure(self, key: str) -> KeyClosure:
        return self._closures.get(key) or KeyClosure()

    @handles
    async def request_turns(self, call: RequestTurns) -> Turns:
        """Get turns for the shards of a process on this node."""
        return await self.call_coordinator(call.key, GiveTurns(*msgspec.structs.astuple(call)))

    def _find_rate(self, call: RequestTurns) -> float | None:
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
        return key in self.schedules and self.schedules[key].until > read_boottime()

    def is_coordinator(self, key: str) -> bool:
        """Check whether this node grants the tokens of the key, or would unless another node holds its lock."""
        return self.holds_lock(key) or self._find_coordinator(key) == self._host.core.me

    async def call_coordinator(self, key: str, call: Call[R], *, timeout: float = GRANT_AHEAD) -> R:
        """Call the node that gives the turns of the key. Raises Refused."""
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
            raise build_refusal(503, "no-turn", str(error)) from None
        self._last_answers[key] = (node, read_boottime())
        return answer

    @handles
    async def give_turns(self, call: GiveTurns) -> Turns:
        """Raises Refused 409 if the key has no rate, and 503 without its lock."""
        rate = self._find_rate(call)
        schedule = await self.require_lock(call.key)
        now = read_boottime()

        closure = self._closures.get(call.key)
        if closure is None or not closure.is_closed(now):
            return self._grant_turns(call, schedule, rate, now)
        if wait := closure.compute_wait(now):
            return Turns(now=now, retry_after=wait, is_closed=True)

        turns = self._grant_turns(msgspec.structs.replace(call, count=min(call.count, 1)), schedule, rate, now)
        probe = closure.start_probe(now) if turns.delays else ""
        return msgspec.structs.replace(turns, retry_after=PROBE_POLL_INTERVAL, is_closed=True, probe=probe)

    def _grant_turns(self, call: GiveTurns, schedule: TokenSchedule, rate: float | None, now: float) -> Turns:
        if rate is None:
            return Turns(now=now, delays=[0.0] * call.count)
        delays, retry_after = schedule.take_tokens(call, rate * USABLE_SHARE, now)
        return Turns(now=now, delays=delays, interval=1 / rate, retry_after=retry_after)

    @handles
    async def record_response(self, call: RecordResponse) -> None:
        closure = self._closures.setdefault(call.key, KeyClosure())
        if call.is_rate_limited:
            closure.close(call.probe, call.retry_after, read_boottime())
        else:
            closure.end_probe(call.probe, read_boottime())
        await self.require_lock(call.key)  # if another node holds it, the caller repeats the report there

    async def require_lock(self, key: str) -> TokenSchedule:
        """Wait briefly for the lock of the key, unless this node holds it. Raises Refused 503."""
        schedule = self.ensure_lock(key, read_boottime())
        if schedule.until <= read_boottime() and schedule.renewal is not None:
            await asyncio.wait([schedule.renewal], timeout=LOCK_WAIT)
        if schedule.until <= read_boottime():
            raise schedule.build_lock_refusal()
        return schedule

    def ensure_lock(self, key: str, now: float) -> TokenSchedule:
        """Begin to take or renew the lock of the key, if that is due."""
        if key not in self.schedules:
            self.schedules[key] = TokenSchedule()
        schedule = self.schedules[key]
        if schedule.until < now + LOCK_TTL - GRANT_AHEAD and (schedule.renewal is None or schedule.renewal.done()):
            schedule.renewal = asyncio.create_task(self._acquire_lock(key, schedule))
        return schedule

    async def _acquire_lock(self, key: str, schedule: TokenSchedule) -> None:
        sent_at = read_boottime()
        me = self._host.core.me
        try:
            lock = await self._host.locks.acquire(LOCK_TENANT, key, holder=me, ttl=LOCK_TTL, key=self._lock_key)
        except Refused as refused:
            schedule.trouble = str(refused)
            schedule.other_holder = find_lock_holder(refused) or schedule.other_holder
            return

        if schedule.other_holder:
            schedule.taken_over_at = sent_at
        schedule.other_holder = ""
        may_have_moved = schedule.until <= sent_at and lock.token != schedule.lock_epoch + 1
        if may_have_moved:
            await self._adopt_last_token(key, schedule)
        schedule.lock_epoch = lock.token or 0
        schedule.until = sent_at + lock.expires_in

    async def _adopt_last_token(self, key: str, schedule: TokenSchedule) -> None:
        """Continue after the last token of the former coordinator. At a low rate, the next one is not due yet."""
        answers = await self._host.ask_live_nodes(ReadTokenAge(key))
        if ages := [age for age in answers.values() if age is not None]:
            schedule.last = read_boottime() - min(ages)

    @handles
    async def read_token_age(self, call: ReadTokenAge) -> float | None:
        schedule = self.schedules.get(call.key)
        return read_boottime() - schedule.last if schedule and schedule.granted else None

"""Shares the request rate of a server among all tasks on all nodes.

One node, the coordinator of a key, grants its tokens, evenly spaced. It holds a majority lock meanwhile, and grants no
token for a time after the lock expires. So the tokens of two nodes never mix, and a node that is cut off gets none.
Each request costs a call to that node. In return no part of the rate lies unused on an idle node, as it would if nodes
leased shares of it.

The coordinator also closes the key when a response reports a rate limit; see `KeyClosure`. It keeps that in memory
only. After a failover the key is open, and the next such response closes it again.
"""

import asyncio
import dataclasses
import math
import uuid

from collect_node.schema.spec import PerSecond
from gossip.identity import NodeId
from node.calls import Call, R, handles
from node.clock import read_boottime
from node.config.setting import Setting, drop_qualified_value
from node.execution.host.plugin_calls import KeyAdmission, ReportResponse, RequestAdmission, RequestTurn
from node.problems import Refused, build_refusal
from node.runtime.calls import NoAnswer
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
USABLE_SHARE = 0.975
"""The share of a rate that is used. Requests arrive less evenly than their turns: see `make bench ONLY=rate-limits`."""
LOCK_TENANT = "_rates"
"""The tenant of the locks. No real tenant has such a name."""
MAX_CLOSED_TIME = 900.0
"""The most seconds for which one response closes a key."""
MIN_BACKOFF = 1.0
MAX_BACKOFF = 60.0
"""A response that names no time closes a key for `MIN_BACKOFF` seconds. Each limited probe doubles that, up to this."""
PROBE_TIMEOUT = 30.0
"""Seconds after which a probe that was not reported counts as lost."""
PROBE_POLL_INTERVAL = 0.25
"""Seconds after which other requests ask again while a probe is under way."""


class GiveTurn(RequestTurn, name="rate.give"):
    """The node of a shard -> the node that gives the turns of the key."""


class GiveAdmission(RequestAdmission, name="rate.give-admission"):
    """The node of a shard -> the coordinator of the key."""


class RecordResponse(ReportResponse, name="rate.record"):
    """The node of a shard -> the coordinator of the key."""


class KeyClosure:
    """Tracks whether a rate limit has closed one key.

    A closed key admits no request until its period ends. Then it admits one, the probe. The key opens unless the probe
    is limited too. It also opens if the probe is lost.
    """

    def __init__(self) -> None:
        self._period_end = -math.inf
        self._opens_at = -math.inf
        """Infinite until a probe is admitted. Then it is the time at which the probe counts as lost."""
        self._probe: str | None = None
        self._backoff = MIN_BACKOFF

    def is_closed(self, now: float) -> bool:
        return now < self._opens_at

    def is_probe(self, request: str) -> bool:
        return request == self._probe

    def admit_request(self, request: str, now: float) -> KeyAdmission:
        """Decide on a request. The first one after the period becomes the probe."""
        if not self.is_closed(now):
            return KeyAdmission()
        if now < self._period_end:
            return KeyAdmission(wait=self._period_end - now)
        if self._probe not in (None, request):
            return KeyAdmission(wait=PROBE_POLL_INTERVAL)

        if not request:  # a node of 3.2.0 reports no response, so its probe is lost from the start
            self._opens_at = now
            return KeyAdmission()
        self._probe = request
        self._opens_at = now + PROBE_TIMEOUT
        return KeyAdmission(is_probe=True)

    def close(self, request: str, retry_after: float | None, now: float) -> None:
        """Close the key after a limited request. A period that is already running is never shortened."""
        if not self.is_closed(now):
            self._backoff = MIN_BACKOFF
        elif self.is_probe(request):
            self._backoff = min(2 * self._backoff, MAX_BACKOFF)

        period = self._backoff if retry_after is None else min(retry_after, MAX_CLOSED_TIME)
        self._period_end = max(self._period_end, now + period)
        self._opens_at = math.inf
        self._probe = None

    def end_probe(self, request: str, now: float) -> None:
        """Open the key, unless another response has closed it again since this request became the probe."""
        if self.is_probe(request):
            self._opens_at = now


@dataclasses.dataclass
class TokenSchedule:
    """One key's tokens. `last`: time of the last token. `until`: when the lock ends. `trouble`: why it is not held."""

    last: float = -math.inf
    until: float = 0.0
    granted: float = 0
    trouble: str = "its lock is not held yet"
    renewal: asyncio.Task[None] | None = None
    per_second: float = 0.0
    _measured: tuple[float, float] = (-math.inf, 0)

    def measure_rate(self, now: float) -> None:
        """Set `per_second` from the tokens since the last call."""
        (then, granted) = self._measured
        self._measured = (now, self.granted)
        self.per_second = round((self.granted - granted) / (now - then), 1)

    def take_token(self, amount: float, rate: float, now: float) -> tuple[bool, float]:
        """Return whether a token was granted, and the seconds until its time or the next try. Raises Refused."""
        start = max(now, self.last + amount / rate)
        if start > now + GRANT_AHEAD:
            return False, GRANT_AHEAD / 2
        if start >= self.until:
            raise build_refusal(503, "no-turn", self.trouble)
        self.last = start
        self.granted = self.granted + amount
        return True, start - now


class SharedRates:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._lock_key = uuid.uuid4().hex
        self.schedules: dict[str, TokenSchedule] = {}
        self._closures: dict[str, KeyClosure] = {}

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

    @handles
    async def request_turn(self, call: RequestTurn) -> tuple[bool, float, float]:
        """Get a turn for a shard on this node."""
        return await self.call_coordinator(call.key, GiveTurn(call.key, call.amount, call.rate, call.request))

    @handles
    async def request_admission(self, call: RequestAdmission) -> KeyAdmission:
        """Ask the coordinator for a shard on this node."""
        try:
            return await self.call_coordinator(call.key, GiveAdmission(call.key, call.request))
        except Refused as refused:
            if refused.problem.status == 501:  # a coordinator of 3.2.0 never closes a key
                return KeyAdmission()
            raise

    @handles
    async def report_response(self, call: ReportResponse) -> None:
        """Tell the coordinator for a shard on this node."""
        report = RecordResponse(call.key, call.request, call.is_rate_limited, call.retry_after)
        await self.call_coordinator(call.key, report)

    def _find_coordinator(self, key: str) -> NodeId:
        ownership = self._host.core.ownership
        storing = [node for node in ownership.get_live_nodes() if ownership.members[node].meta.weight]
        return choose_node(key, dict.fromkeys(sorted(storing or ownership.get_live_nodes()), 0.0)) or ownership.me

    def is_coordinator(self, key: str) -> bool:
        """Check whether this node grants the tokens of the key."""
        return self._find_coordinator(key) == self._host.core.ownership.me

    async def call_coordinator(self, key: str, call: Call[R]) -> R:
        """Call the node that gives the turns of the key. Raises Refused."""
        try:
            return await self._host.rpc.call_node(self._find_coordinator(key), call, timeout=GRANT_AHEAD)
        except NoAnswer as error:
            raise build_refusal(503, "no-turn", str(error)) from None

    @handles
    async def give_turn(self, call: GiveTurn) -> tuple[bool, float, float]:
        """Return the result of `TokenSchedule.take_token`, and the seconds between two turns."""
        now = read_boottime()
        rate = self.get_rate(call.key, call.rate)
        schedule = self.ensure_lock(call.key, now)

        closure = self._closures.get(call.key)
        if closure is not None and closure.is_closed(now):
            if call.request and not closure.is_probe(call.request):
                raise build_refusal(429, "busy", f"a rate limit has closed the key {call.key}")
            if closure.admit_request(call.request, now).wait:  # a refusal would cost a task of 3.2.0 its attempts
                return False, GRANT_AHEAD, 1 / rate
        return (*schedule.take_token(call.amount, rate * USABLE_SHARE, now), 1 / rate)

    @handles
    async def give_admission(self, call: GiveAdmission) -> KeyAdmission:
        closure = self._closures.get(call.key)
        return KeyAdmission() if closure is None else closure.admit_request(call.request, read_boottime())

    @handles
    async def record_response(self, call: RecordResponse) -> None:
        closure = self._closures.setdefault(call.key, KeyClosure())
        if call.is_rate_limited:
            closure.close(call.request, call.retry_after, read_boottime())
        else:
            closure.end_probe(call.request, read_boottime())

    def ensure_lock(self, key: str, now: float) -> TokenSchedule:
        """Begin to take or renew the lock of the key, if that is due."""
        schedule = self.schedules.setdefault(key, TokenSchedule())
        if schedule.until < now + LOCK_TTL - GRANT_AHEAD and (schedule.renewal is None or schedule.renewal.done()):
            schedule.renewal = asyncio.create_task(self._acquire_lock(key, schedule))
        return schedule

    async def _acquire_lock(self, key: str, schedule: TokenSchedule) -> None:
        sent_at = read_boottime()
        name = self._host.config.node.name
        try:
            lock = await self._host.locks.acquire(LOCK_TENANT, key, holder=name, ttl=LOCK_TTL, key=self._lock_key)
        except Refused as refused:
            schedule.trouble = str(refused)
        else:
            schedule.until = sent_at + lock.expires_in

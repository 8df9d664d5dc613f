"""Shares the request rate of a target among all tasks on all nodes.

One node gives out the turns of a key, evenly spaced. It holds a majority lock meanwhile, and gives no turn that
falls after the lock expires. So the turns of two nodes never mix, and a node that is cut off gets none.

Each request costs a call to that node. In return no part of the rate lies unused on an idle node, as it would if
nodes leased portions of it.
"""

import asyncio
import dataclasses
import math
import uuid

from collect_node.schema.spec import PerSecond
from gossip.identity import NodeId
from node.calls import Call, R, handles
from node.clock import boottime
from node.config.setting import Setting
from node.execution.plugin_calls import RequestTurn
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer
from node.service import Host
from sharding.placement import choose

RATES: Setting[float | None] = Setting(
    "rates.*",
    PerSecond,
    None,
    'Requests that all tasks with this `rate_key` may send together, such as "50/s".',
)
TTL = 4.0
"""The lock's lifetime in seconds. After its holder dies, no request is sent for about this long."""
AHEAD = 1.0
"""Seconds for which turns are given in advance. A new rate takes effect after this long."""
USED = 0.975
"""The share of a rate that is used. Requests arrive less evenly than their turns: see `make bench ONLY=rate-limits`."""
OWNER = "_rates"
"""The tenant of the locks. No real tenant has such a name."""


class GiveTurn(RequestTurn, name="rate.give"):
    """The node of a shard -> the node that gives the turns of the key."""


@dataclasses.dataclass
class Turns:
    """One key's turns. `last`: time of the last turn. `until`: when the lock ends. `trouble`: why it is not held."""

    last: float = -math.inf
    until: float = 0.0
    given: float = 0
    trouble: str = "its lock is not held yet"
    renewal: asyncio.Task[None] | None = None
    per_second: float = 0.0
    _measured: tuple[float, float] = (-math.inf, 0)

    def measure(self, now: float) -> None:
        """Set `per_second` from the turns since the last call."""
        (then, given), self._measured = self._measured, (now, self.given)
        self.per_second = round((self.given - given) / (now - then), 1)

    def take(self, amount: float, rate: float, now: float) -> tuple[bool, float]:
        """Whether a turn was given, and the seconds until that turn or until the next try. Raises Refused."""
        turn = max(now, self.last + amount / rate)
        if turn > now + AHEAD:
            return False, AHEAD / 2
        if turn >= self.until:
            raise refuse(503, "no-turn", self.trouble)
        self.last, self.given = turn, self.given + amount
        return True, turn - now


class SharedRates:
    def __init__(self, host: Host) -> None:
        self._host, self._life = host, uuid.uuid4().hex
        self.turns: dict[str, Turns] = {}

    def rate(self, key: str, of_task: float | None) -> float:
        """The setting, or else the rate of the task. Raises Refused 409."""
        if (rate := self._host.settings.get(RATES, key) or of_task) is None:
            remedy = f"add limits.rate, or have an admin set one with `collect config set rates.{key} 50/s`"
            raise refuse(409, "no-rate", f"limits.rate_key {key!r} has no rate; {remedy}")
        return rate

    @handles
    async def request_turn(self, call: RequestTurn) -> tuple[bool, float, float]:
        """Get a turn for a shard on this node."""
        return await self.call_keeper(call.key, GiveTurn(call.key, call.amount, call.rate))

    def _keeper(self, key: str) -> NodeId:
        ownership = self._host.core.ownership
        storing = [node for node in ownership.live() if ownership.members[node].meta.weight]
        return choose(key, dict.fromkeys(sorted(storing or ownership.live()), 0.0)) or ownership.me

    def keeps(self, key: str) -> bool:
        """Whether this node gives the turns of the key."""
        return self._keeper(key) == self._host.core.ownership.me

    def tick(self, now: float) -> None:
        for turns in self.turns.values():
            turns.measure(now)

    async def call_keeper(self, key: str, call: Call[R]) -> R:
        """Call the node that gives the turns of the key. Raises Refused."""
        try:
            return await self._host.rpc.call(self._keeper(key), call, timeout=AHEAD)
        except NoAnswer as error:
            raise refuse(503, "no-turn", str(error)) from None

    @handles
    async def give_turn(self, call: GiveTurn) -> tuple[bool, float, float]:
        """Return the result of `Turns.take`, and the seconds between two turns."""
        now, rate = boottime(), self.rate(call.key, call.rate)
        return (*self.hold(call.key, now).take(call.amount, rate * USED, now), 1 / rate)

    def hold(self, key: str, now: float) -> Turns:
        """Begin to take or renew the lock of the key, if that is due."""
        turns = self.turns.setdefault(key, Turns())
        if turns.until < now + TTL - AHEAD and (turns.renewal is None or turns.renewal.done()):
            turns.renewal = asyncio.create_task(self._lock(key, turns))
        return turns

    async def _lock(self, key: str, turns: Turns) -> None:
        asked, name = boottime(), self._host.config.node.name
        try:
            lock = await self._host.locks.acquire(OWNER, key, holder=name, ttl=TTL, key=self._life)
        except Refused as refused:
            turns.trouble = str(refused)
        else:
            turns.until = asked + lock.expires_in

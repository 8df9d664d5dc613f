"""Decides when the tasks that wait for a key in the stewards' backlogs may start.

A steward asks the key's coordinator for admissions, and the call waits there. The coordinator serves the highest
priority first, and the stewards of one priority in turn. It admits just enough tasks to keep a short queue of requests
at the key. Only requests of at least the same priority count. So the next page of a running task goes before a new task
of equal priority, but an urgent task starts beside less urgent ones.

Admissions enforce nothing; tokens and permits do. So no admission is stored, renewed or given back.
"""

import asyncio
import dataclasses
import math

import msgspec

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.problems import Refused
from node.core.scheduling.closed_keys import admit_probe, list_probe_candidates
from node.core.scheduling.rate_queues import Demand, RateKey
from node.execution.host.shared_rate import CLOSED_KEY, qualify_rate_key
from node.service import ServiceHost
from node.services.resources.permits import PermitQueue, SharedPermits
from node.services.resources.rates import RATES, PriorityTally, SharedRates

WINDOW = 0.6
"""Seconds of tokens for which tasks are admitted. With a backlog, about half of these tasks are still starting.

Shorter: tokens go unused on a busy node, where a task is slow to start. Longer: more places are taken by waiting tasks.
"""
MIN_WINDOW = 2
"""The same in tasks, for low limits: one that has its reservation, and the next."""
MAX_START_TIME = 2.0
"""The most seconds for which an admitted task is expected to make its first request. It may never make one."""
POLL_TIMEOUT = 1.0
"""Seconds for which a steward's call waits. It then asks again, perhaps another coordinator."""
MIN_CHECK_INTERVAL = 0.04
MAX_CHECK_INTERVAL = 0.25
"""Seconds between two checks for room while stewards wait. The higher the rate, the shorter."""
RESERVATION_TIME = 0.25
"""Seconds for which lower priorities wait for the next call of a steward that has got less than it asked for."""
STARVED_AFTER = 10.0
"""Seconds after which one task is admitted although running tasks use the whole limit. They may never end."""
MAX_STARVED_AFTER = 600.0
"""That time doubles with each such admission, up to this, because each of them takes a place."""


class Admissions(msgspec.Struct, frozen=True):
    """`jobs`: how many may be leased. `is_closed`: a rate limit has closed the key."""

    jobs: int
    is_closed: bool = False


class AdmitJobs(Call[Admissions], name="rate.admit"):
    """A steward -> the coordinator of the key: admit up to `jobs` jobs of this priority.

    `rate`: the rate of their task.
    """

    key: str
    steward: NodeId
    priority: int
    jobs: int
    rate: float | None


@dataclasses.dataclass(eq=False)
class _Poll:
    call: AdmitJobs
    admitted: asyncio.Future[int]


class _KeyGate:
    """What the coordinator knows of the admissions of one key.

    `starting`: the tasks that were just admitted, and may not have asked for a token yet.
    """

    def __init__(self, now: float) -> None:
        self.polls: list[_Poll] = []
        self.starting = PriorityTally()
        self.timer: asyncio.TimerHandle | None = None
        self.polled_at = now
        self.admitted_at = -math.inf
        self.waiting_since = now
        self.patience = STARVED_AFTER
        self._served_at: dict[NodeId, float] = {}
        self._reserved_priority = 0
        self._reserved_until = -math.inf

    def pick_poll(self, now: float) -> _Poll | None:
        """Return the call to serve next. None if there is none, or a higher priority is about to call again."""
        polls = [poll for poll in self.polls if not poll.admitted.done()]
        if now < self._reserved_until:
            polls = [poll for poll in polls if poll.call.priority >= self._reserved_priority]
        return min(
            polls, key=lambda poll: (-poll.call.priority, self._served_at.get(poll.call.steward, 0.0)), default=None
        )

    def answer_poll(self, poll: _Poll, jobs: int, now: float) -> None:
        poll.admitted.set_result(jobs)
        self.admitted_at = self.waiting_since = self._served_at[poll.call.steward] = now
        self._reserved_priority = poll.call.priority
        self._reserved_until = now + RESERVATION_TIME if jobs < poll.call.jobs else -math.inf


class AdmissionControl:
    """The coordinator's side."""

    def __init__(self, host: ServiceHost, rates: SharedRates, permits: SharedPermits) -> None:
        self._host = host
        self._rates = rates
        self._permits = permits
        self._gates: dict[str, _KeyGate] = {}
        permits.on_release = self._serve_polls

    @handles
    async def admit_jobs(self, call: AdmitJobs) -> Admissions:
        """Wait until the key has room. Raises Refused 409 if it has no limit, and 503 without its lock."""
        key = call.key
        if self._permits.get_setting(key) is None:
            self._rates.get_rate(key, call.rate)
        await self._rates.require_lock(key)

        now = read_boottime()
        if key not in self._gates:
            self._gates[key] = _KeyGate(now)
        gate = self._gates[key]
        gate.polled_at = now

        poll = _Poll(call, asyncio.get_running_loop().create_future())
        gate.polls.append(poll)
        try:
            self._serve_polls(key)
            if not poll.admitted.done():
                await asyncio.wait([poll.admitted], timeout=POLL_TIMEOUT)
        finally:
            gate.polls.remove(poll)
        jobs = poll.admitted.result() if poll.admitted.done() else 0
        return Admissions(jobs, self._rates.get_probe_timer(key).is_holding(read_boottime()))

    def drop_unused_gates(self, now: float) -> None:
        for key, gate in list(self._gates.items()):
            if not gate.polls and now > gate.polled_at + POLL_TIMEOUT + MAX_START_TIME:
                del self._gates[key]

    def _serve_polls(self, key: str) -> None:
        """Answer the waiting calls for which the key has room, and set a timer for the others."""
        gate = self._gates.get(key)
        if gate is None:
            return

        now = read_boottime()
        while (poll := gate.pick_poll(now)) is not None:
            jobs = self._decide_jobs(gate, poll.call, now)
            if not jobs:
                break
            self._expect_requests(gate, poll.call, jobs, now)
            gate.answer_poll(poll, jobs, now)

        waiting = next((poll.call for poll in gate.polls if not poll.admitted.done()), None)
        if waiting is not None and gate.timer is None:
            half_interval = 0.5 / (self._find_rate(waiting) or 1)
            delay = min(max(half_interval, MIN_CHECK_INTERVAL), MAX_CHECK_INTERVAL)
            gate.timer = asyncio.get_running_loop().call_later(delay, self._on_timer, key, gate)

    def _on_timer(self, key: str, gate: _KeyGate) -> None:
        gate.timer = None
        self._serve_polls(key)

    def _decide_jobs(self, gate: _KeyGate, call: AdmitJobs, now: float) -> int:
        """Return how many jobs of the call to admit now."""
        timer = self._rates.get_probe_timer(call.key)
        if timer.is_holding(now):
            gate.waiting_since = now
            needs_probe = not timer.compute_wait(now) and now > gate.admitted_at + MAX_START_TIME
            return 1 if needs_probe else 0

        rate = self._find_rate(call)
        jobs = min(call.jobs, self._count_room_by_rate(gate, call, now), self._count_room_by_permits(call, now))
        if jobs > 0:
            gate.patience = STARVED_AFTER
            return jobs

        # At a low rate, a long wait is only the wait for the next reservation.
        reservation_time = (MIN_WINDOW + 1) / rate if rate else 0.0
        if now > gate.waiting_since + gate.patience + reservation_time:
            gate.patience = min(2 * gate.patience, MAX_STARVED_AFTER)
            return 1
        return 0

    def _count_room_by_rate(self, gate: _KeyGate, call: AdmitJobs, now: float) -> int:
        rate = self._find_rate(call)
        if rate is None:
            return call.jobs

        window = _compute_window(rate)
        waiting = self._rates.schedules[call.key].waiting
        room = window - waiting.count_from(call.priority, now) - gate.starting.count_from(call.priority, now)
        is_worth_a_lease = room >= min(call.jobs, window // 10)
        return room if is_worth_a_lease else 0

    def _count_room_by_permits(self, call: AdmitJobs, now: float) -> int:
        setting = self._permits.find_share(call.key)
        if setting is None:
            return call.jobs

        queue = self._permits.permits.get(call.key) or PermitQueue()
        limit = queue.compute_limit(setting)
        return limit + max(MIN_WINDOW, limit // 2) - queue.count_requests(call.priority, now)

    def _expect_requests(self, gate: _KeyGate, call: AdmitJobs, jobs: int, now: float) -> None:
        """Count the admitted jobs until their requests can be seen.

        For a rate they count for half a window. So tasks are admitted at up to twice the rate while no request waits,
        however long they take to start, and even if some make no request.
        """
        if rate := self._find_rate(call):
            gate.starting.add(call.priority, jobs, now + min(_compute_window(rate) / rate / 2, MAX_START_TIME))
        if self._permits.get_setting(call.key) is not None:
            self._permits.ensure_queue(call.key, now).starting.add(call.priority, jobs, now + MAX_START_TIME / 2)

    def _find_rate(self, call: AdmitJobs) -> float | None:
        """Return the part of the key's rate that this node grants."""
        rate = self._host.settings.get(RATES, call.key) or call.rate
        if rate is None:
            return None
        return self._rates.schedules[call.key].locks.share.divide_rate(rate)


def _compute_window(rate: float) -> int:
    return max(MIN_WINDOW, math.ceil(WINDOW * rate))


class AdmissionRequests:
    """The steward's side: asks for the admissions that its backlog needs."""

    def __init__(self, host: ServiceHost, rates: SharedRates) -> None:
        self._host = host
        self._rates = rates
        self._queues = host.core.scheduler.backlog.rate_queues
        self._queues.on_demand = self._on_demand
        self._changed_keys: set[RateKey] = set()
        self._has_changes = asyncio.Event()
        self._open_calls: set[tuple[RateKey, int]] = set()
        """By key and priority, so that an urgent task does not wait for the answer to an earlier call."""

    def _on_demand(self, key: RateKey) -> None:
        self._changed_keys.add(key)
        self._has_changes.set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as calls:
            while True:
                await self._has_changes.wait()
                self._has_changes.clear()
                while self._changed_keys:
                    key = self._changed_keys.pop()
                    queue = self._queues.queues.get(key)
                    demand = queue.find_demand() if queue else None
                    if demand is not None and (key, demand.priority) not in self._open_calls:
                        self._open_calls.add((key, demand.priority))
                        calls.create_task(self._request_admissions(key, demand))

    async def _request_admissions(self, key: RateKey, demand: Demand) -> None:
        jobs, obstacle = await self._ask_coordinator(qualify_rate_key(*key), demand)
        self._open_calls.remove((key, demand.priority))
        is_probe = jobs > 0 and obstacle == CLOSED_KEY
        unspent = jobs
        if is_probe and self._admit_untried_task(key):
            unspent -= 1
        self._queues.add_admissions(key, unspent, obstacle)
        if jobs:
            self._host.driver.flush_soon()

    def _admit_untried_task(self, key: RateKey) -> bool:
        """Probe with a task that has not been limited yet. Returns whether there is one."""
        scheduler = self._host.core.scheduler
        queue = self._queues.queues.get(key)
        if queue is None:
            return False
        untried, _ = list_probe_candidates(queue, scheduler.now)
        if untried:
            admit_probe(scheduler, queue, untried)
        return bool(untried)

    async def _ask_coordinator(self, key: str, demand: Demand) -> tuple[int, str]:
        """Return the number of admissions, and the obstacle for `RateQueues.add_admissions`."""
        call = AdmitJobs(key, self._host.core.me, demand.priority, demand.jobs, demand.rate)
        try:
            answer = await self._rates.call_coordinator(key, call, timeout=3 * POLL_TIMEOUT)
        except Refused as refused:
            # Tasks start one by one. If the trouble lasts they fail, so the user is told.
            await asyncio.sleep(POLL_TIMEOUT)
            return 1, f", which gives no turns: {refused}"
        return answer.jobs, CLOSED_KEY if answer.is_closed else ""

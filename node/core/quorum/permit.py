"""Which jobs of tasks with `on_partition = "pause"` may run on this node, and until when.

The executor asks the steward how much time is left on the slot's lease, and names its jobs. It counts that time on
its own clock, from when it asked. A job starts when it has enough time, and is stopped before the time ends: first
with a last commit, then without. This works without contact to any other node.

Time is granted to a job, not to a slot. An executor that was unreachable may still have a job that was leased to
another node meanwhile, or that an earlier steward leased. Time granted to other jobs of the slot does not count for
it.
"""

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.effects import Stop
from node.core.protocol.jobs import Job, JobKey
from sharding.ids import parse
from state.replication.messages import Send

DRIFT = 0.98
"""The part of the granted time that is used. It covers two clocks that are each off by 1 %."""
URGENT = 0.2
"""Seconds between two questions while a job waits to start."""


class _Held:
    __slots__ = ("job", "owner", "since", "slot", "stop", "until", "waits")

    def __init__(self, job: Job, owner: NodeId, slot: int, now: float) -> None:
        self.job, self.owner, self.slot, self.since = job, owner, slot, now
        self.until = now
        self.waits = True
        self.stop: bool | None = None
        """None: not told to stop. True: told to stop after a last commit. False: told to stop at once."""


class RunPermits:
    """`ttl`: how long slot leases last, in seconds."""

    def __init__(self, ttl: float) -> None:
        self.ttl = ttl
        self._held: dict[JobKey, _Held] = {}
        self._next = 0.0
        self.ready: list[Job] = []
        """Jobs that may start."""

    def add(self, job: Job, owner: NodeId, now: float) -> None:
        """A job was leased to this node. It appears in `ready` when it may start."""
        task = parse(job.key.task)
        if task is not None:
            self._held[job.key] = _Held(job, owner, task.slot, now)
            self._next = 0.0

    def owned(self, key: JobKey, owner: NodeId) -> None:
        """Another steward has leased the job to this node."""
        if key in self._held:
            self._held[key].owner = owner

    def waits(self, key: JobKey) -> bool:
        held = self._held.get(key)
        return held is not None and held.waits

    def remove(self, key: JobKey) -> None:
        self._held.pop(key, None)

    def told(self, steward: NodeId, told: messages.PauseTold, now: float) -> None:
        """The steward answers the question that this node sent at `told.stamp`."""
        if told.stamp > now:
            return
        not_leased = set(told.not_leased)
        for key, held in self._held.items():
            seconds = told.slots.get(held.slot)
            if seconds is None or held.owner != steward or held.since > told.stamp or key in not_leased:
                continue
            held.until = max(held.until, told.stamp + min(seconds, self.ttl) * DRIFT)
            if held.waits and held.until - now > self.ttl / 4:
                held.waits = False
                self.ready.append(held.job)

    def tick(self, now: float) -> list[Send | Stop]:
        if not self._held:
            return []
        out: list[Send | Stop] = []
        for key, held in self._held.items():
            left = held.until - now
            if held.waits or left > self.ttl / 5:
                continue
            drain = left > self.ttl / 12
            if held.stop is None or (held.stop and not drain):
                held.stop = drain
                out.append(Stop(key, drain))
        if now >= self._next:
            out += self._questions(now)
        return out

    def _questions(self, now: float) -> list[Send | Stop]:
        waiting = any(held.waits for held in self._held.values())
        self._next = now + (URGENT if waiting else self.ttl / 8)
        jobs: dict[NodeId, list[JobKey]] = {}
        for key, held in self._held.items():
            jobs.setdefault(held.owner, []).append(key)
        return [Send(owner, self._question(keys, now)) for owner, keys in sorted(jobs.items())]

    def _question(self, keys: list[JobKey], now: float) -> messages.PauseAsk:
        return messages.PauseAsk(now, sorted({self._held[key].slot for key in keys}), sorted(keys))

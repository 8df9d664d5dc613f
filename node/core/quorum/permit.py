"""Which jobs of tasks with `on_partition = "pause"` may run on this node, and until when.

The executor asks the steward how much time is left on the slot's lease, and names its jobs. It counts that time on
its own clock, from when it asked. A job starts when it has enough time, and is stopped before the time ends: first
with a last commit, then without. This works without contact to any other node.

Time is granted to a job, not to a slot. An executor that was unreachable may still have a job that was leased to
another node meanwhile, or that an earlier steward leased. Time granted to other jobs of the slot does not count for
it.
"""

from dataclasses import dataclass

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.effects import StopJob
from node.core.protocol.jobs import Job, JobKey
from sharding.ids import parse_task_id
from state.replication.messages import Send

CLOCK_DRIFT_FACTOR = 0.98
"""The part of the granted time that is used. It covers two clocks that are each off by 1 %."""
WAITING_POLL_INTERVAL = 0.2
"""Seconds between two requests while a job waits to start."""


@dataclass(slots=True, eq=False)
class _Permit:
    """The permission to run one job for a limited time.

    Attributes:
        owner: The steward that has leased the job.
        since: When the job was leased.
        until: When its time ends.
        waits: Whether it has not started yet.

    """

    job: Job
    owner: NodeId
    slot: int
    since: float
    until: float
    waits: bool = True
    stop: bool | None = None
    """How the job was told to stop: True after a last commit, False at once. None if it was not told to."""


class RunPermits:
    """The permits of the jobs that pause during a partition. `ttl` is the duration of slot leases, in seconds."""

    def __init__(self, ttl: float) -> None:
        self.ttl = ttl
        self._permits: dict[JobKey, _Permit] = {}
        self._next_request_at = 0.0
        self.ready: list[Job] = []
        """Jobs that may start."""

    def add(self, job: Job, owner: NodeId, now: float) -> None:
        """Register a job that was leased to this node. It appears in `ready` when it may start."""
        if (task := parse_task_id(job.key.task)) is not None:
            self._permits[job.key] = _Permit(job, owner, task.slot, since=now, until=now)
            self._next_request_at = 0.0

    def set_owner(self, key: JobKey, owner: NodeId) -> None:
        """Record that another steward has leased the job to this node."""
        if key in self._permits:
            self._permits[key].owner = owner

    def is_job_waiting(self, key: JobKey) -> bool:
        return key in self._permits and self._permits[key].waits

    def remove(self, key: JobKey) -> None:
        self._permits.pop(key, None)

    def handle_reply(self, steward: NodeId, reply: messages.PermitReply, now: float) -> None:
        """Extend the time of this node's jobs by what the steward has granted, counted from when it was asked.

        A waiting job that now has enough time is added to `ready`.
        """
        if reply.stamp > now:
            return
        not_leased = set(reply.not_leased)
        for key, permit in self._permits.items():
            seconds = reply.slots.get(permit.slot)
            if seconds is None or key in not_leased:
                continue
            if permit.owner != steward or permit.since > reply.stamp:  # the request was not about this lease
                continue
            permit.until = max(permit.until, reply.stamp + min(seconds, self.ttl) * CLOCK_DRIFT_FACTOR)
            if permit.waits and permit.until - now > self.ttl / 4:
                permit.waits = False
                self.ready.append(permit.job)

    def tick(self, now: float) -> list[Send | StopJob]:
        """Stop the jobs whose time runs out, and ask the stewards for more time."""
        if not self._permits:
            return []
        out: list[Send | StopJob] = []
        for key, permit in self._permits.items():
            left = permit.until - now
            if permit.waits or left > self.ttl / 5:
                continue

            # A job is first asked to commit and stop. Shortly before its time ends, it is stopped at once.
            drain = left > self.ttl / 12
            if permit.stop is None or (permit.stop and not drain):
                permit.stop = drain
                out.append(StopJob(key, drain))

        if now >= self._next_request_at:
            out += self._build_requests(now)
        return out

    def _build_requests(self, now: float) -> list[Send | StopJob]:
        waiting = any(permit.waits for permit in self._permits.values())
        self._next_request_at = now + (WAITING_POLL_INTERVAL if waiting else self.ttl / 8)
        jobs: dict[NodeId, list[JobKey]] = {}
        for key, permit in self._permits.items():
            jobs.setdefault(permit.owner, []).append(key)
        return [
            Send(owner, messages.PermitRequest(now, sorted({self._permits[key].slot for key in keys}), sorted(keys)))
            for owner, keys in sorted(jobs.items())
        ]

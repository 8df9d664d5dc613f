"""Decides when a worker process must be killed: it hangs, is frozen, ignores a stop, or uses too much memory.

The event loop of a worker sends a heartbeat several times a second. A job that waits for a slow server, or works in a
thread, does not interrupt the heartbeat, however long it takes. Code that blocks the event loop does, and so does C
code that holds the interpreter lock, such as a regular expression that backtracks. The Python functions of users run in
threads, so the heartbeat names their calls in progress, and each call has a time limit.

The plain methods of an outside plugin run in threads too, and have no time limit. But a thread cannot be interrupted.
So if its job is stopped or times out, the call is *overdue*, and only the end of the worker ends it for certain.

Wall time cannot tell a hang from a host that was suspended or is overloaded. The watchdog therefore counts only the
time that the node has observed itself, and while a worker is silent it counts the CPU time that the worker was given.

Suspects. If a worker served several tasks, the node cannot tell which of them was at fault. All of them become
suspects. A repeated suspect gets a worker of its own for a probation period, so that its next fault can be attributed
to it. An innocent task passes its probation and shares workers again. The period doubles with each further incident,
so it eventually exceeds the time that a faulty task needs to bring its worker down.

Memory. Only a process can be measured and killed. So a job under a memory limit shares its worker only
with jobs under the same limits. A job that uses outside plugins is kept apart in the same way.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import UNLEASED_KINDS, Job, JobKey
from node.execution.host.shared_rate import qualify_rate_key

MAX_STEP = 1.0
"""Seconds that one check counts at most. After a longer gap between two checks, the node was not running either."""

UNRESPONSIVE_AFTER = 2.0
"""Seconds without a heartbeat after which a worker is unresponsive and gets no new jobs."""

STRAIN_CPU = 1.0
"""Seconds of computing without a pause after which a worker is *strained*: remote sinks and deliveries avoid it."""
STRAIN_SECONDS = 10.0
"""Seconds for which a worker still counts as strained after it has stopped computing."""

HANG_CPU = 60.0
"""Seconds of CPU time without a heartbeat that count as a hang. Parsing the largest allowed response takes about 10."""

HANG_BLOCKED = 300.0
"""Seconds without a heartbeat that count as a hang if the worker sleeps, as in a deadlock or a blocking driver."""

MAX_FROZEN = 30.0
"""Seconds for which a worker may stay stopped by a signal or by its disk while the node runs."""

STOP_GRACE = 10.0
"""Seconds in which a job must end after it was told to stop, not counting the time in which it commits."""

COMMIT_GRACE = 120.0
"""Seconds in which a job must end after it was told to stop, even if it is still committing."""

Activity = Literal["running", "sleeping", "frozen"]
INCIDENTS_TO_ISOLATE = 2
"""Deaths of its worker after which a task runs alone. A single one often has another cause, such as a `kill`."""

FIRST_PROBATION = 5.0
"""Seconds for which a suspect first runs alone. A longer time would delay other suspects that need a worker."""

INCIDENT_TTL = 3600.0
"""Seconds after its worker last crashed, hung or ran out of memory at which a task is no longer a suspect."""
BYTES_PER_WORKER = 512 << 20
"""A memory limit allows one worker per this many bytes. With more, the interpreters alone would use it up."""

ScopeKind = Literal["node", "tenant", "task", "target", "plugin"]


class KillReason(NamedTuple):
    """Why a worker was killed or has died. `fault` says who caused it:

    "crash", "hang"  one of its tasks
    "stop"           a job that had to stop; the other jobs can simply start again
    "host"           the host, which is frozen or cannot start workers
    "retired"        a function whose job has ended; see `retirement`
    "memory"         several workers, which have exceeded a memory limit together

    `late_job` is the job of the `OverdueCall` for which the worker was killed, if there is one.
    """

    reason: str
    fault: Literal["crash", "hang", "stop", "host", "retired", "memory"]
    late_job: JobKey | None = None


class OverdueCall(NamedTuple):
    """A call of a plugin's plain method that goes on in its thread, although its job has given up on it.

    Attributes:
        number: Identifies the call within its worker.
        job: The job that has made the call, if it is known.
        description: Names the plugin, the method and the line, as in "the sink acme did not return from write".

    """

    number: int
    job: JobKey | None
    description: str


@dataclass(slots=True)
class _StopRequest:
    """The time that has passed since a job was told to stop.

    Attributes:
        waited: The seconds in total.
        ignored: The seconds in which the job was not committing.

    """

    waited: float = 0.0
    ignored: float = 0.0


class Watchdog:
    """Watches one worker. It has no clock of its own: call `check` a few times a second."""

    def __init__(self) -> None:
        self._silent = self._spinning = self._blocked = self._frozen = self._busy = self._strain = 0.0
        self._committing: Collection[JobKey] = ()
        self._time_left: dict[JobKey, float] = {}
        self._call_seconds: dict[int, float] = {}
        self._overdue_calls: Sequence[OverdueCall] = ()
        self._overdue_seconds: dict[int, float] = {}
        self.stops: dict[JobKey, _StopRequest] = {}
        """The jobs that were told to stop and have not ended."""

    @property
    def responsive(self) -> bool:
        return self._silent < UNRESPONSIVE_AFTER

    @property
    def may_hang(self) -> bool:
        """Whether the event loop or a call of a Python function has been busy for a while."""
        return max([self._silent, *self._call_seconds.values()]) >= UNRESPONSIVE_AFTER

    @property
    def is_strained(self) -> bool:
        return self._strain > 0

    def record_heartbeat(
        self, committing: Collection[JobKey], calls: Iterable[int], overdue: Sequence[OverdueCall] = ()
    ) -> None:
        """Record a heartbeat of the worker.

        Args:
            committing: The jobs that must stop, but are still saving their work.
            calls: The serial numbers of the calls of Python functions that are in progress.
            overdue: The calls of plain methods that have outlasted a stop or a timeout.

        """
        self._silent = self._spinning = self._blocked = 0.0
        self._committing = committing
        self._call_seconds = {call: self._call_seconds.get(call, 0.0) for call in calls}
        self._overdue_calls = overdue
        self._overdue_seconds = {call.number: self._overdue_seconds.get(call.number, 0.0) for call in overdue}

    def limit_job(self, key: JobKey, seconds: float) -> None:
        """Treat it as a hang if the job has not ended after this time."""
        self._time_left[key] = seconds

    def expect_stop(self, key: JobKey) -> None:
        self.stops.setdefault(key, _StopRequest())

    def collect_watched_jobs(self) -> set[JobKey]:
        """Return the jobs that have a time limit or must stop."""
        return self._time_left.keys() | self.stops.keys()

    def forget_job(self, key: JobKey) -> None:
        self._time_left.pop(key, None)
        self.stops.pop(key, None)

    def check(self, elapsed: float, cpu: float, activity: Activity) -> KillReason | None:
        """Return why the worker must be killed, or None.

        Args:
            elapsed: Seconds since the last check, at most `MAX_STEP`.
            cpu: Seconds of CPU time that the worker has used since the last check.
            activity: What its main thread does now. "running" includes waiting for a CPU.

        """
        self._silent += elapsed
        self._frozen = self._frozen + elapsed if activity == "frozen" else 0.0
        spinning = min(cpu, elapsed)
        blocked = elapsed - spinning if activity == "sleeping" else 0.0
        self._spinning += spinning
        self._blocked += blocked
        self._busy = self._busy + spinning if activity == "running" else 0.0
        self._strain = STRAIN_SECONDS if self._busy >= STRAIN_CPU else self._strain - elapsed

        for key in self._time_left:
            # While the worker is silent, the time in which it only waits for a CPU does not count against a job.
            self._time_left[key] -= elapsed if self.responsive else spinning + blocked
        for key, stop in self.stops.items():
            stop.waited += elapsed
            is_committing = self.responsive and key in self._committing
            if not is_committing:
                stop.ignored += elapsed
        for call in self._call_seconds:
            self._call_seconds[call] += elapsed
        for number in self._overdue_seconds:
            self._overdue_seconds[number] += elapsed
        return self._find_kill_reason()

    def _find_kill_reason(self) -> KillReason | None:
        if any(seconds >= HANG_BLOCKED for seconds in self._call_seconds.values()):
            return KillReason(f"it hung: a Python function did not return within {HANG_BLOCKED:g} s", "hang")
        if self._spinning >= HANG_CPU:
            return KillReason(f"it hung: it computed for {HANG_CPU:g} s without responding", "hang")
        if self._blocked >= HANG_BLOCKED:
            return KillReason(f"it hung: it was blocked for {HANG_BLOCKED:g} s", "hang")
        if self._frozen >= MAX_FROZEN:
            return KillReason(f"it was frozen for {MAX_FROZEN:g} s", "host")

        past_limit = [key for key, left in self._time_left.items() if left <= 0]
        unstopped = [
            key for key, stop in self.stops.items() if stop.ignored >= STOP_GRACE or stop.waited >= COMMIT_GRACE
        ]
        # An overdue call goes first, because it tells which job is at fault, and why.
        for call in self._overdue_calls:
            if self._overdue_seconds[call.number] >= STOP_GRACE or call.job in past_limit or call.job in unstopped:
                return KillReason(f"{call.description} after a stop or a timeout", "stop", call.job)
        if past_limit:
            return KillReason("it hung: a job did not end at its time limit", "hang")
        if unstopped:
            return KillReason("it ignored a request to stop a job", "stop")
        return None


@dataclass(slots=True)
class _IncidentRecord:
    incidents: int
    last_incident: float
    cleared: bool = False


def get_task_id(key: JobKey) -> str:
    """Return the id under which a job is blamed for a crash: that of its task.

    A job of the `UNLEASED_KINDS`, such as a preview or an erasure, counts as a task of its own, and gets `key.run`.
    """
    return key.run if key.kind in UNLEASED_KINDS else key.task


class Suspects:
    """Tracks the tasks that were in a worker when it crashed, hung or ran out of memory, and which must run alone.

    Attributes:
        records: The incidents of each task, ordered by the time of its last incident.

    """

    def __init__(self) -> None:
        self.records: dict[str, _IncidentRecord] = {}

    def record_incident(self, tasks: Iterable[str], now: float, *, isolate: bool) -> None:
        """Record that the worker of these tasks has crashed, hung or run out of memory.

        With `isolate`, the tasks must run alone even if it is the first time.
        """
        for task in tasks:
            previous = self.records.pop(task, None)
            incidents = 1 + (previous.incidents if previous else 0)
            self.records[task] = _IncidentRecord(max(incidents, INCIDENTS_TO_ISOLATE) if isolate else incidents, now)

    def compute_probation(self, task: str) -> float:
        """Return the seconds for which the task must run alone, or 0 if it may share a worker."""
        record = self.records.get(task)
        if record is None or record.cleared or record.incidents < INCIDENTS_TO_ISOLATE:
            return 0.0
        return min(INCIDENT_TTL, FIRST_PROBATION * (1 << min(record.incidents - INCIDENTS_TO_ISOLATE, 16)))

    def end_probation(self, task: str) -> None:
        if task in self.records:
            self.records[task].cleared = True

    def drop_expired_incidents(self, now: float) -> None:
        while self.records:
            task, record = next(iter(self.records.items()))
            if now - record.last_incident < INCIDENT_TTL:
                return
            del self.records[task]


class MemoryScope(NamedTuple):
    """The set of jobs that share a memory limit: all jobs of a node, a tenant, a task or a rate key ("target").

    The kind "plugin" stands for the jobs that use an outside plugin. They have no limit, but workers of their own.
    """

    kind: ScopeKind
    name: str

    @property
    def setting(self) -> str:
        return f"memory.{self.kind}.{self.name}"


Scopes = tuple[MemoryScope, ...]


class MemoryLimits:
    """This node's memory limits, and the usage at the last check. All values are in bytes.

    Attributes:
        worker_limit: The limit for each single worker.
        limits: The limit of each scope. A scope of the kind "node" covers all workers.
        used: The memory that each scope has used.
        largest: The memory of the largest worker.
        total: The memory of all workers together.

    """

    def __init__(self, worker_limit: int | None = None) -> None:
        self.worker_limit = worker_limit
        self.limits: Mapping[MemoryScope, int] = {}
        self.used: dict[MemoryScope, int] = {}
        self.largest = 0
        self.total = 0

    def find_scopes(self, job: Job, spec: TaskSpec) -> Scopes:
        """Return the memory limits that apply to the job through its task, its rate key or its tenant."""
        candidates = (
            MemoryScope("task", qualify_rate_key(job.tenant, spec.name or "")),
            MemoryScope("target", qualify_rate_key(job.tenant, spec.limits.rate_key or "")),
            MemoryScope("tenant", job.tenant),
        )
        return tuple(scope for scope in candidates if scope in self.limits)

    def count_allowed_workers(self, scopes: Scopes, maximum: int) -> int:
        shares = (
            limit // BYTES_PER_WORKER for scope, limit in self.limits.items() if _is_scope_applicable(scope, scopes)
        )
        return max(1, min([maximum, *shares]))

    def find_workers_over_limit(self, workers: Sequence[tuple[Scopes, int]]) -> Iterator[tuple[int, KillReason]]:
        """Yield the index of each worker to kill, and the reason. It also updates `used`, `largest` and `total`.

        `workers` has the memory scopes of each worker, and its memory in bytes.
        """
        sizes = {index: size for index, (_, size) in enumerate(workers)}
        self.largest = max(sizes.values(), default=0)
        self.total = sum(sizes.values())
        self.used = {}

        for index, size in list(sizes.items()):
            if self.worker_limit is not None and size > self.worker_limit:
                del sizes[index]
                remedy = "worker_memory in node.toml or in `collect config`"
                yield (
                    index,
                    KillReason(_explain_memory_limit("resources.worker_memory", self.worker_limit, remedy), "crash"),
                )

        for scope, limit in sorted(self.limits.items(), key=lambda item: item[1]):
            within = [index for index in sizes if _is_scope_applicable(scope, workers[index][0])]
            self.used[scope] = sum(sizes[index] for index in within)
            if self.used[scope] > limit:
                index = max(within, key=sizes.__getitem__)
                size = sizes.pop(index)
                reason = _explain_memory_limit(scope.setting, limit, "that limit with `collect config set`")
                # A worker that exceeds the limit alone is at fault ("crash"). Otherwise several exceed it together.
                yield index, KillReason(reason, "crash" if size > limit else "memory")


def _is_scope_applicable(scope: MemoryScope, scopes: Scopes) -> bool:
    return scope.kind == "node" or scope in scopes


def _explain_memory_limit(key: str, limit: int, remedy: str) -> str:
    return (
        f"more memory was used than {key} = {limit >> 20} MiB; lower limits.batch_bytes or the size options of the "
        f"task, or raise {remedy}"
    )

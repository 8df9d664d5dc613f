"""Decides when a worker process must be killed: it hangs, is frozen, ignores a stop, or uses too much memory.

The event loop of a worker sends a heartbeat several times a second. A job that waits for a slow server, or works in a
thread, does not interrupt the heartbeat, however long it takes. Code that blocks the event loop does, and so does C
code that holds the interpreter lock, such as a regular expression that backtracks.

Wall time cannot tell a hang from a host that was suspended or is overloaded. The watchdog therefore counts only the
time that the node has observed itself, and while a worker is silent it counts the CPU time that the worker was given.

Suspects. If a worker served several tasks, the node cannot tell which of them was at fault. All of them become
suspects. A repeated suspect gets a worker of its own for a probation period, so that its next fault can be attributed
to it. An innocent task passes its probation and shares workers again. The period doubles with each further incident,
so it eventually exceeds the time that a faulty task needs to bring its worker down.

Memory. Only a process can be measured and killed. So a job under a limit runs in a worker, and shares that worker only
with jobs under the same limits.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import UNLEASED, Job, JobKey
from node.execution.shared_rate import rate_name

MAX_STEP = 1.0
"""Seconds that one check counts at most. After a longer gap between two checks, the node was not running either."""

RESPONSIVE = 2.0
"""Seconds without a heartbeat after which a worker is unresponsive and gets no new jobs."""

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
REPEATED = 2
"""Incidents after which a task runs alone. A single crash often has another cause, such as an operator's `kill`."""

PROBATION = 5.0
"""Seconds of the first probation. With a longer one, many long-running suspects wait longer for their turn."""

REMEMBERED = 3600.0
"""Seconds after its last incident at which a task is forgotten."""
PER_WORKER = 512 << 20
"""A limit allows one worker per this many bytes. With more workers, the interpreters alone would use it up."""

Kind = Literal["node", "tenant", "task", "target"]


class Verdict(NamedTuple):
    """Why a worker was killed or has died. `fault` says who caused it:

    "crash", "hang"  one of its tasks
    "stop"           a job that had to stop; the other jobs can simply start again
    "host"           the host, which is frozen or cannot start workers
    "memory"         several workers, which have exceeded a memory limit together
    """

    reason: str
    fault: Literal["crash", "hang", "stop", "host", "memory"]


@dataclass(slots=True)
class _StopRequest:
    """Seconds since a job was told to stop, and those among them in which it was not committing."""

    waited: float = 0.0
    ignored: float = 0.0


class Watchdog:
    """Watches one worker. It has no clock of its own: call `check` a few times a second."""

    def __init__(self) -> None:
        self._silent = self._spinning = self._blocked = self._frozen = 0.0
        self._committing: Collection[JobKey] = ()
        self._time_left: dict[JobKey, float] = {}
        self._stops: dict[JobKey, _StopRequest] = {}

    @property
    def responsive(self) -> bool:
        return self._silent < RESPONSIVE

    @property
    def stopping(self) -> set[JobKey]:
        """The jobs that were told to stop and have not ended."""
        return set(self._stops)

    def record_heartbeat(self, committing: Collection[JobKey]) -> None:
        """`committing`: the jobs that must stop, but are still saving their work."""
        self._silent = self._spinning = self._blocked = 0.0
        self._committing = committing

    def limit_job(self, key: JobKey, seconds: float) -> None:
        """Treat it as a hang if the job has not ended after this time."""
        self._time_left[key] = seconds

    def expect_stop(self, key: JobKey) -> None:
        self._stops.setdefault(key, _StopRequest())

    def forget_job(self, key: JobKey) -> None:
        self._time_left.pop(key, None)
        self._stops.pop(key, None)

    def check(self, elapsed: float, cpu: float, activity: Activity) -> Verdict | None:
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
        for key in self._time_left:
            self._time_left[key] -= elapsed if self.responsive else spinning + blocked
        for key, stop in self._stops.items():
            stop.waited += elapsed
            stop.ignored += 0.0 if self.responsive and key in self._committing else elapsed
        return self._judge()

    def _judge(self) -> Verdict | None:
        if self._spinning >= HANG_CPU:
            return Verdict(f"it hung: it computed for {HANG_CPU:g} s without responding", "hang")
        if self._blocked >= HANG_BLOCKED:
            return Verdict(f"it hung: it was blocked for {HANG_BLOCKED:g} s", "hang")
        if self._frozen >= MAX_FROZEN:
            return Verdict(f"it was frozen for {MAX_FROZEN:g} s", "host")
        if any(left <= 0 for left in self._time_left.values()):
            return Verdict("it hung: a job did not end at its time limit", "hang")
        if any(stop.ignored >= STOP_GRACE or stop.waited >= COMMIT_GRACE for stop in self._stops.values()):
            return Verdict("it ignored a request to stop a job", "stop")
        return None


@dataclass(slots=True)
class _Record:
    incidents: int
    last_incident: float
    cleared: bool = False


def task_of(key: JobKey) -> str:
    """The task that a job belongs to. Each trial and each erasure counts as a task of its own."""
    return key.run if key.kind in UNLEASED else key.task


class Suspects:
    """The suspects of one node. `records`: task -> its incidents, the task with the oldest incident first."""

    def __init__(self) -> None:
        self.records: dict[str, _Record] = {}

    def accuse(self, tasks: Iterable[str], now: float, *, isolate: bool) -> None:
        """Record an incident. `isolate`: the tasks must run alone even if it is their first."""
        for task in tasks:
            known = self.records.pop(task, None)
            incidents = 1 + (known.incidents if known else 0)
            self.records[task] = _Record(max(incidents, REPEATED) if isolate else incidents, now)

    def probation(self, task: str) -> float:
        """Seconds for which the task must run alone; 0 if it may share a worker."""
        record = self.records.get(task)
        if record is None or record.cleared or record.incidents < REPEATED:
            return 0.0
        return min(REMEMBERED, PROBATION * (1 << min(record.incidents - REPEATED, 16)))

    def clear(self, task: str) -> None:
        """The task has passed its probation."""
        if task in self.records:
            self.records[task].cleared = True

    def expire(self, now: float) -> None:
        while self.records:
            task, record = next(iter(self.records.items()))
            if now - record.last_incident < REMEMBERED:
                return
            del self.records[task]


class Scope(NamedTuple):
    """The jobs that share a limit."""

    kind: Kind
    name: str

    @property
    def setting(self) -> str:
        return f"memory.{self.kind}.{self.name}"


Scopes = tuple[Scope, ...]


class MemoryLimits:
    """This node's memory limits, in bytes. `of_worker`: the limit for each single worker. A limit of the kind "node"
    covers all workers.

    `used`, `largest`: what each scope and the largest worker used at the last check.
    """

    def __init__(self, of_worker: int | None = None) -> None:
        self.of_worker = of_worker
        self.limits: Mapping[Scope, int] = {}
        self.used: dict[Scope, int] = {}
        self.largest = 0

    def scopes(self, job: Job, spec: TaskSpec) -> Scopes:
        """The job's scopes that have a limit."""
        found = (
            Scope("task", rate_name(job.tenant, spec.name or "")),
            Scope("target", rate_name(job.tenant, spec.limits.rate_key or "")),
            Scope("tenant", job.tenant),
        )
        return tuple(scope for scope in found if scope in self.limits)

    def workers(self, scopes: Scopes, most: int) -> int:
        """How many workers the jobs of these scopes may have."""
        shares = (limit // PER_WORKER for scope, limit in self.limits.items() if _covers(scope, scopes))
        return max(1, min([most, *shares]))

    def check(self, workers: Sequence[tuple[Scopes, int]]) -> Iterator[tuple[int, Verdict]]:
        """Takes each worker's scopes and memory use. Yields the index of each worker to kill, and the reason."""
        sizes = {index: size for index, (_, size) in enumerate(workers)}
        self.largest, self.used = max(sizes.values(), default=0), {}
        for index, size in list(sizes.items()):
            if self.of_worker is not None and size > self.of_worker:
                del sizes[index]
                remedy = "worker_memory in node.toml or in `collect config`"
                yield index, Verdict(_reason("resources.worker_memory", self.of_worker, remedy), "crash")
        for scope, most in sorted(self.limits.items(), key=lambda item: item[1]):
            within = [index for index in sizes if _covers(scope, workers[index][0])]
            self.used[scope] = sum(sizes[index] for index in within)
            if self.used[scope] > most:
                size = sizes.pop(index := max(within, key=sizes.__getitem__))
                reason = _reason(scope.setting, most, "that limit with `collect config set`")
                yield index, Verdict(reason, "crash" if size > most else "memory")


def _covers(scope: Scope, scopes: Scopes) -> bool:
    return scope.kind == "node" or scope in scopes


def _reason(key: str, most: int, remedy: str) -> str:
    return (
        f"more memory was used than {key} = {most >> 20} MiB; lower limits.batch_bytes or the size options of the "
        f"task, or raise {remedy}"
    )

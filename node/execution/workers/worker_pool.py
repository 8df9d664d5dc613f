"""Assigns jobs to worker processes, shares the workers between tenants, and continues the jobs of dead workers.

Invariants: a worker serves one tenant for its whole life, and at most `size` workers have a place, which they need to
run jobs. Jobs under a limit of `memory` form a group with additional workers of its own, to which the same rules apply.
So do the jobs that use the same outside plugins, because such a plugin may block the event loop of its worker.

Jobs that run a sink for another node form such a group too, but never wait: each tenant gets at least one worker. Their
callers already hold a worker, so two nodes could otherwise wait for each other, and draining one would fail its caller.
The deliveries of sites belong to that group, so a hostile one cannot stall or crash the workers of other tasks. A job
of the group avoids workers that are strained, if necessary with a few more workers.

A job goes to the worker of its tenant that has the fewest jobs. So does each part of a bundle, unless its jobs are
cheap. A new worker starts while all are busy and there is room. Without room, an idle worker of another tenant is
replaced. If there is none, a job that no worker can take waits, and the pool drains a busy worker for it: its jobs
commit and report "stopped", so that their steward leases them again without counting an attempt. A tenant gives up its
surplus workers first. If there are more tenants than workers, they take turns.

A worker that gives up its place is *parked*, if there is memory for it: it stays idle until its tenant gets a place
again. Starting a process and importing its plugins costs more than a hundred small jobs, and tenants that take turns
would pay that at every turn.

If a worker hangs or crashes while it serves several tasks, their jobs report "stopped" too, and the tasks become
`suspects`. Only a task that had the worker to itself is blamed.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from node.core.protocol.jobs import (
    WORKER_DIED,
    FailedReport,
    Job,
    JobKey,
    JobKind,
    JobReport,
    ProgressReport,
    StoppedReport,
    convert_report,
)
from node.execution.jobs.bundle import BundleProgress
from node.execution.jobs.failures import build_refusal_report, build_unstarted_report
from node.execution.workers.retirement import retire_workers
from node.execution.workers.watchdog import (
    MAX_STEP,
    KillReason,
    MemoryLimits,
    MemoryScope,
    Scopes,
    Suspects,
    get_task_id,
)
from node.execution.workers.worker_process import Worker, WorkerOwner
from node.execution.workers.worker_protocol import SetWorkerRate

if TYPE_CHECKING:
    from node.execution.workers.crashed_targets import CrashedTargets

IDLE_TIMEOUT = 60.0
"""Seconds without a job until a worker exits. Longer ties up memory; shorter means more starts (0.3 s each)."""

KEEP_WARM_SECONDS = 3900.0
"""Seconds for which one worker of a tenant stays after a job of a scheduled task, unless another tenant needs the room.
An hourly run then finds its plugins loaded.
"""

LINGER = 0.2
"""Seconds for which an idle worker is kept from other tenants, because the next step of its run may be on its way."""

LINGER_IF_SERVED = 5.0
"""Seconds for which an idle worker is kept from another tenant that already has a worker which can take its job."""

DRAIN_AFTER = 1.0
"""Seconds for which a job waits before a busy worker is drained for it. Most jobs end sooner by themselves."""

TIME_SLICE = 10.0
"""Seconds for which a tenant keeps its last worker while others wait. It doubles each time that a job is interrupted
before it has committed anything, so that a long step is completed eventually.
"""

MAX_IDLE_CPU = 1.0
"""Seconds of CPU time after which a worker without jobs is killed: a job has left a busy thread behind."""

EXTRA_SERVING_WORKERS = 2
"""The number of extra workers that may start for remote sinks and deliveries while the others compute without pause."""

MAX_PARKED_WORKERS = 2
"""The number of idle workers per group that may stay beyond the pool's size until `IDLE_TIMEOUT`, at 40 to 100 MB each.
"""

_SERVING = MemoryScope("task", "(serving)")
"""Marks the group of the jobs that run a sink for another node. No task has this name, so it has no limit."""


class _QueueKey(NamedTuple):
    """The properties that the jobs in one queue have in common.

    Attributes:
        scopes: The memory limits that apply to the jobs.
        alone: Whether their tasks are suspected of hanging or crashing a worker. Such jobs need an empty worker, and
            must not hold up the tenant's other jobs.

    """

    tenant: str
    scopes: Scopes
    alone: bool


@dataclass(slots=True)
class _Queue:
    """Jobs that wait for a worker, each with its timeout. `since`: when the first of them became the next in line."""

    since: float
    jobs: dict[JobKey, tuple[Job, float | None]] = field(default_factory=dict)


class WorkerPool:
    """Assigns the jobs of one node to its workers.

    Workers under the same memory limits form a *group*, which has at most `size` *places*. A worker needs a place to
    run jobs. Only the group for remote sinks and deliveries may have more, because its jobs must never wait.
    """

    def __init__(self, owner: WorkerOwner, size: int, memory: MemoryLimits) -> None:
        self._owner = owner
        self.size = size
        self._memory = memory
        self.suspects = Suspects()
        self._crashed_targets: CrashedTargets | None = None
        self.cpu_seconds = 0.0
        self._workers: list[Worker] = []
        """All workers that are not reaped yet."""
        self._queues: dict[_QueueKey, _Queue] = {}
        self._warm_until: dict[tuple[str, Scopes], float] = {}
        self._interrupted: dict[JobKey, tuple[int, object, float]] = {}
        """For each drained job: how often in a row it was drained at the same position, that position, and when."""
        self._last_tick: float | None = None

    def submit_job(self, job: Job, *, timeout: float | None = None, scopes: Scopes = ()) -> None:
        """Send the job to a worker, as soon as one can take it.

        `timeout`: seconds after its start at which the job should have ended. If it has not, its worker is killed: a
        plugin may be stuck without ever awaiting.
        """
        if job.key.kind in (JobKind.SERVE, JobKind.RECEIVE):
            scopes = (*scopes, _SERVING)
        queue_key = _QueueKey(job.tenant, scopes, alone=self.suspects.compute_probation(get_task_id(job.key)) > 0)
        self._queues.setdefault(queue_key, _Queue(_get_loop_time())).jobs[job.key] = job, timeout
        self._dispatch_jobs()
        if job.key.kind == JobKind.WARM and self._dequeue_job(job.key):  # it is not worth interrupting other jobs
            self._owner.emit(build_unstarted_report(job))

    def choose_worker(self, tenant: str, scopes: Scopes = (), full_load: int = 0) -> Worker | None:
        """Return the worker for the tenant's next bundle, or None if it must wait. Raises OSError if none can start.

        `full_load`: a busy worker with fewer jobs is preferred to an idle one.
        """
        if self._queues:
            return None
        unfilled = (worker for worker in self._list_available_workers(tenant, scopes) if 0 < worker.load < full_load)
        return next(unfilled, None) or self._find_worker(tenant, scopes)

    def keep_warm_worker(self, tenant: str, scopes: Scopes = ()) -> None:
        """Keep one idle worker, because more jobs of the tenant will come that use the same outside plugins."""
        self._warm_until[tenant, _select_plugin_scopes(scopes)] = _get_loop_time() + KEEP_WARM_SECONDS

    def stop_job(self, key: JobKey, *, drain: bool) -> None:
        """Stop the job. Its worker is killed if it ignores that. Unknown keys are ignored."""
        if job := self._dequeue_job(key):
            self._owner.emit(build_unstarted_report(job))
        for worker in self._workers:
            if worker.has_job(key):
                worker.stop_job(key, drain=drain)

    def finish_job(self, key: JobKey) -> None:
        """Drain the job as soon as its open requests and function calls have ended. Unknown keys are ignored."""
        if job := self._dequeue_job(key):
            self._owner.emit(build_unstarted_report(job))
        for worker in self._workers:
            if worker.has_job(key):
                worker.finish_job(key)

    def set_rate(self, key: JobKey, rate: float) -> None:
        for queue in self._queues.values():
            if key in queue.jobs:
                job, timeout = queue.jobs[key]
                queue.jobs[key] = replace(job, rate=rate or None), timeout
        for worker in self._workers:
            if worker.has_job(key):
                worker.send(SetWorkerRate(key, rate))

    def on_tick(self, now: float) -> None:
        """Kill the workers that hang or use too much memory, stop idle ones, and make room for waiting jobs.

        `now`: the time of the event loop.
        """
        elapsed = max(0.0, min(MAX_STEP, now - (self._last_tick or now)))
        self._last_tick = now
        if not (self._workers or self._memory.total):
            return
        for worker in self.list_live_workers():
            self.cpu_seconds += worker.check_health(elapsed)
            self._count_down_probation(worker, elapsed)
        self._enforce_memory_limits()
        retire_workers(self.list_live_workers(), now)
        self._stop_idle_workers(now)
        self.suspects.drop_expired_incidents(now)
        self._interrupted = {key: last for key, last in self._interrupted.items() if now - last[2] < 86_400}
        self._dispatch_jobs()
        for queue_key, queue in self._sort_queues():
            self._drain_worker_for_queue(queue_key, waited=now - queue.since, now=now)

    async def close(self) -> None:
        """Stop all workers at once. Uncommitted rows are discarded, and their jobs send no more reports."""
        self._queues.clear()
        for worker in self._workers:
            worker.jobs.clear()
            worker.bundles.clear()
            worker.disconnect()
        await asyncio.gather(*(worker.exited for worker in self._workers))

    # ---- assigning jobs

    def list_live_workers(self) -> list[Worker]:
        return [worker for worker in self._workers if not worker.leaving]

    def _list_available_workers(self, tenant: str, scopes: Scopes, suspect: str = "") -> list[Worker]:
        """Return the workers that can take a job now. `suspect`: the job's task, if it must run alone."""
        return [worker for worker in self.list_live_workers() if _can_take_job(worker, tenant, scopes, suspect)]

    def _list_group(self, scopes: Scopes) -> list[Worker]:
        """Return the workers with these memory scopes that count against the pool's size."""
        placed = (worker for worker in self._workers if not worker.parked and worker.retired_at is None)
        return [worker for worker in placed if worker.scopes == scopes]

    def _list_parked_workers(self, scopes: Scopes) -> list[Worker]:
        parked = (worker for worker in self.list_live_workers() if worker.parked and worker.retired_at is None)
        return [worker for worker in parked if worker.scopes == scopes]

    def _count_workers(self, scopes: Scopes) -> Counter[str]:
        """Count the busy workers of each tenant, among those with these memory scopes."""
        return Counter(worker.tenant for worker in self.list_live_workers() if worker.scopes == scopes and worker.load)

    def _sort_queues(self) -> list[tuple[_QueueKey, _Queue]]:
        """Order the queues: first those of the tenants with the fewest workers, then those that have waited longest."""
        return sorted(
            self._queues.items(),
            key=lambda item: (self._count_workers(item[0].scopes)[item[0].tenant], item[1].since),
        )

    def _dispatch_jobs(self) -> None:
        """Start the waiting jobs that a worker can take now."""
        for queue_key, queue in self._sort_queues():
            while queue.jobs:
                job, timeout = next(iter(queue.jobs.values()))
                try:
                    if not self._try_start_job(job, timeout, queue_key.scopes):
                        break
                except OSError as error:
                    self._owner.emit(build_refusal_report(job, error))
                self._dequeue_job(job.key)
                queue.since = _get_loop_time()

    def _try_start_job(self, job: Job, timeout: float | None, scopes: Scopes) -> bool:
        """Send the job to a worker. Returns False if it has to wait."""
        task = get_task_id(job.key)
        probation = self.suspects.compute_probation(task)
        planner = self._find_planner(job) if job.plan is not None and job.plan.pinned and not probation else None
        worker = planner or self._find_worker(job.tenant, scopes, suspect=task if probation else "")
        if worker is None:
            return False
        if probation and not worker.load:
            worker.reserved_for = task
            worker.probation = probation
        if self._crashed_targets is not None:
            job = self._crashed_targets.add_hints(job)
        worker.start_job(job, timeout)
        return True

    def _find_planner(self, job: Job) -> Worker | None:
        """Return the worker that has planned the job's run and holds its database snapshot, if it can take jobs."""
        run = job.key.task, job.key.run
        usable = (worker for worker in self.list_live_workers() if worker.tenant == job.tenant and not worker.draining)
        usable = (worker for worker in usable if not (worker.reserved_for or worker.parked))
        return next((worker for worker in usable if run in worker.held_runs), None)

    def _dequeue_job(self, key: JobKey) -> Job | None:
        """Take a waiting job out of its queue."""
        for queue_key, queue in self._queues.items():
            if key in queue.jobs:
                job, _ = queue.jobs.pop(key)
                if not queue.jobs:
                    del self._queues[queue_key]
                return job
        return None

    def _find_worker(self, tenant: str, scopes: Scopes, suspect: str = "") -> Worker | None:
        """Return the worker for a job, or None if the job has to wait. Raises OSError if a worker cannot be started.

        It may start a worker, and park or stop an idle one to make room. `suspect` is the job's task, if it must run
        alone.
        """
        available = self._list_available_workers(tenant, scopes, suspect)
        group = self._list_group(scopes)
        if _SERVING in scopes:
            available = self._avoid_strained_workers(available, group, scopes)

        best = min(available, key=lambda worker: worker.load, default=None)
        # A busy worker that is available to a suspect is reserved for that task, so it needs no other.
        if best is not None and (suspect or not best.load):
            if not best.load and len(self._queues) <= 1:  # nobody else waits
                best.turn_began = _get_loop_time()
            return best

        has_room = len(group) < self._memory.count_allowed_workers(scopes, self.size)
        if has_room or (best is None and _SERVING in scopes):  # a job that serves another node never waits
            return self._add_worker(tenant, scopes)
        if any(worker.leaving for worker in group):  # its place is free in a moment
            # Wait for that place only if the worker was idle. If it still has jobs, share the least busy worker
            # instead.
            return best if any(worker.leaving and worker.load for worker in group) else None
        return self._replace_idle_worker(tenant, scopes, group, best)

    def _avoid_strained_workers(self, available: list[Worker], group: list[Worker], scopes: Scopes) -> list[Worker]:
        """Leave out busy workers that have been computing without pause, unless none is left and no other may start."""
        calm = [worker for worker in available if not (worker.load and worker.watchdog.is_strained)]
        has_room = len(group) < self._memory.count_allowed_workers(scopes, self.size + EXTRA_SERVING_WORKERS)
        return calm if calm or has_room else available

    def _replace_idle_worker(
        self, tenant: str, scopes: Scopes, group: list[Worker], best: Worker | None
    ) -> Worker | None:
        """Replace an idle worker of a full group by one for this tenant, and return the new one.

        It returns None if the old one has to exit first. If no worker can be replaced, it returns `best`, which is the
        tenant's least busy worker or None.
        """
        parked = self._list_parked_workers(scopes)
        is_brief = any(worker.tenant == tenant and not worker.was_drained for worker in parked)
        idle = [worker for worker in group if _is_worker_replaceable(worker, urgent=best is None, is_brief=is_brief)]
        if not idle:
            return best

        replaced = min(idle, key=lambda worker: worker.idle_since)
        return self._add_worker(tenant, scopes) if self._park_worker(replaced, tenant) else None

    def _add_worker(self, tenant: str, scopes: Scopes) -> Worker:
        """Reactivate a parked (idle, set aside) worker of the tenant, or else start a new one. Raises OSError."""
        for worker in self._list_parked_workers(scopes):
            if worker.tenant == tenant:
                worker.parked = False
                worker.turn_began = _get_loop_time()
                return worker
        self._workers.append(Worker(self._owner, self, tenant, scopes))
        return self._workers[-1]

    # ---- making room

    def _park_worker(self, worker: Worker, successor: str | None) -> bool:
        """Set an idle worker aside, so that it no longer counts against the pool's size, and return True.

        If it does not respond, or no more workers may be parked, it is told to exit and the result is False. It then
        counts until it has exited. `successor` is the tenant that gets the room; if that has a parked worker, the two
        only swap.
        """
        parked = self._list_parked_workers(worker.scopes)
        staying = len(parked) - any(other.tenant == successor for other in parked)
        room = self._memory.count_allowed_workers(worker.scopes, self.size + MAX_PARKED_WORKERS) - self.size
        worker.parked = staying < room and not worker.unresponsive
        if worker.parked:
            worker.was_drained = worker.draining
            worker.draining = False
        else:
            worker.disconnect()
        return worker.parked

    def _enforce_memory_limits(self) -> None:
        """Kill the workers that are over a limit. If they are over it only together, the parked ones exit first."""
        live = self.list_live_workers()
        parked = [worker for worker in live if worker.parked]
        for index, verdict in self._memory.find_workers_over_limit([(worker.scopes, worker.memory) for worker in live]):
            if verdict.fault == "memory" and parked:
                for worker in parked:
                    worker.disconnect()
            else:
                live[index].kill(verdict)

    def _stop_idle_workers(self, now: float) -> None:
        warm = {use for use, until in self._warm_until.items() if now < until}
        for worker in self.list_live_workers():
            use = worker.tenant, _select_plugin_scopes(worker.scopes)
            if not worker.load and worker.idle_cpu > MAX_IDLE_CPU:
                worker.kill(KillReason("it kept computing after its last job", "stop"))
            elif use in warm and not (worker.parked or _SERVING in worker.scopes):
                # Keep this worker for the next scheduled run. The tenant's other workers may exit.
                warm.remove(use)
            elif not worker.load and now - worker.idle_since > IDLE_TIMEOUT:
                worker.disconnect()

    def _drain_worker_for_queue(self, queue_key: _QueueKey, *, waited: float, now: float) -> None:
        """Drain a busy worker for the jobs of this queue, unless room is already being made."""
        group = self._list_group(queue_key.scopes)
        freeing = sum(worker.draining or worker.leaving or not worker.load for worker in group)
        if waited < DRAIN_AFTER or freeing >= sum(other.scopes == queue_key.scopes for other in self._queues):
            return

        counts = self._count_workers(queue_key.scopes)
        staying = [worker for worker in group if not (worker.draining or worker.leaving)]
        busy = [worker for worker in staying if worker.load]
        candidates = [worker for worker in busy if self._must_yield_worker(worker, queue_key.tenant, counts, now)]
        # A tenant that has a busy worker can wait for the place that is being freed already.
        if not candidates or (freeing and counts[queue_key.tenant]):
            return

        worker = min(candidates, key=lambda other: (-counts[other.tenant], other.unresponsive, other.turn_began))
        worker.draining = True
        for key in worker.list_job_keys():
            worker.stop_job(key, drain=True)

    def _must_yield_worker(self, worker: Worker, tenant: str, counts: Counter[str], now: float) -> bool:
        """Decide whether a busy worker must be drained for a waiting job of `tenant`.

        It must if its tenant has at least two busy workers more, according to `counts`. If it is its tenant's only one
        and `tenant` has none, or if it belongs to `tenant`, it must once its time slice has ended.

        A time slice does not end while the worker starts or does not respond. Such a worker cannot drain and would be
        killed, so a task that hangs would be restarted for ever instead of being blamed. The watchdog limits that
        delay.
        """
        surplus = counts[worker.tenant] - counts[tenant]
        if worker.tenant == tenant:
            if worker.reserved_for:  # the probation ends by itself
                return False
        elif surplus != 1 or counts[tenant]:
            return surplus > 1

        if not worker.ready or worker.unresponsive:
            return False
        interruptions = max((self._interrupted.get(key, (0,))[0] for key in worker.jobs), default=0)
        return now - worker.turn_began >= TIME_SLICE * (1 << interruptions)

    def _count_down_probation(self, worker: Worker, elapsed: float) -> None:
        if worker.reserved_for and worker.ready:
            worker.probation -= elapsed
            if worker.probation <= 0 and not worker.watchdog.may_hang:
                self.suspects.end_probation(worker.reserved_for)
                worker.turn_began = _get_loop_time()
                worker.reserved_for = ""

    # ---- what workers report

    def on_report(self, report: JobReport) -> None:
        if report.state == "stopped" and any(worker.draining for worker in self._workers):
            count, position, _ = self._interrupted.get(report.key, (0, None, 0.0))
            count = count + 1 if report.position == position else 0
            self._interrupted[report.key] = count, report.position, _get_loop_time()
        elif report.state != "progress":
            self._interrupted.pop(report.key, None)
        self._owner.emit(report)

    def on_idle(self, worker: Worker) -> None:
        worker.reserved_for = ""
        if worker.draining:
            waiting = (key.tenant for key, _ in self._sort_queues() if key.scopes == worker.scopes)
            self._park_worker(worker, next(waiting, None))
        self._dispatch_jobs()

    def on_exit(self, worker: Worker, verdict: KillReason) -> None:
        tasks = worker.tasks
        blamed = verdict.fault in ("crash", "hang") and len(tasks) == 1
        # A task whose call outlasts each retirement must get a worker to itself, or it would never end.
        if verdict.fault in ("crash", "hang", "memory", "retired"):
            self.suspects.record_incident(tasks, _get_loop_time(), isolate=blamed or verdict.fault == "hang")
        if verdict.fault == "crash" and worker.running_targets:
            from node.execution.workers.crashed_targets import CrashedTargets  # few commands need it

            self._crashed_targets = self._crashed_targets or CrashedTargets()
            blames_target = self._crashed_targets.record_crash(
                worker.running_targets, verdict.reason, is_only_task=blamed
            )
            blamed = blamed and not blames_target

        if tasks:
            self._owner.log(
                "a worker process died",
                tenant=worker.tenant,
                tasks=len(tasks),
                bundles=len(worker.bundles),
                cause=verdict.reason,
            )

        if (late := verdict.late_job) is not None:
            self._owner.log(
                f"{verdict.reason}, so its worker was ended", task=late.task, task_run=late.run, level="warning"
            )

        # If workers cannot start or lack memory, a failure delays the next attempt and shows the reason.
        fails = blamed or (verdict.fault == "memory" and len(tasks) == 1)
        cannot_start = verdict.fault == "host" and not worker.ready
        jobs = worker.jobs
        worker.jobs = {}
        for number, bundle in worker.bundles.items():  # its jobs have all begun, so any may be at fault
            begun = {key: ProgressReport(key=key, token=bundle.first.token) for key in sorted(bundle.jobs)}
            self._owner.on_progress(BundleProgress(number, left=dict(begun)))
            jobs |= begun
        for index, last in enumerate(jobs.values()):
            # One crash counts as one failure of the task, so only its first job fails. The others are simply leased
            # again.
            stopped = _build_crash_report(last, verdict.reason)
            # A job that the node has not stopped has given up on its call by itself, at a time limit.
            has_timed_out = last.key == verdict.late_job and last.key not in worker.watchdog.stops
            if cannot_start or has_timed_out or (fails and not index):
                self.on_report(replace(convert_report(stopped, FailedReport), blamed=blamed))
            else:
                self.on_report(stopped)

        self._workers.remove(worker)
        self._dispatch_jobs()


def _get_loop_time() -> float:
    return asyncio.get_running_loop().time()


def _select_plugin_scopes(scopes: Scopes) -> Scopes:
    return tuple(scope for scope in scopes if scope.kind == "plugin")


def _can_take_job(worker: Worker, tenant: str, scopes: Scopes, suspect: str) -> bool:
    if (worker.tenant, worker.scopes) != (tenant, scopes):
        return False
    if worker.draining or worker.unresponsive or worker.parked or worker.retired_at is not None:
        return False
    return worker.reserved_for == suspect or not worker.load  # a suspect shares a worker only with its own jobs


def _is_worker_replaceable(worker: Worker, *, urgent: bool, is_brief: bool) -> bool:
    """Check whether a worker is idle and may make room for another tenant.

    Args:
        worker: The worker that would be parked or stopped.
        urgent: Whether the waiting tenant has no worker that can take its job.
        is_brief: Whether the waiting tenant has a parked worker whose jobs last ended without a drain. That tenant
            will probably be done soon, so `worker` is replaced without waiting for `LINGER`.

    """
    if worker.load:
        return False
    idle = _get_loop_time() - worker.idle_since
    turn = _get_loop_time() - worker.turn_began
    return (is_brief or idle > LINGER or turn > TIME_SLICE) if urgent else idle > LINGER_IF_SERVED


def _build_crash_report(last: ProgressReport, reason: str) -> StoppedReport:
    """Build the final report of a job whose worker has died."""
    counts = last.counts
    # The next attempt reads and counts uncommitted records again.
    committed = min(counts.read, counts.written + counts.skipped + counts.dead)
    return replace(
        convert_report(last, StoppedReport),
        counts=replace(counts, read=committed),
        letters=(),
        error=f"the worker process died ({reason})",
        code=WORKER_DIED,
    )

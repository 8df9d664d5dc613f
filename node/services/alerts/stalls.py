"""Finds tasks that no node can run, and runs that make no progress.

A run makes progress when it reads further than any earlier attempt did, commits a new position, or ends a shard or a
phase. Repeating the same failed attempt is not progress. A run is not expected to make progress while

- it is paused,
- it waits for a server that is down, or probes it, which `outages` reports,
- it follows a stream, and has committed everything that has arrived, or
- it waits for a free place, and other runs in the mesh make progress and will free one.

The outage of a continuous task is reported at once, because its run does not fail.

The times are kept in memory, so they start again when a task moves to another steward.
"""

from collections.abc import Iterator
from typing import NamedTuple

from collect_node._plugin.faults import Fault
from collect_node.schema.alerts import AlertExample
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.error_summary import normalize_error
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.retries import is_outage
from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.task import LiveTask, TaskKey, derive_requirements
from node.core.task_view import explain_blocked_task, explain_waiting_task, lacks_majority
from node.service import ServiceHost
from node.services.alerts.settings import STALLED_AFTER
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom
from node.spec.effective import decode_spec
from node.spec.units import format_duration
from sharding.ids import TaskId

MAX_REPORT_AGE_MS = 30_000
"""A job that waits for its source reports every second. A job that is stuck in a sink does not report."""
RECOVERY_SECONDS = 15.0
"""An outage is over when an attempt has lasted this long. An idle queue makes no checkpoint that would show it."""
NO_MAJORITY_REMEDY = "if those nodes are gone for good, run `collect cluster drain NODE --forget` for each"
QUEUE_STUCK = "it waits for a free place, but no other run is about to free one"


class ProgressMark(NamedTuple):
    """How far a run had come when it last advanced.

    `step`: changes whenever the run advances. `read`: the most records read so far. `at`: when either changed.
    """

    step: tuple[object, ...]
    read: int
    at: float


class ReadIdleTime(Call[float], name="alert-idle-time"):
    """Any node -> all nodes: report for how many seconds no run of the node has been on its way to an end."""


class StallDetector:
    """Call `begin_scan`, and then a `check_` method for each live task and bulk group of this node."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._rate_queues = host.core.scheduler.backlog.rate_queues
        self._progress: dict[TaskKey | BulkGroup, ProgressMark] = {}
        self._previous: dict[TaskKey | BulkGroup, ProgressMark] = {}
        self._ended_runs = 0
        self._limit = 0.0
        self._busy_at = self._mesh_busy_at = read_boottime()
        """When this node, and any node, last scheduled a run that was on its way to an end."""

    @handles
    async def _report_idle_time(self, _: ReadIdleTime) -> float:
        return read_boottime() - self._busy_at

    async def begin_scan(self) -> None:
        self._previous = self._progress
        self._progress = {}
        self._limit = self._host.settings.get(STALLED_AFTER)
        ended_runs = self._host.run_counters.runs.total()
        if ended_runs != self._ended_runs:
            self._busy_at = read_boottime()
            self._ended_runs = ended_runs
        self._mesh_busy_at = max(self._mesh_busy_at, self._busy_at)
        if self._previous and read_boottime() - self._mesh_busy_at > self._limit / 2:
            answers = await self._host.ask_live_nodes(ReadIdleTime())
            busy_times = [read_boottime() - idle for idle in answers.values() if idle is not None]
            self._mesh_busy_at = max([self._mesh_busy_at, *busy_times])

    def check_task(self, task: LiveTask) -> Iterator[Symptom]:
        name = task.submission.name or str(task.id)
        if blocked := explain_blocked_task(self._core, task, with_failures=False):  # those have their own alert
            yield _build_blocked_symptom(task.tenant, AlertExample(name, blocked[0], str(task.id)), blocked[1])
        elif task.desired.paused or self._rate_queues.is_in_outage(task):
            return
        elif lacks_majority(self._core, task):
            text = f"{explain_waiting_task(self._core, task)}; {NO_MAJORITY_REMEDY}"
            yield _build_blocked_symptom(task.tenant, AlertExample(name, text, str(task.id)), "waiting")
        elif outage := _find_outage(task, name):
            yield outage
        elif reason := self._explain_stall(task):
            example = AlertExample(name, reason, str(task.id), fault=self._locate_stall(task))
            yield self._build_stall_symptom(task.tenant, example)

    def _locate_stall(self, task: LiveTask) -> Fault | None:
        """Return the fault of the first job that has failed, or else one that names the host of a running job."""
        if task.run is None:
            return None
        for shard in (*task.run.shards.list_begun_shards(), task.run.step):
            if shard.error:
                return shard.fault
        node = next((shard.node for shard in task.run.list_leased_shards()), None)
        return Fault(host=self._core.scheduler.get_node_name(node)) if node else None

    def check_group(self, group: BulkGroup) -> Iterator[Symptom]:
        """Check all tasks of a bulk group together. A task leaves its group when it reports progress."""
        now = read_boottime()
        overdue = [index for index, lease in group.leased.items() if now - lease.at > self._limit]
        is_in_outage = self._rate_queues.is_in_outage(group)
        if overdue and not is_in_outage:
            example = _build_task_example(group, overdue[0], "its node has reported nothing")
            yield self._build_stall_symptom(group.tenant, example, len(overdue))
        elif group.leased:
            self._busy_at = now

        if group.is_paused or not group.pending or group in self._core.scheduler.backlog.held:
            return
        ledger = self._core.replicator.ensure_ledger(group.slot)
        first = group.pending[0]
        entry = ledger.submissions[group.submission]
        needs = group.needs or derive_requirements(
            decode_spec(ledger.get_spec(group.submission, first)), entry.roots, entry.origin
        )
        if reason := self._core.steward.eligibility.explain_no_node(needs):
            yield _build_blocked_symptom(
                group.tenant, _build_task_example(group, first, reason), "no-node", len(group.pending)
            )
        elif is_in_outage:
            return
        elif reason := self._explain_queue_wait(group, self._track_progress(group, (len(group),), 0)):
            yield self._build_stall_symptom(group.tenant, _build_task_example(group, first, reason), len(group.pending))

    def _explain_stall(self, task: LiveTask) -> str | None:
        """Say where the task is stuck, or return None if it is not."""
        run = task.run
        if run is None and task.recurring and not task.due_times:
            return None  # its next run is not due yet
        request = task.find_next_request() if run is None and task.effective.spec.is_deferred else None
        if request and (task.awaits_start_time(request, self._core.scheduler.wall_ms) or task.awaits_batch(request)):
            return None
        # `loaded`: the rows are in the sinks, and only the task's `steps` remain.
        if run is not None and run.loaded and run.list_leased_shards() and not run.step.error:
            return None  # each step has its own timeout

        waits = explain_waiting_task(self._core, task)
        if waits or run is None:
            has_waited_too_long = self._track_progress(task.id, (), 0) > self._limit
            return (waits or "its run cannot begin") if has_waited_too_long else None
        return self._explain_run_stall(task, run)

    def _explain_run_stall(self, task: LiveTask, run: LiveRun) -> str | None:
        """Say why an open run has not advanced for too long, or return None if it has."""
        leased = run.list_leased_shards()
        begun = [*run.shards.list_begun_shards(), run.step]
        error = next((shard.error for shard in begun if shard.error), None)
        if leased and _follows_stream(run) and all(map(_is_shard_caught_up, leased)):
            return None

        is_queued = not (leased or error)
        positions = hash(repr([shard.position for shard in begun if shard.position is not None]))
        step = (run.name, run.phase, run.shards.open_count, positions, not is_queued)
        seconds = self._track_progress(task.id, step, run.shards.sum_totals().read)
        if is_queued:
            return self._explain_queue_wait(task, seconds)

        # A shard with a rate limit may rightly wait this long for its next record.
        between_records = max((1 / shard.rate for shard in leased if shard.rate), default=0)
        if seconds > self._limit + between_records:
            return error or _describe_activity(run)
        if not _follows_stream(run):  # it is on its way to an end, and will free a place
            self._busy_at = read_boottime()
        return None

    def _explain_queue_wait(self, item: BulkGroup | LiveTask, waited: float) -> str | None:
        if min(waited, read_boottime() - self._mesh_busy_at) <= self._limit:
            return None
        if queue := self._rate_queues.find_queue(item):
            return queue.reason
        return next(iter(self._host.quotas.explain_delays(item.tenant)), QUEUE_STUCK)

    def _track_progress(self, key: TaskKey | BulkGroup, step: tuple[object, ...], read: int) -> float:
        """Record how far the work has come. Returns the seconds since it last advanced."""
        progress = self._previous.get(key)
        if progress is None or step != progress.step or read > progress.read:
            progress = ProgressMark(step, read, read_boottime())
        self._progress[key] = progress
        return read_boottime() - progress.at

    def _build_stall_symptom(self, tenant: str, example: AlertExample, tasks: int = 1) -> Symptom:
        text = f"no progress for more than {format_duration(self._limit)}: {example.text}"
        cause = f"no progress: {normalize_error(example.text)}"
        example = AlertExample(example.name, text[:MAX_TEXT_LENGTH], example.task, fault=example.fault)
        return Symptom(tenant, "stalled", cause[:MAX_TEXT_LENGTH], example, tasks=tasks)


def _find_outage(task: LiveTask, name: str) -> Symptom | None:
    """Report a continuous task whose source or sink is unavailable."""
    if task.run is None or not task.effective.is_continuous:
        return None
    for shard in task.run.shards.list_begun_shards():
        is_retried = read_wall_ms() < shard.retry_ms + RECOVERY_SECONDS * 1000
        fault = shard.fault
        if is_retried and is_outage(shard.code) and fault and fault.side:
            example = AlertExample(name, shard.error[:MAX_TEXT_LENGTH], str(task.id), fault=fault)
            return Symptom(
                task.tenant, "stalled", f"the {fault.side} {fault.plugin} is unavailable", example, "critical"
            )
    return None


def _build_blocked_symptom(tenant: str, example: AlertExample, code: str, tasks: int = 1) -> Symptom:
    example = AlertExample(example.name, example.text[:MAX_TEXT_LENGTH], example.task, fault=Fault(code=code))
    return Symptom(tenant, "blocked", example.text, example, "critical", tasks=tasks)


def _build_task_example(group: BulkGroup, index: int, text: str) -> AlertExample:
    task = str(TaskId(group.slot, group.submission, index))
    return AlertExample(task, text, task)


def _follows_stream(run: LiveRun) -> bool:
    """Check whether the task has set `idle_timeout`, with which queues and change streams wait for new records."""
    return "idle_timeout" in run.effective.spec.source


def _is_shard_caught_up(shard: LiveShard) -> bool:
    """Check whether the job waits for its source, and has committed all that it has read."""
    totals = shard.totals
    committed = shard.reached in (None, shard.position) or totals.read <= totals.written + totals.skipped + totals.dead
    return shard.state == "running" and committed and read_wall_ms() - shard.at_ms < MAX_REPORT_AGE_MS


def _describe_activity(run: LiveRun) -> str:
    if run.phase == "shards":
        return "the source or a sink does not answer"
    return "it is being published" if run.phase == "publish" else "it is being planned"

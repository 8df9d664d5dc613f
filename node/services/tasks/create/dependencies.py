"""Reads the tasks that `after` names: to refuse a cycle, and to tell the steward when they have succeeded.

The steward decides from that whether a run is due; see `node.core.scheduling.dependencies`.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence

from msgspec.structs import replace

from collect_node.schema.tasks import ProblemItem
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.problems import Refused, build_validation_error
from node.core.scheduling.dependencies import BEHIND_FAILURE, BLOCKED, UpstreamState, UpstreamTask, iter_current_runs
from node.core.scheduling.task import LiveTask, TaskKey
from node.service import ServiceHost
from node.services.tasks.storage.replicas import Replicas
from node.services.tasks.storage.store import TaskStore
from node.services.tasks.storage.watches import TaskWatches
from node.spec.check import CheckedSpec
from node.spec.dependencies import describe_cycle
from node.spec.targets import exceeds_max_failed
from plugins.shared.concurrency import wait_for_event
from sharding.ids import TaskId, parse_task_id

POLL_INTERVAL = 1.0
"""Seconds between two readings of all upstream tasks. They update the status, and cover a replica that has died."""
MIN_READ_INTERVAL = 0.02
"""Seconds between two readings that events have caused. A replica that lags behind may report a change repeatedly."""
WATCH_TIME = 30.0
"""Seconds for which a replica watches an upstream task for one call."""
MAX_READS_PER_SECOND = 50
"""A node that has more upstream tasks to read than this reads each of them less often."""
AT_SITES = "runs at sites"
"""The status of an upstream task with `sites`. It has no runs in this mesh, so it never starts another task."""

TasksByName = dict[str, list[UpstreamTask]]
"""A name in `after` -> the task of that name, or the tasks of its `sinks`. Empty if there is none."""


class ReadUpstream(Call[UpstreamTask], name="upstream"):
    """Any node -> a replica: read the last successful run of a named task."""

    id: str


class WaitForSuccess(Call[None], name="wait-for-success"):
    """A steward -> a replica: answer when `run` is no longer the last successful run, or else after `seconds`."""

    task: TaskId
    run: str
    seconds: float


class UpstreamReader:
    def __init__(self, host: ServiceHost, replicas: Replicas) -> None:
        self._scheduler = host.core.scheduler
        self._replicas = replicas
        self._store = TaskStore(host)
        self._changing = asyncio.Lock()
        self._watches = TaskWatches(host.core)
        self._watched: dict[tuple[TaskId, str], set[TaskKey]] = {}
        """The task and the run of each `WaitForSuccess` that this node has open -> the tasks that wait for it."""
        self._outdated: set[TaskKey] = set()
        """The tasks whose upstream tasks are read next, without waiting for `POLL_INTERVAL`."""
        self._should_read = asyncio.Event()

    @contextlib.asynccontextmanager
    async def check_dependencies(self, specs: Sequence[CheckedSpec]) -> AsyncIterator[dict[str, str]]:
        """Raise Refused if the tasks of one file would close a cycle. Store the tasks in the block.

        Yields a warning for each name in `after` that no task has.

        Two nodes may each accept half of a cycle at the same moment. Its tasks then say so, and do not start.
        """
        if not (after := specs[0].spec.after):
            yield {}
            return
        async with self._changing:
            known: TasksByName = {}
            edges = await self._read_ancestors(specs[0].tenant, after, known)
            edges |= {checked.name or "": after for checked in specs}
            if cycle := describe_cycle(edges, specs[0].name or ""):
                raise build_validation_error([ProblemItem(pointer="/after", message=cycle, remedy="remove one link")])
            if problem := _explain_site_tasks(after, known):
                raise build_validation_error([ProblemItem(pointer="/after", message=problem)])
            yield {name: _describe_missing_task(name) for name in after if not known[name]}

    async def watch_upstream_tasks(self) -> None:
        """Keep `LiveTask.upstream` up to date, for the tasks that this node stewards."""
        self._scheduler.request_upstream = self._mark_outdated
        async with asyncio.TaskGroup() as calls:
            while True:
                reads = await self._update_dependents(self._scheduler.dependents, calls)
                next_round = read_boottime() + max(POLL_INTERVAL, reads / MAX_READS_PER_SECOND)

                while read_boottime() < next_round:
                    await wait_for_event(self._should_read, next_round - read_boottime())
                    self._should_read.clear()
                    outdated = self._outdated
                    self._outdated = set()
                    if await self._update_dependents(outdated, calls):
                        await asyncio.sleep(MIN_READ_INTERVAL)

    def _mark_outdated(self, dependent: TaskKey) -> None:
        self._outdated.add(dependent)
        self._should_read.set()

    async def _update_dependents(self, keys: Iterable[TaskKey], calls: asyncio.TaskGroup) -> int:
        """Read the upstream tasks of these tasks, and watch them. Return the number of names that were read."""
        scheduler = self._scheduler
        by_tenant: dict[str, TasksByName] = {}
        for key in sorted(keys):
            if (task := scheduler.tasks.get(key)) is None or not task.effective.spec.after:
                scheduler.dependents.discard(key)
            elif _is_waiting(task):
                state = await self._read_state(task, by_tenant.setdefault(task.tenant, {}))
                if state != task.upstream and _is_waiting(task):
                    task.upstream = state
                    scheduler.schedule_wakeup(task, read_boottime())
                self._watch_for_successes(key, state.tasks, calls)
                await asyncio.sleep(0)
        return sum(map(len, by_tenant.values()))

    def _watch_for_successes(self, dependent: TaskKey, tasks: Iterable[UpstreamTask], calls: asyncio.TaskGroup) -> None:
        for upstream in tasks:
            task = parse_task_id(upstream.id)
            if task is None:  # it could not be read
                continue
            if (task, upstream.run) not in self._watched:
                calls.create_task(self._wait_for_success(task, upstream.run))
            self._watched.setdefault((task, upstream.run), set()).add(dependent)

    async def _wait_for_success(self, task: TaskId, run: str) -> None:
        call = WaitForSuccess(task, run, WATCH_TIME)
        has_answered = await self._replicas.wait_at_replica(task.slot, call, WATCH_TIME)
        dependents = self._watched.pop((task, run))
        if has_answered:
            for dependent in dependents:
                self._mark_outdated(dependent)

    async def _read_state(self, task: LiveTask, known: TasksByName) -> UpstreamState:
        """Read the upstream tasks. Only if they have changed, search for a cycle."""
        after = task.effective.spec.after
        name = task.submission.name or ""
        try:
            answers = [await self._read_named_tasks(task.tenant, other, known) for other in after]
            missing = (_describe_missing_task(other) for other in after if not known[other])
            problem = "; ".join(missing) or _explain_site_tasks(after, known)
            state = UpstreamState(after, [upstream for tasks in answers for upstream in tasks], problem)
            if state == task.upstream:
                return state
            edges = await self._read_ancestors(task.tenant, after, known)
        except Refused as refused:
            return UpstreamState(after, [UpstreamTask(", ".join(after), [], f"unknown: {refused.problem.detail}")])
        return UpstreamState(after, state.tasks, describe_cycle({**edges, name: after}, name) or state.problem)

    async def _read_ancestors(self, tenant: str, after: Iterable[str], known: TasksByName) -> dict[str, list[str]]:
        """Return the `after` of the named tasks and of all tasks upstream of them. Adds what it reads to `known`."""
        edges: dict[str, list[str]] = {}
        names = list(after)
        for name in names:
            for task in await self._read_named_tasks(tenant, name, known):
                if task.name not in edges:
                    edges[task.name] = task.after
                    names += task.after
        return edges

    async def _read_named_tasks(self, tenant: str, name: str, known: TasksByName) -> list[UpstreamTask]:
        if name not in known:
            answers = [await self._replicas.read_named_task(name, tenant, ReadUpstream)]
            if answers == [None]:
                sinks = await self._replicas.find_sink_tasks(name, tenant)
                answers = [await self._replicas.read_named_task(sink, tenant, ReadUpstream) for sink in sinks]
            known[name] = [answer for _, answer in filter(None, answers)]
        return known[name]

    @handles
    async def _answer_on_success(self, call: WaitForSuccess) -> None:
        with self._watches.watch_task(call.task) as changed, contextlib.suppress(TimeoutError):
            async with asyncio.timeout(call.seconds):
                while self._describe_upstream(str(call.task)).run == call.run:
                    await changed.wait()
                    changed.clear()

    @handles
    async def _answer_upstream(self, call: ReadUpstream) -> UpstreamTask:
        return replace(self._describe_upstream(call.id), id=call.id)

    def _describe_upstream(self, task_id: str) -> UpstreamTask:
        """Describe a task for those that name it in `after`: its status, and its last successful run if it has one."""
        reader = self._store.open_task(task_id)
        state = reader.get_state()[0]
        last_run = reader.get_last_run_state()
        status = f"last run {last_run}" if state == "scheduled" and last_run not in (None, "succeeded") else state
        if state == "scheduled" and not reader.live_task.scheduled and reader.live_task.explain_blocking_upstream():
            status = BLOCKED if reader.live_task.explain_blocking_upstream(with_failures=False) else BEHIND_FAILURE
        name = reader.submission.name or ""
        after = reader.effective.spec.after

        # A task of the same name in another region has taken its place, so the runs of this one do not count.
        if reader.desired.superseded_by:
            return UpstreamTask(name, after, status, superseded_by=reader.desired.superseded_by)
        if reader.effective.spec.sites is not None:
            return UpstreamTask(name, after, AT_SITES)

        for run, fact in iter_current_runs(reader.submission, reader.facts):
            if fact is None:  # a task that has ended without incident has only an outcome
                outcome = reader.submission.find_outcome(0)
                if outcome and outcome.group.state == "succeeded":
                    return UpstreamTask(name, after, status, run, outcome.at_ms)
            # A run for some targets can succeed while others have failed or have never run. That is not a success here.
            elif fact.state == "succeeded" and not exceeds_max_failed(reader.effective.spec, fact.totals.targets):
                return UpstreamTask(name, after, status, run, fact.finished_ms)
            elif fact.state == "succeeded" and status in ("scheduled", "succeeded"):
                status = "last run partial"
        return UpstreamTask(name, after, status)


def _is_waiting(task: LiveTask) -> bool:
    return task.run is None and not task.desired.paused


def _explain_site_tasks(after: Iterable[str], known: TasksByName) -> str:
    names = ", ".join(task.name for name in after for task in known[name] if task.status == AT_SITES)
    return names and f"{names} runs at sites, so no run of it ever ends in this mesh; use a schedule instead of `after`"


def _describe_missing_task(name: str) -> str:
    return f"waits for the task {name}, which does not exist; submit it, or remove it from `after`"

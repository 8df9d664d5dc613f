"""Waits for runs, and sums up their results.

The answer to a request that starts a run names it in `Task.started_run`, and then only that run counts. Without it, a
task is awaited until it ends. A task with `schedule` or `after` never ends, so its current run counts: the one in
progress, or else the last one, or else the first one.
"""

import asyncio
import contextlib
import datetime as dt
import math
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from time import monotonic
from typing import TypeVar

from msgspec.structs import replace

from collect_node._plugin.faults import split_remedy
from collect_node.client.errors import InvalidInput, ProblemError, Unreachable, WaitTimeout
from collect_node.schema.results import RunResult, StreamResult
from collect_node.schema.tasks import (
    QUARANTINED,
    REPLAY_RUN_KIND,
    TERMINAL,
    Run,
    Task,
    explain_reload,
    has_recurring_schedule,
    is_same_run,
)

T = TypeVar("T")
POLL_INTERVAL = 0.5
"""Seconds between two requests for a task."""
REREAD_INTERVAL = 5.0
"""The same in a wait that shows no progress. The mesh reports the end of a run, so these requests are a fallback."""
WAIT_REQUEST_TIME = 10
"""Seconds after which a node answers a request for the end of a run that continues."""
RESPONSE_TIMEOUT = 60.0
"""Seconds without an answer after which a wait gives up. This outlasts a failover or a restart."""
GRACE_PERIOD = 3.0
"""Seconds by which a request to a slow node may exceed the timeout of a wait."""
STATES_BY_SEVERITY = ("running", "pending", "scheduled", "paused", "failed", "cancelled", "partial", "succeeded")
ReadTask = Callable[[str, str | None], Awaitable[Task]]
"""Reads the task with an id, together with the run with an id or else its latest run."""
OnProgress = Callable[[RunResult], object]


async def poll_mesh(read: Callable[[], Awaitable[T]], last: T) -> AsyncGenerator[tuple[T, str | None], None]:
    """Yield what `_read_through_outages` does, with pauses. The first ones are shorter, because most runs are short."""
    delay = POLL_INTERVAL / 16
    async with contextlib.aclosing(_read_through_outages(read, last)) as answers:
        async for answer in answers:
            yield answer
            await asyncio.sleep(delay)
            delay = min(2 * delay, POLL_INTERVAL)


async def _read_through_outages(
    read: Callable[[], Awaitable[T]], last: T
) -> AsyncGenerator[tuple[T, str | None], None]:
    """Yield the answer of `read` again and again. For a while, an outage yields the `last` answer and the error."""
    last_answer = monotonic()
    while True:
        try:
            last = await read()
            outage = None
            last_answer = monotonic()
        except (Unreachable, ProblemError) as error:
            is_final = isinstance(error, ProblemError) and error.problem.status < 500 and error.code != "no-such-run"
            if is_final or monotonic() - last_answer > RESPONSE_TIMEOUT:
                raise
            outage = str(error)
        yield last, outage


class AwaitedRun:
    """The run that counts for one task. `view` is the task, with the state of that run in place of its own."""

    def __init__(self, task: Task) -> None:
        self._run_id = task.started_run
        self._earlier_run = task.run
        self.view = task
        self._is_final = False
        self._update(task)

    async def refresh(self, read: ReadTask) -> Task:
        """Read the task again, unless the run has ended already, and return `view`."""
        if not self._is_final:
            self._update(await read(self.view.id, self._run_id))
            self._is_final = has_run_ended(self.view)
        return self.view

    async def wait_for_end(self, wait: ReadTask) -> None:
        """Return when the mesh says that the run has ended. `wait`: as in `wait_for_runs`. `view` is not changed."""
        answer = self.view
        while not has_run_ended(answer):
            answer = await wait(self.view.id, self._run_id)
            # The node has seen which run counts. By the next reading, a schedule may have started another one.
            self._run_id = self._run_id or answer.started_run

    def _update(self, task: Task) -> None:
        """Set `view` from the latest answer about the task."""
        run = task.run
        if self._run_id is None and run is not None and is_recurring(task):
            # The run in progress counts, or else the last one if the task only waits for its next time.
            is_new = self._earlier_run is None or run.id != self._earlier_run.id
            if is_new or run.state not in TERMINAL or task.state == "scheduled":
                self._run_id = run.id

        task = replace(task, started_run=self._run_id)
        if self._run_id is None:
            # The task itself is awaited. While it has not ended, a run that has is an earlier one, and is not shown.
            is_earlier = run is not None and run.state in TERMINAL and task.state not in TERMINAL
            self.view = replace(task, run=None, streams=[]) if is_earlier else task
        # The awaited run has not begun. The task may still show an earlier one.
        elif run is None or not is_same_run(run.id, self._run_id) or run.state == "pending":
            self.view = _describe_queued_run(task, self._run_id)
        elif run.state in TERMINAL:
            self.view = replace(task, state=run.state, reason=run.error)
        else:
            self.view = task if task.state == "paused" else replace(task, state="running")


def _describe_queued_run(task: Task, run_id: str) -> Task:
    queued = replace(task, run=Run(id=run_id, state="pending"), streams=[])
    if task.state == "running":
        return replace(queued, state="pending", reason="waits for an earlier run to end")
    return queued if task.state == "paused" else replace(queued, state="pending")


def is_recurring(task: Task) -> bool:
    """Check whether a schedule, other tasks or sites start the runs of a task. A submit then starts none."""
    return has_recurring_schedule(task) or "after" in task.spec or "sites" in task.spec


def has_run_ended(task: Task) -> bool:
    """Check whether there is nothing left to wait for. A quarantined task continues only after a person repairs it."""
    return task.state in TERMINAL or task.reason_code == QUARANTINED


class _RunEnds:
    """Waits in the background until the runs have ended, with one request at a time."""

    def __init__(self, runs: Sequence[AwaitedRun], wait: ReadTask) -> None:
        self._runs = runs
        self._wait = wait
        self._should_read = asyncio.Event()
        self._watcher: asyncio.Task[None] | None = None

    async def pause(self, seconds: float) -> None:
        """Sleep for this long, or until all runs have ended or a request has failed."""
        self._watcher = self._watcher or asyncio.create_task(self._watch_runs())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._should_read.wait()
        self._should_read.clear()

    async def _watch_runs(self) -> None:
        while True:
            with contextlib.suppress(Unreachable, ProblemError):  # the next reading reports it
                for run in self._runs:
                    await run.wait_for_end(self._wait)
            self._should_read.set()
            await asyncio.sleep(POLL_INTERVAL)

    async def aclose(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])


async def wait_for_runs(
    read: ReadTask, wait: ReadTask, tasks: Sequence[Task], *, deadline: float, on_progress: OnProgress | None
) -> RunResult:
    """Wait until the run of each task has ended. `deadline` is a time of `monotonic`. Raises WaitTimeout.

    `wait` sends a request to `/wait`. Its answer only says when to `read`, because it lacks some warnings.
    """
    if names := [task.name or task.id for task in tasks if "sites" in task.spec]:
        raise InvalidInput(
            f"{names[0]} runs at its sites, each at its own pace, so there is no run to wait for; "
            f"`collect show {names[0]}` shows how far each site is"
        )
    runs = [AwaitedRun(task) for task in tasks]

    async def read_runs() -> list[Task]:
        return [await run.refresh(read) for run in runs]

    result = summarize_runs([run.view for run in runs])
    interval = REREAD_INTERVAL if on_progress is None else POLL_INTERVAL
    # The loop checks the deadline between two answers. This limit also ends a request that hangs.
    hard_timeout = None if deadline == math.inf else max(0.0, deadline - monotonic()) + GRACE_PERIOD
    try:
        async with (
            asyncio.timeout(hard_timeout) as limit,
            contextlib.aclosing(_read_through_outages(read_runs, result.tasks)) as answers,
            contextlib.aclosing(_RunEnds(runs, wait)) as ends,
        ):
            async for views, outage in answers:
                result = replace(summarize_runs(views), outage=outage)
                if on_progress is not None:
                    on_progress(result)
                if outage is None and all(map(has_run_ended, views)):
                    return result
                if monotonic() >= deadline:
                    break
                await ends.pause(min(interval, deadline - monotonic()))
    except TimeoutError:
        if not limit.expired():  # `on_progress` has raised it
            raise
    raise WaitTimeout(result)


def split_period(task: Task) -> list[Task]:
    """Return the task once for each run that a request has started in it, so that each can be awaited."""
    return [replace(task, started_run=run, started_runs=[]) for run in task.started_runs] or [task]


def compute_deadline(timeout: float | None) -> float:
    """Return the time of `monotonic` at which `timeout` seconds have passed."""
    return math.inf if timeout is None else monotonic() + timeout


def summarize_runs(tasks: Sequence[Task]) -> RunResult:
    """Add up the runs of these tasks."""
    runs = [task.run for task in tasks if task.run]
    # A quarantined task is paused, but counts as failed.
    states = ["failed" if task.state == "paused" and has_run_ended(task) else task.state for task in tasks]
    result = RunResult(
        state=min(states, key=STATES_BY_SEVERITY.index, default="succeeded"),
        seconds=_measure_seconds(tasks),
        streams=[stream for task in tasks for stream in _list_stream_results(task)],
        tasks=list(tasks),
    )

    changed_values = Counter[str]()
    for run in runs:
        result.records += run.records.written
        result.dead_letters += run.records.dead
        changed_values += Counter(run.records.changed_values)
    result.changed_values = dict(changed_values)

    if result.state in TERMINAL and result.state != "succeeded":
        worst = tasks[states.index(result.state)]
        _, result.code, result.remedy = _explain_failure(worst)
        failed = (task for task in tasks if task.state != "succeeded")
        result.error = "\n".join(f"{task.name or task.id}: {_explain_failure(task)[0]}" for task in failed)
    return result


def _measure_seconds(tasks: Sequence[Task]) -> float:
    """Return the time from the first start of their runs to the last end. A run in progress counts until now."""
    starts = []
    ends = []
    for task in tasks:
        if task.run and task.run.started_at:
            starts.append(task.run.started_at)
            ends.append(task.run.finished_at or task.as_of)
    if not starts:
        return 0.0
    return max(0.0, (dt.datetime.fromisoformat(max(ends)) - dt.datetime.fromisoformat(min(starts))).total_seconds())


def _list_stream_results(task: Task) -> list[StreamResult]:
    return [
        StreamResult(
            name=stream.name,
            task=task.name or task.id,
            state=stream.state,
            records=stream.records.written,
            dead_letters=stream.records.dead,
            error=stream.error,
        )
        for stream in task.streams
        if stream.name
    ]


def _explain_failure(task: Task) -> tuple[str, str, str | None]:
    """Return the error, the code and the remedy of a run that did not succeed."""
    ref = (task.tenant == "default" and task.name) or task.id  # in another tenant, a name would need --tenant
    if task.state == "cancelled":
        return "the run was cancelled", "cancelled", None
    if task.state == "paused":  # it is quarantined
        remedy = f"remove the cause, then use `collect task resume {ref}`"
        return f"{task.reason}; {remedy}", QUARANTINED, remedy

    run = task.run
    if error := task.reason or (run and run.error):
        code = (run and run.error_code) or "failed"
        return error, code, _find_remedy(task, error)

    # Without an error, the run is partial.
    if task.targets and task.targets.list_error:
        return f"the previous list of targets was used: {task.targets.list_error}", "previous-list", None
    return _explain_dead_letters(task, ref)


def _find_remedy(task: Task, error: str) -> str | None:
    """Return the remedy of the first table that has failed, or else that of the run's `error`."""
    for stream in task.streams:
        if stream.error:
            return split_remedy(stream.error, stream.fault)[1] or None
    return split_remedy(error, task.run.fault if task.run else None)[1] or None


def _explain_dead_letters(task: Task, ref: str) -> tuple[str, str, str]:
    count = (task.run and task.run.records.dead) or task.dead_letters
    if task.run and f"-{REPLAY_RUN_KIND}" in task.run.id:  # a large replay has several runs, and this is only the last
        count = max(count, task.dead_letters)
    if task.changes or task.targets:
        remedy = f"`collect task errors {ref}` lists them; {explain_reload(ref, has_targets=bool(task.targets))}"
    else:
        remedy = f"`collect task errors {ref}` lists them, and `collect task retry {ref} --dead-letters` replays them"
    return f"{count:,} dead letter{'' if count == 1 else 's'}; {remedy}", "dead-letters", remedy

"""Follows the state of the compared task, and waits until it has caught up with its source."""

import asyncio
import time
from collections.abc import Callable

from msgspec.structs import replace

from collect_node._plugin.changes import TableState
from collect_node.plugin import Permanent, Retryable
from node.base.problems import Refused
from node.core.protocol.jobs import Job, JobKey
from node.core.protocol.streams import narrow_job
from node.execution.host.plugin_calls import ComparedTask, ReadComparedTask
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.planning import collects_several_streams
from node.spec.diff_tasks import read_comparison

POLL_SECONDS = 0.25
STALL_SECONDS = 120.0
CATCH_UP_SECONDS = 3600.0
"""A wait for the task ends after `STALL_SECONDS` without a checkpoint, and at the latest after `CATCH_UP_SECONDS`."""
LOAD_SECONDS = 20.0
"""How long a comparison waits for a table that is being loaded."""
CLOCK_MARGIN = 0.5
"""Seconds by which the clock of the task's node may be ahead unnoticed."""


class Subject:
    """The compared task. `task`: its state as it was last read. `stream`: the only stream of interest, if any."""

    site = ""
    task: ComparedTask

    def __init__(self, diff_task: JobPlugins, stream: str | None = None) -> None:
        self.diff_task = diff_task
        self.comparison = read_comparison(diff_task.info.spec)
        self.stream = stream
        self._step: int | None = None
        self.synced_at = 0.0
        """The copy has all changes from before this time, by the clock of this node."""

    async def refresh(self, *, catch_up: bool = False) -> None:
        """Read the state of the task. `catch_up`: start a run if it is idle."""
        job = self.diff_task.info.job
        ask = self.diff_task.process_host.ask
        assert ask is not None
        try:
            self.task = await ask(ReadComparedTask(job.tenant, self.comparison.task, self.stream, catch_up))
        except Refused as refused:
            error = Permanent if refused.problem.status == 404 else Retryable
            raise error(f"the compared task cannot be read: {refused}", code="task") from None
        self._note_checkpoint()

    def _note_checkpoint(self) -> None:
        position = self.task.changes
        if position is not None and position.step != self._step:
            ahead = max(0, position.at - time.time())
            self._step = position.step
            self.synced_at = position.synced_at - ahead - CLOCK_MARGIN

    def build_plugins(self, stream: str | None = None) -> JobPlugins:
        """Return the plugins as a run of the task has them, narrowed to a stream if one is given."""
        job = self.build_task_job()
        state = None if stream is None else self.task.streams.get(stream)
        if state is not None:
            job = narrow_job(job, state.plan, state) if stream else replace(job, stream=state.plan)
        return self.derive_plugins(replace(job, since=None, schema=None))

    def derive_plugins(self, job: Job) -> JobPlugins:
        return self.diff_task.derive_plugins(job)

    def build_task_job(self) -> Job:
        task = self.task
        job = self.diff_task.info.job
        job = replace(job, key=JobKey(self.comparison.task, job.key.run, job.key.kind), spec=task.spec)
        return replace(
            job, mode=self.diff_task.derive_plugins(job).info.spec.mode, plan=None,
            generation=task.generation, known=task.known, resume=None, notes={}, replaced=None,
            names=task.names,
        )  # fmt: skip

    async def list_streams(self) -> list[str]:
        """Ask the source for its streams. A task that collects a single one has only ""."""
        plugins = self.build_plugins()
        async with plugins.open_source() as source:
            is_single = not (plugins.info.captures_changes or collects_several_streams(plugins.info, source))
            return [""] if is_single else await source.list_streams()

    async def require_copy(self) -> None:
        """Raise Permanent unless the stream has been copied."""
        names = self.task.names
        if names and self.stream and self.stream in names.held_back and self.stream not in names.columns:
            raise Permanent(
                "it is new and held back, because the task hides fields; copy it with --accept-new, or skip it",
                code="not-comparable",
            )

        if self.build_plugins().info.captures_changes:
            await self.require_live_table()
            return

        if self.stream:
            state = self.task.streams.get(self.stream)
            is_copied = bool(state and state.published)
        else:
            is_copied = self.task.copied_at is not None
        if not is_copied:
            raise Permanent("no run has copied it yet", code="not-comparable")

    @property
    def can_catch_up(self) -> bool:
        """Whether the task follows a log, or will do so when it is asked to."""
        task = self.task
        is_idle = task.state in ("scheduled", "succeeded", "partial") and task.last_run != "failed"
        return is_idle or task.state in ("running", "pending")

    @property
    def table_state(self) -> TableState | None:
        """The state of the stream, for a task that captures changes."""
        return self.task.changes.tables.get(self.stream or "") if self.task.changes else None

    async def require_live_table(self) -> None:
        """Wait a little for a table that is being loaded. Raises Permanent if its copy does not follow the log."""

        def is_settled() -> bool:
            state = self.table_state
            return state is not None and state.phase != "loading"

        await self._wait_for_task(is_settled, LOAD_SECONDS)
        if (state := self.table_state) is None:
            raise Permanent("it has not been loaded yet", code="not-comparable")
        if state.status or state.load:
            reason = f": {state.reason}" if state.reason else ""
            raise Permanent(f"it is {state.status or 'being loaded'}{reason}", code="not-comparable")

    async def catch_up(self, moment: float) -> None:
        """Wait until the copy has the changes from before this time, if the task can run. Raises Permanent."""
        await self._wait_for_task(lambda: self.synced_at >= moment, CATCH_UP_SECONDS)
        if self.synced_at < moment and self.can_catch_up:
            raise Permanent(
                "the task has not caught up with its source, so rows may still be on their way; see `collect why`",
                code="not-comparable",
            )
        await self.require_live_table()

    async def _wait_for_task(self, is_done: Callable[[], bool], seconds: float) -> None:
        began = moved = time.monotonic()
        while not is_done() and self.can_catch_up:
            if time.monotonic() > min(began + seconds, moved + STALL_SECONDS):
                return
            step = self._step
            await self.refresh(catch_up=self.task.state not in ("running", "pending"))
            if step != self._step:
                moved = time.monotonic()
            await asyncio.sleep(0 if is_done() else POLL_SECONDS)

"""Carries out a `CopyStart`: writes the commands that make the task of the private node begin in that way."""

import uuid
from collections.abc import Sequence

import msgspec

from collect_node.plugin import Verifiable
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import TERMINAL
from node.base.systems import find_table_option
from node.commands.copy.call import CopyCall
from node.commands.copy.job import OPERATIONAL_KEYS
from node.commands.copy.known_columns import recall_known_columns
from node.commands.copy.old_state import keep_stored_retry
from node.commands.copy.reconcile import list_accepted_names
from node.commands.copy.start_plan import CopyStart
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.run_start import has_interrupted_stream
from node.core.scheduling.task import has_passed_on_doubted_rows
from node.core.starts.answers import StartAction
from node.execution.jobs.inspection import InspectedStream
from node.execution.jobs.restoring import summarize_streams
from node.services.tasks.storage.store import explain_acceptance, name_run
from node.spec.effective import EffectiveSpec
from node.spec.streams import is_redis_log
from state.commands import AbandonRun, Command, ReplaceSpec, RetryRun, StartRun
from state.facts import FIRST_RUN, PrunedRunsSummary


class RunStarter:
    """Writes the commands of one call. The node runs none of them before `start_scheduling`."""

    def __init__(self, call: CopyCall) -> None:
        self._call = call

    async def request_run(self, start: CopyStart) -> None:
        """Ask the node for the run that was decided and confirmed."""
        if start.restores:
            await self._restore_task()
        elif start.action is StartAction.RESUME:
            await self._resume_run()
        elif start.action is StartAction.CONTINUE:
            self._call.result.resumed = self._continues_failed_run()
            await self.start_next_run(start.refreshed)
        else:
            await self._read_from_beginning(replaces=start.action is StartAction.START_OVER)

    async def start_next_run(self, refreshed: Sequence[str] = ()) -> None:
        """Start a run that adds to the result. `refreshed`: the streams that start over."""
        self._note_overlap(self._call.streams)
        run = StartRun(self.name_run("run"), streams=tuple(refreshed), targets=self._call.options.targets)
        await self._call.node.write_commands([*self.abandon_open_run(), self._accept_new_names(run)])

    async def update_settings(self) -> None:
        """Give the task of an earlier call the settings of this one. Piped input has a new path each time."""
        job = self._call.job
        reader = self._call.node.find_task()
        if reader and (job.is_piped or _has_other_settings(reader.effective, job.task.spec)):
            await self.replace_settings()

    async def replace_settings(self) -> None:
        """Store the new settings. An interrupted run would keep the old ones, so a retry continues in its place."""
        commands: list[Command] = [ReplaceSpec(self._call.job.task.data)]
        if request := self._call.node.open_task().live_task.find_next_request():
            commands += [AbandonRun(request.run), RetryRun(self.name_run("retry"), request.run, request.targets)]
        await self._call.node.write_commands(commands)

    def abandon_open_run(self) -> list[Command]:
        request = self._call.node.open_task().live_task.find_next_request()
        return [AbandonRun(request.run)] if request else []

    def name_run(self, kind: str) -> str:
        published = [sink.content.history.run for sink in self._call.list_sinks()]
        published += [sink.identity.run for sink in self._call.list_sinks() if sink.identity]
        return name_run(kind, self._call.node.open_task(), uuid.uuid4().hex, published=published)

    async def _resume_run(self) -> None:
        """Let the node finish the last run. It does so by itself, unless that run has failed."""
        self._call.result.resumed = True
        task = self._call.node.open_task().describe_task()
        is_unreported = task.state in ("succeeded", "partial") and self._call.job.adds_records
        if task.run and task.state in TERMINAL and not is_unreported:
            await self._call.node.write_commands([RetryRun(self.name_run("retry"), task.run.id)])

    def _continues_failed_run(self) -> bool:
        """Check whether the node lets the next run take over the checkpoints of a failed one."""
        call = self._call
        writes_log = call.is_incremental and any(sink.is_log or is_redis_log(sink.table) for sink in call.list_sinks())
        cannot_repeat_rows = call.reads_offsets or (writes_log and len(call.streams) == 1)
        task = call.node.open_task().live_task
        if writes_log and has_interrupted_stream(task, next(task.iter_load_names(), "")):
            return True
        last = task.find_last_load()
        if call.is_incremental and last is not None and has_passed_on_doubted_rows(last):
            return True
        return cannot_repeat_rows and call.node.open_task().describe_task().state == "failed"

    async def _restore_task(self) -> None:
        """Start a run from the `saved` state of the streams, in a new state folder."""
        call = self._call
        self._note_overlap([stream for stream in call.streams if stream.saved and stream.saved.cursor is not None])
        await call.discard_state()

        summary = summarize_streams(call.streams)
        spec = ReplaceSpec(call.job.task.data, added_generations=summary.collected[0].generation)
        await self.submit_task(summary, AbandonRun(FIRST_RUN), spec)
        run = StartRun(self.name_run("run"), accept_sink=call.options.reload)
        await call.node.write_commands([self._accept_new_names(run)])

    async def _read_from_beginning(self, *, replaces: bool) -> None:
        """Start a run without a cursor, in one generation for all tables. `replaces`: that generation is a new one."""
        job = self._call.job
        node = self._call.node
        generations = {sink.generation for sink in self._call.list_sinks()}

        if (reader := node.find_task()) is None:
            await self.submit_task()
            has_earlier_writes = any(
                sink.identity or sink.content.is_foreign or sink.content.history.run for sink in self._call.list_sinks()
            )
            if not has_earlier_writes:  # the first run, which the submit has asked for, can write there
                # No two calls may share a run's id, or the sink takes the rows of one for those of the other. The
                # first run of every task has the same id, so it is replaced where another call may use that id too: in
                # a full append or upsert, and in a sink that cannot report its earlier runs.
                adds_all_rows = job.adds_records and not self._call.is_incremental
                if adds_all_rows or self._call.may_share_name or self._may_remember_first_run():
                    await node.write_commands([*self.abandon_open_run(), StartRun(self.name_run("run"))])
                return

        current = reader.effective.generation if reader else 0
        # A sink refuses a run of an older generation than its own, so the task catches up with the newest one.
        generation = max(current, *generations) + replaces
        spec = ReplaceSpec(job.task.data, added_generations=generation - current)
        # Within the same generation, the task would otherwise continue from the cursor in its state folder.
        if (self._call.options.reload or self._call.is_incremental) and not replaces:
            spec = msgspec.structs.replace(spec, cursor=None)  # unlike the default, None clears the cursor
        # `accept_sink`: the command has already checked the rows that the sinks hold, and has asked the user if needed.
        run = StartRun(self.name_run("run"), accept_sink=True, refreshes=generation if replaces else None)
        await node.write_commands([*self.abandon_open_run(), spec, self._accept_new_names(run)])

    async def submit_task(self, restored: PrunedRunsSummary | None = None, *commands: Command) -> None:
        """Create the task with the state that its sink has kept, and the columns that earlier calls have accepted."""
        known = recall_known_columns(self._call)
        await self._call.node.submit_task()
        if self._call.saved_log and self._call.saved_log.names:  # a change stream still holds back what is new
            restored = PrunedRunsSummary(names=self._call.saved_log.names)

        sink_has_names = any(stream.saved or stream.columns for stream in self._call.streams)
        # In a sink that no copy has written, all tables would count as those of a first run.
        is_new_sink = not any(sink.identity for sink in self._call.list_sinks())
        if self._call.hides_fields and sink_has_names and not (known and is_new_sink):
            names = list_accepted_names(self._call.streams, accepts_all=self._call.options.accept_new)
            restored = msgspec.structs.replace(restored or PrunedRunsSummary(), names=names)
        if known:
            restored = restored or PrunedRunsSummary()
            restored = msgspec.structs.replace(restored, names=known.add(restored.names))
        if restored:
            await self._call.node.write_commands(commands, restored)

    def _accept_new_names(self, run: StartRun) -> StartRun:
        """With --accept-new, let the run copy what earlier calls have held back."""
        if not self._call.options.accept_new:
            return run
        reader = self._call.node.open_task()
        run = msgspec.structs.replace(run, accepted=collect_bound_names(reader.live_task).held_back)
        can_reload = self._call.is_replayable and not (self._call.follows or self._call.find_appending_sink())
        self._call.result.warnings += explain_acceptance(run, reader, can_reload=can_reload)
        return run

    def _may_remember_first_run(self) -> bool:
        """Check for a table sink that cannot tell its history.

        The first run of a task always has the same id. Such a sink would resume the first run of an earlier call.
        """
        plugins = [sink["plugin"] for sink in self._call.job.task.spec.sink if find_table_option(sink["plugin"])]
        return not all(issubclass(self._call.registry.get_sink(plugin), Verifiable) for plugin in plugins)

    def _note_overlap(self, continued: Sequence[InspectedStream]) -> None:
        """An upsert may get the rows at its cursor again, which the result must tell."""
        upserts = any(sink.upserts for stream in continued for sink in stream.sinks)
        if upserts and self._call.job.task.spec.incremental is not None:
            self._call.result.overlaps = True


def _has_other_settings(effective: EffectiveSpec, given: TaskSpec) -> bool:
    """Compare the settings that may differ between two calls with the same state."""
    stored = effective.spec
    given = keep_stored_retry(effective, given)
    keys = ("source", "sink", "transform", "expect", *OPERATIONAL_KEYS)
    return any(getattr(stored, key) != getattr(given, key) for key in keys)

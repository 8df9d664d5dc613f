"""Runs one copy on a private node.

First a worker inspects the source and the destinations. That finds a wrong address, password or table before anything
is written, and shows whose data the destinations hold. Then the copy does one of four things:

    restore     It is incremental, and its state differs from the bookmarks in the sink; see `cursors`.
    continue    The state has an unfinished run, and the destinations still belong to it.
    run again   The copy adds to its earlier result: it is incremental, or it upserts or appends.
    start over  Its run gets a generation above that of every destination, so publishing it replaces their content.
                An upsert or append stays in their generation instead: it reads all rows, and keeps the others.

Invariant: rows are replaced only by a publish, and only if `decide_write` or the user has allowed it.
"""

import asyncio
import contextlib
import errno
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

import msgspec

from collect_node.platform.paths import FILE_SYSTEM_ROOT
from collect_node.plugin import CollectError, Verifiable
from collect_node.plugin.bookmarks import CURSOR_MOVED
from collect_node.plugin.errors import NOT_ADMITTED, READ_ONLY
from collect_node.plurals import format_count
from collect_node.schema.copy import CopyResult
from collect_node.schema.spec import Retry, TaskSpec
from collect_node.schema.tasks import TERMINAL, DeadLetterItem, ErrorEntry, Task
from node.cli.copy import files
from node.cli.copy.cursors import FolderState, choose_start, is_copy_gone, list_accepted_names
from node.cli.copy.destinations import Destinations, is_expendable
from node.cli.copy.job import (
    OPERATIONAL_KEYS,
    CopyJob,
    CopyOptions,
    configure_node,
    find_outdated_state,
    locate_endpoint,
    remove_state,
)
from node.cli.copy.messages import CopyFailed
from node.cli.copy.notes import select_new_notes, suggest_remedies
from node.cli.copy.private_node import ATTEMPTS, PrivateNode
from node.cli.copy.rejections import describe_earlier_rejections, recount_rejected_rows
from node.cli.copy.report import ProgressBars, add_run, describe_sink
from node.cli.copy.steps import STEP_FAILED
from node.cli.failures import UsageError
from node.core.change_view import collect_mirror_counts, find_change_position
from node.core.protocol.jobs import JobCounts
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.retries import TEMPORARY_CODES, is_outage
from node.core.scheduling.stream_state import collect_stream_states
from node.core.stream_view import describe_with_streams
from node.core.task_view import TaskReader
from node.execution.checks.empty_input import EMPTY_INPUT, explain_empty_result
from node.execution.host.roots import FolderRoots
from node.execution.jobs.inspection import InspectedSink, InspectedStream, InspectJob
from node.execution.jobs.omissions import OmissionsJob
from node.execution.jobs.restoring import summarize_streams
from node.files import CannotStart
from node.problems import Refused
from node.services.tasks.store import explain_acceptance, name_run
from node.spec.effective import EffectiveSpec, deletes_rows
from node.spec.streams import REPEATED_ROWS, bind_transform, list_all_transforms, replaces_copy
from node.spec.write_modes import Decision, hash_filter
from node.systems import find_table_option
from plugins.capabilities import ReadsDefinitions, ReadsOffsets
from plugins.concurrency import wait_for_event
from plugins.registry import Registry
from plugins.traits import TRAITS, get_traits
from state import merge
from state.commands import AbandonRun, Command, ReplaceSpec, RetryRun, StartRun
from state.facts import FIRST_RUN, PrunedRunsSummary
from state.storage.durable import replace_file

POLL_INTERVAL = 0.2
"""Seconds between two updates of the progress bars. The end of a run is noticed at once."""
FATAL_CODES = ("disk-full", "credentials", NOT_ADMITTED)
"""A node retries these errors, because an operator may remove the cause. A command reports them at once."""
INSPECT_ATTEMPTS = 4
"""For a server that answers, but asks to come back later."""
OVERLAP_CODES = (CURSOR_MOVED, "superseded")
"""Another call with the same name has published first, or has begun to write."""
OVERLAP_ATTEMPTS = 5
OVERLAP_SECONDS = 120
"""How long a call waits for the one that has superseded it."""
CLONE_WARNING = (
    "the copy continues a cursor that it has got at another address, because the server has the same id; if it is a "
    "clone with rows of its own, give this copy a name with --set name=NAME"
)
RESUMED_WARNING = (
    "rows that were read before the interruption are as they were then; "
    "if the source has changed since, repeat the command to copy everything again"
)
RELOADED_WARNING = (
    "this command has no cursor for the rows in the sink, so it has read all rows and updated them by key; "
    "rows that the source does not have were kept{}; to remove them, empty the table and add --full-refresh"
)
DUPLICATES_WARNING = "this command has no cursor for the rows in the sink, so it has appended all rows of the source"
PLAIN_CHECKPOINTS_WARNING = (
    "the checkpoints that version 3.0.0 has left in the sink are not encrypted, and may show a key or cursor that this "
    "copy masks or drops; to remove them, replace all rows with --full-refresh, or copy to a new sink and "
    "delete this one. This warning is shown only once"
)
UNPRINTED_WARNING = (
    "the previous call could not print all of its rows, so the output repeats them; they are not counted"
)


def _have_steps_failed(reader: TaskReader) -> bool:
    """Check whether the last run has published its records, and has then failed."""
    runs = reader.facts.runs
    fact = merge.pick_run_fact(runs[max(runs)].facts) if runs else None
    return fact is not None and fact.loaded is not None and fact.state == "failed"


def _can_continue(reader: TaskReader) -> bool:
    """Check whether the last run has failed in a way that the next call repairs."""
    run = reader.describe_task().run
    is_temporary = any(error.code.startswith(TEMPORARY_CODES) for error in reader.list_errors())
    return _have_steps_failed(reader) or bool(run and run.error and is_temporary)


def _find_error_code(task: Task, reader: TaskReader, errors: Sequence[ErrorEntry]) -> str:
    """Return the code of the error with which the task's run has ended, or "" if it has none."""
    if _have_steps_failed(reader):
        return STEP_FAILED
    has_failed = task.run is None or task.run.error or task.state not in ("succeeded", "partial")
    if not has_failed:
        return ""
    return next((error.code for error in errors if error.code), "failed")


def _may_have_cursors(sink: InspectedSink) -> bool:
    """Check whether other jobs have written to this destination, or its last writer adds to the rows there."""
    return bool(sink.content.history.others or (sink.identity and sink.identity.keeps_rows))


def _has_other_settings(effective: EffectiveSpec, given: TaskSpec) -> bool:
    """Compare the settings that may differ between two calls with the same state."""
    stored = effective.spec
    if (stored.retry, given.retry) == (Retry(attempts=ATTEMPTS), Retry()) and not effective.is_continuous:
        # Version 3.0.0 stored this default. After an edit, an interrupted copy of several tables would start over.
        given = msgspec.structs.replace(given, retry=stored.retry)
    keys = ("source", "sink", "transform", "expect", *OPERATIONAL_KEYS)
    return any(getattr(stored, key) != getattr(given, key) for key in keys)


class _Overtaken(Exception):
    """Another call with the same name has written to the sink, so this one must inspect it again."""


class Copier:
    """Runs one job to its end. `result` is complete when `copy` returns, and has what was done so far if it raises."""

    def __init__(self, job: CopyJob, registry: Registry, options: CopyOptions, result: CopyResult) -> None:
        self._job = job
        self._registry = registry
        self._options = options
        self.result = result
        self.dead_letters: list[DeadLetterItem] = []
        self._node = PrivateNode(configure_node(job), registry, job.task, job.origin)

        self._is_incremental = job.task.spec.mode == "incremental"
        source = registry.get_source(job.task.spec.source["plugin"])
        self._follows = source.captures_changes
        self._is_replayable = source.replayable
        self._reads_offsets = issubclass(source, ReadsOffsets) and self._is_incremental
        self._compares_runs = source.compares_runs and job.spool is None
        self._hides_fields = any(
            plugin.describe_names(bound).hides
            for plugin, bound in (bind_transform(registry, table) for table in list_all_transforms(job.task.spec))
        )
        """Whether a transform masks or drops a column.

        Such a copy keeps its state, so that the next call knows which tables and columns are new.
        """

        self._streams: list[InspectedStream] = []
        self._new_folders: dict[Path, Path] = {}
        """Output folders that did not exist before this call -> their nearest parent that did."""
        self._new_databases: set[Path] = set()
        """Database files that did not exist before this call."""
        self._confirmed: set[Decision] = set()
        self._has_written_rows = False
        """The work folder of a single file has rows of earlier runs."""

        self._keeps_state = True
        self._is_abandoned = False
        self._has_begun = False
        self._replaces_file = any(target.exists() for _, target in job.list_single_files())
        self._run = ""
        self._overlaps = 0
        self._earlier_letters: list[DeadLetterItem] = []
        """The dead letters of a state folder that this call has discarded."""
        self._reload_warning = ""
        self._shown_warnings: dict[str, list[str] | None] = {}

    async def copy(self) -> None:
        """Run the copy, and clean up after it. If it is cancelled, the next call continues.

        Raises CopyFailed, Refused, CannotStart and OSError.
        """
        await self._node.start()
        self._keeps_state = self._node.find_task() is not None
        earlier = [work.parent for work, _ in self._job.list_single_files() if work.parent.exists()]

        try:
            while True:
                with contextlib.suppress(_Overtaken):
                    await self._copy_streams()
                    break
        finally:
            await self._node.close()
            if self._run and (not self._keeps_state or self._is_abandoned):
                await self._discard_staged_rows()
            if not self._keeps_state:
                remove_state(self._job, kept=() if self._has_begun else earlier)  # the next call must refuse too
            if not self._keeps_state or self._is_abandoned:
                self._remove_unpublished_files()

        self._job.call_mark.unlink(missing_ok=True)

    async def _copy_streams(self) -> None:
        """Inspect both ends, start or continue a run, wait for its end, and add it to the result."""
        call = InspectJob(estimate=self._options.shows_progress, compare=True, mirrored_rows=self._list_mirrored_rows())
        await self._inspect_streams(call)
        if not self._streams:  # the streams are the sheets of files that have not arrived yet
            return
        await self._review_destinations()

        await self._prepare_run()
        if self._has_cursors_in_sink and not self._options.full_refresh:
            recount_rejected_rows(self._job, self._streams, self._node.open_task())
            self._node.keep_bookmarks(self._streams)

        self._has_begun = True
        self._job.call_mark.touch()
        self._mark_name()
        had_state = self._keeps_state
        self._keeps_state = True  # if this call is interrupted, the next one continues
        self._node.start_scheduling()
        task, code = await self._wait_for_run()
        await self._yield_to_other_call(task)
        if self.result.resumed:
            task, code = await self._follow_up_resumed_run(task, code)

        # The state stays if the next call adds to this result, or can continue after this error.
        self._keeps_state = self._job.adds_records or code.startswith((*TEMPORARY_CODES, STEP_FAILED))
        self._is_abandoned = bool(code) and not self._keeps_state
        next_call_needs_state = self._compares_runs or self._hides_fields
        if next_call_needs_state and (had_state or not code):
            self._keeps_state = True
        if not code:
            self._run = ""  # it has left nothing to clean up

        self._finish_run(task, code)
        await self._note_differences(task)

    async def _review_destinations(self) -> None:
        """Refuse, warn of and remember what the inspection has found in the destinations."""
        self._refuse_own_tables()
        self.result.warnings += [sink.content.warning for sink in self._list_sinks() if sink.content.warning]
        self._note_new_paths()
        if self._job.spool and any(self._job.spool.glob("*.jsonl")):
            self.result.warnings.append(UNPRINTED_WARNING)

        self._has_written_rows = any(sink.content.has_records for sink in self._list_sinks())
        self._shown_warnings = self._list_shown_warnings()
        if await self._node.add_checkpoint_key() and self._keeps_hidden_checkpoints():
            self.result.warnings.append(PLAIN_CHECKPOINTS_WARNING)

        for sink in self._list_sinks():
            sink.has_cursor = self._is_own(sink)

    async def _follow_up_resumed_run(self, task: Task, code: str) -> tuple[Task, str]:
        """Run again if the run that an earlier call began has not copied the source as it is now, or warn of that.

        Returns the task and the error code after the last run, as `_wait_for_run` does.
        """
        may_have_new_rows = self._is_incremental and not code
        if code == "source-changed" or may_have_new_rows:
            if not code:
                self._finish_run(task, code)
            if self._job.adds_records:
                await self._start_run()
            else:
                await self._start_over()
            return await self._wait_for_run()

        # A change of local files would have been noticed by `_prepare_run`.
        source = self._job.task.spec.source
        is_snapshot = source.get("snapshot") == "require"
        if not (is_snapshot or files.to_local_path(source.get("path"))):
            self.result.warnings.append(RESUMED_WARNING)
        return task, code

    # ---- before the run

    def _mark_name(self) -> None:
        self._job.name_mark.parent.mkdir(exist_ok=True)
        self._job.name_mark.touch()

    def _list_mirrored_rows(self) -> dict[str, int]:
        """Return the rows that the last call has left in each mirror, if this call is to replace them."""
        if not self._options.full_refresh or (reader := self._node.find_task()) is None:
            return {}
        return {name: count.rows for name, count in collect_mirror_counts(reader.live_task).items()}

    async def _inspect_streams(self, call: InspectJob) -> None:
        """Inspect the streams together with their bookmarks, and let the runs leave new ones."""
        job = self._job
        keeps_bookmarks = not (job.spool or job.is_embedded)
        call = msgspec.structs.replace(
            call, bookmarks=keeps_bookmarks, request=self._node.request, is_named=job.is_named, is_piped=job.is_piped
        )
        self._streams = await self._inspect_task(call)
        if self._needs_own_name():
            await self._take_own_name()
            remove_state(job, kept=())
            self._streams = await self._inspect_task(call)
        self._node.keep_bookmarks(self._streams)

    def _needs_own_name(self) -> bool:
        return Destinations(job=self._job, registry=self._registry, options=self._options).needs_own_name(self._streams)

    async def _take_own_name(self) -> None:
        await self._node.close()
        self._job = job = self._job.derive_unique_job()
        self._node = PrivateNode(configure_node(job), self._registry, job.task, job.origin)
        await self._node.start()
        self._keeps_state = self._node.find_task() is not None

    @property
    def _may_share_name(self) -> bool:
        """Whether this is a full upsert under a default name, which the copy of another source may be using now."""
        job = self._job
        upserts = job.states_mode and all(sink.upserts and not sink.is_log for sink in self._list_sinks())
        return upserts and not (job.is_named or self._is_incremental or self._options.full_refresh)

    async def _inspect_task(self, call: InspectJob) -> list[InspectedStream]:
        """Inspect the source and the destinations in a worker, and return the streams. Raises CopyFailed."""
        reader = self._node.find_task()
        continues = not self._job.task.spec.source.get("temporary_slot")  # after a signal, only the sink has a position
        has_begun = reader is not None and (continues or find_change_position(reader.live_task) is not None)
        states = collect_stream_states(reader.facts) if reader else {}
        replaced = [name for name, state in states.items() if replaces_copy(state.plan)]
        call = msgspec.structs.replace(call, has_begun=has_begun, replaced=replaced)

        for attempt in range(1, INSPECT_ATTEMPTS + 1):
            report = await self._node.inspect_task(call)
            if report.state == "done":
                break
            is_server_busy = report.retryable and report.code.startswith(("http-", "busy"))
            if attempt == INSPECT_ATTEMPTS or not is_server_busy:
                raise CopyFailed(report.error, report.code, fault=report.fault)
            await asyncio.sleep(min(report.after or attempt / 2, 60))

        inspection = InspectJob.read_result(report)
        self.result.warnings += inspection.warnings
        streams = inspection.streams
        may_be_empty = inspection.awaits_files and not self._options.full_refresh
        if not streams and not may_be_empty:
            raise CopyFailed("source: no table matches; check --table", "source-missing")
        return streams

    def _list_sinks(self) -> list[InspectedSink]:
        return [sink for stream in self._streams for sink in stream.sinks]

    def _keeps_hidden_checkpoints(self) -> bool:
        """Check whether the sinks keep checkpoints of earlier calls, which may hold masked or dropped values."""
        keeps_result = self._job.adds_records and self._has_written_rows and not self._options.full_refresh
        return keeps_result and self._hides_fields and self._job.spool is None

    def _list_shown_warnings(self) -> dict[str, list[str] | None]:
        """Map each stream that an earlier call has copied to the warnings about its settings. None: they are unknown.

        Those explain a choice that is the same in every run, so a job that runs from cron does not repeat them.
        """
        if self._options.full_refresh:
            return {}
        if (reader := self._node.find_task()) is not None:
            task = describe_with_streams(reader)
            ended = ("succeeded", "partial", "missing") if task.state in TERMINAL else ()
            return {row.name: row.warnings for row in task.streams if row.state in ended}

        # Without a state folder, only the sinks can tell that an earlier call has copied a stream.
        request = self._node.request
        identities = [sink.identity for sink in self._list_sinks() if sink.identity]
        # An identity has a `run` only if an incremental run has begun there.
        has_added = any(identity.run if self._is_incremental else identity.keeps_rows for identity in identities)
        if self._job.adds_records and not has_added:
            return {}
        return {
            stream.name: None
            for stream in self._streams
            if all(sink.identity and sink.identity.request == request for sink in stream.sinks)
        }

    def _refuse_own_tables(self) -> None:
        """Raise UsageError if a table would be copied onto itself."""
        source = self._job.task.spec.source
        if not (option := find_table_option(source["plugin"])):
            return
        tables = {stream.name or source.get(option) for stream in self._streams} - {None}
        for sink in self._list_sinks():
            if sink.table.get(option) in tables and locate_endpoint(sink.table) == locate_endpoint(source):
                raise UsageError(f"sink: the source reads {describe_sink(sink.table)}; choose another table")

    async def _prepare_run(self) -> None:
        """Decide whether to continue, to run again or to start over."""
        job = self._job
        reader = self._node.find_task()
        version = files.describe_source_files(job.task.spec.source.get("path"))
        version_file = job.folder / "node/source"
        is_changed = job.is_piped or not version_file.exists() or version_file.read_text() != version

        if self._options.reload and (appending := self._find_appending_sink()):
            raise UsageError(
                f"--reload: {describe_sink(appending.table)} has no key, so its rows would be doubled; "
                "use --full-refresh, which replaces all rows"
            )
        self._refuse_taken_copy()

        if reader is None:
            self._refuse_unknown_columns()
            self._warn_of_outdated_cursor()
        elif job.is_piped or _has_other_settings(reader.effective, job.task.spec):  # piped input has a new path
            await self._replace_settings()
            reader = self._node.open_task()

        # `is_foreign`: the destination belongs to another task, or has rows that this copy has not written.
        written = [sink for sink in self._list_sinks() if sink.content.has_records or sink.content.history.run]
        is_edited = not job.adds_records and any(
            sink.content.is_foreign and sink.content.has_records for sink in written
        )
        is_requested = self._options.full_refresh or self._options.reload
        has_bookmarks = self._has_cursors_in_sink and not self._options.full_refresh
        must_start_over = is_requested or is_edited

        if has_bookmarks and not self._compare_cursors():
            await self._restore_cursors()
        elif reader is None or must_start_over or not (has_bookmarks or self._owns_all(written)):
            await self._start_over()
        elif self._options.accept_new and collect_bound_names(reader.live_task).held_back:
            # The tables and columns that a mask has held back are accepted by a new run.
            if job.adds_records:
                await self._start_run()
            else:
                await self._start_over()
        else:
            await self._continue_copy(reader, is_changed=is_changed)

        replace_file(version_file, version.encode())

    @property
    def _has_cursors_in_sink(self) -> bool:
        return self._is_incremental and self._streams[0].draft is not None

    def _refuse_taken_copy(self) -> None:
        """Raise CopyFailed if a task of a mesh has taken over a destination of this command.

        A task that continues the bookmarks of a command leaves them in the sink, with its own identity.
        """
        if self._options.full_refresh:
            return

        name = self._job.task.name
        for sink in self._list_sinks():
            identity = sink.identity
            if identity is None or identity.is_command or not sink.content.has_records:
                continue

            is_current = identity.row_filter is not None  # version 3.0.0 does not tell tasks from commands
            may_join = self._has_cursors_in_sink and sink.content.is_foreign  # a folder shows its owner's identity
            has_own_cursor = self._is_incremental and identity.run and is_current and not may_join
            continues_bookmarks = sink.content.history.bookmarks and (is_current or not self._is_own(sink))
            if continues_bookmarks or has_own_cursor:
                raise CopyFailed(
                    f"the task {name} has taken over {describe_sink(sink.table)}; `collect run {name}` runs it. To use "
                    "this command again, delete that task, and add --full-refresh, which loads all rows again",
                    "handed-over",
                )

    def _compare_cursors(self) -> bool:
        """Find the cursor of each stream. Returns whether the state folder has them all, and can go on."""
        reader = self._node.find_task()
        folder = reader and FolderState(reader)
        agrees = not self._options.reload
        for stream in self._streams:
            if not (folder and folder.complete_stream(stream)):
                agrees = False

            sink = stream.sinks[0]
            sink.has_cursor = stream.saved is not None
            if (saved := stream.saved) is None:
                continue

            self._shown_warnings.setdefault(stream.name, None if saved.run else [])
            is_superseded = saved.run and saved.generation < sink.generation  # the sink has started over since
            if is_copy_gone(self._job, stream) or is_superseded:
                agrees = False
            # `places` identify the address and the running server of the source. Both differ for a clone.
            if saved.places and stream.draft and set(saved.places).isdisjoint(stream.draft.places):
                self.result.warnings.append(CLONE_WARNING)
        return agrees

    async def _restore_cursors(self) -> None:
        """Start a run from the bookmarks, in a new state folder. Each stream stays in its own generation."""
        gone = [stream for stream in self._streams if is_copy_gone(self._job, stream)]
        self._warn_of_lost_rows([stream for stream in gone if stream.saved and stream.saved.cursor is not None])

        obstacle = ""
        for stream in self._streams:
            sink = stream.sinks[0]
            stream.saved = saved = choose_start(self._job, stream, reloads=self._options.reload)
            sink.has_cursor = not saved.is_lost  # `is_lost`: the cursor is unknown
            if sink.upserts and saved.cursor is not None and self._job.task.spec.incremental:
                self.result.overlaps = True  # the rows at the cursor are read again
            # `sink.generation` also counts a start-over that has begun, but `history` only what was published.
            is_pending = sink.content.history.run and sink.content.history.generation < sink.generation
            if is_pending and saved.is_lost and sink.keeps_rows:
                obstacle = "an earlier copy has begun to replace them, and has not finished"

        await self._confirm_start(replaces=False, obstacle=obstacle)
        has_emptied_foreign_sink = any(
            sink.content.is_foreign and sink.content.history.run and not sink.content.has_records
            for sink in self._list_sinks()
        )
        if has_emptied_foreign_sink:
            await self._inspect_task(InspectJob(take_over=True, keeps_rows=True))

        await self._discard_state()
        summary = summarize_streams(self._streams)
        await self._submit_task(
            summary,
            AbandonRun(FIRST_RUN),
            ReplaceSpec(self._job.task.data, added_generations=summary.collected[0].generation),
        )
        run = StartRun(self._name_run("run"), accept_sink=self._options.reload)
        await self._node.write_commands([self._accept_new_names(run)])

    async def _discard_state(self) -> None:
        job = self._job
        if reader := self._node.find_task():
            if not self._options.reload:  # it reads these rows again
                self._earlier_letters += reader.list_dead_letters()
            await self._node.close()
            remove_state(job, kept=[work.parent for work, _ in job.list_single_files()])
            self._node = PrivateNode(configure_node(job), self._registry, job.task, job.origin)
            await self._node.start()
            self._node.keep_bookmarks(self._streams)

    async def _submit_task(self, restored: PrunedRunsSummary | None = None, *commands: Command) -> None:
        """Create the task with the state that its sink has kept."""
        await self._node.submit_task()
        if self._hides_fields and any(stream.saved or stream.columns for stream in self._streams):
            names = list_accepted_names(self._streams, accepts_all=self._options.accept_new)
            restored = msgspec.structs.replace(restored or PrunedRunsSummary(), names=names)
        if restored:
            await self._node.write_commands(commands, restored)

    async def _yield_to_other_call(self, task: Task) -> None:
        """Raise _Overtaken if another call has stopped this run. If that call is still writing, wait for its end.

        Otherwise each of them would keep superseding the other. A full upsert takes another name instead, unless it
        needs the keys that the sink has recorded for `on_delete`.
        """
        codes = self._collect_fault_codes(task)
        self._overlaps += 1

        can_repeat = self._is_replayable and not self._job.is_piped and self._overlaps == 1
        deletes = any(map(deletes_rows, self._job.task.spec.sink))
        has_met_other_writer = bool(codes & {*OVERLAP_CODES, "sink-foreign"})
        if has_met_other_writer and self._may_share_name and can_repeat and not deletes:
            await self._take_own_name()
            self.result.resumed = False
            raise _Overtaken

        is_overtaken = codes & set(OVERLAP_CODES) and self._has_cursors_in_sink
        if not is_overtaken or self._overlaps == OVERLAP_ATTEMPTS:
            return

        failed = {"", *(stream.name for stream in task.streams if stream.error)}
        has_other_call_published = CURSOR_MOVED in codes
        if not has_other_call_published and not self.result.resumed:
            await self._wait_for_other_call(failed)

        if any(stream.name not in failed for stream in task.streams):
            self._finish_run(task, "")
        self.result.resumed = False
        raise _Overtaken

    def _collect_fault_codes(self, task: Task) -> set[str]:
        """Return the codes of the task's faults if its run has failed, and otherwise none."""
        faults = [task.last_fault, *(error.fault for error in self._node.open_task().list_errors())]
        if not (task.run and task.run.error):
            return set()
        return {fault.code for fault in faults if fault}

    async def _wait_for_other_call(self, names: set[str]) -> None:
        """Wait until a later run has published one of these streams. Raises CopyFailed after OVERLAP_SECONDS."""
        deadline = time.monotonic() + OVERLAP_SECONDS
        while True:
            streams = await self._inspect_task(InspectJob())
            if any(stream.sinks[0].content.history.run > self._run for stream in streams if stream.name in names):
                return
            if time.monotonic() > deadline:
                raise CopyFailed(
                    "a later call of this copy has taken its place, and is still running", "already-running"
                )
            await asyncio.sleep(1)

    async def _continue_copy(self, reader: TaskReader, *, is_changed: bool) -> None:
        """Go on from the state of the last call, whose task still owns the destinations."""
        job = self._job
        task = reader.describe_task()
        await self._confirm_writes(replaces=False)

        has_ended = task.state in TERMINAL
        # The last call was interrupted after its run had been published.
        is_unreported = task.state in ("succeeded", "partial") and job.call_mark.exists()
        would_double = is_unreported and self._find_appending_sink() and not (self._is_incremental or is_changed)
        has_open_incremental_run = not has_ended and self._is_incremental and not job.is_piped

        if would_double or has_open_incremental_run:
            self.result.resumed = True
        elif job.adds_records and (is_changed or (has_ended and not self._retries_steps())):
            writes_log = self._is_incremental and any(sink.is_log for sink in self._list_sinks())
            continues_run = self._reads_offsets or (writes_log and len(self._streams) == 1)
            self.result.resumed = continues_run and task.state == "failed"  # the node continues that run
            await self._start_run(refreshed=self._find_lost_streams(describe_with_streams(reader)))
        elif self._compares_runs and has_ended and not _can_continue(reader):
            await self._start_run()  # a source such as a crawl compares its rows with those of the last run
        elif is_changed or (has_ended and not self._retries_run(reader)):
            if not has_ended and not job.is_piped:
                self.result.warnings.append("the source has changed since the interruption, so the copy started over")
            await self._start_over()
        else:  # the last run was interrupted, or has failed in a way that a retry repairs
            self.result.resumed = True
            if task.run and has_ended:
                await self._node.write_commands([RetryRun(self._name_run("retry"), task.run.id)])

    async def _replace_settings(self) -> None:
        """Store the new settings. An interrupted run would keep the old ones, so a retry continues in its place."""
        commands: list[Command] = [ReplaceSpec(self._job.task.data)]
        if request := self._node.open_task().live_task.find_next_request():
            commands += [AbandonRun(request.run), RetryRun(self._name_run("retry"), request.run, request.targets)]
        await self._node.write_commands(commands)

    def _retries_run(self, reader: TaskReader) -> bool:
        """Check whether the last run has failed, and its state was kept so that this call continues it."""
        run = reader.describe_task().run
        return _can_continue(reader) if self._hides_fields else bool(run and run.error)

    def _accept_new_names(self, run: StartRun) -> StartRun:
        """With --accept-new, let the run copy what earlier calls have held back."""
        if not self._options.accept_new:
            return run
        reader = self._node.open_task()
        run = msgspec.structs.replace(run, accepted=collect_bound_names(reader.live_task).held_back)
        can_reload = self._is_replayable and not (self._follows or self._find_appending_sink())
        self.result.warnings += explain_acceptance(run, reader, can_reload=can_reload)
        return run

    def _retries_steps(self) -> bool:
        """Check whether only the steps are repeated. An incremental copy loads what is new first."""
        return _have_steps_failed(self._node.open_task()) and not self._is_incremental

    def _is_own(self, sink: InspectedSink) -> bool:
        """Check whether the task in this state folder was the last to write there."""
        reader = self._node.find_task()
        return bool(reader and sink.identity and sink.identity.created_ms == reader.group.created_ms)

    def _owns_all(self, sinks: Sequence[InspectedSink]) -> bool:
        return all(map(self._is_own, sinks))

    def _refuse_unknown_columns(self) -> None:
        """Raise UsageError if a copy that hides fields cannot tell which columns and tables are new.

        For that it needs its state, a bookmark or the columns of its sink.
        """
        steps = (bind_transform(self._registry, table) for table in list_all_transforms(self._job.task.spec))
        evolves = any(plugin.describe_names(bound).accepts_new_fields for plugin, bound in steps)
        if not self._hides_fields or evolves or self._options.accept_new:
            return

        # `saved` is the state in the bookmark of a stream, and `columns` are those of its destination.
        unknown = [stream for stream in self._streams if not (stream.saved or stream.columns)]
        for sink in (sink for stream in unknown for sink in stream.sinks):
            identity = sink.identity
            was_transformed_copy = identity and identity.transforms and identity.request == self._node.request
            if sink.content.has_records and was_transformed_copy:
                raise UsageError(
                    f"{describe_sink(sink.table)} was copied with other options, or the state of that copy is lost. "
                    "So new columns and tables cannot be held back, although the copy hides fields; check that all "
                    "sensitive ones are masked, and add --accept-new"
                )

    def _warn_of_outdated_cursor(self) -> None:
        """Warn if rows may be sent twice, because the cursors of an older version cannot be continued.

        A sink that stores no identity cannot refuse to get those rows again.
        """
        sinks = [self._registry.get_sink(sink["plugin"]) for sink in self._job.task.spec.sink]
        can_refuse = self._job.spool is None and all(issubclass(sink, Verifiable) for sink in sinks)
        if can_refuse or not self._is_incremental:
            return
        if state := find_outdated_state(self._job):
            self.result.warnings.append(
                f"this copy began at the first row, because the cursors that version {state.version} has left in "
                f"{self._job.folder.parent} cannot be continued; if that version ran this copy too, remove the rows "
                "that were sent twice"
            )

    def _find_lost_streams(self, task: Task) -> list[str]:
        """Find the streams whose destination was deleted or emptied, although their cursor has moved."""
        # Standard output (`spool`) and a sink whose rows another program removes (`consumed`) are empty on purpose.
        if not self._is_incremental or self._job.spool or self._job.task.spec.expect.consumed:
            return []

        known = {stream.name for stream in task.streams if stream.cursor is not None}
        if self._node.open_task().compute_coverage().cursor is not None:
            known.add("")  # the only stream of a task has no name

        emptied = [stream for stream in self._streams if not any(sink.content.has_records for sink in stream.sinks)]
        lost = [stream for stream in emptied if stream.name in known]
        self._warn_of_lost_rows(lost)
        return [stream.name for stream in lost]

    def _warn_of_lost_rows(self, streams: Sequence[InspectedStream]) -> None:
        for stream in streams:
            place = describe_sink(stream.sinks[0].table)
            self.result.warnings.append(f"the earlier copy in {place} was gone, so all rows were copied again")

    async def _start_run(self, refreshed: list[str] | None = None) -> None:
        """Start a run that adds to the result. `refreshed`: the streams that start over."""
        if refreshed == [""]:  # the only stream of the task
            await self._start_over()
        else:
            upserts = any(sink.upserts for sink in self._list_sinks())
            if upserts and self._job.task.spec.incremental is not None:
                self.result.overlaps = True
            run = StartRun(self._name_run("run"), streams=tuple(refreshed or ()), targets=self._options.targets)
            await self._node.write_commands([*self._abandon_open_run(), self._accept_new_names(run)])

    async def _start_over(self) -> None:
        """Start a run from the beginning of the source. It replaces the destinations, unless it upserts or appends."""
        job = self._job
        node = self._node
        generations = {sink.generation for sink in self._list_sinks()}
        for sink in self._list_sinks():
            sink.has_cursor = False

        obstacle = self._explain_generation_conflict()
        replaces = self._should_replace(has_conflict=bool(obstacle))
        await self._confirm_start(replaces=replaces, obstacle=obstacle)

        if (reader := node.find_task()) is None:
            await self._submit_task()
            has_earlier_writes = any(
                sink.identity or sink.content.is_foreign or sink.content.history.run for sink in self._list_sinks()
            )
            if not has_earlier_writes:  # the first run, which the submit has asked for, can write there
                if self._may_remember_first_run() or self._may_share_name:  # no two calls may share a run's id
                    await node.write_commands([*self._abandon_open_run(), StartRun(self._name_run("run"))])
                return

        current = reader.effective.generation if reader else 0
        generation = max(current, *generations) + replaces
        spec = ReplaceSpec(job.task.data, added_generations=generation - current)
        if (self._options.reload or self._is_incremental) and not replaces:
            spec = msgspec.structs.replace(spec, cursor=None)  # unlike the default, None clears the cursor
        run = StartRun(self._name_run("run"), accept_sink=True, refreshes=generation if replaces else None)
        await node.write_commands([*self._abandon_open_run(), spec, self._accept_new_names(run)])

    async def _confirm_start(self, *, replaces: bool, obstacle: str) -> None:
        if Decision.RELOAD in await self._confirm_writes(replaces=replaces, obstacle=obstacle):
            deletes = any(map(deletes_rows, self._job.task.spec.sink))
            self._reload_warning = RELOADED_WARNING.format(" despite on_delete" if deletes else "")
            self.result.warnings.append(self._reload_warning)

    def _should_replace(self, *, has_conflict: bool) -> bool:
        """Decide whether a start-over begins a new generation. For an append or upsert, that must lose nothing."""
        job = self._job
        if self._options.full_refresh or not job.adds_records:
            return True

        if self._follows:  # a new position in the log needs a new generation
            return not job.states_mode or any(sink.identity for sink in self._list_sinks())

        is_lossless = all(is_expendable(job, sink) for sink in self._list_sinks())
        return is_lossless and (has_conflict or self._is_incremental) and not self._options.reload

    def _explain_generation_conflict(self) -> str:
        """Say why a start-over would replace rows even without a new generation; "" if it would not."""
        sinks = self._list_sinks()
        newest = max(sink.generation for sink in sinks)
        kept = [sink.content.history for sink in sinks if sink.content.has_records and not sink.is_always_replaced]
        if any(history.run and history.generation < newest for history in kept):
            return "an earlier copy has started over in only some of the tables; copy one --table at a time"
        if any(history.run for history in kept) and self._is_state_ahead(newest):
            return f"the saved state belongs to rows that were replaced; delete {self._job.folder}"
        return ""

    def _find_appending_sink(self) -> InspectedSink | None:
        return next((sink for sink in self._list_sinks() if sink.keeps_rows and not sink.upserts), None)

    def _is_state_ahead(self, generation: int) -> bool:
        """Check whether the next run of the saved task would be of a newer generation than the sinks have."""
        if (reader := self._node.find_task()) is None:
            return False

        current = reader.effective.generation
        step = int(current < generation)  # each stream starts over when the task catches up
        states = collect_stream_states(reader.facts)
        filled = [
            stream.name
            for stream in self._streams
            if any(sink.keeps_rows and sink.content.has_records for sink in stream.sinks)
        ]
        plans = [states[name].plan for name in filled if name and name in states]
        return current > generation or any(plan.generation + step > generation for plan in plans)

    def _may_remember_first_run(self) -> bool:
        """Check for a table sink that cannot tell its history.

        The first run of a task always has the same id. Such a sink would resume the first run of an earlier call.
        """
        plugins = [sink["plugin"] for sink in self._job.task.spec.sink if find_table_option(sink["plugin"])]
        return not all(issubclass(self._registry.get_sink(plugin), Verifiable) for plugin in plugins)

    async def _confirm_writes(self, *, replaces: bool, obstacle: str = "", only: Sequence[str] = ()) -> set[Decision]:
        """Ask or refuse as `decide_write` says, and take over the destinations that the run replaces.

        `replaces`: it begins a new generation. `obstacle`: why it cannot keep rows. `only`: in these streams.
        """
        streams = [stream for stream in self._streams if not only or stream.name in ("", *only)]
        destinations = Destinations(
            job=self._job, registry=self._registry, replaces=replaces, options=self._options, obstacle=obstacle
        )
        decisions = destinations.decide_writes(streams)

        if questions := decisions - {Decision.GO_ON, Decision.RELOAD, *self._confirmed}:
            if self._options.confirm:
                counted = await self._inspect_task(InspectJob(count=True))
                self._options.confirm(destinations.list_questions(streams, counted), questions == {Decision.ASK_MODE})
            self._confirmed |= questions
            if Decision.ASK_DUPLICATES in questions and not self._job.skips_existing_rows:
                self.result.warnings.append(DUPLICATES_WARNING)

        replaced = self._list_sinks()
        if not replaces:
            replaced = [sink for sink in replaced if sink.is_always_replaced and not sink.has_cursor]
        await self._protect_cursors(replaced)
        # The rows of a foreign destination can be replaced only after the task has become its owner.
        if not only and any(sink.content.is_foreign for sink in replaced):
            await self._inspect_task(InspectJob(take_over=True, keeps_rows=not replaces))
        return decisions

    async def _protect_cursors(self, replaced: Sequence[InspectedSink]) -> None:
        """Refuse empty source files before they replace destinations that may hold cursors.

        The run would refuse them too, but only after it has voided those cursors.
        """
        spec = self._job.task.spec
        if not get_traits(spec.source).is_file or spec.targets:
            return

        filled = [sink for sink in replaced if sink.can_replace and sink.content.has_records]
        shared = [sink for sink in filled if _may_have_cursors(sink)]
        if names := [stream.name for stream in self._streams if any(sink in shared for sink in stream.sinks)]:
            await self._inspect_task(InspectJob(needs_rows=names))

    def _abandon_open_run(self) -> list[Command]:
        request = self._node.open_task().live_task.find_next_request()
        return [AbandonRun(request.run)] if request else []

    def _name_run(self, kind: str) -> str:
        published = [sink.content.history.run for sink in self._list_sinks()]
        published += [sink.identity.run for sink in self._list_sinks() if sink.identity]
        return name_run(kind, self._node.open_task(), uuid.uuid4().hex, published=published)

    # ---- during and after the run

    def _create_display(self) -> ProgressBars:
        return ProgressBars(self._streams, is_shown=self._options.shows_progress, groups=self._node.groups)

    async def _wait_for_run(self) -> tuple[Task, str]:
        """Return the task when its run has ended, with the code of its error. The code is "" if there is none."""
        with self._create_display() as bars:
            while True:
                self._node.changed.clear()
                reader = self._node.open_task()
                task = describe_with_streams(reader)
                errors = [error for error in reader.list_errors() if error.step in ("shard", "plan", "publish", "run")]
                if run := reader.live_run:
                    self._run = run.origin or run.name  # a retry writes under the id of the run that it continues
                retried = run.find_retried_shard() if run else None
                fatal = None if task.state in TERMINAL else self._find_fatal_error(task, errors)

                bars.update(task, retried.error if retried and retried.retry_ms and not fatal else "")
                if self._options.on_progress:
                    self._options.on_progress(bars.describe_totals(task))

                if task.state in TERMINAL:
                    return task, _find_error_code(task, reader, errors)
                if fatal:
                    await self._give_up_run(fatal)
                    raise fatal
                await self._wait_for_progress(task)

    async def _give_up_run(self, fatal: CopyFailed) -> None:
        """Decide what stays of a run that a fatal error has stopped: its state, and the rows that it has staged."""
        self._keeps_state = self._job.adds_records or (self.result.resumed and fatal.reason != "disk-full")
        if fatal.reason == READ_ONLY and (self._compares_runs or self._hides_fields):
            self._keeps_state = True

        if fatal.reason == "disk-full" and self._is_replayable:  # removing its rows frees the disk
            await self._node.write_commands(self._abandon_open_run())
            self._is_abandoned = True

    async def _wait_for_progress(self, task: Task) -> None:  # noqa: ARG002 -- for subclasses
        await wait_for_event(self._node.changed, POLL_INTERVAL)

    @property
    def _is_following(self) -> bool:
        """Whether the copy has caught up once, and now waits for changes."""
        return False

    def _find_fatal_error(self, task: Task, errors: list[ErrorEntry]) -> CopyFailed | None:
        """Return an error that ends the command at once, although the node would retry or wait."""
        if problem := self._node.health.explain_disk_problem():
            return CopyFailed(f"the state cannot be saved: {problem}; free some space", "disk-full")
        if task.state == "paused" or task.reason_code == "no-node":
            return CopyFailed(task.reason or "the copy cannot run", "worker-died")

        if self._is_following:
            errors = [error for error in errors if not is_outage(error.code)]
        has_begun = task.run is not None and task.run.records.read > 0
        # The inspection has connected to the source and to such sinks, so their addresses are right.
        sinks = [sink["plugin"] for sink in self._job.task.spec.sink]
        is_inspected = all(TRAITS[plugin].is_file or find_table_option(plugin) for plugin in sinks)
        fatal: tuple[str, ...] = FATAL_CODES if has_begun or is_inspected else (*FATAL_CODES, "unreachable")
        if not (task.run and task.run.records.written):  # later it is a failover, not the address of a replica
            fatal = (*fatal, READ_ONLY)

        failures = (CopyFailed(error.reason, error.code, fault=error.fault) for error in errors if error.code in fatal)
        return next(failures, None)

    def _save_dead_letters(self) -> list[DeadLetterItem]:
        """Write the rejected records to their file, name that in the result, and return them."""
        job = self._job
        self.dead_letters = letters = [*self._earlier_letters, *self._node.open_task().list_dead_letters()]
        if letters:
            replace_file(job.letters_file, msgspec.json.Encoder().encode_lines(letters))
            self.result.dead_letters_file = str(job.letters_file)
        else:
            job.letters_file.unlink(missing_ok=True)
        return letters

    def _finish_run(self, task: Task, code: str) -> None:
        """Deliver the files of the run, and add it to the result. Raises CopyFailed if nothing was copied."""
        job = self._job
        letters = self._save_dead_letters()
        reported = task.run.warnings if task.run else ()  # they may begin with their target
        self.result.warnings += [text for text in self._node.alerts if not any(own.endswith(text) for own in reported)]
        if code:
            self._raise_unless_partial(task, code)

        self._deliver_files(is_empty=self._check_empty_file(task))
        with contextlib.suppress(OSError):  # it only serves a hint
            job.name_mark.write_text(job.folder.name)
        if task.run and task.run.records.written:
            self._has_written_rows = True

        self._drop_shown_warnings(task)
        add_run(self.result, task, self._streams, letters, is_printed=job.spool is not None)
        self._warn_of_earlier_rejections(task, letters)

    def _raise_unless_partial(self, task: Task, code: str) -> None:
        """Raise CopyFailed for a run with an error, unless the error has left some of its streams copied."""
        if code == STEP_FAILED:
            raise CopyFailed(f"{task.last_error}; the same command runs the steps again", code)
        if any(stream.state in ("succeeded", "partial") for stream in task.streams if stream.name):
            return

        if not (task.run and task.run.records.written):
            untrue = (self._reload_warning, DUPLICATES_WARNING)  # they say that rows were written
            self.result.warnings[:] = [text for text in self.result.warnings if text not in untrue]
        reason = next((stream.error for stream in task.streams if stream.error), None) or task.reason
        raise CopyFailed(reason or f"the copy was {task.state}", code, fault=task.last_fault)

    def _drop_shown_warnings(self, task: Task) -> None:
        """Remove from each stream the warnings that an earlier call has shown; see `_list_shown_warnings`."""
        for row in task.streams:
            shown = self._shown_warnings.get(row.name, [])
            if shown is None:  # unknown, so all count as shown
                row.warnings = [text for text in row.warnings if text == REPEATED_ROWS]
            else:
                row.warnings = [text for text in row.warnings if text == REPEATED_ROWS or text not in shown]

    def _warn_of_earlier_rejections(self, task: Task, letters: Sequence[DeadLetterItem]) -> None:
        job = self._job
        rejected_now = task.run.records.dead if task.run else 0
        if self._has_cursors_in_sink:
            file = str(job.letters_file) if len(letters) > rejected_now else ""
            self.result.warnings += describe_earlier_rejections(self._streams, file, is_replayable=self._is_replayable)
        elif letters and not rejected_now:
            self.result.warnings.append(
                f"earlier calls have rejected {format_count(len(letters), 'row')}; see {job.letters_file}"
            )

    async def _note_differences(self, task: Task) -> None:
        """Add to the result what the destinations lack besides rows. The copy does not fail because of that."""
        spec = self._job.task.spec
        # An embedded job is a step of another command, which reports the result.
        if self._job.is_embedded or not issubclass(self._registry.get_source(spec.source["plugin"]), ReadsDefinitions):
            return

        failed = {stream.name for stream in task.streams if stream.error}
        succeeded = [stream for stream in self._streams if stream.name not in failed]
        copied = {stream.name: [str(sink.table.get("table") or "") for sink in stream.sinks] for stream in succeeded}
        report = await self._node.inspect_task(OmissionsJob(copied, self._options.bare_patterns))
        if report.state != "done":
            self.result.warnings.append(f"the views, indexes and types that the copy lacks are unknown: {report.error}")
            return

        differences = OmissionsJob.read_result(report)
        is_export = "" in copied and not any(find_table_option(sink["plugin"]) for sink in spec.sink)
        is_export |= all(sink.is_log for sink in self._list_sinks())
        self.result.left_out = {} if is_export else differences.left_out  # nobody expects an index in a file
        self.result.unlisted = {} if is_export else differences.unlisted
        self.result.stale_tables = differences.stale_tables
        self.result.replaced_types = differences.replaced_types

        follows_log = self._registry.get_source(spec.source["plugin"]).captures_changes
        remedies = suggest_remedies(self._job, self.result, differences.other_tables, follows_log=follows_log)
        self.result.notes += select_new_notes(
            self._job, self.result, remedies, has_new_columns=self._has_new_columns(task)
        )

    def _has_new_columns(self, task: Task) -> bool:
        """Check whether this call has written a destination for the first time, or has changed its columns."""
        failed = {stream.name for stream in task.streams if stream.error}
        sinks = [sink for stream in self._streams if stream.name not in failed for sink in stream.sinks]
        has_copied = all(sink.identity and (sink.content.history.run or sink.content.has_records) for sink in sinks)
        has_changed = self._options.full_refresh or bool(task.run and task.run.schema_changes)
        return has_changed or not (has_copied or self._replaces_file)

    def _check_empty_file(self, task: Task) -> bool:
        """Check whether a single file has no rows. Raises CopyFailed if it must not replace its target.

        The sink cannot tell, because it builds the file in a work folder.
        """
        targets = [target for _, target in self._job.list_single_files()]
        if not targets or task.run is None or task.run.records.written or self._has_written_rows:
            return False

        counts = JobCounts(dead=task.run.records.dead, skipped=task.run.records.skipped)
        reason = explain_empty_result(self._job.task.spec, self._registry, counts)
        if reason and any(map(files.has_rows, targets)):
            self._keeps_state = False
            raise CopyFailed(reason, EMPTY_INPUT)
        return True

    def _deliver_files(self, *, is_empty: bool = False) -> None:
        """Print the spool, and move each single file to its target. Raises CopyFailed and BrokenPipeError."""
        place = "standard output"
        try:
            if (spool := self._job.spool) is not None:
                files.print_files(sorted(spool.glob("*.jsonl" if self._is_incremental else "data.*")))
            for work, target in self._job.list_single_files():
                place = files.to_node_path(target)
                if work.exists():
                    origin = self._job.qualify_origin(self._job.origin)
                    files.move_work_file(work, target, origin, hash_filter(self._job.task.spec), is_empty=is_empty)
        except BrokenPipeError:
            raise
        except OSError as error:
            code = "disk-full" if error.errno == errno.ENOSPC else "sink-io"
            raise CopyFailed(f"sink: {place} cannot be written: {error.strerror}", code) from None

    def _note_new_paths(self) -> None:
        """Remember the databases and folders that do not exist yet, so that a failed run can remove them."""
        for sink in self._list_sinks():
            if path := files.to_local_path(sink.table.get("path")):
                is_database = get_traits(sink.table).has_dialect
                if is_database and not path.exists():
                    self._new_databases.add(path)
                folder = path.parent if is_database or files.find_target(sink.table["path"]) else path
                if not folder.exists():
                    self._new_folders[folder] = next(parent for parent in folder.parents if parent.exists())

    async def _discard_staged_rows(self) -> None:
        """Drop the staging tables of a failed run, if possible. A new node does that, so no shard is still writing."""
        tables = {str(sink.table["table"]) for sink in self._list_sinks() if get_traits(sink.table).is_sql}
        for path in self._new_databases:
            files.remove_unused_database(path, tables)

        if tables:
            node = PrivateNode(configure_node(self._job), self._registry, self._job.task, self._job.origin)
            with contextlib.suppress(OSError, Refused, CannotStart):
                await node.start()
                try:
                    await node.inspect_task(InspectJob(discard=True))
                finally:
                    await node.close()

    def _remove_unpublished_files(self) -> None:
        """Remove what a failed run has left in local folders. That also frees a disk that the run has filled."""
        if self._run:
            for sink in self._list_sinks():
                self._discard_run_files(sink)
        for folder, parent in self._new_folders.items():
            files.remove_empty_folders(folder, parent)

    def _discard_run_files(self, sink: InspectedSink) -> None:
        if files.to_local_path(sink.table.get("path")) and self._registry.locate_output(sink.table):
            plugin = self._registry.get_file_sink(str(sink.table["plugin"]))
            with contextlib.suppress(OSError, CollectError):
                plugin.discard_run(FolderRoots({files.HOST_ROOT: FILE_SYSTEM_ROOT}), str(sink.table["path"]), self._run)

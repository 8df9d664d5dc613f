"""`collect copy --follow`: runs a source that `captures_changes` until a signal ends it.

If its state folder is missing or out of date, the command becomes the task that its sink names, and resumes the same
run. So it has the same replication slot, and of two calls that overlap only one can commit each change.
"""

import asyncio
import dataclasses
import functools
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import TableError
from collect_node.plurals import format_count
from collect_node.schema.copy import CopiedTable
from collect_node.schema.tasks import Task
from node.commands.copy.change_events import AT_THE_END
from node.commands.copy.copier import RESUMED_WARNING, Copier
from node.commands.copy.destinations import has_rows_of_others
from node.commands.copy.job import locate_endpoint
from node.commands.copy.messages import CopyFailed, format_message
from node.commands.copy.private_node import PrivateNode
from node.commands.copy.report import ProgressBars, describe_sink
from node.commands.copy.safeguards import refuse_unknown_columns
from node.commands.copy.start_plan import CopyStart, plan_copy_start
from node.commands.terminal.failures import INTERRUPTED, UsageError, sanitize_text
from node.commands.terminal.status_line import STATUS_SECONDS, overwrite_status, print_event
from node.core.change_view import find_change_position
from node.core.starts.answers import StartAction
from node.core.stream_view import describe_with_streams
from node.execution.host.change_rules import publishes_changes
from node.execution.jobs.restoring import summarize_log
from node.execution.jobs.saved_logs import SavedLog
from node.execution.pipeline.task_identity import IdentityAuthor
from node.spec.addresses import reads_all_schemas
from node.spec.streams import fill_stream_name
from node.spec.units import format_size
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import find_nearest_name
from state import merge
from state.commands import AbandonRun, Command, ReplaceSpec, StartRun
from state.facts import FIRST_RUN

STALE_SECONDS = 30.0
"""Even an idle log has checkpoints more often. The age of an older one counts as lag."""
REPLICATION_SLOT_WARNING = (
    "a replication slot and a publication whose names begin with collect_ may stay in the source; "
    "see pg_replication_slots and pg_publication"
)


class StatusDisplay(ProgressBars):
    """Prints each event once on standard error. A terminal also gets a line of status, which is kept up to date.

    `is_quiet`: it prints only warnings and errors. `is_embedded`: only the errors after which the copy tries again.
    """

    def __init__(self, *, is_terminal: bool, is_quiet: bool, is_embedded: bool = False) -> None:
        super().__init__((), is_shown=False)
        self._is_quiet = is_quiet
        self._is_embedded = is_embedded
        self._is_terminal = is_terminal
        self._status_at = time.monotonic()
        self._retried = ""

    def __exit__(self, *_: object) -> None:
        self.print_status("")

    def print_event(self, text: str) -> None:
        if not self._is_quiet:
            self.print_problem(text)

    def print_problem(self, text: str) -> None:
        if not self._is_embedded:
            print_event(format_message(text))

    def print_retry(self, error: str) -> None:
        """Print an error after which the copy is trying again, unless it is the last one. "": there is none now."""
        if error and error != self._retried:
            print_event(format_message(f"retrying: {error}"))
        self._retried = error

    def print_status(self, text: str) -> None:
        if self._is_terminal:
            overwrite_status(text)
        elif text and time.monotonic() - self._status_at >= STATUS_SECONDS:
            self._status_at = time.monotonic()
            self.print_event(text)


class FollowDisplay(StatusDisplay):
    """Shows the loads and the lag of a change stream. `continues`: an earlier call has finished the first load."""

    def __init__(
        self,
        node: PrivateNode,
        deliver_files: Callable[[], None],
        *,
        is_terminal: bool,
        format_drop: Callable[[str], str] | None,
        continues: bool,
        ends_at_once: bool,
        is_quiet: bool,
        is_embedded: bool,
    ) -> None:
        super().__init__(is_terminal=is_terminal, is_quiet=is_quiet, is_embedded=is_embedded)
        self._node = node
        self._format_drop = format_drop
        self._continues = continues
        self._ends_at_once = ends_at_once
        self._stopped = set[str]()
        self._deliver_files = deliver_files
        self._started = time.time()
        self._alerts = 0
        self._has_explained_wait = False
        self._loading = set[str]()
        self.position = ChangePosition(log=None)
        self.loaded: int | None = None
        """The records that the run had written when this call began to follow."""
        self.replication_slot_warning = ""

    def update(self, task: Task, retried: str) -> None:
        self._deliver_files()
        written = task.run.records.written if task.run else 0
        wait = task.run and task.run.sink_wait

        for text in self._node.alerts[self._alerts :]:
            self.print_problem(f"warning: {text}")
        self.print_retry(retried)
        if wait and not self._has_explained_wait:
            self._has_explained_wait = True
            self.print_event(f"note: {wait}")
        self._alerts = len(self._node.alerts)

        if (position := find_change_position(self._node.open_task().live_task)) is not None:
            self._warn_about_replication_slot(position)
            if position.at >= self._started:  # an older position is from an earlier call
                self.position = position
                self._report_loads(written)

        if self.loaded is None:
            self.print_status(f"Loading: {format_count(written, 'row')}")
        else:
            lag = self._describe_lag(task, is_retrying=bool(retried), is_waiting=bool(wait))
            self.print_status(f"Following: {written - self.loaded:,} changes, {lag}")

    def _describe_lag(self, task: Task, *, is_retrying: bool, is_waiting: bool) -> str:
        """Return the end of the status line: the lag, the tables that are behind, and what the sink writes.

        `is_waiting`: a lake sink, such as Delta Lake, delays its commits to stay within `rewrite_gb_per_day`.
        """
        age = time.time() - self.position.at
        lag = self.position.lag
        if age > STALE_SECONDS or is_retrying:
            lag += age  # the last position may be out of date
        # The position says only how far the source has been read. The task's lag includes the delay in the sink.
        if is_waiting and task.changes:
            lag = max(lag, task.changes.lag_s or 0)

        counts = {"loading": len(self._loading), "stopped": len(self._stopped)}
        notes = "".join(f", {count} {word}" for word, count in counts.items() if count)
        if is_waiting:
            notes += ", waiting for rewrite_gb_per_day"
        if task.run and task.run.sink_bytes_per_day:
            notes += f", {format_size(task.run.sink_bytes_per_day)} written in 24 h"
        return f"lag {lag:.1f} s{notes}"

    def _warn_about_replication_slot(self, position: ChangePosition) -> None:
        if self._format_drop is None or self.replication_slot_warning:
            return
        if slot := position.origin.get("slot"):
            self.replication_slot_warning = (
                "the replication slot stays, and the server keeps its log until the next call, which can fill its "
                f"disk. When you no longer need the copy, run this in the source: {self._format_drop(slot)};"
            )
            self.print_problem(f"warning: {self.replication_slot_warning}")

    def _report_loads(self, written: int) -> None:
        """Print which tables have stopped, have begun to load or have been loaded since the last update.

        Also sets `loaded` once no table is loading. `written`: the records that the run has written so far.
        """
        tables = self.position.tables
        # `code`: an error has stopped the table. It stays set while a new load tries whether the cause is gone.
        loading = {name for name, state in tables.items() if state.load and not state.code}
        stopped = {name for name, state in tables.items() if state.shown_status == "stopped"}
        for name in sorted(stopped - self._stopped):
            self.print_problem(f"Stopped {name}. The other tables continue.")

        # During the first load, the tables are not reported one by one.
        if self.loaded is not None or self._continues:
            for name in sorted(loading - self._loading):
                self.print_event(f"Loading {name}, because {tables[name].reason or 'it is new'}")
            for name in sorted((self._loading | self._stopped) - loading):
                # `live`: its copy gets the changes. A table that has stopped or was dropped is not reported as loaded.
                if name in tables and tables[name].live:
                    self.print_event(f"Loaded {name}")

        if self.loaded is None and not loading:
            self.loaded = written
            done = f"The first load is done: {format_count(written, 'row')}"
            if self._continues:
                done = "Continuing where the last call ended"
            # `_ends_at_once`: the copy ends by itself at the end of the source, so it needs no Ctrl-C.
            if not self._ends_at_once:
                self.print_event(f"{done}. Following changes; press Ctrl-C to stop.")

        self._loading = loading
        self._stopped = stopped


class Follower(Copier):
    """A signal after the first load is the normal end. With a temporary replication slot, each call starts over."""

    _display: FollowDisplay | None = None
    _has_compared = False
    _printed_notes: frozenset[str] = frozenset()
    """The notes that were printed after the first load. The summary does not repeat them."""
    _is_restored = False
    """The state folder was rebuilt from the position in the sink."""
    _continues = False
    """An earlier call has finished the first load, and this one goes on from its position."""

    async def copy(self) -> None:
        """Follow the source until a signal, such as Ctrl-C, cancels the call or the run ends. Raises CopyFailed."""
        try:
            await super().copy()
        except asyncio.CancelledError:
            if self._display is None:  # the run has not begun
                raise
            # Tables are still loading, so the copy is incomplete. After that, a signal is the normal end.
            if self._display.loaded is None:
                self._summary.save_dead_letters()
                outcome = "starts it again" if self._has_temporary_slot else "continues it"
                moment = "before all tables had caught up" if self._continues else "during the first load"
                reason = f"interrupted {moment}; the same command {outcome}"
                raise CopyFailed(reason, "interrupted", INTERRUPTED) from None
            self._finish_run(describe_with_streams(self._call.node.open_task()), "")
        finally:
            # That warning is about a resumed full copy. A change stream catches up with the source by itself.
            self.result.warnings = [text for text in self.result.warnings if text != RESUMED_WARNING]
            self.result.notes = [text for text in self.result.notes if text not in self._printed_notes]
            if self._display is not None and self._keeps_replication_slot:
                self.result.warnings.append(self._display.replication_slot_warning or REPLICATION_SLOT_WARNING)

    @property
    def _is_following(self) -> bool:
        return self._continues or (self._display is not None and self._display.loaded is not None)

    @property
    def _has_temporary_slot(self) -> bool:
        return bool(self._call.job.task.spec.source.get("temporary_slot"))

    @property
    def _keeps_replication_slot(self) -> bool:
        source = self._call.job.task.spec.source
        has_replication_slot = self._call.registry.format_release(source)
        return bool(has_replication_slot) and not self._has_temporary_slot

    @property
    def _loaded_mark(self) -> Path:
        """The file that exists once the first load is done. After a kill, only the sink may have the position."""
        return self._call.job.folder / "node/loaded"

    def _needs_own_name(self) -> bool:
        """Each `topic_prefix` is a copy of its own. One whose prefix is unknown keeps the plain name."""
        if (
            not self._call.streams
            or self._call.job.is_named
            or self._call.node.find_task() is not None
            or self._is_prefix_unknown
        ):
            return False
        identity = self._call.streams[0].sinks[0].identity
        return self._call.job.topic_prefix != (identity.topic_prefix if identity else "")

    @property
    def _is_prefix_unknown(self) -> bool:
        """Whether the sink does not say to which topics its position belongs."""
        identity = self._call.streams[0].sinks[0].identity
        if identity is None or identity.author is not IdentityAuthor.UNKNOWN:
            return False
        return not self._call.job.is_named and publishes_changes(self._call.job.task.spec, self._call.registry)

    def _check_options(self) -> None:
        spec = self._call.job.task.spec
        is_single = spec.source.get("table") or spec.source.get("collection")
        if not is_single and locate_endpoint(spec.source) == locate_endpoint(spec.sink[0]):
            remedy = "another database"
            if "table" in spec.sink[0]:
                option = "--schema public " if reads_all_schemas(spec.source) else ""
                remedy = f"a schema, as in {option}--sink-table copy.{STREAM_PLACEHOLDER}"
            raise UsageError(f"sink: the copies would be followed too; choose {remedy}")
        if self._call.options.reload:
            raise UsageError("--reload does not apply to a source of changes; --full-refresh loads its tables again")
        if self._has_temporary_slot and self._call.options.streams:
            raise UsageError("without --keep-slot, each call loads all tables again; leave out --stream")

    async def _decide(self) -> CopyStart:
        self._check_options()
        if self._has_temporary_slot:
            plan_copy_start(self._call)  # for its refusals, which only a refresh that the user has asked for lifts
            self._refuse_shared_tables("without --keep-slot, each call starts over")
            self._call.options = dataclasses.replace(self._call.options, full_refresh=True)

        self._is_restored = await self._restore_state()
        start = await super()._decide()
        if self._call.options.streams:  # the refresh applies only to these tables
            self._require_followed_tables(self._call.options.streams)
            return CopyStart(action=StartAction.CONTINUE, refreshed=self._call.options.streams)
        return start

    async def _confirm(self, start: CopyStart) -> None:
        if self._call.options.streams:
            await self._confirmation.confirm_writes(replaces=True, only=start.refreshed)
            return
        if start.action is StartAction.START_OVER:
            self._refuse_shared_tables("this call cannot continue the earlier copy, so it starts over")
        await super()._confirm(start)

    async def _request_run(self, start: CopyStart) -> None:
        await super()._request_run(start)
        if start.action in (StartAction.RELOAD, StartAction.START_OVER):
            self._loaded_mark.unlink(missing_ok=True)
        if self._is_restored or self._call.options.streams:
            self.result.resumed = False
        self._continues = self._loaded_mark.exists()

        if not self._call.job.is_embedded:
            for warning in self.result.warnings:
                print_event(f"warning: {format_message(warning)}")

    def _refuse_shared_tables(self, reason: str) -> None:
        """Raise UsageError if starting over would delete the rows of other writers. `--yes` does not lift this.

        This applies if the user has given `--write-mode` or `--key`, and so expects those rows to stay.
        `reason`: why the call starts over, for the message.
        """
        job = self._call.job
        if not job.states_mode or job.is_embedded or self._call.options.full_refresh:
            return
        # With `--keep-slot`, an upsert can add to a table of others, unless it has the identity of an earlier copy.
        can_join = all(sink.upserts and not sink.identity for sink in self._call.list_sinks())
        remedy = "add --keep-slot" if can_join else "choose another table"
        for sink in self._call.list_sinks():
            # A history in a folder of files is kept: each table gets a `reload` record, and then all its rows.
            if sink.can_replace and not get_traits(sink.table).is_file and has_rows_of_others(job, sink):
                raise UsageError(
                    f"{describe_sink(sink.table)} has rows from elsewhere; {reason} and would delete them. "
                    f"To keep them, {remedy}; to replace all rows, add --full-refresh"
                )

    async def _restore_state(self) -> bool:
        """Replace a state folder that disagrees with the sink. Returns whether the sink's position is continued.

        For example, the folder is missing in a fresh container, or is out of date because the last call ran on another
        host. With a temporary replication slot, there is no position to continue.
        """
        saved = self._call.saved_log
        if saved is None or self._has_temporary_slot:
            return False

        is_current = self._is_state_current(saved)
        if not is_current:
            # The sink's position may belong to a copy with another `topic_prefix`, so the folder stays as it is.
            if self._is_prefix_unknown:
                return False
            await self._call.discard_state()
        self._call.node.saved_log = saved
        # A current folder continues by itself. Without a usable position, the new folder loads all tables again.
        if is_current or not (saved.position and saved.can_continue and self._has_copies(saved.position)):
            return False

        # Become the task that the sink names. Resume its run, or start the next one if that run was published.
        refuse_unknown_columns(self._call)
        identity = saved.identity
        await self._call.node.submit_task()
        commands: list[Command] = [ReplaceSpec(self._call.job.task.data, added_generations=identity.generation)]
        run = self._starter.name_run("run") if identity.run == saved.published else identity.run
        # Submitting the task has started FIRST_RUN. Any other run must take its place.
        if run != FIRST_RUN:
            commands += [AbandonRun(FIRST_RUN), StartRun(run, refreshes=identity.generation or None)]
        await self._call.node.write_commands(commands, summarize_log(saved))

        for sink in self._call.list_sinks():
            sink.has_cursor = True
        # A table that is loaded again has a `reason`. A load without one counts as part of the first load.
        is_in_first_load = any(table.load and not table.reason for table in saved.position.tables.values())
        if not is_in_first_load:  # the mark records in the new folder that the first load is over
            self._loaded_mark.touch()
        return True

    def _is_state_current(self, saved: SavedLog) -> bool:
        """Check whether the folder has the run that the sink has seen last, or has started over since."""
        reader = self._call.node.find_task()
        # The folder is new or has never begun a run, or another task has written to the sink since.
        if reader is None or not (reader.facts.runs and self._call.is_own(self._call.streams[0].sinks[0])):
            return False
        # Starting over raises the generation. If the sink's is higher, a call with another folder has started over.
        if reader.effective.generation != saved.identity.generation:
            return reader.effective.generation > saved.identity.generation

        # The sink knows a retry by the id of the run that it continues, its `origin`.
        facts = {name: merge.pick_run_fact(run.facts) for name, run in reader.facts.runs.items()}
        runs = [(fact and fact.origin) or name for name, fact in sorted(facts.items())]
        # If the folder has a later run than the sink, as after a restore of the sink, the sink's position decides.
        # If that position cannot be continued, it is enough that the folder knows the sink's run.
        return saved.identity.run in (runs[-1:] if saved.can_continue else runs)

    def _has_copies(self, position: ChangePosition) -> bool:
        """Check that the position covers at least one table of this call, and that the sink still has the rows.

        If the user has dropped or emptied the mirror, continuing from the position would leave out its earlier rows.
        """
        spec = self._call.job.task.spec
        names = {stream.name for stream in self._call.streams}
        tables = [table for name, table in position.tables.items() if names & {"", name}]  # "": one destination for all
        # The mirror may rightly be empty: another program removes its rows, or the existing rows were never loaded.
        if spec.expect.consumed or self._call.job.skips_existing_rows:
            return bool(tables)

        is_empty = all(sink.upserts and not sink.content.has_records for sink in self._call.list_sinks())
        # A table from which no `records` were read is rightly empty.
        has_lost_rows = is_empty and any(table.live and table.records for table in tables)
        return bool(tables) and not has_lost_rows

    def _require_followed_tables(self, names: Sequence[str]) -> None:
        """Raise UsageError unless these tables can be loaded again while the others continue."""
        if not self._call.owns_destinations():
            raise UsageError("there is no earlier call of this command to continue; leave out --stream")

        tables = {stream.name for stream in self._call.streams}
        if publishes_changes(
            self._call.job.task.spec, self._call.registry
        ):  # its topics are inspected as one destination
            position = find_change_position(self._call.node.open_task().live_task)
            tables = set(position.tables) if position else set()
        if "" in tables:
            raise UsageError("this copy writes a single table, which --full-refresh loads again; leave out --stream")
        for name in names:
            if name not in tables:
                near = find_nearest_name(name, tables)
                hint = f"; did you mean {near}?" if near else ""
                raise UsageError(f"--stream: the copy has no table {name!r}{hint}")

    async def _wait_for_progress(self, task: Task) -> None:
        """Compare the definitions after the first load, because the node has stopped when a signal ends the copy."""
        if self._display and self._display.loaded is not None and not self._has_compared:
            self._has_compared = True
            self._loaded_mark.touch()
            await self._summary.note_differences(task)
            for line in self.result.notes:
                self._display.print_event(sanitize_text(line))
            if not self._call.options.is_quiet:
                self._printed_notes = frozenset(self.result.notes)
        await super()._wait_for_progress(task)

    def _create_display(self) -> FollowDisplay:
        if self._display is not None:
            return self._display

        source = self._call.job.task.spec.source
        format_drop = functools.partial(self._call.registry.format_release, source, "")
        is_terminal = self._call.options.shows_progress and not (self._call.job.spool and sys.stdout.isatty())
        self._display = FollowDisplay(
            self._call.node,
            self._outputs.deliver_files if self._call.job.spool else lambda: None,
            is_terminal=is_terminal,
            format_drop=format_drop if self._keeps_replication_slot else None,
            continues=self._continues,
            ends_at_once=source.get("idle_timeout") == AT_THE_END,
            is_quiet=self._call.options.is_quiet,
            is_embedded=self._call.job.is_embedded,
        )
        return self._display

    def _finish_run(self, task: Task, code: str) -> None:
        assert self._display is not None
        known = len(self.result.tables)
        rows = self.result.rows
        if self._display.loaded is not None:
            self._loaded_mark.touch()

        # If only some tables have stopped, the others count as copied.
        position = find_change_position(self._call.node.open_task().live_task) or self._display.position
        statuses = {state.status for state in position.tables.values()}
        is_partial = code == TableError.code and statuses == {"", "stopped"}
        super()._finish_run(task, "" if is_partial else code)

        # List the tables as the position in the log has them.
        sink = self._call.job.task.spec.sink[0]
        self.result.tables[known:] = [
            CopiedTable(
                name=name,
                destination=describe_sink(fill_stream_name(sink, name)),
                error=format_message(state.reason) if state.shown_status == "stopped" else None,
            )
            for name, state in sorted(position.tables.items())
        ]
        written = task.run.records.written if task.run else 0
        self.result.rows = rows + written
        self.result.followed = True

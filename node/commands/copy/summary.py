"""Fills the result of a copy: its rows, its dead letters, and the warnings and notes that are new."""

import contextlib
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from collect_node._plugin.notices import ENCODING_GUESS, WIDENED_COLUMN
from collect_node.plurals import format_count
from collect_node.schema.copy import CopyFailure
from collect_node.schema.tasks import TERMINAL, DeadLetterItem, Task
from node.base.systems import find_table_option
from node.commands.copy.call import CopyCall
from node.commands.copy.files import locate_state_folder
from node.commands.copy.messages import format_message
from node.commands.copy.notes import select_new_notes, suggest_remedies
from node.commands.copy.rejections import describe_earlier_rejections
from node.commands.copy.report import add_run
from node.core.stream_view import describe_with_streams
from node.execution.jobs.omissions import OmissionsJob
from node.spec.effective import deletes_rows
from node.spec.streams import REPEATED_ROWS
from node.spec.targets import FAILED_TARGETS_FILE, is_failed_entry
from plugins.catalog.capabilities import ReadsDefinitions
from state.storage.durable import replace_file

if TYPE_CHECKING:
    from collect_node.schema.targets import TargetItem

MAX_FAILURES = 1000
"""The failed targets that the result names."""


def describe_failed_share(failed: int, listed: int) -> str:
    return f"{failed:,} of {format_count(listed, 'target')} failed"


class CopySummary:
    """Adds the runs of a call to its result."""

    def __init__(self, call: CopyCall) -> None:
        self._call = call
        self.dead_letters: list[DeadLetterItem] = []
        self._replaces_file = any(target.exists() for _, target in call.job.list_single_files())
        self._shown_warnings: dict[str, list[str] | None] = {}
        self._failed_targets = 0

    def note_destinations(self) -> None:
        """Pass on the warnings of the inspection, and remember which ones earlier calls have shown."""
        call = self._call
        call.result.warnings += [sink.content.warning for sink in call.list_sinks() if sink.content.warning]
        self._shown_warnings = self._list_shown_warnings()
        if call.has_cursors_in_sink and not call.options.full_refresh:
            bookmarked = dict.fromkeys(stream.name for stream in call.streams if stream.saved)
            self._shown_warnings = bookmarked | self._shown_warnings

    def add_problems(self, task: Task) -> None:
        """Add the dead letters, the alerts and the widened columns of a run, whether or not it has succeeded."""
        self.save_dead_letters()
        if self._call.job.task.spec.has_one_result and task.run and task.run.records.dead:
            from node.core.failed_targets import describe_failed_targets  # most copies have no targets

            self.add_failed_targets(describe_failed_targets(self._call.node.open_task()))
        self._note_widened_columns(task)
        reported = task.run.warnings if task.run else ()  # they may begin with their target
        self._call.result.warnings += [
            text for text in self._call.node.alerts if not any(own.endswith(text) for own in reported)
        ]

    def add_run_warnings(self, task: Task) -> None:
        """Add the warnings of a run whose result is refused. They may say why the source has sent no rows."""
        if task.run:
            self._call.result.warnings += task.run.warnings

    def add_tables(self, task: Task) -> None:
        """Add the tables of a run that has copied some."""
        job = self._call.job
        with contextlib.suppress(OSError):  # it only serves a hint
            job.name_mark.write_text(job.folder.name)

        self._drop_shown_warnings(task)
        rows = [letter for letter in self.dead_letters if not is_failed_entry(letter.record)]
        add_run(self._call.result, task, self._call.streams, rows, is_printed=job.spool is not None)
        self._drop_named_guesses(task)
        self._warn_of_earlier_rejections(task, rows)
        if job.task.spec.has_one_result:
            self._count_targets(rejected_rows=len(rows))

    def _count_targets(self, *, rejected_rows: int) -> None:
        """Report the failed targets of one result as those of scopes are: as an error, and not as rejected rows."""
        result = self._call.result
        listed = self._call.count_targets()
        failed = self._failed_targets
        result.targets = listed - failed
        if failed:
            # The counter of the run may have a target twice, if it failed before and after an interruption.
            result.dead_letters = min(rejected_rows, max(0, result.dead_letters - failed))
            result.tables[0].dead_letters = result.dead_letters
            result.error = CopyFailure(code="targets", message=describe_failed_share(failed, listed))

    def add_failed_targets(self, failed: "Sequence[TargetItem]") -> None:
        """Name the failed targets in the result, and write their list."""
        if not failed:
            return
        job = self._call.job
        result = self._call.result
        path = job.letters_file.with_name(FAILED_TARGETS_FILE)
        # JSON Lines keeps the types of the fields.
        replace_file(path, msgspec.json.Encoder().encode_lines([target.entry for target in failed]))
        result.failed_targets = {target.id: format_message(target.error or "") for target in failed[:MAX_FAILURES]}
        result.failed_targets_file = str(path)
        self._failed_targets = len(failed)
        if job.task.spec.skips_targets:
            result.notes.append("To read the failed targets again, repeat the command. It skips the unchanged ones.")
            return

        option = f"--targets {shlex.quote(str(path))}"
        if job.task.spec.has_one_result and not (job.adds_records or job.spool):
            # A single file that was replaced cannot grow afterwards.
            option += " and another file as the sink" if job.list_single_files() else " --write-mode append"
        elif job.task.spec.has_one_result and any(map(deletes_rows, job.task.spec.sink)):
            option += " --set sink.on_delete=keep"  # the rows of the other targets would count as deleted
        result.notes.append(f"To read only the failed targets again, repeat the command with {option}")

    def save_dead_letters(self) -> None:
        """Write the rejected records to their file, and name that in the result."""
        job = self._call.job
        self.dead_letters = letters = [*self._call.earlier_letters, *self._call.node.open_task().list_dead_letters()]
        lines = list(map(msgspec.json.encode, letters))
        if not self._call.is_replayable and job.letters_file.exists():
            # The file may have the only copy of a message, and a call that starts over no longer knows its letter.
            known = set(lines)
            lines = [line for line in job.letters_file.read_bytes().splitlines() if line not in known] + lines

        if lines:
            replace_file(job.letters_file, b"\n".join([*lines, b""]))
        else:
            job.letters_file.unlink(missing_ok=True)
        if letters:
            self._call.result.dead_letters_file = str(job.letters_file)

    async def note_differences(self, task: Task) -> None:
        """Add to the result what the destinations lack besides rows, such as views, indexes and exact types.

        The copy does not fail because of that. Only a source with a catalogue (`ReadsDefinitions`) can list them.
        """
        spec = self._call.job.task.spec
        # An embedded job is a step of another command, which reports the result.
        if self._call.job.is_embedded or not issubclass(
            self._call.registry.get_source(spec.source["plugin"]), ReadsDefinitions
        ):
            return

        failed = {stream.name for stream in task.streams if stream.error}
        succeeded = [stream for stream in self._call.streams if stream.name not in failed]
        copied = {stream.name: [str(sink.table.get("table") or "") for sink in stream.sinks] for stream in succeeded}
        report = await self._call.node.run_call(OmissionsJob(copied, self._call.options.bare_patterns))
        if report.state != "done":
            self._call.result.warnings.append(
                f"the views, indexes and types that the copy lacks are unknown: {report.error}"
            )
            return

        differences = OmissionsJob.read_result(report)
        # An export is a single table (the stream "") written to a sink without tables, such as users.csv, or any copy
        # into a log, such as a broker's topic.
        is_export = "" in copied and not any(find_table_option(sink["plugin"]) for sink in spec.sink)
        is_export |= all(sink.is_log for sink in self._call.list_sinks())
        self._call.result.left_out = {} if is_export else differences.left_out  # nobody expects an index in a file
        self._call.result.unlisted = {} if is_export else differences.unlisted
        self._call.result.stale_tables = differences.stale_tables
        self._call.result.replaced_types = differences.replaced_types

        follows_log = self._call.registry.get_source(spec.source["plugin"]).captures_changes
        remedies = suggest_remedies(
            self._call.job, self._call.result, differences.other_tables, follows_log=follows_log
        )
        self._call.result.notes += select_new_notes(
            self._call.job, self._call.result, remedies, has_new_columns=self._has_new_columns(task)
        )

    def _note_widened_columns(self, task: Task) -> None:
        """Name the columns whose type the run has changed. Their readers notice that, as when `true` becomes 1."""
        if task.run is None:
            return
        notes = self._call.result.notes
        for text in task.run.schema_changes:
            notice = task.run.find_notice(text)
            if notice and notice.kind == WIDENED_COLUMN and text not in notes:
                notes.append(text)

    def _has_new_columns(self, task: Task) -> bool:
        """Check whether this call has written a destination for the first time, or has changed its columns.

        If so, the notes about what the copy lacks are printed even if an earlier call has printed them.
        """
        failed = {stream.name for stream in task.streams if stream.error}
        sinks = [sink for stream in self._call.streams if stream.name not in failed for sink in stream.sinks]
        # The sinks are described as they were before the run. A single file is built in a work folder, so its sink does
        # not show an earlier copy; `_replaces_file` does.
        has_copied = all(sink.identity and (sink.content.history.run or sink.content.has_records) for sink in sinks)
        has_changed = self._call.options.full_refresh or bool(task.run and task.run.schema_changes)
        return has_changed or not (has_copied or self._replaces_file)

    def _list_shown_warnings(self) -> dict[str, list[str] | None]:
        """Map each stream that an earlier call has copied to the warnings about its settings. None: they are unknown.

        Those explain a choice that is the same in every run, so a job that runs from cron does not repeat them.
        """
        if self._call.options.full_refresh:
            return {}
        if (reader := self._call.node.find_task()) is not None:
            task = describe_with_streams(reader)
            # A call that was interrupted has not printed the warnings of its streams.
            ended = ("succeeded", "partial", "missing") if task.state in TERMINAL else ()
            return {row.name: row.warnings for row in task.streams if row.state in ended}

        # Without a state folder, only the sinks can tell that an earlier call has copied a stream.
        request = self._call.node.request
        identities = [sink.identity for sink in self._call.list_sinks() if sink.identity]
        # An identity has a `run` only if an incremental run has begun there. If the earlier calls have only
        # replaced the rows, this is the first append, upsert or incremental run, and its warnings are new.
        has_added = any(identity.run if self._call.is_incremental else identity.keeps_rows for identity in identities)
        if self._call.job.adds_records and not has_added:
            return {}
        return {
            stream.name: None
            for stream in self._call.streams
            if all(sink.identity and sink.identity.request == request for sink in stream.sinks)
        }

    def _drop_shown_warnings(self, task: Task) -> None:
        """Remove from each stream the warnings that an earlier call has shown; see `_list_shown_warnings`."""
        for row in task.streams:
            shown = self._shown_warnings.get(row.name, [])
            if shown is None:  # unknown, so all count as shown
                row.warnings = [text for text in row.warnings if text == REPEATED_ROWS]
            else:
                row.warnings = [text for text in row.warnings if text == REPEATED_ROWS or text not in shown]

    def _drop_named_guesses(self, task: Task) -> None:
        """Remove the warnings about guessed encodings that an earlier call has shown, and remember the new ones.

        A source remembers its guesses in the cache of its node, but a full copy deletes that when it ends.
        """
        notices = task.run.notices if task.run else {}
        guesses = {text: notice.summary for text, notice in notices.items() if notice.kind == ENCODING_GUESS}
        if not guesses:
            return

        file = locate_state_folder() / "guesses" / self._call.job.folder.name
        named: set[str] = set()
        with contextlib.suppress(OSError):  # without the file, the guesses are only named again
            if file.exists() and not self._has_new_columns(task):
                named = set(file.read_text(encoding="utf-8").splitlines())
            file.parent.mkdir(exist_ok=True)
            file.write_text("\n".join(sorted(named.union(guesses.values()))), encoding="utf-8")

        warnings = self._call.result.warnings
        warnings[:] = [text for text in warnings if guesses.get(text) not in named]

    def _warn_of_earlier_rejections(self, task: Task, letters: Sequence[DeadLetterItem]) -> None:
        job = self._call.job
        rejected_now = task.run.records.dead if task.run else 0
        if self._call.has_cursors_in_sink:
            has_earlier_letters = len(letters) > rejected_now or not self._call.is_replayable
            file = str(job.letters_file) if has_earlier_letters and job.letters_file.exists() else ""
            self._call.result.warnings += describe_earlier_rejections(
                self._call.streams, file, is_replayable=self._call.is_replayable
            )
        elif letters and not rejected_now:
            self._call.result.warnings.append(
                f"earlier calls have rejected {format_count(len(letters), 'row')}; see {job.letters_file}"
            )

"""Describes the destinations of a copy to `decide_write`, and words its answers for the command.

The identity in a sink says which source was copied there, and with which filter. The inspection says whether somebody
else has written there since. A single file has a receipt instead.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from collect_node._data import ordering
from collect_node._plugin.data import TransformNames
from collect_node._plugin.remedies import Phrase, SetOption
from collect_node.schema.losses import Loss
from node.commands.copy import files
from node.commands.copy.job import CopyJob, CopyOptions
from node.commands.copy.report import describe_sink
from node.commands.copy.samples import SAMPLE_SUFFIX
from node.commands.terminal.failures import UsageError
from node.core.protocol.jobs import PRIVATE_MESH_ID
from node.core.scheduling.past import hash_request
from node.execution.jobs.inspection import InspectedSink, InspectedStream
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity
from node.spec.effective import deletes_rows, keeps_rows
from node.spec.streams import bind_transform, is_redis_log, list_all_transforms, suggest_stream_option
from node.spec.write_modes import (
    Content,
    Decision,
    PlannedWrite,
    decide_write,
    describe_question,
    find_stated_mode,
    hash_filter,
    is_other_list,
)
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits


def is_expendable(job: CopyJob, sink: InspectedSink) -> bool:
    """Check whether a new generation would delete no row of this destination that the job's mode keeps."""
    content = _classify_content(job, sink)
    is_plain_copy = content is Content.OWN_COPY and not (job.states_mode and sink.keeps_rows)
    return content is Content.NOTHING or is_plain_copy or sink.mode == "replace" or not sink.can_replace


def has_rows_of_others(job: CopyJob, sink: InspectedSink) -> bool:
    content = _classify_content(job, sink)
    return content is not Content.NOTHING and (content.is_of_other_job or sink.is_edited or sink.content.is_foreign)


def _index_origins(job: CopyJob) -> dict[str, str]:
    """Map `TaskIdentity.request` to an origin. A whole copy and a sample (`--limit`) of one source have one each."""
    return {hash_request(PRIVATE_MESH_ID, origin): origin for origin in (job.origin, job.other_origin)}


def _classify_content(job: CopyJob, sink: InspectedSink) -> Content:
    """Say what a destination holds, as this job sees it.

    A log, such as a topic, is only appended to. The messages of others are never touched, so they do not count.
    """
    # The inspection sees only the work folder of a single file such as `out.csv`, so check the file itself.
    if destination := _find_unbuilt_file(job, sink):
        return _classify_file(job, destination)
    # The files of a `spool` are only a buffer for standard output.
    if not sink.content.has_records or (job.spool and sink.table.get("path")):
        return Content.NOTHING

    identity = sink.identity
    origins = _index_origins(job)
    # A take-over marks the rows of others with the run "0". It stays if the run that was to replace them has failed.
    is_only_taken_over = sink.content.history.run == "0"
    if identity is None or identity.request not in origins or is_only_taken_over:
        return Content.NOTHING if sink.is_log else Content.FOREIGN
    if sink.is_log:  # it has the job's earlier messages, which a run without a cursor would send again
        return Content.HISTORY

    # An earlier call has copied the same source there.
    is_sample = origins[identity.request].endswith(SAMPLE_SUFFIX)
    # A sample must not replace a whole copy without a question. An earlier sample may have had any filter.
    if job.task.spec.limit and not is_sample:
        return Content.COMPLETE_COPY
    # Another list is harmless if the run only adds rows, as when the failed targets are appended.
    removes_rows = sink.mode == "replace" or deletes_rows(sink.table)
    if removes_rows and is_other_list(identity.target_list, job.task.spec) and not is_sample:
        return Content.OTHER_LIST
    if sink.has_other_filter and not is_sample:
        return Content.OTHER_FILTER
    if identity.keeps_rows:  # it may have rows that the source no longer has
        return Content.HISTORY
    if sink.is_edited or sink.content.is_foreign:
        return Content.EDITED
    return Content.OWN_COPY


def _find_unbuilt_file(job: CopyJob, sink: InspectedSink) -> Path | None:
    """Return the single file of a sink, if it has rows that the parts in its work folder lack."""
    work = files.to_local_path(sink.table.get("path"))
    destination = files.find_destination(sink.table.get("path"))
    if not (work and destination and files.has_rows(destination)):
        return None

    origin = job.qualify_origin(job.origin)
    is_delivered = files.is_built_from(destination, work) or not files.is_foreign_file(destination, origin)
    has_earlier_parts = sink.content.has_records and sink.identity and sink.identity.keeps_rows
    return None if is_delivered and has_earlier_parts else destination


def _classify_file(job: CopyJob, destination: Path) -> Content:
    is_sample = job.task.spec.limit is not None
    if not files.is_foreign_file(destination, job.qualify_origin(job.origin)):
        if is_sample:  # an earlier sample may have had any list or filter
            return Content.OWN_COPY
        if is_other_list(files.read_target_list(destination), job.task.spec):
            return Content.OTHER_LIST
        has_other_filter = files.has_other_filter(destination, hash_filter(job.task.spec))
        return Content.OTHER_FILTER if has_other_filter else Content.OWN_COPY
    if files.is_foreign_file(destination, job.qualify_origin(job.other_origin)):
        return Content.FOREIGN
    return Content.COMPLETE_COPY if is_sample else Content.OWN_COPY


def _would_delete_edits(sink: InspectedSink) -> bool:
    """Check whether an upsert would delete rows that somebody else has written into the job's own copy.

    Such a copy is `Content.EDITED` for either of two reasons. `is_edited`: its rows have changed since the last call,
    as by an INSERT by hand, and the sink may take them for the job's own. `content.is_foreign` alone: no such change
    was found, but the sink reports other writers. A sink that knows that it shares a table keeps their rows by itself.
    """
    # Only a full upsert with `on_delete = "delete"`, or a mirror, removes the rows that the source does not have.
    removes_other_rows = not sink.keeps_rows
    # The sink `sql` records the keys that the job has written, and deletes no others. Delta Lake, for one, does not.
    knows_own_keys = get_traits(sink.table).has_dialect
    return sink.is_edited and removes_other_rows and not knows_own_keys


def _offer_start(stream: InspectedStream, *, is_alone: bool) -> str:
    """Word the remedy for an append without a cursor. A job has one start for all its tables."""
    option = SetOption("incremental.start", ordering.unwrap_cursor(stream.highest))
    separate = "" if is_alone else f"copy {stream.name} by itself and "
    return f"to append only later rows, {separate}{option} from now on"


@dataclass(frozen=True, kw_only=True)
class Destinations:
    """The destinations of the next run.

    `replaces`: it begins a new generation. `obstacle`: why it cannot keep their rows.
    """

    job: CopyJob
    registry: Registry
    replaces: bool = False
    options: CopyOptions
    obstacle: str = ""

    def needs_own_name(self, streams: Sequence[InspectedStream]) -> bool:
        """Check whether a stated upsert shares its default name with another job, and either of them deletes rows.

        A sink tells its writers apart by their names, and the default name derives from the source. So two upserts of
        one source with different `--where` filters would delete each other's rows.
        """
        job = self.job
        # A reload or a full refresh is meant for the rows that are there, so it keeps the name that has written them.
        if not job.states_mode or job.is_named or self.options.reload or self.options.full_refresh:
            return False

        # A stream with a bookmark (`saved`) has been copied under the present name, and continues under it.
        for sink, write in self._list_writes([stream for stream in streams if stream.saved is None]):
            # The new name would be the same for all lists of targets, so the user is asked about those instead.
            is_separable = write.content.is_of_other_job and write.content is not Content.OTHER_LIST
            if sink.identity and sink.upserts and is_separable:
                # An upsert deletes the rows that no longer pass its filter, and with `on_delete` those that the source
                # lacks. `keeps_rows` is also false for a job that replaces the table.
                has_deleted = sink.identity.provenance and sink.identity.provenance.has_deleted
                other_job_deletes = has_deleted or sink.identity.row_filter or not sink.identity.keeps_rows
                if write.deletes or other_job_deletes:
                    return True
        return False

    def decide_writes(self, streams: Sequence[InspectedStream]) -> set[Decision]:
        """Return the answers of `decide_write` for all destinations. Raises UsageError if one is refused."""
        decisions = set()
        for sink, write in self._list_writes(streams):
            tenants = {task.tenant for task in self._list_writing_tasks(sink)}
            if sink.content.has_records and tenants - {self.job.task.tenant}:
                raise UsageError(f"{describe_sink(sink.table)} belongs to another tenant; choose another sink")
            decisions.add(decide_write(write))
            if Decision.REFUSE in decisions:
                raise UsageError(
                    f"{describe_sink(sink.table)} has rows, but {self._explain_obstacle(sink, write.content)}; "
                    "to replace all rows, add --full-refresh"
                )
        return decisions

    def list_questions(self, streams: Sequence[InspectedStream], counted: Sequence[InspectedStream]) -> list[Loss]:
        """Return the questions for the user. Destinations with the same effect and remedy share one question.

        `counted`: the streams of an inspection that has counted the rows of the destinations.
        """
        counts = {describe_sink(sink.table): sink.content.records for stream in counted for sink in stream.sinks}
        owners = {stream.name: f", for {stream.owners}," for stream in counted if stream.owners}
        questions: dict[tuple[str, str | None], dict[str, int]] = {}
        for stream in streams:
            for sink, write in self._list_writes([stream]):
                if effect := describe_question(write):
                    # A start at the end of a log reads no old rows, so the risk is a gap, not duplicates.
                    if self.job.skips_existing_rows and decide_write(write) is Decision.ASK_DUPLICATES:
                        effect = "skip all changes since the last call: it has no cursor, and initial_snapshot is false"
                    effect = f"the copy would{owners.get(stream.name, '')} {effect}"
                    name = describe_sink(sink.table)
                    remedy = self._offer_remedy(stream.name, sink, write)
                    # The highest cursor value in the destination is known, so the user can start from it.
                    if stream.highest is not None and decide_write(write) is Decision.ASK_DUPLICATES:
                        remedy = f"{_offer_start(stream, is_alone=len(streams) == 1)}; {remedy}"
                    questions.setdefault((effect, remedy), {})[name] = counts.get(name) or 0

        return [
            Loss(
                effect=effect,
                tables=tuple(rows),
                # 0 stands for a destination that could not be counted, so the total is unknown.
                rows=sum(rows.values()) if all(rows.values()) else None,
                alternative=remedy,
            )
            for (effect, remedy), rows in questions.items()
        ]

    def _list_writes(self, streams: Sequence[InspectedStream]) -> list[tuple[InspectedSink, PlannedWrite]]:
        return [
            (sink, self._describe_write(sink, find_stated_mode(self.job.task.spec, stream.name, index)))
            for stream in streams
            for index, sink in enumerate(stream.sinks)
        ]

    def _describe_write(self, sink: InspectedSink, stated_mode: str) -> PlannedWrite:
        """Return what `decide_write` needs to know about one destination."""
        # `has_cursor`: the job can continue there, from a bookmark or from its state folder.
        continues = sink.has_cursor and not (self.replaces or _find_unbuilt_file(self.job, sink))
        if not (stated_mode or continues) and self._repeats_copy(sink):
            return PlannedWrite(mode="append", is_stated=False, content=Content.OWN_COPY, repeats_copy=True)
        content = self._judge_content(sink, continues=continues)

        is_incremental = self.job.task.spec.mode == "incremental"
        # An incremental upsert deletes the rows that a transform such as `--where` drops, unless `on_delete` is `keep`.
        drops_rows = is_incremental and not (keeps_rows(sink.table) or all(step.keeps_rows for step in self._steps))
        deletes = drops_rows or deletes_rows(sink.table)
        if content is Content.EDITED:  # the table is this job's own copy, so only the rows of others matter
            deletes = _would_delete_edits(sink)

        # A new generation drops no rows in a sink such as Redis, and the mode "replace" drops them in every run anyway.
        refreshes = self.replaces and sink.can_replace and sink.mode != "replace"
        # `--reload` and `--full-refresh` ask for all rows, so they need no cursor.
        lacks_cursor = is_incremental and not (continues or self.options.reload or self.options.full_refresh)
        return PlannedWrite(
            mode=sink.mode,
            is_stated=sink.mode == stated_mode,
            content=content,
            refreshes=refreshes,
            lacks_cursor=lacks_cursor,
            # Without an identity, no job has written the present rows, so the upsert cannot take them for its own.
            deletes=sink.upserts and sink.identity is not None and deletes,
            is_blocked=not continues and bool(self._explain_obstacle(sink, content)),
        )

    def _repeats_copy(self, sink: InspectedSink) -> bool:
        """Check whether a full copy would double its earlier rows in a topic, or in a list or a stream of Redis."""
        job = self.job
        # Piped input has new rows in each call, and `--full-refresh` asks for all rows again.
        if job.task.spec.mode != "full" or job.is_piped or self.options.full_refresh:
            return False

        # A list that its consumers have emptied gets no row twice.
        has_rows = sink.content.records if is_redis_log(sink.table) else sink.is_log and sink.content.has_records
        is_own = sink.identity is not None and _index_origins(job).get(sink.identity.request) == job.origin
        return bool(has_rows) and is_own and not sink.has_other_filter

    def _judge_content(self, sink: InspectedSink, *, continues: bool) -> Content:
        """Return what a destination holds, given how this call starts. `_classify_content` knows only the job.

        `continues`: the run continues there from its cursor.
        """
        content = _classify_content(self.job, sink)
        if content is Content.OTHER_LIST:  # all lists share one state folder, so a run also continues with another one
            return content
        # When a job continues, the rows of others matter only if it would not keep them, as in a table that it
        # replaces.
        if continues and (sink.keeps_rows or not (content.is_of_other_job or sink.is_edited)):
            return Content.OWN_COPY
        # A history of changes is never replaced, so only the files of another source call for a question.
        if self._follows and get_traits(sink.table).is_file and content is not Content.FOREIGN:
            return Content.NOTHING
        # Only the lost state could tell whether others have added rows to the mirror, so ask before it starts over,
        # unless the user has requested that.
        if self._follows and content is Content.OWN_COPY and not self.options.full_refresh:
            return Content.HISTORY
        # `--reload` with a changed `--where` is meant for the rows that are there, so they are not another job's.
        return Content.HISTORY if self.options.reload and content is Content.OTHER_FILTER else content

    def _list_writing_tasks(self, sink: InspectedSink) -> list[TaskIdentity]:
        """List the tasks of a mesh that have written to this destination. Commands are left out."""
        if self.job.is_embedded or not sink.can_replace:
            return []
        writers = filter(None, [sink.identity, *map(decode_identity, sink.content.history.others.values())])
        return [writer for writer in writers if writer.tenant and not writer.is_command]

    def _explain_obstacle(self, sink: InspectedSink, content: Content) -> str:
        """Say why the copy cannot add to the rows of this destination; "" if it can.

        The text follows the words "DESTINATION has rows, but" in an error.
        """
        if not self.options.full_refresh and any(task.is_exclusive for task in self._list_writing_tasks(sink)):
            return "they belong to a task that replaces or mirrors them; choose another table"
        # The other obstacles concern a copy that keeps the rows, in a sink where `--full-refresh` could replace them.
        if sink.mode == "replace" or not sink.can_replace:
            return ""
        # A file such as `out.csv` is rebuilt from the parts in its work folder. Rows that these lack would be lost.
        if _find_unbuilt_file(self.job, sink):
            return "a single file grows only if each copy into it appends; copy into a folder"

        # Without a cursor, an incremental upsert reads all rows again, and keeps those that the source no longer has.
        # If a mask was added since, these rows would stay unmasked. An explicit `--reload` is allowed all the same.
        is_reload = sink.upserts and self.job.task.spec.mode == "incremental" and not self.options.reload
        # The rows of another source were never subject to the masks of this copy.
        had_other_transforms = sink.has_other_transforms and content is not Content.FOREIGN
        if is_reload and had_other_transforms and any(step.hides for step in self._steps):
            return "they were copied with other transforms, and may show the fields that this copy hides"
        return self.obstacle

    def _offer_remedy(self, stream: str, sink: InspectedSink, write: PlannedWrite) -> str | None:
        """Return the alternative that is shown with the question about this destination, if there is one."""
        # `--follow` into a message broker, where an earlier copy under this name has written already.
        if self._follows and sink.is_log and not get_traits(sink.table).is_file:
            return "to continue the earlier copy, repeat its options; to run beside it, add --set name=NAME"
        if self._follows:
            return "the history in this folder is kept" if get_traits(sink.table).is_file else None

        # Offer only the modes that can work. An incremental copy cannot replace, and a single file such as `out.csv`
        # grows only if each copy into it has appended. A sink that cannot replace, such as Redis, overwrites by key;
        # see `InspectedSink.mode`.
        modes = {
            "replace": sink.can_replace and self.job.task.spec.mode == "full",
            "append": sink.can_replace and not files.find_destination(sink.table.get("path")),
            "upsert": sink.can_upsert,
        }
        choices = "|".join(mode for mode, is_possible in modes.items() if is_possible)
        state_mode = Phrase("write-mode", "set the mode of the sink to")
        if write.repeats_copy:
            return f"to allow that, {state_mode} append; to add only new rows, use --incremental"
        remedies = {
            Decision.ASK_MODE: f"to say what you mean, {state_mode} {choices}",
            Decision.ASK_REFRESH: "--reload in place of --full-refresh keeps them" if sink.upserts else None,
            Decision.ASK_DUPLICATES: "--full-refresh replaces them instead" if sink.can_replace else None,
            Decision.ASK_DELETES: "to keep them, add --set sink.on_delete=keep, or another name with --set name=NAME",
        }

        # A copy that adds rows falls back to replacing one of its tables only if it cannot add to that table. The
        # option for one table needs the name of its stream, which the only stream of a task lacks.
        if write.mode == "replace" and self.job.adds_records and stream:
            option = suggest_stream_option(stream, "mode", "replace")
            return f"it lacks the key or the cursor column; to say what you mean, {option} (or {choices})"
        # With a stated mode, the upsert gets a name of its own and spares the other job's rows; see `needs_own_name`.
        if write.content.is_of_other_job and not (self.job.states_mode or self.job.is_named or self.options.reload):
            remedies[Decision.ASK_DELETES] = f"to keep them, {state_mode} upsert"
        return remedies[decide_write(write)]

    @property
    def _follows(self) -> bool:
        return self.registry.get_source(self.job.task.spec.source["plugin"]).captures_changes

    @functools.cached_property
    def _steps(self) -> list[TransformNames]:
        bound = (bind_transform(self.registry, table) for table in list_all_transforms(self.job.task.spec))
        return [plugin.describe_names(options) for plugin, options in bound]

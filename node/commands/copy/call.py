"""What the steps of a copy share: its job, its private node, and what the inspection has found."""

import asyncio
import functools

import msgspec

from collect_node.schema.copy import CopyResult
from collect_node.schema.tasks import DeadLetterItem
from node.commands.copy import files
from node.commands.copy.job import CopyJob, CopyOptions, configure_node, remove_state
from node.commands.copy.messages import CopyFailed
from node.commands.copy.private_node import PrivateNode
from node.core.change_view import collect_mirror_counts, find_change_position
from node.core.protocol.jobs import FailedReport
from node.core.protocol.streams import list_proven_plans
from node.core.scheduling.stream_state import collect_stream_states
from node.execution.host.job_info import get_task_source
from node.execution.jobs.inspection import InspectedSink, InspectedStream, InspectJob, SinkChange
from node.execution.jobs.saved_logs import SavedLog
from node.execution.pipeline.bookmarks import hash_parts
from node.spec.stream_sources import has_endpoints
from node.spec.streams import bind_transform, list_all_transforms, replaces_copy
from node.spec.targets import count_shard_targets
from plugins.catalog.capabilities import ReadsOffsets
from plugins.catalog.registry import Registry
from state.storage.durable import replace_file

SOURCE_MARK = "node/source"
INSPECT_ATTEMPTS = 4
"""For a server that answers, but asks to come back later."""


class CopyCall:
    """One call of one job. `job` and `node` are replaced if the call takes another name or discards its state."""

    def __init__(self, job: CopyJob, registry: Registry, options: CopyOptions, result: CopyResult) -> None:
        self.job = job
        self.registry = registry
        self.options = options
        self.result = result
        self.node = self.create_node()

        self.is_incremental = job.task.spec.mode == "incremental"
        source = get_task_source(job.task.spec, registry)
        self.follows = source.captures_changes
        self.is_replayable = source.replayable
        self.reads_offsets = issubclass(source, ReadsOffsets) and self.is_incremental
        self.compares_runs = source.compares_runs and job.spool is None
        self.hides_fields = any(
            plugin.describe_names(bound).hides
            for plugin, bound in (bind_transform(registry, table) for table in list_all_transforms(job.task.spec))
        )
        """Whether a transform masks or drops a column.

        Such a copy keeps its state, so that the next call knows which tables and columns are new.
        """

        self.streams: list[InspectedStream] = []
        self.run = ""
        """The id under which the sinks know the current run; "" if there is none, or it has left nothing to remove."""
        self.releases_history = False
        """The user has confirmed a reload; see `node.spec.kept_history`."""
        self.earlier_letters: list[DeadLetterItem] = []
        """The dead letters of a state folder that this call has discarded."""

    # ---- the node and its state folder

    def create_node(self) -> PrivateNode:
        node = PrivateNode(configure_node(self.job), self.registry, self.job.task, self.job.origin)
        node.job_options.due_ms = self.job.due_ms
        node.job_options.due_schedule = self.job.due_schedule
        return node

    async def take_own_name(self) -> None:
        """Go on under a name, and in a state folder, that no copy of another source has."""
        await self.switch_job(self.job.derive_unique_job())

    async def switch_job(self, job: CopyJob) -> None:
        await self.node.close()
        self.job = job
        self.node = self.create_node()
        await self.node.start()

    async def discard_state(self) -> None:
        job = self.job
        if reader := self.node.find_task():
            if not self.options.reload:  # it reads these rows again
                self.earlier_letters += reader.list_dead_letters()
            await self.node.close()
            remove_state(job, kept=[work.parent for work, _ in job.list_single_files()])
            self.node = self.create_node()
            await self.node.start()
            self.node.keep_bookmarks(self.streams)

    def mark_name(self) -> None:
        self.job.name_mark.parent.mkdir(exist_ok=True)
        self.job.name_mark.touch()

    @functools.cached_property
    def _source_version(self) -> str:
        spec = self.job.task.spec
        if spec.targets is None:
            return files.describe_source_files(spec.source.get("path"))
        # A run holds its list fixed, so it is not resumed with another one.
        listing = spec.targets.source or {}
        return hash_parts(spec.targets, files.describe_source_files(listing.get("path")))

    def count_targets(self) -> int:
        """Count the targets in the last run of one result."""
        return count_shard_targets(shard.id for shard in self.node.open_task().list_shards(None, slice(None)))

    def has_source_changed(self) -> bool:
        """Check whether the input differs from the one at the last `mark_source`. Only local files can tell."""
        mark = self.job.folder / SOURCE_MARK
        return self.job.is_piped or not mark.exists() or mark.read_text() != self._source_version

    def mark_source(self) -> None:
        replace_file(self.job.folder / SOURCE_MARK, self._source_version.encode())

    # ---- the inspection

    async def inspect_task(self, call: InspectJob) -> list[InspectedStream]:
        """Inspect the source and the destinations in a worker, and return the streams. Raises CopyFailed."""
        return await self._run_inspection(self._add_task_state(call))

    async def change_sinks(self, change: SinkChange) -> None:
        """Change the destinations in a worker. Raises CopyFailed."""
        await self._run_inspection(msgspec.structs.replace(change, inspection=self._add_task_state(change.inspection)))

    def _add_task_state(self, call: InspectJob) -> InspectJob:
        """Tell an inspection what earlier calls have left, so that it finds the streams that a run would."""
        reader = self.node.find_task()
        continues = not self.job.task.spec.source.get("temporary_slot")  # after a signal, only the sink has a position
        has_begun = reader is not None and (continues or find_change_position(reader.live_task) is not None)
        states = collect_stream_states(reader.facts) if reader else {}
        replaced = [name for name, state in states.items() if replaces_copy(state.plan)]
        call = msgspec.structs.replace(call, has_begun=has_begun, replaced=replaced)
        if reader and has_endpoints(self.job.task.spec) and not self.options.full_refresh:
            call = msgspec.structs.replace(call, earlier_plans=list_proven_plans(states, reader.effective.generation))
        return call

    async def _run_inspection(self, call: InspectJob | SinkChange) -> list[InspectedStream]:
        """Run the job in a worker, and return the streams that it has found. Raises CopyFailed.

        Only a busy server is tried again, as after HTTP status 429. Other errors, such as a wrong address, fail at
        once.
        """
        for attempt in range(1, INSPECT_ATTEMPTS + 1):
            report = await self.node.run_call(call)
            if report.state == "done":
                break
            if report.state != "failed" or attempt == INSPECT_ATTEMPTS or not _is_server_busy(report):
                raise CopyFailed(report.error, report.code, fault=report.fault)
            await asyncio.sleep(min(report.after or attempt / 2, 60))

        assert report.state == "done"  # the last attempt raises otherwise
        inspection = InspectJob.read_result(report)
        self.result.warnings += inspection.warnings
        streams = inspection.streams
        # An incremental copy of `inbox/*.xlsx` has no sheets until the first file arrives, which is no error. A full
        # refresh does need a file.
        may_be_empty = inspection.awaits_files and not self.options.full_refresh
        if not streams and not may_be_empty:
            raise CopyFailed("source: no table matches; check --table", "source-missing")
        return streams

    def list_mirrored_rows(self) -> dict[str, int]:
        """Return the rows that the last call has left in each mirror, if this call is to replace them."""
        if not self.options.full_refresh or (reader := self.node.find_task()) is None:
            return {}
        return {name: count.rows for name, count in collect_mirror_counts(reader.live_task).items()}

    def list_sinks(self) -> list[InspectedSink]:
        return [sink for stream in self.streams for sink in stream.sinks]

    def find_appending_sink(self) -> InspectedSink | None:
        return next((sink for sink in self.list_sinks() if sink.keeps_rows and not sink.upserts), None)

    def is_own(self, sink: InspectedSink) -> bool:
        """Check whether the task in this state folder was the last to write there."""
        reader = self.node.find_task()
        return bool(reader and sink.identity and sink.identity.created_ms == reader.submission.created_ms)

    def owns_destinations(self) -> bool:
        """Check whether the state folder has a task, and nothing else has written to a destination since."""
        written = [sink for sink in self.list_sinks() if sink.content.has_records or sink.content.history.run]
        return self.node.find_task() is not None and all(map(self.is_own, written))

    @property
    def has_cursors_in_sink(self) -> bool:
        return self.is_incremental and self.streams[0].draft is not None

    @property
    def may_share_name(self) -> bool:
        """Whether this is a full upsert under a default name, which the copy of another source may be using now."""
        job = self.job
        upserts = job.states_mode and all(sink.upserts and not sink.is_log for sink in self.list_sinks())
        return upserts and not (job.is_named or self.is_incremental or self.options.full_refresh)

    @property
    def saved_log(self) -> SavedLog | None:
        """The state that an earlier call of a change stream has left in the sink."""
        return self.streams[0].sinks[0].log


def _is_server_busy(report: FailedReport) -> bool:
    return report.retryable and report.code.startswith(("http-", "busy"))

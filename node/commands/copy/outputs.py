"""The local results of a copy: single files, standard output, and what a failed run leaves behind."""

import contextlib
import errno
from pathlib import Path

from collect_node.platform.paths import FILE_SYSTEM_ROOT
from collect_node.plugin import CollectError
from collect_node.schema.tasks import Task
from node.base.data_directory import CannotStart
from node.base.problems import Refused
from node.commands.copy import files
from node.commands.copy.call import CopyCall
from node.commands.copy.messages import CopyFailed
from node.commands.copy.summary import describe_failed_share
from node.core.protocol.jobs import FAILED_TARGETS, JobCounts
from node.execution.checks.empty_input import EMPTY_INPUT, explain_empty_result
from node.execution.host.roots import FolderRoots
from node.execution.jobs.inspection import InspectedSink
from node.execution.jobs.sink_changes import DiscardJob
from plugins.catalog.traits import get_traits

UNPRINTED_WARNING = (
    "the previous call could not print all of its rows, so the output repeats them; they are not counted"
)


class FileRefused(CopyFailed):
    """The run has built a file without rows, or without many targets, which must not replace the earlier one."""


class CopyOutputs:
    """Delivers the files of a call, and removes those of a run that will not be continued."""

    def __init__(self, call: CopyCall) -> None:
        self._call = call
        self._new_folders: dict[Path, Path] = {}
        """Output folders that did not exist before this call -> their nearest parent that did."""
        self._new_databases: set[Path] = set()
        """Database files that did not exist before this call."""
        self._has_written_rows = False
        """The work folder of a single file has rows of earlier runs."""

    def note_destinations(self) -> None:
        """Remember what the inspection has found, before a run changes it."""
        self._note_new_paths()
        self._has_written_rows = any(sink.content.has_records for sink in self._call.list_sinks())
        if self._call.job.spool and any(self._call.job.spool.glob("*.jsonl")):
            self._call.result.warnings.append(UNPRINTED_WARNING)

    def deliver_run(self, task: Task) -> None:
        """Deliver the files of a run that has ended. Raises CopyFailed and BrokenPipeError."""
        if self._call.job.task.spec.has_one_result and not self._call.count_targets():
            return  # an empty list changes nothing
        rows = task.run.records.written if task.run else 0
        self._check_failed_targets(task)
        self.deliver_files(is_empty=self._check_empty_file(task), rows=rows)
        if rows:
            self._has_written_rows = True

    def deliver_files(self, *, is_empty: bool = False, rows: int = 0) -> None:
        """Print the spool, and move each single file to its destination. Raises CopyFailed and BrokenPipeError."""
        place = "standard output"
        try:
            if (spool := self._call.job.spool) is not None:
                files.print_files(sorted(spool.glob("*.jsonl" if self._call.is_incremental else "data.*")))
            for work, destination in self._call.job.list_single_files():
                place = files.to_node_path(destination)
                if work.exists():
                    origin = self._call.job.qualify_origin(self._call.job.origin)
                    files.move_work_file(
                        work, destination, origin, self._call.job.task.spec, is_empty=is_empty, rows=rows
                    )
        except BrokenPipeError:
            raise
        except OSError as error:
            code = "disk-full" if error.errno == errno.ENOSPC else "sink-io"
            raise CopyFailed(f"sink: {place} cannot be written: {error.strerror}", code) from None

    async def discard_staged_rows(self) -> None:
        """Drop the staging tables of a failed run, if possible. A new node does that, so no shard is still writing."""
        tables = {str(sink.table["table"]) for sink in self._call.list_sinks() if get_traits(sink.table).is_sql}
        for path in self._new_databases:
            files.remove_unused_database(path, tables)

        if tables:
            node = self._call.create_node()
            with contextlib.suppress(OSError, Refused, CannotStart):
                await node.start()
                try:
                    await node.run_call(DiscardJob())
                finally:
                    await node.close()

    def remove_unpublished_files(self) -> None:
        """Remove what a failed run has left in local folders. That also frees a disk that the run has filled."""
        if self._call.run:
            for sink in self._call.list_sinks():
                self._discard_run_files(sink)
        for folder, parent in self._new_folders.items():
            files.remove_empty_folders(folder, parent)

    def _check_failed_targets(self, task: Task) -> None:
        """Raise FileRefused if so many targets have failed that a single file must not replace its destination."""
        job = self._call.job
        if not (job.task.spec.has_one_result and job.list_single_files()) or job.adds_records or task.run is None:
            return
        from node.execution.checks.failed_targets import ResultCounts  # most copies have no targets

        counts = ResultCounts(self._call.count_targets(), task.run.records.dead, task.run.records.written)
        if counts.failed >= counts.targets and not counts.rows:  # a file without columns cannot be read
            raise FileRefused(describe_failed_share(counts.targets, counts.targets), FAILED_TARGETS)
        if not counts.has_many_failures(job.task.spec):
            return
        for _, destination in job.list_single_files():
            if reason := counts.explain_kept_result(files.count_delivered_rows(destination)):
                raise FileRefused(reason, FAILED_TARGETS)

    def _check_empty_file(self, task: Task) -> bool:
        """Check whether a single file has no rows. Raises FileRefused if it must not replace its destination.

        The sink cannot tell, because it builds the file in a work folder.
        """
        destinations = [destination for _, destination in self._call.job.list_single_files()]
        if not destinations or task.run is None or task.run.records.written or self._has_written_rows:
            return False

        counts = JobCounts(dead=task.run.records.dead, skipped=task.run.records.skipped)
        reason = explain_empty_result(self._call.job.task.spec, self._call.registry, counts)
        if reason and any(map(files.has_rows, destinations)):
            raise FileRefused(reason, EMPTY_INPUT)
        return True

    def _note_new_paths(self) -> None:
        """Remember the databases and folders that do not exist yet, so that a failed run can remove them."""
        for sink in self._call.list_sinks():
            if path := files.to_local_path(sink.table.get("path")):
                is_database = get_traits(sink.table).has_dialect
                if is_database and not path.exists():
                    self._new_databases.add(path)
                folder = path.parent if is_database or files.find_destination(sink.table["path"]) else path
                if not folder.exists():
                    self._new_folders[folder] = next(parent for parent in folder.parents if parent.exists())

    def _discard_run_files(self, sink: InspectedSink) -> None:
        if files.to_local_path(sink.table.get("path")) and self._call.registry.locate_output(sink.table):
            plugin = self._call.registry.get_file_sink(str(sink.table["plugin"]))
            with contextlib.suppress(OSError, CollectError):
                plugin.discard_run(
                    FolderRoots({files.HOST_ROOT: FILE_SYSTEM_ROOT}), str(sink.table["path"]), self._call.run
                )

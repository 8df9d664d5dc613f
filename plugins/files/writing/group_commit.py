"""Publishes the first runs of many small tasks as one run: one file in each partition, and one version of the log.

That version is the commit, for the rows and for the `receipts` of the tasks. A task is admitted against the version
before it, as is every run that `publishing` adds. So of two attempts at a task, only one can publish its rows.

In a new folder, the first task of a batch becomes the owner. Its run gets an entry in the log instead of a receipt.
"""

import dataclasses
from collections.abc import Callable, Sequence

from collect_node.plugin import RunSummary, SinkHistory
from plugins.catalog.capabilities import RunCommit
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import CommitRecord, FolderOwner, read_folder_owner, to_file_name
from plugins.files.writing.group_rows import CreateEncoder, GroupRows
from plugins.files.writing.guests import GUESTS_FOLDER, list_writers, name_last_run
from plugins.files.writing.log import PublishedRun, PublishLog, ShardEnd
from plugins.files.writing.publishing import RunPublisher
from plugins.files.writing.receipts import FolderReceipts, Receipt
from plugins.shared.tables.receipts import parse_task_place


def may_join_group(commit: RunCommit) -> bool:
    """Check that a run only adds rows, and that a receipt can hold all that the folder must remember of it."""
    run = commit.run
    if parse_task_place(run.task) is None:
        return False
    if (
        commit.shard.mode != "append"
        or run.replaces
        or run.generation
        or any(batch.removes for batch in commit.batches)
    ):
        return False
    if run.records and commit.to.position is None:  # the ordinary steps report this fault of the source
        return False

    is_whole_task = run.complete and not (commit.plugin.scope or commit.after) and commit.build_plan() is None
    return is_whole_task and commit.is_full and not (run.bookmark or commit.needs_fingerprint)


def _list_shard_ends(commit: RunCommit) -> dict[str, ShardEnd]:
    return {commit.shard.shard: ShardEnd(commit.to.position, commit.run.records, commit.to.max_cursor)}


@dataclasses.dataclass(kw_only=True)
class FolderGroup:
    """The commits of distinct tasks of one batch. `founder`: the one that has just become the `owner`, if any."""

    store: FileStore
    owner: FolderOwner
    founder: RunCommit | None
    commits: Sequence[RunCommit]
    create_encoder: CreateEncoder
    build_publisher: Callable[[RunSummary], RunPublisher]
    rows: GroupRows | None = None
    """The rows of the last attempt. They are published once `OutputFolder.update_log` has returned."""
    _run: PublishedRun | None = None

    def add_to_log(self, log: PublishLog) -> bool:
        """Add the group to the next version of the log; see `LogChange`."""
        if self._is_published(log):
            return False
        self.rows = None
        self._run = None

        receipts = FolderReceipts(self.store, log)
        admitted = self._admit_runs(log, receipts)
        if not admitted:
            return False
        before = log.select_result()
        rows = GroupRows(admitted, self.create_encoder, log.get_columns(before.generation), log.guessed)
        rows.encode_runs()
        if not rows.commits:
            return False

        run = self._add_runs(log, receipts, rows.commits)
        columns = rows.encoder.columns
        parts = rows.encoder.write_group(run.run, rows.encoded, log.make_temp_name)
        # Only the run of a lone founder has a shard already.
        shard, end = next(iter(run.shards.items()), ("0", ShardEnd()))
        summary = RunSummary(task=self.owner.task, run=run.run, generation=run.generation)
        record = CommitRecord(
            task=summary.task, run=run.run, shard=shard, generation=run.generation, from_=None, to=end.position,
            high=end.high, parts=parts,
        )  # fmt: skip
        run.add_shard(shard, [record])
        log.guessed = rows.list_guessed_columns()
        self.build_publisher(summary).finish_version(log, run, [columns], before)

        self.rows = rows
        self._run = run
        return True

    def _is_published(self, log: PublishLog) -> bool:
        """Check whether the last attempt has created its version, although another node wrote the next one at once."""
        if self._run is None:
            return False
        published = log.find_run(self.store, self._run.generation, self._run.run)
        return published is not None and published.complete and published.shards == self._run.shards

    def _admit_runs(self, log: PublishLog, receipts: FolderReceipts) -> list[RunCommit]:
        """Return the commits of the tasks that have left no trace in the folder, and that may share it."""
        if read_folder_owner(self.store).task != self.owner.task:  # the folder was taken over meanwhile
            return []
        history = SinkHistory(others=list_writers(self.store, log, self.owner, receipts))
        with_identity = set(self.store.list_files(GUESTS_FOLDER))

        def is_admitted(commit: RunCommit) -> bool:
            task = commit.run.task
            if task == self.owner.task:
                return commit is self.founder and not log.get_history().run
            is_known = task in log.guests or to_file_name(task) in with_identity or receipts.find_receipt(task)
            return not is_known and commit.accepts_history(history, False)

        return list(filter(is_admitted, self.commits))

    def _add_runs(self, log: PublishLog, receipts: FolderReceipts, admitted: list[RunCommit]) -> PublishedRun:
        """Record that the small runs are published. Returns the run of the log that is to hold their rows."""
        owner = log.get_history()
        log.owner_run = (owner.generation, owner.run)
        receipts.add_receipts(
            {
                guest.run.task: Receipt(guest.build_identity(""), 0, guest.run.run, _list_shard_ends(guest))
                for guest in admitted
                if guest is not self.founder
            }
        )

        if self.founder is not None and self.founder in admitted:
            log.load_pages(self.store)  # its run ranks before the groups that other workers have published meanwhile
            run = log.add_run(0, self.founder.run.run)
            run.complete = True
            run.shards = _list_shard_ends(self.founder)
            log.owner_run = (run.generation, run.run)
            if not log.guests:  # the last run of a folder that is not shared counts as that of its owner
                return run

        run = log.add_run(log.select_result().generation, name_last_run(log, admitted[0].run.run))
        run.complete = True
        return run

"""Adds a run to the publish log: seals the chains of its finished shards, merges their parts, and drops the chains.

Any node may repeat this at any time. A run that was published with some of its shards may be published again with more
of them. A complete run never changes.
"""

import contextlib
import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.runs import PublishedResult, build_superseded_error, rank_run, require_current_run
from collect_node.plugin import Permanent, Retryable, RunSummary, SinkHistory
from plugins.files.writing.commits import (
    TEMP_FOLDER,
    CommitChain,
    get_run_folder,
    list_chains,
    list_run_folders,
    read_opened_run,
    remove_stray_folder,
)
from plugins.files.writing.folder import OutputFolder
from plugins.files.writing.guests import (
    find_guest_history,
    find_receipted_run,
    get_identity_path,
    name_last_run,
    read_guest_identity,
    record_guest_run,
    require_append,
)
from plugins.files.writing.log import (
    ALIAS_MARK,
    PageLost,
    PublishedPart,
    PublishedRun,
    PublishLog,
    ShardEnd,
    is_forgotten_run,
)
from plugins.files.writing.manifest import MANIFEST_FILE, walk_manifest
from plugins.files.writing.merging import SMALL_FILE_BYTES, SMALL_PART_BYTES, PartMerger
from plugins.files.writing.receipts import FolderReceipts, Receipt
from plugins.shared.tables.receipts import parse_task_place


def build_lost_files_error(path: str, what: str) -> Retryable:
    return Retryable(
        f"{path}: files that this run committed are missing ({what}); restore them and retry, or {Phrase('resubmit')}",
        code="sink-lost",
    )


def build_published_error(run: str) -> Permanent:
    return Permanent(
        f"run {run} is published and accepts no more rows, or later runs have taken its place; start a new run "
        f"{Phrase('new-run')}",
        code="published",
    )


@dataclass(frozen=True, kw_only=True)
class RunPublisher:
    """Publishes one run. `path`: for errors. `empty_partition`: the folder for a file without records.

    `guest_run`: the run whose alias `summary` is. `replace_by`: the name in the folders of the partitions to replace.
    `report_columns`: gets the columns of each commit of the run, and those with which they are published.
    `update_schema_files`: see `FileSink._update_schema_files`.
    """

    folder: OutputFolder
    summary: RunSummary
    path: str
    suffix: str
    empty_partition: str
    compact: bool
    report_columns: Callable[[list[list[str]], list[str]], None]
    update_schema_files: Callable[..., None]
    guest_run: RunSummary | None = None
    replace_by: str = ""

    def publish_run(self) -> None:
        self.folder.update_log(self._add_to_log, publishes=True)

    def _add_to_log(self, log: PublishLog) -> bool:
        """Add the run to the next version of the log. Returns False if there is nothing to add."""
        store = self.folder.store
        summary = self.summary
        before = log.select_result()
        if before.is_superseded(summary.generation, summary.run):
            remove_stray_folder(store, summary.run)
            if self.guest_run:
                raise build_superseded_error(self.guest_run.run)
            return False

        if guest := self.guest_run:
            if receipted := find_receipted_run(store, log, guest):
                self._drop_repeated_run(receipted)
                return False
            if history := find_guest_history(store, log, guest.task):
                log.guests = log.guests | {guest.task: history}  # a receipt holds only the first run
            elif self._needs_receipt(log, guest):
                self._add_with_receipt(log, guest, before)
                return True

        owner = log.get_history()
        if (run := self._find_open_run(log)) is None:
            return False
        self._admit_run(log, owner)

        shards = sorted(set(summary.shards) - run.shards.keys())
        run.replaces = run.replaces or summary.replaces
        run.complete = summary.complete
        # A run that is still hidden, such as an incomplete replacement, must not move the bookmarks.
        if run.run in log.select_result().runs:
            self._advance_bookmarks(log)

        self.finish_version(log, run, self._add_shards(run, shards), before)
        return True

    def finish_version(
        self, log: PublishLog, run: PublishedRun, columns: list[list[str]], before: PublishedResult
    ) -> None:
        """Merge the parts of a run that was just added, and tidy up.

        `columns`: the columns of its commits. `before`: the result without the run.
        """
        run.columns = self.folder.unify_columns(columns) or log.get_columns(run.generation)
        self.report_columns(columns, run.columns)
        if self.replace_by and run.parts:
            self._drop_replaced_parts(log, run)
        self._merge_parts(log, run)

        # A new `floor` means that this run has replaced earlier ones.
        has_new_floor = log.select_result().floor != before.floor
        if not self.folder.single_file and run.run in log.select_result().runs:
            has_removed_parts = has_new_floor or bool(self.replace_by)
            self.update_schema_files(self.folder, log, run, columns, has_removed_parts=has_removed_parts)
        if has_new_floor or log.sequence == 1:
            self._discard_superseded_leftovers(log)
            if before.floor is not None:
                log.guessed = {}
        self._discard_chains(log)
        self._forget_empty_runs(log)
        self._advance_check(log)

    def _needs_receipt(self, log: PublishLog, guest: RunSummary) -> bool:
        """Check whether a new guest is like the tasks of a group, for example one that has left it with a bad row.

        Its alias ranks before the groups, so adding it as usual would rewrite all pages.
        """
        if not log.has_receipts or parse_task_place(guest.task) is None:
            return False
        only_appends = not (guest.replaces or guest.bookmark or self.replace_by)
        ranks_early = any(run > self.summary.run for run in log.select_result().runs)
        return only_appends and ranks_early and guest.complete and len(guest.shards) == 1

    def _add_with_receipt(self, log: PublishLog, guest: RunSummary, before: PublishedResult) -> None:
        """Add the run as a group of one. Its receipt takes the place of its chain and of the file with its identity."""
        store = self.folder.store
        staged = PublishedRun(run=self.summary.run, generation=self.summary.generation, complete=True)
        columns = self._add_shards(staged, list(guest.shards))
        receipts = FolderReceipts(store, log)
        identity = read_guest_identity(store, guest.task, receipts)
        receipts.add_receipts({guest.task: Receipt(identity, guest.generation, guest.run, staged.shards)})
        log.obsolete_folders.append(get_run_folder(staged.run))
        log.obsolete_files.append(get_identity_path(guest.task))

        run = replace(staged, run=name_last_run(log, guest.run))
        log.runs = sorted([*log.runs, run], key=lambda other: other.rank)
        self.finish_version(log, run, columns, before)

    def _drop_repeated_run(self, published: PublishedRun) -> None:
        """Remove the chains of a run that is published already. Raises Permanent if it now has more shards and rows."""
        summary = self.summary
        if set(summary.shards) - published.shards.keys() and summary.records > published.records:
            raise build_published_error(summary.run)
        remove_stray_folder(self.folder.store, summary.run)

    def _admit_run(self, log: PublishLog, owner: SinkHistory) -> None:
        """Raise Permanent if the run would delete rows of other tasks or later runs. `owner`: its history so far."""
        run = self.guest_run or self.summary
        last = log.get_history(run.task) if self.guest_run else owner
        require_append(log, run, self.path, is_guest=self.guest_run is not None)
        if self.replace_by and last.run:
            require_current_run((run.generation, run.run), (last.generation, last.run))
        if self.guest_run:
            log.owner_run = (owner.generation, owner.run)
        elif log.guests:
            log.owner_run = max(log.owner_run, (run.generation, run.run))

    def _drop_replaced_parts(self, log: PublishLog, run: PublishedRun) -> None:
        """Remove the files that other runs have in the partitions of this one."""
        log.load_pages(self.folder.store, lambda archive: archive.files)
        partitions = set(map(self._find_partition, run.parts))
        for other in log.list_visible_runs():
            if other is not run:
                parts = {
                    part.file: part for part in other.parts if part.records and self._find_partition(part) in partitions
                }
                log.discard_parts(parts.values())
                other.erased += sum(part.records for part in parts.values())
                other.parts = [part for part in other.parts if part.file not in parts]

    def _find_partition(self, part: PublishedPart) -> str:
        for folder in part.file.split("/")[:-1]:
            if folder.startswith(f"{self.replace_by}="):
                return folder
        problem = f"{self.path} has files that are not partitioned by {self.replace_by}, such as {part.file}"
        raise Permanent(f"{problem}; choose another folder, or replace all of its rows once", code="partition")

    def _advance_bookmarks(self, log: PublishLog) -> None:
        """If the cursor has moved, give the run up. The next publish then removes its hidden files."""
        try:
            if self.guest_run:
                record_guest_run(log, self.guest_run)
            else:
                log.bookmarks = advance_bookmarks(log.bookmarks, self.summary)
        except Permanent:
            remove_stray_folder(self.folder.store, self.summary.run)
            raise

    def _find_open_run(self, log: PublishLog) -> PublishedRun | None:
        """Return the entry of the run, which may be new. None: there is nothing to add."""
        store = self.folder.store
        summary = self.summary
        run = log.find_run(store, summary.generation, summary.run)
        # An empty run leaves the log after a while, and is then "forgotten". It must not be added a second time.
        if run is None and not is_forgotten_run(store, log, summary.generation, summary.run):
            run = log.add_run(summary.generation, summary.run)
        elif run is None or run.complete:  # it is published already
            self._drop_repeated_run(run or PublishedRun(run=summary.run, generation=summary.generation))
            return None
        elif not summary.complete and run.shards.keys() >= set(summary.shards):  # a repeated partial publish
            return None

        # `compacted` is the newest run whose files were merged with the files of earlier runs.
        if summary.replaces and log.compacted and run.rank < rank_run(*log.compacted):
            raise build_published_error(summary.run)  # files hold records from both before and after it
        return run

    def _add_shards(self, run: PublishedRun, shards: list[str]) -> list[list[str]]:
        """Seal the chains of these shards, and add them to the run. Returns the columns of its commits.

        Raises Retryable if a chain or a part is missing. It was removed, or a network file system does not show it yet.
        """
        store = self.folder.store
        summary = self.summary
        columns = [run.columns] if run.parts else []
        announced: list[list[str]] = []
        with store.cache_folder(get_run_folder(run.run)):
            chains = {chain.folder: chain for chain in list_chains(store, run.run)}
            store.prefetch_folders(chains)
            for shard in shards:
                chain = CommitChain.for_shard(store, run.run, shard)
                # A shard without a chain has lost its files, unless the whole run has no records.
                if chains.pop(chain.folder, None) is None and summary.records:
                    raise build_lost_files_error(self.path, f"shard {shard}")
                chain.create_folder(run.run, run.generation)
                commits = chain.seal_chain(summary.task, run.run, run.generation)
                run.add_shard(shard, commits)
                columns += [commit.columns for commit in commits if commit.parts]
                if not columns:  # without any part, the announced columns describe the empty table
                    announced += [chain.read_announced_columns(), *(commit.columns for commit in commits)]

            if run.complete:
                _add_empty_shards(run, chains.values())

        # If the run was discarded during an earlier attempt, that attempt has created its chains again, but empty.
        has_commits = any(end.position is not None for end in run.shards.values())
        if run.complete and summary.records and not has_commits:
            raise build_lost_files_error(self.path, "the commit records")
        self._require_hidden_parts(run)
        return columns or announced

    def _require_hidden_parts(self, run: PublishedRun) -> None:
        store = self.folder.store
        hidden = [part for part in run.parts if part.temp]
        present = set(store.list_paths(TEMP_FOLDER, files=True) if hidden else ())
        for part in hidden:
            if not (part.temp in present or store.has_file(part.temp) or store.has_file(part.file)):
                raise build_lost_files_error(self.path, part.file)

    def _merge_parts(self, log: PublishLog, run: PublishedRun) -> None:
        """Merge the small parts of a run. If it is visible, also add or remove the empty file, and compact."""
        folder = self.folder
        merger = PartMerger(folder.store, log, folder.join_parts, self.suffix)
        merger.merge_run(run)
        visible = log.list_visible_runs()
        if not any(other is run for other in visible):
            return

        if not run.parts:
            if _needs_empty_file(log, run, visible):
                merger.add_empty_file(run, self.empty_partition)
            return

        for other in visible:  # a file without records only stands in for the first real one
            log.discard_parts(part for part in other.parts if not part.records)
            other.parts = [part for part in other.parts if part.records]

        if self.compact or folder.single_file:  # nobody sees the parts of a single file
            # At the first compaction of a generation, small files may also belong to the older runs in pages.
            if log.compacted is None or log.compacted[0] != run.generation:
                log.load_pages(folder.store, lambda archive: archive.generation == run.generation)
            merger.compact_files(SMALL_PART_BYTES if folder.single_file else SMALL_FILE_BYTES)

    def _discard_superseded_leftovers(self, log: PublishLog) -> None:
        """Remove the superseded runs that were never published, and those that only the manifest still knows."""
        store = self.folder.store
        result = log.select_result()
        for folder in list_run_folders(store):
            if (opened := read_opened_run(store, folder)) and result.is_superseded(opened.generation, opened.run):
                log.obsolete_folders.append(folder)

        manifest = store.read_file(MANIFEST_FILE) or b""
        with contextlib.suppress(FileNotFoundError, ValueError, LookupError, TypeError):  # it may be damaged
            generation = json.loads(manifest)["generation"]
            if log.archive is not None:  # the log has pages, so it still knows the older runs itself
                return
            for parts in walk_manifest(store.open_file, manifest):
                superseded = [
                    part for part in parts if result.is_superseded(generation, part.get("run") or self.summary.run)
                ]
                log.obsolete_files += [part.get("file") or part["manifest"] for part in superseded]

    def _discard_chains(self, log: PublishLog) -> None:
        """Remove the chains that the log has taken over."""
        store = self.folder.store
        result = log.select_result()
        existing = set(list_run_folders(store)) - set(log.obsolete_folders)
        for run in log.runs:
            if (folder := get_run_folder(run.run)) not in existing:
                continue
            if result.is_superseded(run.generation, run.run) or run.complete:
                log.obsolete_folders.append(folder)
            elif run.run == self.summary.run:
                log.obsolete_folders += [CommitChain.for_shard(store, run.run, shard).folder for shard in run.shards]

    def _forget_empty_runs(self, log: PublishLog) -> None:
        """Take the empty runs before the newest complete one out of the log."""
        newest = max((run.rank for run in log.runs if run.complete), default=None)
        if newest is None:
            return

        empty = [run for run in log.runs if run.is_empty and run.rank < newest]
        for run in empty:
            # `forgotten` only moves forward. It does not cover the runs of guest tasks, which have `ALIAS_MARK`.
            if not (ALIAS_MARK in run.run or log.may_have_forgotten(run.generation, run.run)):
                log.forgotten = (run.generation, run.run)
        names = {run.run for run in empty}
        log.runs = [run for run in log.runs if run.run not in names]

    def _advance_check(self, log: PublishLog) -> None:
        """Choose the page whose files the next run looks for: one after the other, from new to old."""
        page = log.next_check or (log.archive.page if log.archive else "")
        log.next_check = ""
        if not page:
            return
        with contextlib.suppress(PageLost):
            earlier = log.read_page(self.folder.store, page).archive
            if earlier and earlier.files:
                log.next_check = earlier.page


def _add_empty_shards(run: PublishedRun, chains: Iterable[CommitChain]) -> None:
    """Keep the positions of the other shards that have committed no records. The plan of the run must stay the same."""
    for chain in chains:
        commits = chain.read()
        if commits and not any(commit.records or commit.sealed for commit in commits):
            run.shards[commits[0].shard] = ShardEnd.from_commits(commits)


def _needs_empty_file(log: PublishLog, run: PublishedRun, visible: list[PublishedRun]) -> bool:
    """Check whether a run without parts leaves an empty table, whose columns only a file without records can show."""
    if not (run.complete and run.columns):
        return False
    has_paged_runs = not run.replaces and log.archive is not None and log.archive.generation == run.generation
    return not has_paged_runs and not any(other.parts or other.records for other in visible)

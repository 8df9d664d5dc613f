"""Erases records from the files of a folder. The positions stay, so no run collects the records again.

A published file is rewritten under a hidden name, and the next version of the log replaces it.

An erasure is the only change that a commit record ever gets. The record changes first, then its part. After a crash in
between, the part still holds the records, so repeating the erasure finishes the work.
"""

import secrets
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from collect_node._plugin.bookmarks import occurs_in_bookmarks
from collect_node.plugin import Erasure, Retryable
from plugins.files.stores.store import FileStore, rename_file
from plugins.files.writing.commits import TEMP_FOLDER, CommitChain, CommitRecord, PartFile, list_run_folders
from plugins.files.writing.folder import OutputFolder
from plugins.files.writing.log import PublishLog, read_log
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.receipts import FolderReceipts

FILES_PER_VERSION = 100
"""Rewritten files that wait for one version of the log. More need more disk space, fewer need more versions."""
_ERASURE_PREFIX = ".erasure."

EraseFilter = Callable[[str, PartWriter | None], int]
"""Counts the records of a file that are to be erased. If it gets a part, it writes all other records there."""


def erase_from_folder(folder: OutputFolder, erase_filter: EraseFilter, *, plan: bool) -> int:
    """Erase the matching records, and return their number. `plan`: only count them."""
    store = folder.store
    log = _read_whole_log(store)
    count = sum(_erase_from_chain(store, chain, erase_filter, plan=plan) for chain in _list_open_chains(store, log))
    if plan:
        names = (log.locate_part(store, part) for run in log.runs for part in run.parts)
        return count + sum(erase_filter(name, None) for name in names if name)

    # A new version makes a node start again that has merged the parts of these chains, but not yet published them.
    folder.update_log(lambda _: count > 0)
    store.remove_files([name for name in store.list_paths(TEMP_FOLDER, files=True) if f"/{_ERASURE_PREFIX}" in name])
    eraser = _PublishedEraser(store, erase_filter)
    while eraser.rewrite_next_files():
        folder.update_log(eraser.replace_parts)
    if read_log(store).obsolete_files:  # the name of a partition is a value too
        folder.update_log(lambda _: True)
    return count + sum(eraser.erased.values())


def has_remains(store: FileStore, erasure: Erasure) -> bool:
    """Check whether the log, a receipt or a commit record has one of the values as a position or a cursor."""
    log = _read_whole_log(store)
    if any(occurs_in_bookmarks(erasure, writer.bookmarks) for writer in (log.get_history(), *log.guests.values())):
        return True

    # `high` is the highest value of the cursor field up to a checkpoint.
    checkpoints = [(end.position, end.high) for run in log.runs for end in run.shards.values()]
    checkpoints += [(position, None) for run in log.runs for part in run.parts for position in (part.from_, part.to)]
    checkpoints += [(commit.to, commit.high) for chain in _list_all_chains(store) for commit in chain.read()]
    for receipt in FolderReceipts(store, log).list_receipts():
        checkpoints += [(end.position, end.high) for end in receipt.shards.values()]
    return any(erasure.occurs_in_checkpoint(position, high) for position, high in checkpoints)


class _PublishedEraser:
    """Rewrites files outside `update_log`, so that a task that publishes often cannot starve the erasure."""

    def __init__(self, store: FileStore, erase_filter: EraseFilter) -> None:
        self._store = store
        self._filter = erase_filter
        self._clean: set[tuple[str, str]] = set()
        self._rewritten: dict[tuple[str, str], PartFile] = {}
        self.erased: dict[tuple[str, str], int] = {}

    def rewrite_next_files(self) -> bool:
        """Search the files that are new to it, and rewrite some with matching records. False: none were new."""
        store = self._store
        log = _read_whole_log(self._store)
        store.remove_files([part.temp for part in self._rewritten.values()])
        self._rewritten = {}

        parts = [part for run in log.runs for part in run.parts if (part.file, part.sha256) not in self._clean]
        for part in parts:
            name = log.locate_part(store, part)  # "" if the user has removed the file
            if name and self._filter(name, None):
                self._rewritten[part.file, part.sha256] = _write_remainder(store, name, part.file, self._filter)
                if len(self._rewritten) >= FILES_PER_VERSION:
                    break
            else:
                self._clean.add((part.file, part.sha256))
        return bool(parts)

    def replace_parts(self, log: PublishLog) -> bool:
        """Put the rewritten files into the log. Returns whether it has changed."""
        # Older runs are kept in pages outside the log. A rewritten file may belong to any of them.
        log.load_pages(self._store, lambda archive: self._rewritten and archive.files)
        changed = False
        for run in log.runs:
            for index, part in enumerate(run.parts):
                key = (part.file, part.sha256)
                temp = log.make_temp_name()
                new = self._rewritten.get(key)
                # The rewritten file may be gone, because another erasure removes such files when it starts.
                if new is None or not rename_file(self._store, new.temp, temp):
                    continue

                run.parts[index] = replace(part, records=new.records, bytes=new.bytes, sha256=new.sha256, temp=temp)
                run.erased += part.records - new.records
                self.erased[key] = part.records - new.records
                changed = True
                log.obsolete_files.append(part.temp)
                if not new.records:
                    log.obsolete_files.append(part.file)

            if changed:  # emptied files go; one without a shard only carries the columns of an empty table
                run.parts = [part for part in run.parts if part.records or not part.shard]
        return changed


def _read_whole_log(store: FileStore) -> PublishLog:
    log = read_log(store)
    log.load_pages(store)
    return log


def _list_all_chains(store: FileStore) -> Iterator[CommitChain]:
    return (CommitChain(store, chain) for folder in list_run_folders(store) for chain in store.list_paths(folder))


def _list_open_chains(store: FileStore, log: PublishLog) -> list[CommitChain]:
    published = {CommitChain.for_shard(store, run.run, shard).folder for run in log.runs for shard in run.shards}
    return [chain for chain in _list_all_chains(store) if chain.folder not in published]


def _erase_from_chain(store: FileStore, chain: CommitChain, erase_filter: EraseFilter, *, plan: bool) -> int:
    """Erase the matching records from the parts of an unpublished chain. Returns their number. `plan`: only count."""
    total = 0
    for first in chain.read():
        commit = first
        for part in first.parts:
            matched = erase_filter(part.temp, None) if store.has_file(part.temp) else 0
            total += matched
            if matched and not plan:
                new = _write_remainder(store, part.temp, part.file, erase_filter)
                commit = _replace_part(commit, part, new)
                chain.replace_commit(commit)
                if not store.move_file(new.temp, part.temp):
                    raise Retryable("a run was published meanwhile; repeat the erasure", code="conflict")
        if not plan and not all(part.records for part in commit.parts):  # publishing removes the empty files
            chain.replace_commit(replace(commit, parts=[part for part in commit.parts if part.records]))
    return total


def _replace_part(commit: CommitRecord, old: PartFile, new: PartFile) -> CommitRecord:
    return replace(
        commit,
        parts=[replace(new, temp=old.temp, schema=old.schema) if part is old else part for part in commit.parts],
        erased=commit.erased + old.records - new.records,
    )


def _write_remainder(store: FileStore, name: str, visible: str, erase_filter: EraseFilter) -> PartFile:
    """Write the records of a file that are not erased."""
    remainder = PartWriter(store, visible)
    remainder.temp = f"{TEMP_FOLDER}/{_ERASURE_PREFIX}{secrets.token_hex(8)}.tmp"
    try:
        remainder.write(b"")  # creates the file, even if nothing is left
        erase_filter(name, remainder)
        return remainder.finish()
    except BaseException:
        remainder.discard()
        raise

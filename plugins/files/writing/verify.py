"""Reports what a folder still has of a task's runs; see `collect_node.plugin.Sink`.

Every run looks for the files of the latest runs, for the oldest file, and for the files of one page. The pages take
turns, so that the cost does not grow with the number of runs. `collect cluster verify` checks all files.
"""

import contextlib
import hashlib
import io
from collections.abc import Iterator, Sequence
from typing import Any, cast

import msgspec

from collect_node._plugin.context import Roots
from collect_node._plugin.data import FolderReport
from collect_node._plugin.faults import UNLISTED_FILE
from collect_node._plugin.tree import OutsideRoot
from collect_node.plugin import CollectError, Permanent, Position, SinkContext
from collect_node.plurals import format_count
from plugins.files.stores.store import FileStore, FolderStore
from plugins.files.writing.commits import (
    COMMITS_FOLDER,
    TEMP_FOLDER,
    CommitChain,
    get_end_position,
    get_run_folder,
    read_folder_owner,
)
from plugins.files.writing.guests import find_published_run, read_guest_identity
from plugins.files.writing.log import ALIAS_MARK, PageLost, PublishedPart, PublishLog, is_current_version, read_log
from plugins.files.writing.manifest import MANIFEST_FILE, encode_manifest
from plugins.files.writing.receipts import FolderReceipts

MANY_FILES = 200
"""From this number on, listing a bucket is cheaper than asking for each file."""

_Problem = tuple[str, str, str]
"""The kind of finding, the file, and what is wrong."""


def describe_missing_files(store: FileStore) -> str:
    """Describe the published files that are gone; "" if none were found."""
    while True:
        log = read_log(store)
        missing = _list_missing_files(store, log)
        if not missing:
            return ""
        if is_current_version(store, log.sequence):  # otherwise another node may have replaced them
            more = f" and {format_count(len(missing) - 1, 'more file')}" if len(missing) > 1 else ""
            return f"the folder lacks {missing[0]}{more}"


def _list_missing_files(store: FileStore, log: PublishLog) -> list[str]:
    runs = log.list_visible_runs()
    missing = []
    archive = log.archive
    if archive is not None and archive.files:  # it has files of older runs, which are listed in pages
        oldest = archive.oldest_file
        # A file in `renames` may still have its hidden name.
        if oldest and oldest not in log.renames and not store.has_file(oldest):
            missing.append(oldest)
        try:
            runs += log.read_page(store, log.next_check or archive.page).runs
        except PageLost:
            missing.append(log.next_check or archive.page)

    missing += [part.file for part in _find_lost_parts(store, log, [part for run in runs for part in run.parts])]
    return list(dict.fromkeys(missing))


def _find_lost_parts(store: FileStore, log: PublishLog, parts: list[PublishedPart]) -> list[PublishedPart]:
    if len(parts) < MANY_FILES:
        return [part for part in parts if part.records and not log.locate_part(store, part)]
    with store.cache_folder(""):
        suspects = [part for part in parts if part.records and not store.has_file(part.file)]
    return [part for part in suspects if not log.locate_part(store, part)]


def accept_missing_files(store: FileStore, log: PublishLog) -> bool:
    """Take the files that are gone out of the log. Returns whether there were any."""
    changed = False
    try:
        log.load_pages(store, lambda archive: archive.files)
    except PageLost:
        log.archive = None
        log.next_check = ""
        changed = True
    lost = {part.file for part in _find_lost_parts(store, log, log.list_visible_parts())}
    for run in log.list_visible_runs():
        run.erased += sum(part.records for part in run.parts if part.file in lost)
        run.parts = [part for part in run.parts if part.file not in lost]
    return changed or bool(lost)


def verify_shards(
    store: FileStore, context: SinkContext, guest: SinkContext | None, shards: Sequence[str], *, discard: bool
) -> dict[str, Position]:
    """Return the positions of the shards whose parts all exist.

    `guest`: the run whose alias `context` is. `discard`: remove the other shards.
    """
    run = context.run
    with store.cache_folder(get_run_folder(run)):
        chains = {shard: CommitChain.for_shard(store, run, shard) for shard in shards}
        store.prefetch_folders(chain.folder for chain in chains.values())
        commits = {shard: chain.read() for shard, chain in chains.items()}
    parts = {shard: [part for commit in commits[shard] for part in commit.parts] for shard in shards}
    with store.cache_folder(TEMP_FOLDER):
        lost = {shard for shard in shards if not all(store.has_file(part.temp) for part in parts[shard])}

    # read the log last: a publish changes it before it takes the chains and their parts away
    published = find_published_run(store, read_log(store), context, guest)
    ends = published.shards if published else {}
    if discard:
        for shard in lost - ends.keys():
            store.remove_folder(chains[shard].folder)
            store.remove_files([part.temp for part in parts[shard]])

    positions = {}
    for shard in shards:
        if shard in ends:
            positions[shard] = ends[shard].position
        elif shard not in lost:
            positions[shard] = get_end_position(commits[shard])
    return positions


def verify_folder(roots: Roots, folder: str, task: str, *, deep: bool, repair: bool) -> FolderReport:
    """Check the manifest and the files against the publish log; see `WritesFiles.verify`."""
    store = FolderStore(roots, folder)
    if _is_guest(store, task):
        raise Permanent("the folder is shared, and is checked with the task that has created it", code="folder-taken")

    repaired = False
    log, problems = _check_manifest(store, task)
    if problems and repair:
        written = _repair_manifest(store, task)
        log, left = _check_manifest(store, task)
        problems = left or problems
        repaired = written and not left

    runs = log.list_visible_runs() if log else []
    parts = [part for run in runs for part in run.parts]
    problems += [problem for part in parts if (problem := _check_part(store, part, deep=deep)) is not None]
    unlisted = set(_list_visible_files(store, "")) - {part.file for part in parts} if parts else set()
    unlisted.difference_update(log.schema_files if log else ())
    # A run with `ALIAS_MARK` belongs to another task that appends to this folder.
    records = {run.run: run.records for run in runs if ALIAS_MARK not in run.run}
    problems += [("part", name, UNLISTED_FILE) for name in sorted(unlisted)]
    size = sum(part.bytes for part in parts)
    report = FolderReport(
        folder=folder, runs=records, parts=len(parts), bytes=size, problems=problems, repaired=repaired
    )

    with contextlib.suppress(CollectError, OSError):  # the check of the manifest has reported any damage
        owner = read_folder_owner(store)
        if owner.identity and owner.task != task:
            report["other_owner"] = (owner.task, owner.identity)
    return report


def _is_guest(store: FileStore, task: str) -> bool:
    """Check whether the task only appends to the folder of another task."""
    try:
        log = read_log(store)
    except (CollectError, OSError):  # the check of the manifest reports the damage
        log = PublishLog(version=1)
    return bool(read_guest_identity(store, task, FolderReceipts(store, log)))


def _check_manifest(store: FileStore, task: str) -> tuple[PublishLog | None, list[_Problem]]:
    """Return the whole log, if it can be read, and its differences from the manifest."""
    try:
        if (content := store.read_file(MANIFEST_FILE)) is None:
            return None, [("manifest", MANIFEST_FILE, "is missing")]
        manifest = msgspec.json.decode(content, type=dict[str, Any])
    except OutsideRoot:  # nobody can tell what is there
        raise
    except (OSError, msgspec.DecodeError) as error:
        return None, [("manifest", MANIFEST_FILE, f"cannot be read: {error}")]
    if manifest.get("task") != task:
        return None, [("manifest", MANIFEST_FILE, f"belongs to task {manifest.get('task')}")]
    try:
        log = read_log(store)
        expected = _rebuild_manifest(store, task, log)
        log.load_pages(store)
    except CollectError as error:
        return None, [("manifest", COMMITS_FOLDER, str(error))]
    if manifest != msgspec.json.decode(expected):
        return log, [("manifest", MANIFEST_FILE, "is not what the commit records say")]
    return log, []


def _rebuild_manifest(store: FileStore, task: str, log: PublishLog) -> bytes:
    """Compute the manifest, which is a pure function of the log. Raises Permanent."""
    if read_folder_owner(store).task != task or not log.runs:
        raise Permanent("the commit records of this task are missing", code="sink-damaged")
    return encode_manifest(store, task, log, b"")


def _repair_manifest(store: FileStore, task: str) -> bool:
    """Write the manifest from the log, unless that is missing or damaged."""
    before = b""
    try:  # a run may be published meanwhile
        while (content := _rebuild_manifest(store, task, read_log(store))) != before:
            store.replace_file(MANIFEST_FILE, content)
            before = content
    except (CollectError, OSError):
        return False
    return True


def _check_part(store: FileStore, part: PublishedPart, *, deep: bool) -> _Problem | None:
    name = part.file
    try:
        if (size := store.get_size(name)) is None:
            return ("part", name, f"is missing, with {format_count(part.records, 'row')}")
        if size != part.bytes:
            return ("part", name, f"has {size} bytes; the manifest says {part.bytes}")
        if deep:
            with store.open_file(name) as file:
                if hashlib.file_digest(cast("io.RawIOBase", file), "sha256").hexdigest() != part.sha256:
                    return ("part", name, "its content is not what was written: the sha256 differs")
    except OSError as error:
        return ("part", name, f"cannot be read: {error.strerror}")
    return None


def _list_visible_files(store: FileStore, folder: str) -> Iterator[str]:
    """Yield the files in a folder and in its partitions that a reader would treat as results."""
    yield from (f"{folder}{name}" for name in store.list_files(folder) if name[0] not in "._")
    for inner in store.list_folders(folder):
        if inner[0] not in "._":
            yield from _list_visible_files(store, f"{folder}{inner}/")

"""Reports what a folder still has of a task's runs; see `collect_node.plugin.Sink`.

The manifest lists all published runs and parts, so one read and a listing of the folder are enough for any number of
runs. The commit records are the source of truth, and are read only where the manifest seems to be wrong.
"""

import contextlib
import hashlib
import io
from collections.abc import Iterator, Sequence
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Permanent, Position
from collect_node.plugin.context import Roots
from collect_node.plugin.data import FolderReport
from collect_node.plugin.tree import OutsideRoot
from plugins.files.stores.store import FileStore, FolderStore
from plugins.files.writing.commits import (
    COMMITS_FOLDER,
    MANIFEST_FILE,
    CommitChain,
    CommitRecord,
    PartFile,
    encode_manifest,
    get_end_position,
    list_markers,
    read_folder_owner,
    read_marker,
    to_file_name,
)
from plugins.runs import PublishedResult, select_published_runs

_Problem = tuple[str, str, str]
"""The kind of finding, the file, and what is wrong."""


class ListedPart(msgspec.Struct):
    file: str
    run: str
    shard: str


class Manifest(msgspec.Struct):
    """The fields of a manifest that are needed here."""

    generation: int = 0
    runs: list[str] = []
    parts: list[ListedPart] = []


def _decode_manifest(manifest: bytes | None) -> Manifest:
    """Decode a manifest. One that is missing or damaged lists nothing; the next publish writes it again."""
    try:
        return msgspec.json.decode(manifest or b"{}", type=Manifest)
    except msgspec.DecodeError:
        return Manifest()


def find_last_run(store: FileStore) -> tuple[int, str]:
    """Return the generation and id of the newest published run; (0, "") if there is none."""
    listed = _decode_manifest(store.read_file(MANIFEST_FILE))
    folders = set(store.list_folders(COMMITS_FOLDER))
    runs = [(listed.generation, run) for run in listed.runs if to_file_name(run) in folders]
    newest = max(runs, default=(0, ""))
    # A publish writes its marker first, and may have been interrupted before the manifest.
    later = [read_marker(store, folder) for folder in folders if not runs or folder > to_file_name(newest[1])]
    return max([newest, *((marker.generation, marker.run) for marker in later if marker)])


def verify_published(store: FileStore, *, accept: bool) -> str:
    """Describe the published parts that are gone. `accept`: remove them from their commit records instead."""
    missing: list[str] = []
    manifest = _decode_manifest(store.read_file(MANIFEST_FILE))
    with _cache_listing(store):
        for (run, shard), listed in sorted(_find_suspect_chains(store, manifest).items()):
            chain = CommitChain.for_shard(store, run, shard)
            commits = chain.read()
            if listed and not (commits and commits[-1].sealed):
                missing.append(f"{chain.folder}, the commit records of {listed}")
            for commit in commits:
                lost = _find_lost_parts(store, commit)
                missing += [part.file for part in lost]
                if lost and accept:
                    kept = [part for part in commit.parts if part not in lost]
                    erased = commit.erased + sum(part.records for part in lost)
                    chain.replace_commit(replace(commit, parts=kept, erased=erased))
    if accept or not missing:
        return ""
    return f"the folder lacks {missing[0]}" + (f" and {len(missing) - 1:,} more files" if missing[1:] else "")


def _find_suspect_chains(store: FileStore, listed: Manifest) -> dict[tuple[str, str], str]:
    """Return the chains that may have lost something, as (run, shard) -> one of its parts in the manifest."""
    if not listed.runs:
        run_markers = list_markers(store)
        published = set(select_published_runs(run_markers).runs)
        return {(mark.run, shard): "" for mark in run_markers if mark.run in published for shard in mark.shards}
    return {
        (part.run, part.shard): part.file
        for part in listed.parts
        if not (store.has_file(part.file) and CommitChain.for_shard(store, part.run, part.shard).has_records())
    }


def list_superseded_parts(manifest: bytes | None, result: PublishedResult) -> list[str]:
    """List the parts of an earlier manifest that `result` supersedes, even if their commit records are lost."""
    listed = _decode_manifest(manifest)
    superseded = {run for run in listed.runs if result.is_superseded(listed.generation, run)}
    return [part.file for part in listed.parts if part.run in superseded]


def verify_shards(store: FileStore, run: str, shards: Sequence[str], *, discard: bool) -> dict[str, Position]:
    """Return the positions of the shards whose parts all exist. `discard`: remove the other shards."""
    positions = {}
    with _cache_listing(store):
        marker = read_marker(store, to_file_name(run))
        published = set(marker.shards if marker else ())
        chains = {shard: CommitChain.for_shard(store, run, shard) for shard in shards}
        store.prefetch_folders(chain.folder for chain in chains.values())
        for shard, chain in chains.items():
            commits = chain.read()
            if shard in published or not any(_find_lost_parts(store, commit) for commit in commits):
                positions[shard] = get_end_position(commits)
            elif discard:
                store.remove_folder(chain.folder)
                store.remove_files([part.temp for commit in commits for part in commit.parts])
    return positions


def _find_lost_parts(store: FileStore, commit: CommitRecord) -> list[PartFile]:
    """List the parts that are gone. A publish may rename one between two checks, so try the hidden name first."""
    return [
        part for part in commit.parts if part.records and not (store.has_file(part.temp) or store.has_file(part.file))
    ]


@contextlib.contextmanager
def _cache_listing(store: FileStore) -> Iterator[None]:
    """List a bucket once for the block. A shard that is opened afterwards must not see that old listing."""
    store.refresh_listing()
    try:
        yield
    finally:
        store.close()


def verify_folder(roots: Roots, folder: str, task: str, *, deep: bool, repair: bool) -> FolderReport:
    """Check the files against the manifest, and the manifest against the commit records; see `Sink.verify`."""
    store, repaired = FolderStore(roots, folder), False
    manifest, problems = _check_manifest(store, task)
    if problems and repair:
        written = _repair_manifest(store, task)
        manifest, left = _check_manifest(store, task)
        problems, repaired = left or problems, written and not left
    parts = manifest.get("parts", [])
    problems += [problem for part in parts if (problem := _check_part(store, part, deep=deep)) is not None]
    unlisted = set(_list_visible_files(store, "")) - {part["file"] for part in parts} if parts else ()
    problems += [("part", name, "is in the folder and not in the manifest") for name in sorted(unlisted)]
    runs: dict[str, int] = dict.fromkeys(manifest.get("runs", []), 0) | manifest.get("erased", {})
    for part in parts:
        runs[part["run"]] = runs.get(part["run"], 0) + part["records"]
    size = sum(part["bytes"] for part in parts)
    return FolderReport(folder=folder, runs=runs, parts=len(parts), bytes=size, problems=problems, repaired=repaired)


def _check_manifest(store: FileStore, task: str) -> tuple[dict[str, Any], list[_Problem]]:
    """Return the manifest, empty if it cannot be read, and its differences from the commit records."""
    try:
        if (content := store.read_file(MANIFEST_FILE)) is None:
            return {}, [("manifest", MANIFEST_FILE, "is missing")]
        manifest = msgspec.json.decode(content, type=dict[str, Any])
    except OutsideRoot:  # nobody can tell what is there
        raise
    except (OSError, msgspec.DecodeError) as error:
        return {}, [("manifest", MANIFEST_FILE, f"cannot be read: {error}")]
    if manifest.get("task") != task:
        return {}, [("manifest", MANIFEST_FILE, f"belongs to task {manifest.get('task')}")]
    try:
        if content != _rebuild_manifest(store, task):
            return manifest, [("manifest", MANIFEST_FILE, "is not what the commit records say")]
    except Permanent as error:
        return manifest, [("manifest", COMMITS_FOLDER, str(error))]
    return manifest, []


def _rebuild_manifest(store: FileStore, task: str) -> bytes:
    """Compute the manifest, which is a pure function of the commit records and markers. Raises Permanent."""
    markers = list_markers(store)
    result = select_published_runs(markers)
    listed = {mark.run: mark.shards for mark in markers if mark.run in result.runs}
    chains = []
    for run in result.runs:
        for shard in listed[run]:
            chain = CommitChain.for_shard(store, run, shard).read()
            if not chain or not chain[-1].sealed or chain[0].task != task:
                raise Permanent(f"commit records of run {run}, shard {shard} are missing", code="sink-damaged")
            chains.append(chain)
    return encode_manifest(task, result, chains)


def _repair_manifest(store: FileStore, task: str) -> bool:
    """Write the manifest from the commit records, unless there are none."""
    try:
        if read_folder_owner(store).task != task or not list_markers(store):
            return False
        before, content = b"", _rebuild_manifest(store, task)
        while before != content:  # a run may be published meanwhile
            store.replace_file(MANIFEST_FILE, content)
            before, content = content, _rebuild_manifest(store, task)
    except (Permanent, OSError):
        return False
    return True


def _check_part(store: FileStore, part: dict[str, Any], *, deep: bool) -> _Problem | None:
    name = part["file"]
    try:
        if (size := store.get_size(name)) is None:
            return ("part", name, f"is missing, with {part['records']} records")
        if size != part["bytes"]:
            return ("part", name, f"has {size} bytes; the manifest says {part['bytes']}")
        if deep:
            with store.open_file(name) as file:
                if hashlib.file_digest(cast("io.RawIOBase", file), "sha256").hexdigest() != part["sha256"]:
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

"""Reports what a folder still has of a task's runs; see `collect_node.plugin.Sink`.

The manifest lists all published runs and parts, so one read and a listing of the folder are enough for any number of
runs. The commit records are the source of truth, and are read only where the manifest seems to be wrong.
"""

import contextlib
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Position
from plugins.files.stores.store import Store
from plugins.files.writing.commits import (
    COMMITS,
    Chain,
    Commit,
    PartFile,
    end_of,
    markers,
    read_marker,
    safe,
)
from plugins.runs import PublishedResult, select_result


class ListedPart(msgspec.Struct):
    file: str
    run: str
    shard: str


class Manifest(msgspec.Struct):
    """The fields of a manifest that are needed here."""

    generation: int = 0
    runs: list[str] = []
    parts: list[ListedPart] = []


def _decode(manifest: bytes | None) -> Manifest:
    """A manifest that is missing or damaged lists nothing. The next publish writes it again."""
    try:
        return msgspec.json.decode(manifest or b"{}", type=Manifest)
    except msgspec.DecodeError:
        return Manifest()


def find_last_run(store: Store, manifest: bytes | None) -> tuple[int, str]:
    """Return the generation and id of the newest published run; (0, "") if there is none."""
    listed = _decode(manifest)
    folders = set(store.folders(COMMITS))
    runs = [(listed.generation, run) for run in listed.runs if safe(run) in folders]
    newest = max(runs, default=(0, ""))
    # A publish writes its marker first, and may have been interrupted before the manifest.
    later = [read_marker(store, folder) for folder in folders if not runs or folder > safe(newest[1])]
    return max([newest, *((marker.generation, marker.run) for marker in later if marker)])


def verify_published(store: Store, manifest: bytes | None, *, accept: bool) -> str:
    """Describe the published parts that are gone. `accept`: remove them from their commit records instead."""
    missing: list[str] = []
    with _listing(store):
        for (run, shard), listed in sorted(_find_suspects(store, _decode(manifest)).items()):
            chain = Chain.of(store, run, shard)
            commits = chain.read()
            if listed and not (commits and commits[-1].sealed):
                missing.append(f"{chain.folder}, the commit records of {listed}")
            for commit in commits:
                lost = _find_lost_parts(store, commit)
                missing += [part.file for part in lost]
                if lost and accept:
                    kept = [part for part in commit.parts if part not in lost]
                    erased = commit.erased + sum(part.records for part in lost)
                    chain.change(replace(commit, parts=kept, erased=erased))
    if accept or not missing:
        return ""
    return f"the folder lacks {missing[0]}" + (f" and {len(missing) - 1:,} more files" if missing[1:] else "")


def _find_suspects(store: Store, listed: Manifest) -> dict[tuple[str, str], str]:
    """Return the chains that may have lost something, as (run, shard) -> one of its parts in the manifest."""
    if not listed.runs:
        done = markers(store)
        published = set(select_result(done).runs)
        return {(mark.run, shard): "" for mark in done if mark.run in published for shard in mark.shards}
    return {
        (part.run, part.shard): part.file
        for part in listed.parts
        if not (store.has(part.file) and Chain.of(store, part.run, part.shard).exists())
    }


def list_superseded_parts(manifest: bytes | None, result: PublishedResult) -> list[str]:
    """List the parts of an earlier manifest that `result` supersedes, even if their commit records are lost."""
    listed = _decode(manifest)
    superseded = {run for run in listed.runs if result.supersedes(listed.generation, run)}
    return [part.file for part in listed.parts if part.run in superseded]


def verify_shards(store: Store, run: str, shards: Sequence[str], *, discard: bool) -> dict[str, Position]:
    """Return the positions of the shards whose parts all exist. `discard`: remove the other shards."""
    positions = {}
    with _listing(store):
        marker = read_marker(store, safe(run))
        published = set(marker.shards if marker else ())
        chains = {shard: Chain.of(store, run, shard) for shard in shards}
        store.load(chain.folder for chain in chains.values())
        for shard, chain in chains.items():
            commits = chain.read()
            if shard in published or not any(_find_lost_parts(store, commit) for commit in commits):
                positions[shard] = end_of(commits)
            elif discard:
                store.remove_folder(chain.folder)
                store.remove([part.temp for commit in commits for part in commit.parts])
    return positions


def _find_lost_parts(store: Store, commit: Commit) -> list[PartFile]:
    """A publish may rename a part between two checks, so look for the hidden name first."""
    return [
        part for part in commit.parts if part.records and not (store.has(part.temp) or store.has(part.file))
    ]


@contextlib.contextmanager
def _listing(store: Store) -> Iterator[None]:
    """List a bucket once for the block. A shard that is opened afterwards must not see that old listing."""
    store.look()
    try:
        yield
    finally:
        store.close()

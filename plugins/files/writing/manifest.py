"""Decides which runs are the published result, and writes the manifest. Pure: commit chains and markers in, result
out.

Runs are ordered by generation, then by run id, which is an instant. The result consists of the runs of the newest
complete generation, starting with its last complete run that replaces earlier runs. Older runs are *superseded*: their
parts and commit records may be deleted. An incomplete run that replaces earlier ones is published only while no run is
complete.
"""

from collections import Counter
from typing import Any

import msgspec

from collect_node.plugin import ordering
from plugins.files.writing.commits import Commit, Marker

Order = tuple[int, Any, str]


class Verdict(msgspec.Struct, frozen=True):
    """The result. `published`: run ids in order. `floor`: runs below it in the order are superseded."""

    published: list[str]
    generation: int
    complete: bool
    floor: Order | None

    def supersedes(self, generation: int, run: str) -> bool:
        return self.floor is not None and order_of(generation, run) < self.floor


def order_of(generation: int, run: str) -> Order:
    return (generation, ordering.to_sort_key(run), run)


def judge(markers: list[Marker]) -> Verdict:
    """Decide which of the finished runs are the result."""
    runs = sorted(markers, key=lambda marker: order_of(marker.generation, marker.run))
    done = [marker.generation for marker in runs if marker.complete]
    if done:
        runs = [marker for marker in runs if marker.generation == done[-1]]
    last = max((index for index, run in enumerate(runs) if run.replaces and run.complete), default=None)
    if last is not None:
        runs = [runs[last], *(run for run in runs[last + 1 :] if not run.replaces)]
    elif done:
        runs = [run for run in runs if not run.replaces]
    else:
        newest = max((index for index, run in enumerate(runs) if run.replaces), default=0)
        runs = runs[newest:]
    if not runs:
        return Verdict([], 0, False, None)
    floor = None
    if last is not None:
        floor = order_of(runs[0].generation, runs[0].run)
    elif done:
        floor = (done[-1], (-1,), "")
    generation = runs[-1].generation
    return Verdict([run.run for run in runs], generation, all(run.complete for run in runs), floor)


def manifest(task: str, verdict: Verdict, chains: list[list[Commit]]) -> bytes:
    """The content of `_manifest.json`."""
    rank = {run: index for index, run in enumerate(verdict.published)}
    listed = sorted(
        (commits for commits in chains if commits and commits[0].run in rank),
        key=lambda commits: (rank[commits[0].run], commits[0].shard),
    )
    parts = [
        {
            "file": part.file,
            "run": commit.run,
            "shard": commit.shard,
            "from": commit.from_,
            "to": commit.to,
            "records": part.records,
            "bytes": part.bytes,
            "sha256": part.sha256,
        }
        for commits in listed
        for commit in commits
        for part in commit.parts
    ]
    content = {
        "version": 1,
        "task": task,
        "generation": verdict.generation,
        "runs": verdict.published,
        "records": sum(part["records"] for part in parts),
        "complete": verdict.complete,
        "parts": parts,
    }
    erased = Counter[str]()
    for commits in listed:
        erased[commits[0].run] += sum(commit.erased for commit in commits)
    if erased.total():
        content["erased"] = dict(+erased)
    return msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n"

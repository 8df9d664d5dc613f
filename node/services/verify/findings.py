"""Decides whether replicas agree, and describes each finding and its remedy. Pure."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NotRequired, TypedDict

from collect_node.plugin.data import FolderReport
from collect_node.schema.tasks import Finding
from gossip.identity import NodeId
from sharding.slots import LOCAL, shown
from state.replay import Behind
from state.storage.archive import REMEDY

AGAIN = {
    "range": "submit it again with --force: the range is collected again",
    "full": "submit it again: a new run replaces the result",
    "incremental": "use `collect run` with --full-refresh: rows before its cursor are not read otherwise",
}

MAX_NAMED_TASKS = 5

STAYS = "repair again before you stop this node: its memory has the data, but the file could not be replaced yet"


DamagedRange = tuple[int, str, int, int]
"""(number of the log file, its path, offset, end)"""
DamagedEnvelope = tuple[int, str, int, int, int, str]
"""(slot, author, seq, number of the log file, offset, reason)"""


class TaskOutputs(TypedDict):
    """What the ledger says about a task's folders. `only`: the task has one sink. `written`: run -> records.
    `nodes`: those that can reach the folders. `plugins`: folder -> sink, unless the built-in file sinks can check it.
    """

    id: str
    mode: str
    state: str
    paths: list[str]
    only: bool
    written: dict[str, int]
    gaps: Sequence[Sequence[Any]]
    field: str | None
    nodes: list[NodeId]
    plugins: NotRequired[dict[str, str]]


def _suggest_repair(otherwise: str, *, mended: bool | None) -> str:
    """Return the remedy for damage. `mended`: None if no repair was tried."""
    if mended is None:
        return "collect verify --repair"
    return "" if mended else otherwise


def unchecked(node: str, error: Exception) -> Finding:
    return Finding(kind="unchecked", node=node, what=f"could not be asked: {error}")


def uncompared(node: str, slots: int, error: Exception) -> Finding:
    """`slots`: the number of slots for which the node did not answer."""
    what = f"was not compared in {slots} slots, because it could not be asked: {error}"
    return Finding(kind="unchecked", node=node, what=what)


class SkippedSinks:
    """Counts the sinks that a verification cannot read. Each kind gets one finding, as there may be a million tasks."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._examples: dict[str, list[str]] = {}

    def add_page(self, skipped: Mapping[str, Sequence[str]]) -> None:
        """`skipped`: kind of sink -> names of tasks."""
        for kind, names in skipped.items():
            self._counts[kind] += len(names)
            self._examples[kind] = sorted([*self._examples.get(kind, ()), *names])[:MAX_NAMED_TASKS]

    def list_findings(self) -> Iterator[Finding]:
        for kind, count in sorted(self._counts.items()):
            more = f" and {count - MAX_NAMED_TASKS:,} more" if count > MAX_NAMED_TASKS else ""
            what = f"{kind} were not checked: {', '.join(self._examples[kind])}{more}"
            yield Finding(kind="unchecked", what=what)


def of_log(
    node: str,
    file: int,
    wounds: Sequence[DamagedRange],
    damaged: Sequence[DamagedEnvelope],
    *,
    mended: bool | None,
) -> list[Finding]:
    """The findings in one log file. `wounds`: byte ranges that fail their check. `damaged`: unreadable envelopes."""
    repaired, remedy = bool(mended), _suggest_repair(STAYS, mended=mended)
    found = []
    for _, path, offset, end in (wound for wound in wounds if wound[0] == file):
        what = f"bytes {offset} to {end} are damaged"
        found.append(Finding(kind="log", node=node, file=path, offset=offset, what=what, repaired=repaired,
                             remedy=remedy))  # fmt: skip
    for slot, author, seq, _, offset, why in (entry for entry in damaged if entry[3] == file):
        found.append(
            Finding(
                kind="log", node=node, slot=shown(slot, LOCAL), file=f"{file:08d}.log", offset=offset,
                what=f"envelope {seq} of {author} cannot be read ({why})", repaired=repaired, remedy=remedy,
            )
        )  # fmt: skip
    return found


def of_archive(node: str, file: str, slot: int, batch: str, why: str, *, mended: bool | None) -> Finding:
    """Damage in a row of the archive, in the base of a slot (no batch), or in the whole file (slot -1)."""
    repaired, remedy = bool(mended), _suggest_repair(REMEDY, mended=mended)
    if slot < 0:
        return Finding(kind="archive", node=node, file=file, what=f"the file is damaged ({why})", remedy=REMEDY)
    where = shown(slot, LOCAL)
    what = f"the tasks of batch {where}-{batch} cannot be read" if batch else "the base of the slot cannot be read"
    return Finding(
        kind="archive",
        node=node,
        slot=where,
        file=file,
        what=f"{what} ({why})",
        repaired=repaired,
        remedy=remedy,
    )


def of_loss(node: str, slot: int, batch: str, other: str, *, mended: bool | None) -> Finding:
    """A node has lost an archived batch, and another node has it."""
    repaired = bool(mended)
    where = shown(slot, LOCAL)
    return Finding(
        kind="archive", node=node, slot=where, repaired=repaired, remedy="" if repaired else "collect verify --repair",
        what=f"the tasks of batch {where}-{batch} are gone from its archive; node {other} has them",
    )  # fmt: skip


def of_gap(node: str, behind: Behind) -> Finding:
    slot, author, first, waiting = behind
    return Finding(
        kind="log",
        node=node,
        slot=shown(slot, LOCAL),
        what=f"{waiting} envelopes of {author} from {first} on are on the disk and not applied: an earlier one is lost",
        remedy="start the nodes that are down, one of them may have it; otherwise resubmit the tasks from that time",
    )


def of_folder(task: TaskOutputs, node: str, answer: FolderReport) -> list[Finding]:
    """The findings in the folder of a task's sink, as `node` sees it."""
    again = AGAIN.get(task["mode"], AGAIN["full"])
    written = {run: task["written"][run] for run in answer["runs"] if run in task["written"]}
    if not written and not answer["runs"] and not any(task["written"].values()):
        return []  # there was never anything to publish
    found = [
        Finding(
            kind=kind, node=node, task=task["id"], file=f"{answer['folder']}/{file}".rstrip("/"), what=what,
            repaired=kind == "manifest" and answer["repaired"],
            remedy=_folder_remedy(kind, what, again),
        )
        for kind, file, what in answer["problems"]
    ]  # fmt: skip
    for run, records in written.items():
        if task["only"] and records != answer["runs"][run]:
            what = f"run {run}: the manifest has {answer['runs'][run]} records, the ledger {records}"
            found.append(Finding(kind="records", node=node, task=task["id"], what=what, remedy=again))
    if task["gaps"]:
        what = f"has ended and lacks {_ranges(task['gaps'])} of {task['field']}"
        found.append(Finding(kind="coverage", task=task["id"], what=what, remedy="submit it again: gaps are collected"))
    return found


def _folder_remedy(kind: str, what: str, again: str) -> str:
    if kind == "manifest":
        return f"collect verify --repair writes it from the commit records, if they are whole; else {again}"
    if kind == "unchecked":
        return ""
    if "not in the manifest" in what:
        return "move it away: it is not part of the result"
    return f"put the file back from a backup, or {again}"


def _ranges(gaps: Sequence[Sequence[Any]]) -> str:
    shown = ", ".join(f"[{low}, {high})" for low, high in gaps[:3])
    return f"{shown} and {len(gaps) - 3} more" if len(gaps) > 3 else shown


View = tuple[bytes, bytes]
"""(hash of the heads, content hash) of a slot on one node."""
Heads = Mapping[str, int]
"""author -> sequence"""

Batches = tuple[int, Sequence[tuple[str, int | None]], Sequence[str]]
"""(since, archived, alive) of a slot on one node. Each archived batch has its end time in ms, or None if it is kept
forever. Batches that ended after `since` are still kept.
"""

NOTHING: View = (b"", b"")


def unequal(views: Mapping[str, Mapping[int, View]], replicas: Callable[[int], Sequence[str]]) -> list[int]:
    """The slots whose content differs among the replicas that answered."""
    slots = {slot for held in views.values() for slot in held}
    return sorted(
        slot for slot in slots if len({views[node].get(slot, NOTHING) for node in replicas(slot) if node in views}) > 1
    )


def most(heads: Iterable[Heads]) -> dict[str, int]:
    """The largest sequence of each author that any node holds."""
    found: dict[str, int] = {}
    for held in heads:
        for author, seq in held.items():
            found[author] = max(seq, found.get(author, 0))
    return found


def gone(
    views: Mapping[str, Mapping[int, Batches]], replicas: Callable[[int], Sequence[str]]
) -> dict[tuple[int, str, str], str]:
    """`(slot, node, batch)` for each batch that a replica should know but does not -> a replica that archived it."""
    found = {}
    for slot in sorted({slot for held in views.values() for slot in held}):
        owners = {node: views[node][slot] for node in replicas(slot) if slot in views.get(node, {})}
        archived = {row[0]: (row[1], node) for node, (_, rows, _) in owners.items() for row in rows}
        for node, (since, rows, alive) in owners.items():
            known = {row[0] for row in rows}.union(alive)
            for batch in sorted(archived.keys() - known):
                ended, other = archived[batch]
                if ended is None or ended > since:
                    found[slot, node, batch] = other
    return found


def behind(slot: int, known: Heads, now: Mapping[str, Heads]) -> list[Finding]:
    """The nodes that still lack envelopes which another node had at the last check. `now`: node -> its heads."""
    return [
        Finding(
            kind="replica",
            node=node,
            slot=shown(slot, LOCAL),
            what=f"lacks envelopes {held.get(author, 0) + 1} to {seq} of {author}",
            remedy="if it does not catch up, repair the log of a node that holds them: collect verify --repair",
        )
        for node, held in sorted(now.items())
        for author, seq in sorted(known.items())
        if held.get(author, 0) < seq
    ]


def diverged(slot: int, views: Mapping[str, View]) -> list[Finding]:
    """Nodes with the same heads and different content."""
    found = []
    for heads in sorted({view[0] for view in views.values()}):
        contents = {node: view[1] for node, view in views.items() if view[0] == heads}
        if len(set(contents.values())) > 1:
            found.append(_differ(slot, contents))
    return found


def _differ(slot: int, contents: Mapping[str, bytes]) -> Finding:
    each = ", ".join(f"{node}: {content.hex()[:8]}" for node, content in sorted(contents.items()))
    return Finding(
        kind="content",
        slot=shown(slot, LOCAL),
        what=f"replicas differ under equal heads ({each})",
        remedy="stop the node that is wrong, move log and archive.sqlite in its data directory aside, and start it: it "
        "fetches everything from the others",
    )

"""Decides whether replicas agree, and describes each finding and its remedy. Pure."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NotRequired, TypedDict

from collect_node._plugin.data import FolderReport
from collect_node._plugin.faults import UNLISTED_FILE
from collect_node.plugin import Permanent
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.tasks import Finding
from gossip.identity import NodeId
from node.execution.pipeline.task_identity import decode_identity
from sharding.slots import DEFAULT_REGION, format_slot
from state.replay import LogGap
from state.storage.archive import REMEDY

RECOLLECT_REMEDIES = {
    "range": "submit it again with --force: the range is collected again",
    "full": "submit it again: a new run replaces the result",
    "incremental": "use `collect run` with --full-refresh: rows before its cursor are not read otherwise",
}

MAX_NAMED_TASKS = 5

NOT_REPLACED_REMEDY = (
    "repair again before you stop this node: its memory has the data, but the file could not be replaced yet"
)


DamagedRange = tuple[int, str, int, int]
"""(number of the log file, its path, offset, end)"""
DamagedEnvelope = tuple[int, str, int, int, int, str]
"""(slot, author, seq, number of the log file, offset, reason)"""


class TaskOutputs(TypedDict):
    """What the ledger says about a task's folders. `only`: the task has one sink. `written`: run -> records.
    `nodes`: the nodes that can reach the folders. `plugins`: folder -> sink, unless the built-in file sinks can check
    it. `written_by_path`: takes the place of `written` for the folder of each of several streams.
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
    written_by_path: NotRequired[dict[str, dict[str, int]]]


def _suggest_repair(otherwise: str, *, mended: bool | None) -> str:
    """Return the remedy for damage. `mended`: None if no repair was tried."""
    if mended is None:
        return "collect cluster verify --repair"
    return "" if mended else otherwise


def report_unchecked_node(node: str, error: Exception) -> Finding:
    return Finding(kind="unchecked", node=node, what=f"could not be asked: {error}")


class SkippedSinks:
    """Counts the sinks that a verification cannot read. Each kind gets one finding, as there may be a million tasks."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._examples: dict[str, list[str]] = {}

    def add_page(self, skipped: Mapping[str, Sequence[str]]) -> None:
        """Count the skipped sinks of one page. `skipped`: kind of sink -> names of tasks."""
        for kind, names in skipped.items():
            self._counts[kind] += len(names)
            self._examples[kind] = sorted([*self._examples.get(kind, ()), *names])[:MAX_NAMED_TASKS]

    def list_findings(self) -> Iterator[Finding]:
        for kind, count in sorted(self._counts.items()):
            more = f" and {count - MAX_NAMED_TASKS:,} more" if count > MAX_NAMED_TASKS else ""
            yield Finding(kind="unchecked", what=f"{kind} were not checked: {', '.join(self._examples[kind])}{more}")


def report_log_damage(
    node: str,
    file: int,
    bad_ranges: Sequence[DamagedRange],
    damaged: Sequence[DamagedEnvelope],
    *,
    repair_result: bool | None,
) -> list[Finding]:
    """Return the findings in one log file. `bad_ranges`: bytes that fail their check. `damaged`: unreadable
    envelopes.
    """
    repaired = bool(repair_result)
    remedy = _suggest_repair(NOT_REPLACED_REMEDY, mended=repair_result)
    report = partial(Finding, kind="log", node=node, repaired=repaired, remedy=remedy)
    byte_findings = [
        report(file=path, offset=offset, what=f"bytes {offset} to {end} are damaged")
        for number, path, offset, end in bad_ranges
        if number == file
    ]
    envelope_findings = [
        report(
            slot=format_slot(slot, DEFAULT_REGION),
            file=f"{file:08d}.log",
            offset=offset,
            what=f"envelope {seq} of {author} cannot be read ({why})",
        )
        for slot, author, seq, number, offset, why in damaged
        if number == file
    ]
    return byte_findings + envelope_findings


def report_archive_damage(
    node: str, file: str, slot: int, submission: str, why: str, *, repair_result: bool | None
) -> Finding:
    """Report damage in a row of the archive, in the base of a slot (no submission), or in the whole file (slot -1)."""
    repaired = bool(repair_result)
    remedy = _suggest_repair(REMEDY, mended=repair_result)
    if slot < 0:
        return Finding(kind="archive", node=node, file=file, what=f"the file is damaged ({why})", remedy=REMEDY)
    where = format_slot(slot, DEFAULT_REGION)
    what = (
        f"the tasks of batch {where}-{submission} cannot be read"
        if submission
        else "the base of the slot cannot be read"
    )
    what += f" ({why})"
    return Finding(kind="archive", node=node, slot=where, file=file, what=what, repaired=repaired, remedy=remedy)


def report_lost_submission(node: str, slot: int, submission: str, other: str, *, repair_result: bool | None) -> Finding:
    """Report that a node has lost an archived submission that another node has."""
    where = format_slot(slot, DEFAULT_REGION)
    return Finding(
        kind="archive",
        node=node,
        slot=where,
        what=f"the tasks of batch {where}-{submission} are gone from its archive; node {other} has them",
        repaired=bool(repair_result),
        remedy="" if repair_result else "collect cluster verify --repair",
    )


def report_log_gap(node: str, behind: LogGap) -> Finding:
    slot, author, first, waiting = behind
    return Finding(
        kind="log",
        node=node,
        slot=format_slot(slot, DEFAULT_REGION),
        what=f"{waiting} envelopes of {author} from {first} on are on the disk and not applied: an earlier one is lost",
        remedy="start the nodes that are down, one of them may have it; otherwise resubmit the tasks from that time",
    )


def report_folder_problems(task: TaskOutputs, node: str, answer: FolderReport) -> list[Finding]:
    """Return the findings in the folder of a task's sink, as `node` sees it."""
    recollect = RECOLLECT_REMEDIES.get(task["mode"], RECOLLECT_REMEDIES["full"])
    written = {run: task["written"][run] for run in answer["runs"] if run in task["written"]}
    if not written and not answer["runs"] and not any(task["written"].values()):
        return []  # there was never anything to publish

    if "other_owner" in answer:
        what = f"belongs to task {_name_owner(*answer['other_owner'])}"
        remedy = "give the task another folder with `collect task apply`, or delete the task"
        return [Finding(kind="manifest", node=node, task=task["id"], file=answer["folder"], what=what, remedy=remedy)]

    findings = [
        Finding(
            kind=kind, node=node, task=task["id"], file=f"{answer['folder']}/{file}".rstrip("/"), what=what,
            repaired=kind == "manifest" and answer["repaired"],
            remedy=_choose_folder_remedy(kind, what, recollect),
        )
        for kind, file, what in answer["problems"]
    ]  # fmt: skip

    # The ledger counts the rows of a run only in all, so they can be compared only if the task has one sink.
    for run, records in written.items():
        if task["only"] and records != answer["runs"][run]:
            what = f"run {run}: the manifest has {format_count(answer['runs'][run], 'row')}, the ledger {records}"
            findings.append(Finding(kind="records", node=node, task=task["id"], what=what, remedy=recollect))
    if task["gaps"]:
        what = f"has ended and lacks {_format_ranges(task['gaps'])} of {task['field']}"
        findings.append(
            Finding(
                kind="coverage",
                task=task["id"],
                what=what,
                remedy="submit it again: gaps are collected",
            )
        )
    return findings


def _name_owner(task_id: str, stored_identity: str) -> str:
    try:
        identity = decode_identity(stored_identity)
    except Permanent:  # a later version has stored it
        return task_id
    return identity.name if identity and identity.name else task_id


def _choose_folder_remedy(kind: str, what: str, recollect: str) -> str:
    if kind == "manifest":
        return f"collect cluster verify --repair writes it from the commit records, if they are whole; else {recollect}"
    if kind == "unchecked":
        return ""
    if what == UNLISTED_FILE:
        return "move it away: it is not part of the result"
    return f"put the file back from a backup, or {recollect}"


def _format_ranges(gaps: Sequence[Sequence[Any]]) -> str:
    return abbreviate_names([f"[{low}, {high})" for low, high in gaps])


SlotHashes = tuple[bytes, bytes]
"""(hash of the heads, content hash) of a slot on one node."""
Heads = Mapping[str, int]
"""author -> sequence"""

SlotSubmissions = tuple[int, Sequence[tuple[str, int | None]], Sequence[str]]
"""(since, archived, alive) of a slot on one node. Each archived submission has its end time in ms, or None if it is
kept forever. Submissions that ended after `since` are still kept.
"""

EMPTY_HASHES: SlotHashes = (b"", b"")


def find_unequal_slots(
    views: Mapping[str, Mapping[int, SlotHashes]], replicas: Callable[[int], Sequence[str]]
) -> list[int]:
    """Return the slots whose content differs among the replicas that answered."""
    slots = {slot for slot_views in views.values() for slot in slot_views}
    unequal = []
    for slot in sorted(slots):
        hashes = {views[node].get(slot, EMPTY_HASHES) for node in replicas(slot) if node in views}
        if len(hashes) > 1:
            unequal.append(slot)
    return unequal


def merge_heads(heads: Iterable[Heads]) -> dict[str, int]:
    """Return the largest sequence of each author that any node holds."""
    merged: dict[str, int] = {}
    for node_heads in heads:
        for author, seq in node_heads.items():
            merged[author] = max(seq, merged.get(author, 0))
    return merged


def find_lost_submissions(
    views: Mapping[str, Mapping[int, SlotSubmissions]], replicas: Callable[[int], Sequence[str]]
) -> dict[tuple[int, str, str], str]:
    """Map `(slot, node, submission)` for each submission that a replica should know but does not to a replica that has
    it.
    """
    lost = {}
    for slot in sorted({slot for slot_views in views.values() for slot in slot_views}):
        owners = {node: views[node][slot] for node in replicas(slot) if slot in views.get(node, {})}
        archived = {row[0]: (row[1], node) for node, (_, rows, _) in owners.items() for row in rows}
        for node, (since, rows, alive) in owners.items():
            known = {row[0] for row in rows}.union(alive)
            for submission in sorted(archived.keys() - known):
                ended, other = archived[submission]
                if ended is None or ended > since:  # otherwise its retention may have ended on that node
                    lost[slot, node, submission] = other
    return lost


def report_lagging_replicas(slot: int, known: Heads, now: Mapping[str, Heads]) -> list[Finding]:
    """Report the nodes that still lack envelopes which another node had at the last check. `now`: node -> its heads."""
    return [
        Finding(
            kind="replica",
            node=node,
            slot=format_slot(slot, DEFAULT_REGION),
            what=f"lacks envelopes {node_heads.get(author, 0) + 1} to {seq} of {author}",
            remedy="if it does not catch up, repair the log of a node that holds them: collect cluster verify --repair",
        )
        for node, node_heads in sorted(now.items())
        for author, seq in sorted(known.items())
        if node_heads.get(author, 0) < seq
    ]


def report_diverged_replicas(slot: int, views: Mapping[str, SlotHashes]) -> list[Finding]:
    """Report nodes with the same heads and different content."""
    findings = []
    for heads in sorted({heads for heads, _ in views.values()}):
        contents = {node: content for node, (own_heads, content) in views.items() if own_heads == heads}
        if len(set(contents.values())) > 1:
            findings.append(_report_content_mismatch(slot, contents))
    return findings


def _report_content_mismatch(slot: int, contents: Mapping[str, bytes]) -> Finding:
    listing = ", ".join(f"{node}: {content.hex()[:8]}" for node, content in sorted(contents.items()))
    return Finding(
        kind="content",
        slot=format_slot(slot, DEFAULT_REGION),
        what=f"replicas differ under equal heads ({listing})",
        remedy="stop the node that is wrong, move log and archive.sqlite in its data directory aside, and start it: it "
        "fetches everything from the others",
    )

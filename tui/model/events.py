"""Turns the events of a mesh into sentences. Pure.

A busy mesh has thousands of events a second. So successes are only counted, and the failures of one task or batch are
one entry that is brought up to date. Some changes have no event, such as the loss of a region. They are found by
comparing two answers of the mesh.
"""

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from collect_node._plugin.faults import put_reason_first
from collect_node.plurals import format_count
from collect_node.region_status import list_unreachable_regions
from collect_node.schema.batches import BatchStatus
from collect_node.schema.cluster import Cluster, Event, NodePlacement
from collect_node.schema.tasks import Task
from tui.model.formats import format_duration, join_names, parse_time

MAX_ENTRIES = 500
Tone = Literal["good", "quiet", "warn", "bad"]


class Entry(NamedTuple):
    """One sentence.

    Attributes:
        at: When it has happened, in seconds since 1970.
        subject: If set, a later entry with the same subject replaces this one.
        repeats: How many events it stands for.
        task: The id of the task that it is about, if there is one.
        error: The error of the last of these events, if it has one.

    """

    at: float
    tone: Tone
    text: str
    subject: str = ""
    repeats: int = 1
    task: str = ""
    error: str = ""


class EventLog(NamedTuple):
    """What has happened since the view was opened, and the last failures before that.

    Attributes:
        entries: The sentences, the newest first.
        since: When the counting of successes began, or None if it has not.
        tasks, runs: The successes of tasks without a name, and of tasks with one.
        has_gaps: Whether events may have been missed, so that the counts may be too low.
        failing: The ids of the named tasks whose last run has failed. Their next success is news.

    """

    entries: tuple[Entry, ...] = ()
    since: float | None = None
    tasks: int = 0
    runs: int = 0
    has_gaps: bool = False
    failing: frozenset[str] = frozenset()

    def add_entries(self, entries: Iterable[Entry]) -> "EventLog":
        """Return the log with these entries, which come oldest first."""
        kept = self.entries
        for entry in entries:
            others = (other for other in kept if other.subject != entry.subject) if entry.subject else kept
            kept = (entry, *others)[:MAX_ENTRIES]
        return self._replace(entries=kept)

    def count_repeats(self, subject: str) -> int:
        return next((entry.repeats for entry in self.entries if entry.subject == subject), 0)

    def find_failed_attempts(self, batch: str) -> Entry | None:
        """Return the entry for the attempts in a batch that have failed and will be repeated, if there were any."""
        return next((entry for entry in self.entries if entry.subject == f"retrying {batch}"), None)

    def summarize_successes(self, now: float) -> str:
        """Sum up the routine successes in a sentence, or return "" if there were none."""
        counts = [format_count(self.tasks, "task")] if self.tasks else []
        if self.runs:
            counts.append(f"{format_count(self.runs, 'run')} of named tasks")
        if self.since is None or not counts:
            return ""
        bound = "at least " if self.has_gaps else ""
        return f"In {format_duration(now - self.since)}, {bound}{' and '.join(counts)} succeeded."


def record_event(log: EventLog, event: Event, at: float) -> EventLog:
    """Return the log after an event of the mesh."""
    data = event.data
    if event.kind in ("task", "batch"):
        return _record_task_event(log, data, at)
    if event.kind == "reset":
        return log._replace(has_gaps=True)
    if event.kind == "settings":
        text = f"{data.get('who') or 'Somebody'} changed {join_names(data.get('keys', ()), 'settings')}."
        return log.add_entries([Entry(at, "quiet", text)])
    return log


def _record_task_event(log: EventLog, data: Mapping[str, Any], at: float) -> EventLog:
    state = data.get("state", "")
    count = data.get("tasks", 1)
    name = data.get("name")
    task = data.get("task", "")

    if state == "succeeded" and not name:
        return log._replace(tasks=log.tasks + count)
    if state == "succeeded" and task not in log.failing:
        return log._replace(runs=log.runs + 1)
    if state == "succeeded":
        # The failures stay in the log, but the next one begins a new entry.
        entries = tuple(entry._replace(subject="") if entry.task == task else entry for entry in log.entries)
        recovered = log._replace(entries=entries, failing=log.failing - {task})
        return recovered.add_entries([Entry(at, "good", f"{name} succeeded again.", task=task)])

    if state not in _OUTCOMES:
        return log
    subject = f"{state} {task if name else data.get('batch', '')}"
    repeats = log.count_repeats(subject) + count
    tone, words = _OUTCOMES[state]
    text = _describe_outcome(data, words, repeats)
    if name and state in ("failed", "partial"):
        log = log._replace(failing=log.failing | {task})
    return log.add_entries([Entry(at, tone, text, subject, repeats, task, data.get("error") or "")])


_OUTCOMES: Mapping[str, tuple[Tone, str]] = MappingProxyType(
    {
        "failed": ("bad", "failed"),
        "partial": ("warn", "ended with an incomplete copy"),
        "retrying": ("warn", "had a failed attempt"),
        "paused": ("warn", "stopped"),
        "cancelled": ("quiet", "ended as cancelled"),
    }
)


def _describe_outcome(data: Mapping[str, Any], words: str, repeats: int) -> str:
    error = put_reason_first(data.get("error") or "")
    host = f" on {data['host']}" if data.get("host") else ""
    if name := data.get("name"):
        sentence = f"{name} {words}{host}" + (f" ({repeats:,} times)" if repeats > 1 else "")
        return f"{sentence}: {error}" if error else f"{sentence}."

    # A task that is retried may end several times, so the events are counted, not the tasks.
    noun = "run"
    if data.get("state") == "retrying":
        noun, words = "attempt", "failed, to be repeated"
    subject = format_count(repeats, noun) + (f" in {data['batch']}" if data.get("batch") else " of unnamed tasks")
    if not error:
        return f"{subject} {words}."
    return f"{subject} {words}{'; the last' if repeats > 1 else ''}{host}: {error}"


def record_earlier_runs(log: EventLog, tasks: Sequence[Task], cluster: Cluster) -> EventLog:
    """Return the log with what has happened before the view was opened: the last runs of tasks, and dead nodes."""
    entries = []
    failing = set(log.failing)
    for task in tasks:
        if not task.recent_runs:
            continue
        run = task.recent_runs[-1]
        at = parse_time(run.finished_at)
        name = task.name or task.label or task.id
        if run.state == "succeeded":
            entries.append(Entry(at, "good", f"{name} wrote {format_count(run.written, 'row')}.", task=task.id))
        elif run.state in _OUTCOMES:
            tone, words = _OUTCOMES[run.state]
            data = {"name": name, "error": task.last_error, "host": task.last_fault and task.last_fault.host}
            entries.append(Entry(at, tone, _describe_outcome(data, words, 1), f"{run.state} {task.id}", task=task.id))
            if run.state != "cancelled":
                failing.add(task.id)

    for node in cluster.nodes:
        if node.state == "dead" and node.since and node.region not in _list_unreachable(cluster):
            entries.append(Entry(parse_time(node.since), "bad", f"{node.name} died."))

    known = {entry.subject for entry in log.entries} - {""}
    earlier = (entry for entry in entries if entry.subject not in known)
    ordered = sorted([*log.entries, *earlier], key=lambda entry: -entry.at)
    return log._replace(entries=tuple(ordered), failing=frozenset(failing))


def _list_unreachable(cluster: Cluster) -> set[str]:
    return {region.name for region in list_unreachable_regions(cluster)}


def compare_clusters(before: Cluster, after: Cluster, at: float) -> list[Entry]:
    """List what has changed about the nodes, the regions and the conflicts between two answers."""
    was_unreachable, unreachable = _list_unreachable(before), _list_unreachable(after)
    entries = [Entry(at, "bad", f"Region {name} stopped answering.") for name in sorted(unreachable - was_unreachable)]
    answering = {region.name for region in after.regions} - unreachable
    entries += [Entry(at, "good", f"Region {name} answers again.") for name in sorted(was_unreachable & answering)]

    # The nodes of an unreachable region are not reported one by one, and may not be dead at all.
    hidden = was_unreachable | unreachable
    states = {node.id: node.state for node in before.nodes}
    for node in after.nodes:
        earlier = states.pop(node.id, None)
        if node.region in hidden:
            continue
        if node.state == "dead" and earlier != "dead":
            entries.append(Entry(at, "bad", f"{node.name} died."))
        elif node.state != "dead" and earlier in (None, "dead"):
            entries.append(Entry(at, "good", f"{node.name} {'is back' if earlier else 'joined'}."))
    entries += [Entry(at, "quiet", f"{node.name} left the mesh.") for node in before.nodes if node.id in states]

    if (lost := after.conflict_count - before.conflict_count) > 0:
        entries.append(Entry(at, "warn", f"{format_count(lost, 'change')} lost against concurrent ones in a merge."))
    return entries


def compare_placements(
    before: Sequence[NodePlacement], after: Sequence[NodePlacement], names: Mapping[str, str], at: float
) -> list[Entry]:
    """List the dead nodes of which other nodes have taken over more slots than before."""

    def count_taken_slots(placements: Sequence[NodePlacement], dead: str) -> int:
        return sum(each.taken_from[dead].slots for each in placements if dead in each.taken_from)

    entries = []
    for dead in sorted({dead for placement in after for dead in placement.taken_from}):
        if (slots := count_taken_slots(after, dead)) > count_taken_slots(before, dead):
            heirs = sorted(names.get(each.node, each.node) for each in after if dead in each.taken_from)
            text = f"{join_names(heirs)} took over {format_count(slots, 'slot')} of {names.get(dead, dead)}."
            entries.append(Entry(at, "good", text, f"takeover {dead}"))
    return entries


def compare_batches(before: Sequence[BatchStatus], after: Sequence[BatchStatus], at: float) -> list[Entry]:
    """List the batches that have begun or finished between two answers."""
    states = {(batch.tenant, batch.name): batch.state for batch in before}
    newest = max((batch.created_at for batch in before), default="")

    entries = []
    for batch in after:
        earlier = states.get((batch.tenant, batch.name))
        is_new = earlier is None and batch.created_at > newest  # an old one may just have moved up in the list
        if is_new and batch.state != "finished":
            entries.append(Entry(at, "quiet", f"The batch {batch.name} began."))
        elif batch.state == "finished" and (is_new or earlier not in (None, "finished")):
            outcomes = ", ".join(f"{count:,} {state}" for state, count in batch.tasks.items() if count)
            tone: Tone = "warn" if batch.tasks.get("failed") or batch.tasks.get("cancelled") else "good"
            ending = "was cancelled" if batch.outcome == "cancelled" else "finished"
            entries.append(Entry(at, tone, f"The batch {batch.name} {ending}: {outcomes}."))
    return entries

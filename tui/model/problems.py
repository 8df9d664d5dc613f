"""Lists what needs the user's attention, the most serious first, each with its remedy. Pure."""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from msgspec.structs import replace

from collect_node._plugin.faults import name_host, put_reason_first, split_remedy
from collect_node.plurals import format_count
from collect_node.region_status import describe_takeover, list_unreachable_regions
from collect_node.schema.alerts import AlertGroup
from collect_node.schema.batches import BatchStatus
from collect_node.schema.cluster import CONFLICTS, Concern, MeshOverview, Node, Region
from collect_node.schema.tasks import Task
from tui.model.formats import format_size, join_names, parse_time
from tui.model.members import find_heirs, is_disk_low
from tui.model.rows import name_task
from tui.model.snapshot import Snapshot
from tui.model.task_batches import count_failed_tasks
from tui.model.ui import Link, Page, TaskBatchRef
from tui.model.work import is_out_of_sight

MIN_FAILED_ATTEMPTS = 10
MAX_ATTEMPT_AGE = 60.0
"""A batch is reported for failed attempts if it has had so many, and the last within so many seconds."""
_TONES = ("bad", "warn", "quiet")
_RULE_WORDS = {
    "failed": ("is failing", "are failing"),
    "stopped": ("has stopped tables", "have stopped tables"),
    "quarantined": ("keeps crashing its worker", "keep crashing their workers"),
    "blocked": ("cannot run", "cannot run"),
    "stalled": ("makes no progress", "make no progress"),
    "late": ("is late", "are late"),
    "change_lag": ("is behind its source", "are behind their sources"),
    "dead_letters": ("has dead letters", "have dead letters"),
    "diff": ("differs from its source", "differ from their sources"),
    "warning": ("has a warning", "have warnings"),
}
"""What the rule of a problem says of one task, and of several."""


class Problem(NamedTuple):
    """Something that needs attention. The tone "quiet" marks a mere hint.

    Attributes:
        since: When it began, in seconds since 1970, if that is known.
        link: What Enter opens.

    """

    tone: Literal["bad", "warn", "quiet"]
    title: str
    detail: str = ""
    remedy: str = ""
    since: float | None = None
    link: Link | None = None


def list_problems(snapshot: Snapshot) -> list[Problem]:
    """List the problems of the mesh, and then those of its batches and tasks, but the serious ones of all first."""
    if snapshot.trouble:  # all other problems may have ended since
        detail, remedy = split_remedy(snapshot.trouble, None)
        return [Problem("bad", "The mesh does not answer", detail, remedy or "check the nodes and the network")]

    problems: list[Problem] = []
    if (cluster := snapshot.cluster) is not None:
        problems += _list_mesh_problems(snapshot, cluster)
        problems += _list_unconfirmed_pauses(snapshot)
        problems += _list_task_problems(snapshot, cluster)
        for batch in snapshot.batches:
            problems += list_batch_problems(batch)
            problems += _list_failing_attempts(batch, snapshot)
        problems += [Problem("quiet", _capitalize_sentence(hint.what), remedy=hint.remedy) for hint in cluster.hints]
    return sorted(problems, key=lambda problem: _TONES.index(problem.tone))


def _capitalize_sentence(text: str) -> str:
    """Begin a sentence with a capital letter, unless it begins with a name such as `shop.orders` or `n1`."""
    return text[:1].upper() + text[1:] if text.partition(" ")[0].isalpha() else text


def _list_mesh_problems(snapshot: Snapshot, cluster: MeshOverview) -> Iterator[Problem]:
    concerns = cluster.health.concerns if cluster.health else []
    scanned = {f"alert {problem.id}" for problem in cluster.problems}
    nodes = {f"dead {node.id}": node for node in cluster.nodes}
    by_id = {concern.id: concern for concern in concerns}
    for region in list_unreachable_regions(cluster):
        yield _describe_region(region, by_id.pop(f"region {region.name}", None))

    for concern in by_id.values():
        if concern.id in nodes:
            yield _describe_dead_node(concern, nodes[concern.id], snapshot)
        elif concern.code == CONFLICTS:
            yield _describe_concern(concern)._replace(
                title=f"{format_count(cluster.conflict_count, 'change')} lost in a merge",
                detail="Both sides of a cut changed the same thing.",
                remedy="see :conflicts; repeat what you still want",
                link=Link(page=Page("conflicts")),
            )
        elif concern.id not in scanned:
            yield _describe_concern(concern)

    for node in filter(is_disk_low, cluster.nodes):
        free, total = (format_size(node.load[name]) for name in ("disk_free", "disk_total"))
        title = f"The disk of {node.name} is nearly full"
        remedy = "free some space, or drain the node"
        yield Problem("warn", title, f"{free} of {total} are free.", remedy, link=Link("node", node.id))


def _describe_region(region: Region, concern: Concern | None) -> Problem:
    """Describe an unreachable region. A tenant is not told the `concern`, and cannot repair anything."""
    cause = concern.what.partition(": ")[2] if concern else "it is down or cut off"
    remedy = ""
    if concern is not None:  # the rest of its remedy is for a permanent loss
        remedy = f"{split_remedy(concern.remedy, None)[0]}; do not remove its nodes"
    return Problem(
        "bad",
        f"Region {region.name} is unreachable",
        _capitalize_sentence(f"{cause}; {describe_takeover(region)}."),
        remedy,
        parse_time(region.since) if region.since else None,
        Link("nodes"),
    )


def _describe_concern(concern: Concern) -> Problem:
    since = parse_time(concern.since) if concern.since else None
    tone: Literal["bad", "warn"] = "bad" if concern.failing else "warn"
    problem = Problem(tone, "", _capitalize_sentence(concern.effect), concern.remedy, since)
    if concern.effect or concern.remedy:
        return problem._replace(title=_capitalize_sentence(concern.what))
    what, remedy = split_remedy(concern.what, None)  # the warning of a service is one text
    return problem._replace(title=_capitalize_sentence(what), remedy=remedy)


def _describe_dead_node(concern: Concern, node: Node, snapshot: Snapshot) -> Problem:
    problem = _describe_concern(concern)._replace(tone="bad", title=f"{node.name} is dead", link=Link("node", node.id))
    if node.since:
        problem = problem._replace(since=parse_time(node.since))
    if not (heirs := find_heirs(snapshot.placements, node.id)):
        return problem

    names = join_names(sorted(snapshot.node_names.get(heir, heir) for heir in heirs))
    slots = format_count(sum(heirs.values()), "slot")
    return problem._replace(detail=f"{names} {'has' if len(heirs) == 1 else 'have'} taken over its {slots}.")


def is_pause_unconfirmed(task: Task, snapshot: Snapshot) -> bool:
    """Check whether a task was paused after its region had stopped answering, so that it may still run there."""
    if task.state != "paused" or snapshot.cluster is None:
        return False
    for region in list_unreachable_regions(snapshot.cluster):
        if region.name == task.region and region.since:
            return parse_time(task.updated_at) >= parse_time(region.since)
    return is_out_of_sight(task, snapshot)


def _list_unconfirmed_pauses(snapshot: Snapshot) -> Iterator[Problem]:
    for task in snapshot.tasks:
        if is_pause_unconfirmed(task, snapshot):
            yield Problem(
                "warn",
                f"The pause of {name_task(task)} is not confirmed",
                f"It may still run in {task.region} until the link returns.",
                f"to stop it now, run `collect task pause {task.name or task.id}` on a node there",
                parse_time(task.updated_at),
                Link("task", task.id),
            )


def _list_task_problems(snapshot: Snapshot, cluster: MeshOverview) -> Iterator[Problem]:
    """Yield what the nodes have found in their tasks, unless the entry of a batch says the same."""
    since = {concern.id: concern.since for concern in cluster.health.concerns} if cluster.health else {}
    batch_causes: set[str] = set()
    for batch in snapshot.batches:
        for findings in (batch.failures, batch.outages, batch.warnings, batch.rejections):
            batch_causes.update(finding.cause for finding in findings)

    for group in cluster.problems:
        shown = group
        if group.cause in batch_causes:  # what remains of it are the tasks with names
            named = [example for example in group.examples if example.name != example.task]
            shown = replace(group, examples=named, count=len(named))
        if shown.examples:
            began = since.get(f"alert {group.id}")
            yield _describe_group(shown)._replace(since=parse_time(began) if began else None)


def _describe_group(group: AlertGroup) -> Problem:
    first = group.examples[0]
    singular, plural = _RULE_WORDS.get(group.rule, ("needs attention", "need attention"))
    noun = "task" if first.task else "node"
    if first.site:
        noun = "site"
    if group.count > 1:
        title = f"{format_count(group.count, noun)} {plural}"
    else:
        title = f"{first.label or first.name} {singular}"

    link = None
    if group.count > 1 and group.rule == "failed":
        link = Link("tasks", cause=group.cause)
    elif first.task:
        link = Link("task", first.task)

    what, remedy = split_remedy(first.text, first.fault)
    detail = name_host(put_reason_first(what), first.fault)
    if group.count > 1 and first.name != first.task:
        detail = f"{first.name}: {detail}"
    if not remedy and group.rule == "failed":
        remedy = "remove the cause, then retry with r"
    return Problem("bad" if group.severity == "critical" else "warn", title, detail, remedy, link=link)


def keeps_failing(batch: BatchStatus, snapshot: Snapshot) -> bool:
    """Check whether most attempts in a batch fail. No task counts as failed until it has used up its attempts."""
    attempts = snapshot.events.find_failed_attempts(batch.name)
    if attempts is None or snapshot.cluster is None or batch.state == "finished":
        return False
    is_recent = parse_time(snapshot.cluster.as_of) - attempts.at < MAX_ATTEMPT_AGE
    return is_recent and attempts.repeats >= max(MIN_FAILED_ATTEMPTS, batch.tasks.get("succeeded", 0))


def _list_failing_attempts(batch: BatchStatus, snapshot: Snapshot) -> Iterator[Problem]:
    attempts = snapshot.events.find_failed_attempts(batch.name)
    if attempts is not None and keeps_failing(batch, snapshot) and not batch.outages:  # an outage has its own entry
        what, remedy = split_remedy(attempts.error, None)
        link = Link("batch", batch=TaskBatchRef(batch.tenant, batch.name))
        yield Problem("warn", f"Most attempts in {batch.name} fail", put_reason_first(what), remedy, link=link)


def list_batch_problems(batch: BatchStatus, *, lists_failures: bool = True) -> Iterator[Problem]:
    """Yield the outages of a batch, and its most common failure, rejection and warning."""
    link = Link("batch", batch=TaskBatchRef(batch.tenant, batch.name))
    for outage in batch.outages:
        title = f"{format_count(outage.tasks, 'task')} of {batch.name} {'waits' if outage.tasks == 1 else 'wait'}"
        yield Problem("bad", title, outage.summary, outage.remedy, outage.since.timestamp(), link)

    failed = count_failed_tasks(batch)
    if failed and lists_failures:
        title = f"{format_count(failed, 'task')} of {batch.name} {'has' if failed == 1 else 'have'} failed"
        detail = ""
        if batch.failures:
            most = batch.failures[0]
            share = f"{most.tasks:,} like this: " if len(batch.failures) > 1 else ""
            detail = share + put_reason_first(most.summary or most.cause)
        yield Problem("warn", title, detail, "remove the cause, then retry them with r", link=link)

    if batch.rejections:
        title = f"{batch.name} has rejected {format_count(sum(each.rows for each in batch.rejections), 'row')}"
        remedy = f"`collect task retry --dead-letters --batch {batch.name}`"
        yield Problem("warn", title, batch.rejections[0].summary, remedy, link=link)

    if batch.warnings:
        title = f"{batch.name} has {format_count(sum(each.tasks for each in batch.warnings), 'warning')}"
        yield Problem("warn", title, *split_remedy(batch.warnings[0].summary, None), link=link)

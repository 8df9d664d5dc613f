"""Keeps a job out of a table or folder that another task needs for itself, and lets it take that of a deleted task.

A sink lists its other writers only to a job that is new there, so an ordinary run asks nothing. The mesh then says
whether they were deleted. A task that it does not know may be at work in another mesh, so it counts as alive.

Only a confirmed full refresh takes a table over, because the rows may be a history. They stay until it is published.
"""

import dataclasses
from collections.abc import Sequence

from collect_node.plugin import Permanent, Verifiable, WritesFiles
from collect_node.plugin.faults import FULL_REFRESH, NO_FAULT, OTHER_WRITER, Fault
from collect_node.plugin.tables import MAX_LISTED_WRITERS
from node.core.starts.answers import StartAction, StartReason
from node.core.starts.decide import decide_start
from node.core.starts.facts import FoundTable, Intent, Owner, StartFacts
from node.execution.host.facts import JobFacts
from node.execution.host.plugins import JobPlugins
from plugins.capabilities import require_capability
from plugins.shared.tables.scopes import name_main_task


class SinkTaken(Permanent):
    """The sink belongs to another task or tenant."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class OtherWriter:
    """Another task, by its id, with the fields of its `TaskIdentity`. The defaults stand for a damaged identity."""

    task: str
    name: str = ""
    tenant: str | None = None
    created_ms: int = 0
    generation: int = 0
    needs_own_table: bool = True
    is_deleted: bool = False

    @property
    def is_scope(self) -> bool:
        """Whether it is one site or target of a task."""
        return name_main_task(self.task) != self.task

    def has_other_tenant(self, facts: JobFacts) -> bool:
        return self.tenant is not None and (self.tenant or "default") != facts.spec.tenant


async def read_all_writers(plugins: JobPlugins, index: int) -> dict[str, str]:
    """Return the identities of a sink's writers by task id, including the job's own; at most `MAX_LISTED_WRITERS`.

    `Verifiable` has no call for this, but every sink lists its writers to a task that it does not know. So this reads
    the history of an id that no task has, through a new instance, because an instance serves only one task.
    """
    unused_id = f"{plugins.facts.job.key.task}-unused"
    async with plugins.open_sink(index) as sink:
        return (await require_capability(sink, Verifiable).read_history(unused_id)).others


def is_exclusive(facts: JobFacts, index: int) -> bool:
    """Check whether the task replaces the rows of this sink or follows a log."""
    if facts.spec.mode == "full":
        return facts.spec.sink[index].get("mode") not in ("append", "upsert")
    return facts.follows_log


def may_take_over(facts: JobFacts) -> bool:
    """Check whether the job begins a refresh that the user has confirmed."""
    job = facts.job
    return bool(job.past and job.past.may_take_over) and job.key.kind != "publish" and _can_take_over(facts)


def _can_take_over(facts: JobFacts) -> bool:
    """An inspection has asked before the run. A change stream joins a table, and a scope has only a part of one."""
    job = facts.job
    return facts.replayable and not (job.run_policy.inspects_sinks_first or job.site or job.target or facts.follows_log)


def find_obstacle(facts: JobFacts, index: int, writers: Sequence[OtherWriter]) -> OtherWriter | None:
    """Return a task to whose rows the job must not add its own. A sink refuses an exclusive job by itself."""
    if is_exclusive(facts, index):
        return None

    job = facts.job
    upserts = facts.spec.sink[index].get("mode") == "upsert"
    is_accepted = job.past is not None and job.past.accept_sink and not job.run_policy.inspects_sinks_first
    for writer in writers:
        # A legacy identity has no tenant. An upsert could join any table then, so that alone does not stop one.
        if upserts and not writer.tenant:
            continue
        if writer.has_other_tenant(facts) or ((writer.is_scope or writer.needs_own_table) and not is_accepted):
            return writer
    return None


async def settle_ownership(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, writers: Sequence[OtherWriter]
) -> bool:
    """Let the job join the `writers`, or take their place. Returns whether it has taken over. Raises SinkTaken."""
    facts = plugins.facts
    obstacle = find_obstacle(facts, index, writers)
    # The sink would refuse this too, but it knows neither the name of the other task nor whether it still exists.
    if is_exclusive(facts, index) and _can_take_over(facts) and (await sink.read_content(task)).has_records:
        obstacle = writers[0]
    if not (obstacle or may_take_over(facts)):
        return False

    known = {writer.task: await _look_up_writer(plugins, writer) for writer in writers}
    are_all_deleted = len(writers) < MAX_LISTED_WRITERS and all(writer.is_deleted for writer in known.values())
    owner = Owner.OTHER if obstacle else Owner.NONE
    if are_all_deleted and _can_take_over(facts):
        owner = Owner.DELETED

    intent = Intent(refreshes=may_take_over(facts))
    start = decide_start(StartFacts(intent=intent, past=None, table=FoundTable(owner=owner)))
    is_abandoned = start.reason is StartReason.ABANDONED
    if start.action is StartAction.REFUSE:
        assert obstacle is not None
        named = known[obstacle.task]
        if is_exclusive(facts, index):  # each of them is in the way, so name one that remains
            named = min(known.values(), key=lambda writer: writer.is_deleted)
        raise _build_refusal(facts, index, named, is_abandoned=is_abandoned)

    if is_abandoned:
        await sink.take_over(task)
    return is_abandoned


async def _look_up_writer(plugins: JobPlugins, writer: OtherWriter) -> OtherWriter:
    """Add what the mesh knows. An id derives from a name, so only the time of the submit proves the same task."""
    owner = await plugins.find_sink_owner(name_main_task(writer.task))
    if owner is None:
        return writer
    is_deleted = owner.is_deleted and writer.created_ms in owner.created_ms and not writer.is_scope
    return dataclasses.replace(writer, name=owner.name or "", is_deleted=is_deleted)


def _build_refusal(facts: JobFacts, index: int, writer: OtherWriter, *, is_abandoned: bool) -> SinkTaken:
    replaces = is_exclusive(facts, index)
    code = "folder-taken" if replaces and facts.get_sink_traits(index).has(WritesFiles) else "table-taken"
    if writer.has_other_tenant(facts):
        return SinkTaken("it belongs to another tenant; choose another sink", code=code)

    text = f"it belongs to task {writer.name or writer.task}"
    fault = NO_FAULT
    if is_abandoned:
        keep = "choose another sink" if replaces else facts.suggest_rerun("accept-sink")
        refresh = facts.suggest_rerun(stream=facts.stream_name)
        text += f", which was deleted; to take it over and replace its rows, {refresh}. To keep them, {keep}"
        fault = Fault(cause=OTHER_WRITER, remedies=(FULL_REFRESH,) if replaces else (FULL_REFRESH, "accept-sink"))
    elif replaces:
        text += ", which is not known to be deleted; choose another sink"
        text += ", or if that task is gone, remove its copy" if writer.needs_own_table else ", or another write mode"
    else:
        text += ", which replaces or mirrors it; choose another sink"
        if not facts.job.run_policy.inspects_sinks_first:
            text += f", or if that task is gone, {facts.suggest_rerun('accept-sink')}"
    return SinkTaken(text, code=code, fault=fault)

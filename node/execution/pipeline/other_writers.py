"""Finds the tasks that need a job's table or folder for themselves, and whether they were deleted.

A sink lists its other writers only to a job that is new there, so an ordinary run asks nothing. The mesh then says
whether they were deleted. A task that it does not know may be at work in another mesh, so it counts as alive.

Only a confirmed full refresh takes a table over, because the rows may be a history. They stay until it is published.

A job that shares the table must hash with the same mask keys as the tasks before it; see `mask_keys`.
"""

import dataclasses
from collections.abc import Mapping, Sequence

from collect_node._plugin.notices import Notice
from collect_node._plugin.tables import MAX_LISTED_WRITERS
from collect_node.plugin import Permanent, SinkHistory, Verifiable, WritesFiles
from node.core.protocol.jobs import JobKind
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.mask_keys import (
    KeyBinding,
    describe_changed_key,
    discard_new_bindings,
    find_changed_secret,
    has_mask_keys,
    has_new_secret,
    select_used_bindings,
)
from node.execution.pipeline.task_identity import decode_identity, is_exclusive
from node.spec.write_modes import FORMER_WRITER_NOTICE
from plugins.catalog.capabilities import require_capability
from plugins.changes.stops import MASK_KEY_CODE
from plugins.shared.tables.scopes import name_main_task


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
        """Whether the writer is not a whole task, but one site or one target of a task."""
        return name_main_task(self.task) != self.task

    def has_other_tenant(self, info: JobInfo) -> bool:
        return self.tenant is not None and (self.tenant or "default") != info.spec.tenant


@dataclasses.dataclass(frozen=True, kw_only=True)
class OtherOwners:
    """The tasks that keep a job out of its sink, or whose place it may take.

    Attributes:
        obstacle: The task that a refusal names. None if the job could join them, but begins a refresh.
        are_deleted: All of them are deleted, and this kind of job can take a sink over.
        generation: The newest generation in which they have written.

    """

    obstacle: OtherWriter | None
    are_deleted: bool
    generation: int


async def read_all_writers(plugins: JobPlugins, index: int) -> dict[str, str]:
    """Return the identities of a sink's writers by task id, including the job's own; at most `MAX_LISTED_WRITERS`.

    `Verifiable` has no call for this, but every sink lists its writers to a task that it does not know. So this reads
    the history of an id that no task has, through a new instance, because an instance serves only one task.
    """
    unused_id = f"{plugins.info.job.key.task}-unused"
    async with plugins.open_sink(index) as sink:
        return (await require_capability(sink, Verifiable).read_history(unused_id)).others


def may_take_over(info: JobInfo) -> bool:
    """Check whether the job may take a table over from deleted tasks. That needs a refresh that the user confirmed."""
    job = info.job
    return bool(job.past and job.past.may_take_over) and job.key.kind != JobKind.PUBLISH and _can_take_over(info)


def _can_take_over(info: JobInfo) -> bool:
    """Check whether this kind of job can take a table over from deleted tasks.

    Its source must be replayable. A command cannot, because its inspection has asked the user before the run. Nor can a
    change stream, which joins a table, or a site or a target, which has only a part of one.
    """
    job = info.job
    return info.replayable and not (job.run_policy.inspects_sinks_first or job.site or job.target or info.follows_log)


def find_obstacle(info: JobInfo, index: int, writers: Sequence[OtherWriter]) -> OtherWriter | None:
    """Return the first of `writers` whose table the job must not add rows to; None if it may share the table."""
    if is_exclusive(info, index):  # it replaces the rows or follows a log, and the sink checks such a job by itself
        return None

    job = info.job
    upserts = info.spec.sink[index].get("mode") == "upsert"
    # A command sets `accept_sink` by itself after its inspection, so the flag is the user's decision only in a task.
    is_accepted = job.past is not None and job.past.accept_sink and not job.run_policy.inspects_sinks_first
    for writer in writers:
        # The writer's tenant is unknown. An upsert may have shared that table all along, so this does not stop it.
        if upserts and not writer.tenant:
            continue
        # Tenants never share a table. A table of sites or targets, or of a task that replaces its rows or follows a
        # log, is shared only if the user has run this task with `--accept-sink`.
        if writer.has_other_tenant(info) or ((writer.is_scope or writer.needs_own_table) and not is_accepted):
            return writer
    return None


async def find_other_owners(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> OtherOwners | None:
    """Find the tasks that keep the job out of its sink, or the deleted tasks from which it may take the sink over.

    Returns None if the sink has no other writers, or if the job simply shares the table with them.
    """
    info = plugins.info
    writers = await _read_other_writers(plugins, index, sink, task, history)
    if not writers:
        return None

    obstacle = find_obstacle(info, index, writers)
    # The job would replace the rows of another task. The sink would refuse this too, but it knows neither the name of
    # that task nor whether it still exists. A job that could not take the table over is left to that refusal, or to its
    # inspection.
    if is_exclusive(info, index) and _can_take_over(info) and (await sink.read_content(task)).has_records:
        obstacle = writers[0]
    # Even without an obstacle, a confirmed refresh takes the table over if its writers are deleted, as after a rename.
    if not (obstacle or may_take_over(info)):
        return None

    known = {writer.task: await _look_up_writer(plugins, writer) for writer in writers}
    is_list_complete = len(writers) < MAX_LISTED_WRITERS  # otherwise a writer that is not listed may still exist
    are_deleted = is_list_complete and all(writer.is_deleted for writer in known.values()) and _can_take_over(info)
    if not (obstacle or are_deleted):
        return None

    if obstacle and is_exclusive(info, index):  # each of them is in the way, so prefer one that is not deleted
        obstacle = min(known.values(), key=lambda writer: writer.is_deleted)
    elif obstacle:
        obstacle = known[obstacle.task]
    generation = max(writer.generation for writer in writers)
    return OtherOwners(obstacle=obstacle, are_deleted=are_deleted, generation=generation)


def list_other_writers(identities: Mapping[str, str]) -> list[OtherWriter]:
    writers = []
    for task, text in identities.items():
        writer = OtherWriter(task=task)
        if other := decode_identity(text):
            writer = OtherWriter(
                task=task,
                name=other.name,
                tenant=other.tenant,
                created_ms=other.created_ms,
                generation=other.generation,
                needs_own_table=other.needs_own_table,
            )
        writers.append(writer)
    return writers


async def _read_other_writers(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> list[OtherWriter]:
    """List the other writers of a sink. It normally names them only to a task that has no identity there.

    A failed first run may have left an identity, so a job that may take the table over asks for all writers. If that
    list may be incomplete, the result is empty.
    """
    identities = history.others
    has_only_tried = history.identity and not history.run
    if has_only_tried and may_take_over(plugins.info) and (await sink.read_content(task)).is_foreign:
        identities = await read_all_writers(plugins, index)
        if len(identities) >= MAX_LISTED_WRITERS:  # some may be missing
            return []
    return [writer for writer in list_other_writers(identities) if writer.task != task]


async def is_restart_in_shared_table(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> bool:
    """Check whether an append or upsert starts over in a table that may also have the rows of other tasks."""
    info = plugins.info
    starts_over = bool(history.run) and history.generation < info.job.generation
    if not (starts_over and info.job.key.kind != JobKind.PUBLISH and _can_take_over(info)):
        return False
    is_folder = info.get_sink_traits(index).has(WritesFiles)
    if is_folder or is_exclusive(info, index) or info.spec.sink[index].get("replace_by"):
        return False
    return (await sink.read_content(task)).is_foreign


async def settle_former_writers(plugins: JobPlugins, index: int, sink: Verifiable, task: str) -> None:
    """Handle a task that starts over in a table to which deleted tasks have written.

    Their rows cannot be replaced: a sink cannot tell an earlier name of this task from a task with another source,
    whose rows may be the only copy. So an upsert gets a warning, and an append raises Permanent. Once the user has
    emptied the table, the task takes it over, unless other writers may still exist.
    """
    info = plugins.info
    writers = list_other_writers(await read_all_writers(plugins, index))
    others = [await _look_up_writer(plugins, writer) for writer in writers if writer.task != task]
    deleted = [writer.name or writer.task for writer in others if writer.is_deleted]
    if not deleted:
        return

    # Taking over would also displace the tasks that still exist, and a full list may leave some of them out.
    is_last_writer = len(deleted) == len(others) and len(writers) < MAX_LISTED_WRITERS
    if not (await sink.read_content(task)).has_records:  # the user has emptied the table, as the remedy below says
        if is_last_writer:
            await sink.take_over(task)
        return

    cause = f"the deleted task {deleted[0]}, perhaps an earlier name of this one, also wrote there"
    remedy = "other tasks still do, so choose another table"
    if is_last_writer:
        remedy = f"to replace all rows, empty the table and {info.suggest_rerun(stream=info.stream_name)}"
    # An upsert can still update its rows by key. An append has no way to replace them.
    if info.spec.sink[index].get("mode") != "upsert":
        raise Permanent(f"an append cannot start over, because {cause}; {remedy}", code="table-taken")
    notice = Notice(FORMER_WRITER_NOTICE, info.stream_name)
    plugins.notices.report(notice.attach(f"starting over deletes no rows, because {cause}; {remedy}"))


def accepts_mask_keys(plugins: JobPlugins, index: int, history: SinkHistory) -> bool:
    """Check whether a small run may join the other writers of a table without `require_same_mask_keys`.

    It may not if one of its mask keys differs from theirs. Nor may the first task that uses a secret, unless the sink's
    list of writers is full. That task must store an identity for later tasks to compare with, and a small run may leave
    only a receipt, a short record that the sink need not list.
    """
    used = _list_used_bindings(plugins.info, index, history)
    if used is None:
        return True

    must_be_listed = has_new_secret(plugins.info, used) and len(history.others) < MAX_LISTED_WRITERS
    return not (must_be_listed or find_changed_secret(plugins, used))


async def require_same_mask_keys(
    plugins: JobPlugins, index: int, sink: Verifiable, task: str, history: SinkHistory
) -> None:
    """Raise Permanent if a new task would add its hashes to those that other tasks have made with another key.

    Before it raises, the job forgets the mask keys that it has recorded, so that a retry may use others.
    """
    if not _find_changed_mask_key(plugins, index, history):
        return
    # The user may have emptied the table in order to change the key. The first task that writes there then removes the
    # earlier writers. It may have done so just now, so they are listed again after the look at the rows.
    if not (await sink.read_content(task)).has_records:
        return
    secret = _find_changed_mask_key(plugins, index, await sink.read_history(task))
    if not secret:
        return

    discard_new_bindings(plugins)
    restart = "drop the table and collect all rows again"
    if plugins.info.get_sink_traits(index).has(WritesFiles):
        restart = "collect all rows again under a new path"
    raise Permanent(
        describe_changed_key(secret),
        remedy=f"restore its earlier value and try again, or {restart}",
        code=MASK_KEY_CODE,
    )


def _find_changed_mask_key(plugins: JobPlugins, index: int, history: SinkHistory) -> str:
    used = _list_used_bindings(plugins.info, index, history)
    return find_changed_secret(plugins, used) if used else ""


def _list_used_bindings(info: JobInfo, index: int, history: SinkHistory) -> list[KeyBinding] | None:
    """List the mask keys of the other writers. Returns None unless the job adds hashes to their rows."""
    if not history.others or not has_mask_keys(info) or is_exclusive(info, index):
        return None
    others = filter(None, map(decode_identity, history.others.values()))
    return [binding for other in others for binding in select_used_bindings(other.mask_keys, other.generation)]


async def _look_up_writer(plugins: JobPlugins, writer: OtherWriter) -> OtherWriter:
    """Return the writer with its name and whether it was deleted, as far as the mesh knows it.

    A task's id derives from its name, so only the time of the submit proves that it is the same task.
    """
    owner = await plugins.find_sink_owner(name_main_task(writer.task))
    if owner is None:
        return writer
    is_deleted = owner.is_deleted and writer.created_ms in owner.created_ms and not writer.is_scope
    return dataclasses.replace(writer, name=owner.name or "", is_deleted=is_deleted)

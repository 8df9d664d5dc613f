"""Finds the checkpoint of a target's change stream, and asks `decide_start` whether it applies.

In the sink, a target has one run for each generation. That run is never published, because each of its commits is
visible at once. So every run of the task, and every call of a command, finds the checkpoint in the same place.
"""

import contextlib

import msgspec
from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition
from collect_node.plugin import FollowsLog, Permanent, Verifiable
from node.core.protocol.jobs import ACCEPT_NEW_HINT, Job, JobKind
from node.core.starts.answers import StartAction, StartReason
from node.core.starts.decide import decide_start
from node.core.starts.inputs import (
    CursorState,
    Intent,
    KnownPast,
    LastRun,
    Owner,
    PlanInputs,
    Reading,
    Request,
    SourceState,
)
from node.execution.host.change_rules import format_owner
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.log_identity import build_log_identity
from node.execution.pipeline.sink_check import read_sink_history
from node.execution.pipeline.task_identity import TaskIdentity, decode_identity
from node.features.targets.origins import hash_source
from node.features.targets.scope import enter_target
from node.spec.targets import Target
from plugins.catalog.capabilities import require_capability
from state.facts import BoundNames


class LogState(msgspec.Struct, frozen=True, kw_only=True):
    """What the checkpoint of a target belongs to. It is the `TaskIdentity.target_log`.

    Attributes:
        task_generation, reset: The last full refresh of the task, and that of the target.
        load_ms: The load time of the last run, in Unix milliseconds.
        template, address: Digests of the source, before and after the values of the target were filled in.

    """

    task_generation: int
    reset: int
    load_ms: int
    template: str
    address: str


async def enter_log(task: JobPlugins, target: Target, scoped: JobPlugins) -> JobPlugins:
    """Return the plugins with which the change stream of a target continues at its checkpoint, or starts over.

    Args:
        task: The plugins of the whole task.
        target: The target to follow.
        scoped: The plugins that `enter_target` has returned for it. They are used to read the sink.

    Raises:
        Permanent: If the rows in the sink are from another job, another address or a later version of the task.

    """
    job = scoped.info.job
    past = job.past
    assert past is not None
    state = LogState(
        task_generation=job.generation,
        reset=job.target_resets.get(target.id, 0),
        load_ms=job.load_ms,
        template=hash_source(task.info),
        address=hash_source(scoped.info),
    )

    generation = 0
    names = job.names
    if (identity := await read_identity(scoped)) is not None:
        start = decide_start(_gather_log_inputs(scoped, identity, state))
        if start.action is StartAction.REFUSE:
            raise _build_stop(scoped.info, identity, _explain_refusal(scoped.info, start.reason))
        generation = start.generation

        # The transforms name or hide fields, so restore the names that the checkpoint has bound and accepted.
        if scoped.binder.needs_sample:
            position = await read_checkpoint(scoped, identity)
            names = add_saved_names(names, position)
            is_earlier = position and position.at * 1000 < job.load_ms  # a retry must not accept what is newer
            # The user accepts the new tables and columns, so those that were held back become known ones.
            if names and is_earlier and ACCEPT_NEW_HINT in task.info.job.hints:
                names = replace(names.add(BoundNames(names.held_back)), held_back={})
        # Each call of a command may be a new task. It takes over the creation time of the first call, because the name
        # of its replication slot depends on that time.
        if job.run_policy.keeps_state_in_sink and identity.is_command:
            past = replace(past, created_ms=(identity.created_ms,))
        # If the target starts over, `verify_sink` must not refuse the rows that it is about to replace.
        past = replace(past, accept_sink=past.accept_sink or generation > identity.generation)

    # All runs of one generation write under one id (`origin`), so each finds the checkpoint of the one before.
    plugins = enter_target(
        task,
        target,
        origin=f"{generation}-log",
        generation=generation,
        past=past,
        names=names,
        attempt=job.attempt,
        dead_budget=job.dead_budget,
        resume=None,
        replaces=False,
        # A command has no lasting revisions to compare with the checkpoint. Its refresh is the new generation.
        stream_resets={} if job.run_policy.keeps_state_in_sink else job.stream_resets,
        arguments=msgspec.to_builtins(state),
    )
    solo = plugins.derive_plugins(replace(plugins.info.job, key=replace(job.key, kind=JobKind.SOLO, shard="0")))
    solo.notices = plugins.notices
    # A temporary replication slot ends with its connection, so the tables are loaded again. Unless the user has asked
    # for a refresh, the sink must then keep the rows that it keeps after a delete.
    if scoped.info.spec.source.get("temporary_slot"):
        solo.buffer_status.is_reload = not _asks_for_refresh(job)
    return solo


def _gather_log_inputs(scoped: JobPlugins, identity: TaskIdentity, state: LogState) -> PlanInputs:
    """Compare the `state` of this run with the one in the `identity` of the sink."""
    job = scoped.info.job
    assert job.past is not None
    is_own = identity.is_command if job.run_policy.keeps_state_in_sink else identity.belongs_to_task(job.past)
    stored: LogState | None = msgspec.convert(identity.target_log, LogState | None)
    is_new_run = stored is None or state.load_ms > stored.load_ms  # what the user has asked of a run applies once
    is_asked = is_new_run and _asks_for_refresh(job)

    # The rows are from a copy that followed no log, or from another job with the same name. There is no checkpoint to
    # continue, so the target stops unless a refresh or an edit replaces them.
    if stored is None or not is_own:
        is_edited = is_own and bool(job.generation)  # an edit has made it follow the log
        refreshes = is_asked or is_edited
        return PlanInputs(
            intent=_describe_intent(refreshes=refreshes, accepts_sink=False),
            past=None,
            owner=Owner.THIS_JOB if refreshes else Owner.NAMESAKE,
            generation=identity.generation,
            is_ahead=False,
            content=None,
        )

    if not job.run_policy.tracks_edits:  # a command
        intent = _describe_intent(refreshes=is_asked, accepts_sink=False)
        past = _recall_command_past(scoped, identity)
        is_outdated = False
    else:
        is_reset = (state.task_generation, state.reset) != (stored.task_generation, stored.reset)
        # The sink knows a later refresh than the mesh, as after a restore of the mesh. Only a new refresh goes on then.
        is_outdated = state.task_generation < stored.task_generation or state.reset < stored.reset
        # `--accept-sink` counts only if the request names this target.
        is_accepted = is_new_run and job.past.accept_sink and job.target in job.targets
        intent = _describe_intent(refreshes=is_reset, accepts_sink=is_asked if is_outdated else is_accepted)
        # The list gives the target another address. If the template differs, the user has edited the task's source, and
        # has decided then whether the checkpoints stay.
        has_moved = state.address != stored.address and state.template == stored.template
        past = _describe_past(identity, CursorState.ADVANCED, SourceState.MOVED if has_moved else SourceState.SAME)
    return PlanInputs(
        intent=intent,
        past=past,
        owner=Owner.THIS_JOB,
        generation=identity.generation,
        is_ahead=is_outdated,
        content=None,
    )


def _describe_intent(*, refreshes: bool, accepts_sink: bool) -> Intent:
    return Intent(
        request=Request.REFRESH if refreshes else Request.NOTHING,
        reading=Reading.LOG,
        appends=False,  # no change is read twice: a log without a position starts over
        states_mode=False,  # only a refresh takes the rows of another job
        accepts_sink=accepts_sink,
        min_generation=0,
    )


def _recall_command_past(scoped: JobPlugins, identity: TaskIdentity) -> KnownPast:
    """A command has no lasting revisions, and no edit tells of its options. So compare those in the `identity`."""
    own = build_log_identity(scoped)
    log = identity.log
    # The checkpoint of a temporary replication slot is useless. A plain mirror loses nothing if it is loaded again.
    gets_lasting_slot = log is not None and log.is_temporary and not own.is_temporary and log.route == own.route
    if gets_lasting_slot and not identity.keeps_rows:
        return _describe_past(identity, CursorState.LOST, SourceState.SAME)

    has_same_options = log is not None and replace(log, key=own.key) == own
    return _describe_past(identity, CursorState.ADVANCED, SourceState.SAME if has_same_options else SourceState.MOVED)


def _describe_past(identity: TaskIdentity, cursor: CursorState, source: SourceState) -> KnownPast:
    """Each commit of a log counts as published, and leaves nothing to finish."""
    return KnownPast(
        generation=identity.generation, is_published=True, cursor=cursor, source=source, last_run=LastRun.FINISHED
    )


def _explain_refusal(info: JobInfo, reason: StartReason) -> str:
    if reason is StartReason.OTHER_COPY:
        return "its rows are from another task or `collect copy` with the same name"
    if reason is StartReason.SINK_AHEAD:
        return "its rows are from a later version of this task"
    if not info.job.run_policy.tracks_edits:
        return "its rows were copied with another address or other options"
    moved = f"If the same database has only moved, {info.suggest_rerun('accept-sink')}"
    return f"its address has changed, so its checkpoint may not apply. {moved}"


def _asks_for_refresh(job: Job) -> bool:
    if job.run_policy.keeps_state_in_sink:
        return bool(job.stream_resets) or job.target in job.target_resets
    return job.replaces or (job.target in job.targets and job.target in job.target_resets)


def _build_stop(info: JobInfo, identity: TaskIdentity, reason: str) -> Permanent:
    owner = format_owner(info.job.key.task, identity.created_ms, info.spec.sink)
    keeps_replication_slot = identity.target_log and not (identity.log and identity.log.is_temporary)
    release = format_release(info, owner) if keeps_replication_slot else ""
    first = f"run `{release}` in the database that it has followed, and " if release else ""
    return Permanent(reason, remedy=(f"to replace its rows, {first}", info.suggest_rerun()), code="connection")


async def read_identity(scoped: JobPlugins) -> TaskIdentity | None:
    return decode_identity((await read_sink_history(scoped, 0)).identity)


async def read_checkpoint(scoped: JobPlugins, identity: TaskIdentity) -> ChangePosition | None:
    """Return the last checkpoint of a target; None if it has none, or if its key is gone."""
    context = replace(scoped.info.build_sink_context(0, shard="0"), run=identity.run, generation=identity.generation)
    async with scoped.open_sink(0) as sink:
        stored = await require_capability(sink, Verifiable).verify_shards(context, ["0"], discard=False)
    with contextlib.suppress(Permanent, msgspec.ValidationError):
        return msgspec.convert(scoped.info.checkpoints.decrypt(stored.get("0")), ChangePosition)
    return None


def add_saved_names(names: BoundNames | None, position: ChangePosition | None) -> BoundNames | None:
    """A name that has matched in a target stays bound there, also after a full refresh."""
    if position is None or not position.names:
        return names
    return msgspec.convert(position.names, BoundNames).add(names)


def format_release(info: JobInfo, owner: str = "") -> str:
    """Return the statements that drop the replication slot of a target; "" if its source has none."""
    source = info.source_class
    return source.format_release(info.spec.source, owner, "") if issubclass(source, FollowsLog) else ""

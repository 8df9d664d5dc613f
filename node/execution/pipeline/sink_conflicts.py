"""Builds the error messages, with their remedies, for a run that `decide_start` does not let write to a sink."""

import datetime as dt
from dataclasses import dataclass

from collect_node._plugin.bookmarks import CURSOR_MOVED
from collect_node._plugin.faults import FULL_REFRESH, NO_FAULT, OTHER_WRITER, REPLACE_SINK, Fault
from collect_node.plugin import Permanent, WritesFiles
from node.core.protocol.jobs import REGION_UNREACHABLE, Job
from node.core.starts.answers import Acceptance, StartReason, TableStart
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.other_writers import OtherOwners
from node.execution.pipeline.sink_inputs import SinkFindings
from node.execution.pipeline.task_identity import TaskIdentity, is_exclusive
from sharding.ids import parse_task_id

_TAKE_OVER = "take it over and replace its records"
_MESH_WENT_BACK = "the mesh was probably restored from an older backup, or has lost data"
_SINK_IS_AHEAD = (StartReason.SINK_AHEAD, StartReason.MISSED_EDIT, StartReason.UNKNOWN_RUN)


class SinkConflict(Permanent):
    """Raised if a sink and the mesh disagree. A full refresh must exceed `generation`, the newest in the sink."""

    def __init__(self, message: str, *, code: str, generation: int, fault: Fault = NO_FAULT) -> None:
        super().__init__(message, code=code, fault=fault)
        self.generation = generation


@dataclass(frozen=True)
class _Explanation:
    """Why a run must stop.

    Attributes:
        risk: What the user accepts by continuing with the rows that the sink has.
        repair: How to get the missing rows without a full refresh, if there is a way.
        is_overlap: Two commands ran at the same time. The `text` says to repeat this one, and no remedy is added.

    """

    code: str
    text: str
    risk: str = "accept the gap"
    cause: str = ""
    repair: str = ""
    is_overlap: bool = False


def build_sink_conflict(info: JobInfo, index: int, findings: SinkFindings, refusal: TableStart) -> SinkConflict:
    """Build the error for a run that must not write to the sink `index`."""
    if text := explain_unheard_run(info.job, refusal.reason) or _explain_unheard_namesake(info, findings, refusal):
        return SinkConflict(text, code=REGION_UNREACHABLE, generation=findings.state.newest_generation)

    if refusal.reason in (StartReason.TAKEN, StartReason.ABANDONED):
        assert findings.owners is not None
        return _build_taken_error(info, index, findings.owners)

    explanation = _explain_refusal(info.job, findings, refusal.reason)
    return _add_remedies(info, explanation, refusal.acceptance, findings.state.newest_generation)


def explain_unheard_run(job: Job, reason: StartReason) -> str | None:
    """Return the error text for a sink that is probably ahead because of a network partition, or else None.

    The rows are good, so no remedy is offered. The run fails instead of waiting, because it has begun at a cursor that
    the other region has already passed.
    """
    if reason not in _SINK_IS_AHEAD or job.past is None or not job.past.unheard_regions:
        return None
    return (
        f"it has a later run, probably from region {' or '.join(job.past.unheard_regions)}, which could not be "
        "reached; this run has stopped so that no row is stored twice, and the next run after the regions have met "
        "again continues from there"
    )


def _explain_unheard_namesake(info: JobInfo, findings: SinkFindings, refusal: TableStart) -> str | None:
    """Return the error text if both sides of a partition have probably accepted this task's name, or else None."""
    unheard = info.job.past.unheard_regions if info.job.past else ()
    identity = findings.state.identity
    if refusal.reason is StartReason.OTHER_COPY and identity is not None and not identity.is_command:
        regions = list(unheard)  # the other task has this id too, so the id does not tell where it ran
    elif refusal.reason is StartReason.TAKEN and findings.owners and (writer := findings.owners.obstacle):
        task = parse_task_id(writer.task)
        has_same_name = writer.name == info.spec.name and not writer.has_other_tenant(info)
        regions = [task.region] if task and has_same_name and task.region in unheard else []
    else:
        regions = []

    if not regions:
        return None
    return (
        f"it was written by another task with the same name, probably in region {' or '.join(regions)}, which could "
        "not be reached; this run has stopped and the rows stay. When the regions have met again, delete the task "
        "that you do not want"
    )


def explain_lost_commits(info: JobInfo) -> SinkConflict:
    """Build the error for a sink that has lost commits of a source that delivers each record only once."""
    text = "it has lost rows that this run committed, and the source cannot deliver them again"
    return _add_remedies(info, _Explanation("sink-behind", text), Acceptance.KEEPS_ROWS, info.job.generation)


def _explain_refusal(job: Job, findings: SinkFindings, reason: StartReason) -> _Explanation:
    run = findings.state.history.run
    match reason:
        case StartReason.OVERTAKEN:
            text = "another call of this job has moved the cursor; run it again"
            return _Explanation(CURSOR_MOVED, text, is_overlap=True)
        case StartReason.OTHER_COPY:
            return _explain_namesake(job, findings.state.identity)
        case StartReason.SINK_AHEAD:
            is_stream = job.stream and job.stream.name
            undone = "perhaps a run was cancelled after it had copied this table with other settings; if not, "
            text = f"it was written by a later version of this task; {undone if is_stream else ''}{_MESH_WENT_BACK}"
            return _Explanation("sink-ahead", text, cause=OTHER_WRITER)
        case StartReason.MISSED_EDIT:
            text = f"it has rows with other transforms from run {run}, which ended before the mesh recorded them"
            return _Explanation("sink-ahead", text, risk="keep these rows")
        case StartReason.UNKNOWN_RUN:
            text = f"it has run {run}, which this mesh does not know, so rows would be stored twice; {_MESH_WENT_BACK}"
            return _Explanation("sink-ahead", text, risk="accept duplicates")
        case StartReason.RESTORED:
            assert findings.review is not None
            text, repair = findings.review.explain_restore()
            return _Explanation("sink-behind", text, repair=repair)
        case _:
            return _Explanation("sink-behind", _describe_gap(job, findings, reason))


def _explain_namesake(job: Job, identity: TaskIdentity | None) -> _Explanation:
    submitted = f", submitted at {_format_time(identity.created_ms)}" if identity else ""
    text = (
        f"it was written by another task with the same name{submitted}: `collect copy`, a task of another mesh, "
        "or one that was deleted. If that task is still in use, choose another sink"
    )
    # A command without a cursor accepts the rows that its inspection has found, so these have come later.
    is_other_call = identity is not None and identity.is_command
    is_overlap = is_other_call and job.run_policy.inspects_sinks_first and job.mode == "full"
    if is_overlap:
        text = "another copy with the same name has written there meanwhile; repeat the command when it has ended"

    risk = "keep its rows and add all rows of the source to them, which doubles rows that have no key"
    return _Explanation("sink-foreign", text, risk=risk, cause=OTHER_WRITER, is_overlap=is_overlap)


def _format_time(ms: int) -> str:
    return f"{dt.datetime.fromtimestamp(ms / 1000, dt.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _describe_gap(job: Job, findings: SinkFindings, reason: StartReason) -> str:
    assert job.past is not None
    expected = job.past.last_run_with_records
    if reason is StartReason.SINK_BEHIND:
        return (
            f"its last run is {findings.state.history.run}, but run {expected} was published later; it was probably "
            "restored from a backup, or failed over to a replica that was behind"
        )
    if reason is StartReason.NO_TRACE:
        return (
            f"it has no trace of the earlier runs, up to run {expected}; it was probably removed or replaced. Remove "
            "any rows that are left there before you collect them again"
        )

    assert reason is StartReason.ROWS_MISSING
    hint = "If another program removes them on purpose, set expect.consumed = true"
    return f"published rows are missing: {findings.state.missing}. {hint}"


def _add_remedies(
    info: JobInfo, explanation: _Explanation, acceptance: Acceptance | None, generation: int
) -> SinkConflict:
    """Build the error with its remedies: a repair or else a full refresh, and accepting the sink."""
    if explanation.is_overlap:
        fault = Fault(cause=explanation.cause)
        return SinkConflict(explanation.text, code=explanation.code, generation=generation, fault=fault)

    spec = info.spec
    remedies = []
    if info.replayable and not explanation.repair:
        remedies.append(FULL_REFRESH)
    if acceptance:
        remedies.append("accept-sink")
    if acceptance in (Acceptance.DELETES_OLDER_ROWS, Acceptance.REPLACES_ROWS):
        remedies.append(REPLACE_SINK)

    sentences = [explanation.text]
    # For a full task, accepting the sink and a full refresh both replace all rows, so only one is suggested.
    takes_over = acceptance is Acceptance.REPLACES_ROWS
    is_same_remedy = takes_over and info.replayable and spec.mode == "full" and not spec.sites
    if explanation.repair:
        sentences.append(f"To append the rows after that, {explanation.repair}")
    elif info.replayable:
        refresh = _TAKE_OVER if is_same_remedy else "delete its rows and collect everything again"
        sentences.append(f"To {refresh}, {info.suggest_rerun(stream=info.stream_name)}")
        if info.job.past and info.job.past.accept_sink and generation > info.job.generation:
            sentences.append("If this run was a full refresh, repeat it: the task now knows the sink's version")
    if acceptance and not is_same_remedy:
        accept = str(info.suggest_rerun("accept-sink"))
        if accept:
            sentences.append(f"To {_describe_acceptance(acceptance, explanation)}, {accept}")

    fault = Fault(cause=explanation.cause, remedies=tuple(remedies))
    return SinkConflict(". ".join(sentences), code=explanation.code, generation=generation, fault=fault)


def _describe_acceptance(acceptance: Acceptance, explanation: _Explanation) -> str:
    if acceptance is Acceptance.REPLACES_ROWS:
        return _TAKE_OVER
    if acceptance is Acceptance.DELETES_OLDER_ROWS:
        return "accept the gap and delete its older records"
    return explanation.risk


def _build_taken_error(info: JobInfo, index: int, owners: OtherOwners) -> SinkConflict:
    writer = owners.obstacle
    assert writer is not None
    replaces = is_exclusive(info, index)
    code = "folder-taken" if replaces and info.get_sink_traits(index).has(WritesFiles) else "table-taken"
    # A folder keeps the runs of its earlier owner, so the refresh that takes it must exceed their generation.
    generation = max(info.job.generation, owners.generation)
    if writer.has_other_tenant(info):
        return SinkConflict("it belongs to another tenant; choose another sink", code=code, generation=generation)

    text = f"it belongs to task {writer.name or writer.task}"
    fault = NO_FAULT
    if owners.are_deleted:
        keep = "choose another sink" if replaces else info.suggest_rerun("accept-sink")
        refresh = info.suggest_rerun(stream=info.stream_name)
        text += f", which was deleted; to take it over and replace its rows, {refresh}. To keep them, {keep}"
        fault = Fault(cause=OTHER_WRITER, remedies=(FULL_REFRESH,) if replaces else (FULL_REFRESH, "accept-sink"))
    elif replaces and info.spec.mode == "full" and not info.job.run_policy.inspects_sinks_first:
        place = "folder" if code == "folder-taken" else "table"
        options = 'mode = "append"' if place == "folder" else 'a key or mode = "append"'
        text += f"; this task would replace its rows. To let many tasks write one {place}, give each sink {options}"
        if writer.needs_own_table:
            text += f", and begin with a new {place}. If that task is gone, remove its copy"
    elif replaces:
        text += ", which is not known to be deleted; choose another sink"
        text += ", or if that task is gone, remove its copy" if writer.needs_own_table else ", or another write mode"
    else:
        text += ", which replaces or mirrors it; choose another sink"
        if not info.job.run_policy.inspects_sinks_first:
            text += f", or if that task is gone, {info.suggest_rerun('accept-sink')}"
    return SinkConflict(text, code=code, generation=generation, fault=fault)

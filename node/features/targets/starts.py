"""Describes one table of a target to `decide_start`, and words its answer.

`stream_starts` has already planned the table as it would for any task. This module adds the inputs that only the sink
knows, because a target has no steward that would have seen its address change, and no user whom it could ask.
"""

import dataclasses
import shlex
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node._plugin.faults import OTHER_WRITER, Fault
from collect_node._plugin.notices import as_warning
from collect_node._plugin.remedies import RemedyPart
from collect_node.plugin import Permanent, SinkHistory
from node.core.protocol.jobs import REGION_UNREACHABLE
from node.core.starts.answers import StartAction, StartReason, TableStart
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
from node.execution.host.job_info import JobInfo
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.stream_starts import find_known_generation, is_refreshed
from node.execution.pipeline.failed_refresh import has_failed_refresh, roll_back_refresh
from node.execution.pipeline.sink_check import read_sink_history
from node.execution.pipeline.sink_conflicts import explain_unheard_run
from node.execution.pipeline.task_identity import TaskIdentity
from node.features.targets.states import TargetTableState
from node.spec.effective import compute_lower_bound, deletes_rows
from node.spec.streams import choose_cursor_field, merge_stream_rules, narrow_spec
from node.spec.write_modes import find_stated_mode, hash_filter
from plugins.catalog.capabilities import ListsKeys
from state.facts import StreamPlan, StreamState


async def read_valid_history(plugins: JobPlugins, *, refreshes: bool) -> SinkHistory:
    """Read the history of a table, after withdrawing a failed refresh that this run does not repeat.

    The refresh of a task is in its ledger, and stays due until it is published. A command's refresh ends with its call.
    """
    job = plugins.info.job
    history = await read_sink_history(plugins, 0)
    is_abandoned = job.run_policy.keeps_state_in_sink and has_failed_refresh(plugins.info, 0, history)
    if refreshes or not is_abandoned:
        return history

    async with plugins.open_sink(0) as sink:
        await roll_back_refresh(sink, job.key.task, history)
    return await read_sink_history(plugins, 0)


def refuse_full_sweep(info: JobInfo, before: StreamPlan) -> None:
    """Raise Permanent if a command with `on_delete` leaves out the cursor with which a table was copied `before`.

    A target has one bookmark, so this run would drop the cursor, which alone shows that the source was restored.
    """
    spec = info.spec
    is_full = (merge_stream_rules(spec, before.name).mode or spec.mode) == "full"
    is_sweep = not info.job.run_policy.tracks_edits and is_full and before.cursor_field and deletes_rows(spec.sink[0])
    if not (is_sweep and issubclass(info.source_class, ListsKeys)):
        return

    remedy = f"add --incremental {shlex.quote(before.cursor_field)}"
    if spec.source.get("query"):  # its keys cannot be listed
        remedy += f", which keeps the deleted rows of a query; to replace all rows, {info.suggest_rerun()}"
    raise Permanent("on_delete needs the target's cursor to notice a restored source", remedy=remedy, code="target")


@dataclass(frozen=True, kw_only=True)
class KnownTable:
    """A table of a target that an earlier run has published.

    Attributes:
        plugins: The plugins of the target, with the states of its tables.
        before: What that run has left.
        now: What this run would leave, with its plan.
        identity: The identity that the last writer has stored in the sink.
        is_listed: The status of the target names the table, so a command has seen it before it began.

    """

    plugins: JobPlugins
    before: TargetTableState
    now: TargetTableState
    identity: TaskIdentity | None
    is_listed: bool

    def plan_start(self) -> StreamPlan:
        """Return the plan with which the table is read. Raises Permanent if its start is refused."""
        inputs = self._gather_inputs()
        start = decide_start(inputs)
        stream = self._stream

        # The reload of a task is due until a run has published the table, so a refusal would stop that for good.
        if start.reason is StartReason.WOULD_DOUBLE and not self._info.job.run_policy.keeps_state_in_sink:
            self._warn(f"it has no key, so it was not reloaded; to replace its rows, {self._info.suggest_rerun()}")
            intent = dataclasses.replace(inputs.intent, request=Request.NOTHING)
            start = decide_start(dataclasses.replace(inputs, intent=intent))
            stream = self._read_from(replace(stream, reload=self.before.stream.plan.reload), self.before.stream.cursor)

        if start.action is StartAction.REFUSE:
            raise self._build_refusal(start.reason)
        if start.action is StartAction.RELOAD:
            return self._plan_reload(start)
        return stream

    @property
    def _info(self) -> JobInfo:
        return self.plugins.info

    @property
    def _stream(self) -> StreamPlan:
        return self.now.stream.plan

    @property
    def _upserts(self) -> bool:
        return narrow_spec(self._info.spec, self._stream, self._info.registry).sink[0].get("mode") == "upsert"

    # ---- the inputs

    def _gather_inputs(self) -> PlanInputs:
        """Compare the plan of this run with the state that the last one has left in the sink."""
        job = self._info.job
        stream = self._stream
        state = job.stream_states[stream.name]
        assert job.past is not None

        has_cursor = "incremental" in (stream.mode, state.plan.mode)
        # The user confirms the edit of a task. A command just comes with other options, which must not drop a history.
        compares_rules = not job.run_policy.tracks_edits and state.plan.mode != "full"
        has_other_rules = compares_rules and stream.rules_hash != state.plan.rules_hash
        # The plan has a new generation if an edit makes the earlier rows invalid, such as a new cursor column.
        is_edited = stream.generation != state.plan.generation and not has_other_rules
        # The rows came from another address, or by other rules. A full copy may move, because it has no cursor to keep.
        has_moved = has_other_rules or (has_cursor and self._has_other_source())
        # The user has refreshed just this target. That replaces even the rows of a later version of the task.
        is_refreshed_alone = job.target_resets.get(job.target, 0) > state.plan.reset

        intent = Intent(
            request=self._find_request(state, is_edited=is_edited),
            reading=Reading.INCREMENTAL if stream.mode == "incremental" else Reading.FULL,
            # A full copy reads all rows in every run, so a reload would double nothing more.
            appends=has_cursor and not self._upserts,
            states_mode=bool(find_stated_mode(self._info.task_spec, stream.name, 0)),
            accepts_sink=job.past.accept_sink or is_refreshed_alone,
            min_generation=job.generation,
        )
        past = KnownPast(
            generation=state.plan.generation,
            is_published=bool(state.published),
            cursor=self._describe_cursor(state),
            source=SourceState.MOVED if has_moved else SourceState.SAME,  # an altered one has failed the plan
            last_run=LastRun.FINISHED,  # the id of an interrupted run shows whether it can be continued; see `tables`
        )
        return PlanInputs(
            intent=intent,
            past=past,
            owner=Owner.NAMESAKE if self._name_other_copy() else Owner.THIS_JOB,
            generation=find_known_generation(job, stream, state),
            # The task's generation went back, as when it was deleted and submitted again under the same name.
            is_ahead=self.identity is not None and state.plan.task_generation > job.generation,
            content=None,
        )

    def _find_request(self, state: StreamState, *, is_edited: bool) -> Request:
        if is_edited or is_refreshed(self._info.job, self._stream, state):
            return Request.REFRESH
        return Request.RELOAD if self._stream.reload > state.plan.reload else Request.NOTHING

    def _describe_cursor(self, state: StreamState) -> CursorState:
        if self._explain_lost_cursor():
            return CursorState.LOST
        return CursorState.AT_START if state.cursor is None else CursorState.ADVANCED

    def _explain_lost_cursor(self) -> str:
        """Say why the stored cursor counts as missing; "" if it does not."""
        if self.before.sealed:
            return "its cursor was encrypted with another key"

        # The cursor of a command belongs to its server, as it does without targets. See `replaced_server` for appends.
        ids = (self.before.database, self.now.database)
        has_other_server = all(ids) and ids[0] != ids[1]
        if has_other_server and self._info.job.run_policy.keeps_state_in_sink and self._upserts:
            return "another server answers at its address"
        return ""

    def _has_other_source(self) -> bool:
        return self._has_other_address() and not self._is_same_database()

    def _has_other_address(self) -> bool:
        """If an edit of the task has changed the source, the user has decided then whether the cursors stay."""
        is_edited = self.before.template != self.now.template and self._info.job.run_policy.tracks_edits
        return self.before.address != self.now.address and not is_edited

    def _is_same_database(self) -> bool:
        now = self.now
        return bool(now.database) and (self.before.database, self.before.reading) == (now.database, now.reading)

    def _name_other_copy(self) -> str:
        """Check whether another `collect copy` has written the rows with this target's id.

        A command normally asks about such rows before its run. This finds the cases that it could not see then.

        Returns:
            The word for the error message, or "" if there is no conflict. "list": another list of targets has used the
            same id for another source. "copy": the rows are from another command, or this one might lose some of them.

        """
        job = self._info.job
        identity = self.identity
        has_rows = self.before.stream.published_with_records
        # Only a command inspects its sinks first, and only rows that an earlier run has published can conflict.
        if not (job.run_policy.inspects_sinks_first and job.past and identity and has_rows):
            return ""

        refreshes = bool(job.stream_resets)
        # For example, two lists of customers both have the id 1, each for a database of its own.
        if self.before.listing != self.now.listing and self._has_other_source() and not refreshes:
            return "list"

        # The earlier copy has kept deleted rows or used another filter, so replacing its rows may lose some.
        row_filter = hash_filter(narrow_spec(self._info.undated.spec, self._stream, self._info.registry))
        has_more_rows = identity.keeps_rows or identity.row_filter != row_filter
        drops_rows = has_more_rows and self._stream.mode == "full" and not refreshes
        # Another command may reach the same database at another address, which is no conflict.
        is_other_request = identity.request != job.past.request and not self._is_same_database()
        # If the status of the target names the table, the command has already seen these rows before its run.
        return "copy" if not self.is_listed and (is_other_request or drops_rows) else ""

    # ---- the answer

    def _plan_reload(self, start: TableStart) -> StreamPlan:
        stream = replace(self._stream, generation=start.generation)
        if stream.reload <= self.before.stream.plan.reload:  # nobody has asked for it
            self._warn(f"{self._explain_lost_cursor()}, so all rows are read and updated by key")
            stream = replace(stream, reload=self.before.stream.plan.reload + 1)
        if stream.cursor_field:  # the plan has kept the earlier column, but a command may name another one now
            spec = self._info.spec
            stream = replace(stream, cursor_field=choose_cursor_field(spec, merge_stream_rules(spec, stream.name)))
        return self._read_from(stream, None)

    def _read_from(self, stream: StreamPlan, cursor: object) -> StreamPlan:
        spec = narrow_spec(self._info.spec, stream, self._info.registry)
        if spec.incremental is not None:
            return replace(stream, cursor=cursor, since=compute_lower_bound(spec, cursor))
        # Without a cursor field, the cursor is the position at which the last run ended.
        has_position = cursor is not None or (stream.name and stream.since)
        return replace(stream, cursor=cursor, since=(cursor, False) if has_position else None)

    def _warn(self, text: str) -> None:
        name = self._stream.name
        self.plugins.notices.report(as_warning(f"{name}: {text}" if name else text))

    def _build_refusal(self, reason: StartReason) -> Permanent:
        if text := explain_unheard_run(self._info.job, reason):
            return Permanent(text, code=REGION_UNREACHABLE)

        refresh = ("to replace its rows, ", self._info.suggest_rerun())
        match reason:
            case StartReason.MOVED:
                return self._refuse_move(refresh)
            case StartReason.OTHER_COPY:
                problem = f"the sink has rows with this id from another {self._name_other_copy()}"
                remedy = "use other ids, or to say what you mean, add --write-mode replace|append|upsert"
                return Permanent(problem, remedy=remedy, code="target")
            case StartReason.SINK_AHEAD:
                problem = "it was written by a later version of this task, or by another task with the same name"
                return Permanent(problem, remedy=refresh, code="sink-ahead", fault=Fault(cause=OTHER_WRITER))
            case _:
                return Permanent(self._explain_lost_cursor() or reason.value, remedy=refresh, code="checkpoint")

    def _refuse_move(self, refresh: tuple[RemedyPart, ...]) -> Permanent:
        info = self._info
        remedy = refresh
        if self._upserts:
            remedy = ("to read all its rows again and update them by key, ", info.suggest_rerun("reload"))
        if info.job.run_policy.inspects_sinks_first:
            return Permanent("its cursor belongs to another address or other options", remedy=remedy, code="connection")

        remedy = (*remedy, "; if the same data has only moved, ", info.suggest_rerun("accept-sink"))
        return Permanent("its address has changed, so its cursor may not apply", remedy=remedy, code="connection")

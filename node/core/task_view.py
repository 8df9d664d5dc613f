"""A task as the API shows it: state and reason, runs, shards, coverage, errors.

All of it is read from the core's memory. The steward also knows the run in progress; other replicas know only what is
in the ledger. `wall_ms` is the time of the answer.
"""

import datetime as dt
import functools
import heapq
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node._plugin.faults import Fault
from collect_node._plugin.outcomes import DOUBT, GAP
from collect_node.schema.spec import MANUAL
from collect_node.schema.tasks import (
    MAX_RECENT_RUNS,
    QUARANTINED,
    AvoidedHost,
    Coverage,
    DeadLetterItem,
    ErrorEntry,
    Forecast,
    ForecastRange,
    LostEdit,
    PrunedRuns,
    RecentRun,
    RecordCounts,
    Run,
    Shard,
    TargetSummary,
    Task,
    is_same_run,
)
from gossip.identity import NodeId
from node.core.change_view import describe_changes, is_cancelled
from node.core.conflict_view import explain_superseded_task, list_conflict_warnings, redact_urls
from node.core.forecast.past_runs import GOOD_STATES
from node.core.forecast.prediction import estimate_remaining_seconds
from node.core.machine import Core
from node.core.protocol.run_notes import list_notes, select_source_fields
from node.core.scheduling.bound_names import describe_held_names
from node.core.scheduling.dead_letters import hide_position, hide_record
from node.core.scheduling.dependencies import list_awaited_tasks
from node.core.scheduling.queue import BacklogItem
from node.core.scheduling.rate_queues import RateQueue
from node.core.scheduling.restarts import collect_fingerprints, find_successor
from node.core.scheduling.run import LiveRun
from node.core.scheduling.run_start import find_cursor, list_covered_range_parts
from node.core.scheduling.shards import OPEN_STATES
from node.core.scheduling.task import LiveTask
from node.core.shard_view import ShardReader, ShardStatus
from node.core.status_view import choose_task_status
from node.spec.diff_tasks import is_diff_task
from node.spec.due import format_due_time
from node.spec.edits import apply_spec_changes
from node.spec.effective import EffectiveSpec
from node.spec.endpoints import build_label
from node.spec.masks import conceal_cursor, conceal_position
from node.spec.streams import list_all_transforms
from sharding.ids import TaskId
from sharding.ownership import NO_TOKEN
from state import coverage as ranges
from state import merge
from state.commands import Home
from state.entries import BulkFailure, RunFacts, SubmissionFacts, TaskFacts
from state.facts import FIRST_RUN, STAGES, BoundNames, RunFact, ShardProgress, TargetTotals, Totals, split_shard_key
from state.ledger import Ledger
from state.merge import RunRequest
from state.summaries import is_run_pruned

NO_FACTS = TaskFacts()
NO_RUN = RunFacts()
_NOT_STARTED = ShardProgress(NO_TOKEN, "pending")
_AWAITS_REQUEST = "waits for the request for this run from another node; cancel it if that node is lost"
FAILING = "failing"
"""How a scheduled task is counted after a failed run. Users see it among the failed tasks, but it has not ended."""


def totals_to_records(totals: Totals) -> RecordCounts:
    changed = {reason: count for reason, (count, _, _) in totals.changed.items()}
    dropped = {
        f"{reason} ({example})" if example else reason: count for reason, (count, example, _) in totals.drops.items()
    }
    return RecordCounts(totals.read, totals.written, totals.skipped, totals.dead, dropped, changed)


def _add_targets(task: Task, totals: TargetTotals) -> None:
    states = {
        "failed": totals.failed,
        "gone": totals.gone,
        "missing": totals.missing,
        "pending": totals.lacking - totals.failed,
        "succeeded": totals.succeeded,
    }
    errors = {target: error for target, error, _ in totals.errors}
    task.targets = TargetSummary(
        states={state: count for state, count in states.items() if count > 0},
        errors=errors,
        faults={target: fault for target, _, fault in totals.errors if fault},
        list_error=totals.list_error or None,
    )

    has_copy = totals.succeeded or (task.copied_at and totals.listed)
    task.copied_at = format_timestamp(totals.oldest_success_ms) if has_copy else None


def list_avoided_hosts(task: LiveTask, wall_ms: int) -> list[AvoidedHost]:
    return [
        AvoidedHost(
            host=failure.fault.host,
            node=failure.node,
            error=failure.error,
            fault=failure.fault,
            failed_at=format_timestamp(failure.at_ms),
            succeeded_on=list(failure.succeeded_on),
        )
        for failure in task.list_shown_host_failures(wall_ms)
    ]


class TaskReader:
    """Reads one task at one moment. Raises KeyError if the task is not there."""

    def __init__(self, core: Core, task: TaskId, wall_ms: int, ledger: Ledger | None = None) -> None:
        """Open the task. Pass `ledger` if the task's facts are not in the core's memory."""
        ledger = ledger or core.replicator.ledgers[task.slot]
        self.submission: SubmissionFacts = ledger.submissions[task.submission]
        if task.task_index not in self.submission.present:
            raise KeyError(str(task))
        self.core = core
        self.id = task
        self.wall_ms = wall_ms
        self.facts = self.submission.tasks.get(task.task_index, NO_FACTS)
        if self.facts is NO_FACTS and self.submission.bulk_commands:
            self.facts = TaskFacts(commands=self.submission.list_commands(task.task_index))
        self.desired = core.scheduler.compute_desired_state(self.submission.tenant, self.facts.commands)
        self._ledger = ledger
        self.live_task = core.scheduler.tasks.get(task) or LiveTask(task, self.submission, self.effective, self.desired)
        self.live_run: LiveRun | None = self.live_task.run

    @functools.cached_property
    def raw_spec(self) -> bytes:
        """The spec as it was submitted. Reading it from the document costs time, so it happens only on demand."""
        return self._ledger.get_spec(self.id.submission, self.id.task_index)

    @functools.cached_property
    def effective(self) -> EffectiveSpec:
        return apply_spec_changes(self.raw_spec, self.desired)

    @property
    def home(self) -> Home:
        return self.desired.get_home(self.submission)

    # ---- state

    def get_state(self) -> tuple[str, str | None, str]:
        """Return the task's state, a human-readable reason, and `Task.reason_code`."""
        request = self.live_task.find_next_request()
        started = self._has_run_started(request)
        if self.desired.paused and (request is not None or self.live_task.recurring):
            return "paused", *self._explain_pause()
        if request is not None and self.live_task.is_awaiting_command(request):
            return "running", _AWAITS_REQUEST, "waiting"
        if request is not None and not started and (deferral := self._explain_deferral(request)):
            return "pending", deferral, "waiting"

        if request is not None and (key_wait := self._explain_key_wait()):
            return "pending", key_wait, "waiting"

        waits = explain_waiting_task(self.core, self.live_task) if started or request is not None else None
        code = "waiting" if waits else ""
        if started and waits:
            return "running", waits, code
        if started:
            return "running", *self._explain_live_run()
        # A run that a user has requested makes the task pending. One that is due by its schedule is handled below.
        if request is not None and request.kind != "schedule":
            return "pending", waits, code
        if self.live_task.recurring:
            return self._get_recurring_state(request, waits, code)
        return *self._get_final_state(), ""

    def _explain_key_wait(self) -> str | None:
        """Say for which `rate_key` or server the task waits in the backlog; None if it does not."""
        queue = self._find_key_queue()
        if queue is None:
            return None

        from node.core.outage_view import explain_outage  # a copy starts faster without it

        outages = self.core.steward.outages
        outage = outages.find_outage(queue)
        return explain_outage(outages, outage) if outage else queue.reason

    def _find_key_queue(self) -> RateQueue[BacklogItem] | None:
        """Return the queue that holds the task back. Only its steward knows."""
        scheduler = self.core.scheduler
        rate_queues = scheduler.backlog.rate_queues
        if not rate_queues.has_items:
            return None
        if self.live_run is not None:
            return None if self.live_task.leased_count else rate_queues.find_queue(self.live_task)

        if self.id in scheduler.tasks:
            return None
        for group in scheduler.bulk.get((self.id.slot, self.id.submission), ()):
            # A bulk submit puts at most 500 tasks into a submission, so this search is short.
            if group.priority == self.effective.priority and self.id.task_index in group.pending:
                return rate_queues.find_queue(group)
        return None

    def _explain_deferral(self, request: RunRequest) -> str | None:
        """Say what the run of a deferred task waits for; None if it may start."""
        if self.live_task.awaits_start_time(request, self.wall_ms):
            return f"starts at {format_timestamp(self.live_task.start_ms)}"
        if not self.live_task.awaits_batch(request):
            return None
        wait = self.live_task.find_batch_wait(request)  # only the steward has one
        reason = f"waits for the batch {self.effective.spec.after_batch} to end"
        return f"{reason}: {wait.progress}" if wait and wait.progress else reason

    def _explain_pause(self) -> tuple[str, str]:
        """Return the reason for the pause, and its code."""
        if self.desired.superseded_by:
            return explain_superseded_task(str(self.id), self.desired.superseded_by), ""
        if self.desired.quarantine:
            return f"{QUARANTINED}: {self.desired.quarantine}", QUARANTINED

        reason = "paused"
        who = self.desired.paused_by
        if self.desired.paused_with_tenant:
            reason = f"its tenant {self.submission.tenant} is paused"
            who = self.core.scheduler.paused_tenants.get(self.submission.tenant, "")
        if who:
            reason += f" by {who}"
        stopping = len(self.live_run.list_leased_shards()) if self.live_run is not None else 0
        if stopping:
            return f"{reason}; shards still committing: {stopping}", "stopping"
        return reason, ""

    def _get_recurring_state(
        self, request: RunRequest | None, waits: str | None, code: str
    ) -> tuple[str, str | None, str]:
        """Return the state, reason and reason code of a recurring task between its runs.

        `waits` and `code` say why a due run cannot start, if that is the case.
        """
        if (labels := self.effective.spec.sites) is not None:
            selection = ", ".join(f"{key}={value}" for key, value in labels.items())
            return "scheduled", f"runs at the sites with {selection}" if labels else "runs at all sites", ""
        if request is not None and self.effective.spec.after:
            return "pending", waits, code
        if waits:
            return "scheduled", waits, code

        last_run = self._explain_last_run()
        trigger = "runs only when asked" if self.effective.spec.schedule == MANUAL else self._explain_after()
        reason = "; ".join(filter(None, (last_run, trigger)))
        return "scheduled", reason or None, "last-run" if last_run else ""

    def _explain_after(self) -> str | None:
        after = self.effective.spec.after
        upstream = self.live_task.upstream
        if upstream is None or upstream.after != after:
            return f"waits for {', '.join(after)} to succeed" if after else None
        awaited = list_awaited_tasks(self.submission, self.facts, self.desired, upstream)
        names = ", ".join(f"{task.name} ({task.status})" for task in awaited)
        return upstream.problem or f"waits for a new successful run of {names}"

    def _has_run_started(self, request: RunRequest | None) -> bool:
        if self.live_run is not None:
            if self.live_task.admission_limits and not self.live_run.has_begun:
                return False  # its key has admitted it, and it waits for a place
            return self.live_run.phase != "plan" or bool(self.live_run.list_leased_shards())
        if request is None:
            return self.live_task.has_unrecorded_end
        run = self.facts.runs.get(request.run)
        if run is not None and run.facts:
            return True
        return self.core.scheduler.find_bulk_group(self.id) is not None

    def _explain_live_run(self) -> tuple[str | None, str]:
        if (run := self.live_run) is None:
            return None, ""
        if run.cancelled_since is not None and run.phase != "publish":
            return "being cancelled; its last commit may still be under way", ""
        if (shard := run.find_retried_shard()) is not None:
            where = "" if run.loaded else f"shard {shard.key}: "
            return f"{where}{shard.error} (attempt {shard.attempt})", "retrying"
        if run.loaded is not None:
            total = len(run.effective.spec.steps)
            step = f"at step {min(total, (run.step.position or 0) + 1)} of {total}"
            return step if run.effective.spec.has_only_steps else f"published; {step}", ""
        return {"plan": "being planned", "wait": "being planned", "publish": "being published"}.get(run.phase), ""

    def _explain_last_run(self) -> str | None:
        if (outcome := self._find_last_outcome()) is None:
            return None
        state, reason, _ = outcome
        return f"last run {state}: {reason}" if reason else f"last run {state}"

    def _get_final_state(self) -> tuple[str, str | None]:
        """Return the state and the reason of a task that has no run left to do."""
        ended = self._find_last_outcome()
        if self.desired.cancelled_at >= 0 and self.effective.starts_itself:
            return "cancelled", None
        if not ended:
            return "cancelled", "cancelled before it ran"
        # A cancel dismisses a failure, but not that of a run which was requested later.
        if ended[0] == "failed" and is_cancelled(self.live_task):
            return "cancelled", None
        return ended[:2]

    def get_last_run_state(self) -> str | None:
        """Return how the last run ended; None if none has."""
        ended = self._find_last_outcome()
        return ended[0] if ended else None

    def find_failure_cause(self) -> str | None:
        """Return the error of the last run that has ended; None if it had none and has not failed."""
        state, error, _ = self._find_last_outcome() or (None, None, None)
        if state == "failed" and not error:
            return "no reason is known"
        return error

    def _find_last_source_run(self) -> str | None:
        """Name the last run that has ended. A replay of dead letters reads no source, so it is skipped."""
        replays = self.live_task.replay_runs
        ended = (name for name in self._iter_run_names() if name not in replays and self._get_run_outcome(name))
        return next(ended, None)

    def find_run_error(self) -> str | None:
        """Return the error of the last run that has read the source; None if it has only rejected rows."""
        name = self._find_last_source_run()
        fact = merge.find_run_fact(self.facts, name) if name else None
        return fact.error if fact and fact.error else None

    def list_run_warnings(self) -> list[str]:
        """Return the warnings and the changed values of the last run that has read the source."""
        name = self._find_last_source_run()
        if name is None:
            return []
        totals = self._open_shards(name).sum_totals()
        error = self.find_run_error()
        warnings = [text for text in totals.warnings if text != error]  # a gap is both
        return [*warnings, *(f"values changed in {reason}" for reason in totals.changed)]

    def find_last_fault(self) -> Fault | None:
        ended = self._find_last_outcome()
        return ended[2] if ended else None

    def get_counted_state(self) -> str:
        """Return the state, or `FAILING` if the schedule is in force and the last run failed."""
        state = self.get_state()[0]
        failing = state != "paused" and self.live_task.recurring and self.get_last_run_state() == "failed"
        return FAILING if failing else state

    def _find_last_outcome(self) -> tuple[str, str | None, Fault | None] | None:
        return next(filter(None, map(self._get_run_outcome, self._iter_run_names())), None)

    def _get_run_outcome(self, name: str) -> tuple[str, str | None, Fault | None] | None:
        """Return the state, the error and the fault of a run; None if it has not ended."""
        if name == FIRST_RUN and (outcome := self.submission.find_outcome(self.id.task_index)):
            return outcome.group.state, None, None
        if failure := self.live_task.find_bulk_failure(name):
            return "failed", failure.error, failure.fault
        fact = merge.find_run_fact(self.facts, name)
        return (fact.state, fact.error or None, fact.fault) if fact and fact.state in merge.TERMINAL else None

    # ---- runs

    def list_runs(self) -> list[Run]:
        """Return the runs that are kept, oldest first."""
        return [self._describe_run(name) for name in reversed(list(self._iter_run_names()))]

    def list_recent_outcomes(self) -> list[RecentRun]:
        """Return the last runs that have ended, oldest first. It is cheaper than `list_runs`: no shard is read."""
        outcomes = []
        for name in reversed(list(islice(self._iter_run_names(), MAX_RECENT_RUNS + 1))):
            bulk = self.submission.find_outcome(self.id.task_index) if name == FIRST_RUN else None
            if bulk:
                outcomes.append(RecentRun(bulk.group.state, format_timestamp(bulk.at_ms), bulk.group.written))
                continue
            if failure := self.live_task.find_bulk_failure(name):
                outcomes.append(RecentRun("failed", format_timestamp(failure.at_ms), 0))
                continue
            fact = merge.find_run_fact(self.facts, name)
            if fact and fact.state in merge.TERMINAL:
                outcomes.append(RecentRun(fact.state, format_timestamp(fact.finished_ms), fact.totals.written))
        return outcomes[-MAX_RECENT_RUNS:]

    def has_run(self, name: str) -> bool:
        if self.live_task.effective.spec.sites is not None:
            return False  # any runs are those of a deleted task with this name
        if self.live_run is not None and name == self.live_run.name:
            return True
        task = self.live_task
        is_known = name in self.facts.runs or task.has_bulk_outcome(name) or bool(task.find_bulk_failure(name))
        return is_known and not is_run_pruned(self.facts.summaries, name)

    def _iter_run_names(self) -> Iterator[str]:
        """Yield the ids of the runs that are kept, newest first."""
        # A run that ended in bulk has no facts of its own, and the open run may have none yet.
        possible = {FIRST_RUN, self.live_run.name} if self.live_run else {FIRST_RUN}
        without_facts = sorted((name for name in possible if name not in self.facts.runs), reverse=True)
        if not self.facts.runs:  # a small task
            return filter(self.has_run, without_facts)
        return filter(self.has_run, heapq.merge(reversed(self.facts.runs), without_facts, reverse=True))

    def _describe_bulk_run(self) -> Run:
        outcome = self.submission.find_outcome(self.id.task_index)
        assert outcome is not None
        group = outcome.group
        fields = self.submission.merge_findings(self.id.task_index).fields
        return Run(
            id=FIRST_RUN,
            state=group.state,
            scheduled_at=format_timestamp(self.submission.created_ms),
            started_at=format_timestamp(outcome.load_ms or self.submission.created_ms),
            finished_at=format_timestamp(outcome.at_ms),
            shards={group.state: 1},
            records=RecordCounts(group.read, group.written, group.skipped),
            bytes=outcome.get_bytes(self.id.task_index),
            progress=1.0,
            hosts=self._name_nodes([group.node]),
            new_fields=select_source_fields(fields),
            notes=list_notes(fields),
        )

    def _describe_bulk_failure(self, failure: BulkFailure) -> Run:
        return Run(
            id=FIRST_RUN,
            state="failed",
            scheduled_at=format_timestamp(self.submission.created_ms),
            finished_at=format_timestamp(failure.at_ms),
            error=failure.error,
            error_code=failure.fault.code if failure.fault else None,
            fault=failure.fault,
        )

    def _name_nodes(self, nodes: Iterable[str]) -> list[str]:
        """Return the sorted names of these nodes. The id stands for a node that the mesh has forgotten."""
        members = self.core.ownership.members
        return sorted(members[NodeId(node)].meta.name if node in members else node for node in nodes if node)

    def _list_hosts(self, run: Run | None) -> list[str]:
        if run is not None:
            return run.hosts
        bulk = self.core.scheduler.find_bulk_group(self.id)  # a task in a bulk group has no run until it has ended
        if bulk is None:
            return []
        return self._name_nodes([bulk.leased[self.id.task_index].node])

    def _describe_run(self, name: str) -> Run:
        if name == FIRST_RUN and self.id.task_index in self.submission.done:
            return self._describe_bulk_run()
        if failure := self.live_task.find_bulk_failure(name):
            return self._describe_bulk_failure(failure)

        shards = self._open_shards(name)
        live = shards.live
        fact = shards.fact
        totals = shards.sum_totals()
        begun = live or fact
        started_ms = begun.started_ms if begun else 0

        finished_at = None
        error = ""
        rate = None
        if fact is not None and fact.state in merge.TERMINAL:
            state = fact.state
            error = fact.error
            finished_at = format_timestamp(fact.finished_ms)
            seconds = (fact.finished_ms - started_ms) / 1000
            if seconds > 0 and totals.read:
                rate = totals.read / seconds
        elif live is not None:
            state = "running"
            error = live.error
            rate = live.throughput.compute_rate(self.wall_ms)
        else:
            state = "running" if fact else "pending"

        progress = self._compute_progress(state, shards)
        run = Run(
            id=name,
            state=state,
            scheduled_at=format_timestamp(fact.scheduled_ms if fact else started_ms),
            started_at=format_timestamp(started_ms) if started_ms else None,
            finished_at=finished_at,
            shards=shards.count_states(),
            records=totals_to_records(totals),
            bytes=totals.bytes,
            progress=progress,
            rate=None if rate is None else round(rate, 1),
            new_fields=select_source_fields(totals.fields),
            held_back=self._list_held_names(name, totals),
            schema_changes=list(totals.schema_changes),
            notices=totals.notices or {},
            hosts=self._name_nodes(shards.collect_nodes()),
            warnings=[text for text in totals.warnings if text != error],  # a gap is both
            notes=list_notes(totals.fields),
            due_at=self._format_due_time(begun.due_ms if begun else None),
        )
        run.error = error or None
        if fact:
            run.error_code = fact.error_code or None
            run.fault = fact.fault
        if live and error and run.fault is None:  # the run has failed, but has not ended yet
            run.fault = live.find_fault()
        if not run.hosts and run.fault and run.fault.host:  # it has failed before it had a plan
            run.hosts = [run.fault.host]
        if totals.writes:
            run.sink_bytes_per_day = totals.writes.day_bytes
        if state == "running":
            run.eta_s = estimate_time_left(progress, totals.read, rate)
            if totals.writes:
                run.sink_wait = totals.writes.wait or None
        return run

    def _format_due_time(self, due_ms: int | None) -> str | None:
        return format_due_time(due_ms, self.effective.spec.timezone) if due_ms else None

    def _compute_progress(self, state: str, shards: ShardReader) -> float | None:
        """Return the fraction of a run that is done. None if it has failed, has no end, or has no plan yet."""
        if state in GOOD_STATES:
            return 1.0
        if state == "failed" or (state == "running" and self.effective.is_continuous):
            return None
        return shards.compute_progress()

    def _list_held_names(self, run: str, totals: Totals) -> list[str]:
        plan = merge.pick_plan(self.facts.runs[run]) if run in self.facts.runs else None
        return describe_held_names(BoundNames().add(plan.names if plan else None).add(totals.names).held_back)

    def find_run(self, name: str) -> Run | None:
        """Describe a run, even one that was requested and has not begun. None if it is unknown, or no longer kept."""
        # If two nodes accept one request at once, it gets two ids. Answer with the one that was not cancelled
        # (`abandoned`).
        same = [request for request in self.desired.requests if is_same_run(request.run, name)]
        request = min(same, key=lambda request: request.run in self.desired.abandoned, default=None)
        if request is not None and (name in self.desired.abandoned or not self.has_run(name)):
            name = request.run

        # A run that was started again is answered for by its last successor.
        while successor := find_successor(self.facts, name):
            name = successor
            request = next((request for request in self.live_task.list_run_requests() if request.run == name), None)

        if self.has_run(name):
            return self.attach_anomalies(self._describe_run(name))
        if request is None or is_run_pruned(self.facts.summaries, name):
            return None
        state = "cancelled" if self.live_task.is_cancelled(request) else "pending"
        return Run(id=name, state=state, due_at=self._format_due_time(request.due_ms))

    def is_run_reading(self, name: str) -> bool:
        """Check whether shards of the run may still need the snapshot of its source.

        Only the steward knows which shards have ended. On other nodes, a run that may be open counts as reading.
        """
        request = self.live_task.find_next_request()
        live = self.live_run
        if self.desired.paused or self.live_task.has_run_ended(name):
            return False
        if request is not None and request.run == name and self.live_task.is_cancelled(request):
            return False
        if live is None or live.name != name:
            return request is not None and request.run <= name  # this replica may be behind
        shards = live.shards.list_shards_in_states(*OPEN_STATES)
        # Until its plan is durable ("wait"), the run has no shards, but they will need the snapshot.
        return live.phase in ("plan", "wait") or any(shard.plan.snapshot for shard in shards)

    def _open_shards(self, name: str) -> ShardReader:
        live = self.live_run if self.live_run is not None and self.live_run.name == name else None
        return ShardReader(self.facts.runs.get(name, NO_RUN), live)

    def _get_current_run_name(self) -> str | None:
        """Return the newest run that has not ended, or else the newest one."""
        names = [name for name, _ in self.facts.runs.list_unsettled()]
        if self.live_run is not None:
            names.append(self.live_run.name)
        unfinished = [name for name in names if self.has_run(name) and not self._get_run_outcome(name)]
        return max(unfinished) if unfinished else next(self._iter_run_names(), None)

    def describe_current_run(self) -> Run | None:
        return None if (name := self._get_current_run_name()) is None else self._describe_run(name)

    def attach_anomalies(self, run: Run) -> Run:
        if self.facts.runs and (past := self.live_task.past_runs.recent.get(run.id)):
            run.anomalies = past.anomalies
        return run

    def _build_forecast(self, run: Run | None) -> Forecast | None:
        if run is None or len(self.facts.runs) + len(self.facts.summaries) < 2:
            return None

        past = self.live_task.past_runs
        live = self.live_run
        planned = self.live_task.scheduled and not self.desired.paused
        next_ms = self.live_task.find_next_start_time(self.wall_ms) if planned else self.wall_ms
        records = past.predict_records(live.request.at_ms if live else next_ms - self.live_task.delay_ms)
        seconds = past.predict_duration()
        if records is None or seconds is None:
            return None

        # When the open run ends, or else the next scheduled one: for the low, expected and high duration.
        ends = []
        durations = msgspec.structs.astuple(seconds)
        if live is not None and not self.desired.paused:
            elapsed = (self.wall_ms - live.started_ms) / 1000
            ends = sorted(
                estimate_remaining_seconds(duration, elapsed=elapsed, progress=run.progress, by_rate=run.eta_s)
                for duration in durations
            )
        elif planned:
            ends = [(next_ms - self.wall_ms) / 1000 + duration for duration in durations]
        ends_in = ForecastRange(*(round(end, 1) for end in ends)) if any(ends) else None
        return Forecast(records=records, seconds=seconds, ends_in=ends_in, learning=past.learning)

    # ---- the objects of the API

    def describe_task(self) -> Task:
        state, reason, reason_code = self.get_state()
        reason, reason_code = explain_blocked_task(self.core, self.live_task) or (reason, reason_code)
        spec = self.effective.spec
        last_run, last_error, last_fault = self._find_last_outcome() or (None, None, None)

        run = self.describe_current_run()
        forecast = self._build_forecast(run)
        if run and self.live_run and forecast and forecast.ends_in:
            run.eta_s = forecast.ends_in.expected

        task = Task(
            id=str(self.id),
            name=self.submission.name,
            label=build_label(spec),
            tenant=self.submission.tenant,
            batch=self.submission.batch or None,
            region=self.id.region,
            mode=spec.mode,
            priority=self.effective.priority,
            state=state,
            reason=reason,
            reason_code=reason_code,
            last_run=last_run,
            last_error=last_error,
            last_fault=last_fault,
            dead_letters=0 if self.facts is NO_FACTS else len(merge.collect_letter_ids(self.facts)),
            revision=self.desired.revision,
            created_at=self._format_creation_time(),
            updated_at=self._format_update_time(run),
            next_run_at=self._format_next_run(),
            steward=self.core.find_steward(self.id.slot),
            spec={**msgspec.to_builtins(self.effective.current), "priority": self.effective.priority},
            run=run and self.attach_anomalies(run),
            forecast=forecast,
            pruned=self._describe_pruned_runs() if self.facts.summaries else None,
            lag_s=self.live_task.measure_lag(self.wall_ms),
            lag_records=self.core.backlogs.get(self.id),
            late_s=self.live_task.measure_lateness(self.wall_ms),
            as_of=format_timestamp(self.wall_ms),
            changes=describe_changes(self.live_task, self.wall_ms, self.core.replication_slot_sizes.get(self.id)),
            warnings=self._list_conflict_warnings(run),
            lost_edits=self._list_lost_edits() if self.effective.lost else [],
            superseded_by=self.desired.superseded_by or None,
            copied_at=self._find_copy_time(run),
            hosts=self._list_hosts(run),
            avoided_hosts=list_avoided_hosts(self.live_task, self.wall_ms),
        )

        if spec.has_target_scopes:
            _add_targets(task, self.live_task.find_target_totals() or TargetTotals())
        if reason:
            task.reason_fault = self._find_reason_fault(task)
        task.status = choose_task_status(task, self.live_task)
        return task

    def read_sort_value(self, key: str) -> Any:
        """Return the value by which `describe_task` would be sorted, for any key but "name". This costs far less."""
        match key:
            case "state":
                return self.get_state()[0]
            case "priority":
                return self.effective.priority
            case "created":
                return self._format_creation_time()
            case "updated":
                return self._format_update_time(self.describe_current_run())
            case "next":
                return self._format_next_run()
            case "lag":
                changes = describe_changes(self.live_task, self.wall_ms)
                return changes.lag_s if changes else self.live_task.measure_lag(self.wall_ms)
            case _:
                run = self.describe_current_run()
                return run and {"records": run.records.written, "progress": run.progress, "rate": run.rate}[key]

    def _format_creation_time(self) -> str:
        return format_timestamp(self.desired.adopted_ms or self.submission.created_ms)

    def _format_update_time(self, run: Run | None) -> str:
        return format_timestamp(max(self.submission.created_ms, self.desired.updated_ms, _get_run_updated_ms(run)))

    def _find_reason_fault(self, task: Task) -> Fault | None:
        """Return the fault of the error that the task's reason quotes, if it quotes one."""
        if task.reason_code in ("retrying", QUARANTINED) and self.live_run is not None:
            shard = self.live_run.find_retried_shard()
            return shard.fault if shard else None
        quotes_last_error = task.reason_code == "last-run" or task.reason == task.last_error
        return task.last_fault if quotes_last_error else None

    def _find_copy_time(self, run: Run | None) -> str | None:
        """Return the start of the last run over the source in which no stream has failed."""
        if not self.facts.runs:  # a small task has only an outcome
            return run.started_at if run and run.state in GOOD_STATES else None
        loads = (load for load in self.live_task.iter_recent_loads() if _has_copied_all_streams(load))
        load = next(loads, self.live_task.past_runs.last_good)
        return format_timestamp(self.find_read_time(load)) if load else None

    def find_read_time(self, load: RunFact) -> int:
        """Return when a run began to read, in Unix milliseconds. A retry keeps what the first attempt has read."""
        first = merge.find_run_fact(self.facts, load.origin) if load.origin else None
        return (first or load).started_ms

    def _list_lost_edits(self) -> list[LostEdit]:
        return [
            LostEdit(at=format_timestamp(lost.at_ms), part=lost.part, value=redact_urls(lost.value), reason=lost.reason)
            for lost in self.effective.lost
        ]

    def _list_conflict_warnings(self, run: Run | None) -> list[str]:
        warnings = [self._format_conflict_warning(ms, origin) for ms, origin in self.submission.losing_submits]
        if self.facts is NO_FACTS:
            return warnings
        transforms = list_all_transforms(self.effective.current) if self.effective.lost else []
        warnings += list_conflict_warnings(str(self.id), self.desired, self._list_lost_edits(), transforms)
        if run and run.state in GOOD_STATES and len(collect_fingerprints(self.facts.runs.get(run.id, NO_RUN))) > 1:
            warnings.append(
                f"both sides of a network partition ran {run.id}, with different definitions of the task, so its "
                "result may mix them; `collect run TASK --full-refresh` collects everything again"
            )
        return warnings

    def _describe_pruned_runs(self) -> PrunedRuns | None:
        summary = merge.pick_largest_summary(self.facts)
        return PrunedRuns(summary.states, totals_to_records(summary.totals), summary.totals.bytes) if summary else None

    def _format_conflict_warning(self, ms: int, origin: str) -> str:
        member = self.core.ownership.members.get(NodeId(origin))
        node = member.meta.name if member is not None else origin
        shared = "name" if self.submission.name else "Idempotency-Key"
        through = f"at {format_timestamp(ms)} through node {node}"
        request = f"another request with this {shared} and a different spec"
        return f"{request} was accepted {through}: this spec counts, but a run that has begun may use the other one"

    def _format_next_run(self) -> str | None:
        task = self.live_task
        if self.desired.paused or (task.scheduled and task.awaits_user):
            return None
        if task.scheduled:
            return format_timestamp(task.next_run_ms(self.wall_ms))
        request = task.find_next_request() if task.start_ms else None
        return format_timestamp(task.start_ms) if request and task.awaits_start_time(request, self.wall_ms) else None

    def list_shards(self, name: str | None, page: slice, *, by_state: bool = False) -> list[Shard]:
        """Return a page of a run's shards; of the current run if `name` is None. See `ShardReader.read_page`."""
        if (run := name or self._get_current_run_name()) is None:
            return []
        # A small task that has ended in bulk has only an outcome, so its single shard is described from that.
        if run == FIRST_RUN and self.id.task_index in self.submission.done:
            bulk_run = self._describe_bulk_run()
            return [
                Shard(id="0", run=run, state=bulk_run.state, node=None, token=None, attempt=1, from_=None, to=None,
                      position=None, records=bulk_run.records, error=None)
            ][page]  # fmt: skip

        shards = []
        spec = self.effective.spec
        conceal = functools.partial(conceal_position, spec)
        copiers = self._map_copied_streams(run)
        for state, plan, status in self._open_shards(run).read_page(page, by_state=by_state):
            known = status or _NOT_STARTED
            low, high = plan.covers if plan.covers is not None else (conceal(plan.start), conceal(plan.end))
            position = known.position if is_diff_task(spec) else conceal(known.position)  # a comparison's result
            node = known.node or copiers.get(split_shard_key(plan.key)[0])
            started_at = updated_at = None
            if known.at_ms:
                started_at = format_timestamp(known.at_ms - sum(known.spent))
                updated_at = format_timestamp(known.at_ms)

            shard = Shard(
                id=plan.key,
                run=run,
                state=state,
                node=node,
                token=list(status.token) if status else None,
                attempt=known.attempt,
                from_=low,
                to=high,
                position=position,
                records=totals_to_records(known.totals),
                error=known.error or None,
                fault=known.fault if known.error else None,
                seconds={stage: ms / 1000 for stage, ms in zip(STAGES, known.spent, strict=False)},
                started_at=started_at,
                updated_at=updated_at,
            )
            shards.append(shard)
        return shards

    def _map_copied_streams(self, run: str) -> dict[str, str]:
        """Map the name of each stream that was copied during planning to the node that ran the planning job."""
        plan = merge.pick_plan(self.facts.runs.get(run, NO_RUN))
        return {stream.name: plan.node for stream in plan.streams if stream.copied is not None} if plan else {}

    def compute_coverage(self) -> Coverage:
        spec = self.effective.spec
        covered = list_covered_range_parts(self.live_task, self.effective.generation)
        section = spec.range
        wanted = [section.from_, section.to] if section is not None else None
        missing = ranges.find_gaps([(wanted[0], wanted[1])], covered, ordering.to_sort_key) if wanted else []
        joined = ranges.merge_ranges(covered, ordering.to_sort_key)
        overlaps = ranges.find_overlaps(covered, ordering.to_sort_key)

        selection = section or spec.incremental
        cursor = ordering.unwrap_cursor(find_cursor(self.live_task, self.effective.generation))
        return Coverage(
            task=str(self.id),
            field=selection.field if selection else None,
            wanted=wanted,
            covered=list(map(list, joined)),
            gaps=list(map(list, missing)),
            overlaps=list(map(list, overlaps)),
            cursor=conceal_cursor(spec, "", cursor),
        )

    def list_errors(self) -> list[ErrorEntry]:
        """Return the unresolved errors of the current run, then the dead letters grouped by reason."""
        entries = []
        if (run := self.describe_current_run()) is not None:
            for key, status in self._open_shards(run.id).list_errors():
                entries.append(self._build_error(run.id, key, status, "shard"))
            live = self.live_run
            if live is not None and live.step.error:
                entries.append(self._build_error(run.id, "", live.step.to_progress(live.token), live.step.key))
            elif run.error and not entries:
                code = run.error_code if run.error_code in (DOUBT, GAP) else "failed"
                entries.append(
                    ErrorEntry(run=run.id, shard="", step="run", code=code, reason=run.error, count=1,
                               at=run.finished_at or format_timestamp(self.wall_ms), fault=run.fault)
                )  # fmt: skip
        return [*entries, *self._group_dead_letters()]

    def _build_error(self, run: str, shard: str, status: ShardStatus, step: str) -> ErrorEntry:
        retry_ms = status.retry_ms if isinstance(status, ShardProgress) else 0
        is_ahead = retry_ms > self.wall_ms  # afterwards it may still wait for its server, its key or a place
        return ErrorEntry(
            run=run, shard=shard, step=step, code=status.code, reason=status.error, count=status.attempt,
            at=format_timestamp(status.at_ms), attempt=status.attempt, node=status.node or None,
            retry_at=format_timestamp(retry_ms) if is_ahead else None, fault=status.fault,
        )  # fmt: skip

    def _group_dead_letters(self) -> list[ErrorEntry]:
        groups: dict[tuple[str, str, str, str], ErrorEntry] = {}
        for run, letter in merge.list_dead_letters(self.facts):
            step = letter.last_step or letter.step
            key = (run, step, letter.code, letter.reason)
            timestamp = format_timestamp(letter.at_ms)
            if (known := groups.get(key)) is None:
                groups[key] = ErrorEntry(run=run, shard=letter.shard, step=step, code=letter.code,
                                         reason=letter.reason, count=1, at=timestamp)  # fmt: skip
            else:
                known.count += 1
                known.at = max(known.at, timestamp)
        return list(groups.values())

    def list_dead_letters(self) -> list[DeadLetterItem]:
        return [
            DeadLetterItem(
                version=1, id=letter.id, task=str(self.id), run=run, shard=letter.shard, stream=letter.stream,
                position=hide_position(letter), step=letter.last_step or letter.step, code=letter.code,
                reason=letter.reason, attempts=letter.attempts, at=format_timestamp(letter.at_ms),
                record=hide_record(letter),
            )
            for run, letter in merge.list_dead_letters(self.facts)
        ]  # fmt: skip


def _has_copied_all_streams(load: RunFact) -> bool:
    """Check whether a run has published all its streams. This includes a failed run in which only steps have failed."""
    if load.state == "failed":
        return load.published
    return load.state in GOOD_STATES and not load.error


def _get_run_updated_ms(run: Run | None) -> int:
    text = (run.finished_at or run.started_at) if run is not None else None
    return int(dt.datetime.fromisoformat(text).timestamp() * 1000) if text else 0


@functools.lru_cache(maxsize=256)
def format_timestamp(ms: int) -> str:
    """Format Unix milliseconds as RFC 3339 in UTC."""
    return dt.datetime.fromtimestamp(ms / 1000, dt.UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def estimate_time_left(progress: float | None, read: int, rate: float | None) -> float | None:
    """Return the seconds until the run ends, if it continues at this rate; None if that is unknown."""
    if not progress or progress >= 1.0 or not rate:
        return None
    return round(read * (1.0 - progress) / progress / rate, 1)


LOST_REGION_REMEDY = (
    "if it is gone for good, first make sure that its nodes are stopped, then remove them one at a time, as "
    "`collect cluster drain --help` explains"
)
"""The advice in a message about an unreachable region. It has no command to paste, as the region may still work."""


def explain_blocked_task(core: Core, task: LiveTask, *, with_failures: bool = True) -> tuple[str, str] | None:
    """Return why the task cannot run, now or at its next scheduled time, and the `Task.reason_code`.

    No node may be eligible, or a task in `after` may be stopped. Returns None if nothing blocks the task, and on any
    node but its steward. `with_failures`: see `LiveTask.explain_blocking_upstream`.
    """
    desired = task.desired
    if task.id.slot not in core.scheduler.owned_slots or desired.paused or desired.deleted or task.leased_count:
        return None
    if core.scheduler.find_bulk_group(task.id) is not None:  # it is leased, although it has no live run
        return None
    if not core.scheduler.can_run_in_region(task) or not (task.recurring or task.run or task.find_next_request()):
        return None

    if problem := task.explain_blocking_upstream(with_failures=with_failures):
        return problem, "waiting"

    reason = core.steward.eligibility.explain_no_node(task.needs)
    if reason and task.id.region in core.ownership.regions.unreachable:
        return f"waits for region {task.id.region}, which cannot be reached; on this side, {reason}", "no-node"
    if reason and task.run is not None and task.run.fingerprint != task.effective.compute_fingerprint():
        remedy = "to use the current one, run `collect task cancel TASK` and then `collect run TASK`"
        return f"{reason}; the run keeps the definition with which it began; {remedy}", "no-node"
    return (reason, "no-node") if reason else None


def explain_waiting_task(core: Core, task: LiveTask) -> str | None:
    """Say why the task waits for its slot's majority lease or for its home region; None if it does not."""
    if task.run is None:
        if task.id.slot not in core.scheduler.owned_slots:
            return None
        if not core.scheduler.can_run_in_region(task):
            return _explain_unreachable_region(task)
    return _explain_missing_lease(core, task.id.slot) if task.needs_quorum else None


def lacks_majority(core: Core, task: LiveTask) -> bool:
    """Check whether a run of the task waits for the lease of its slot, and half of the voters or more do not answer."""
    if not task.needs_quorum or not (task.run or task.find_next_request()):
        return False
    slot_leases = core.leases.slot_leases
    last = slot_leases.get_last_result(task.id.slot)
    if last is None or slot_leases.get_time_left(task.id.slot, core.leases.now) > 0:
        return False
    return last.ready and not last.won and 2 * len(last.silent) >= core.count_voters(task.id.region)


def _explain_unreachable_region(task: LiveTask) -> str:
    home = task.id.region
    if task.effective.spec.placement.region == home:
        return (
            f"waits for region {home}: the task is pinned to it, but none of its nodes can be reached; to run it "
            "elsewhere, change placement.region"
        )
    return (
        f'waits for region {home}: none of its nodes can be reached, and on_partition is "pause"; it continues when '
        f"the region is back; {LOST_REGION_REMEDY}"
    )


def _explain_missing_lease(core: Core, slot: int) -> str | None:
    """Say why the slot's majority lease lets no task with `on_partition = "pause"` run now; None if it does."""
    leases = core.leases
    if leases.slot_leases.get_time_left(slot, leases.now) > 0:
        if leases.slot_leases.have_grants_expired(slot, leases.live, leases.now):
            return None
        return "paused: an unreachable node may still run a part of it; it continues when that node must have stopped"

    last = leases.slot_leases.get_last_result(slot)
    # This node has not asked the voters yet, or may not ask until it has heard from one of them.
    if last is None or not last.ready:
        return "waiting for the lease of its slot"
    # All voters have answered, and another node holds the lease. `silent` lists the voters that have not answered.
    if last.grant is not None and not last.silent:
        return f"paused: {last.note or 'another node'} still holds the lease of its slot, for at most {last.left:.0f} s"

    members = core.ownership.members
    names = ", ".join(members[node].meta.name if node in members else node for node in last.silent)
    silent = f" (no answer from {names})" if names else ""
    return (
        f"paused: this side of the network partition has no majority of the slot's replicas{silent}; "
        "it continues by itself when a majority is back"
    )

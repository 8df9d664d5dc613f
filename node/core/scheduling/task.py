"""The tasks on which their steward still has to act: requests, schedule and current run of each."""

import datetime as dt
import functools
import heapq
import itertools
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.faults import ROWS_PASSED_ON
from collect_node.schema.spec import NO_SOURCE, Limits, TaskSpec
from gossip.identity import NodeId
from node.core.forecast.past_runs import PastRuns, find_past_runs
from node.core.protocol.jobs import JobKey
from node.core.scheduling.dependencies import (
    UpstreamState,
    explain_failed_tasks,
    explain_stopped_tasks,
    find_triggered_run,
    list_awaited_tasks,
)
from node.core.scheduling.eligibility import PROGRAM_PREFIX, TaskRequirements, find_secret_names
from node.core.scheduling.restarts import list_restart_requests
from node.core.scheduling.run import LiveRun
from node.core.scheduling.server_keys import ServerKey
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.suspensions import Suspension, list_suspensions
from node.core.scheduling.timing import NodeSpeeds, compute_concurrency, compute_rate_share
from node.spec.connections import list_connection_keys
from node.spec.days import build_day_key
from node.spec.effective import EffectiveSpec, get_placement, get_program_name, has_placed_sides
from node.spec.functions import list_function_offers
from node.spec.outside_plugins import list_plugin_references
from node.spec.schedule import (
    compute_start_delay,
    find_next_instant,
    find_start_ms,
    format_instant_after,
    format_run_instant,
)
from node.spec.stream_sources import list_stream_options
from node.spec.streams import list_all_transforms
from node.spec.target_templates import MARK
from node.spec.targets import build_list_spec
from plugins.catalog.capabilities import BUFFER_SINK
from sharding.ids import TaskId
from state import merge
from state.commands import Home
from state.entries import BulkFailure, SubmissionFacts, TaskFacts
from state.facts import FIRST_RUN, Fields, HostFailure, RunFact, TargetTotals, merge_fields
from state.merge import DesiredState, RunRequest
from state.summaries import is_run_pruned, is_scheduled_run, parse_run_revision

MAX_CATCH_UP = 1000
"""The most missed scheduled times that `catch_up = "all"` makes up for."""

MISSED_AFTER_MS = 60_000
"""The age from which a scheduled time counts as missed, so that `catch_up` decides whether it runs."""

MAX_CLOCK_SKEW_MS = 60_000
"""By how much the clocks of two nodes may differ before one counts as ahead."""

MIN_RATE_CHANGE = 0.1
"""The smallest relative change of a shard's rate that is sent to its executor. Smaller: more messages when one of
many shards ends.
"""

LATE_GRACE_SECONDS = 60.0
"""Seconds that a run without a deadline may wait for a node before it counts as late."""

HOST_FAILURE_SHOWN_MS = 3_600_000

_NEVER_MS = 1 << 62

TaskKey = tuple[int, str, int]
_NO_FACTS = TaskFacts()
AWAITS_USER = "The sink would get the same rows again, so the task waits until you change it or run it"


def has_passed_on_doubted_rows(run: RunFact) -> bool:
    """Check whether a doubt has stopped a run after a webhook or a queue had got some of its rows."""
    return run.fault is not None and run.fault.cause == ROWS_PASSED_ON and run.totals.written > 0


class TaskBatchWait(NamedTuple):
    """What the steward has last read about the task batch for which a run waits.

    Attributes:
        batch: The name of the task batch.
        run: The id of the waiting run.
        progress: The progress of the task batch, as a text for users.
        ended_ms: When the wait was over, or 0 while it lasts.
        cancel_reason: Why the run must be cancelled; empty if it may start.

    """

    batch: str
    run: str
    progress: str = ""
    ended_ms: int = 0
    cancel_reason: str = ""


class Backfill(NamedTuple):
    """When the latest runs for past times were requested, and when the last of them ended, in Unix milliseconds."""

    start_ms: int = 0
    end_ms: int = 0


@dataclass(slots=True, eq=False, repr=False)
class LiveTask:
    """A task with its spec, its user's requests and its open run, as an object in memory; a `BacklogItem`.

    A steward keeps one, a *live task*, for each task that it still has to act on and does not queue in a `BulkGroup`.
    """

    held_until_ms = 0
    """Always 0, because a live task is queued only after its run has started; see `awaits_start_time`."""

    id: TaskId
    submission: SubmissionFacts
    effective: EffectiveSpec
    desired: DesiredState
    run: LiveRun | None = None
    queued: bool = False
    is_unplaceable: bool = False
    """Whether no node was eligible at the last attempt to lease a job."""
    due_times: list[int] = field(default_factory=list)
    """Scheduled instants (ms) whose runs wait for their turn."""
    ended_runs: set[str] = field(default_factory=set)
    """Runs that this steward has ended, and whose end may not be in the ledger yet."""
    seen_ms: int = 0
    tenant_pauses: Sequence[Suspension] = ()
    """The ended pauses of the task's tenant. The steward sets them only if the task makes up its periods."""
    wake_at: float = 0.0
    woken_ms: int = 0
    """Since when the task waits in `SchedulerState.woken` for its turn; otherwise 0."""
    upstream: UpstreamState | None = None
    """What the steward has last read about the tasks in `after`; None during a run or a pause."""
    batch_wait: TaskBatchWait | None = None
    failed_keys: frozenset[ServerKey] = frozenset()
    """The servers and logins at which it has failed; see `outages`."""
    limited_attempts: int = 0
    """Attempts since its last progress whose own request has met a rate limit."""
    yields_until: float = 0.0
    """Until when it lets the other tasks of its `rate_key` go first, or 0; see `count_rate_limit`."""
    has_majority_vote: bool = False
    """Whether the steward is in the task's home region, and that has enough voters for one side to be a majority."""
    _needs: tuple[EffectiveSpec, EffectiveSpec, TaskRequirements, Home | None] | None = None
    _past_runs: PastRuns | None = None
    _speeds: NodeSpeeds | None = None

    @property
    def tenant(self) -> str:
        return self.submission.tenant

    @property
    def home(self) -> Home:
        return self.desired.get_home(self.submission)

    @property
    def is_short(self) -> bool:
        """Whether the next job is a solo job or publishes the run. Nodes limit such jobs separately; see `Credit`."""
        return self.run is not None and (self.run.solo or self.run.phase == "publish") and self.run.loaded is None

    @property
    def is_urgent(self) -> bool:
        """Whether the run only needs to be published. That goes first, because the user waits for the result."""
        return self.run is not None and self.run.phase == "publish"

    @property
    def leased_count(self) -> int:
        return 0 if self.run is None else len(self.run.list_leased_shards())

    @property
    def pending_count(self) -> int:
        """1 if a solo job waits to be leased. The shards of other runs are not counted."""
        return int(self.run is not None and self.run.solo and not (self.leased_count or self.desired.paused))

    @property
    def is_yielding(self) -> bool:
        return bool(self.yields_until)

    @property
    def admission_limits(self) -> Limits | None:
        """The task's limits if its next job must wait in the `RateQueue` of their `rate_key`, and otherwise None.

        Only solo jobs wait there. A task that never ends does not, because its job takes none of a node's `Places`.
        """
        limits = self.effective.limits
        if not limits.rate_key or self.effective.is_continuous:
            return None
        return limits if self.is_short and not self.is_urgent else None

    @property
    def needs(self) -> TaskRequirements:
        """What a node must have for the open run, or else for the next one. A new placement applies at once."""
        if self.run is not None and self.run.loaded is not None:
            return derive_step_requirements(self.run.effective.spec, self.home)
        definition = self.effective if self.run is None else self.run.effective
        known = self._needs
        is_current = known and known[0] is self.effective and known[1] is definition and known[3] is self.desired.home
        if self._needs is None or not is_current:
            spec = replace(definition.spec, placement=self.effective.spec.placement)
            home = self.home
            self._needs = (
                self.effective,
                definition,
                derive_requirements(spec, home.roots, home.node),
                self.desired.home,
            )
        return self._needs[2]

    @property
    def past_runs(self) -> PastRuns:
        facts = self.facts
        if self._past_runs is None or not self._past_runs.is_current(facts, self.effective):
            self._past_runs = find_past_runs(facts, self.effective, self.desired)
        self._past_runs.learn_new_runs(facts, self.desired)
        return self._past_runs

    @property
    def host_failures(self) -> tuple[HostFailure, ...]:
        """The hosts on which the task has failed, according to the open run, or else to the last run."""
        if self.run is not None:
            return self.run.host_failures
        last = merge.find_run_fact(self.facts, self.facts.runs.newest)
        return last.host_failures if last else ()

    def list_shown_host_failures(self, wall_ms: int) -> list[HostFailure]:
        """List the failures on hosts that users are told of.

        Only a later run notices that a host is repaired. So unless the task has recurring runs that end, a failure is
        shown only for `HOST_FAILURE_SHOWN_MS`.
        """
        failures = self.host_failures
        if failures and self.recurring and not self.effective.is_continuous:
            return list(failures)
        return [failure for failure in failures if wall_ms - failure.at_ms < HOST_FAILURE_SHOWN_MS]

    def get_node_speeds(self, shard: LiveShard) -> NodeSpeeds | None:
        """Return the measured speeds of the nodes, or None if speed does not decide where the shard runs.

        Speed decides only in a recurring task, and there only for a solo job or a shard with an affinity. Other shards,
        such as the parts of files and tables, are spread over all nodes, because they need all CPUs.
        """
        if not self.effective.starts_itself or self.run is None or not (self.run.solo or shard.plan.affinity):
            return None
        self._speeds = self._speeds or NodeSpeeds()
        return self._speeds

    @property
    def delay_ms(self) -> int:
        """The milliseconds by which `spread` delays a scheduled run.

        It is safe for the delay to change, because a run is named after its scheduled time, not after its start.
        """
        spec = self.effective.spec
        if not spec.spread:
            return 0
        return 1000 * compute_start_delay(
            spec, self.id, self.past_runs.predict_duration() if spec.expect.deadline else None
        )

    @property
    def start_by(self) -> float:
        deadline = self.effective.spec.expect.deadline
        if deadline is None or self.run is None:
            return math.inf
        seconds = self.past_runs.predict_duration()
        return self.run.request.at_ms / 1000 + deadline - (seconds.high if seconds else 0)

    def measure_lag(self, wall_ms: int) -> float | None:
        """Return the seconds since the last good run of a scheduled task began; see `find_lag_start`.

        Returns None before the first run is due, and for a task without a schedule.
        """
        if not self.scheduled:
            return None
        since = self.find_lag_start()
        return (wall_ms - since) / 1000 if wall_ms >= since else None

    def find_lag_start(self) -> int:
        """Return when the last good run of a scheduled task began, or else when its first run is due.

        For a task with targets, it is the last success of the target that is most out of date.
        """
        last = self.past_runs.last_good
        since = last.started_ms if last else self.find_next_start_time(self.submission.created_ms)
        if self.effective.spec.has_target_scopes and (targets := self.find_target_totals()):
            return targets.oldest_success_ms or since
        return since

    def measure_lateness(self, wall_ms: int) -> float | None:
        """Return the seconds since the due run should have ended. None if it is not late."""
        due_ms = self.run.request.at_ms if self.run else min(self.due_times, default=None)
        if due_ms is None or self.desired.paused:
            return None
        # Runs for past times have no deadline, and the wait behind them makes no other run late.
        due_ms = max(due_ms, self._find_backfill().end_ms)
        if due_ms > wall_ms:
            return None
        overrun = (wall_ms - due_ms) / 1000 - (self.predict_allowed_seconds() or math.inf)
        return round(overrun, 3) if overrun > 0 else None

    def predict_allowed_seconds(self) -> float | None:
        """Return the seconds from when a run is due until it is late. None without a deadline or a forecast."""
        expect = self.effective.spec.expect
        allowed = expect.deadline
        if allowed is not None or not (expect.anomalies and self.scheduled):
            return allowed
        if seconds := self.past_runs.predict_duration():
            return 1.5 * seconds.high + LATE_GRACE_SECONDS + self.delay_ms / 1000
        return None

    @property
    def priority(self) -> int:
        return self.effective.priority

    @property
    def needs_quorum(self) -> bool:
        """Whether the task runs only under the majority lease of its slot."""
        spec = self.effective.spec
        return spec.on_partition == "pause" or (self.has_majority_vote and spec.prefers_majority)

    @property
    def waits_for_home_region(self) -> bool:
        """Whether no other region may take the task over for as long as its own has voters."""
        return self.effective.spec.on_partition == "pause"

    @property
    def facts(self) -> TaskFacts:
        return self.submission.tasks.get(self.id.task_index, _NO_FACTS)

    @property
    def scheduled(self) -> bool:
        """Whether the schedule is in force in this mesh."""
        spec = self.effective.spec
        return spec.is_periodic and spec.sites is None and self.recurring

    @property
    def recurring(self) -> bool:
        """Whether `schedule` or `after` starts runs. A cancel ends that until the task is submitted again."""
        if not self.effective.starts_itself or self.desired.deleted:
            return False
        last_revision = max((request.revision for request in self.desired.requests if request.kind == "run"), default=0)
        return last_revision > self.desired.cancelled_at

    @property
    def replay_runs(self) -> set[str]:
        """The runs that replay dead letters."""
        return {request.run for request in self.desired.requests if request.kind == "letters"}

    def iter_load_names(self) -> Iterator[str]:
        """Yield the ids of the kept runs over the source, newest first."""
        replays = self.replay_runs
        return (name for name in reversed(self.facts.runs) if name not in replays)

    def find_last_load(self) -> RunFact | None:
        """Return the last ended run that has read the source, or None. A replay of dead letters does not count."""
        return next(self.iter_recent_loads(), None)

    def find_target_totals(self) -> TargetTotals | None:
        """Return the task's targets counted by state, from the last run whose shards have all succeeded, or None.

        Other runs have counted only some of the targets. For a task that never ends, the open run is used.
        """
        if self.run is not None and self.effective.is_continuous:
            return self.run.shards.sum_totals().targets
        whole = (load.totals.targets for load in self.iter_recent_loads() if load.shards.keys() == {"succeeded"})
        return next(filter(None, whole), None)

    def iter_recent_loads(self) -> Iterator[RunFact]:
        """Yield the recent runs over the source that have ended, newest first."""
        if self.facts.runs:
            replays = self.replay_runs
            yield from (run.fact for name, run in reversed(self.past_runs.recent.items()) if name not in replays)

    @property
    def is_streaming(self) -> bool:
        """Whether the task has a run that never ends, and that run is reading.

        Such a run cannot succeed, so this is the sign that an earlier failure is over.
        """
        if self.run is None or not self.effective.is_continuous:
            return False
        return any(shard.reached is not None for shard in self.run.shards.list_begun_shards())

    def pick_cursor(self, cursors: Iterable[object]) -> object:
        """Return the highest of these cursors, or the last one if the task has no cursor field."""
        candidates = [cursor for cursor in cursors if cursor is not None]
        if candidates and self.effective.spec.incremental is not None:
            return functools.reduce(ordering.pick_higher, candidates)
        return candidates[-1] if candidates else None

    def has_run_ended(self, run: str) -> bool:
        """Check whether the run has ended, under any steward."""
        return run in self.ended_runs or self._is_end_recorded(run)

    @property
    def has_unrecorded_end(self) -> bool:
        """Whether the end of a run is not in the ledger yet. The next flush writes it."""
        return not all(map(self._is_end_recorded, self.ended_runs))

    def has_bulk_outcome(self, run: str) -> bool:
        """Check whether this is the first run, and it has ended in a `BulkGroup`, which stores no fact for each run.

        If so, it has ended even if another steward's fact says "running".
        """
        return run == FIRST_RUN and self.id.task_index in self.submission.done

    def find_bulk_failure(self, run: str) -> BulkFailure | None:
        """Return the failure of the run, if it has failed while it waited in a bulk group. It then has no facts."""
        return self.submission.find_failure(self.id.task_index) if run == FIRST_RUN else None

    def collect_seen_fields(self, generation: int) -> Fields:
        """Return all fields that the published runs of this generation have found."""
        first = {} if generation else self.submission.merge_findings(self.id.task_index).fields
        return merge_fields(first, merge.merge_seen_fields(self.facts, generation))

    def _is_end_recorded(self, run: str) -> bool:
        if self.has_bulk_outcome(run) or self.find_bulk_failure(run):
            return True
        if self.id.task_index not in self.submission.tasks:
            return False
        return self._get_run_state(run) in merge.TERMINAL or is_run_pruned(self.facts.summaries, run)

    def _get_run_state(self, run: str) -> str | None:
        """Return the state of the run in the ledger."""
        fact = merge.find_run_fact(self.facts, run)
        return fact.state if fact is not None else None

    def mark_run_ended(self, run: str) -> None:
        """Note that the run has ended here. Only runs whose end is not in the ledger yet are remembered."""
        self.limited_attempts = 0
        self.yields_until = 0.0
        self.ended_runs = {run, *(name for name in self.ended_runs if not self._is_end_recorded(name))}

    def list_run_requests(self) -> list[RunRequest]:
        """Return the runs to do, in order: the submit, what users asked for later, runs that an earlier steward began,
        and what is due by schedule.
        """
        # A task with `sites` runs at the sites, not in this mesh.
        if self.effective.spec.sites is not None:
            return []

        # If `schedule` or `after` was removed, the run of the submit would be older than the runs since.
        is_outdated = self.desired.spec is not None and self.facts.runs and FIRST_RUN not in self.facts.runs
        first = [] if self.effective.starts_itself or is_outdated else [merge.build_first_request(self.submission)]
        requested = [*first, *self.desired.requests]
        if self.effective.spec.is_deferred:  # a deadline counts from the time at which the run is due
            due_ms = max(self.start_ms, self.batch_wait.ended_ms if self.batch_wait else 0)
            requested = [replace(request, at_ms=max(request.at_ms, due_ms)) for request in requested]
        if not self.due_times and self.id.task_index not in self.submission.tasks:
            return requested  # the task has no facts and nothing is due

        if restarts := list(list_restart_requests(self.facts, requested)):
            requested = sorted([*requested, *restarts], key=lambda request: request.run)

        begun = self._list_begun_runs(without={request.run for request in requested})
        known = [*requested, *begun]
        if begun:
            known.sort(key=lambda request: request.run)  # a run that has begun goes before those that queue behind it

        begun_names = {request.run for request in begun}
        due = [RunRequest(self._derive_run_id(ms), 0, ms, "schedule") for ms in self.due_times]
        return known + [request for request in due if request.run not in begun_names]

    def _list_begun_runs(self, *, without: set[str]) -> list[RunRequest]:
        """Return a request for each run that the ledger shows as running, except those in `without`."""
        begun = []
        for name, facts in self.facts.runs.list_unsettled():
            fact = None if name in without else merge.pick_run_fact(facts.facts)
            if fact is not None and fact.state == "running":
                begun.append(RunRequest(name, 0, fact.scheduled_ms, "schedule"))
        return begun

    def is_awaiting_command(self, request: RunRequest) -> bool:
        """Check whether a run that another steward began must wait until this node receives the user's command for it.

        The run's fact and the command are written by different nodes, so they arrive in any order. Later runs wait too.
        If the disks that held the command were lost, the user must cancel the run. A recurring task does not wait, so
        that it keeps its schedule.
        """
        if request.kind != "schedule" or self.recurring:
            return False
        revision = parse_run_revision(request.run)
        if revision is None or revision <= self.desired.cancelled_at:
            return False

        # The wait ends with the command itself, or with a later cancel or delete.
        return not any(
            command.at_ms > request.at_ms if command.kind in ("cancel", "delete") else command.run == request.run
            for command in self.facts.commands
        )

    @property
    def start_ms(self) -> int:
        """The time before which no run starts, if `schedule` is one instant; otherwise 0."""
        return find_start_ms(self.effective.spec)

    def awaits_start_time(self, request: RunRequest, wall_ms: int) -> bool:
        return wall_ms < self.start_ms and self._can_defer_run(request)

    def awaits_batch(self, request: RunRequest) -> bool:
        if self.effective.spec.after_batch is None or not self._can_defer_run(request):
            return False
        wait = self.find_batch_wait(request)
        return wait is None or not wait.ended_ms

    def find_batch_wait(self, request: RunRequest) -> TaskBatchWait | None:
        """Return `batch_wait`, unless it was read for an earlier run or for another task batch."""
        wait = self.batch_wait
        is_current = wait is not None and (wait.batch, wait.run) == (self.effective.spec.after_batch, request.run)
        return wait if is_current else None

    def _can_defer_run(self, request: RunRequest) -> bool:
        """Check whether the run may be held back for the task's start time or its `after_batch`.

        It may if it reads the source and has not begun. A cancelled run may not, as it starts only to record its end.
        """
        if request.kind == "letters" or self.is_cancelled(request):
            return False
        return self.run is None and self._get_run_state(request.run) is None

    def _derive_run_id(self, ms: int) -> str:
        """Return the id of the run for this scheduled time, which is normally that time as text.

        Run ids must sort by age, because pruning relies on that. If a clock was ahead, an existing id has a later time.
        The new id then begins with that time, or with the second after it, and ends with the scheduled time.
        """
        name = format_run_instant(ms)
        last = self.facts.runs.newest
        if name > last or name in self.facts.runs:
            return name
        if known := [run for run in self.facts.runs if run.endswith(f"-timed-{name}")]:
            return max(known)

        instant = last[: len(name)]
        rest = f"-{self.desired.revision:06d}-timed-{name}"
        if instant + rest < last:
            instant = format_instant_after(last) or instant
        return instant + rest

    @property
    def awaits_user(self) -> bool:
        """Whether a doubt keeps `schedule` and `after` from starting runs, until the task is edited or run by hand."""
        last = merge.find_run_fact(self.facts, next(self.iter_load_names(), ""))
        return last is not None and has_passed_on_doubted_rows(last) and last.revision == self.effective.revision

    def find_next_request(self) -> RunRequest | None:
        """Return the next run to start or take over. A cancelled run counts while the ledger shows it as running."""
        for request in self.list_run_requests():
            if self.has_run_ended(request.run):
                continue
            if not self.is_cancelled(request) or self._get_run_state(request.run) == "running":
                return request

        # No run is requested or due, but the tasks in `after` may start one.
        if self.upstream is None or self.upstream.after != self.effective.spec.after or not self.recurring:
            return None
        return (
            None if self.awaits_user else find_triggered_run(self.submission, self.facts, self.desired, self.upstream)
        )

    def explain_blocking_upstream(self, *, with_failures: bool = True) -> str:
        """Say why `after` starts no run until a user acts; "" if it can. Only the steward knows, between runs.

        `with_failures`: an upstream run that has not succeeded counts too, unless this task has a schedule.
        """
        upstream = self.upstream
        if self.run is not None or upstream is None or upstream.after != self.effective.spec.after:
            return ""
        awaited = list_awaited_tasks(self.submission, self.facts, self.desired, upstream)
        failures = explain_failed_tasks(awaited, self.tenant) if with_failures and not self.scheduled else ""
        return upstream.problem or explain_stopped_tasks(awaited, self.tenant) or failures

    def is_cancelled(self, request: RunRequest) -> bool:
        if request.run in self.desired.abandoned:
            return True
        return not self.recurring if request.kind == "schedule" else self.desired.is_cancelled(request)

    def find_leasable_shard(self, now: float) -> LiveShard | None:
        """Return the next shard, plan or publish job that can be leased now."""
        run = self.run
        if run is None or self.desired.paused or run.phase == "wait":
            return None
        # Even a cancelled run completes a publish that may have begun; see `LiveRun.can_cancel`.
        if self.is_cancelled(run.request) and not (run.phase == "publish" and run.maybe_published):
            return None

        if run.phase in ("plan", "publish", "steps"):
            return run.step if run.step.state == "pending" and run.step.retry_at <= now else None

        shards = run.stream_runs.concurrency if run.stream_runs else len(run.shards)
        capacity = compute_concurrency(self.effective.limits, shards) - len(run.list_leased_shards())
        return run.shards.find_leasable_shard(now) if capacity > 0 else None

    def get_rate_share(self) -> float | None:
        """Return the share of the task's rate for each shard that runs now."""
        run = self.run
        if run is None or not self.effective.limits.rate:
            return None
        running = sum(shard is not run.step for shard in run.list_leased_shards())
        limits = self.effective.limits
        shards = run.shards.open_count
        if run.stream_runs is not None:
            shards = min(shards, compute_concurrency(limits, run.stream_runs.concurrency))
        return compute_rate_share(limits, shards, running)

    def update_shard_rates(self) -> dict[NodeId, list[tuple[JobKey, float]]]:
        """Update the rate of each shard whose share has changed enough.

        Returns the new rates of the jobs, by node. 0 stands for no limit.
        """
        rates: dict[NodeId, list[tuple[JobKey, float]]] = {}
        run = self.run
        share = self.get_rate_share()
        if run is None:
            return rates
        for shard in run.list_leased_shards():
            has_changed = abs(share / shard.rate - 1) > MIN_RATE_CHANGE if share and shard.rate else share != shard.rate
            if has_changed and shard is not run.step and shard.node is not None:
                shard.rate = share
                rates.setdefault(shard.node, []).append((run.make_job_key(str(self.id), shard), share or 0.0))
        return rates

    def next_retry_time(self, now: float) -> float | None:
        """Return when the next job that waits for its retry can be leased."""
        if self.run is None or self.desired.paused:
            return None
        retries = self.run.retries
        while retries and retries[0] <= now:
            heapq.heappop(retries)
        return retries[0] if retries else None

    def _find_backfill(self) -> Backfill:
        """Return the period in which runs for past times have kept the task busy. While they do, it has no end."""
        dated = [request for request in self.desired.requests if request.due_ms is not None]
        if not dated:
            return Backfill()
        for request in dated:
            if not (self.is_cancelled(request) or self.has_run_ended(request.run)):
                return Backfill(request.at_ms, _NEVER_MS)

        last = dated[-1]
        fact = merge.find_run_fact(self.facts, last.run)
        is_unrecorded = last.run in self.ended_runs and not (fact and fact.finished_ms)
        if is_unrecorded:
            return Backfill(last.at_ms, _NEVER_MS)
        return Backfill(last.at_ms, fact.finished_ms if fact else 0)

    def _find_last_scheduled_time(self, wall_ms: int) -> int:
        """Return the latest scheduled time that has a run, or the time from which the schedule counts. Future times,
        recorded by a clock that was ahead, do not count yet.
        """
        runs = [request for request in self.desired.requests if request.kind == "run"]
        resubmits = [request.at_ms for request in runs if request.due_ms is None]
        # A run for a past time does not take the place of a scheduled one, but it too ends a cancel.
        backfills = {request.at_ms for request in runs if request.due_ms is not None}
        if backfills and self.desired.cancelled_at >= 0:
            resubmits += [request.at_ms for request in runs if request.revision > self.desired.cancelled_at][:1]
        since = (self.submission.created_ms, self.desired.rescheduled_ms, *resubmits)
        delay = self.delay_ms
        requested_ms = {request.at_ms for request in self.desired.requests}

        # A user's action between an instant and its delayed start must not take the place of that run.
        valid = [ms - delay for ms in since if 0 < ms <= wall_ms + MAX_CLOCK_SKEW_MS]
        times = self.facts.runs.scheduled_times
        for position in reversed(range(bisect_right(times, wall_ms))):
            if times[position] in backfills:
                continue
            if times[position] not in requested_ms:
                valid.append(times[position])
                break
            valid.append(times[position] - delay)

        # `seen_ms` is the last time that `queue_due_runs` has dealt with. A new steward has none, and consults the
        # summaries of the pruned runs instead.
        if 0 < self.seen_ms <= wall_ms + MAX_CLOCK_SKEW_MS:
            valid.append(self.seen_ms)
        else:
            for summary in self.facts.summaries:
                pruned_ms = summary.last_scheduled_ms if summary.due_ms in backfills else summary.due_ms - delay
                valid.append(min(pruned_ms, wall_ms - delay))
        return max(valid, default=wall_ms)

    def queue_due_runs(self, wall_ms: int, *, waited_since_ms: int) -> None:
        """Add the scheduled times that have come to `due_times`, as `catch_up` and `overlap` say.

        `waited_since_ms` is the time since which the task has waited while the steward was busy with others. That wait
        does not make a scheduled time count as missed: each is judged as if the steward had come to it at once.
        """
        at_ms = max(waited_since_ms, self.submission.created_ms, self.desired.updated_ms)
        while at_ms < wall_ms:
            self._queue_runs_due_by(at_ms)
            at_ms = self.find_next_start_time(at_ms)
        self._queue_runs_due_by(wall_ms)

    def _queue_runs_due_by(self, wall_ms: int) -> None:
        self.due_times = [ms for ms in self.due_times if self._is_still_due(ms)]
        spec = self.effective.spec
        last = self._find_last_period(wall_ms) if spec.makes_up_periods else self._find_last_scheduled_time(wall_ms)
        wall_ms -= self.delay_ms
        if self.awaits_user:
            self.due_times = []
            self.seen_ms = wall_ms
            return

        # No time is skipped because of runs for past times, nor because of the runs that have queued behind these.
        backfill = self._find_backfill()
        open_times = [*self.due_times, self.run.request.at_ms] if self.run else self.due_times
        has_backlog = min(open_times, default=wall_ms) < backfill.end_ms
        # A run of only some targets does not count, because the other targets need their run.
        is_running = self.run is not None and not self.run.request.targets
        skips_overlaps = (spec.overlap or spec.defaults.overlap) != "queue" and spec.catch_up != "all"
        is_busy = skips_overlaps and not has_backlog and (is_running or bool(self.due_times))
        if spec.makes_up_periods:
            if is_busy:
                self.seen_ms = wall_ms
            else:
                self._queue_periods(last, wall_ms)
            return

        if has_backlog and backfill.start_ms <= self.find_next_start_time(last):
            instants = self._list_due_times(last, wall_ms, from_oldest=True)
            self.seen_ms = instants[-1] if instants else last
            self.due_times.extend(instants)
            return

        instants = self._list_due_times(last, wall_ms, from_oldest=spec.catch_up == "all")
        self.seen_ms = instants[-1] if instants else last
        if not instants:
            return

        has_missed = len(instants) > 1 or wall_ms - instants[-1] > MISSED_AFTER_MS
        if has_missed:
            if spec.catch_up == "none":
                instants = [ms for ms in instants if wall_ms - ms <= MISSED_AFTER_MS]
            if spec.catch_up != "all":
                instants = instants[-1:]

        if not is_busy:
            self.due_times.extend(instants)

    def _find_last_period(self, wall_ms: int) -> int:
        """Return the scheduled time after which a task that makes up its periods still needs a run for each.

        Unlike in `_find_last_scheduled_time`, a run that a user has requested takes the place of none of them.
        """
        since = [self.submission.created_ms, self.desired.rescheduled_ms]
        if self.desired.cancelled_at >= 0:  # the first request after a cancel puts the schedule in force again
            runs = (request for request in self.desired.requests if request.kind == "run")
            since += [request.at_ms for request in runs if not self.desired.is_cancelled(request)][:1]
        times = [ms - self.delay_ms for ms in since if ms > 0]
        times += [self.seen_ms, *(min(summary.last_scheduled_ms, wall_ms) for summary in self.facts.summaries)]

        # Future times, recorded by a clock that was ahead, do not count yet.
        facts = (merge.find_run_fact(self.facts, run) for run in filter(is_scheduled_run, reversed(self.facts.runs)))
        times.append(next((fact.scheduled_ms for fact in facts if fact and fact.scheduled_ms <= wall_ms), 0))
        return max((ms for ms in times if 0 < ms <= wall_ms + MAX_CLOCK_SKEW_MS), default=wall_ms)

    def _queue_periods(self, last_ms: int, until_ms: int) -> None:
        """Add the scheduled times after `last_ms` to `due_times`, oldest first, except those of a suspension.

        Of successive times that load the same day, only the last stays. A long backlog is added in portions.
        """
        room = max(0, MAX_CATCH_UP - len(self.due_times))
        times = list(itertools.islice(self._iter_unsuspended_times(last_ms, until_ms), room + 1))
        self.seen_ms = max([last_ms, *times[:room]])
        if not times[:room]:
            return

        # The time after the portion is looked at too, because it may load the same day as the last one in it.
        candidates = [*self.due_times[-1:], *times]
        days = itertools.groupby(candidates, build_day_key(self.effective.spec))
        latest = (max(same_day) for _, same_day in days)
        self.due_times[-1:] = [ms for ms in latest if ms <= self.seen_ms]

    def _iter_unsuspended_times(self, ms: int, until_ms: int) -> Iterator[int]:
        suspensions = self.list_suspensions() if ms < self.desired.updated_ms or self.tenant_pauses else []
        while (ms := self.find_next_scheduled_time(ms)) <= until_ms:
            if suspension := next((period for period in suspensions if period.covers(ms)), None):
                ms = suspension.end_ms
            else:
                yield ms

    def list_suspensions(self) -> list[Suspension]:
        """List the periods of the schedule whose runs would have started while the task was suspended."""
        delay = self.delay_ms
        periods = [*list_suspensions(self.effective.submitted, self.facts.commands), *self.tenant_pauses]
        periods.sort(key=lambda period: period.end_ms)
        return [Suspension(period.start_ms - delay, period.end_ms - delay) for period in periods]

    def _is_still_due(self, ms: int) -> bool:
        # A new steward may know the cancel of a run, but not the run. That run never ends, and would block the others.
        run = self._derive_run_id(ms)
        return not (self.has_run_ended(run) or run in self.desired.abandoned)

    def _list_due_times(self, due_ms: int, wall_ms: int, *, from_oldest: bool) -> list[int]:
        """Return the scheduled times after `due_ms`, the last one with a run.

        Without `from_oldest`, the latest few are enough, so the search begins shortly before now.
        """
        times: list[int] = []
        if not from_oldest:
            span = 60_000
            while wall_ms - span > due_ms and self.find_next_scheduled_time(wall_ms - span) > wall_ms:
                span *= 2
            due_ms = max(due_ms, wall_ms - span)
        while len(times) < MAX_CATCH_UP:
            due_ms = self.find_next_scheduled_time(due_ms)
            if due_ms > wall_ms:
                break
            times.append(due_ms)
        return times

    def find_next_scheduled_time(self, after_ms: int) -> int:
        after = dt.datetime.fromtimestamp(after_ms / 1000, dt.UTC)
        spec = self.effective.spec
        assert spec.schedule is not None
        return int(find_next_instant(spec.schedule, spec.timezone, after).timestamp() * 1000)

    def find_next_start_time(self, after_ms: int) -> int:
        delay = self.delay_ms
        return self.find_next_scheduled_time(after_ms - delay) + delay

    def next_run_ms(self, wall_ms: int) -> int:
        """Return the next start time that has no run yet. A clock that was ahead may have run some too early."""
        due_ms = self.find_next_scheduled_time(wall_ms - self.delay_ms)
        times = self.facts.runs.scheduled_times
        taken = set(times[bisect_left(times, due_ms) :])
        while due_ms in taken:
            due_ms = self.find_next_scheduled_time(due_ms)
        return due_ms + self.delay_ms

    def seconds_until_check(self, wall_ms: int) -> float:
        """Return the seconds until the steward must look at the schedule again."""
        due_ms = self.start_ms or self.find_next_start_time(wall_ms)
        return min(60.0, (due_ms - wall_ms) / 1000)


def derive_requirements(spec: TaskSpec, roots: dict[str, str], origin: str) -> TaskRequirements:
    """Return what a node must have to run the task. For a task with `sites`, that is only its sink."""
    if spec.source == NO_SOURCE:
        return _derive_sourceless_requirements(spec, roots, origin)
    if spec.sites is not None:
        return derive_sink_requirements(spec, roots, origin)
    if spec.targets is not None:
        return _derive_target_requirements(spec, roots, origin)

    transforms = list_all_transforms(spec)
    plugins = [f"source:{spec.source['plugin']}"]
    # The buffer of a site is part of the node, not a plugin that it offers.
    plugins += [f"sink:{sink['plugin']}" for sink in spec.sink if sink["plugin"] != BUFFER_SINK]
    plugins += [f"transform:{transform['plugin']}" for transform in transforms]
    plugins += [PROGRAM_PREFIX + name for table in (spec.source, *spec.sink) if (name := get_program_name(table))]
    if transforms or "function" in spec.source:
        plugins += [PROGRAM_PREFIX + offer for offer in list_function_offers(spec)]

    tables = [spec.source, *list_stream_options(spec), *spec.sink, *transforms]
    return TaskRequirements(
        plugins=frozenset(plugins),
        references=list_plugin_references(spec),
        secrets=find_secret_names(tables).union(list_connection_keys(spec)),
        roots=roots,
        origin=origin,
        placement=spec.placement,
        spec=spec,
        has_placed_sides=has_placed_sides(spec),
    )


def _derive_sourceless_requirements(spec: TaskSpec, roots: dict[str, str], origin: str) -> TaskRequirements:
    """Return what a task of steps alone needs. One node must have all of it."""
    programs = _derive_program_requirements(spec)
    databases = spec.step_databases
    return TaskRequirements(
        plugins=programs.plugins | {f"sink:{table['plugin']}" for table in databases},
        secrets=programs.secrets.union(list_connection_keys(replace(spec, sink=databases))),
        roots=roots,
        origin=origin,
        placement=spec.placement,
    )


def _derive_target_requirements(spec: TaskSpec, roots: dict[str, str], origin: str) -> TaskRequirements:
    """Return what a node must have to run a task with targets, and to read their list.

    Secrets and connections that the list chooses are left out. If a node lacks one, only that target fails.
    """
    needs = derive_requirements(replace(spec, targets=None), roots, origin)
    listing = derive_requirements(build_list_spec(spec), {}, origin) if spec.targets and spec.targets.source else needs
    secrets = frozenset(name for name in needs.secrets | listing.secrets if MARK not in name)
    plugins = needs.plugins | listing.plugins
    return replace(needs, plugins=plugins, references=list_plugin_references(spec), secrets=secrets, spec=spec)


def derive_sink_requirements(spec: TaskSpec, roots: dict[str, str], origin: str) -> TaskRequirements:
    """Return what a node must have to run only the sink of a task with a single sink."""
    source = {"plugin": spec.source["plugin"]}  # its class decides how the sinks are created
    sinks = TaskSpec(source=source, sink=spec.sink, tenant=spec.tenant, placement=get_placement(spec, spec.sink[0]))
    needs = derive_requirements(sinks, roots, origin)
    plugins = needs.plugins - {f"{PROGRAM_PREFIX}{get_program_name(source)}"}
    return replace(needs, plugins=plugins, spec=None, has_placed_sides=False)


def derive_step_requirements(spec: TaskSpec, home: Home) -> TaskRequirements:
    """Return what a node must have to run the task's `[[steps]]`.

    Steps that only run programs need the task's folders only if a sink writes there, or if the task has no source.
    """
    needs = derive_requirements(spec, home.roots, home.node)
    if spec.has_only_steps:
        return needs
    if not any(step.sql for step in spec.steps):
        writes_files = any("path" in sink or str(sink.get("url")).startswith("sqlite:") for sink in spec.sink)
        needs = replace(needs, plugins=frozenset(), secrets=frozenset(), roots=home.roots if writes_files else {})
    steps = _derive_program_requirements(spec)
    return replace(needs, plugins=needs.plugins | steps.plugins, secrets=needs.secrets | steps.secrets, steps=steps)


def _derive_program_requirements(spec: TaskSpec) -> TaskRequirements:
    """Return the programs of the steps, and the secrets in their environment."""
    programs = {PROGRAM_PREFIX + step.program for step in spec.steps if step.program}
    secrets = find_secret_names([value for step in spec.steps for value in step.env.values()])
    return TaskRequirements(plugins=frozenset(programs), secrets=secrets)


class LiveTaskIndex(dict[TaskKey, LiveTask]):
    """The live tasks by key, with an index by slot, because many slots may be released or archived in a short time.
    Change it only with `tasks[key] = task` and `pop(key)`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._slots: dict[int, set[TaskKey]] = {}

    def __setitem__(self, key: TaskKey, task: LiveTask) -> None:
        super().__setitem__(key, task)
        self._slots.setdefault(key[0], set()).add(key)

    def pop(self, key: TaskKey) -> LiveTask:  # type: ignore[override]  # no default: it is there
        task = super().pop(key)
        slot_keys = self._slots[key[0]]
        slot_keys.remove(key)
        if not slot_keys:
            del self._slots[key[0]]
        return task

    def list_slot_keys(self, slot: int) -> list[TaskKey]:
        """Return the keys of the slot's tasks, sorted."""
        return sorted(self._slots.get(slot, ()))

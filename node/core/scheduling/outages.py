"""Holds a backlog back while one of its servers fails for all tasks.

Each task has the keys of `server_keys`. When `failure_streaks` finds an outage, the key closes as a `rate_key` does
after a 429: its `CircuitBreaker` trips, its tasks wait in a `RateQueue`, and one at a time probes. A success opens the
key again. So a *closed key* has an open or half-open circuit; see `circuit_breaker`.

Each steward decides for itself, also for tasks with a `rate_key`. That key may cover several servers and logins, and
its coordinator knows nothing of sinks. So an outage needs no message and no majority, and a dead server gets one probe
from each steward. Nothing is stored: a new steward finds the outage again, and its time limit starts again.

Only a backlog waits: the one-off tasks that are small or in a task batch. While the key is closed, their failures use
up no attempt. But the tasks themselves may be the fault, as with a run of bad ids. A source is therefore asked for
something that it has delivered before; see `health_checks`. Without such a check, the tasks probe with their own
attempts once all of them have failed.

A login that has worked needs no backlog. Its key closes if any one-off task is refused twice, without a success in
between. Its password was probably changed, and the mesh will get the new one.

One endpoint of an API may be broken while the others work. So if a workload that has not failed has a success, the
outage becomes *partial*: the key stays closed only for the workloads that have failed. A key for each task batch would
instead multiply probes and alerts, and a batch of a few tasks would never find an outage.

Invariant: each held task is released or failed. A key stays closed only while its probes fail, and only until its time
limit.
"""

import itertools
import math
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from collect_node.schema.spec import TaskSpec
from node.base.error_summary import elide_url_paths
from node.core.protocol.jobs import FailedReport, JobReport
from node.core.scheduling.bulk_commands import drop_empty_groups
from node.core.scheduling.circuit_breaker import MIN_BACKOFF, CheckVerdict, CircuitBreaker, CircuitState
from node.core.scheduling.closed_keys import admit_probe, get_batch, list_probe_candidates
from node.core.scheduling.failure_streaks import FailureStreaks, Streak
from node.core.scheduling.health_checks import (
    HealthCheck,
    HealthChecks,
    PostponedFailure,
    Workload,
    can_repeat_request,
    identify_item_workload,
    is_single_submit,
)
from node.core.scheduling.queue import BacklogItem, BulkGroup
from node.core.scheduling.rate_queues import RateQueue
from node.core.scheduling.retries import get_retry_policy
from node.core.scheduling.server_keys import (
    ServerKey,
    derive_server_keys,
    find_failed_key,
    has_server_answered,
    may_be_bad_id,
    name_server,
)
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from node.core.scheduling.timing import sum_retry_delays
from node.spec.effective import decode_spec

DEFAULT_MAX_WAIT = 6 * 3600.0
"""Seconds for which a backlog waits for a server that had worked."""
MIN_PROBES = 3
"""The number of probes (trial tasks) that must fail in an outage before waiting tasks are failed without an attempt."""
MIN_ANSWERS = 3
"""The number of unrelated errors in a row that show a server to be up. A single 404 may come from a proxy."""
RETRY_PROBE_INTERVAL = 4
"""One in this many probes is a task that has already failed.

Its retry may succeed, because it goes to another node, and because some servers fail each URL once.
"""
MAX_EARLY_PROBES = 5
"""The most `Workload`s of an outage that may try one task as soon as they begin to wait, as their endpoint may work."""
LOGIN_DELAY = 3.0
"""Seconds for which a task with a refused login waits, to see whether others are refused too."""
PASSWORD_CODES = frozenset({"credentials", "sign-in"})
"""The errors that can only mean a refused password. A 401 may also concern one URL, and a 403 often does."""
MAX_COMPARED_ITEMS = 100
"""The most recent `BulkGroup`s that are searched for other tasks with the login that was refused to a task."""
MAX_SORTED_PER_TICK = 200
"""The most backlog items that one tick checks for whether they must wait for an outage, to keep the tick short."""
CLEANUP_INTERVAL = 60.0


@dataclass(slots=True, eq=False, kw_only=True)
class Outage:
    """A server or login that fails for all tasks, and the tasks that wait for it.

    Its key is *closed* meanwhile: the tasks are held back, except for one *probe* at a time.

    Attributes:
        spec: The spec of one task with this key.
        report: The last failure. Its job has masked the text.
        since_ms: When the key closed, in Unix milliseconds.
        breaker: Decides when a task probes, and when the steward fails the waiting tasks.
        retry_seconds: For how long one of its tasks would be retried alone.
        workloads: The workloads in which a task has failed. For a source, each of them gets a health check.
        is_rotation: Whether the key is a login that had worked.
        is_partial: Whether the server works for other workloads, so that only `workloads` wait.
        waiting_workloads: The first few workloads that wait without having failed. `early_probes` has an item of each.
        has_untried_tasks: Whether any task had not failed yet, at the last probe.
        sweep: The number of the pass over the backlog that moves its tasks to `queue`. It is 0 for the first
            `MIN_BACKOFF` seconds, in which a late success often ends the outage.

    """

    key: ServerKey
    tenant: str
    spec: TaskSpec
    report: FailedReport
    streak: Streak
    since_ms: int
    breaker: CircuitBreaker
    queue: RateQueue[BacklogItem] = field(default_factory=RateQueue)
    workloads: dict[Workload, None] = field(default_factory=dict)
    is_rotation: bool = False
    is_partial: bool = False
    waiting_workloads: set[Workload] = field(default_factory=set)
    early_probes: list[BacklogItem] = field(default_factory=list)
    retry_seconds: float = 0.0
    probes_until_retry: int = 0
    has_untried_tasks: bool = True
    sweep: int = 0

    @property
    def cause(self) -> str:
        """A description such as "the sink warehouse is unavailable". It is the same on every steward."""
        problem = "refuses the login" if self.key.login else "is unavailable"
        return f"the {self.key.side} {name_server(self.spec, self.key.side)} {problem}"

    @property
    def spends_attempts(self) -> bool:
        """Whether a failed probe (trial task) counts against the attempts of its task.

        It does once every waiting task has failed, because the tasks may then be at fault. It does not if a health
        check has failed too, or if no task can be the cause: a proxy has failed, or a password is refused.
        """
        if self.key.side == "proxy" or (self.is_rotation and self.report.code in PASSWORD_CODES):
            return False
        return not (self.has_untried_tasks or self.breaker.has_failed_check)

    @property
    def is_taking_turns(self) -> bool:
        """Whether the waiting tasks are tried one after the other, without growing pauses.

        That is so if failures count against their attempts (`spends_attempts`), but never for a login, because many
        refused logins could lock the account.
        """
        return self.spends_attempts and not self.key.login

    def add_workload(self, workload: Workload) -> None:
        """Record that a task of this workload has failed."""
        if workload not in self.workloads:
            self.workloads[workload] = None
            self.breaker.is_check_due = True


class Outages:
    """Tracks the outages of one steward, and holds back the tasks that they affect.

    `max_wait` is the number of seconds for which a backlog waits for a server that had worked.
    """

    def __init__(self, scheduler: SchedulerState) -> None:
        self.max_wait = DEFAULT_MAX_WAIT
        self.closed: dict[ServerKey, Outage] = {}
        self.history = FailureStreaks(scheduler)
        self.checks = HealthChecks(scheduler)
        self._scheduler = scheduler
        self._queues = scheduler.backlog.rate_queues

        self._unsorted: deque[BacklogItem] = deque()
        """The items that may have to wait, and that leasing might not come to for a long time."""
        self._sweeps = 0
        self._next_cleanup = 0.0

    # ---- what jobs report

    def _list_task_keys(self, task: LiveTask) -> list[ServerKey]:
        """Return the keys of the servers and logins that the task's next job needs, if the task waits during outages.

        Only a one-off task without targets does. Unless it has a solo run or is in a task batch, it waits only for its
        logins. For any other task, and for `[[steps]]` and replays, the list is empty.
        """
        run = task.run
        # Steps have servers of their own, and a replay of dead letters does not read the source.
        if run is None or run.loaded is not None or run.request.kind == "letters":
            return []
        spec = run.effective.spec
        if spec.targets or not run.effective.is_one_off:
            return []

        keys = derive_server_keys(task.tenant, spec)
        if not (run.solo or task.submission.batch):
            keys = [key for key in keys if key.login and self._scheduler.run_policy.awaits_new_logins]
        return [key for key in keys if key.side == "sink"] if run.phase == "publish" else keys

    def record_progress(self, task: LiveTask, shard: LiveShard, report: JobReport) -> None:
        """Record a success if the job has finished or committed. Call it before the report changes the shard."""
        has_committed = report.state == "progress" and report.position not in (None, shard.position)
        if has_committed or report.state in ("done", "planned"):
            self.record_success(task, self._list_task_keys(task), shard.leased_at)

    def record_success(self, item: BacklogItem, keys: Iterable[ServerKey], leased_at: float) -> None:
        """Record that jobs of the item have finished or committed. This may end or narrow the keys' outages.

        `leased_at` is when the last of the jobs was leased.
        """
        for key in keys:
            self.history.record_success(key, leased_at)
            if not (self.closed or self.checks):  # the usual case, in which the workload is not needed
                continue

            workload = identify_item_workload(self._scheduler, item)
            self.checks.record_success(key, workload, leased_at)
            outage = self.closed.get(key)
            if outage is None or not outage.streak.is_ended_by_success(key, leased_at):
                continue
            if key.side == "source" and workload not in outage.workloads:
                self._narrow_outage(outage)
            else:
                self._note_false_alarm(outage, leased_at)
                self._open_key(key)

    def _note_false_alarm(self, outage: Outage, leased_at: float) -> None:
        """Require more failures for the key's next outage, if this one has ended with one of its first probes.

        This does not apply to a login, or to a source for which a health check can tell an outage from failing tasks.
        """
        was_probe = leased_at > outage.breaker.opened_at
        has_checks = outage.key.side == "source" and can_repeat_request(outage.spec)
        if was_probe and not (outage.breaker.is_confirmed or outage.key.login or has_checks):
            self.history.record_false_alarm(outage.key, len(outage.streak.tasks))

    def record_failure(self, task: LiveTask, report: FailedReport, leased_at: float) -> FailedReport:
        """Record the failure of a job, which may begin an outage. Returns the report to which the retry policy applies.

        If the task should wait for its server or login, that report is changed into a retryable one, which usually uses
        up no attempt.
        """
        keys = self._list_task_keys(task)
        if not keys:
            return report
        workload = identify_item_workload(self._scheduler, task)
        failed_key = find_failed_key(keys, report)
        if failed_key is None:
            for key in keys:
                is_unreached = key.side == "sink" and (report.fault is None or report.fault.side != "sink")
                self._record_other_error(key, workload, leased_at, has_answered=not is_unreached)
            return report

        position = keys.index(failed_key)
        for key in keys[:position]:
            self._record_other_error(key, workload, leased_at, has_answered=True)
        # The job has not got as far as the later keys. Their probes must pause too, or they would hit the failed one.
        for key in keys[position:]:
            outage = self._find_holding_outage(key, workload)
            if outage is not None and leased_at > outage.breaker.opened_at:
                self._record_failed_probe(outage)

        verdict = self._judge_failure(failed_key, task, workload, report, leased_at)
        task.failed_keys |= {failed_key}
        return verdict

    def _judge_failure(
        self, key: ServerKey, task: LiveTask, workload: Workload, report: FailedReport, leased_at: float
    ) -> FailedReport:
        assert task.run is not None
        if check := self.checks.find_blaming_check(key, workload):
            check.monitor.failures += 1
            check.report = report
            return report

        outage = self._find_holding_outage(key, workload)
        may_be_rotation = bool(key.login) and self._may_be_rotation(report)
        is_rotation = may_be_rotation and self.history.get_worked_ms(key) > 0
        if outage is None:
            is_outage = self.history.record_failure(key, task, workload, leased_at)
            is_refused_again = key in task.failed_keys and self.history.is_in_streak(key, task)
            if is_outage or (is_rotation and is_refused_again):
                outage = self._close_key(key, task.tenant, task.run.effective.spec, report)
        if outage is None:
            # A refused login is final, so the first tasks would have failed by the time that the key closes.
            is_first_refusal = key.login and not report.retryable and key not in task.failed_keys
            peers_may_know = may_be_rotation and len(self._scheduler.ownership.get_live_nodes()) > 1
            if is_first_refusal and (is_rotation or peers_may_know or self._has_backlog(key, task, leased_at)):
                return _convert_to_wait(report, LOGIN_DELAY)
            return report

        outage.is_rotation = is_rotation and not outage.is_partial
        retry, attempts = get_retry_policy(self._scheduler, task)
        outage.add_workload(workload)
        outage.retry_seconds = max(outage.retry_seconds, report.give_up_after or sum_retry_delays(retry, attempts))
        outage.report = report
        outage.streak.answers = 0
        if report.after:
            outage.breaker.pause(report.after, self._scheduler.now)
        self._unsorted.appendleft(task)

        if self._is_sent_once(key, task) or outage.spends_attempts:
            return replace(report, retryable=True)
        return _convert_to_wait(report, report.after or 0.0)

    def _may_be_rotation(self, report: FailedReport) -> bool:
        """Check whether a refused login may get a new password while its task waits."""
        return (
            report.code in PASSWORD_CODES or report.code == "http-401"
        ) and self._scheduler.run_policy.awaits_new_logins

    def _is_sent_once(self, key: ServerKey, task: LiveTask) -> bool:
        """Check whether the task's failed request must not be repeated, even in an outage.

        That is so if the task allows only one attempt and the server may have acted on the request, which it has not if
        the login or the proxy has failed.
        """
        _, attempts = get_retry_policy(self._scheduler, task)
        return attempts == 1 and not key.login and key.side != "proxy"

    def postpone_failure(self, task: LiveTask, shard: LiveShard, report: FailedReport) -> bool:
        """Postpone a failure that would end the shard, if a health check may yet show that its source is down.

        Returns:
            Whether the caller must schedule another attempt. The failure is then among `checks.confirmed` if the server
            turns out to be up before that attempt.

        """
        assert task.run is not None
        key = find_failed_key(self._list_task_keys(task), report)
        if key is None or key.side != "source" or self.checks.send is None:
            return False
        if report.give_up_after is not None or self._is_sent_once(key, task):
            return False
        workload = identify_item_workload(self._scheduler, task)
        is_lone_task = is_single_submit(task.submission) and self.checks.find_check(key, workload) is None
        if is_lone_task or not self._needs_new_verdict(key, workload, failing_since=shard.stuck_since):
            return False

        check = self.checks.ensure_check(key, workload, tenant=task.tenant, spec=task.run.effective.spec, report=report)
        check.monitor.postpone_failure(PostponedFailure(task, shard, shard.attempt + 1, report), self._scheduler.now)
        return True

    def _needs_new_verdict(self, key: ServerKey, workload: Workload, *, failing_since: float) -> bool:
        """Check whether a task may fail only after a new health check. `failing_since` is when it first failed."""
        check = self.checks.find_check(key, workload)
        if check is not None and check.has_just_found_nothing(self._scheduler.now):
            return False
        if check is not None and check.verdict is CheckVerdict.UP:  # no streak would notice an outage
            return True
        return not self.history.has_worked_since(key, failing_since)

    def _has_backlog(self, key: ServerKey, task: LiveTask, leased_at: float) -> bool:
        """Check whether other tasks probably use the same login."""
        scheduler = self._scheduler
        if task.submission.batch or self.history.is_busy(key, leased_at):
            return True
        if any(other != task.id and other in scheduler.tasks for other in self.history.streaks[key].tasks):
            return True
        groups = itertools.islice(itertools.chain.from_iterable(reversed(scheduler.bulk.values())), MAX_COMPARED_ITEMS)
        return any(len(group) and key in group.list_server_keys(group.pending) for group in groups)

    def _record_other_error(self, key: ServerKey, workload: Workload, leased_at: float, *, has_answered: bool) -> None:
        """Record a job's failure that was not caused by this server or login being unavailable.

        After `MIN_ANSWERS` such errors with `has_answered`, the server counts as up, which ends its `Streak` or its
        outage. Until then, an outage lets its next probe start without a pause.
        """
        outage = self._find_holding_outage(key, workload)
        streak = self.history.streaks.get(key) if outage is None else outage.streak
        if streak is None or (outage is not None and leased_at <= outage.breaker.opened_at):
            return

        if has_answered:
            streak.answers += 1
        is_server_up = streak.answers >= MIN_ANSWERS
        if outage is None:
            if is_server_up:
                del self.history.streaks[key]
        elif is_server_up:
            self._open_key(key)
        else:
            outage.breaker.pause(0.0, self._scheduler.now)

    def _record_failed_probe(self, outage: Outage) -> None:
        time_limit = self.compute_time_limit(outage)
        backs_off = not outage.is_taking_turns
        gives_up = outage.breaker.record_failed_probe(self._scheduler.now, time_limit=time_limit, backs_off=backs_off)
        if gives_up:
            self._spare_untried_ids(outage)

    def _spare_untried_ids(self, outage: Outage) -> None:
        """When an outage's time is up, release its tasks instead of failing them, if the server may not be down at all.

        That is so if the error is a usual answer to an unknown id, the server is not known to have worked, and the
        health check has found no request to repeat. Each task then uses its own attempts.
        """
        key = outage.key
        if not may_be_bad_id(outage.report) or outage.breaker.has_failed_check or self.history.get_worked_ms(key):
            return
        for workload in list(outage.workloads):
            check = self.checks.find_check(key, workload)
            if check is not None and check.verdict is CheckVerdict.UNKNOWN:
                check.is_presumed_up = True
                self._release_workload(outage, workload, is_server_up=False)

    # ---- health checks

    def _start_due_check(self, outage: Outage) -> None:
        """Start the outage's health check if one is due, for the `Workload` that has gone longest without one.

        Only sources are checked, and each key has one check at a time.
        """
        key = outage.key
        has_asked_to_wait = bool(outage.report.after)
        if key.side != "source" or not outage.breaker.is_check_due or has_asked_to_wait or self.checks.is_running(key):
            return
        outage.breaker.is_check_due = False
        workload = min(outage.workloads, key=lambda workload: self.checks.get_start_time(key, workload))
        check = self.checks.ensure_check(key, workload, tenant=outage.tenant, spec=outage.spec, report=outage.report)
        self.checks.start_check(check)

    def record_verdict(self, check: HealthCheck, verdict: CheckVerdict) -> None:
        """Act on the result of a check that `checks.send` has started."""
        was_failing_tasks = check.blames_tasks or bool(check.monitor.postponed)
        self.checks.record_verdict(check, verdict)
        if verdict is CheckVerdict.UP:
            self.history.learn_success(check.key, self._scheduler.wall_ms)
        if verdict is CheckVerdict.DOWN and was_failing_tasks:  # an outage that no streak has found
            self._close_key(check.key, check.tenant, check.spec, check.report).workloads[check.workload] = None

        outage = self.closed.get(check.key)
        if outage is None:
            return
        if verdict is CheckVerdict.DOWN:
            outage.breaker.has_failed_check = True
            return

        if check.blames_tasks:
            self._release_workload(outage, check.workload, is_server_up=verdict is CheckVerdict.UP)
        starts = (self.checks.get_start_time(check.key, workload) for workload in outage.workloads)
        if any(start < outage.breaker.opened_at for start in starts):
            outage.breaker.is_check_due = True

    # ---- closing and opening

    def _close_key(self, key: ServerKey, tenant: str, spec: TaskSpec, report: FailedReport) -> Outage:
        """Begin an outage for all tasks of a server or login, or extend a partial one to all. Returns the outage."""
        now = self._scheduler.now
        streak = self.history.streaks.setdefault(key, Streak(now, now))
        outage = self.closed.get(key)
        if outage is None:
            since_ms = self._scheduler.wall_ms
            breaker = CircuitBreaker(min_probes=MIN_PROBES, ends_on_time=True)  # users are shown when the tasks fail
            breaker.trip(now)
            outage = self.closed[key] = Outage(
                key=key, tenant=tenant, spec=spec, report=report, streak=streak, since_ms=since_ms, breaker=breaker
            )

        outage.streak = streak
        outage.is_partial = False
        outage.sweep = 0
        for workload in streak.tasks.values():
            outage.add_workload(workload)
        return outage

    def _open_key(self, key: ServerKey) -> None:
        self.history.streaks.pop(key, None)
        outage = self.closed.pop(key, None)
        if outage is None:
            return
        if outage.breaker.is_abandoned:  # so the next task batch does not wait for hours again
            self.history.worked.pop(key, None)
        self._return_to_backlog(self._queues.empty_queue(outage.queue))

    def _narrow_outage(self, outage: Outage) -> None:
        """Make the outage partial: release each `Workload` in which no task has failed, as the server works for one."""
        if outage.is_partial:
            return
        outage.is_partial = True
        self.history.streaks.pop(outage.key, None)  # only new failures may close the key for all again
        outage.breaker.reset_backoff(self._scheduler.now)  # the server may be back for the others too
        self._release_items(outage)

    def _release_workload(self, outage: Outage, workload: Workload, *, is_server_up: bool) -> None:
        """Stop holding back a `Workload`, whose failures now use up attempts. The outage ends with the last one."""
        outage.workloads.pop(workload, None)
        outage.streak.tasks = {task: own for task, own in outage.streak.tasks.items() if own != workload}
        if not outage.workloads:
            self._open_key(outage.key)
        elif is_server_up and not outage.is_partial:
            self._narrow_outage(outage)
        else:
            self._release_items(outage)

    def _release_items(self, outage: Outage) -> None:
        """Return the items to the backlog that the outage no longer concerns."""
        items = [*outage.queue.admitted, *outage.queue.list_held_items()]
        self._return_to_backlog([item for item in items if not self._must_wait(item, outage)])

    def _must_wait(self, item: BacklogItem, outage: Outage) -> bool:
        if isinstance(item, LiveTask) and item.run is None:
            return False
        return self._find_holding_outage(outage.key, identify_item_workload(self._scheduler, item)) is not None

    def _return_to_backlog(self, items: Iterable[BacklogItem]) -> None:
        # The tasks that have failed were at the head of the backlog.
        backlog = self._scheduler.backlog
        for item in sorted(items, key=lambda item: isinstance(item, BulkGroup)):
            backlog.remove(item)
            backlog.push(item)
            backlog.report_change(item)

    def probe_at_once(self, outage: Outage) -> None:
        """Try a waiting task at once and reset the backoff, because its connection or secret has changed."""
        outage.breaker.reset_backoff(self._scheduler.now)
        outage.breaker.failed_probes = 0  # the change may not have reached the node of the first probe

    # ---- holding tasks back

    def hold_item(self, item: BacklogItem) -> bool:
        """Move the item's waiting tasks to the queues of the outages that affect them.

        Returns whether none of its tasks is left to lease.
        """
        if self._queues.is_in_outage(item):
            return not item.queued  # otherwise it is a probe
        if isinstance(item, BulkGroup):
            return self._hold_group(item)
        assert isinstance(item, LiveTask)
        return not item.desired.paused and self._hold_for_keys(item, self._list_task_keys(item))

    def _find_holding_outage(self, key: ServerKey, workload: Workload) -> Outage | None:
        """Return the outage of this key, if the tasks of the workload must wait for it."""
        outage = self.closed.get(key)
        if outage is None or self.checks.find_blaming_check(key, workload):
            return None
        return outage if workload in outage.workloads or not outage.is_partial else None

    def _hold_for_keys(self, item: BacklogItem, keys: Iterable[ServerKey]) -> bool:
        for key in filter(self.closed.__contains__, keys):
            workload = identify_item_workload(self._scheduler, item)
            if outage := self._find_holding_outage(key, workload):
                self._scheduler.backlog.move_to_queue(item, outage.queue)
                _queue_early_probe(outage, item, workload)
                return True
        return False

    def _hold_group(self, group: BulkGroup) -> bool:
        if not group.pending_count:
            return False
        workload = identify_item_workload(self._scheduler, group)
        keys = [key for key in group.list_server_keys(group.pending) if self._find_holding_outage(key, workload)]
        if group.servers is None:
            return self._hold_for_keys(group, keys)

        # The group reads from several hosts, so the tasks of each dead one become a group of their own.
        scheduler = self._scheduler
        ledger = scheduler.replicator.ensure_ledger(group.slot)
        for indices in group.take_server_tasks({key.server for key in keys if key.side == "source"}):
            spec = decode_spec(ledger.get_spec(group.submission, indices[0]))
            part = BulkGroup(group.slot, group.submission, group.tenant, spec, indices)
            part.priority = group.priority
            scheduler.bulk[group.slot, group.submission].append(part)
            if not self._hold_group(part):  # a conflicting submit has replaced the specs
                scheduler.backlog.push(part)

        if group.pending:
            return self._hold_for_keys(group, [key for key in keys if key.side != "source"])
        scheduler.backlog.remove(group)
        drop_empty_groups(scheduler, group.slot, group.submission)
        return True

    def _sort_next_items(self) -> None:
        """Check the next backlog items, and hold back those that an outage affects. A new outage starts a new pass."""
        scheduler = self._scheduler
        if not self._unsorted and any(outage.sweep > self._sweeps for outage in self.closed.values()):
            self._sweeps += 1
            self._unsorted.extend(scheduler.iter_backlog_items())

        for _ in range(min(len(self._unsorted), MAX_SORTED_PER_TICK)):
            item = self._unsorted.popleft()
            is_running = isinstance(item, LiveTask) and item.leased_count
            if scheduler.is_stewarded(item) and not is_running and item not in scheduler.backlog.held:
                self.hold_item(item)

    # ---- time

    def tick(self) -> None:
        now = self._scheduler.now
        self.checks.tick()
        for outage in self.closed.values():
            self._start_due_check(outage)
            outage.streak.last_at = now  # it must last as long as its outage
            outage.breaker.update_confirmation(now)
            # Not at once, because a late success often opens the key again.
            if not outage.sweep and now >= outage.breaker.opened_at + MIN_BACKOFF:
                outage.sweep = self._sweeps + 1
        if now >= self._next_cleanup:
            self._next_cleanup = now + CLEANUP_INTERVAL
            self.history.drop_old_streaks()
        if not self.closed:
            self._unsorted.clear()
            return

        self._sort_next_items()
        for outage in list(self.closed.values()):
            if outage.queue.is_empty:
                if self._is_deserted(outage):
                    self._open_key(outage.key)
            elif outage.breaker.is_abandoned or outage.queue.admitted:
                continue
            elif outage.early_probes:
                self._start_early_probe(outage)
            elif outage.breaker.get_state(now) is CircuitState.HALF_OPEN and not outage.breaker.is_probing(now):
                self._start_probe(outage)

    def _is_deserted(self, outage: Outage) -> bool:
        """Check whether an outage with an empty queue can end, because no further task will come to wait for it.

        That is so if a whole pass over the backlog has been made for it, and no probe is under way. Its tasks have then
        ended, were paused or have another steward.
        """
        last_whole_sweep = self._sweeps - 1 if self._unsorted else self._sweeps
        return 0 < outage.sweep <= last_whole_sweep and not outage.breaker.is_probing(self._scheduler.now)

    def _start_early_probe(self, outage: Outage) -> None:
        item = outage.early_probes.pop()
        is_still_waiting = self._queues.find_queue(item) is outage.queue and item.pending_count
        if is_still_waiting:
            self._queues.admit_one_job(item)

    def _start_probe(self, outage: Outage) -> None:
        now = self._scheduler.now
        # The tasks of an empty group have left it one by one, or have ended under another steward.
        for item in outage.queue.list_held_items():
            if isinstance(item, BulkGroup) and not item.pending_count:
                self._scheduler.backlog.remove(item)

        untried, failed = list_probe_candidates(outage.queue, now)
        outage.has_untried_tasks = bool(untried)
        if failed and (outage.probes_until_retry <= 0 or not untried):
            outage.probes_until_retry = RETRY_PROBE_INTERVAL - 1
            admit_probe(self._scheduler, outage.queue, failed)
        elif untried:
            outage.probes_until_retry -= 1
            admit_probe(self._scheduler, outage.queue, untried)

        if outage.queue.admitted and not outage.is_taking_turns:
            outage.breaker.start_probe(now)
        else:
            outage.breaker.pause(MIN_BACKOFF, now)

    def compute_time_limit(self, outage: Outage) -> float:
        """Return for how many seconds tasks wait in this outage. After that, the next failed probe fails them all.

        It is `max_wait` if the server is known to have worked, and otherwise at most the time of one task's retries.
        """
        has_worked = self.history.get_worked_ms(outage.key)
        return self.max_wait if has_worked else min(self.max_wait, outage.retry_seconds)

    def iter_abandoned_items(self) -> Iterator[tuple[BacklogItem, FailedReport]]:
        """Yield the items that must fail because their outage has lasted too long, each with its error.

        The caller removes them from the backlog.
        """
        for outage in [outage for outage in self.closed.values() if outage.breaker.is_abandoned]:
            error = elide_url_paths(outage.report.error)  # it is the error of whichever task has tried last
            report = replace(outage.report, error=f"gave up waiting, because {outage.cause}: {error}")
            for item in outage.queue.list_held_items():
                yield item, report

    # ---- for users

    def list_confirmed(self) -> list[Outage]:
        return [outage for outage in self.closed.values() if outage.breaker.is_confirmed]

    def find_outage(self, queue: RateQueue[BacklogItem]) -> Outage | None:
        return next((outage for outage in self.closed.values() if outage.queue is queue), None)

    def count_waiting_tasks(self, outage: Outage) -> Counter[str]:
        """Count the waiting tasks by the name of their task batch, with "" for tasks that have none."""
        counts = Counter[str]()
        for item in (*outage.queue.list_held_items(), *outage.queue.admitted):
            tasks = 1 if isinstance(item, LiveTask) else item.pending_count
            if tasks:
                counts[get_batch(self._scheduler, item)] += tasks
        return counts


def _queue_early_probe(outage: Outage, item: BacklogItem, workload: Workload) -> None:
    """Let the first waiting task of a `Workload` be tried at once, if the server may fail for one endpoint only."""
    may_be_one_endpoint = outage.key.side == "source" and has_server_answered(outage.report)
    is_new = workload not in outage.workloads and workload not in outage.waiting_workloads
    has_asked_to_wait = bool(outage.report.after)
    if may_be_one_endpoint and is_new and not has_asked_to_wait and len(outage.waiting_workloads) < MAX_EARLY_PROBES:
        outage.waiting_workloads.add(workload)
        outage.early_probes.append(item)


def _convert_to_wait(report: FailedReport, seconds: float) -> FailedReport:
    """Convert a failure into a request of the source to wait for `seconds`, which uses up no attempt."""
    return replace(report, retryable=True, after=seconds, give_up_after=math.inf)

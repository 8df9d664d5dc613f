"""Turns the reports of executors into facts: progress, retries, the end of a run and its cursor."""

import heapq
import math
from collections import Counter
from collections.abc import Sequence
from functools import partial

import msgspec

from collect_node._data.ordering import advance_cursor, merge_reported
from collect_node._plugin.faults import Fault, name_host
from collect_node._plugin.notices import Notices, list_gaps, merge_notices
from collect_node._plugin.remedies import Phrase
from collect_node.plurals import format_count
from gossip.identity import NodeId
from node.core.forecast import streams
from node.core.forecast.past_runs import GOOD_STATES
from node.core.protocol import messages
from node.core.protocol.jobs import (
    DeadLetter,
    DoneReport,
    FailedReport,
    JobCounts,
    JobReport,
    PlannedReport,
    convert_report,
    hash_position,
    is_plain_success,
)
from node.core.scheduling.avoidance import HostAvoidance
from node.core.scheduling.dead_letters import (
    build_letter_facts,
    chunk_letters,
    find_superseded_letter_ids,
    get_stored_letters,
    list_pending_letters,
    revise_letters,
    split_replayed_letters,
)
from node.core.scheduling.eligible_nodes import EligibleNodes
from node.core.scheduling.fault_hosts import find_failed_node, get_local_fault, name_hosts
from node.core.scheduling.health_checks import POSTPONED_RETRY_DELAY, PostponedFailure
from node.core.scheduling.outages import Outages
from node.core.scheduling.past import is_starting_over
from node.core.scheduling.quarantine import CrashVerdict, count_crash, describe_crashes, reset_crashes_on_progress
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.restarts import should_restart_run
from node.core.scheduling.retries import FailedAttempt, count_rate_limit, has_sent_only_request
from node.core.scheduling.run import LiveRun
from node.core.scheduling.run_start import find_cursor
from node.core.scheduling.shards import OPEN_STATES, LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.streams import RunStreams
from node.core.scheduling.task import AWAITS_USER, LiveTask, TaskKey, has_passed_on_doubted_rows
from node.spec.diff_tasks import is_diff_task_name
from node.spec.targets import exceeds_max_failed, is_failed_entry
from sharding.ids import parse_task_id, parse_task_indices
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.envelope import chunk_by_size
from state.facts import (
    MAX_FACT_BYTES,
    ClearedLetters,
    FactKind,
    FinishedShards,
    LetterList,
    PlannedShard,
    RunPlan,
    RunProgress,
    Totals,
    split_shard_key,
)
from state.ledger import CHUNK_BYTES

MAX_CLEARED_PER_FACT = 10_000
"""The most ids of cleared dead letters in one fact, which then has about 200 KB."""
MAX_REPEATS = 3
"""How often a run repeats finished shards whose rows a sink no longer has, before it fails."""
MAX_COUNTED_CAUSES = 50
"""Causes of failed attempts that are reported apart for one tenant. A plugin may invent any number of codes."""
PROGRESS_INTERVAL = 1.0
"""Seconds between two progress facts of a run. Shorter makes ledgers grow and gains little, because the sink's
position is what counts.
"""


class RunCounters:
    """Counters for the runs that this node schedules.

    No count decreases while its tenant exists. A record that is read again after a failure counts again.

    Attributes:
        runs: The number of runs, by tenant and final state.
        records: The number of records, by outcome and then by tenant.
        read_bytes: The bytes read from sources, by tenant.
        failed_attempts: The number of failed attempts, by tenant and then by the side and code of the error.

    """

    def __init__(self) -> None:
        self.runs: Counter[tuple[str, str]] = Counter()
        self.records = {kind: Counter[str]() for kind in _count_by_outcome(Totals())}
        self.read_bytes: Counter[str] = Counter()
        self.failed_attempts: dict[str, Counter[tuple[str, str]]] = {}

    def collect_tenants(self) -> set[str]:
        """Return the tenants that have any count."""
        return {tenant for tenant, _ in self.runs} | self.read_bytes.keys()

    def forget_tenant(self, tenant: str) -> None:
        """Drop the counts of a deleted tenant."""
        self.runs = Counter({key: count for key, count in self.runs.items() if key[0] != tenant})
        for counts in (self.read_bytes, *self.records.values()):
            counts.pop(tenant, None)
        self.failed_attempts.pop(tenant, None)

    def add_failed_attempt(self, tenant: str, report: FailedReport) -> None:
        counts = self.failed_attempts.setdefault(tenant, Counter())
        side = report.fault.side if report.fault else ""
        code = report.code
        if (side, code) not in counts and len(counts) >= MAX_COUNTED_CAUSES:
            code = "other"
        counts[side, code] += 1

    def add_progress(self, tenant: str, before: Totals, after: Totals) -> None:
        """Count the increase of a shard's totals."""
        counted = _count_by_outcome(before)
        for kind, number in _count_by_outcome(after).items():
            self.records[kind][tenant] += max(0, number - counted[kind])
        self.read_bytes[tenant] += max(0, after.bytes - before.bytes)

    def add_bulk(self, group: BulkGroup) -> None:
        """Count the outcomes of a bulk group before they are written."""
        for each, sizes in group.outcomes.items():
            runs = len(sizes)
            self.runs[group.tenant, "succeeded"] += runs
            moved = Totals(each.read * runs, each.written * runs, each.skipped * runs, bytes=sum(sizes.values()))
            self.add_progress(group.tenant, Totals(), moved)


def _count_by_outcome(totals: Totals) -> dict[str, int]:
    return {
        "read": totals.read,
        "written": totals.written,
        "skipped": totals.skipped,
        "dead": totals.dead,
        "dropped": sum(count for count, _, _ in totals.drops.values()),
    }


class ResultRecorder:
    """Records the reports of executors for one steward.

    Attributes:
        ended: The tasks whose run has ended. The steward empties this list.
        single_reports: The reports that make a task leave its bulk group. The steward empties this list too.

    """

    def __init__(
        self, scheduler: SchedulerState, eligibility: EligibleNodes, avoidance: HostAvoidance, outages: Outages
    ) -> None:
        self.scheduler = scheduler
        self._eligibility = eligibility
        self._avoidance = avoidance
        self._outages = outages
        self.counters = RunCounters()
        self.ended: list[LiveTask] = []
        self.single_reports: list[tuple[int, str, int, JobReport, NodeId]] = []
        self.awaiting_write: dict[int, list[LiveTask]] = {}
        """Id of a write -> the tasks whose plan is durable once that write is settled."""
        self._planned: list[LiveTask] = []
        self._bulk_dirty: dict[tuple[int, str], float] = {}
        self._progressed: dict[TaskKey, LiveTask] = {}
        """Tasks whose progress is written with the next interval."""
        self._next_progress = 0.0

    # ---- reports

    def handle_report(self, sender: NodeId, report: JobReport) -> None:
        """Apply an executor's report to its shard and run. A report that is outdated or for another steward is ignored.

        The caller, `Steward.handle_reports`, confirms a final report in any case.
        """
        task_id = parse_task_id(report.key.task)
        if task_id is None or task_id.slot not in self.scheduler.owned_slots:
            return
        if (live_task := self.scheduler.tasks.get(task_id)) is None:
            if (group := self.scheduler.find_bulk_group(task_id)) is not None:
                self._handle_bulk_report(group, task_id.task_index, report, sender)
            return

        run = live_task.run
        if run is None or run.name != report.key.run:
            return
        shard = run.find_shard(report.key)
        if shard is None or shard.state not in OPEN_STATES:
            return
        if shard.node != sender and report.state not in ("done", "planned"):
            return  # only a completed job counts if the node no longer has the lease
        if report.attempt < shard.attempt and (report.state == "failed" or get_local_fault(report)):
            return  # a repeated report of an attempt that is already counted

        self._eligibility.pin_node_versions(live_task, run, sender)

        stream_plans = report.stream_plans if report.state == "planned" else ()
        if report.state in ("failed", "planned"):
            report = name_hosts(report, partial(self._find_host, run, shard, sender))
        if shard.node == sender and (run.host_failures or report.fault or stream_plans):
            self._avoidance.record_report(live_task, run, shard, report)
            if report.state == "planned":
                report = self._reject_plan_of_bad_host(live_task, shard, report)
        if _shows_speed(report) and (speeds := live_task.get_node_speeds(shard)) is not None:
            speeds.record_shard(sender, report.seconds, report.counts.read if report.state == "done" else None)
        self._outages.record_progress(live_task, shard, report)
        self._apply_report(live_task, run, shard, report)

    def _find_host(self, run: LiveRun, shard: LiveShard, sender: NodeId, fault: Fault) -> str:
        return self.scheduler.get_node_name(find_failed_node(fault, run.effective.spec, sender, shard.sink_nodes))

    def _reject_plan_of_bad_host(self, task: LiveTask, shard: LiveShard, report: PlannedReport) -> JobReport:
        """Return a failure in place of the plan, if a stream has failed in it that another node may be able to plan.

        If no other node or attempt is left, the plan is returned, so that the other streams still run.
        """
        stream = next((plan for plan in report.stream_plans if plan.fault and plan.fault.may_be_local), None)
        if stream is None or stream.fault is None:
            return report
        failed = FailedReport(
            key=report.key, token=report.token, error=stream.error, code=stream.fault.code, fault=stream.fault
        )
        return failed if self._assess_failure(task, shard, failed).can_try_new_node() else report

    def _assess_failure(self, task: LiveTask, shard: LiveShard, report: FailedReport) -> FailedAttempt:
        fault = get_local_fault(report)
        alternatives = self._eligibility.list_alternative_nodes(task, shard, fault) if fault else []
        return FailedAttempt(self.scheduler, task, shard, report, alternatives)

    def handle_bundle_success(self, sender: NodeId, success: messages.BundleSucceeded) -> None:
        """Record a success as if each job of the bundle had sent its own report."""
        keys = success.keys
        counts = success.counts
        task_id = parse_task_id(keys[0].task)
        indices = parse_task_indices([key.task for key in keys])
        assert task_id is not None
        groups = self.scheduler.bulk.get((task_id.slot, task_id.submission), ())
        others = dict(zip(indices, success.list_sizes(), strict=True))
        for group in groups:
            leased = {index: size for index, size in others.items() if index in group.leased}
            if leased and self._can_record_in_bulk(group, counts):
                others = {index: size for index, size in others.items() if index not in leased}
                self._record_bulk_success(group, leased, counts)

        for index, key in zip(indices, keys, strict=True):
            if index in others:
                self.handle_report(sender, success.build_report(key))

    def _can_record_in_bulk(self, group: BulkGroup, counts: JobCounts) -> bool:
        """Check whether a task's success with these counts may be stored in its group's `Outcomes`, without a run fact.

        It may not if the task has a name and has reported fields or table names.
        """
        if not (counts.fields or counts.names):
            return True
        # A named task is likely to run again, and its forecasts need a full record of the first run.
        return not group.spec.name

    def _record_bulk_success(self, group: BulkGroup, sizes: dict[int, int], counts: JobCounts) -> None:
        leased_at = group.leased[next(iter(sizes))].at  # they are of one bundle
        self._outages.record_success(group, group.list_server_keys(sizes), leased_at)
        group.mark_tasks_succeeded(sizes, counts)
        self._bulk_dirty.setdefault((group.slot, group.submission), self.scheduler.now)

    def _handle_bulk_report(self, group: BulkGroup, index: int, report: JobReport, sender: NodeId) -> None:
        """Record the report of a task in a `BulkGroup`.

        A plain success is added to the group's outcomes. Any other report goes to `single_reports`, and the steward
        then makes the task a `LiveTask`. That includes progress, which only jobs that take a while send.
        """
        counts = report.counts
        if is_plain_success(report) and self._can_record_in_bulk(group, counts):
            self._record_bulk_success(group, {index: counts.bytes}, counts)
        else:
            self.single_reports.append((group.slot, group.submission, index, report, sender))

    def _apply_report(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: JobReport) -> None:
        """Update the shard and its run from a report that `handle_report` has accepted."""
        self.scheduler.unrecorded[task.id] = task
        self._store_dead_letters(task, run, shard, report)
        if report.state in ("failed", "stopped"):
            run.maybe_published = False
        if report.state == "failed" and not is_diff_task_name(task.submission.name):
            self.counters.add_failed_attempt(task.tenant, report)
        # The first report of an attempt also has what earlier attempts have read.
        read = shard.totals.read if shard.state == "running" else None
        if run.crashes:
            reset_crashes_on_progress(run, shard, report)

        match report.state:
            case "progress":
                shard.state = "running"
                self._update_progress(task, run, shard, report)
            case "planned":
                self._store_plan(task, run, report)
            case "done":
                self._update_progress(task, run, shard, report)
                run.streams = streams.merge_profiles(run.streams, report.streams)
                self._handle_shard_success(task, run, shard)
            # The job that publishes has found that a sink lost finished shards. That job is `run.step`, or in a run of
            # several streams, the publishing shard of one stream.
            case "failed" if report.lost_shards and shard is run.step:
                self._rerun_lost_shards(task, run, report)
            case "failed" if report.lost_shards and run.stream_runs and shard.attempt <= MAX_REPEATS:
                run.stream_runs.repeat_shards(shard, report.lost_shards)
                self._advance_run(task, run)
            case "failed":
                self._update_progress(task, run, shard, report)
                self._handle_failure(task, run, shard, report)
            case "stopped":
                self._update_progress(task, run, shard, report)
                shard.release()
                self.scheduler.schedule_wakeup(task, self.scheduler.now)

        run.throughput.add_records(0 if read is None else max(0, shard.totals.read - read), self.scheduler.wall_ms)

    def _update_progress(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: JobReport) -> None:
        counts = report.counts
        base = report.base or shard.base
        before = shard.totals
        written_earlier = base.written if report.initial_records is None else report.initial_records
        written = written_earlier + counts.written
        if report.state == "progress" and written < before.written:
            return  # a later report has arrived first

        if report.position is not None:
            shard.position = report.position
        shard.reached = report.reached
        shard.spent = report.spent

        # The counts of a report cover only the current attempt. `base` has those of the earlier ones.
        skipped = base.skipped + counts.skipped
        dead = max(before.dead, base.dead + counts.dead)  # another node may have had the shard in between
        read = max(base.read + counts.read, written + skipped + dead)
        drops = model.merge_drop_counts(base.drops, counts.drops)
        fields = model.merge_fields(before.fields, run.record_new_fields(counts.fields))
        changed = model.merge_drop_counts(base.changed, counts.changed)
        changes = model.merge_schema_changes(before.schema_changes, counts.schema_changes)
        size = base.bytes + counts.bytes
        warnings = model.merge_schema_changes(before.warnings, counts.warnings)
        names = before.names
        if counts.names:  # only what no shard has reported, as thousands of shards repeat them
            names = counts.names.subtract(run.shards.sum_totals().names).add(names) or None
        writes = counts.writes or before.writes
        targets = counts.targets or before.targets
        known = merge_notices(shard.base.notices, before.notices, changed, changes, warnings)
        notices = merge_notices(known, counts.notices, changed, changes, warnings)
        shard.totals = Totals(
            read,
            written,
            skipped,
            dead,
            size,
            drops,
            fields,
            changed,
            changes,
            warnings,
            names,
            writes,
            targets,
            notices,
        )

        shard.max_cursor = merge_reported(shard.max_cursor, report.max_cursor)
        shard.at_ms = self.scheduler.wall_ms
        if not is_diff_task_name(task.submission.name):
            self.counters.add_progress(task.tenant, before, shard.totals)

    def record_gaps(self, task: LiveTask, shard: LiveShard, gaps: Notices) -> None:
        """Add gaps to the totals of a shard. The next `flush` writes them, so that the next steward knows of them."""
        totals = shard.totals
        warnings = model.merge_schema_changes(totals.warnings, tuple(gaps))
        notices = merge_notices(totals.notices, gaps, totals.changed, totals.schema_changes, warnings)
        shard.totals = msgspec.structs.replace(totals, warnings=warnings, notices=notices)
        shard.at_ms = self.scheduler.wall_ms
        self._progressed[task.id] = task
        self._next_progress = -math.inf

    def _store_dead_letters(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: JobReport) -> None:
        if run.request.kind == "letters":
            self._clear_replayed_letters(task, run, shard, report)
            return
        self._add_dead_letters(task, run, shard, report.letters)
        if report.state == "done":  # its dead letters may still be on their way from another replica
            run.letter_count = max(run.letter_count, report.counts.dead)

    def _add_dead_letters(self, task: LiveTask, run: LiveRun, shard: LiveShard, reported: Sequence[DeadLetter]) -> None:
        if reported:
            letters = build_letter_facts(run.origin or run.name, reported, shard.attempt, self.scheduler.wall_ms)
            for chunk in chunk_letters(letters):
                self.scheduler.queue_run_fact(task, FactKind.DEAD_LETTERS, run.name, LetterList(chunk), numbered=True)
            run.letter_count += len(letters)

    def _clear_replayed_letters(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: JobReport) -> None:
        """Mark the dead letters that a finished replay has stored as cleared, and store any new ones that it reports.

        The cleared ones stay listed until the run is published. Those that it has rejected again get their new reason.
        """
        originals = list_pending_letters(run.request, task.facts, split_shard_key(shard.key)[0])
        # A resumed attempt does not report the dead letters that the previous attempt set aside again.
        # A replay has a single commit, so such an attempt reads nothing. Any one target may have no rows.
        expected = 1 if run.effective.spec.has_one_result else len(originals)
        if report.state != "done" or report.counts.read < expected:
            return
        rejections, new_letters = split_replayed_letters(run.request, report.letters)
        self._add_dead_letters(task, run, shard, new_letters)
        for chunk in chunk_letters(revise_letters(run.request, task.facts, rejections, self.scheduler.wall_ms)):
            self.scheduler.queue_run_fact(task, FactKind.DEAD_LETTERS, run.name, LetterList(chunk), numbered=True)
        if cleared := [str(item["id"]) for item in originals if item["id"] not in rejections]:
            self.scheduler.queue_run_fact(
                task, FactKind.CLEARED_LETTERS, run.name, ClearedLetters(cleared), numbered=True
            )

    # ---- steps of a run

    def _store_plan(self, task: LiveTask, run: LiveRun, report: PlannedReport) -> None:
        """Write the plan to the ledger. The run then waits until that write is durable."""
        if run.phase != "plan":
            return

        # A pinned shard must run on the node that planned it, which holds its snapshot.
        pinned = (msgspec.structs.replace(p, affinity=run.step.node) if p.pinned else p for p in report.plans)
        shards = [PlannedShard(*msgspec.structs.astuple(plan)) for plan in pinned]
        node = run.step.node or ""
        reported = report.counts.select_messages()
        plan = RunPlan(
            run.token,
            shards,
            node,
            report.notes,
            report.schema,
            list(report.stream_plans),
            reported.warnings,
            report.counts.names,
            reported.notices,
            reported.fields,
        )
        self.scheduler.queue_plan(task, run.name, plan)

        for stream in report.stream_plans:
            # The job that planned has copied this small stream itself, so no shard will report its records.
            if stream.copied is not None:
                self.counters.add_progress(task.tenant, Totals(), stream.copied)
        # If that job has published the whole run, `finish_published_plan` applies the report, including its profiles.
        if not report.published:
            run.streams = streams.merge_profiles(run.streams, report.streams)
        if report.since is not None:
            run.since = (report.since.value, report.since.inclusive)
            run.facts_dirty = True

        run.phase = "wait"
        run.step.state = "succeeded"
        run.published_plan = report if report.published else None
        self._planned.append(task)

    def finish_published_plan(self, task: LiveTask, run: LiveRun) -> None:
        """End a run whose planning job has already copied its only shard and published it. Other runs are left alone.

        Call it when the plan is durable and the run has its shards.
        """
        report = run.published_plan
        run.published_plan = None
        if report is None or run.phase != "shards" or list(run.shards) != [report.plans[0].key]:
            return

        (shard,) = run.shards.values()
        if shard.state != "pending":
            return
        planned = report.plans[0]
        if hash_position([shard.plan.start, shard.plan.end]) != hash_position([planned.start, planned.end]):
            return  # the plan that counts is another one

        shard.state = "leased"
        shard.node = run.step.node
        self._apply_report(task, run, shard, convert_report(report, DoneReport))
        if run.step.key == "publish":
            self._handle_shard_success(task, run, run.step)

    def await_plan_writes(self, write_ids: dict[int, int]) -> None:
        """Make the runs whose plans were just written wait until those writes are settled."""
        for task in self._planned:
            if (write_id := write_ids.get(task.id.slot)) is not None:
                self.awaiting_write.setdefault(write_id, []).append(task)
        self._planned = []

    def await_own_plan(self, task: LiveTask, run: LiveRun, facts: RunFacts) -> None:
        """Put the run into the phase "wait" if this node has written its plan, and that may not be on disk yet.

        This happens if the node handed the slot over and got it back without a restart in between.
        """
        replicator = self.scheduler.replicator
        if replicator.writer in facts.plans and run.phase == "shards" and replicator.has_pending_writes:
            run.phase = "wait"
            self.awaiting_write[replicator.write(task.id.slot, (), self.scheduler.now)] = [task]

    def wait_for_barrier(self, write_id: int) -> None:
        """After a write timed out, wait for an empty write instead, which is durable only after all earlier writes.

        Without that, a plan could be leased and then lost in a crash. A new plan would have other shards, and records
        that the old shards have committed would be collected twice.
        """
        if tasks := self.awaiting_write.pop(write_id, None):
            barrier = self.scheduler.replicator.write(tasks[0].id.slot, (), self.scheduler.now)
            self.awaiting_write[barrier] = tasks

    def _handle_shard_success(self, task: LiveTask, run: LiveRun, shard: LiveShard) -> None:
        shard.state = "succeeded"
        shard.error = ""
        shard.code = ""
        shard.fault = None

        if run.loaded is not None:  # the job has run the task's steps
            self.finish_run(task, run, run.loaded.state)
            return
        if shard is run.step:  # the job has published the run
            run.published = True
            own = shard.totals
            run.shards.add_totals(
                Totals(fields=own.fields, warnings=own.warnings, writes=own.writes, notices=own.notices)
            )
            self._finish_published_run(task, run)
            return

        if run.stream_runs is not None and run.is_stream_publish(shard):
            shard.max_cursor = run.stream_runs.compute_cursor(split_shard_key(shard.key)[0])
            self._copy_inherited_facts(task, run)
        run.unrecorded_ends.append(shard.to_ended_shard(run.token, self.scheduler.wall_ms))
        if run.solo:
            run.published = True
            self.finish_run(task, run, _pick_success_state(task, run))
        else:
            self._advance_run(task, run, shard)

    def _finish_published_run(self, task: LiveTask, run: LiveRun) -> None:
        if run.list_failed_shards():  # only some parts of a range were published
            self.finish_run(task, run, "failed", error=_describe_failure(run))
            return
        targets = run.shards.sum_totals().targets
        counts_failures = bool(run.request.targets) or exceeds_max_failed(run.effective.spec, targets)
        if targets and (targets.list_error or (targets.failed and counts_failures)):
            self._finish_targets(task, run, targets)
        else:
            self.finish_run(task, run, _pick_success_state(task, run))

    def _rerun_lost_shards(self, task: LiveTask, run: LiveRun, report: FailedReport) -> None:
        if run.repeats >= MAX_REPEATS:
            remedy = f"repair it, then use {Phrase('retry')}"
            error = f"a sink keeps losing the rows of this run ({report.error}); {remedy}"
            self.finish_run(task, run, "failed", error=error)
            return
        run.repeat_shards(set(report.lost_shards))
        self.scheduler.emit_notice(
            task, "retrying", shard=report.lost_shards[0], error=report.error, fault=report.fault, after=0
        )
        self._advance_run(task, run)

    def _handle_failure(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: FailedReport) -> None:
        """Retry the failed job later if its policy allows that, or else end it as failed."""
        shard.error = report.error
        shard.code = report.code
        shard.fault = report.fault

        judged = self._outages.record_failure(task, report, shard.leased_at)
        if has_sent_only_request(self.scheduler, task, shard, report):
            judged = msgspec.structs.replace(judged, give_up_after=None)
        failure = self._assess_failure(task, shard, judged)
        failure.count()
        count_rate_limit(task, shard, report, self.scheduler.now)
        crash = count_crash(self.scheduler, task, run, shard) if report.blamed else None
        if crash is CrashVerdict.FAILED:
            shard.error = describe_crashes(report.error)
            self._fail_shard(task, run, shard, msgspec.structs.replace(report, error=shard.error))
            return
        if crash is CrashVerdict.QUARANTINED or failure.should_retry():
            delay = failure.compute_delay()
            self._schedule_attempt(task, run, shard, delay)
            self.scheduler.emit_notice(
                task, "retrying", shard=shard.key, error=report.error, fault=report.fault, after=round(delay, 3)
            )
            return
        if self._outages.postpone_failure(task, shard, report):
            self._schedule_attempt(task, run, shard, POSTPONED_RETRY_DELAY)
            return

        # A sink may refuse to publish a stream alone, because of its foreign keys; see `streams`.
        if run.stream_runs and run.is_stream_publish(shard) and run.stream_runs.defer_publish(shard):
            self._advance_run(task, run)
            return
        self._fail_shard(task, run, shard, report)

    def _schedule_attempt(self, task: LiveTask, run: LiveRun, shard: LiveShard, delay: float) -> None:
        shard.release()
        shard.attempt += 1
        shard.retry_at = self.scheduler.now + delay
        heapq.heappush(run.retries, shard.retry_at)
        shard.retry_ms = self.scheduler.wall_ms + int(delay * 1000)
        self.scheduler.schedule_wakeup(task, shard.retry_at)

    def apply_postponed_failure(self, failure: PostponedFailure) -> None:
        """Fail a shard whose server has turned out to be up, unless something else has happened to it meanwhile."""
        task = failure.task
        shard = failure.shard
        run = task.run
        if run is None or self.scheduler.tasks.get(task.id) is not task or task.desired.paused:
            return
        is_unchanged = shard.state == "pending" and shard.attempt == failure.attempt
        if is_unchanged and run.find_shard(failure.report.key) is shard:
            shard.attempt -= 1  # the attempt that was scheduled does not take place
            self.scheduler.unrecorded[task.id] = task
            self._fail_shard(task, run, shard, failure.report)

    def fail_waiting_task(self, task: LiveTask, report: FailedReport) -> None:
        """Fail the jobs of a task that wait for a lease, with the error of another task at the same server."""
        run = task.run
        if run is None:
            return
        self.scheduler.unrecorded[task.id] = task
        waiting = run.shards.list_shards_in_states("pending") if run.phase == "shards" else [run.step]
        for shard in waiting:
            if shard.state == "pending" and task.run is run:  # the failure of an earlier one may have ended the run
                shard.error = report.error
                shard.code = report.code
                shard.fault = report.fault
                self._fail_shard(task, run, shard, report)

    def _fail_shard(self, task: LiveTask, run: LiveRun, shard: LiveShard, report: FailedReport) -> None:
        shard.state = "failed"
        run.error = report.error
        run.sink_generation = report.sink_generation
        if shard is run.step:
            self.finish_run(task, run, "failed", error=report.error)
            return
        run.unrecorded_ends.append(shard.to_ended_shard(run.token, self.scheduler.wall_ms))
        self._advance_run(task, run, shard)

    def _advance_run(self, task: LiveTask, run: LiveRun, ended: LiveShard | None = None) -> None:
        """After a shard has ended, publish the run if that is possible; fail it if no shard is left to run."""
        run.advance_phase(ended)
        self.scheduler.rates_changed[task.id] = task
        if run.phase == "shards" and not run.shards.open_count:
            self.finish_run_if_complete(task)
        else:
            self.scheduler.schedule_wakeup(task, self.scheduler.now)

    def finish_run_if_complete(self, task: LiveTask) -> None:
        """End the task's run if all its shards have ended and nothing is left to publish.

        A new steward needs this too: the previous one may have died between the end of the last shard and that of the
        run.
        """
        run = task.run
        if run is None or run.phase != "shards" or run.shards.open_count:
            return
        if run.stream_runs is not None:
            self._finish_streams(task, run, run.stream_runs)
        elif run.list_failed_shards() or (not run.solo and run.explain_publish_blocker()):
            self.finish_run(task, run, "failed", error=_describe_failure(run))
        elif run.solo:
            run.published = True
            self.finish_run(task, run, _pick_success_state(task, run))

    def _finish_streams(self, task: LiveTask, run: LiveRun, stream_runs: RunStreams) -> None:
        """End a run of several streams. It is partial if some of them have failed, and failed if all have."""
        error = stream_runs.describe_failures()
        run.published = bool(stream_runs.list_published_streams())
        run.sink_generation = None  # each stream has its own generations
        failure_state = "partial" if run.published or stream_runs.has_earlier_streams else "failed"
        self.finish_run(task, run, failure_state if error else _pick_success_state(task, run), error=error)

    def _finish_targets(self, task: LiveTask, run: LiveRun, targets: model.TargetTotals) -> None:
        """End a run in which targets or their list have failed.

        If the user has chosen only some targets for the run, the failures of other targets do not count.
        """
        chosen = run.request.targets
        parts = [shard.totals.targets for shard in run.shards.values() if shard.totals.targets]
        errors = sorted((target, name_host(text, fault)) for part in parts for target, text, fault in part.errors)
        if chosen:
            errors = [error for error in errors if error[0] in chosen]
        # Only the list has failed, or only targets that the user has not chosen for this run.
        if not errors:
            self.finish_run(task, run, "partial" if targets.list_error else _pick_success_state(task, run))
            return

        failed, total = (len(errors), len(chosen)) if chosen else (targets.failed, targets.listed)
        run.published = failed < total or run.shards.sum_totals().written > 0
        error = f"{failed:,} of {format_count(total, 'target')} failed; {': '.join(errors[0])}"
        self.finish_run(task, run, "partial" if run.published else "failed", error=error)

    def finish_run(self, task: LiveTask, run: LiveRun, state: str, *, error: str = "", restart: bool = False) -> None:
        """End the run. If it has published everything and the task has steps, begin those instead.

        A run with a gap ends as "partial", with the gap as its error. So neither its steps nor `after` build on it.
        With `restart`, a new run takes its place, for the reason in `error`.
        """
        gap_fault = None
        if state in GOOD_STATES and not error and (gap := run.find_gap()):
            state = "partial"
            error, gap_fault = gap

        # A run that is "partial" without an error only has dead letters.
        has_failed = state in ("failed", "partial") and bool(error)
        restarts = restart or (has_failed and should_restart_run(run))
        if restarts:
            state = "cancelled"
        if run.published:
            self._copy_inherited_facts(task, run)

        # `loaded` is set when the steps begin. If it is set, it is the steps that have ended now.
        if run.loaded is None:
            self._finish_load(task, run, state)
            is_good_load = state in GOOD_STATES and not error
            spec = run.effective.spec
            if spec.steps and is_good_load and not exceeds_max_failed(spec, run.shards.sum_totals().targets):
                run.begin_steps(model.FinishedLoad(run.name, state, run.shards.sum_totals().written))
                self.scheduler.unrecorded[task.id] = task
                self.scheduler.schedule_wakeup(task, self.scheduler.now)
                return

        fact = run.to_fact(state, finished_ms=self.scheduler.wall_ms, error=error)
        if gap_fault:
            fact = msgspec.structs.replace(fact, error_code=gap_fault.code, fault=gap_fault)
        elif task.recurring and has_passed_on_doubted_rows(fact):
            fact = msgspec.structs.replace(fact, error=f"{error}. {AWAITS_USER}")
        if restarts:
            fact = msgspec.structs.replace(fact, error=f"started again, because {error}", error_code=model.RESTARTED)
        self.scheduler.queue_run_fact(task, FactKind.RUN, run.name, fact)

        task.run = None
        task.mark_run_ended(run.name)
        if not is_diff_task_name(task.submission.name):
            self.counters.runs[task.tenant, state] += 1
        self.ended.append(task)
        changes = {"schema_changes": list(fact.totals.schema_changes)} if fact.totals.schema_changes else {}
        self.scheduler.emit_notice(task, state, run=run.name, error=error or None, fault=fact.fault, **changes)

    def _copy_inherited_facts(self, task: LiveTask, run: LiveRun) -> None:
        """Write the run's plan and ended shards again under this node's name, if other stewards have recorded them.

        Call it when this steward has published the run or one of its streams. Across a network partition, another
        steward may end the run as unpublished and prune it. Its summary would then replace the original facts without
        keeping their source state, streams or covered ranges; see `state.summaries`.
        """
        facts = task.facts.runs.get(run.name)
        writer = self.scheduler.writer
        if facts is None or run.has_copied_facts:
            return
        has_other_writers = bool(facts.writers.keys() - {writer})
        if not has_other_writers:
            return
        run.has_copied_facts = True

        plan = merge.pick_plan(facts)
        if plan is None and run.effective.spec.incremental is None:  # its own fact has all that the run passes on
            return
        if plan is not None and writer not in facts.plans:
            self.scheduler.queue_plan(task, run.name, plan)
        run.unrecorded_ends += [ended for ended in facts.ended.values() if ended.token != run.token]
        self._record_ended_shards(task, run)

    def _finish_load(self, task: LiveTask, run: LiveRun, state: str) -> None:
        """Record the end of a run's shards, before any `[[steps]]` run.

        If the run is succeeded or partial, this also sets its new cursor, whatever the steps do later, and clears the
        dead letters that it has made obsolete.
        """
        cursor = None
        good = state in GOOD_STATES
        if good and run.effective.spec.incremental is not None and run.stream_runs is None:
            before = find_cursor(task, run.generation)  # not `since`: no record may have the first run's value
            cursor = advance_cursor(before, (shard.max_cursor for shard in run.shards.values()))
        elif good and run.resumes_by_position:
            cursor = next((shard.position for shard in run.shards.values()), None)

        self._record_ended_shards(task, run)
        if state == "partial":
            _add_unreported_letters(task, run)
        if good:
            self._clear_superseded_letters(task, run)
        run.cursor = cursor

    def _clear_superseded_letters(self, task: LiveTask, run: LiveRun) -> None:
        """Clear the dead letters of earlier runs in the streams that this run has read from their start."""
        replaced = run.list_replaced_streams() | _list_restarted_streams(task, run)
        if run.effective.spec.has_one_result and run.request.kind != "letters":
            old = _list_superseded_targets(task, run, replaced)
        else:
            old = _list_superseded_letters(task, run, replaced) if replaced else []
        for start in range(0, len(old), MAX_CLEARED_PER_FACT):
            ids = old[start : start + MAX_CLEARED_PER_FACT]
            self.scheduler.queue_run_fact(task, FactKind.CLEARED_LETTERS, run.name, ClearedLetters(ids), numbered=True)

    # ---- flushing

    @property
    def needs_flush(self) -> bool:
        """Whether `flush` may have something to write."""
        progress = self._progressed and self._is_progress_due()
        return bool(progress or self.ended or self._planned or self._bulk_dirty)

    def _is_progress_due(self) -> bool:
        """Check whether to write progress now. A node that stops does, or it would restart with an outdated state."""
        return self.scheduler.now >= self._next_progress or self.scheduler.ownership.leaving

    def flush(self) -> None:
        """Write the facts that are due: the ends of shards at once, bulk outcomes in groups, progress once a second."""
        if self._bulk_dirty:
            self._flush_bulk_outcomes()

        unrecorded = self.scheduler.unrecorded
        self.scheduler.unrecorded = {}
        for task in unrecorded.values():
            if (run := task.run) is None:
                continue
            self._record_ended_shards(task, run)
            if run.facts_dirty:
                run.facts_dirty = False
                self.scheduler.queue_run_fact(task, FactKind.RUN, run.name, run.to_fact("running"))

        if unrecorded and not self._progressed:
            self._next_progress = self.scheduler.now + PROGRESS_INTERVAL
        self._progressed |= unrecorded
        if self._progressed and self._is_progress_due():
            progressed = self._progressed
            self._progressed = {}
            for task in progressed.values():
                if task.run is not None:
                    self._record_progress(task, task.run)

    def _record_progress(self, task: LiveTask, run: LiveRun) -> None:
        """Record the progress of as many open shards as fit into one fact, leased ones first.

        Leaving the others out is safe, because a job continues from the checkpoint in its sink. Only a gap is known
        nowhere else, so the shards that have one come before all others.
        """
        shards = run.shards.list_begun_shards()
        if run.step.error or (run.phase == "steps" and run.step.position):
            shards = [run.step, *shards]
        shards.sort(key=lambda shard: (not _has_gap(shard), shard.state == "pending", shard.position is None))
        live = ((shard.key, shard.to_progress(run.token)) for shard in shards if _has_progress(shard))
        if chunk := next(chunk_by_size(live, _measure_encoded_size, MAX_FACT_BYTES), None):
            self.scheduler.queue_run_fact(task, FactKind.PROGRESS, run.name, RunProgress(dict(chunk)))

    def _record_ended_shards(self, task: LiveTask, run: LiveRun) -> None:
        if run.unrecorded_ends:
            for ends in chunk_by_size(run.unrecorded_ends, _measure_encoded_size, CHUNK_BYTES):
                self.scheduler.queue_run_fact(
                    task, FactKind.FINISHED_SHARDS, run.name, FinishedShards(ends), numbered=True
                )
            run.unrecorded_ends = []

    def expedite_outcome(self, key: TaskKey) -> bool:
        """Check whether the task has a success in a `BulkGroup` that is not written yet.

        If so, the next `flush` writes it.
        """
        waits = any(key[2] in group.collect_unrecorded_indices() for group in self.scheduler.bulk.get(key[:2], ()))
        if waits:
            self._bulk_dirty[key[:2]] = -math.inf
        return waits

    def expedite_progress(self, key: TaskKey) -> bool:
        """Check whether the task has progress that is not written yet. If so, the next `flush` writes it."""
        waits = key in self._progressed or key in self.scheduler.unrecorded
        if waits:
            self._next_progress = -math.inf
        return waits

    def _flush_bulk_outcomes(self) -> None:
        """Write the outcomes of a group when none of its tasks is leased any more, or 50 ms after the first outcome."""
        for submission_key, since in list(self._bulk_dirty.items()):
            slot, submission = submission_key
            groups = self.scheduler.bulk.get(submission_key, [])
            if any(group.leased for group in groups) and self.scheduler.now - since < 0.05:
                continue
            del self._bulk_dirty[submission_key]
            for group in groups:
                self.scheduler.emit_bulk_notice(slot, submission, group.collect_unrecorded_indices(), "succeeded")
                self.counters.add_bulk(group)
                outcomes = group.take_outcomes(self.scheduler.wall_ms)
                if outcomes is not None:
                    key = model.make_fact_key(
                        FactKind.OUTCOMES, submission, self.scheduler.writer, self.scheduler.next_serial()
                    )
                    self.scheduler.queue_fact(slot, submission, key, outcomes)
            if remaining := [group for group in groups if len(group)]:
                self.scheduler.bulk[submission_key] = remaining
            else:
                self.scheduler.bulk.pop(submission_key, None)


def _shows_speed(report: JobReport) -> bool:
    """Check whether a report says how fast its node is, and so should influence where later shards run.

    A finished job does, and so does a retryable failure, unless it is due to a rate limit or may lie with the host. A
    final error, such as a wrong password or bad data, would occur on any node.
    """
    if report.state != "failed":
        return report.state == "done"
    is_throttled = report.give_up_after is not None or report.code == "http-429"
    return report.retryable and not is_throttled and get_local_fault(report) is None


def _measure_encoded_size(value: object) -> int:
    return len(msgspec.msgpack.encode(value))


def _has_gap(shard: LiveShard) -> bool:
    return bool(list_gaps(shard.totals.notices))


def _has_progress(shard: LiveShard) -> bool:
    """Check whether the shard is open, and has a lease, an error, a position or a gap to record."""
    if shard.state == "pending":
        return bool(shard.error) or shard.position is not None or _has_gap(shard)
    return shard.state in OPEN_STATES


def _pick_success_state(task: LiveTask, run: LiveRun) -> str:
    """Return the state in which a run ends when its shards are done: "partial" if it has dead letters. A replay
    is partial while any dead letter of the task is left.
    """
    if run.request.kind == "letters":
        has_letters = bool(run.shards.sum_totals().dead or merge.list_dead_letters(task.facts, run.name))
    else:
        has_letters = run.letter_count != 0
    return "partial" if has_letters else "succeeded"


def _list_superseded_letters(task: LiveTask, run: LiveRun, replaced: set[str]) -> list[str]:
    """Return the ids of the dead letters that the run has made obsolete in the `replaced` streams."""
    root = run.origin or run.name
    targets = run.shards.sum_totals().targets if run.effective.spec.targets else None
    if not targets:
        return find_superseded_letter_ids(task.facts, run.name, root, replaced)

    # The `shard` of a target's letter is the target's id. If the run has not read all targets, only a new letter
    # or `reread` proves that it has read one.
    letters = merge.list_dead_letters(task.facts)
    has_read_all = not (targets.failed or targets.missing or run.request.targets or run.effective.spec.skips_targets)
    read = {letter.shard for name, letter in letters if has_read_all or name == run.name}
    read.update(*(shard.totals.targets.reread for shard in run.shards.values() if shard.totals.targets))
    old = set(find_superseded_letter_ids(task.facts, run.name, root, {split_shard_key(target)[0] for target in read}))
    return [letter.id for _, letter in letters if letter.id in old and letter.shard in read]


def _list_superseded_targets(task: LiveTask, run: LiveRun, replaced: set[str]) -> list[str]:
    """Return the ids of the dead letters that the run has made obsolete, in a task whose targets form one result.

    The entries for failed targets of earlier runs are obsolete even if the run appends, because only the last list
    counts.
    """
    if not run.shards:  # the list was empty, so the earlier result stays
        return []
    old = set(find_superseded_letter_ids(task.facts, run.name, run.origin or run.name, {""}))
    letters = (letter for _, letter in merge.list_dead_letters(task.facts) if letter.id in old)
    return [letter.id for letter in letters if replaced or is_failed_entry(letter.record)]


def _list_restarted_streams(task: LiveTask, run: LiveRun) -> set[str]:
    """Return the streams with a cursor field that the run has read from their start again. Queues have none."""
    if run.request.kind == "letters" or run.effective.spec.mode != "incremental":
        return set()
    if run.stream_runs is None:
        return {""} if run.effective.spec.incremental and is_starting_over(task, run.generation) else set()

    states = run.stream_runs.states
    # No earlier run has planned a stream, so none has started again.
    if not states:
        return set()
    published = {(name, state.plan.generation) for name, state in states.items() if state.published}
    plans = run.stream_runs.list_published_streams()
    return {plan.name for plan in plans if plan.cursor_field and (plan.name, plan.generation) not in published}


def _add_unreported_letters(task: LiveTask, run: LiveRun) -> None:
    """Count the dead letters of attempts that ended between a commit and its report."""
    for key, count in Counter(letter.shard for letter in get_stored_letters(task.facts, run.name)).items():
        shard = run.shards.get(key)
        missing = count - shard.totals.dead if shard else 0
        if missing > 0:
            run.shards.add_totals(Totals(read=missing, dead=missing))


def _describe_failure(run: LiveRun) -> str:
    failed = run.list_failed_shards()
    if not failed:
        return run.explain_publish_blocker()
    share = f"{len(failed)} of {len(run.shards):,} shards failed: " if len(run.shards) > 1 else ""
    return share + failed[0].error

"""Decides what to do next for each slot and task that this node stewards."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from collect_node._plugin.notices import Notices
from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.effects import Effect
from node.core.protocol.jobs import FailedReport, JobKey, JobReport
from node.core.quorum.holder import SlotLeases
from node.core.scheduling.balancing import LoadBalancer
from node.core.scheduling.bulk_commands import (
    collect_scheduled_tasks,
    drop_empty_groups,
    fail_waiting_tasks,
    update_bulk_groups,
)
from node.core.scheduling.dead_letters import get_stored_letters
from node.core.scheduling.definitions import EDITED_BEFORE_START, explain_restart, may_have_begun_unrecorded
from node.core.scheduling.eligible_nodes import EligibleNodes
from node.core.scheduling.executor import FINAL_REPORT_STATES, Credit, Executor
from node.core.scheduling.handover import Handovers
from node.core.scheduling.leasing import Leasing
from node.core.scheduling.outages import Outages
from node.core.scheduling.pruning import build_summary_facts, find_surplus_runs
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.readiness import RunReadiness
from node.core.scheduling.reclaiming import LeaseReclaimer
from node.core.scheduling.results import ResultRecorder
from node.core.scheduling.run import LiveRun
from node.core.scheduling.run_start import (
    OUTDATED_REPLAY,
    create_run,
    find_run_definition,
    is_replay_outdated,
    set_starting_point,
)
from node.core.scheduling.server_keys import map_source_servers
from node.core.scheduling.shards import OPEN_STATES
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.suspensions import Suspension
from node.core.scheduling.task import MISSED_AFTER_MS, LiveTask, TaskKey
from node.spec.diff_tasks import is_diff_task
from node.spec.edits import apply_spec_changes
from node.spec.effective import EffectiveSpec, can_queue_in_bulk, decode_spec
from node.spec.shape_keys import derive_shapes
from node.spec.stream_sources import has_endpoints
from sharding.ids import TaskId, is_single_submission
from state import facts as model
from state import merge
from state.commands import Requeue
from state.entries import RunFacts, SubmissionFacts
from state.envelope import Writer
from state.facts import CommandFact, FactKind, SubmitPart
from state.ledger import FactChange
from state.merge import RunRequest
from state.replication.messages import Send
from state.summaries import is_run_pruned

UNPARK_INTERVAL = 0.25
"""Seconds between attempts to lease work that no node could take. Shorter: more CPU if much work waits."""
UNPARK_DELAY_PER_ITEM = 0.0001
"""Seconds per parked item (work that no node could take) until these are tried again, once a node reports room.

The attempts then take about a fifth of the steward's time.
"""
RECHECK_INTERVAL = 1.0
"""Seconds between two checks of the slots that may need another steward.

The steward of a slot depends on the members and on the slot's facts. Time alone changes it only if there is none. So
all slots are checked when the members change, and otherwise only those that have changed or have no steward.
"""
SWEEP_INTERVAL = 300.0
"""Seconds between two checks of all slots, as a safety net. One takes about 10 ms if all slots have tasks."""
MAX_ADOPTED_PER_TICK = 5000
"""The most tasks that a steward queues in `BulkGroup`s per tick when it takes over slots, which takes about 20 ms.

A node that queued a million at once would answer nothing for seconds, and lose its slots as a result.
"""
LIVE_TASK_COST = 20
"""The number of tasks as which each submission and each new `LiveTask` counts towards `MAX_ADOPTED_PER_TICK`."""
MAX_WOKEN_PER_TICK = 25
"""Woken tasks that are advanced in one tick: about 10 ms if each starts a run. Thousands may share one schedule.

Whether a scheduled time was missed is judged by when the task began to wait for its turn, not by when it gets it.
"""
RUNS_PER_WOKEN_TASK = 10
"""When a task's stored runs are first read, this many of them count as one task towards `MAX_WOKEN_PER_TICK`."""
MAX_ABANDONED_PER_TICK = 25
"""Items that fail in one tick because an outage has lasted too long. More would hold up the node."""
TENANT_WAKEUP_STEP = 0.0002
"""Seconds between the wakeups of a tenant's tasks after its pause or resume. All at once could block the node."""


class Steward:
    """Schedules the tasks in the slots that this node stewards.

    Args:
        sharded: Tells whether the source plugin with a given name splits its runs into shards.
        resumes: Tells whether that plugin continues where its last run ended (`Source.resumes_last_run`).
        captures_changes: Tells whether that plugin follows a change log (`Source.captures_changes`).
        needs_batch_key: Tells whether the sinks of a task would upsert by a key in the batches of its source.

    """

    def __init__(
        self,
        scheduler: SchedulerState,
        *,
        sharded: Callable[[str], bool],
        resumes: Callable[[str], bool],
        captures_changes: Callable[[str], bool],
        needs_batch_key: Callable[[TaskSpec], bool],
        executor: Executor,
        slot_leases: SlotLeases,
    ) -> None:
        self.scheduler = scheduler
        self.readiness = RunReadiness(scheduler, slot_leases)
        self.eligibility = EligibleNodes(scheduler)
        self.balancer = LoadBalancer(scheduler, executor)
        self.outages = Outages(scheduler)
        self.leasing = Leasing(
            scheduler,
            executor,
            readiness=self.readiness,
            eligibility=self.eligibility,
            balancer=self.balancer,
            outages=self.outages,
        )
        self.reclaimer = LeaseReclaimer(
            scheduler,
            leasing=self.leasing,
            readiness=self.readiness,
            eligibility=self.eligibility,
            balancer=self.balancer,
        )
        self.results = ResultRecorder(scheduler, self.eligibility, self.balancer.avoidance, self.outages)
        self.handovers = Handovers(scheduler, self.reclaimer, self.results)

        self._sharded = sharded
        self._resumes = resumes
        self._slot_leases = slot_leases
        self._captures_changes = captures_changes
        self._needs_batch_key = needs_batch_key

        self._adopted_ms: dict[int, int] = {}
        """Slot -> when this node last became its steward."""
        self._dirty_slots: set[int] = set()
        self._dirty_submissions: set[tuple[int, str]] = set()
        self._dirty_tasks: set[TaskKey] = set()
        self._commanded_submissions: set[tuple[int, str]] = set()
        """Submissions with a new bulk command."""
        self._adopted: dict[tuple[int, str], set[int]] = {}
        """(slot, submission) -> starts of the parts whose tasks were taken up already."""
        self._unadopted: dict[int, list[str]] = {}
        """New slot -> its submissions that a later tick takes up, the next one last."""
        self._adopt_budget = MAX_ADOPTED_PER_TICK
        self._wake_budget = MAX_WOKEN_PER_TICK
        self._ticked_ms = 0
        self._resumed_ms = 0

        self._watched_slots: set[int] = set()
        """The slots for the next periodic check; see `RECHECK_INTERVAL`."""
        self._recheck_all = False
        self._recheck_at = 0.0
        """When the slots of the nodes that died last can be taken over."""
        self._next_unpark = 0.0
        self._next_recheck = 0.0
        self._next_sweep = 0.0

    # ---- what became known

    def on_facts_changed(self, slot: int, changes: list[FactChange], author: Writer) -> None:
        """Mark the slots, submissions and tasks that new facts of any author affect.

        The next `flush` processes them.
        """
        self._watched_slots.add(slot)
        for key, fact in changes:
            kind, _, rest = key.partition("|")
            submission = rest.partition("|")[0]
            if isinstance(fact, SubmitPart | CommandFact):
                # No run of the submission starts until this request of a user is durable here; see `on_log_appended`.
                self.scheduler.unsaved[slot, submission] = self.scheduler.replicator.add_barrier()
            if isinstance(fact, SubmitPart):
                self._dirty_submissions.add((slot, submission))
                if slot not in self.scheduler.owned_slots:
                    self._dirty_slots.add(slot)
            elif isinstance(fact, CommandFact) and fact.bits:
                self._commanded_submissions.add((slot, submission))
                if fact.kind == Requeue.kind:  # the submission is taken up again when the command is durable
                    self._adopted.pop((slot, submission), None)
            elif isinstance(fact, CommandFact):
                self._dirty_tasks.update((slot, submission, index) for index in fact.indices)
            elif author != self.scheduler.writer or kind == FactKind.DEAD_LETTERS:
                # Dead letters count even if this node wrote them, because shards write them outside the steward.
                if kind == FactKind.CLAIM:
                    self._dirty_slots.add(slot)
                elif kind == FactKind.OUTCOMES:
                    self._dirty_submissions.add((slot, submission))
                    self._dirty_tasks.update(
                        live for live in self.scheduler.tasks.list_slot_keys(slot) if live[1] == submission
                    )
                else:  # a fact of one task, whose index follows the submission in the key
                    self._dirty_tasks.add((slot, submission, int(rest.split("|")[1])))

    def is_task_stale(self, task: TaskKey) -> bool:
        """Check whether the task has facts that this steward has not acted on yet."""
        return task in self._dirty_tasks

    def is_task_settled(self, task: TaskKey) -> bool:
        """Check that only a new fact can change the state of the task: it has no lease, and is not stale."""
        live = self.scheduler.tasks.get(task)
        return not (self.is_task_stale(task) or (live is not None and live.leased_count))

    def on_log_appended(self, write: int) -> None:
        """Start the work that waited for this log write to be durable."""
        saved: dict[int, set[str]] = {}
        for slot, submission in [
            submission_key for submission_key, number in self.scheduler.unsaved.items() if number <= write
        ]:
            del self.scheduler.unsaved[slot, submission]
            self._dirty_submissions.add((slot, submission))
            saved.setdefault(slot, set()).add(submission)
        for slot, submissions in saved.items():
            self._dirty_tasks.update(key for key in self.scheduler.tasks.list_slot_keys(slot) if key[1] in submissions)

    def on_members_changed(self, lost_nodes: Iterable[NodeId]) -> None:
        """Recheck all slots, and requeue the jobs of the `lost_nodes`, which have died, left or been restarted."""
        self._recheck_all = True
        self._recheck_at = self.scheduler.now + self.scheduler.ownership.config.takeover_delay
        for node in lost_nodes:
            self.balancer.forget_node(node)
            self._slot_leases.on_executor_lost(node, self.scheduler.now)
            self.reclaimer.requeue_node_jobs(node)

    def set_paused_tenants(self, tenants: Mapping[str, str]) -> None:
        """Hold back all tasks of these tenants, and release the tasks of all others.

        `tenants` maps each paused tenant to the user who has paused it.
        """
        scheduler = self.scheduler
        changed = tenants.keys() ^ scheduler.paused_tenants.keys()
        scheduler.paused_tenants = tenants
        if not changed:
            return

        for number, task in enumerate(task for task in scheduler.tasks.values() if task.tenant in changed):
            # If the history has lost the start of the pause, all times up to now count as part of it.
            has_resumed = task.tenant not in tenants and task.effective.spec.makes_up_periods
            if has_resumed and not self._list_tenant_pauses(task):
                task.seen_ms = scheduler.wall_ms - task.delay_ms
            task.desired = task.desired.apply_tenant_pause(is_tenant_paused=task.tenant in tenants)
            if task.leased_count:
                self._dirty_tasks.add(task.id)
            else:
                scheduler.schedule_wakeup(task, scheduler.now + number * TENANT_WAKEUP_STEP)
        for (slot, name), groups in list(scheduler.bulk.items()):
            if groups[0].tenant in changed:
                self._dirty_tasks.update(update_bulk_groups(scheduler, slot, name))

    def _list_tenant_pauses(self, task: LiveTask) -> Sequence[Suspension]:
        list_pauses = self.scheduler.list_tenant_pauses
        return list_pauses(task.tenant) if list_pauses and task.effective.spec.makes_up_periods else ()

    def accept_handover(self, slots: Iterable[int]) -> None:
        """Claim the slots that their steward offers to this node."""
        scheduler = self.scheduler
        for slot in slots:
            epoch = scheduler.replicator.ensure_ledger(slot).get_claim()[0] + 1
            if slot not in scheduler.owned_slots and scheduler.me in scheduler.ownership.placement.get_replicas(slot):
                scheduler.owned_slots[slot] = (epoch, scheduler.me, scheduler.boot)
                scheduler.queue_fact(
                    slot, None, model.make_fact_key(FactKind.CLAIM, scheduler.writer), model.StewardClaim(epoch)
                )
                self._adopt_slot(slot)

    def handle_reports(self, sender: NodeId, reports: list[JobReport]) -> None:
        for report in reports:
            self.results.handle_report(sender, report)
        if keys := [report.key for report in reports if report.state in FINAL_REPORT_STATES]:
            self.scheduler.effects.append(Send(sender, messages.Acknowledged(keys)))

    def record_gaps(self, key: TaskKey, job: JobKey, gaps: Notices) -> bool:
        """Add gaps to the shard of a job. Returns False unless this steward knows that the shard has begun.

        A task in a `BulkGroup` has no shard until its first progress report has arrived.
        """
        task = self.scheduler.tasks.get(key)
        if task is None or task.run is None or task.run.name != job.run:
            return False
        shard = task.run.find_shard(job)
        if shard is None or shard not in task.run.shards.list_begun_shards():
            return False
        self.results.record_gaps(task, shard, gaps)
        return True

    def handle_bundle_success(self, sender: NodeId, success: messages.BundleSucceeded) -> None:
        """Record and confirm the successes of a bundle on another node.

        That node has room again, so the work that no node could take is retried sooner.
        """
        if is_single_submission([key.task for key in success.keys]):
            self.results.handle_bundle_success(sender, success)
            self.scheduler.effects.append(Send(sender, messages.Acknowledged(success.keys)))
            self._expedite_unparking()

    def handle_credit(self, sender: NodeId, credit: Credit) -> None:
        if self.balancer.update_credit(sender, credit):
            self._expedite_unparking()

    def _expedite_unparking(self) -> None:
        delay = UNPARK_DELAY_PER_ITEM * self.scheduler.backlog.parked_count
        self._next_unpark = min(self._next_unpark, self.scheduler.now + delay)

    def on_write_settled(self, write_id: int, level: int) -> None:
        """Continue the runs whose plan is on disk.

        `level` is the number of disks that hold the write, or 0 if the disk was too slow.
        """
        if not level:
            self.results.wait_for_barrier(write_id)
            return
        for task in self.results.awaiting_write.pop(write_id, ()):
            run = task.run
            if run is None or run.phase != "wait" or is_run_pruned(task.facts.summaries, run.name):
                continue

            facts = task.facts.runs.get(run.name)
            plan = merge.pick_plan(facts) if facts is not None else None
            assert plan is not None
            if run.shards:  # restored: this node has stewarded the run before
                run.phase = "shards"
            else:
                run.adopt_stored_plan(plan)
            run.advance_phase()
            self.scheduler.unrecorded[task.id] = task
            self.results.finish_published_plan(task, run)
            self._advance_task(task)

    # ---- time

    def tick(self) -> None:
        scheduler = self.scheduler
        self._adopt_budget = MAX_ADOPTED_PER_TICK
        scheduler.backlog.release_held_items(scheduler.wall_ms)
        self.outages.tick()
        if self.outages.closed:
            self._fail_abandoned_tasks()
        while self.outages.checks.confirmed:
            self.results.apply_postponed_failure(self.outages.checks.confirmed.pop())
        if scheduler.now >= self._next_unpark:
            self._next_unpark = scheduler.now + UNPARK_INTERVAL
            self.readiness.update_slot_leases()
            self.leasing.retry_parked_items()
            self.leasing.serve_starved_tenants()
            self.leasing.flows.update_index()
            self.leasing.serve_starved_flows()

        self._resumed_ms = self._find_resume_time()
        self._ticked_ms = scheduler.wall_ms
        self._wake_budget = MAX_WOKEN_PER_TICK
        scheduler.wake_due_tasks()
        self._advance_woken_tasks()

        if 0.0 < self._recheck_at <= scheduler.now:
            self._recheck_at = 0.0
            self._recheck_all = True
        if scheduler.now >= self._next_sweep:
            self._next_sweep = scheduler.now + SWEEP_INTERVAL
            self._recheck_all = True
        if scheduler.now >= self._next_recheck:
            self._next_recheck = scheduler.now + RECHECK_INTERVAL
            self._dirty_slots |= self._watched_slots
            self._watched_slots.clear()
            self.handovers.offer_to_preferred()
        if scheduler.closing_slots:
            self.handovers.offer_closed_slots()

    def _fail_abandoned_tasks(self) -> None:
        """Fail the next tasks that have waited too long for their server."""
        budget = MAX_ABANDONED_PER_TICK
        for item, report in self.outages.iter_abandoned_items():
            if isinstance(item, BulkGroup):
                budget -= self._fail_bulk_tasks(item, report, budget)
            else:
                assert isinstance(item, LiveTask)
                self._fail_live_task(item, report)
                budget -= 1
            if budget <= 0:
                return

    def _fail_bulk_tasks(self, group: BulkGroup, report: FailedReport, budget: int) -> int:
        """Fail the waiting tasks of the group with this error. Returns how many items that counts as in `budget`."""
        # A task that is alone may have a name, and the tasks that run after it need a full record of its run.
        if group.pending_count > 1:
            self.results.counters.runs[group.tenant, "failed"] += group.pending_count
            fail_waiting_tasks(self.scheduler, group, report.error, report.fault)
            return 1

        keys = [(group.slot, group.submission, index) for index in group.pending[:budget]]
        for key in keys:
            self._refresh_task(key)
            if key in self.scheduler.tasks:
                self._fail_live_task(self.scheduler.tasks[key], report)
        if not group.pending:
            self.scheduler.backlog.remove(group)
        return len(keys)

    def _fail_live_task(self, task: LiveTask, report: FailedReport) -> None:
        self.scheduler.backlog.remove(task)
        if not task.desired.paused:
            self.results.fail_waiting_task(task, report)

    def _find_resume_time(self) -> int:
        """Return when the last long gap between two ticks ended, as after a suspend or a jump of the clock.

        The scheduled times in such a gap count as missed, unlike those that pass while the steward is only busy.
        """
        wall_ms = self.scheduler.wall_ms
        return wall_ms if wall_ms - self._ticked_ms > MISSED_AFTER_MS else self._resumed_ms

    def _advance_woken_tasks(self) -> None:
        """Advance the next tasks whose wakeup time has come, up to `MAX_WOKEN_PER_TICK` in each tick."""
        scheduler = self.scheduler
        while scheduler.woken and self._wake_budget > 0:
            task = scheduler.woken.popleft()
            if not task.woken_ms or scheduler.tasks.get(task.id) is not task:  # it was advanced or released meanwhile
                continue

            runs = task.facts.runs
            was_unread = not runs.folds
            self._advance_task(task)
            self._wake_budget -= 1
            if was_unread and runs.folds:
                self._wake_budget -= len(runs) // RUNS_PER_WOKEN_TASK

    def flush(self) -> list[Effect]:
        """Deal with what has changed, lease what can be leased, and write what must be recorded."""
        for _ in range(3):  # facts that are written may cause more work; this ends after a few rounds
            if not (self._has_changes or self._recheck_all or self.results.needs_flush or self.scheduler.busy):
                break
            self._apply_changes()
            self.leasing.assign_jobs()
            self.results.flush()
            self.results.await_plan_writes(self.scheduler.flush_facts())
            ended = self.results.ended
            self.results.ended = []
            for task in ended:  # the end is in the ledger now, so the next run can start from it
                self._prune_runs(task)
                self._advance_task(task)
            if not (ended or self._has_changes):
                break
        effects = self.scheduler.effects
        self.scheduler.effects = []
        return effects

    @property
    def _has_changes(self) -> bool:
        if self._commanded_submissions or (self._unadopted and self._adopt_budget > 0):
            return True
        return bool(self._dirty_slots or self._dirty_submissions or self._dirty_tasks or self.results.single_reports)

    def _apply_changes(self) -> None:
        if self._recheck_all:
            self._recheck_all = False
            self._dirty_slots.update(self.scheduler.replicator.ledgers)
            self.handovers.candidates.update(self.scheduler.owned_slots)
        slots = self._dirty_slots
        self._dirty_slots = set()
        for slot in sorted(slots):
            self._recheck_slot(slot)
        self._adopt_next_submissions()

        dirty_submissions = self._dirty_submissions
        self._dirty_submissions = set()
        for slot, submission in sorted(dirty_submissions):
            if slot in self.scheduler.owned_slots:
                self._adopt_submission(slot, submission)

        commanded = self._commanded_submissions
        self._commanded_submissions = set()
        for slot, submission in sorted(commanded):
            self._dirty_tasks.update(update_bulk_groups(self.scheduler, slot, submission))
            self._dirty_tasks.update(key for key in self.scheduler.tasks.list_slot_keys(slot) if key[1] == submission)

        dirty_tasks = self._dirty_tasks
        self._dirty_tasks = set()
        for key in sorted(dirty_tasks):
            if self.results.expedite_outcome(key):
                self._dirty_tasks.add(key)  # the task would run again, so wait until the ledger has its end
            elif key[0] in self.scheduler.owned_slots:
                self._refresh_task(key)

        single_reports = self.results.single_reports
        self.results.single_reports = []
        for slot, submission, index, report, sender in single_reports:
            key = slot, submission, index
            # A later report may have been its success. As a live task, it would then run again.
            if not self.results.expedite_outcome(key):
                self._refresh_task(key)
                self.results.handle_report(sender, report)

    # ---- slots

    def _recheck_slot(self, slot: int) -> None:
        """Adopt, release or claim the slot again, according to who should be its steward now."""
        scheduler = self.scheduler
        ledger = scheduler.replicator.ledgers.get(slot)
        if ledger is None or not (ledger.submissions or slot in scheduler.owned_slots):
            return

        steward = scheduler.ownership.find_steward(slot, ledger.get_claim(), scheduler.now)
        if steward is None:
            self._watched_slots.add(slot)

        is_steward = steward == scheduler.me
        if is_steward and slot not in scheduler.owned_slots:
            scheduler.owned_slots[slot] = None
            self._adopt_slot(slot)
            was_claimed_by_other = ledger.get_claim()[1] not in ("", scheduler.me)
            if was_claimed_by_other and (slot in self._unadopted or scheduler.has_work(slot)):
                scheduler.ensure_claim(slot)  # at once, or the former steward gets it back on its return
        elif slot in scheduler.owned_slots and (not is_steward or scheduler.is_claim_superseded(slot)):
            reclaim = is_steward or scheduler.ownership.should_reclaim_slot(slot, ledger.get_claim()[1], scheduler.now)
            self._release_slot(slot)
            if reclaim:  # the node with the larger claim is gone, or was cut off: claim the slot again
                scheduler.owned_slots[slot] = None
                scheduler.ensure_claim(slot)
                self._adopt_slot(slot)

    def _adopt_slot(self, slot: int) -> None:
        self._adopted_ms[slot] = self.scheduler.wall_ms
        self.handovers.candidates.add(slot)
        self._unadopted[slot] = sorted(self.scheduler.replicator.ensure_ledger(slot).submissions, reverse=True)
        self._adopt_next_submissions()

    def _adopt_next_submissions(self) -> None:
        """Begin to schedule the next submissions of newly taken slots, up to `MAX_ADOPTED_PER_TICK`."""
        while self._unadopted and self._adopt_budget > 0:
            slot, names = next(iter(self._unadopted.items()))
            if not names:
                del self._unadopted[slot]
                continue
            name = names.pop()
            submissions = self.scheduler.replicator.ensure_ledger(slot).submissions
            if name in submissions:
                live = len(self.scheduler.tasks)
                self._adopt_submission(slot, name)
                created = len(self.scheduler.tasks) - live
                self._adopt_budget -= len(submissions[name].present) + LIVE_TASK_COST * (1 + created)

    def _release_slot(self, slot: int) -> None:
        """Revoke the leases of a slot and forget its tasks, because another node stewards it now."""
        for key in self.scheduler.tasks.list_slot_keys(slot):
            task = self.scheduler.tasks.pop(key)
            self.scheduler.backlog.report_change(task)
            self.reclaimer.revoke_leases(task, drain=True)
            task.run = None
            self.scheduler.backlog.remove(task)
        for submission in self.scheduler.replicator.ensure_ledger(slot).submissions:
            for group in self.scheduler.bulk.pop((slot, submission), ()):
                self.reclaimer.revoke_bulk_leases(group, self.scheduler.owned_slots[slot])
                self.scheduler.backlog.remove(group)
            self._adopted.pop((slot, submission), None)
        self._unadopted.pop(slot, None)
        self._slot_leases.on_slot_released(slot, self.scheduler.now)
        self.scheduler.release_slot(slot)

    def forget_submissions(self, slot: int, submissions: Iterable[str]) -> None:
        """Forget submissions that have left memory because they were archived or dropped."""
        names = set(submissions)
        for key in [key for key in self.scheduler.tasks.list_slot_keys(slot) if key[1] in names]:
            task = self.scheduler.tasks.pop(key)
            self.reclaimer.revoke_leases(task, drain=False)
            task.run = None
            self.scheduler.backlog.remove(task)
        for name in names:
            for group in self.scheduler.bulk.pop((slot, name), ()):
                self.scheduler.backlog.remove(group)
            self._adopted.pop((slot, name), None)
            self._dirty_submissions.discard((slot, name))
            self.scheduler.unsaved.pop((slot, name), None)
        self._dirty_tasks = {key for key in self._dirty_tasks if key[0] != slot or key[1] not in names}

    def hand_over_all_slots(self, *, grace: float = 0.0) -> None:
        """Offer all slots to other nodes, because this node leaves the mesh. See `Handovers.offer_all_slots`."""
        self.scheduler.ownership.leaving = True
        self.handovers.offer_all_slots(grace)

    # ---- tasks

    def _adopt_submission(self, slot: int, name: str) -> None:
        """Begin to schedule the unfinished tasks of a submission, once the submission is durable here."""
        ledger = self.scheduler.replicator.ensure_ledger(slot)
        submission = ledger.submissions[name]
        for group in self.scheduler.bulk.get((slot, name), ()):
            group.drop_done_tasks(submission.done)  # even while another part of the submission is not durable
        if (slot, name) in self.scheduler.unsaved:
            return

        by_shape: dict[bytes, list[int]] = {}
        adopted = self._adopted.setdefault((slot, name), set())
        for start in sorted(submission.parts.keys() - adopted):
            adopted.add(start)
            self._adopt_submit_part(slot, name, start, by_shape)
        if submission.conflicting_submits:  # another spec may count now
            for key in [key for key in self.scheduler.tasks.list_slot_keys(slot) if key[1] == name]:
                self._refresh_task(key)

        for indices in by_shape.values():
            self._queue_similar_tasks(slot, name, indices)
        if by_shape and (submission.bulk_commands or submission.tenant in self.scheduler.paused_tenants):
            self._dirty_tasks.update(update_bulk_groups(self.scheduler, slot, name))
        self.scheduler.trim_spec_cache(slot)

    def _adopt_submit_part(self, slot: int, name: str, start: int, by_shape: dict[bytes, list[int]]) -> None:
        """Add the tasks of one `SubmitPart` that have not begun to `by_shape`. One with facts becomes a `LiveTask`."""
        ledger = self.scheduler.replicator.ensure_ledger(slot)
        submission = ledger.submissions[name]
        specs = ledger.get_part_specs(name, start)
        shapes = derive_shapes(specs) if submission.count > 1 else [b""] * len(specs)
        skipped = submission.done | submission.bulk_state.cancelled
        if submission.bulk_commands:  # after a `Requeue`, the part is taken up a second time
            skipped |= submission.bulk_state.failed | collect_scheduled_tasks(self.scheduler, slot, name)
        is_untouched = not submission.tasks and not skipped
        if is_untouched and len(set(shapes)) == 1:  # the usual case, and much cheaper than the loop below
            by_shape.setdefault(shapes[0], []).extend(range(start, start + len(specs)))
            return

        for index, shape in enumerate(shapes, start):
            if index in submission.tasks:
                self._refresh_task((slot, name, index))
            elif index not in skipped:
                by_shape.setdefault(shape, []).append(index)

    def _queue_similar_tasks(self, slot: int, name: str, indices: list[int]) -> None:
        """Queue tasks of one shape and priority as a `BulkGroup` if they are simple enough, or each as a `LiveTask`."""
        ledger = self.scheduler.replicator.ensure_ledger(slot)
        spec = decode_spec(ledger.get_spec(name, indices[0]))
        if not can_queue_in_bulk(spec) or self._sharded(str(spec.source["plugin"])):
            for index in indices:
                self._refresh_task((slot, name, index))
            return

        group = BulkGroup(slot, name, ledger.submissions[name].tenant, spec, indices)
        if len(indices) > 1 and "connection" not in spec.source:
            group.servers = map_source_servers(indices, ledger.get_specs(name, indices))
        self.scheduler.bulk.setdefault((slot, name), []).append(group)
        self.scheduler.backlog.push(group)

    def _refresh_task(self, key: TaskKey) -> None:
        """Create or update the `LiveTask` after the task's commands or other facts have changed, and advance it."""
        slot, name, index = key
        submission = self.scheduler.replicator.ensure_ledger(slot).submissions[name]
        if index not in submission.present:
            return

        desired = self.scheduler.compute_desired_state(submission.tenant, submission.list_commands(index))
        if (task := self.scheduler.tasks.get(key)) is None:
            task = self._create_live_task(key, submission, desired)
            if slot in self._unadopted and task.scheduled:  # after a restart or a takeover, all may be due
                self.scheduler.wake_task(task, since_ms=self._adopted_ms[slot])
                self._advance_woken_tasks()
                return
        elif task.desired != desired or submission.conflicting_submits:
            before = task.priority
            task.desired = desired
            self.scheduler.rates_changed[key] = task
            task.effective = apply_spec_changes(
                self.scheduler.replicator.ensure_ledger(slot).get_spec(name, index), desired
            )
            # After an edit, it may need another server than the one that it waits for.
            if task.priority != before or self.scheduler.backlog.rate_queues.is_in_outage(task):
                self.scheduler.backlog.remove(task)

        if task.run is not None:
            task.run.letter_count = max(task.run.letter_count, len(get_stored_letters(task.facts, task.run.name)))
        self._advance_task(task)

    def _create_live_task(self, key: TaskKey, submission: SubmissionFacts, desired: merge.DesiredState) -> LiveTask:
        slot, name, index = key
        raw = self.scheduler.replicator.ensure_ledger(slot).get_spec(name, index)
        task = LiveTask(TaskId(slot, name, index), submission, apply_spec_changes(raw, desired), desired)
        self.scheduler.tasks[key] = task

        # The task leaves its bulk group. If it is leased already, that lease becomes the lease of its first run.
        for group in self.scheduler.bulk.get((slot, name), ()):
            if lease := group.remove(index):
                submitted = apply_spec_changes(raw, merge.DEFAULT_DESIRED)
                run = self._start_run(task, merge.build_first_request(submission), submitted)
                run.has_begun = True
                run.started_ms = run.load_ms = lease.load_ms
                shard = run.shards["0"]
                shard.state = "leased"
                shard.node = lease.node
                shard.leased_at = lease.at
                shard.position = None  # the job began without one, whatever a former steward has recorded since
                shard.rate = submitted.limits.rate
                self.scheduler.rates_changed[key] = task
                self.scheduler.backlog.track_leases(task)
        drop_empty_groups(self.scheduler, slot, name)
        return task

    def _advance_task(self, task: LiveTask) -> None:
        """Take the task one step further: end a cancelled run, start a requested one, queue what can be leased.

        A task that does not recur and has no run left is removed from `scheduler.tasks`.
        """
        if task.id not in self.scheduler.tasks:
            return
        self.scheduler.backlog.report_change(task)
        waited_since_ms = max(task.woken_ms or self.scheduler.wall_ms, self._find_resume_time())
        task.woken_ms = 0

        self._register_task(task)
        run = task.run
        if run is not None and not (self._drop_if_ended(task, run) or self._end_run_if_cancelled(task, run)):
            self._restart_run_if_needed(task, run)
        if task.scheduled and not task.desired.paused:
            task.tenant_pauses = self._list_tenant_pauses(task)
            task.queue_due_runs(self.scheduler.wall_ms, waited_since_ms=waited_since_ms)
        if (request := self.readiness.find_startable_run(task)) is not None:
            self._start_requested_run(task, request)
        self.results.finish_run_if_complete(task)
        self._renew_upstream(task)

        # The schedule is checked even during a run: runs that fall due are skipped or queued.
        if task.scheduled or self.scheduler.wall_ms < task.start_ms:
            self.scheduler.schedule_wakeup(task, self.scheduler.now + task.seconds_until_check(self.scheduler.wall_ms))
        if task.run is not None:
            self._queue_task(task)
        elif not (task.recurring or task.has_unrecorded_end) and task.find_next_request() is None:
            self.scheduler.backlog.remove(task)
            self.scheduler.tasks.pop(task.id)

    def _register_task(self, task: LiveTask) -> None:
        """Register the task with whatever watches its slot's lease, upstream tasks, task batch or sites."""
        spec = task.effective.spec
        if spec.prefers_majority:
            task.has_majority_vote = self.scheduler.has_majority_vote(task.id.region)
        if task.needs_quorum:
            self.readiness.quorum_tasks.add(task.id)
        if spec.after:
            self.scheduler.dependents.add(task.id)
        if spec.after_batch is not None:
            self.scheduler.batch_dependents.add(task.id)
        if spec.sites is not None:
            self.scheduler.site_tasks.add(task.id)

    def _renew_upstream(self, task: LiveTask) -> None:
        """Forget the state of the upstream tasks during a run or a pause, and ask for it afterwards."""
        if task.run is not None or task.desired.paused:
            task.upstream = None  # the next run must follow the upstream runs that are the latest by then
        elif task.effective.spec.after and task.upstream is None and self.scheduler.request_upstream:
            self.scheduler.request_upstream(task.id)

    def _queue_task(self, task: LiveTask) -> None:
        if task.yields_until > self.scheduler.now:
            self.scheduler.schedule_wakeup(task, task.yields_until)
        else:
            task.yields_until = 0.0

        if task.desired.paused:
            self.reclaimer.revoke_leases(task, drain=True)
            task.failed_keys = frozenset()  # the key may open meanwhile, and must then be able to close again
            if self.scheduler.backlog.rate_queues.is_in_outage(task):
                self.scheduler.backlog.remove(task)
        elif task.find_leasable_shard(self.scheduler.now) is not None:
            self.scheduler.backlog.push(task)
        if (retry_at := task.next_retry_time(self.scheduler.now)) is not None:
            self.scheduler.schedule_wakeup(task, retry_at)

    def _drop_if_ended(self, task: LiveTask, run: LiveRun) -> bool:
        """If the run has ended under another steward, revoke its leases and forget it. Returns whether it has."""
        if not task.has_run_ended(run.name):
            return False
        self.reclaimer.revoke_leases(task, drain=False)
        task.run = None
        return True

    def _end_run_if_cancelled(self, task: LiveTask, run: LiveRun) -> bool:
        if not task.is_cancelled(run.request):
            return False
        uses_outside_plugin = not self.scheduler.node_info.outside_plugins.isdisjoint(task.needs.plugins)
        can_end = run.can_cancel(self.scheduler.now, awaits_reports=bool(task.submission.batch) or uses_outside_plugin)
        if run.phase != "publish":
            self.reclaimer.revoke_leases(task, drain=False, keep_publishing=True)
        if not can_end:
            self.scheduler.schedule_wakeup(task, self.scheduler.now + 1.0)  # a message or the executor may be lost
            return False
        self._cancel_open_shards(run)
        self.results.finish_run(task, run, "cancelled")
        return True

    def _cancel_open_shards(self, run: LiveRun) -> None:
        for shard in run.shards.list_shards_in_states(*OPEN_STATES):
            shard.state = "cancelled"
            run.unrecorded_ends.append(shard.to_ended_shard(run.token, self.scheduler.wall_ms))

    def _restart_run_if_needed(self, task: LiveTask, run: LiveRun, reason: str = "") -> None:
        """Replace the run by a new one with the task's current spec, if `reason` or `explain_restart` says why."""
        if not (task.desired.revision or task.submission.conflicting_submits):
            return  # the task has only ever had one definition
        reason = reason or explain_restart(task, run, self._captures_changes)
        if reason and not task.is_cancelled(run.request):
            self.reclaimer.revoke_leases(task, drain=False)
            self._cancel_open_shards(run)
            self.results.finish_run(task, run, "cancelled", error=reason, restart=True)

    # ---- beginning a run

    def _prune_runs(self, task: LiveTask) -> None:
        """Prune old runs. Called after a run, because this node has then caught up with the other replicas."""
        scheduler = self.scheduler
        if len(task.facts.runs) > 1 and (names := find_surplus_runs(task, scheduler.keep_runs)):
            scheduler.replicator.write(task.id.slot, build_summary_facts(task, names, scheduler.writer), scheduler.now)

    def _start_requested_run(self, task: LiveTask, request: RunRequest) -> None:
        is_uncertain = False
        definition = task.effective
        if task.desired.revision:
            is_uncertain = may_have_begun_unrecorded(task, request, adopted_ms=self._adopted_ms[task.id.slot])
            definition = find_run_definition(task, request.run)
        run = self._start_run(task, request, definition)
        if self._end_run_if_cancelled(task, run):
            return
        batch_wait = task.find_batch_wait(request)
        if batch_wait is not None and batch_wait.cancel_reason:
            self._cancel_open_shards(run)
            self.results.finish_run(task, run, "cancelled", error=batch_wait.cancel_reason)
        elif is_replay_outdated(task, run):
            self.results.finish_run(task, run, "failed", error=OUTDATED_REPLAY)
        else:
            self._restart_run_if_needed(task, run, EDITED_BEFORE_START if is_uncertain else "")

    def _record_new_steward(self, run: LiveRun, facts: RunFacts) -> None:
        """Note for the log of the task that this node schedules a run that another node has scheduled before."""
        _, former, _ = max(fact.token for fact in facts.facts.values())
        if former and former != self.scheduler.me:  # the facts of a restored backup name no node
            run.record_takeover(self.scheduler.build_takeover(self.scheduler.me, NodeId(former), is_steward=True))

    def _start_run(self, task: LiveTask, request: RunRequest, definition: EffectiveSpec) -> LiveRun:
        """Start a run, or take over a run that an earlier steward started."""
        token = self.scheduler.ensure_claim(task.id.slot)
        spec = definition.spec
        source = str(spec.source["plugin"])
        # A source that resumes its last run has one shard for each stream, and so only one if the streams are combined.
        # A diff task is always planned.
        sharded = self._sharded(source) and not (self._resumes(source) and spec.combine_streams)
        sharded = sharded or has_endpoints(spec)
        # Only a plan can record the key that a source declares in its batches.
        if self._needs_batch_key(spec):
            sharded = True
        run = create_run(
            task, request, token, self.scheduler.wall_ms, definition=definition, sharded=sharded or is_diff_task(spec)
        )
        task.run = run
        self.scheduler.unrecorded[task.id] = task
        task.due_times = [ms for ms in task.due_times if ms != request.at_ms or request.kind != "schedule"]

        facts = task.facts.runs.get(request.run)
        if facts is not None and facts.facts:
            run.restore_from_facts(facts)
            self._record_new_steward(run, facts)
        else:
            set_starting_point(self.scheduler, task, run)
        if facts is not None and not run.solo and request.kind != "letters":
            # The ledger may have a plan of the run, but no fact of the run itself.
            if not facts.facts and (plan := merge.pick_plan(facts)):
                run.adopt_stored_plan(plan)
                run.advance_phase()
            self.results.await_own_plan(task, run, facts)

        self.scheduler.emit_notice(task, "running", run=run.name)
        return run

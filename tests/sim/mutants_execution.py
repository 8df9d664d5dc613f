"""Planted bugs in ownership, stewardship, leases and sinks."""

import copy
from collections.abc import Callable
from typing import Any

import msgspec

from collect_node._data import ordering
from gossip.member import MemberState
from node.core import name_conflicts, user_facts
from node.core.name_conflicts import NameConflicts
from node.core.protocol.jobs import AlikeSuccesses, JobCounts
from node.core.scheduling import state as table
from node.core.scheduling import steward as handing
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.core.scheduling.executor import Executor
from node.core.scheduling.handover import Handovers
from node.core.scheduling.outages import Outages
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.reclaiming import LeaseReclaimer
from node.core.scheduling.results import ResultRecorder
from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.steward import Steward
from node.core.scheduling.task import LiveTask
from node.execution.jobs import failures
from node.services.tasks.queries.listing import SlotSearch
from sharding import ownership
from sharding.ownership import Ownership, Token
from sharding.slots import hash_submission
from state import facts
from tests.sim.model import ModelSink, ShardKey
from tests.sim.patching import Patch, wrap_attribute

MUTANTS: dict[str, Callable[[], list[Patch]]] = {}


def planted(change: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
    MUTANTS[change.__name__.replace("_", "-")] = change
    return change


# ---- ownership


@planted
def no_takeover_delay() -> list[Patch]:
    """The slots of a dead steward are taken over without a delay."""
    return [(Ownership, "_is_recently_dead", lambda self, holder, boot, now: False)]


@planted
def suspects_lose_their_slots() -> list[Patch]:
    """A node loses its slots as soon as it is suspected."""
    return [(ownership, "_is_live", lambda member: member.state is MemberState.ALIVE)]


@planted
def epoch_is_not_raised() -> list[Patch]:
    """A new claim reuses the epoch of the claim that it replaces."""
    return [(table, "next_token", lambda claim, me, boot: (max(1, claim[0]), me, boot))]


@planted
def leases_under_a_replaced_claim() -> list[Patch]:
    """A steward whose claim was replaced keeps leasing under it once the newer steward is gone."""
    return [(table.SchedulerState, "is_claim_superseded", lambda self, slot: False)]


@planted
def handover_keeps_the_epoch() -> list[Patch]:
    """After a handover, the new steward claims the slot with the old steward's epoch."""

    def handover(self: Steward, slots: Any) -> None:
        for slot in slots:
            if (
                slot not in self.scheduler.owned_slots
                and self.scheduler.me in self.scheduler.ownership.placement.get_replicas(slot)
            ):
                claim = self.scheduler.replicator.ensure_ledger(slot).get_claim()
                self.scheduler.owned_slots[slot] = (claim[0], self.scheduler.me, self.scheduler.boot)
                self.scheduler.queue_fact(
                    slot, None, facts.make_fact_key("e", self.scheduler.writer), facts.StewardClaim(claim[0])
                )
                self._adopt_slot(slot)

    return [(Steward, "accept_handover", handover)]


@planted
def slots_never_go_home() -> list[Patch]:
    """A replica that returns does not get its slots back."""
    return [(Handovers, "offer_to_preferred", lambda self: None)]


@planted
def adopted_once_for_ever() -> list[Patch]:
    """A steward that regains a slot does not adopt its tasks again."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def release(self: Steward, slot: int) -> None:
            adopted = copy.deepcopy(self._adopted)
            real(self, slot)
            self._adopted = adopted

        return release

    return [wrap_attribute(Steward, "_release_slot", wrap)]


@planted
def runs_before_the_task_is_saved() -> list[Patch]:
    """A task is leased as soon as it is known, even if it is not on disk yet."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def changed(self: Steward, slot: int, changes: Any, author: Any) -> None:
            real(self, slot, changes, author)
            self.scheduler.unsaved.clear()

        return changed

    return [wrap_attribute(Steward, "on_facts_changed", wrap)]


# ---- leases


@planted
def leases_outlive_their_node() -> list[Patch]:
    """Shards that were leased to a dead node are not leased again."""
    return [(LeaseReclaimer, "requeue_node_jobs", lambda self, node: None)]


@planted
def lost_leases_stay_lost() -> list[Patch]:
    """A lease that never reached its executor is not granted again."""
    return [(LeaseReclaimer, "reconcile_jobs", lambda self, node, keys: None)]


@planted
def any_token_is_taken() -> list[Patch]:
    """An executor accepts the token and the owner of an older lease."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def lease(self: Executor, owner: Any, jobs: list[Any], now: float) -> None:
            real(self, owner, jobs, now)
            for job in jobs:
                held = self._leases.get(job.key)
                if held is not None:
                    held.token, held.owner = job.token, owner

        return lease

    return [wrap_attribute(Executor, "accept_jobs", wrap)]


@planted
def final_reports_are_said_once() -> list[Patch]:
    """An unacknowledged final report is not sent again."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def tick(self: Executor, now: float) -> None:
            self._next_resend_at = now + 1.0
            real(self, now)

        return tick

    return [wrap_attribute(Executor, "tick", wrap)]


@planted
def bulk_leases_vanish_with_their_node() -> list[Patch]:
    """Small tasks that were leased to a dead node are dropped."""

    def give_up(self: BulkGroup, node: Any) -> int:
        lost = [index for index, lease in self.leased.items() if lease.node == node]
        for index in lost:
            del self.leased[index]
        return len(lost)

    return [(BulkGroup, "requeue_node_tasks", give_up)]


@planted
def jobs_leave_a_bundle_without_a_lease() -> list[Patch]:
    """An executor forgets the jobs that leave a bundle to run on their own."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def unbundle(self: Executor, bundle: Any, keys: Any = None) -> None:
            before = dict(self._leases)
            real(self, bundle, keys)
            self._leases = before

        return unbundle

    return [wrap_attribute(Executor, "_split_bundle", wrap)]


@planted
def one_success_counts_for_its_bundle() -> list[Patch]:
    """All tasks of a bundle count as succeeded when one has."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def report_bundle(self: Executor, report: Any, now: float) -> Any:
            report.done.append(AlikeSuccesses(JobCounts(), list(report.bundle.specs), [0] * len(report.bundle.specs)))
            return real(self, report, now)

        return report_bundle

    return [wrap_attribute(Executor, "handle_bundle_report", wrap)]


@planted
def jobs_of_a_bundle_start_twice() -> list[Patch]:
    """If a job of a bundle is leased again or revoked, the executor does not find it."""
    return [(Executor, "_find_lease", lambda self, key: self._leases.get(key))]


@planted
def pause_lets_run() -> list[Patch]:
    """A pause holds back new leases, but lets running shards continue."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def queue(self: Steward, work: Any) -> None:
            if not work.desired.paused:
                real(self, work)

        return queue

    return [wrap_attribute(Steward, "_queue_task", wrap)]


@planted
def cancel_lets_run() -> list[Patch]:
    """A cancel ends the run in the ledger, but does not stop its executors."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def revoke(
            self: LeaseReclaimer, work: Any, *, drain: bool, keep_publishing: bool = False, finish: bool = False
        ) -> None:
            if drain:
                real(self, work, drain=drain, keep_publishing=keep_publishing, finish=finish)

        return revoke

    return [wrap_attribute(LeaseReclaimer, "revoke_leases", wrap)]


# ---- runs


@planted
def leases_before_the_plan_is_durable() -> list[Patch]:
    """Shards are leased before their plan is on disk."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def planned(self: ResultRecorder, work: Any, run: LiveRun, report: Any) -> None:
            real(self, work, run, report)
            if run.phase == "wait":
                shards = [facts.PlannedShard(p.key, p.start, p.end) for p in report.plans]
                run.adopt_plan(shards)
                run.advance_phase()
                self.scheduler.backlog.push(work)

        return planned

    return [wrap_attribute(ResultRecorder, "_store_plan", wrap)]


@planted
def attempts_are_not_counted() -> list[Patch]:
    """A failed shard is retried as if it were the first attempt."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def failed(self: ResultRecorder, work: Any, run: Any, shard: LiveShard, report: Any) -> None:
            attempt = shard.attempt
            real(self, work, run, shard, report)
            shard.attempt = attempt

        return failed

    return [wrap_attribute(ResultRecorder, "_handle_failure", wrap)]


@planted
def outcomes_of_a_last_portion_are_dropped() -> list[Patch]:
    """The last outcomes of a submission are not written once all its tasks are done."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def take(self: BulkGroup, at_ms: int) -> Any:
            return real(self, at_ms) if len(self) else None

        return take

    return [wrap_attribute(BulkGroup, "take_outcomes", wrap)]


@planted
def finished_tasks_are_adopted() -> list[Patch]:
    """A steward that takes over a slot runs its finished small tasks again."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def adopt(self: Steward, slot: int, name: str) -> None:
            entry = self.scheduler.replicator.ensure_ledger(slot).submissions[name]
            done, entry.done = entry.done, type(entry.done)()
            try:
                real(self, slot, name)
            finally:
                entry.done |= done

        return adopt

    return [wrap_attribute(Steward, "_adopt_submission", wrap)]


@planted
def checkpoints_are_forgotten() -> list[Patch]:
    """A shard that is leased again starts from the beginning."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def release(self: LiveShard) -> None:
            real(self)
            self.position = None

        return release

    return [wrap_attribute(LiveShard, "release", wrap)]


@planted
def cursor_moves_in_the_run() -> list[Patch]:
    """The cursor moves with each fact of a run, instead of once when the run succeeds."""
    return [_move_cursor_in(("running", "failed", "succeeded", "partial"))]


@planted
def cursor_at_the_end_of_the_plan() -> list[Patch]:
    """The cursor is set to the end of the plan, which is past the highest value that was read."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def fact(self: LiveRun, state: str, **fields: Any) -> Any:
            if self.cursor is not None:
                self.cursor = max((shard.plan.end for shard in self.shards.values()), default=self.cursor)
            return real(self, state, **fields)

        return fact

    return [wrap_attribute(LiveRun, "to_fact", wrap)]


def _move_cursor_in(states: tuple[str, ...]) -> Patch:
    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def fact(self: LiveRun, state: str, **fields: Any) -> Any:
            if state in states and self.effective.spec.incremental is not None:
                for shard in self.shards.values():
                    self.cursor = ordering.pick_higher(self.cursor, shard.max_cursor)
            return real(self, state, **fields)

        return fact

    return wrap_attribute(LiveRun, "to_fact", wrap)


# ---- sinks


@planted
def commit_without_comparing() -> list[Patch]:
    """A sink accepts every commit without checking its stored position."""

    def commit(self: ModelSink, place: ShardKey, start: int, expected: int, to: int, token: Token) -> bool:
        self.positions[place] = to
        self.append(place, expected, to)
        return True

    return [(ModelSink, "commit", commit)]


@planted
def position_without_the_data() -> list[Patch]:
    """A commit with a stale position advances the sink's position without storing its records."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def commit(self: ModelSink, place: ShardKey, start: int, expected: int, to: int, token: Token) -> bool:
            if not real(self, place, start, expected, to, token):
                self.positions[place] = max(self.positions.get(place, start), to)
            return True

        return commit

    return [wrap_attribute(ModelSink, "commit", wrap)]


@planted
def commit_under_a_token_of_its_own() -> list[Patch]:
    """An executor commits with the epoch that it would have as a steward, not the epoch of its lease."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def commit(self: ModelSink, place: ShardKey, start: int, expected: int, to: int, token: Token) -> bool:
            taken: bool = real(self, place, start, expected, to, (token[0] + 1, *token[1:]))
            return taken

        return commit

    return [wrap_attribute(ModelSink, "commit", wrap)]


# ---- outages


@planted
def failed_probes_are_not_repeated() -> list[Patch]:
    """The closed key of a server gets no further probe after one has failed."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def start_probe(self: Outages, outage: Any) -> None:
            if not outage.breaker.failed_probes:
                real(self, outage)

        return start_probe

    return [wrap_attribute(Outages, "_start_probe", wrap)]


@planted
def bad_ids_are_an_outage() -> list[Patch]:
    """A health check that has worked does not let the tasks use their own attempts."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        return lambda self, check, _verdict: real(self, check, CheckVerdict.UNKNOWN)

    return [wrap_attribute(Outages, "record_verdict", wrap)]


@planted
def last_failure_is_not_postponed() -> list[Patch]:
    """A task fails for good on the word of a health check that is older than its failure."""
    return [wrap_attribute(Outages, "postpone_failure", lambda _real: lambda *_: False)]


# ---- secrets


@planted
def errors_tell_secrets() -> list[Patch]:
    """A plugin's error text is reported without masking secrets."""
    return [(failures, "mask_secrets", lambda text, values: text)]


@planted
def each_side_of_a_cut_keeps_its_own_plan() -> list[Patch]:
    """Two stewards that plan the same run do not agree on one plan."""
    return [(ModelSink, "agree", lambda self, run, plan: plan)]


# ---- tenants


@planted
def jobs_of_nobody() -> list[Patch]:
    """All work is leased for the default tenant, whichever tenant owns the task."""
    return [(LiveTask, "tenant", property(lambda self: "default"))]


@planted
def keys_of_all_tenants() -> list[Patch]:
    """An idempotency key identifies the same request, whichever tenant uses it."""
    return [(user_facts, "hash_submission", lambda tenant, key, number: hash_submission("", key, number))]


@planted
def lists_of_all_tenants() -> list[Patch]:
    """A task list for one tenant contains the tasks of all tenants."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def matching(self: SlotSearch, search: Any, after: Any, accepts_name: Any = None) -> Any:
            return real(self, msgspec.structs.replace(search, tenant=None), after, accepts_name)

        return matching

    return [wrap_attribute(SlotSearch, "_iter_matching", wrap)]


@planted
def resumed_runs_take_the_edit() -> list[Patch]:
    """A steward that takes a run over continues it with the current definition of the task."""
    return [
        (handing, "find_run_definition", lambda task, _run: task.effective),
        (handing, "explain_restart", lambda _task, _run, _captures_changes: ""),
    ]


@planted
def runs_without_a_fact_have_not_begun() -> list[Patch]:
    """A run that has no fact is started with the current definition, although another steward may have begun it."""
    return [(handing, "may_have_begun_unrecorded", lambda _task, _request, adopted_ms: adopted_ms < 0)]


@planted
def names_are_not_compared() -> list[Patch]:
    """A steward does not ask other regions whether they have a task of the same name."""
    return [(NameConflicts, "tick", lambda _self: None)]


@planted
def each_region_keeps_its_name() -> list[Patch]:
    """Of two tasks with one name, neither ranks before the other."""
    return [(name_conflicts, "rank_claim", lambda _claim: 0)]

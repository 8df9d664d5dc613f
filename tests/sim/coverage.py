"""Count how often the simulation takes each rare path of the production code, and list the required paths."""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from gossip.local_member import LocalMember
from gossip.member import MemberState
from node.core.protocol import messages
from node.core.protocol.effects import StopJob
from node.core.quorum.permit import RunPermits
from node.core.scheduling.executor import FINAL_REPORT_STATES, Executor
from node.core.scheduling.outages import Outages
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.reclaiming import LeaseReclaimer
from node.core.scheduling.results import ResultRecorder
from node.core.scheduling.server_keys import ServerKey
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.steward import Steward
from state.envelope import Envelope
from state.index import FactIndex
from state.ledger import Ledger
from state.replication.messages import Send
from state.replication.replicator import Replicator
from state.snapshot import Snapshot, StoredFact
from tests.sim import faults
from tests.sim.model import ModelRunner
from tests.sim.node import SimNode
from tests.sim.patching import Patch, apply_patches, wrap_attribute

Hits = Counter[str]

REQUIRED_PATHS = (
    *(name for name in faults.NAMES if name != "older copy"),
    "older copy restored", "crash of all", "lost for good", "torn write cut off", "unsynced write lost",
    "write refused by a full disk", "message lost", "message cut", "message duplicated",
    "acknowledged on 1", "acknowledged on 2", "answer given up waiting",
    "gap in an author's sequence", "gap closed", "digests differed", "stray slot offered",
    "older token refused", "newer token taken over", "older revoke refused",
    "claim", "takeover from the dead", "handover", "slot released", "lease taken back on death",
    "lease lost on the way", "job without a lease stopped", "job without a lease leased again",
    "final report repeated", "report of nothing known", "retry",
    "two plans of one run", "fact before its task", "run ended elsewhere", "run taken over",
    "suspicion refuted", "commit refused by the sink", "record repeated by a sink without compare-and-set",
    "submitted again", "repeat recognised", "incremental run succeeded", "deleted task stayed deleted",
    "run succeeded", "run cancelled", "ledger folded", "submission archived", "base taken",
    "base taken by one that was ahead elsewhere", "submission brought back", "late update of a folded segment",
    "commit under an overtaken token", "command in a session", "commands of a session in order",
    "error answered without its secret", "list of one tenant", "task that pauses",
    "job waited for its slot's lease", "job stopped before its lease ended",
    "burst of small tasks", "leased in bulk", "bulk lease taken back on death", "task left its bulk",
    "outcomes of a submission", "succeeded in a bundle", "left its bundle", "runs pruned",
    "succeeded in a bundle on another node", "success of a bundle repeated",
    *(f"job of a bundle: {why}" for why in ("slow", "failed", "stopped", "worker died", "node died")),
    *(f"key of a {kind} {event}" for kind in ("source", "login", "sink") for event in ("closed", "reopened")),
    "health check found a server up", "health check found a server down",
)  # fmt: skip
"""None of these is at zero over many seeds."""
MIN_SEEDS_FOR_COVERAGE = 100
"""Seeds after which a path that was never taken is a failure."""


def find_missed_paths(hits: Hits) -> list[str]:
    return [name for name in REQUIRED_PATHS if not hits[name]]


@contextlib.contextmanager
def count_paths(hits: Hits) -> Iterator[None]:
    with apply_patches(*_build_patches(hits)):
        yield


def _build_patches(hits: Hits) -> list[Patch]:
    parts = (_patch_replication, _patch_execution, _patch_stewardship, _patch_bulk, _patch_outages, _patch_others)
    return [change for part in parts for change in part(hits)]


def _spy_on(owner: Any, name: str, observe: Callable[..., None]) -> Patch:
    """Return a patch that calls `observe` with the arguments, and then the real method."""

    def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            observe(*arguments, **named)
            return real(*arguments, **named)

        return call

    return wrap_attribute(owner, name, wrap)


def _patch_replication(hits: Hits) -> list[Patch]:
    gaps: set[tuple[int, int]] = set()

    def ask(self: Replicator, sender: Any, slot: int, now: float) -> None:
        hits["gap in an author's sequence"] += 1
        gaps.add((id(self), slot))

    def take(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Replicator, sender: Any, items: list[bytes], now: float) -> None:
            before = hits["gap in an author's sequence"]
            real(self, sender, items, now)
            if gaps and hits["gap in an author's sequence"] == before:
                slots = {slot for _, _, names in self._waiting for slot, _, _ in names}
                closed = {(id(self), slot) for slot in slots} & gaps
                gaps.difference_update(closed)
                hits["gap closed"] += len(closed)

        return call

    def settle(self: Replicator, write_id: int, write: Any, *, late: bool = False) -> None:
        hits["answer given up waiting"] += late

    def heads(self: Replicator, sender: Any, slots: Any, *, answer: bool) -> None:
        hits["digests differed"] += 1

    def strays(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Replicator, peer: Any) -> None:
            before = len(self._effects)
            real(self, peer)
            hits["stray slot offered"] += len(self._effects) - before

        return call

    return [
        _spy_on(Replicator, "_request_missing", ask),
        wrap_attribute(Replicator, "_apply_envelopes", take),
        _spy_on(Replicator, "_try_settle", settle),
        _spy_on(Replicator, "_compare_heads", heads),
        wrap_attribute(Replicator, "_offer_strays", strays),
    ]


def _patch_execution(hits: Hits) -> list[Patch]:
    def lease(self: Executor, owner: Any, jobs: list[Any], now: float) -> None:
        for job in jobs:
            held = self._leases.get(job.key)
            if held is not None and tuple(job.token) != tuple(held.token):
                newer = tuple(job.token) > tuple(held.token)
                hits["newer token taken over" if newer else "older token refused"] += 1

    def revoke(self: Executor, keys: list[Any], token: Any, *, drain: bool, finish: bool = False) -> None:
        for key in keys:
            held = self._leases.get(key)
            hits["older revoke refused"] += held is not None and tuple(held.token) > tuple(token)

    def tick(self: Executor, now: float) -> None:
        if now >= self._next_resend_at:
            hits["final report repeated"] += sum(due <= now for _, _, due in self._unacked_reports.values())

    def add(self: RunPermits, job: Any, owner: Any, now: float) -> None:
        hits["job waited for its slot's lease"] += 1

    def gate(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: RunPermits, now: float) -> Any:
            effects = real(self, now)
            hits["job stopped before its lease ended"] += sum(isinstance(effect, StopJob) for effect in effects)
            return effects

        return call

    return [
        _spy_on(RunPermits, "add", add),
        wrap_attribute(RunPermits, "tick", gate),
        _spy_on(Executor, "accept_jobs", lease),
        _spy_on(Executor, "revoke_jobs", revoke),
        _spy_on(Executor, "tick", tick),
    ]


def _patch_stewardship(hits: Hits) -> list[Patch]:  # noqa: C901 -- each probe is a nested function
    def handover(self: Steward, slots: Any) -> None:
        hits["handover"] += sum(slot not in self.scheduler.owned_slots for slot in slots)

    def token(self: SchedulerState, slot: int) -> None:
        if self.owned_slots[slot] is None:
            hits["claim"] += 1
            holder = self.replicator.ensure_ledger(slot).get_claim()[1]
            member = self.ownership.members.get(holder)  # type: ignore[call-overload]
            hits["takeover from the dead"] += member is not None and member.state is MemberState.DEAD

    def release_slot(self: Steward, slot: int) -> None:
        hits["slot released"] += 1

    def release(self: LeaseReclaimer, work: Any, lost: set[str]) -> None:
        hits["lease taken back"] += len(lost)

    def node_lost(self: LeaseReclaimer, node: Any) -> None:
        runs = [work.run for work in self._scheduler.tasks.values() if work.run is not None]
        hits["lease taken back on death"] += sum(s.node == node for run in runs for s in run.list_leased_shards())

    def holding(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: LeaseReclaimer, node: Any, keys: Any) -> None:
            before = hits["lease taken back"]
            real(self, node, keys)
            hits["lease lost on the way"] += hits["lease taken back"] - before

        return call

    def reclaim(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: LeaseReclaimer, node: Any, key: Any, task: Any) -> None:
            before = len(self._scheduler.effects)
            real(self, node, key, task)
            for effect in self._scheduler.effects[before:]:
                stopped = isinstance(effect, Send) and isinstance(effect.message, messages.RevokeJobs)
                kind = "stopped" if stopped else "leased again"
                hits[f"job without a lease {kind}"] += 1

        return call

    def report(self: ResultRecorder, sender: Any, report: Any) -> None:
        known = (k for k in self.scheduler.tasks.values() if str(k.id) == report.key.task)
        if report.state in FINAL_REPORT_STATES and next(known, None) is None:
            hits["report of nothing known"] += 1

    def failed(self: ResultRecorder, work: Any, run: Any, shard: Any, report: Any) -> None:
        hits["retry"] += 1

    def elsewhere(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Steward, work: Any, run: Any) -> bool:
            over = bool(real(self, work, run))
            hits["run ended elsewhere"] += over
            return over

        return call

    def begin(self: Steward, work: Any, request: Any, _definition: object) -> None:
        facts = work.facts.runs.get(request.run)
        hits["run taken over"] += facts is not None and bool(facts.facts)

    return [
        _spy_on(Steward, "accept_handover", handover),
        _spy_on(SchedulerState, "ensure_claim", token),
        _spy_on(Steward, "_release_slot", release_slot),
        _spy_on(LeaseReclaimer, "requeue_node_jobs", node_lost),
        wrap_attribute(LeaseReclaimer, "reconcile_jobs", holding),
        wrap_attribute(LeaseReclaimer, "_reclaim_job", reclaim),
        _spy_on(LeaseReclaimer, "_release_shards", release),
        _spy_on(ResultRecorder, "handle_report", report),
        _spy_on(ResultRecorder, "_handle_failure", failed),
        wrap_attribute(Steward, "_drop_if_ended", elsewhere),
        _spy_on(Steward, "_start_run", begin),
    ]


def _patch_bulk(hits: Hits) -> list[Patch]:  # noqa: C901 -- each probe is a nested function
    def take(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: BulkGroup, count: int, lease: Any) -> Any:
            taken = real(self, count, lease)
            hits["leased in bulk"] += len(taken)
            return taken

        return call

    def give_up(real: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: BulkGroup, node: Any) -> Any:
            lost = real(self, node)
            hits["bulk lease taken back on death"] += lost
            return lost

        return call

    def give_back(self: BulkGroup, indices: list[int]) -> None:
        hits["bulk lease lost on the way"] += len(indices)

    def remove(self: BulkGroup, index: int) -> None:
        hits["task left its bulk"] += index in self.leased or index in self.pending

    def take_outcomes(self: BulkGroup, at_ms: int, **_: bool) -> None:
        hits["outcomes of a submission"] += bool(self.outcomes)

    def succeeded(self: ResultRecorder, sender: Any, success: Any) -> None:
        hits["succeeded in a bundle"] += len(success.keys)
        hits["succeeded in a bundle on another node"] += sender != self.scheduler.me

    def own_report(self: Executor, key: Any) -> None:
        hits["success of a bundle repeated"] += 1

    def leave(self: ModelRunner, key: Any, why: str) -> None:
        hits[f"job of a bundle: {why}"] += key in self.bundled

    def crash(self: SimNode, *_: Any, **__: Any) -> None:
        hits["job of a bundle: node died"] += self.up and bool(self.runner.bundled)

    def unbundle(self: Executor, bundle: Any, keys: Any = None) -> None:
        hits["left its bundle"] += len(keys or self._bundles[bundle].jobs)

    return [
        _spy_on(ResultRecorder, "handle_bundle_success", succeeded),
        _spy_on(Executor, "_split_report", own_report),
        _spy_on(ModelRunner, "_leave_bundle", leave),
        _spy_on(SimNode, "crash", crash),
        _spy_on(Executor, "_split_bundle", unbundle),
        wrap_attribute(BulkGroup, "lease_tasks", take),
        wrap_attribute(BulkGroup, "requeue_node_tasks", give_up),
        _spy_on(BulkGroup, "requeue_tasks", give_back),
        _spy_on(BulkGroup, "remove", remove),
        _spy_on(BulkGroup, "take_outcomes", take_outcomes),
    ]


def _patch_outages(hits: Hits) -> list[Patch]:
    def count_event(key: ServerKey, event: str) -> None:
        kind = "login" if key.login else key.side
        hits[f"key of a {kind} {event}"] += 1

    def close_key(self: Outages, key: ServerKey, *_: Any) -> None:
        count_event(key, "closed")

    def open_key(self: Outages, key: ServerKey) -> None:
        outage = self.closed.get(key)
        # Neither a false alarm counts, nor a key whose tasks have gone to another steward.
        if outage is not None and outage.breaker.failed_probes and not outage.queue.is_empty:
            count_event(key, "reopened")

    return [_spy_on(Outages, "_close_key", close_key), _spy_on(Outages, "_open_key", open_key)]


def _patch_others(hits: Hits) -> list[Patch]:
    def refute(self: LocalMember, accused: int, now: float) -> None:
        hits["suspicion refuted"] += 1

    def index_fact(self: FactIndex, submission: Any, parts: list[str], fact: Any) -> None:
        hits["fact before its task"] += not submission.parts
        if parts[0] == "p":
            run = submission.ensure_task(int(parts[2])).runs.get(parts[3])
            hits["two plans of one run"] += run is not None and bool(run.plans) and fact not in run.plans.values()

    def compact(self: Ledger, finished: Any = (), expired: Any = ()) -> None:
        hits["ledger folded"] += 1
        hits["submission archived"] += len(finished)

    def adopt(self: Ledger, base: Snapshot, rows: Any = None) -> None:
        ahead = any(head > base.heads.get(str(a), 0) for a, head in self.heads.items())
        hits["base taken"] += bool(self.heads)
        hits["base taken by one that was ahead elsewhere"] += ahead
        hits["submission archived there and alive here"] += bool(rows)

    def unarchive(self: Ledger, facts: Any) -> None:
        hits["submission brought back"] += bool(self.heads)

    def merge(self: Ledger, item: Envelope) -> None:
        late = item.segment.number <= self._compacted.get(item.segment.opener, 0)
        hits["late update of a folded segment"] += late

    def overtaken(self: Ledger, fact: StoredFact) -> None:
        hits["archived fact put anew"] += (fact.client, fact.clock) in self.unresolved

    return [
        _spy_on(LocalMember, "_refute_claim", refute),
        _spy_on(FactIndex, "_add_submission_fact", index_fact),
        _spy_on(Ledger, "compact", compact),
        _spy_on(Ledger, "merge_snapshot", adopt),
        _spy_on(Ledger, "restore_submission", unarchive),
        _spy_on(Ledger, "_merge_update", merge),
        _spy_on(Ledger, "_apply_overwrites", overtaken),
    ]

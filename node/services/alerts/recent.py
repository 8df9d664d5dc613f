"""Decides whether the failures of a tenant's one-off tasks are rare, by its most recent tasks in the whole mesh.

Tasks are ordered by their start, not by their end. Dead URLs that are spread through a batch use up their retries after
all other tasks have ended, and would then look like an outage.

Everything is read from the ledgers, so the result is the same after a restart or under another steward.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.core.counts import MIN_TASKS_FOR_SHARE
from node.core.forecast.past_runs import GOOD_STATES
from node.core.scheduling.task import LiveTask
from node.service import ServiceHost
from state import merge
from state.entries import BulkFailure, SubmissionFacts

RECENT_TASKS = 1000
MAX_TOLERATED_SHARE = 0.1
"""This share of the recent tasks may fail before the failures count as an outage."""
SUCCESSES_FOR_RECOVERY = 100
"""An outage is over when this many tasks have started and succeeded since the last failure."""


class Outcome(NamedTuple):
    """Tasks that started together and ended alike. `failed_ms`: when they failed; 0 if they succeeded."""

    started_ms: int
    tasks: int = 1
    failed_ms: int = 0


class RecentTasks(msgspec.Struct):
    """The tasks of one tenant on one node. `total`: all of them, in any state."""

    outcomes: list[Outcome]
    total: int = 0


class ReadRecentTasks(Call[dict[str, RecentTasks]], name="alert-recent-tasks"):
    """A node with failed tasks -> all nodes: report the recent tasks of these tenants."""

    tenants: list[str]


class RecentOutcomes:
    """The newest outcomes of each tenant. Call `begin_scan`, `keep_newest` for each slot, and `finish_scan`."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._heaps: dict[str, list[Outcome]] = {}
        self._scanned: dict[str, list[Outcome]] = {}
        self._answers: dict[NodeId, dict[str, RecentTasks]] = {}

    def begin_scan(self) -> None:
        self._heaps = {}

    def keep_newest(self, outcomes: Iterable[tuple[str, Outcome]]) -> list[tuple[str, Outcome]]:
        """Add outcomes, each with its tenant. Returns those that may be recent, which the next scan needs again."""
        kept = []
        for tenant, outcome in sorted(outcomes, reverse=True):
            heap = self._heaps.setdefault(tenant, [])
            if len(heap) < RECENT_TASKS:
                heapq.heappush(heap, outcome)
            elif outcome > heap[0]:
                heapq.heapreplace(heap, outcome)
            else:
                continue
            kept.append((tenant, outcome))
        return kept

    def find_oldest_start(self, tenant: str) -> int:
        """Return the time before which `keep_newest` would drop an outcome."""
        heap = self._heaps.get(tenant, [])
        return heap[0].started_ms if len(heap) >= RECENT_TASKS else 0

    def finish_scan(self) -> None:
        self._scanned = self._heaps

    @handles
    async def _report_recent_tasks(self, call: ReadRecentTasks) -> dict[str, RecentTasks]:
        recent = {tenant: RecentTasks(_select_recent(self._scanned.get(tenant, ()))) for tenant in call.tenants}
        for (tenant, _), count in (await self._host.counts.read_user_counts()).items():
            if tenant in recent:
                recent[tenant].total += count
        return recent

    async def find_tolerated_tenants(self, tenants: set[str]) -> set[str]:
        """Return the tenants whose failures are rare. A silent node's last answer counts."""
        call = ReadRecentTasks(sorted(tenants))
        core = self._host.core
        answers = await self._host.rpc.call_all(core.ownership.get_live_nodes() - {core.me}, call)
        answers[core.me] = await self._report_recent_tasks(call)  # without a timeout, which a busy node would miss
        self._answers = {node: answer or self._answers.get(node, {}) for node, answer in answers.items()}
        return {
            tenant
            for tenant in tenants
            if are_failures_rare([answer[tenant] for answer in self._answers.values() if tenant in answer])
        }


def are_failures_rare(parts: Sequence[RecentTasks]) -> bool:
    """Check whether so few recent tasks have failed that their own inputs are the likely cause. `parts`: by node."""
    # Tasks that have not ended count too, or the first dead URL of a large batch would be an outage.
    total = sum(part.total for part in parts)
    if total < MIN_TASKS_FOR_SHARE:
        return False

    recent = _select_recent(outcome for part in parts for outcome in part.outcomes)
    failed = sum(outcome.tasks for outcome in recent if outcome.failed_ms)
    if failed <= MAX_TOLERATED_SHARE * min(total, RECENT_TASKS):
        return True

    last_failure_ms = max(outcome.failed_ms for outcome in recent)
    return sum(outcome.tasks for outcome in recent if outcome.started_ms > last_failure_ms) >= SUCCESSES_FOR_RECOVERY


def _select_recent(outcomes: Iterable[Outcome]) -> list[Outcome]:
    """Return the outcomes of the `RECENT_TASKS` tasks that started last."""
    recent = []
    tasks = 0
    for outcome in sorted(outcomes, reverse=True):
        recent.append(outcome)
        tasks += outcome.tasks
        if tasks >= RECENT_TASKS:
            break
    return recent


def iter_successes(submission: SubmissionFacts) -> Iterator[Outcome]:
    for bulk in submission.outcomes:
        yield Outcome(bulk.load_ms or bulk.at_ms, len(bulk.bits))
    for task in submission.tasks.values():
        last = merge.find_run_fact(task, task.runs.newest)
        if last is not None and last.state in GOOD_STATES and not last.error:
            yield Outcome(last.started_ms)


def iter_bulk_failures(submission: SubmissionFacts, failures: Sequence[BulkFailure]) -> Iterator[Outcome]:
    """Yield the outcomes of tasks that have given up waiting for their server. They have no start.

    A few of a submission are the dead hosts of a list, and count from their submit. Many count from their failure.
    """
    are_few = sum(len(failure.bits) for failure in failures) <= MAX_TOLERATED_SHARE * submission.count
    for failure in failures:
        yield Outcome(submission.created_ms if are_few else failure.at_ms, len(failure.bits), failure.at_ms)


def build_failure(task: LiveTask) -> Outcome:
    """Return the outcome of a failed task. A user's retry keeps its start, or retried dead URLs would be in a row."""
    runs = task.past_runs.recent
    retries = {request.run for request in task.desired.requests if request.kind == "retry"}
    last = next(reversed(runs.values())).fact
    first_try = next((run.fact for name, run in reversed(runs.items()) if name not in retries), last)
    return Outcome(first_try.started_ms, failed_ms=last.finished_ms)

"""/v1/batches: the progress of batches, and a wait for their end. See `node.core.task_batches` for who is asked."""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Annotated, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node.grouping import group_pairs
from collect_node.schema.batches import BatchList, BatchStatus
from gossip.identity import NodeId
from node.api.request import NameParam, OwningTenant, TenantFilter
from node.api.response import Reply
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_not_found
from node.core.outage_view import iter_batch_outages
from node.core.task_batches import (
    MAX_REPORTED_CAUSES,
    TaskBatchHeader,
    TaskBatchKey,
    TaskBatchReport,
    choose_listed_batches,
    have_enough_nodes_answered,
    merge_outages,
    merge_reports,
)
from node.runtime.calls import NoAnswer
from node.runtime.compaction import refuse_unreadable_archive
from node.runtime.task_batch_index import TaskBatchIndex
from node.service import ServiceHost
from node.services.tasks.queries.waiting import MAX_TIMEOUT, REREAD_INTERVAL
from node.services.tasks.storage.replicas import CALL_TIMEOUT
from plugins.shared.concurrency import wait_for_event

T = TypeVar("T")

MAX_LISTED_BATCHES = 1000
BATCHES_PER_CALL = 50
"""The report of a batch that is in all slots takes 60 kB."""
TURN_SECONDS = 0.002
"""For how long the node counts before it yields to other work."""
MIN_RECOUNT_PAUSE = 0.02
"""Seconds between two counts for one wait."""
RECOUNT_PAUSE_FACTOR = 20
"""That pause as a multiple of the time that the last count has taken, so that a wait costs little CPU time."""
INCOMPLETE_PAUSE = 0.25
"""Seconds after which a wait asks again if no node has open tasks, but the counts are incomplete."""


class TaskBatchReading(msgspec.Struct, kw_only=True):
    """What the nodes have reported about a batch.

    Attributes:
        status: None if it surely has no task. While the counts are incomplete, even an unknown batch has a status.
        open_nodes: The nodes that have reported tasks that have not ended.
        has_enough_answers: See `have_enough_nodes_answered`.
        newest_ms: When its last submission was created.
        cancelled_ms: When the whole batch was last cancelled, or 0.
        awaited: The batches that its waiting tasks name in `after_batch`.

    """

    status: BatchStatus | None
    open_nodes: list[NodeId]
    has_enough_answers: bool
    newest_ms: int
    cancelled_ms: int
    awaited: list[str]


class ReadTaskBatch(Call[TaskBatchReading], name="batch"):
    """This service -> itself: count a batch in the whole mesh.

    `before_ms`: count only the submissions that were created up to this time, by the clock of the replica that stored
    them.
    """

    tenant: str
    name: str
    before_ms: int | None = None


class ListTaskBatchHeaders(Call[list[TaskBatchHeader]], name="batch-headers"):
    """Any node -> all nodes: list the first batches that have tasks in your slots. `tenant`: None for all tenants."""

    tenant: str | None
    limit: int


class ReportTaskBatches(Call[list[TaskBatchReport]], name="batch-reports"):
    """Any node -> all nodes: report on those of these batches that you know. `before_ms`: as in `ReadTaskBatch`."""

    keys: list[TaskBatchKey]
    before_ms: int | None


class WaitForTaskBatchEnd(Call[None], name="batch-wait"):
    """Any node -> a node with open tasks of a batch: answer when they have ended, or else after `seconds`."""

    key: TaskBatchKey
    seconds: float


class TaskBatchReads:
    tag = "batches"

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._lock = asyncio.Lock()
        self._changes: dict[TaskBatchKey, set[asyncio.Event]] = {}
        """The events of the waits for each batch."""

    @get("/v1/batches", role="viewer", scope="tenant")
    async def list_batches(
        self,
        tenant: TenantFilter,
        *,
        limit: Annotated[int, Meta(ge=1, le=MAX_LISTED_BATCHES), Param("The maximum number of batches.")] = 50,
    ) -> BatchList:
        """List batches with their progress: the unfinished ones first, and then the newest."""
        answers, complete = await self.ask_all_nodes(ListTaskBatchHeaders(tenant, limit))
        keys = choose_listed_batches((header for headers in answers.values() for header in headers), limit)

        items: list[BatchStatus] = []
        for start in range(0, len(keys), BATCHES_PER_CALL):
            # A node that was silent a moment ago would delay the list once more.
            readings = await self._read_batches(keys[start : start + BATCHES_PER_CALL], nodes=list(answers))
            items += [reading.status for reading in readings if reading.status is not None]
        items.sort(key=lambda status: status.created_at, reverse=True)
        items.sort(key=lambda status: status.state == "finished")
        return BatchList(items=items, complete=complete and all(status.complete for status in items))

    @get("/v1/batches/{name}", role="viewer", scope="tenant", problems=(404,))
    async def read_batch(self, name: NameParam, tenant: OwningTenant) -> BatchStatus:
        """Read the progress of a batch, with its failures, rejected rows and warnings by cause."""
        (reading,) = await self._read_batches([(tenant, name)])
        return _require_status(reading, name)

    @get(
        "/v1/batches/{name}/wait",
        role="viewer",
        scope="tenant",
        problems=(404,),
        answers={200: BatchStatus, 202: BatchStatus},
        long_poll=True,
    )
    async def wait_for_batch(
        self,
        request: web.Request,
        name: NameParam,
        tenant: OwningTenant,
        *,
        timeout: Annotated[int, Meta(ge=0, le=MAX_TIMEOUT), Param("The longest wait, in seconds.")] = 50,
    ) -> Reply[BatchStatus]:
        """Wait until all tasks of a batch have ended.

        200 if they have ended, whether they have succeeded or not. 202 after the timeout.
        """
        deadline = time.monotonic() + timeout
        while True:
            (reading,) = await self._read_batches([(tenant, name)])
            status = _require_status(reading, name)
            if status.state == "finished":
                return Reply(status, {}, 200)
            # A request loses its transport when the client disconnects.
            if time.monotonic() >= deadline or request.transport is None:
                return Reply(status, {}, 202)
            await self._wait_at_nodes((tenant, name), reading.open_nodes, deadline)

    @handles
    async def _read_batch(self, call: ReadTaskBatch) -> TaskBatchReading:
        (reading,) = await self._read_batches([(call.tenant, call.name)], before_ms=call.before_ms)
        return reading

    async def _read_batches(
        self, keys: list[TaskBatchKey], *, before_ms: int | None = None, nodes: Sequence[NodeId] | None = None
    ) -> list[TaskBatchReading]:
        answers, has_enough_answers = await self.ask_all_nodes(ReportTaskBatches(keys, before_ms), nodes)
        reports: dict[TaskBatchKey, dict[NodeId, TaskBatchReport]] = {key: {} for key in keys}
        for node, answer in answers.items():
            for report in answer:
                reports[report.tenant, report.name][node] = report

        readings = []
        for key, by_node in reports.items():
            reading = _build_reading(key, by_node, has_enough_answers=has_enough_answers)
            if reading.status is not None and reading.status.state != "finished":
                reading.status.hosts = self._list_hosts(by_node)
            readings.append(reading)
        return readings

    def _list_hosts(self, by_node: dict[NodeId, TaskBatchReport]) -> list[str]:
        """Name the nodes that run jobs of a batch, or have recently done so."""
        members = self._core.ownership.members
        nodes = (node for node, report in by_node.items() if report.has_jobs or report.had_jobs)
        return sorted(members[node].meta.name for node in nodes if node in members)

    async def ask_all_nodes(
        self, call: Call[list[T]], nodes: Sequence[NodeId] | None = None
    ) -> tuple[dict[NodeId, list[T]], bool]:
        """Return the answers of `nodes`, by default all live ones, and whether they are enough for complete counts."""

        async def ask_node(node: NodeId) -> list[T] | None:
            try:
                return await self._host.rpc.call_node(node, call, timeout=CALL_TIMEOUT)
            except (NoAnswer, Refused):
                return None

        if nodes is None:
            nodes = sorted({self._core.me, *self._core.ownership.get_live_nodes()})
        results = await asyncio.gather(*map(ask_node, nodes))
        answers = {node: answer for node, answer in zip(nodes, results, strict=True) if answer is not None}
        enrolled = (entry.id for entry in self._host.roster.list_entries() if not entry.revoked)
        is_enough = have_enough_nodes_answered(self._core, answers, enrolled)
        return answers, self._host.health.is_authoritative and is_enough

    async def _wait_at_nodes(self, key: TaskBatchKey, nodes: list[NodeId], deadline: float) -> None:
        """Return when the batch should be read again. `nodes`: the nodes on which it is open."""
        seconds = min(REREAD_INTERVAL, deadline - time.monotonic())
        call = WaitForTaskBatchEnd(key, seconds)
        waits = (self._host.rpc.call_node(node, call, timeout=seconds + 1) for node in nodes)
        results = await asyncio.gather(*waits, return_exceptions=True)
        if not results or any(results):
            await asyncio.sleep(min(INCOMPLETE_PAUSE, deadline - time.monotonic()))

    # ---- on every node

    @functools.cached_property
    def _index(self) -> TaskBatchIndex:
        """Until somebody asks about a batch, the node spends nothing on the index."""
        index = TaskBatchIndex(self._core, self._host.driver.compactor)
        index.on_change = self._wake_waits
        return index

    @contextlib.asynccontextmanager
    async def _open_index(self) -> AsyncIterator[TaskBatchIndex]:
        """Provide the index, with all changes up to now. Raises Refused if the archive cannot be read."""
        async with self._lock:
            with refuse_unreadable_archive():
                await _run_in_turns(self._index.refresh())
                yield self._index

    @handles
    async def _list_headers(self, call: ListTaskBatchHeaders) -> list[TaskBatchHeader]:
        async with self._open_index() as index:
            return index.list_headers(call.tenant, call.limit)

    @handles
    async def _report_batches(self, call: ReportTaskBatches) -> list[TaskBatchReport]:
        reports: list[TaskBatchReport] = []
        async with self._open_index() as index:
            await _run_in_turns(index.report_batches(call.keys, call.before_ms, reports))

        outages = group_pairs(iter_batch_outages(self._core.steward.outages))
        for report in reports:
            report.outages = merge_outages(outages.get((report.tenant, report.name), ()), MAX_REPORTED_CAUSES)
        return reports

    @handles
    async def _answer_at_end(self, call: WaitForTaskBatchEnd) -> None:
        deadline = time.monotonic() + call.seconds
        changed = asyncio.Event()
        events = self._changes.setdefault(call.key, set())
        events.add(changed)
        try:
            while True:
                changed.clear()
                async with self._lock:
                    seconds = await _run_in_turns(self._index.refresh())
                if self._index.has_ended(call.key) or time.monotonic() >= deadline:
                    return
                pause = max(MIN_RECOUNT_PAUSE, RECOUNT_PAUSE_FACTOR * seconds)
                await asyncio.sleep(min(pause, deadline - time.monotonic()))
                await wait_for_event(changed, deadline - time.monotonic())
        finally:
            events.remove(changed)
            if not events:
                del self._changes[call.key]

    def _wake_waits(self, key: TaskBatchKey) -> None:
        for event in self._changes.get(key, ()):
            event.set()


def _build_reading(
    key: TaskBatchKey, by_node: dict[NodeId, TaskBatchReport], *, has_enough_answers: bool
) -> TaskBatchReading:
    reports = list(by_node.values())
    return TaskBatchReading(
        status=merge_reports(key, reports, has_enough_answers=has_enough_answers, now_ms=read_wall_ms()),
        open_nodes=[node for node, report in by_node.items() if not report.has_ended],
        has_enough_answers=has_enough_answers,
        newest_ms=max((report.newest_ms for report in reports), default=0),
        cancelled_ms=max((report.tally.cancelled_ms for report in reports), default=0),
        awaited=sorted({name for report in reports for name in report.tally.awaited}),
    )


async def _run_in_turns(steps: Iterator[None]) -> float:
    """Run all steps, and let other work run between them. Returns the seconds that the steps have taken."""
    seconds = 0.0
    turn_began = time.monotonic()
    for _ in steps:
        if (turn := time.monotonic() - turn_began) >= TURN_SECONDS:
            seconds += turn
            await asyncio.sleep(0)
            turn_began = time.monotonic()
    return seconds + time.monotonic() - turn_began


def _require_status(reading: TaskBatchReading, name: str) -> BatchStatus:
    if reading.status is None:
        raise build_unknown_batch_error(name)
    return reading.status


def build_unknown_batch_error(name: str) -> Refused:
    return build_not_found(
        f"there is no batch {name!r}, or it has no tasks left; `collect task batch` lists the batches"
    )

"""Removes the staging tables and hidden files of tasks that were deleted or have expired.

After a deletion, the node that has written the command does that; for a run that was still open, its steward. After
an expiry, the last replica that forgets the task does it, since the task can be retried until then.

The work waits in memory, so a restart loses it. Deleted tasks are therefore cleaned up again when they expire,
unless the rest of their submission has succeeded: such a row of the archive is not opened.
"""

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from pyroaring import BitMap

from collect_node.schema.tasks import TERMINAL
from gossip.identity import NodeId
from node.base.calls import AlertTenant, Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core.protocol.wire import WireJob, pack_job, unpack_job
from node.core.task_view import TaskReader
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.tasks.cleanup.log_expiry import ReadTaskOwner
from node.services.tasks.cleanup.staged_runs import StagedRun, list_staged_runs, may_have_staged
from node.services.tasks.storage.replicas import Replicas
from node.services.tasks.storage.store import TaskStore
from sharding.ids import TaskId
from state.commands import Delete
from state.envelope import Writer
from state.facts import CommandFact, RunFact
from state.ledger import FactChange
from state.storage.archive import ArchiveRow

log = get_logger(__name__)

ROUND_INTERVAL = 1.0
"""Seconds between two rounds. The jobs of a deleted task stop meanwhile."""
RUNS_PER_ROUND = 100
"""Runs that are discarded on one server before the next server has its turn."""
JOB_TIMEOUT = 30.0
MAX_RETRY_DELAY = 300.0
GIVE_UP_AFTER = 86_400.0
ALERT = "the staging tables or hidden files of deleted or expired tasks cannot be removed"


class DiscardStagedRun(Call[None], name="discard-run"):
    """A replica -> a node that reaches the sink: run this `DiscardRunJob` in a worker."""

    job: WireJob


class _Cleanup(NamedTuple):
    run: StagedRun
    queued_at: float
    is_deleted: bool
    has_expired: bool


@dataclass
class _ServerQueue:
    """The work of one tenant on one server. While the server is down, it gets a single attempt after each delay."""

    cleanups: deque[_Cleanup] = field(default_factory=deque)
    retry_delay: float = 0.0
    retry_at: float = 0.0


class StagingCleanup:
    def __init__(self, host: ServiceHost, replicas: Replicas, store: TaskStore) -> None:
        self._host = host
        self._core = host.core
        self._replicas = replicas
        self._store = store
        self._changed: dict[tuple[int, str], BitMap] = {}
        """(slot, submission) -> the tasks that this node has deleted, or whose run it has cancelled."""
        self._queues: dict[tuple[str, str], _ServerQueue] = {}
        """By tenant and server."""
        host.core.listeners.append(self._note_changes)
        host.driver.compactor.on_expire.append(self._queue_expired_tasks)

    async def run(self) -> None:
        while True:
            changed = self._changed
            self._changed = {}
            await asyncio.sleep(ROUND_INTERVAL)
            for (slot, submission), indices in changed.items():
                for reader in self._open_staged_tasks(slot, submission, indices):
                    if reader.desired.deleted:
                        self._queue_task(reader, has_expired=False)
                await asyncio.sleep(0)

            for (tenant, server), queue in list(self._queues.items()):
                if read_boottime() >= queue.retry_at:
                    await self._work_off_queue(tenant, queue)
                if not queue.cleanups:
                    del self._queues[tenant, server]
                    await self._resolve_alert(tenant)

    # ---- finding the work

    def _note_changes(self, slot: int, changes: list[FactChange], author: Writer) -> None:
        if author != self._core.writer:
            return
        for key, fact in changes:
            if isinstance(fact, CommandFact) and fact.kind == Delete.kind:
                submission = key.split("|")[1]
                indices = BitMap.deserialize(fact.bits) if fact.bits else BitMap(fact.indices)
            elif isinstance(fact, RunFact) and fact.state == "cancelled":
                _, submission, index, _ = key.split("|", 3)
                indices = BitMap([int(index)])
            else:
                continue
            self._changed.setdefault((slot, submission), BitMap()).update(indices)

    def _queue_expired_tasks(self, slot: int, row: ArchiveRow) -> None:
        # Deleted tasks have no state in the header.
        have_all_succeeded = row.states.keys() & TERMINAL == {"succeeded"}
        if not have_all_succeeded:
            for reader in self._open_staged_tasks(slot, row.submission):
                self._queue_task(reader, has_expired=True)

    def _open_staged_tasks(self, slot: int, submission: str, among: BitMap | None = None) -> Iterator[TaskReader]:
        """Open the tasks of a submission that may have staged rows."""
        try:
            archived = self._host.driver.compactor.read_archived(slot, submission)
        except (Refused, OSError) as error:
            log.warning("tasks were not checked for staging tables", submission=submission, error=str(error))
            return
        ledger = archived or self._core.replicator.ensure_ledger(slot)
        entry = ledger.submissions.get(submission)
        if entry is None:
            return
        for index in BitMap(entry.tasks) & entry.present & (among or entry.present):
            if may_have_staged(entry.tasks[index]):
                yield TaskReader(self._core, TaskId(slot, submission, index), read_wall_ms(), ledger)

    def _queue_task(self, reader: TaskReader, *, has_expired: bool) -> None:
        for run in list_staged_runs(reader, self._host.registry):
            queue = self._queues.setdefault((run.job.tenant, run.server), _ServerQueue())
            queue.cleanups.append(_Cleanup(run, read_boottime(), reader.desired.deleted, has_expired))

    # ---- doing it

    async def _work_off_queue(self, tenant: str, queue: _ServerQueue) -> None:
        for _ in range(min(len(queue.cleanups), RUNS_PER_ROUND)):
            await asyncio.sleep(0)
            try:
                if await self._is_task_gone(queue.cleanups[0]):
                    await self._discard_run(queue.cleanups[0].run)
            except (NoAnswer, Refused, OSError) as error:
                await self._postpone_queue(tenant, queue, str(error))
                return
            queue.cleanups.popleft()

    async def _is_task_gone(self, cleanup: _Cleanup) -> bool:
        """Check that nobody can retry the task, and that its sink is still ours to change. Raises NoAnswer, Refused."""
        task = cleanup.run.task
        # The job would get the folder and the connections of the next tenant of that name.
        if cleanup.run.created_ms < self._host.settings.get_tenant_epoch(cleanup.run.job.tenant):
            return False
        self._replicas.require_node_caught_up()

        # It may have been restored, or submitted again. Its next publish then cleans up.
        if not cleanup.has_expired:
            try:
                return self._store.open_possibly_deleted_task(str(task)).desired.deleted
            except Refused as refused:
                return refused.problem.status == 404

        return not any([await self._has_task(node, task) for node in self._replicas.routes.list_replicas(task.slot)])

    async def _has_task(self, node: NodeId, task: TaskId) -> bool:
        try:
            await self._host.rpc.call_node(node, ReadTaskOwner(str(task)), timeout=JOB_TIMEOUT)
        except Refused as refused:
            if refused.problem.status != 404:
                raise
            return False
        return True

    async def _discard_run(self, run: StagedRun) -> None:
        nodes = self._core.steward.eligibility.list_matching_nodes(run.needs)
        if not nodes:
            raise NoAnswer("no node has the connection, the secrets and the folder of the sink")
        # The next attempt may choose another node, in case only this one cannot connect.
        await self._host.rpc.call_node(
            random.choice(nodes), DiscardStagedRun(pack_job(run.job)), timeout=3 * JOB_TIMEOUT
        )

    @handles
    async def _discard_here(self, call: DiscardStagedRun) -> None:
        report = await self._host.run_in_worker(unpack_job(call.job), JOB_TIMEOUT)
        if report.state != "done":
            raise build_refusal(503, "no-node", report.error or "the attempt was interrupted")

    async def _postpone_queue(self, tenant: str, queue: _ServerQueue, error: str) -> None:
        """Try again later, and tell the tenant. The cleanup that has failed goes last, so it blocks no other."""
        now = read_boottime()
        failed = queue.cleanups[0]
        queue.cleanups.rotate(-1)
        queue.retry_delay = min(2 * queue.retry_delay or ROUND_INTERVAL, MAX_RETRY_DELAY)
        queue.retry_at = now + queue.retry_delay

        count = len(queue.cleanups)
        queue.cleanups = deque(cleanup for cleanup in queue.cleanups if now - cleanup.queued_at < GIVE_UP_AFTER)
        if given_up := count - len(queue.cleanups):
            log.warning(ALERT, tenant=tenant, server=failed.run.server, runs=given_up, error=error)

        # The deletion has most likely removed the rows long ago, and the sink may no longer exist.
        is_repetition = failed.is_deleted and failed.has_expired
        if not is_repetition:
            remedy = "make the sink available within a day, or remove them yourself"
            await self._send_alert(AlertTenant(tenant, str(failed.run.task), f"{ALERT}; {remedy}. The error: {error}"))

    async def _resolve_alert(self, tenant: str) -> None:
        if not any(queue.retry_delay for (owner, _), queue in self._queues.items() if owner == tenant):
            await self._send_alert(AlertTenant(tenant, "", ALERT, resolved=True))

    async def _send_alert(self, alert: AlertTenant) -> None:
        with contextlib.suppress(NoAnswer, Refused):
            await self._host.rpc.call_local(alert)

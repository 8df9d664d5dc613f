"""Writes the gaps of a shard into the ledger of its task, before the commit that passes their evidence."""

import asyncio

from collect_node._plugin.notices import Notices
from node.base.calls import Call, handles
from node.base.problems import Refused, build_refusal
from node.core.protocol.jobs import JobKey
from node.execution.host.plugin_calls import StoreGaps
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.tasks.storage.store import TaskStore, require_disks
from state.facts import FactKind, make_fact_key

STEWARD_TIMEOUT = 10.0
"""Seconds to wait for the steward to answer."""
RETRY_DELAYS = (0.1, 0.5, 1.0, 2.0, 4.0, 8.0)
"""Seconds before each further try. Together they outlast the takeover from a dead steward."""


class WriteGaps(Call[None], name="gaps.write"):
    """The node of a shard -> its steward. Answered when the gaps are as durable as a submit."""

    job: JobKey
    gaps: Notices


class GapWrites:
    """Stores gaps through the steward, which keeps them with the progress of their shard."""

    def __init__(self, host: ServiceHost, store: TaskStore) -> None:
        self._host = host
        self._store = store

    @handles
    async def _store_gaps(self, call: StoreGaps) -> None:
        write = WriteGaps(call.job, call.gaps)
        for delay in (0.0, *RETRY_DELAYS):
            await asyncio.sleep(delay)
            try:
                return await self._send_to_steward(write)
            except (NoAnswer, Refused) as error:
                # The task is gone, or its steward has a version that knows no gaps.
                if isinstance(error, Refused) and error.problem.status in (404, 501):
                    return None
                reason = str(error)
        raise build_refusal(503, "unavailable", reason)

    async def _send_to_steward(self, call: WriteGaps) -> None:
        steward = self._host.core.find_task_steward(call.job.task)
        if steward is None:
            raise NoAnswer("the task has no steward")
        await self._host.rpc.call_node(steward, call, timeout=STEWARD_TIMEOUT)

    @handles
    async def _write_gaps(self, call: WriteGaps) -> None:
        job = call.job
        core = self._host.core
        reader = self._store.open_task(job.task)
        if reader.live_task.has_run_ended(job.run):
            return
        if not core.steward.record_gaps(reader.id, job, call.gaps):
            raise build_refusal(503, "unavailable", "this node does not schedule the shard")

        # The flush does not wait for the disks, so its fact is written once more by a call that does.
        self._host.driver.flush()
        slot, submission, index = reader.id
        key = make_fact_key(FactKind.PROGRESS, submission, index, job.run, core.writer)
        progress = self._store.open_task(job.task).facts.runs[job.run].live[core.writer]
        require_disks(await self._host.driver.write_facts(slot, [(submission, key, progress)]), None)

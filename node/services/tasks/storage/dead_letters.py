"""Writes the dead letters of a shard into the ledger of its task, before the shard commits."""

import uuid

from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_refusal
from node.core.protocol.jobs import JobKey
from node.core.scheduling.dead_letters import build_letter_facts, chunk_letters
from node.core.task_view import TaskReader
from node.execution.host.plugin_calls import StoreDeadLetters
from node.runtime.calls import NoAnswer, SlotRouter
from node.service import ServiceHost
from node.services.tasks.storage.store import TaskStore, require_disks
from sharding.ids import parse_task_id
from sharding.ownership import NO_TOKEN, Token
from state.facts import FactKind, LetterFact, LetterList, make_fact_key

REPLICA_TIMEOUT = 10.0
"""Seconds to wait for one replica to answer."""


class WriteDeadLetters(Call[None], name="letters.write"):
    """The node of a shard -> a replica. Answered when the dead letters are as durable as a submit."""

    job: JobKey
    node: str
    token: Token
    letters: list[LetterFact]
    is_late: bool = False


class LetterWrites:
    """Any replica may write dead letters, so a shard does not wait for the successor of a dead steward."""

    def __init__(self, host: ServiceHost, store: TaskStore) -> None:
        self._host = host
        self._store = store
        self._routes = SlotRouter(host.core)

    @handles
    async def _store_letters(self, call: StoreDeadLetters) -> None:
        for letters in chunk_letters(build_letter_facts(call.origin, call.letters, call.attempt, read_wall_ms())):
            write = WriteDeadLetters(call.job, self._host.core.me, call.token, letters, call.is_late)
            await self._send_to_replica(write)

    async def _send_to_replica(self, call: WriteDeadLetters) -> None:
        """Try one replica after the other. Raises Refused."""
        task = parse_task_id(call.job.task)
        reason = "no replica of the task is alive"
        assert task is not None
        for node in self._routes.list_replicas(task.slot):
            try:
                return await self._host.rpc.call_node(node, call, timeout=REPLICA_TIMEOUT)
            except (NoAnswer, Refused) as error:
                if isinstance(error, Refused) and error.problem.status == 409:
                    raise  # the next replica may be out of date, and accept the dead letters
                reason = str(error)
        raise build_refusal(503, "unavailable", reason)

    @handles
    async def _write_letters(self, call: WriteDeadLetters) -> None:
        job = call.job
        reader = self._store.open_task(job.task)
        run = job.run
        if call.is_late:  # their run may have ended long ago
            if run not in reader.facts.runs:
                run = max(reader.facts.runs, default=run)
        elif reader.live_task.has_run_ended(run):
            raise build_refusal(409, "ended", f"the run {run} has ended")
        elif is_lease_lost(reader, job, node=call.node, token=call.token):
            raise build_refusal(409, "ended", f"the lease of shard {job.shard} has ended")
        await self._write_fact(reader, run, call.letters)

    async def _write_fact(self, reader: TaskReader, run: str, letters: list[LetterFact]) -> None:
        (slot, submission, index) = reader.id
        driver = self._host.driver
        key = make_fact_key(FactKind.DEAD_LETTERS, submission, index, run, driver.core.writer, uuid.uuid4().hex)
        driver.compactor.restore_submission(slot, submission)
        require_disks(await driver.write_facts(slot, [(submission, key, LetterList(letters))]), None)


def is_lease_lost(reader: TaskReader, job: JobKey, *, node: str, token: Token) -> bool:
    """Check whether the shard has ended, or its steward has leased it to a node other than `node`.

    The token alone is not enough. A steward uses one token for all leases of a slot, and a job continues under the next
    steward. But a larger token comes from a later steward, which may have leased the shard again.
    """
    facts = reader.facts.runs.get(job.run)
    run = reader.live_run
    if facts is not None and job.shard in facts.ended and token <= facts.ended[job.shard].token:
        return True
    shard = run.find_shard(job) if run is not None and run.name == job.run else None
    replaced = token > (reader.core.scheduler.owned_slots.get(reader.id.slot) or NO_TOKEN)
    return shard is not None and shard.node not in (None, node) and not replaced

"""Writes the dead letters of a shard into the ledger of its task, before the shard commits."""

import uuid

from node.calls import Call, handles
from node.clock import wall_ms
from node.core.protocol.jobs import JobKey
from node.core.scheduling.dead_letters import in_facts, letters_from
from node.core.task_view import TaskReader
from node.execution.plugin_calls import StoreDeadLetters
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer, Routes
from node.service import Host
from node.services.tasks.store import TaskStore, require_disks
from sharding.ids import parse
from sharding.ownership import NO_TOKEN, Token
from state.facts import Letter, Letters, key_of

PATIENCE = 10.0
"""Seconds to wait for one replica to answer."""


class WriteDeadLetters(Call[None], name="letters.write"):
    """The node of a shard -> a replica. Answered when the dead letters are as durable as a submit."""

    job: JobKey
    node: str
    token: Token
    letters: list[Letter]


class LetterWrites:
    """Any replica may write dead letters, so a shard does not wait for the successor of a dead steward."""

    def __init__(self, host: Host, store: TaskStore) -> None:
        self._host, self._store, self._routes = host, store, Routes(host.core)

    @handles
    async def _store_letters(self, call: StoreDeadLetters) -> None:
        for letters in in_facts(letters_from(call.origin, call.letters, call.attempt, wall_ms())):
            await self._send(WriteDeadLetters(call.job, self._host.core.me, call.token, letters))

    async def _send(self, call: WriteDeadLetters) -> None:
        """Try one replica after the other. Raises Refused."""
        task, reason = parse(call.job.task), "no replica of the task is alive"
        assert task is not None
        for node in self._routes.replicas(task.slot):
            try:
                return await self._host.rpc.call(node, call, timeout=PATIENCE)
            except (NoAnswer, Refused) as error:
                if isinstance(error, Refused) and error.problem.status == 409:
                    raise  # the next replica may be out of date, and accept the dead letters
                reason = str(error)
        raise refuse(503, "unavailable", reason)

    @handles
    async def _write_letters(self, call: WriteDeadLetters) -> None:
        job = call.job
        reader, run = self._store.open_task(job.task), job.run
        if reader.work.finished(run):
            raise refuse(409, "ended", f"the run {run} has ended")
        if lease_is_lost(reader, job, node=call.node, token=call.token):
            raise refuse(409, "ended", f"the lease of shard {job.shard} has ended")
        await self._record(reader, run, call.letters)

    async def _record(self, reader: TaskReader, run: str, letters: list[Letter]) -> None:
        (slot, batch, place), driver = reader.id, self._host.driver
        key = key_of("l", batch, place, run, driver.core.writer, uuid.uuid4().hex)
        driver.compactor.unarchive(slot, batch)
        require_disks(await driver.write(slot, [(batch, key, Letters(letters))]), None)


def lease_is_lost(reader: TaskReader, job: JobKey, *, node: str, token: Token) -> bool:
    """Whether the shard has ended, or its steward has leased it to a node other than `node`.

    The token alone is not enough. A steward uses one token for all leases of a slot, and a job continues under the next
    steward. But a larger token comes from a later steward, which may have leased the shard again.
    """
    facts, run = reader.facts.runs.get(job.run), reader.live_run
    if facts is not None and job.shard in facts.ended and token <= facts.ended[job.shard].token:
        return True
    shard = run.shard_of(job) if run is not None and run.name == job.run else None
    replaced = token > (reader.core.table.mine.get(reader.id.slot) or NO_TOKEN)
    return shard is not None and shard.node not in (None, node) and not replaced

"""Lets a new task continue from the state that `collect copy` has left in its sink; see `jobs.restoring`."""

from node.base.calls import Call, handles
from node.execution.host.plugin_calls import TakeOverCopy
from node.services.tasks.storage.replicas import Replicas
from node.services.tasks.storage.store import TaskStore, name_run
from sharding.ids import parse_task_id
from state.commands import AbandonRun, Command, ReplaceSpec, StartRun
from state.merge import TAKEOVER


class WriteTakeover(Call[None], name="takeover.write"):
    """The node of a job -> a replica. Answered when the state is as durable as a submit."""

    request: TakeOverCopy


class CopyTakeovers:
    """Stores the restored state, and starts a run in the place of the one that has found it."""

    def __init__(self, replicas: Replicas, store: TaskStore) -> None:
        self._replicas = replicas
        self._store = store

    @handles
    async def _forward_takeover(self, call: TakeOverCopy) -> None:
        if task := parse_task_id(call.job.task):
            await self._replicas.write(task.slot, WriteTakeover(call))

    @handles
    async def _write_takeover(self, call: WriteTakeover) -> None:
        job = call.request.job
        state = call.request.state
        reader = self._store.open_task(job.task)
        if reader.facts.summaries or reader.effective.generation or reader.live_task.has_run_ended(job.run):
            return

        newest = name_run(TAKEOVER, reader, "", published=call.request.runs)
        run = f"{newest.rpartition('-')[0]}-{job.run.rpartition('-')[2]}"  # a client that waits knows the last part
        commands: list[Command] = [AbandonRun(job.run), StartRun(run)]
        adopted_ms = call.request.adopted_ms
        if (generation := state.collected[0].generation) or adopted_ms:
            commands.append(
                ReplaceSpec(reader.effective.raw, added_generations=generation, edited=True, adopted_ms=adopted_ms)
            )
        facts = self._store.build_facts(reader.id, commands, job.run, state, after=call.request.revision)
        await self._store.write_facts(reader.id.slot, facts)

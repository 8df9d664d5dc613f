"""Lets a sink store the first run of a small task in one step, without opening it, checking it or publishing it.

The batches wait in memory until the source has ended. If they are few, the sink gets them in `commit_first_run`.
If there are too many, if a commit is due, or if the sink declines, it is checked and opened after all, and gets the
batches as usual. So the source is read only once.

Until then the shard assumes that the sink holds nothing of it. If that turns out to be wrong, because an earlier
attempt has committed, the attempt starts over as after any `PositionMoved`.

A run that needs a plan takes three jobs. If the source says that it is small, the job that plans tries to do all three.
If the sink declines, that job drops the records, and the run continues as usual.
"""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, FirstRun, Position, PositionMoved, Source
from node.core.protocol.jobs import FixedPlan
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sink_check import build_identity, encode_identity
from node.execution.pipeline.sinks import ShardSinks
from node.execution.stages.assembly import build_pipeline
from plugins.capabilities import CommitsFirstRun, require_capability
from plugins.records.json_batches import to_json_batch

MAX_RECORDS = 1000
MAX_BYTES = 1 << 20
MAX_BATCHES = 20
"""The limits of a small run. A larger one gains little from a shared commit, and delays the others in it."""
MAX_PLANNED_BYTES = 64 << 10
"""The largest source that is read while it is planned. It is read in vain if the sink declines."""


def may_commit_first_run(plugins: JobPlugins) -> bool:
    """Check whether the job begins the first full run of a task, and its only sink can store such a run in one step."""
    job = plugins.facts.job
    spec = plugins.facts.spec
    past = plugins.facts.job.past
    if len(spec.sink) != 1 or past is None or past.last_run or past.later_runs or past.accept_sink:
        return False
    if job.mode != "full" or job.attempt > 1 or job.generation or job.origin or job.resume is not None or job.letters:
        return False
    if job.sink_nodes:
        return False
    sink = plugins.facts.registry.get_sink(str(spec.sink[0]["plugin"]))
    source = plugins.facts.registry.get_source(plugins.facts.source)
    rereadable = source.replayable and not source.acknowledges
    return rereadable and issubclass(sink, CommitsFirstRun) and spec.sink[0].get("mode") in sink.first_run_modes


def is_small_first_run(plugins: JobPlugins, source: Source) -> bool:
    """Check whether the job that has planned with this source should try `publish_small_run`."""
    limits = plugins.facts.spec.limits
    size = source.planned_bytes
    limited = limits.rate or limits.rate_key or limits.shards or plugins.facts.stream_name
    return size is not None and size <= MAX_PLANNED_BYTES and not limited and may_commit_first_run(plugins)


async def publish_small_run(plugins: JobPlugins, plan: FixedPlan, control: JobControl) -> dict[str, Any]:
    """Run the only shard of a plan, and offer both to the sink. Returns the fields of the report; none if declined."""
    if len(plan.shards) != 1:
        return {}
    key = replace(plugins.facts.job.key, kind="shard", shard=plan.shards[0].key)
    shard = plugins.derive_plugins(
        replace(plugins.facts.job, key=key, plan=plan.shards[0], schema=plan.schema, dead_budget=0)
    )
    sinks = DeferredSinks(shard, msgspec.to_builtins(plan))
    pipeline = build_pipeline(shard, control, lambda _: None, sinks)
    try:
        with contextlib.suppress(Exception):  # the shard meets the same error, and reports it
            await pipeline.run()
    finally:
        await pipeline.close()
    return {**pipeline.progress.build_final_fields(), "published": True} if pipeline.done and sinks.published else {}


class _Declined(Exception):
    """The sink has not taken a run from the job that plans it."""


class DeferredSinks(ShardSinks):
    """The only sink of a shard, which is opened as late as possible.

    `plan`: that of the run, if this job is making it. The sink is then never opened, and `_Declined` is raised instead.
    """

    def __init__(self, plugins: JobPlugins, plan: Position = None) -> None:
        super().__init__(plugins)
        self._plan = plan
        self._held: list[tuple[Batch, DeadLetters]] | None = None
        """The batches that the sink has not seen. None: it is open."""
        self._attempted = False
        self._refused = 0
        """Records of held batches that the sink has refused, and that the shard still counts as written."""

    async def open(self) -> None:
        if self._attempted:
            await super().open()
        else:
            self.opened_at = Checkpoint(committed_records=0)
            self._attempted = True
            self._held = []
            await self._create_sink(0)

    async def write(self, batch: Batch, letters: DeadLetters) -> int:
        if self._held is None:
            return await super().write(batch, letters)
        self._held.append((batch, letters))
        records = sum(len(held.records) for held, _ in self._held)
        size = sum(held.bytes for held, _ in self._held)
        if records > MAX_RECORDS or size > MAX_BYTES or len(self._held) > MAX_BATCHES:
            await self._open_late()
        refused = self._refused
        self._refused = 0
        return len(batch.records) - refused

    async def commit(self, to: Checkpoint | None, on_refused: Callable[[int], Awaitable[None]]) -> None:
        await self._open_late()
        if refused := self._refused:
            self._refused = 0
            await on_refused(refused)
        await super().commit(to, on_refused)

    async def finish_run(self, to: Checkpoint, records: int | None) -> None:
        if self._held is not None and records is not None and await self._offer_run(self._held, to.position):
            self._sinks[0].position = to.position
            self._held = None
            self.published = True
        else:
            await self._open_late()
            await super().finish_run(to, None if self._refused else records)

    async def _offer_run(self, held: list[tuple[Batch, DeadLetters]], position: Position) -> bool:
        plugins = self._plugins
        sink = self._sinks[0]
        batches = [sink.cipher.encrypt_batch(batch) for batch, _ in held]
        assert plugins.facts.job.past is not None
        if not sink.plugin.typed:
            changed: list[str] = []
            batches = [to_json_batch(batch, lambda field, *_: changed.append(field)) for batch in batches]
            if changed:  # they are counted when the sink is written as usual
                return False
        self.step = sink.step
        identity = encode_identity(build_identity(plugins, 0, plugins.facts.job.past))
        run = FirstRun(
            context=plugins.facts.build_sink_context(0),
            identity=identity,
            batches=batches,
            position=sink.cipher.encrypt(position),
            plan=sink.cipher.encrypt(self._plan),
        )
        return await require_capability(sink.plugin, CommitsFirstRun).commit_first_run(run)

    async def _open_late(self) -> None:
        """Check and open the sink, and give it the batches so far. Raises PositionMoved if it has some already."""
        held = self._held
        self._held = None
        if held is None:
            return
        if self._plan is not None:
            raise _Declined
        await self._open_sink(0)
        if self.opened_at.position is not None:
            raise PositionMoved(self.opened_at.position)
        for batch, letters in held:
            self._refused += len(batch.records) - await super().write(batch, letters)

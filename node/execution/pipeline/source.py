"""Reads the source of one shard, and checks that its batches follow each other."""

from collections.abc import AsyncIterator, Awaitable, Callable

from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, Permanent, Position, Source
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.sinks import ShardSinks, is_same_position
from node.execution.pipeline.transforms import check_batch_type
from node.spec.masks import conceal_position

CreateSource = Callable[[], Awaitable[Source]]


class ShardSource:
    """The source of one shard. Each pass over it has a new `plugin`. `step`: its name, for error messages."""

    def __init__(self, plugins: JobPlugins, create: CreateSource) -> None:
        self._plugins = plugins
        self._create = create
        self.step = f"source {plugins.facts.source}"
        self.plugin: Source | None = None
        self.position: Position = None
        """Where the last batch ended, or else where the pass began."""
        self._at_first_batch = True

    @property
    def repeats_batches(self) -> bool:
        """Whether reading the committed batches again gives the same counts. A target would read them all."""
        facts = self._plugins.facts
        return not (facts.job.replay or facts.job.target) and facts.source_class.deterministic

    async def open(self, resume: Position, sinks: ShardSinks) -> tuple[Source, CollectContext]:
        """Create the plugin, and the context with which it gives its records in the best form for these sinks."""
        self.position = resume
        self._at_first_batch = True
        self.plugin = await self._create()
        context = self._plugins.build_collect_context(type(self.plugin), resume, structs=sinks.accepts_structs)
        encoding = "" if self._plugins.facts.spec.transform else sinks.accepted_encoding
        return self.plugin, replace(context, accepts_encoding=encoding, interrupted=sinks.has_position)

    def advance(self, batch: Batch) -> bool:
        """Move to the end of a batch. Returns whether that is a new position. Raises Permanent after a gap."""
        has_moved = not is_same_position(batch.end, self.position)

        if self._at_first_batch and batch.records and batch.start is None and self.position is not None:
            raise Permanent(
                f"faulty plugin: it starts over instead of continuing after {self._quote_position(self.position)}, "
                "so rows would be stored twice; use context.resume, or subclass RecordSource",
                code="plugin",
            )
        if not self._at_first_batch and not is_same_position(batch.start, self.position):
            raise Permanent(
                f"faulty plugin: a batch starts at {self._quote_position(batch.start)}, "
                f"but the batch before it ended at {self._quote_position(self.position)}",
                code="plugin",
            )
        if (batch.records or batch.rejected) and not has_moved:
            raise Permanent(
                f"faulty plugin: a batch with rows ends where it starts, at {self._quote_position(batch.end)}",
                code="plugin",
            )

        self.position = batch.end
        self._at_first_batch = False
        return has_moved

    def _quote_position(self, position: Position) -> str:
        return repr(conceal_position(self._plugins.facts.spec, position))

    async def close(self) -> None:
        plugin = self.plugin
        self.plugin = None
        if plugin is not None:
            await plugin.shutdown()


async def read_batch(stream: AsyncIterator[Batch]) -> Batch:
    batch = await stream.__anext__()
    check_batch_type(batch)
    return batch

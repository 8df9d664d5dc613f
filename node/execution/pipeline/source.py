"""Reads the source of one shard, and checks that its row batches follow each other."""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, CollectError, Permanent, Position, Source
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from node.execution.pipeline.sinks import ShardSinks, is_same_position
from node.execution.pipeline.transforms import check_batch_type
from node.spec.masks import conceal_position

CreateSource = Callable[[], Awaitable[Source]]


class BegunReading(msgspec.Struct):
    """A source that is read without a pipeline: its instance, the context and the result of its `collect`."""

    plugin: Source | None = None
    context: CollectContext | None = None
    stream: AsyncIterator[Batch] | None = None
    batches: list[Batch] = []
    has_ended: bool = False


class ShardSource:
    """The source of one shard. Each pass over it has a new `plugin`. `step` names it in error messages."""

    def __init__(self, plugins: JobPlugins, create: CreateSource) -> None:
        self._plugins = plugins
        self._create = create
        self.step = plugins.info.source_step
        self.plugin: Source | None = None
        self.position: Position = None
        """Where the last row batch ended, or else where the pass began."""
        self._at_first_batch = True
        self._stream: AsyncIterator[Batch] | None = None

    @property
    def has_read_ahead(self) -> bool:
        """Whether `read_batch` would answer from memory."""
        return False

    @property
    def repeats_batches(self) -> bool:
        """Whether reading the committed row batches again gives the same counts. False for a replay or a target."""
        info = self._plugins.info
        return not (info.job.replay or info.job.target) and info.source_class.deterministic

    async def open(self, resume: Position, sinks: ShardSinks) -> CollectContext:
        """Create the plugin. Returns the context with which it gives its records in the best form for these sinks."""
        self.position = resume
        self._at_first_batch = True
        self.plugin = await self._create()
        context = self._plugins.build_collect_context(type(self.plugin), resume)
        encoding = "" if self._plugins.info.spec.transform else sinks.accepted_encoding
        return replace(context, accepts_encoding=encoding, interrupted=sinks.has_position)

    def check_continuation(self) -> None:
        """Raise Permanent if a connection was changed during the run, so that the shard must not add to its rows."""
        self._plugins.credentials.refuse_moved_connections()

    def start_reading(self, context: CollectContext) -> None:
        assert self.plugin is not None
        self._stream = self.plugin.collect(context)

    async def read_batch(self) -> Batch:
        """Return the next row batch. Raises StopAsyncIteration at the end of the source."""
        assert self._stream is not None
        batch = await self._stream.__anext__()
        check_batch_type(batch)
        return batch

    async def stop_reading(self) -> None:
        stream = self._stream
        self._stream = None
        if stream is not None:
            await close_stream(stream)

    def advance(self, batch: Batch) -> bool:
        """Move to the end of a row batch. Returns whether that is a new position. Raises Permanent after a gap."""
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
        return repr(conceal_position(self._plugins.info.spec, position))

    async def close(self) -> None:
        plugin = self.plugin
        self.plugin = None
        if plugin is not None:
            await self._plugins.shut_down(plugin, self.step)


class ReadAheadSource(ShardSource):
    """A source that a small task has begun to read. A pipeline that takes it over fetches nothing again.

    Args:
        plugins: The plugins of the job.
        reading: What the task has opened and read.

    """

    def __init__(self, plugins: JobPlugins, reading: BegunReading) -> None:
        super().__init__(plugins, plugins.create_source)
        self.plugin = reading.plugin
        self._stream = reading.stream
        self._context = reading.context
        self.batches = deque(reading.batches)
        self.has_ended = reading.has_ended
        self._error: CollectError | None = None

    def postpone_error(self, error: BaseException) -> bool:
        """Raise an error of the source only after the earlier row batches, which a pipeline then commits first.

        Returns False if the error must be raised at once.
        """
        if self.batches and not self.has_ended and isinstance(error, CollectError):
            self._error = error
        return self._error is not None

    @property
    def has_read_ahead(self) -> bool:
        return bool(self.batches) or self.has_ended

    async def open(self, resume: Position, sinks: ShardSinks) -> CollectContext:
        if self._context is None or resume is not None:  # a sink has the first rows, from an earlier attempt
            await self.close()
            return await super().open(resume, sinks)
        self.position = None
        self._at_first_batch = True
        return self._context

    def start_reading(self, context: CollectContext) -> None:
        if self._stream is None:
            super().start_reading(context)

    async def read_batch(self) -> Batch:
        if self.batches:
            return self.batches.popleft()
        if self.has_ended:
            raise StopAsyncIteration
        if self._error is not None:
            raise self._error
        return await super().read_batch()

    async def close(self) -> None:
        self.batches.clear()
        self.has_ended = False
        self._error = self._context = None
        try:
            await self.stop_reading()
        finally:
            await super().close()

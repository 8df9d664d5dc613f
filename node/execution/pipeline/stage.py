"""The points at which a feature can take part in a pipeline."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from collect_node.plugin import Batch, Checkpoint, CollectContext, Permanent
from node.core.protocol.jobs import NO_STEP, JobStep
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.progress import ShardProgress
from node.execution.pipeline.sinks import ShardSinks
from node.execution.pipeline.source import ShardSource

ReadRowBatch = Callable[[], Awaitable[Batch]]


@dataclass(eq=False)
class Stage:
    """A feature of a pipeline. A subclass overrides only the methods that it needs; they are called in this order.

    One instance serves all attempts of a job. Whatever an attempt has not committed is read again by the next one.
    """

    plugins: JobPlugins
    source: ShardSource
    sinks: ShardSinks
    progress: ShardProgress
    control: JobControl

    def name_step(self) -> JobStep:
        """Name the plugin that this stage is running, for error messages. It is `NO_STEP` if there is none."""
        return NO_STEP

    async def start(self) -> None:
        """Prepare the job. No plugin exists yet."""

    async def open(self) -> None:
        """Prepare an attempt. The sinks are open, and know their positions."""

    def prepare_source(self, context: CollectContext) -> CollectContext:
        """Return the context with which the source, which now exists, is to be read."""
        return context

    async def read(self, read_next: ReadRowBatch) -> Batch:
        """Return the source's next row batch, before its records are counted. StopAsyncIteration ends the source.

        A stage may wait here: the job can still commit and stop. After a `CollectError`, earlier batches are committed.
        """
        return await read_next()

    async def apply(self, batch: Batch) -> Batch:
        """Return the row batch for the next stage, or else for the sinks. Its `start` and `end` must not change."""
        return batch

    def on_source_end(self) -> None:
        """Called when the source has been read to its end, before the last commit."""

    def on_commit(self, checkpoint: Checkpoint | None) -> None:
        """Called after each commit. `checkpoint` is None if the sinks have only flushed into an open transaction."""

    async def recover(self, error: Permanent) -> bool:  # noqa: ARG002 -- for subclasses
        """Return True if a new attempt from the last commit can avoid the error. Otherwise the job fails."""
        return False

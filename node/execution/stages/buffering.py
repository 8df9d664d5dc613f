"""The stage of a task that writes to a buffer, whose receiver adds a field to each record."""

from typing import cast

from collect_node.plugin import Batch, Permanent
from collect_node.plugin.errors import LogAhead
from node.execution.pipeline.stage import Stage
from node.extensions import load_extension


class BufferStage(Stage):
    """The stage that renames a field which the receiver would overwrite, and tells the buffer of a gap in the log."""

    async def apply(self, batch: Batch) -> Batch:
        return cast("Batch", load_extension("buffer:fields")(batch, self.plugins))

    async def recover(self, error: Permanent) -> bool:
        facts = self.plugins.facts
        ask = self.plugins.process_host.ask
        if isinstance(error, LogAhead) and ask:
            await ask(load_extension("buffer:log-gap")(facts.spec.sink[0]["task"], facts.job.generation))
        return False

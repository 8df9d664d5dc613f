"""The stage of a task that writes to a buffer, whose receiver adds a field to each record."""

from typing import cast

from collect_node.plugin import Batch
from node.execution.pipeline.stage import Stage
from node.extensions import load_extension


class BufferFieldsStage(Stage):
    """The stage that renames a field of the source, if the receiver would overwrite it."""

    async def apply(self, batch: Batch) -> Batch:
        return cast("Batch", load_extension("buffer:fields")(batch, self.plugins))

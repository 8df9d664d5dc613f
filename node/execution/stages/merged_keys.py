"""The stage that stops a run before the rows of one table overwrite those of another; see `pipeline.merged_keys`."""

import weakref
from collections.abc import Sequence

from collect_node.plugin import Batch
from node.execution.pipeline.merged_keys import KeyOwners, list_merged_keys
from node.execution.pipeline.stage import Stage


class MergedKeysStage(Stage):
    """The stage that fails a shard if rows of two source tables have the same key in one sink table.

    It follows the transforms, because a key names the fields of the sink.
    """

    _owners: Sequence[KeyOwners] = ()

    async def start(self) -> None:
        self._owners = [KeyOwners(key) for key in list_merged_keys(self.plugins.info)]
        for owners in self._owners:
            weakref.finalize(self, owners.close)  # a stage is not told when its job ends

    async def apply(self, batch: Batch) -> Batch:
        if batch.records:
            for owners in self._owners:
                owners.add_batch(batch.stream, batch)
        return batch

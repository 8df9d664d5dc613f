"""Sends the batches of one shard through its transforms."""

import functools

import msgspec

from collect_node.plugin import Batch, Dropped, RecordError, Transform
from node.execution.dead_letters import DeadLetters, RejectStep
from node.execution.plugins import JobPlugins
from state.facts import Fields, united


class ShardTransforms:
    """All transforms of one shard. `step`: the transform that is running, for error messages."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._all: list[Transform] = []
        self.step = ""

    async def open(self) -> None:
        self._all = []
        for index, chosen in enumerate(self._plugins.spec.transform):
            self.step = f"transform {chosen['plugin']}"
            self._all.append(await self._plugins.transform(index))
        self.step = ""

    @property
    def new_fields(self) -> Fields:
        """The fields that no published run has found."""
        return functools.reduce(united, (transform.new_fields for transform in self._all), {})

    def apply(self, batch: Batch, letters: DeadLetters) -> Batch:
        """The changed batch. Its `dropped` is what the transforms left out, not the source.

        A replayed dead letter resumes at the step that rejected it, because the earlier steps have already changed it.
        """
        passed = self._plugins.job.passed
        dropped: list[Dropped] = []
        for index in range(passed[batch.end - 1] if passed else 0, len(self._all)):
            batch = self._applied(index, batch, letters)
            dropped += batch.dropped
        self.step = ""
        return msgspec.structs.replace(batch, rejected=(), dropped=dropped)

    def _applied(self, index: int, batch: Batch, letters: DeadLetters) -> Batch:
        self.step = f"transform {self._plugins.spec.transform[index]['plugin']}"
        batch = msgspec.structs.replace(batch, rejected=(), dropped=())
        rejects = RejectStep(letters, batch, self.step, 1 + index)
        given = batch
        while True:
            try:
                made = self._all[index].apply(given)
            except RecordError as error:
                given = rejects.without(error)
            else:
                if made.rejected:
                    rejected = msgspec.structs.replace(batch, rejected=made.rejected)
                    letters.add_rejected(rejected, self.step, 1 + index)
                return made

"""The stage that sends each row batch through the transforms of the task."""

import functools

from collect_node.plugin import Batch, blame_table
from node.core.protocol.jobs import JobKind, JobStep
from node.execution.host.dead_letters import DeadLetters
from node.execution.pipeline.change_transforms import create_transforms
from node.execution.pipeline.mask_keys import bind_solo_keys
from node.execution.pipeline.sink_check import read_hashed_history
from node.execution.pipeline.stage import Stage
from node.execution.pipeline.transforms import ShardTransforms
from node.execution.stages.buffering import free_site_field
from node.execution.stages.filtered_rows import FilteredRows, follow_filtered_rows
from node.execution.stages.scoping import add_scope


class TransformStage(Stage):
    """The stage that applies the transforms, and the rules that need a row batch both before and after them.

    These rules match the task's field names with the rows, check that the keys for masking have not changed, and remove
    from the sinks the rows that a filter now drops.
    """

    @functools.cached_property
    def _transforms(self) -> ShardTransforms:
        return create_transforms(self.plugins)

    async def start(self) -> None:
        is_replay = self.plugins.info.job.replay is not None
        self._published_run = (await read_hashed_history(self.plugins, 0)).run if is_replay else None

    def name_step(self) -> JobStep:
        return self._transforms.step

    async def open(self) -> None:
        await self._transforms.open()
        if self.plugins.info.job.key.kind == JobKind.SOLO:  # other runs have a plan
            bind_solo_keys(self.plugins, is_resumed=self.sinks.has_position)
        self._filtered_rows = follow_filtered_rows(self.plugins, is_resumed=self.sinks.has_position)
        for filtered in self._filtered_rows:
            await filtered.open()

    async def apply(self, batch: Batch) -> Batch:
        progress = self.progress
        # A second reading finds the same dead letters as the first; do not report them twice.
        letters = progress.letters if progress.is_first_pass else DeadLetters("", secrets=set())
        rejected_before = letters.count
        with blame_table(batch.stream if batch.change else ""):
            result = await self._transforms.transform_batch(batch, letters)
            if batch.records:
                self._transforms.bind_mask_keys(batch, self._published_run)
            rejected = letters.count - rejected_before
            for filtered in self._filtered_rows:
                result = await self._remove_filtered_rows(filtered, batch, result, rejected)

        progress.record_stage_time("transforms")
        if progress.is_first_pass:
            progress.count_dropped_records(result.dropped)
            progress.add_new_fields(self._transforms.new_fields)
            progress.count_written_records(skipped=max(0, len(batch.records) - rejected - len(result.records)))
        await self.plugins.raise_held_alerts()
        return result

    async def _remove_filtered_rows(self, filtered: FilteredRows, batch: Batch, result: Batch, rejected: int) -> Batch:
        unique_keys = self.source.plugin.unique_keys if self.source.plugin else ()
        result, removal = await filtered.find_removals(batch, result, rejected, unique_keys)
        if removal is not None and self.plugins.info.writes_to_buffer:
            removal = free_site_field(removal, self.plugins)
        elif removal is not None and self.plugins.info.scope:
            removal = add_scope(removal, self.plugins.info.scope)
        await self.sinks.remove_rows(filtered.indexes, removal)
        return result

"""The stages that limit how fast and how much a shard reads."""

from msgspec.structs import replace

from collect_node.plugin import Batch, CollectContext, Retryable
from node.execution.host.records import slice_records
from node.execution.pipeline.stage import ReadRowBatch, Stage

_QUOTA_DELAY = 15.0
"""Seconds until the usage of a tenant includes what a shard has stored. The shard is retried after this time."""
_QUOTA_TIMEOUT = 86_400.0
"""Seconds without progress after which a shard stops waiting for its tenant's quota."""


class RateLimitStage(Stage):
    """The stage that applies the rate limit per record, for a source that does not apply it itself."""

    async def read(self, read_next: ReadRowBatch) -> Batch:
        if self.source.has_read_ahead:  # a wait would spare the source nothing, and could not be interrupted
            return await read_next()

        batch = await read_next()
        self.progress.record_stage_time("source")
        try:
            if self.control.stop_reason is None:
                await self.plugins.budget.take(len(batch.records) + len(batch.rejected))
        finally:
            self.progress.record_stage_time("rate limit")
        return batch


class QuotaStage(Stage):
    """The stage that ends an attempt which has read more bytes than a whole quota of its tenant allows.

    Otherwise quotas are checked only before a shard starts, so one endless or highly compressed file could fill the
    disk.
    """

    _new_bytes = 0

    async def read(self, read_next: ReadRowBatch) -> Batch:
        quota = self.plugins.info.byte_quota
        if quota is not None and self._new_bytes > max(quota, self.progress.cadence.commit_bytes):
            raise Retryable(
                f"the shard has read more than the tenant's quota of {quota:,} bytes; it continues when the "
                "quotas storage and bytes_per_day allow it",
                after=_QUOTA_DELAY,
                give_up_after=_QUOTA_TIMEOUT,
                code="quota",
            )
        return await read_next()

    async def apply(self, batch: Batch) -> Batch:
        if self.sinks.last_sink_active:
            self._new_bytes += batch.bytes
        return batch


class SampleStage(Stage):
    """The stage that ends a sample once `limit` records have been written."""

    def prepare_source(self, context: CollectContext) -> CollectContext:
        return replace(context, is_sample=True)

    async def read(self, read_next: ReadRowBatch) -> Batch:
        if self._count_allowed_records() <= 0:
            raise StopAsyncIteration
        return await read_next()

    async def apply(self, batch: Batch) -> Batch:
        if self.sinks.last_sink_active:
            allowed = self._count_allowed_records()
            if allowed < len(batch.records):
                return replace(batch, records=slice_records(batch.records, allowed))
        return batch

    def _count_allowed_records(self) -> int:
        return (self.plugins.info.spec.limit or 0) - self.progress.written_records

"""The stage that stops a stream if its batches declare another key than the one by which its sinks upsert."""

from collect_node.plugin import Batch, Permanent
from node.core.protocol.jobs import JobStep
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.stage import Stage


def uses_batch_key(info: JobInfo) -> bool:
    """Check whether the plan has taken the stream's key from the source's batches; see `jobs.batch_keys`."""
    plan = info.job.stream
    return plan is not None and bool(plan.batch_key) and not plan.ignores_batch_key and not info.job.replay


class BatchKeyStage(Stage):
    """The stage that fails before a row is written if the key has changed, because different rows might be merged."""

    _has_failed = False

    def name_step(self) -> JobStep:
        return self.source.step if self._has_failed else super().name_step()

    async def apply(self, batch: Batch) -> Batch:
        info = self.plugins.info
        assert info.job.stream is not None
        planned = info.job.stream.batch_key or []
        if batch.schema.key and set(batch.schema.key) != set(planned):
            self._has_failed = True
            refresh = info.suggest_rerun(stream=info.stream_name)
            raise Permanent(
                f"its key has changed from {', '.join(planned)} to {', '.join(batch.schema.key)}",
                code="schema",
                remedy=("undo that in the source, or ", refresh, " to collect it again"),
            )
        return batch

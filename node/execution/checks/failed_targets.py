"""Keeps a run whose targets form one result from replacing a good result, if it lacks the rows of targets.

That holds if many targets have failed, or if a doubt has stopped one of them.
"""

import math
from typing import NamedTuple

from collect_node._plugin.copies import CopyContext
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Comparable, Permanent, Verifiable
from collect_node.schema.spec import ErrorPolicy, TaskSpec
from node.core.protocol.jobs import FAILED_TARGETS
from node.execution.checks.empty_input import would_lose_rows
from node.execution.checks.subjects import FinishedRun
from node.execution.host.plugins import JobPlugins
from node.spec.targets import count_shard_targets

MAX_FAILED_SHARE = 0.1
"""The share of the targets that may fail, and also the share of the earlier rows that the new result may lack."""
MIN_FAILED_TARGETS = 3
"""The fewest failed targets that count as many. In a short list, a single dead URL would be a large share."""


class ResultCounts(NamedTuple):
    """The counts of a run whose targets form one result.

    Attributes:
        targets: The number of targets.
        failed: The number of dead letters, each of which counts as a failed target.
        rows: The number of written rows.

    """

    targets: int
    failed: int
    rows: int

    def has_many_failures(self, spec: TaskSpec) -> bool:
        states_own_limit = spec.errors.max != ErrorPolicy().max
        is_many = self.failed >= MIN_FAILED_TARGETS and self.failed > MAX_FAILED_SHARE * self.targets
        return is_many and not states_own_limit

    def explain_kept_result(self, earlier_rows: float) -> str:
        """Say why a run with many failures must not replace so many rows; "" if it may."""
        # The same targets may have failed in the earlier run too, as the dead URLs of an old list do.
        if self.rows >= (1 - MAX_FAILED_SHARE) * earlier_rows:
            return ""
        return (
            f"{self.failed:,} of {self.targets:,} targets have failed, so the earlier result stays; "
            f"run it again when they work, or {SetOption('errors.max', self.failed)} to accept so many"
        )


async def refuse_doubted_targets(run: FinishedRun) -> None:
    """Raise Permanent if a doubt has stopped a target, and the rows of the others would replace the earlier result."""
    job = run.plugins.info.job
    if job.results and job.results.doubt and not job.replay and await would_lose_rows(run.plugins, 0):
        raise Permanent(f"a target has failed: {job.results.doubt}", code=FAILED_TARGETS)


async def refuse_many_failed_targets(run: FinishedRun) -> None:
    """Raise Permanent if many targets have failed, and their combined rows would replace a clearly larger result."""
    info = run.plugins.info
    results = info.job.results
    if info.job.replay or results is None:
        return
    counts = ResultCounts(count_shard_targets(results.shards), run.counts.dead, run.counts.written)
    if not (counts.has_many_failures(info.spec) and await would_lose_rows(run.plugins, 0)):
        return
    if reason := counts.explain_kept_result(await _count_earlier_rows(run.plugins)):
        raise Permanent(reason, code=FAILED_TARGETS)


async def _count_earlier_rows(plugins: JobPlugins) -> float:
    """Count the rows of the earlier result in the first sink. Returns infinity if the sink cannot tell."""
    task = plugins.info.job.key.task
    async with plugins.open_sink(0) as sink:
        records = (await sink.read_content(task)).records if isinstance(sink, Verifiable) else None
        if records is None and isinstance(sink, Comparable):
            records = await sink.count_copy(CopyContext(task=task))
    return math.inf if records is None else records

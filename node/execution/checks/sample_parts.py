"""Refuses a sample (`--limit`) that has several shards, because each shard counts only its own rows."""

from collect_node.plugin import Permanent
from node.execution.checks.subjects import PlannedRun


def check_sample_parts(run: PlannedRun) -> None:
    if run.plugins.info.spec.limit and len(run.shards) > 1:
        raise Permanent(
            f"--limit needs a source that can be read in one part, but this one has {len(run.shards):,}; "
            "select fewer rows with its own options",
            code="options",
        )

"""Decides how much data makes another shard worth its job, and its transactions in the source and the sinks."""

from node.execution.host.job_info import JobInfo

SHARD_BYTES = 8 << 20
"""The usual bytes per shard. Copying them between databases takes several times as long as opening and committing."""
BUSY_SHARD_BYTES = 16 << 20
"""Bytes per shard if the run has enough streams to occupy all nodes. Only a stream that would finish last is split."""
BUSY_CODE_SHARD_BYTES = 1 << 20
"""Bytes per shard if the streams occupy all nodes and the rows go to code or a service, whose cost is unknown."""


def choose_shard_bytes(info: JobInfo, streams: int) -> int:
    """Return the hint "shard_bytes" of `CollectRequest`, for a run in which this many `streams` need shards."""
    if info.spec.limits.shards:
        return 0

    is_busy = streams >= info.job.hints.get("shards", 1)
    if _has_unknown_row_cost(info):
        return BUSY_CODE_SHARD_BYTES if is_busy else 0
    return BUSY_SHARD_BYTES if is_busy else SHARD_BYTES


def _has_unknown_row_cost(info: JobInfo) -> bool:
    """Check whether rows go to code or a service, which may take any time for each. Tables and files do not."""
    stores_rows = (
        info.get_sink_traits(index).typed or info.registry.locate_output(table)
        for index, table in enumerate(info.spec.sink)
    )
    return info.runs_code or not all(stores_rows)

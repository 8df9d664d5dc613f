"""Divides the rate limit of a task among its shards.

A job carries its share when it is leased. If the limit changes or a shard ends, a new share reaches each running shard:

1. `Leasing._send_rates` sends the message `Rates` to the node of the shard.
2. There, `Executor.pace` checks the lease and returns the effect `Rate`.
3. The driver calls `Runner.pace_job`, which passes the rate on to the worker process of the shard.
4. `Gcra.pace` in `node.execution.plugin_context` changes the interval at which the shard may read.
"""

from collect_node.schema.spec import Limits

MAX_CONCURRENT_LIMITED = 8
"""Shards that run at once if a task has a rate limit but no concurrency limit. Each gets an equal share."""


def concurrent(limits: Limits, shards: int) -> int:
    """How many shards of one run may be leased at once."""
    if limits.concurrency:
        return limits.concurrency
    return min(shards, MAX_CONCURRENT_LIMITED) if limits.rate else shards


def rate_share(limits: Limits, shards: int, running: int = 0) -> float | None:
    """The rate limit of one shard, so that all running shards together stay within the task's limit.

    `shards`: shards that have not ended. Their number only falls, so a share stays valid until the limits
    change.
    """
    if not limits.rate:
        return None
    return limits.rate / max(1, running, min(concurrent(limits, shards), shards))

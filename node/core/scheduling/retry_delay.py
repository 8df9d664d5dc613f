"""How long a shard waits before it is tried again."""

import random

from collect_node.schema.spec import Retry


def retry_delay(
    retry: Retry, attempt: int, rng: random.Random, *, after: float | None = None, exact: bool = False
) -> float:
    """Seconds to wait after attempt number `attempt` (1 is the first).

    `after`: the shortest wait that the source asked for. `exact`: the source is only busy, so wait no longer than
    `after`. Exponential delays are spread over their upper half, so that many shards do not retry at the same moment.
    """
    if exact and after is not None:
        return after
    match retry.strategy:
        case "fixed":
            delay = retry.delay
        case "linear":
            delay = retry.delay * attempt
        case "exponential":
            delay = retry.delay * float(2 ** min(attempt - 1, 30)) * rng.uniform(0.5, 1.0)
    return max(min(delay, retry.max_delay), after or 0.0)

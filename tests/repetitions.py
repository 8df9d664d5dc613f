"""Chooses the seeds of generated scenarios.

The suite runs a few fixed seeds, so that a commit passes or fails for good. `make chaos` sets CAMPAIGN=1: it repeats
each scenario more often, and draws new seeds for those with real nodes.
"""

import os
import random

IS_CAMPAIGN = os.environ.get("CAMPAIGN", "") not in ("", "0")


def list_seeds(suite: int, campaign: int) -> range:
    """Return the seeds of a repeated test. The arguments are their number in the suite, and in `make chaos`."""
    return range(1, 1 + (campaign if IS_CAMPAIGN else suite))


def choose_seed(turn: int = 0) -> int:
    """Return the seed of a scenario with real nodes. SCENARIO_SEED replays one. `turn` counts the repetitions."""
    if given := int(os.environ.get("SCENARIO_SEED", "0")):
        return given + turn
    return random.SystemRandom().randrange(1, 1 << 31) if IS_CAMPAIGN else 1 + turn

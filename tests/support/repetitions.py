"""Chooses the seeds of generated scenarios, and which of their repetitions run.

The suite runs a few fixed seeds, so that a commit passes or fails for good. `make chaos` sets CAMPAIGN=1: it repeats
each scenario more often, and draws new seeds for those with real nodes. It also runs the cases that the
marker `campaign` names. They repeat a scenario of the suite with another server, mode, size or fault, or are among
the longest scenarios.
"""

import os
import random
from collections.abc import Sequence
from fnmatch import fnmatchcase

import pytest

IS_CAMPAIGN = os.environ.get("CAMPAIGN", "") not in ("", "0")


def list_seeds(suite: int, campaign: int) -> range:
    """Return the seeds of a repeated test. The arguments are their number in the suite, and in `make chaos`."""
    return range(1, 1 + (campaign if IS_CAMPAIGN else suite))


def is_campaign_case(item: pytest.Item) -> bool:
    """Whether the test has the marker `campaign`, without arguments or with a shell pattern for the id of this case."""
    return _is_marked_case(item, "campaign")


def is_core_case(item: pytest.Item) -> bool:
    """Whether the test has the marker `core`, without arguments or with a shell pattern for the id of this case."""
    return _is_marked_case(item, "core")


def _is_marked_case(item: pytest.Item, marker_name: str) -> bool:
    marker = item.get_closest_marker(marker_name)
    if marker is None:
        return False
    return not marker.args or any(_matches_case(item, pattern) for pattern in marker.args)


def _matches_case(item: pytest.Item, pattern: str) -> bool:
    return fnmatchcase(item.name.partition("[")[2].removesuffix("]"), pattern)


def check_core_patterns(cases: Sequence[pytest.Item]) -> None:
    """Fail if a pattern of the marker `core` chooses no case for CI. `cases`: all those of one test function.

    Otherwise a renamed parameter would take the test out of CI unnoticed.
    """
    patterns = {pattern for case in cases for marker in case.iter_markers("core") for pattern in marker.args}
    for pattern in sorted(patterns):
        if not any(_matches_case(case, pattern) and not is_campaign_case(case) for case in cases):
            names = ", ".join(case.name for case in cases)
            pytest.fail(
                f"core({pattern!r}) matches no case, or only cases with the marker `campaign`; "
                f"correct or remove the pattern. The cases are: {names}",
                pytrace=False,
            )


def choose_seed(turn: int = 0) -> int:
    """Return the seed of a scenario with real nodes. SCENARIO_SEED replays one. `turn` counts the repetitions."""
    if given := int(os.environ.get("SCENARIO_SEED", "0")):
        return given + turn
    return random.SystemRandom().randrange(1, 1 << 31) if IS_CAMPAIGN else 1 + turn

"""Distribute the tests among the workers of `pytest -n`, so that no core is idle.

Scenarios run real nodes and mostly wait for them. Simulations only compute, at a lower priority. In folder order, the
cores would first be idle and then overloaded. So some workers begin with scenarios, the longest first, and the others
with the long tests that compute: the combinations, the tutorials and the simulations. The many small tests come last,
and `--dist worksteal` balances them, so that no worker is left alone with a long test at the end.
"""

from collections.abc import Callable, Sequence
from itertools import chain
from typing import TypeVar

T = TypeVar("T")

SCENARIO_PREFIX = "tests/scenarios/"
SIMULATION_PREFIX = "tests/sim/test_simulation.py"
COMPUTING_PREFIXES = ("tests/combinations/", "tests/docs/test_tutorials.py", SIMULATION_PREFIX)
LONGEST_MODULES = (
    "test_versions",
    "test_pause",
    "test_rolling",
    "test_drain",
    "test_restart",
    "test_regions",
    "test_kill",
)
"""Modules of scenarios of half a minute and more."""


def distribute_tests(tests: Sequence[T], workers: int, path_of: Callable[[T], str]) -> list[T]:
    """Order the tests for `workers` processes, each of which takes an equal, contiguous share.

    `path_of` returns a test's file or id, relative to the root. With fewer than three workers the order is kept.
    """
    waiting = sorted(
        (t for t in tests if path_of(t).startswith(SCENARIO_PREFIX)), key=lambda t: _rank_by_duration(path_of(t))
    )
    computing = [t for t in tests if path_of(t).startswith(COMPUTING_PREFIXES)]
    if workers < 3 or not waiting or not computing:
        return list(tests)
    small = [t for t in tests if not path_of(t).startswith((SCENARIO_PREFIX, *COMPUTING_PREFIXES))]
    with_worlds = workers * 2 // 5
    with_scenarios = workers - with_worlds
    shares = [waiting[i::with_scenarios] for i in range(with_scenarios)]
    shares += [computing[i::with_worlds] for i in range(with_worlds)]
    left, done = len(tests), 0
    for number, share in enumerate(shares):
        room = max(0, left // (workers - number) - len(share))
        share.extend(small[done : done + room])
        done += room
        left -= len(share)
    shares[-1] += small[done:]
    return list(chain.from_iterable(shares))


def _rank_by_duration(path: str) -> int:
    return next((number for number, name in enumerate(LONGEST_MODULES) if name in path), len(LONGEST_MODULES))

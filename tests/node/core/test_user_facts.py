"""Run ids sort by age, so that a sink lets the later run replace the earlier one."""

import pytest

from collect_node._plugin.runs import rank_run
from node.core.user_facts import derive_run_id
from node.spec.schedule import format_run_instant
from state.facts import FIRST_RUN

NOW_MS = 1_700_000_000_500
DAY_MS = 86_400_000


def make_run_ids(clocks: list[int], known: list[str]) -> list[str]:
    """The runs that requests start one after the other, each through a node with its own clock."""
    run_ids = list(known)
    for number, clock in enumerate(clocks):
        run_ids.append(
            derive_run_id("submit", "default", f"k{number}", now_ms=clock, revision=number + 1, known=run_ids)
        )
    return run_ids


@pytest.mark.parametrize(
    ("clocks", "known"),
    [
        ([NOW_MS] * 20, [FIRST_RUN]),  # within one second
        ([NOW_MS + DAY_MS, NOW_MS, NOW_MS - DAY_MS, NOW_MS], [FIRST_RUN]),
        ([NOW_MS, NOW_MS - 2000], [FIRST_RUN, format_run_instant(NOW_MS)]),  # after a scheduled run
    ],
)
def test_a_later_request_has_the_later_name(clocks: list[int], known: list[str]) -> None:
    run_ids = make_run_ids(clocks, known)
    assert sorted(run_ids, key=lambda run: rank_run(0, run)) == run_ids


def test_a_request_at_a_new_instant_has_that_instant() -> None:
    assert make_run_ids([NOW_MS, NOW_MS + 1000], [FIRST_RUN])[-1].startswith(format_run_instant(NOW_MS + 1000))

"""A site that computes for long leaves the event loop to the others."""

import time

import pytest

from node.features.sites.jobs.pacing import MIN_STEP, Pacer


@pytest.mark.parametrize(("neighbour", "pauses"), [("rome", True), ("berlin", False)])
async def test_a_long_step_pauses_all_sessions_of_the_site_for_other_sites(neighbour: str, *, pauses: bool) -> None:
    first, second, other = Pacer("berlin"), Pacer("berlin"), Pacer(neighbour)
    with first.take_part(), second.take_part(), other.take_part():
        first.begin_step()
        end = time.thread_time() + 2 * MIN_STEP
        while time.thread_time() < end:
            pass
        await first.end_step()
    assert [bool(at.resumes_at) for at in (first, second, other)] == [pauses, pauses, False]

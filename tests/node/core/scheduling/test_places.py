"""Requests without a `rate_key` share a place only while they are quick and small."""

import pytest

from node.core.protocol.jobs import Job, JobKey, JobKind
from node.core.scheduling.places import Places
from node.spec.effective import decode_spec
from tests.node.core.harness import make_spec


def count_sharing(plugin="http", *, seconds=0.02, size=1000, has_few_connections=True):
    job = Job(key=JobKey("t", "r", JobKind.SOLO, "0"), tenant="t", spec=make_spec(plugin), token=(1, "a", 1))
    places = Places(64, has_few_connections=has_few_connections)
    places.add_jobs(job, 64)
    assert places.taken == 64
    places.record_speed(job, size, seconds)
    sharing = places.count_jobs_per_place(decode_spec(job.spec))
    assert places.taken == 64 // sharing

    places.add_jobs(job, -64)
    places.forget_sizes()
    assert (places.taken, places.count_jobs_per_place(decode_spec(job.spec))) == (0, 1)
    return sharing


def test_quick_requests_share_a_place():
    assert count_sharing() == 4


@pytest.mark.parametrize(
    "case", [{"seconds": 0.5}, {"size": 1 << 20}, {"has_few_connections": False}, {"plugin": "python"}], ids=str
)
def test_other_jobs_do_not(case):
    assert count_sharing(**case) == 1

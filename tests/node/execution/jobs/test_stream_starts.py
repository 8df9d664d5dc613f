"""A table with a history stops if its source has lost the key or the cursor, because starting over would delete it."""

import pytest
from msgspec.structs import replace

from collect_node.plugin import Permanent
from node.execution.host.job_info import read_job_info
from node.execution.jobs.stream_starts import continue_only_stream, plan_stream_start
from state.facts import SinkSettings, StreamPlan, StreamState
from tests.node.execution.conftest import job
from tests.node.execution.samples import registry

BEFORE = StreamPlan("orders", mode="incremental", cursor_field="at", sinks=[SinkSettings(mode="upsert", key=["id"])])


@pytest.mark.parametrize(
    ("before", "now", "error"),
    [
        (BEFORE, replace(BEFORE, sinks=[SinkSettings(mode="upsert", key=["code"])]), "key has changed from id to code"),
        (BEFORE, replace(BEFORE, mode="full", cursor_field=""), "no longer has its cursor field 'at'"),
        (replace(BEFORE, cursor_field=""), replace(BEFORE, mode="full", cursor_field=""), "no longer has a cursor"),
    ],
)
def test_only_a_refresh_follows_an_altered_source(before: StreamPlan, now: StreamPlan, error: str) -> None:
    info = read_job_info(job(), registry())
    state = StreamState(before, cursor=5, published="run")
    with pytest.raises(Permanent, match=error):
        plan_stream_start(info, now, state)
    with pytest.raises(Permanent, match=error):
        continue_only_stream(info, now, before)

    refreshed = plan_stream_start(info, replace(now, reset=1), state)
    assert (refreshed.generation, refreshed.cursor, refreshed.sinks) == (1, None, now.sinks)

"""The log of a task."""

import pytest
from msgspec.structs import replace

from node.services.tasks.queries.timeline import build_timeline
from tests.node.core.forecast.scheduled_task import ScheduledTask
from tests.node.core.harness import make_spec


def test_changes_are_logged_without_the_options_of_plugins() -> None:
    feed = ScheduledTask()
    feed.harness.advance()
    feed.harness.send_command(
        feed.id, "replace", spec=make_spec(schedule="every 1h", source={"plugin": "solo", "key": "sesame"})
    )
    feed.harness.send_command(feed.id, "pause")
    texts = [entry.text for entry in build_timeline(feed.get_reader())]
    assert texts[:2] == ["paused", "schedule changed from every 30s to every 1h; source.key changed"]
    assert texts[2].endswith("ended: succeeded, 1,000 rows")
    assert texts[-1] == "submitted"


@pytest.mark.costly
def test_a_credential_that_was_taken_out_of_a_step_or_a_stream_is_not_logged() -> None:
    feed = ScheduledTask()
    for key in ("sesame", {"secret": "KEY"}):
        streams = {"t": {"transform": [{"plugin": "t", "key": key}]}}
        spec = make_spec(schedule="every 30s", streams=streams, steps=[{"program": "dbt", "env": {"PASSWORD": key}}])
        feed.harness.send_command(feed.id, "replace", spec=spec)
    assert "sesame" not in str(build_timeline(feed.get_reader()))


def test_a_run_of_another_steward_is_a_handover() -> None:
    reader = ScheduledTask().get_reader()
    name = max(reader.facts.runs)
    run = reader.facts.runs[name]
    run.facts = {writer: replace(fact, token=(9, "b", 1)) for writer, fact in run.facts.items()}
    assert [entry.text for entry in build_timeline(reader) if "over" in entry.text] == [
        f"node b took the task over with run {name}"
    ]

"""The events of a busy mesh become a few sentences."""

from typing import Any

from collect_node.schema.cluster import Event
from tui.model.events import EventLog, record_event

START = EventLog(since=0.0)


def record_tasks(*events: dict[str, Any], log: EventLog = START) -> EventLog:
    for number, data in enumerate(events):
        log = record_event(log, Event(id=str(number), kind="task" if "task" in data else "batch", data=data), number)
    return log


def test_successes_are_summed() -> None:
    log = record_tasks(
        {"state": "succeeded", "batch": "import", "tasks": 1200},
        {"state": "succeeded", "task": "t1"},
        *[{"state": "succeeded", "task": "t2", "name": "weather"}] * 2,
    )
    assert log.entries == ()
    assert log.summarize_successes(30) == "In 30 s, 1,201 tasks and 2 runs of named tasks succeeded."
    assert START.summarize_successes(30) == ""

    after_gap = record_event(log, Event(id="9", kind="reset", data={}), 9)
    assert "at least 1,201 tasks" in after_gap.summarize_successes(30)


def test_the_failures_of_a_batch_are_one_entry() -> None:
    log = record_tasks(
        {"state": "failed", "batch": "import", "tasks": 30, "error": "timed out"},
        {"state": "failed", "batch": "export", "task": "t1"},
        {"state": "failed", "batch": "import", "task": "t2", "error": "no route"},
    )
    assert [(entry.at, entry.text) for entry in log.entries] == [
        (2, "31 runs in import failed; the last: no route"),
        (1, "1 run in export failed."),
    ]


def test_a_success_after_failures_is_news_and_ends_their_entry() -> None:
    failed = {"state": "failed", "task": "t1", "name": "weather"}
    log = record_tasks(failed, failed, failed | {"state": "succeeded"}, failed)
    texts = [entry.text for entry in log.entries]
    assert texts == ["weather failed.", "weather succeeded again.", "weather failed (2 times)."]

"""A task with `sinks` is one task for each of them."""

import asyncio
from typing import Any

import pytest

from collect_node.schema.tasks import ProblemItem
from node.spec.check import CheckedSpec, CheckQueue, SpecChecker
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry
from tests.node.fake_plugins import make_spec_context, registry

VALID_TASK: dict[str, Any] = {
    "name": "sales",
    "priority": 7,
    "source": {"plugin": "files", "path": "in.csv"},
    "sinks": {"lake": {"plugin": "log"}, "shop": {"plugin": "store", "path": "out", "key": ["id"]}},
}


def check_task(**changes: Any) -> list[CheckedSpec]:
    return SpecChecker(registry(), make_spec_context()).check_file({**VALID_TASK, **changes})


def collect_errors(**changes: Any) -> dict[str, ProblemItem]:
    with pytest.raises(InvalidSpec) as caught:
        check_task(**changes)
    problems = {item.pointer: item for item in caught.value.items}
    assert len(problems) == len(caught.value.items), "no mistake is told twice"
    return problems


def test_each_sink_becomes_a_task_that_could_have_been_written_by_itself() -> None:
    alone = {key: value for key, value in VALID_TASK.items() if key != "sinks"}
    checker = SpecChecker(registry(), make_spec_context())
    assert check_task() == [
        checker.check_task_object({**alone, "name": f"sales.{name}", "sink": sink})
        for name, sink in VALID_TASK["sinks"].items()
    ]
    assert [task.spec.priority for task in check_task()] == [7, 7]


def test_a_task_with_one_sink_stays_as_it_is() -> None:
    spec = {"source": VALID_TASK["source"], "sink": {"plugin": "log"}}
    checker = SpecChecker(registry(), make_spec_context())
    assert checker.check_file(spec) == [checker.check_task_object(spec)]


def test_mistakes_are_shown_where_the_user_wrote_them() -> None:
    sinks = {
        "lake": {"plugin": "lgo"},
        "shop": {"plugin": "store", "key": ["id"]},
        "My Lake": {"plugin": "log"},
    }
    problems = collect_errors(sinks=sinks, priority=12, source={"plugin": "files"})
    assert set(problems) == {"/priority", "/source/path", "/sinks/lake/plugin", "/sinks/shop/path", "/name"}
    assert "'sales.My Lake' is not a valid name" in problems["/name"].message


@pytest.mark.parametrize(
    ("changes", "pointer", "words"),
    [
        ({"sinks": {}}, "/sinks", "1 to 64"),
        ({"sinks": [{"plugin": "log"}]}, "/sinks", "1 to 64"),
        ({"sinks": {"lake": "log"}}, "/sinks/lake", "expected"),
        ({"name": None}, "/name", "needs a name"),
        ({"sink": {"plugin": "log"}}, "/sink", "either"),
    ],
)
def test_an_invalid_sinks_table_is_refused(changes: dict[str, Any], pointer: str, words: str) -> None:
    assert words in collect_errors(**changes)[pointer].message


def test_a_source_that_gives_each_record_once_cannot_feed_several_tasks() -> None:
    """Otherwise each sink would get a part of the messages."""
    queue = {"source": {"plugin": "queue"}, "mode": "incremental", "sinks": {"lake": {"plugin": "log"}}}
    refused = collect_errors(**queue)["/source/plugin"]
    assert "only once" in refused.message
    assert "[[sink]]" in str(refused.remedy)
    changed = {
        "name": "sales.lake",
        "mode": "incremental",
        "source": queue["source"],
        "sink": {"plugin": "log"},
    }
    with pytest.raises(InvalidSpec, match="only once"):
        SpecChecker(registry(), make_spec_context()).check_task_object(changed)


async def test_other_work_runs_between_the_checks_of_two_sinks() -> None:
    task = {
        "name": "a",
        "source": {"plugin": "bench"},
        "sinks": {name: {"plugin": "discard"} for name in "xyz"},
    }
    checker = SpecChecker(Registry.from_entry_points(), make_spec_context())
    checking = asyncio.create_task(checker.check_file_async(task, CheckQueue()))
    await asyncio.sleep(0)
    assert not checking.done()
    assert await checking == checker.check_file(task)

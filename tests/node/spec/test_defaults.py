"""The defaults of `overlap`, `catch_up` and `on_partition`, and how they are stored."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import PLAIN_DEFAULTS, TaskDefaults, TaskSpec
from node.spec.check import CheckedSpec
from node.spec.days import build_day_key
from node.spec.defaults import align_defaults
from node.spec.edits import apply_spec_changes
from state.merge import DesiredState
from tests.support.spec_checker import make_checker

API = {"plugin": "http", "url": "https://api.example.org/orders"}
DAY = API | {"params": {"day": "{due-1d:%F}"}}
TABLE = {"plugin": "sqlite", "path": "out.db", "table": "t"}
APPEND = TABLE | {"mode": "append"}
HOOK = {"plugin": "http", "url": "https://hooks.example.org/orders"}
DAYS = {"schedule": "@daily", "source": DAY, "sink": APPEND}
CURSOR = {"mode": "incremental", "incremental": {"field": "id"}, "source": {"plugin": "csv", "path": "x.csv"}}
MAKES_UP = TaskDefaults(overlap="queue", catch_up="all")


def check_task(task: dict[str, Any]) -> CheckedSpec:
    return make_checker().check_line(msgspec.json.encode(task))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"sink": TABLE | {"key": ["id"]}},
        {"sink": TABLE | {"replace_by": "day"}},
        {"sink": [APPEND, {"plugin": "jsonl", "path": "out", "mode": "append"}]},
        {"source": API, "transform": [{"plugin": "fields", "where": "day = {due:%F}"}]},
    ],
)
def test_a_task_that_loads_days_makes_them_up(changes: dict[str, Any]) -> None:
    assert check_task(DAYS | changes).spec.defaults == MAKES_UP


@pytest.mark.parametrize(
    "changes",
    [
        {"source": API, "transform": [{"plugin": "fields", "set": {"day": "{due:%F}"}}]},
        {"source": API | {"add_fields": {"day": "{due:%F}"}}},
        {"sink": HOOK},
        {"sink": [APPEND, HOOK]},
        {"sink": TABLE},
        {"schedule": "manual"},
        {"source": API, "defaults": {"catch_up": "all"}},
    ],
)
def test_a_snapshot_a_webhook_and_a_replace_keep_the_plain_defaults(changes: dict[str, Any]) -> None:
    assert b"defaults" not in check_task(DAYS | changes).data


def test_a_label_does_not_make_another_day() -> None:
    day_key = build_day_key(check_task(DAYS | {"source": DAY | {"add_fields": {"at": "{due:epoch}"}}}).spec)
    assert day_key(1000) == day_key(9000) != day_key(86_401_000)


@pytest.mark.parametrize(
    ("task", "prefers_majority"),
    [
        (CURSOR | {"sink": HOOK}, True),
        (CURSOR | {"sink": [APPEND, HOOK]}, True),
        (CURSOR | {"sink": HOOK, "on_partition": "continue"}, False),
        (CURSOR | {"sink": APPEND}, False),
        (CURSOR | {"sink": {"plugin": "jsonl", "path": "out"}}, False),
        (CURSOR | {"sink": {"plugin": "discard"}}, False),
        (CURSOR | {"schedule": "@daily", "sink": APPEND}, True),
        (CURSOR | {"schedule": "@daily", "sink": {"plugin": "jsonl", "path": "out"}}, True),
        (CURSOR | {"schedule": "@daily", "sink": TABLE | {"key": ["id"]}}, False),
        ({"source": API, "sink": HOOK}, False),
    ],
)
def test_only_a_cursor_into_a_sink_that_could_get_rows_twice_prefers_the_majority(
    task: dict[str, Any], prefers_majority: bool
) -> None:
    assert check_task(task).spec.prefers_majority == prefers_majority


@pytest.mark.parametrize("task", [DAYS, CURSOR | {"sink": HOOK}, {"source": API, "sink": TABLE}])
def test_stated_defaults_are_stored_and_obeyed(task: dict[str, Any]) -> None:
    stored = msgspec.json.decode(check_task(task | PLAIN_DEFAULTS).data)
    assert stored.items() >= PLAIN_DEFAULTS.items()
    assert "defaults" not in stored


def test_a_stored_task_passes_its_check_unchanged() -> None:
    data = check_task(DAYS).data
    assert make_checker().check_line(data).data == data


@pytest.mark.parametrize(
    ("stored", "submitted", "is_same"),
    [
        ({}, {"defaults": MAKES_UP}, True),
        ({}, PLAIN_DEFAULTS, True),
        (PLAIN_DEFAULTS, {}, True),
        ({"defaults": MAKES_UP}, {"catch_up": "last"}, False),
        ({"catch_up": "last"}, {"defaults": MAKES_UP}, False),
        ({"defaults": MAKES_UP}, {"catch_up": "all"}, False),
    ],
)
def test_a_task_is_submitted_again_unless_it_states_another_behaviour(
    stored: dict[str, Any], submitted: dict[str, Any], is_same: bool
) -> None:
    assert (align_defaults(TaskSpec(**submitted), TaskSpec(**stored)) == TaskSpec(**stored)) == is_same


@pytest.mark.parametrize("keys", [PLAIN_DEFAULTS, {"defaults": MAKES_UP}])
def test_defaults_are_no_part_of_the_fingerprint_so_the_previous_version_agrees_on_it(keys: dict[str, Any]) -> None:
    edited = DesiredState(spec=msgspec.json.encode(TaskSpec(source=API, **keys)), spec_revision=1)
    assert apply_spec_changes(msgspec.json.encode(TaskSpec(source=API)), edited).compute_fingerprint() == ""

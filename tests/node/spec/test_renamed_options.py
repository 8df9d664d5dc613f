"""A renamed option works in both spellings, and the mesh stores the same bytes for both as 1.0.0 did."""

import json
from typing import Any

import msgspec
import pytest

from node.services.tasks.control import extract_spec_identity
from node.spec.check import CheckedSpec
from node.spec.problems import InvalidSpec
from plugins.http.options import HttpOptions
from plugins.option_decoding import decode_options
from tests.node.spec.test_ignored_options import CSV, HTTP, REDIS, REGISTRY, SQLITE, make_checker, make_task

MONGO = {"plugin": "mongodb", "url": "mongodb://example.org/shop", "collection": "c"}
MYSQL = {"plugin": "mysql-changes", "url": "mysql://user@example.org/shop", "table": "t"}
LOGIN = {"type": "login", "url": "https://example.org/login"}
ACTIONS = {"records": "accept", "nothing": "ignore", "wait": "wait", "again": "retry", "error": "fail"}
OLD_ENDPOINT = {
    "more": "go",
    "answers": [
        *({"status": 404, "means": old} for old in ACTIONS),
        {"status": 409, "means": "wait", "after": 5},
    ],
}
NEW_ENDPOINT = {
    "has_more": "go",
    "response_actions": [
        *({"status": 404, "action": new} for new in ACTIONS.values()),
        {"status": 409, "action": "wait", "retry_after": 5},
    ],
}
OLD_QUEUE, NEW_QUEUE = (
    {"existing": False, "idle": "never"},
    {"initial_snapshot": False, "idle_timeout": "never"},
)
OLD_TYPES, NEW_TYPES = {"types": {"instant": "instant"}}, {"types": {"instant": "timestamp"}}
PARENT = {"url": HTTP["url"], "params": {"more": "instant", "has_more": 1}}
RENAMES: list[tuple[str, dict[str, Any], dict[str, Any], dict[str, Any]]] = [
    ("sink", {**SQLITE, "key": ["id"], "mode": "upsert"}, {"gone": "mark"}, {"on_delete": "soft_delete"}),
    ("sink", MONGO, {"types": {"id": "id"}}, {"types": {"id": "objectid"}}),
    ("sink", {"plugin": "parquet", "path": "out"}, OLD_TYPES, NEW_TYPES),
    ("sink", HTTP, {"batch": 1}, {"batch_size": 1}),
    ("transform", {"plugin": "fields"}, OLD_TYPES, NEW_TYPES),
    ("source", CSV, {"fill": True, **OLD_TYPES}, {"null_padding": True, **NEW_TYPES}),
    ("source", MYSQL, OLD_QUEUE, NEW_QUEUE),
    ("source", {**MONGO, "plugin": "mongodb-changes"}, OLD_QUEUE, NEW_QUEUE),
    ("source", {**REDIS, "plugin": "redis-stream", "key": "k"}, OLD_QUEUE, NEW_QUEUE),
    ("source", {**REDIS, "plugin": "redis-list", "key": "k"}, {"idle": 1}, {"idle_timeout": 1}),
    (
        "source",
        {"plugin": "rabbitmq", "url": "amqp://example.org", "queue": "q"},
        {"idle": 1},
        {"idle_timeout": 1},
    ),
    ("source", HTTP, {**OLD_ENDPOINT, "add": {"add": 1}}, {**NEW_ENDPOINT, "add_fields": {"add": 1}}),
    ("source", HTTP, {"parent": PARENT | OLD_ENDPOINT}, {"parent": PARENT | NEW_ENDPOINT}),
    ("source", HTTP, {"parent": [PARENT | OLD_ENDPOINT]}, {"parent": [PARENT | NEW_ENDPOINT]}),
    ("source", HTTP, {"auth": {**LOGIN, "take": "t"}}, {"auth": {**LOGIN, "token_path": "t"}}),
]
"""The section, the other options, the options as 1.0.0 spelled them, and as they are spelled now."""


def build_task(section: str, table: dict[str, Any]) -> dict[str, Any]:
    is_stream = section == "source" and table["plugin"] not in ("csv", "http")
    changes = {section: [table] if section == "transform" else table}
    return make_task({**changes, "mode": "incremental" if is_stream else "full"})


def check_task(section: str, table: dict[str, Any]) -> CheckedSpec:
    return make_checker().check_task_object(build_task(section, table))


@pytest.mark.parametrize(("section", "table", "old", "new"), RENAMES)
def test_both_spellings_are_stored_in_the_old_one(
    section: str, table: dict[str, Any], old: dict[str, Any], new: dict[str, Any]
) -> None:
    before, after = check_task(section, table | old), check_task(section, table | new)
    assert before.data == after.data
    assert json.loads(after.data)[section] in (table | old, [table | old])
    assert before.hints
    assert not after.hints


def test_the_plugin_reads_a_stored_task_in_the_new_spelling() -> None:
    stored = decode_options(HttpOptions, {"url": HTTP["url"], "parent": PARENT | OLD_ENDPOINT})
    assert stored == msgspec.convert({"url": HTTP["url"], "parent": PARENT | NEW_ENDPOINT}, HttpOptions)


def test_a_hint_names_the_place_and_both_spellings() -> None:
    name, value = check_task("sink", {**SQLITE, "key": ["id"], "gone": "mark"}).hints
    assert name.startswith("sink.gone: gone is the old spelling of on_delete;")
    assert value.startswith('sink.gone: "mark" is the old spelling of "soft_delete";')


def test_both_spellings_at_once_are_an_error() -> None:
    with pytest.raises(InvalidSpec) as caught:
        check_task("sink", {**SQLITE, "key": ["id"], "gone": "delete", "on_delete": "delete"})
    (item,) = caught.value.items
    assert (item.pointer, item.remedy) == ("/sink/gone", "remove gone")
    assert "on_delete" in item.message


def test_the_shortcut_for_similar_tasks_gives_the_same_result() -> None:
    checker = make_checker()
    for options in (OLD_ENDPOINT, NEW_ENDPOINT, OLD_ENDPOINT, {}):
        task = {"source": HTTP | options, "sink": {**HTTP, "batch": 1}}
        assert checker.check_line(json.dumps(task).encode()) == make_checker().check_task_object(task)


def test_changing_a_renamed_operational_option_starts_no_new_generation() -> None:
    first, second, other = (
        extract_spec_identity(check_task("source", MYSQL | options).spec, REGISTRY)
        for options in ({"idle": 1}, {"idle_timeout": 2}, {"initial_snapshot": False})
    )
    assert first == second != other

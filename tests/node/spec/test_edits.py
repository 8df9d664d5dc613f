"""Edits that two replicas accept without knowing of each other give the same task on both."""

import json
from typing import Any

import msgspec
import pytest

from collect_node.schema.tasks import Task
from node.spec.masks import keep_masks
from tests.node.core.harness import CoreHarness

SPEC: dict[str, Any] = {
    "name": "orders",
    "schedule": "0 3 * * *",
    "source": {"plugin": "sql", "url": "postgresql://db/shop", "table": "orders", "password": {"secret": "PG"}},
    "sink": [{"plugin": "sqlite", "path": "lake:shop.db", "table": "orders"}],
}
Command = tuple[str, dict[str, Any]]


def fields(**options: Any) -> dict[str, Any]:
    return {"plugin": "fields", **options}


def edit(*, generation: int = 0, **changes: Any) -> Command:
    spec = {key: value for key, value in (SPEC | changes).items() if value is not None}
    return "replace", {"spec": json.dumps(spec).encode(), "generation": generation, "edited": True}


def merge_replicas(first: Command, second: Command) -> tuple[CoreHarness, str]:
    """Let two replicas take one command each, the second a moment later. Returns the first, once both have both."""
    harnesses = [CoreHarness("a"), CoreHarness("b", now=101.0)]
    harnesses[0].set_members()
    (task,) = harnesses[0].submit(json.dumps(SPEC).encode(), name="orders")
    for envelope in harnesses[0].log.values():
        harnesses[1].core.load_envelope(envelope)
    harnesses[1].set_members()
    for harness, (kind, arguments) in zip(harnesses, (first, second), strict=True):
        harness.send_command(task, kind, **arguments)
    for harness, other in (harnesses, harnesses[::-1]):
        for envelope in other.log.values():
            harness.core.load_envelope(envelope)
    assert harnesses[0].get_reader(task).effective == harnesses[1].get_reader(task).effective
    return harnesses[0], task


def show_merged_task(first: Command, second: Command) -> Task:
    harness, task = merge_replicas(first, second)
    return harness.get_reader(task).describe_task()


def list_lost(task: Task) -> dict[str, Any]:
    return {lost.part: lost.value for lost in task.lost_edits}


@pytest.mark.parametrize("order", [1, -1])
def test_edits_of_different_parts_both_survive(order: int) -> None:
    dropped = edit(generation=1, transform=[fields(drop=["card"])], limits={"concurrency": 2})
    task = show_merged_task(*[dropped, edit(schedule="0 5 * * *", limits={"rate": 9.0})][::order])
    assert task.spec["transform"] == [fields(drop=["card"])]
    assert task.spec["schedule"] == "0 5 * * *"
    assert task.spec["limits"] == {"concurrency": 2, "rate": 9.0}
    assert task.warnings == []


@pytest.mark.parametrize("order", [1, -1])
def test_a_patch_survives_a_concurrent_replacement(order: int) -> None:
    task = show_merged_task(*[("priority", {"priority": 9}), edit(schedule="0 5 * * *")][::order])
    assert (task.priority, task.spec["schedule"], task.lost_edits) == (9, "0 5 * * *", [])


def test_the_lost_edit_is_shown_until_the_next_edit() -> None:
    harness, task = merge_replicas(edit(schedule="0 4 * * *"), edit(schedule="0 5 * * *"))
    shown = harness.get_reader(task).describe_task()
    assert shown.spec["schedule"] == "0 5 * * *"
    assert list_lost(shown) == {"schedule": "0 4 * * *"}
    assert 'set schedule = "0 4 * * *" lost' in shown.warnings[0]
    harness.send_command(task, "replace", spec=msgspec.json.encode(shown.spec), edited=True)
    assert harness.get_reader(task).describe_task().warnings == []


def test_concurrent_patches_of_one_key_show_the_lost_one() -> None:
    task = show_merged_task(("priority", {"priority": 1}), ("priority", {"priority": 9}))
    assert (task.priority, list_lost(task)) == (9, {"priority": 1})


@pytest.mark.parametrize("order", [1, -1])
def test_the_edit_that_started_over_wins_an_invalid_merge(order: int) -> None:
    task = show_merged_task(
        *[edit(generation=1, schedule=None, transform=[fields(drop=["a"])]), edit(overlap="queue")][::order]
    )
    assert task.spec["transform"] == [fields(drop=["a"])]
    assert list_lost(task) == {"overlap": "queue"}
    assert "has no effect without a schedule" in task.lost_edits[0].reason


def test_a_dropped_field_stays_dropped_if_plugins_refuse_the_merge() -> None:
    keyed = [SPEC["sink"][0] | {"key": ["email"], "mode": "upsert"}]
    task = show_merged_task(
        edit(generation=1, transform=[fields(drop=["email"])], priority=2), edit(generation=1, sink=keyed)
    )
    assert task.spec["transform"] == [fields(drop=["email"])]
    assert list_lost(task) == {"priority": 2}


@pytest.mark.parametrize(
    "winner",
    [
        {"source": {"plugin": "sql", "url": "postgresql://db/other", "schema": "public"}},
        {"source": {"plugin": "sql", "url": "postgresql://db/shop", "schema": "public"}, "schedule": None},
    ],
    ids=["another source", "invalid together"],
)
def test_excluded_tables_stay_out_if_the_whole_source_loses(winner: dict[str, Any]) -> None:
    source = {"plugin": "sql", "url": "postgresql://db/shop", "schema": "public", "exclude": ["cards"]}
    sink = [SPEC["sink"][0] | {"table": "{stream}"}]
    loser = edit(source=source, sink=sink, streams={"staff": {"skip": True}}, overlap="queue", generation=1)
    task = show_merged_task(loser, edit(generation=1, sink=sink, **winner))
    assert task.spec["source"] == winner["source"] | {"exclude": ["cards"]}
    assert task.spec["streams"] == {"staff": {"skip": True}}


def test_a_function_that_sees_the_masked_fields_of_the_loser_is_reported() -> None:
    masked = edit(generation=1, transform=[fields(mask={"card": "redact"})])
    function = {"plugin": "python", "function": "shop:enrich"}
    task = show_merged_task(masked, edit(generation=1, transform=[function]))
    assert task.spec["transform"] == [function, fields(mask={"card": "redact"})]
    assert "does not copy their values" in task.warnings[0]
    assert "copy" not in show_merged_task(masked, edit(generation=1, transform=[fields(drop=["x"])])).warnings[0]


def test_a_lost_expression_is_reported_as_a_possible_mask() -> None:
    hashed = edit(generation=1, transform=[fields(compute={"email": "md5(email)"})])
    task = show_merged_task(hashed, edit(generation=1, transform=[fields(drop=["card"])]))
    assert "compute, set and where do not" in task.warnings[0]


def test_two_new_sinks_are_not_mixed_into_a_third() -> None:
    moved = [SPEC["sink"][0] | {"path": "lake:other.db"}]
    renamed = [SPEC["sink"][0] | {"table": "users"}]
    task = show_merged_task(edit(generation=1, sink=moved), edit(generation=1, sink=renamed))
    assert task.spec["sink"] == renamed
    assert list_lost(task) == {"sink": moved}


def test_a_lost_url_is_shown_without_its_password() -> None:
    sources = [SPEC["source"] | {"url": f"postgresql://ann:{word}@db/shop"} for word in ("hunter2", "other")]
    task = show_merged_task(edit(source=sources[0]), edit(source=sources[1]))
    assert list(list_lost(task)) == ["source.url"]
    assert b"hunter2" not in msgspec.json.encode(task)


@pytest.mark.parametrize(
    ("winner", "loser", "added"),
    [
        (fields(drop=["a"]), fields(mask={"a": "redact"}), None),
        (fields(keep=["id"]), fields(drop=["a"]), None),
        (fields(mask={"a": "redact"}), fields(drop=["b"]), fields(drop=["b"])),
        (fields(mask={"a": "last4"}), fields(mask={"a": "redact"}), fields(mask={"a": "redact"})),
        (fields(rename={"a": "b"}), fields(mask={"a": "hash"}, mask_key="k"), fields(mask={"b": "hash"}, mask_key="k")),
        (fields(keep=["id", "a"]), fields(keep=["id", "b"]), fields(keep=["id"])),
        (fields(drop=["a"], stream="x"), fields(drop=["a"], stream="y"), fields(drop=["a"], stream="y")),
    ],
)
def test_the_winner_hides_what_the_loser_hid(winner: dict[str, Any], loser: dict[str, Any], added: Any) -> None:
    assert keep_masks([winner], [loser], []) == ([winner, added] if added else [winner])

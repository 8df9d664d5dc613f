"""One real node: records that are changed on their way, and those that cannot be."""

import csv
import json
import shutil
import tomllib
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.tasks import Task
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end

pytestmark = [pytest.mark.costly, pytest.mark.processes]

EXAMPLES = Path(__file__).parents[2] / "examples"


def read_jsonl(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


async def test_the_storms_example_filters_renames_and_converts(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ["a"]) as mesh:
        shutil.copytree(EXAMPLES / "data", mesh.root / "examples" / "data")
        task = await submit_task(mesh.nodes[0], tomllib.loads((EXAMPLES / "storms.toml").read_text()))
        done = await wait_for_end(mesh.nodes[0], task.id)
        records = read_jsonl(mesh.root / "out" / "storms.jsonl")
    with (EXAMPLES / "data" / "weather.csv").open(newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["wind_speed"] != "NA"]
    expected = [
        {
            "airport": row["origin"],
            "wind_speed": float(row["wind_speed"]),
            "wind_gust": None if row["wind_gust"] == "NA" else float(row["wind_gust"]),
            "hour": row["time_hour"],
            "unit": "mph",
        }
        for row in rows
        if float(row["wind_speed"]) >= 30
    ]
    assert sorted(records, key=str) == sorted(expected, key=str)
    assert done.run is not None
    assert done.run.records.written == len(expected) > 0
    assert done.run.records.skipped == done.run.records.read - len(expected)


async def test_a_value_that_does_not_fit_is_mended_and_replayed(tmp_path: Path) -> None:
    """The first transform has changed the record already, and does not do it again."""
    spec = {
        "name": "l",
        "source": {"plugin": "csv", "path": "rows.csv"},
        "transform": [
            {"plugin": "fields", "rename": {"a": "b", "b": "a"}},
            {"plugin": "fields", "types": {"b": "integer"}},
        ],
        "sink": {"plugin": "jsonl", "path": "out.jsonl"},
    }
    async with Mesh(tmp_path, ["a"]) as mesh:
        (mesh.root / "rows.csv").write_text("a,b\n1,x\ntwo,y\n")
        node = mesh.nodes[0]
        task = await submit_task(node, spec)
        assert (await wait_for_end(node, task.id)).state == "partial"
        async with node.open_client() as client:
            (letter,) = (await client.list_dead_letters(task.id)).items
            assert letter.reason == "b: 'two' is not a whole number"
            assert letter.record == {"b": "two", "a": "y"}
            edited = {"id": letter.id, "record": {"b": "2", "a": "y"}}
            await client.control_task(task.id, "retry", {"letters": [edited]})
            assert (await wait_for_end(node, task.id)).state == "succeeded"
        rows = read_jsonl(mesh.root / "out.jsonl")
    assert rows == [{"b": 1, "a": "x"}, {"b": 2, "a": "y"}]


async def test_new_fields_are_frozen_discarded_or_evolved_by_policy(tmp_path: Path) -> None:
    """A field appears after the first run. The cursor stays when only the policy changes."""
    spec: dict[str, Any] = {
        "name": "s",
        "mode": "incremental",
        "incremental": {"field": "id"},
        "source": {"plugin": "jsonl", "path": "rows.jsonl"},
        "transform": [{"plugin": "schema", "new_fields": "freeze"}],
        "sink": {"plugin": "jsonl", "path": "out.jsonl"},
    }
    async with Mesh(tmp_path, ["a"]) as mesh:
        node, rows = mesh.nodes[0], mesh.root / "rows.jsonl"
        rows.write_text('{"id": 1}\n')
        task = await submit_task(node, spec)
        first = await wait_for_end(node, task.id)
        assert first.run is not None
        assert first.run.new_fields == {"": ["id"]}

        async with node.open_client() as client:

            async def run_with_policy(policy: str, action: str, row: str = "") -> Task:
                with rows.open("a") as file:
                    file.write(row)
                spec["transform"][0]["new_fields"] = policy
                changed = await client.replace_task(task.id, spec, yes=True)
                assert changed.warnings == []
                await client.control_task(task.id, action)
                return await wait_for_end(node, task.id)

            frozen = await run_with_policy("freeze", "run", '{"id": 2, "size": 7}\n')
            assert frozen.state == "failed"
            assert "the source has a new field 'size'" in (frozen.reason or "")
            assert read_jsonl(mesh.root / "out.jsonl") == [{"id": 1}]

            for action, row in (("retry", ""), ("run", '{"id": 3, "size": 7}\n')):
                left_out = await run_with_policy("discard", action, row)
                assert left_out.run is not None
                assert left_out.run.records.dropped == {"values of the new field 'size' (7)": 1}

            passed = await run_with_policy("evolve", "run", '{"id": 4, "size": 8}\n')
            assert passed.run is not None
            assert passed.run.new_fields == {"": ["size"]}
        assert read_jsonl(mesh.root / "out.jsonl") == [{"id": 1}, {"id": 2}, {"id": 3}, {"id": 4, "size": 8}]

"""One real node: a named task that is submitted again when it is over, in whatever way it ended."""

from pathlib import Path
from typing import Any

import pytest

from tests.plugins.sample_data import read_published_jsonl
from tests.scenarios.mesh import Mesh, submit_task, wait_for_end

pytestmark = [pytest.mark.costly, pytest.mark.processes]


async def test_an_incremental_task_that_ended_with_dead_letters_goes_on(tmp_path: Path) -> None:
    spec: dict[str, Any] = {
        "name": "again",
        "mode": "incremental",
        "incremental": {"field": "id"},
        "source": {"plugin": "jsonl", "path": "rows.jsonl"},
        "sink": {"plugin": "jsonl", "path": "out"},
    }
    async with Mesh(tmp_path, ["a"]) as mesh:
        node, rows = mesh.nodes[0], mesh.root / "rows.jsonl"
        rows.write_text('{"id": 1}\nbroken\n{"id": 2}\n')
        first = await wait_for_end(node, (await submit_task(node, spec)).id)
        assert first.state == "partial", first
        rows.write_text('{"id": 1}\n{"id": 2}\n{"id": 3}\n')
        await submit_task(node, spec)
        second = await wait_for_end(node, first.id)
        assert first.run is not None
        assert second.run is not None
        assert second.run.id != first.run.id
        assert (second.state, second.run.records.written) == ("succeeded", 1)


async def test_an_incremental_task_collects_all_again_if_it_is_forced_to(tmp_path: Path) -> None:
    """Old records were corrected at the source. After that the task is incremental as before."""
    spec: dict[str, Any] = {
        "name": "forced",
        "mode": "incremental",
        "incremental": {"field": "id"},
        "source": {"plugin": "jsonl", "path": "rows.jsonl"},
        "sink": {"plugin": "jsonl", "path": "out"},
    }
    async with Mesh(tmp_path, ["a"]) as mesh, mesh.nodes[0].open_client() as client:
        node, rows = mesh.nodes[0], mesh.root / "rows.jsonl"
        rows.write_text('{"id": 1, "v": 1}\n')
        await wait_for_end(node, (await submit_task(node, spec)).id)
        rows.write_text('{"id": 1, "v": 2}\n')
        await wait_for_end(node, (await client.submit_task(spec, force=True, yes=True)).id)
        assert read_published_jsonl(mesh.root / "out") == [{"id": 1, "v": 2}]
        rows.write_text('{"id": 1, "v": 3}\n{"id": 2, "v": 3}\n')
        await wait_for_end(node, (await submit_task(node, spec)).id)
        assert [row["v"] for row in read_published_jsonl(mesh.root / "out")] == [2, 3]


async def test_a_task_that_is_replaced_says_what_becomes_of_its_rows(tmp_path: Path) -> None:
    spec: dict[str, Any] = {
        "name": "put",
        "source": {"plugin": "jsonl", "path": "rows.jsonl"},
        "sink": {"plugin": "jsonl", "path": "out"},
    }
    async with Mesh(tmp_path, ["a"]) as mesh, mesh.nodes[0].open_client() as client:
        (mesh.root / "rows.jsonl").write_text('{"id": 1}\n')
        await submit_task(mesh.nodes[0], spec)
        slight = await client.replace_task("put", {**spec, "priority": 7}, yes=True)
        assert slight.warnings == []
        other = {**spec, "source": {**spec["source"], "stream": "label"}}
        (warning,) = (await client.replace_task("put", other, yes=True)).warnings
        assert "replaces everything collected" in warning
        source = {"plugin": "http", "url": "http://api.invalid/"}
        await client.replace_task("put", {**spec, "source": source}, yes=True)
        assert (
            await client.replace_task("put", {**spec, "source": {**source, "timeout": 60}}, yes=True)
        ).warnings == []


async def test_changing_the_range_field_resets_the_coverage(tmp_path: Path) -> None:
    spec: dict[str, Any] = {
        "name": "r",
        "mode": "range",
        "range": {"field": "id", "from": 0, "to": 10},
        "source": {"plugin": "jsonl", "path": "rows.jsonl"},
        "sink": {"plugin": "jsonl", "path": "out"},
    }
    async with Mesh(tmp_path, ["a"]) as mesh, mesh.nodes[0].open_client() as client:
        node = mesh.nodes[0]
        (mesh.root / "rows.jsonl").write_text('{"id": 1, "day": 20}\n{"id": 20, "day": 1}\n')
        await wait_for_end(node, (await submit_task(node, spec)).id)
        other = {**spec, "range": {"field": "day", "from": 0, "to": 10}}
        (warning,) = (await client.replace_task("r", other, yes=True)).warnings
        assert "replaces everything collected" in warning
        await wait_for_end(node, (await submit_task(node, other)).id)
        assert [row["id"] for row in read_published_jsonl(mesh.root / "out")] == [20]

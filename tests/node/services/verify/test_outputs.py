"""A published folder against its manifest and its commit records, with the real sink."""

import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.plugin.testing import FolderRoots
from node.execution.host import roots
from node.services.verify.outputs import CheckFolder, FolderCheck, ListOutputs, SlotInspector
from plugins.catalog.registry import Registry
from plugins.files.formats.jsonl import JsonlSink
from plugins.files.writing.manifest import MANIFEST_FILE
from sharding.ids import parse_task_id
from tests.node.core.harness import CoreHarness, make_node_info, make_spec
from tests.node.host import archive_submission, open_host
from tests.support.file_sinks import R1, R2, ROWS, write_run

INTACT_RESULT = {"runs": {R1: 30, R2: 3}, "parts": 2, "problems": [], "repaired": False}


async def publish_two_runs(base: Path) -> Path:
    await write_run(base, R1, ROWS)
    await write_run(base, R2, ROWS[:3])
    return base / "out"


def check_folder(folder: Path, **how: bool) -> dict[str, Any]:
    result = dict(JsonlSink.verify(FolderRoots(folder), "", "t", **{"deep": True, "repair": False, **how}))
    return {name: result[name] for name in INTACT_RESULT}


async def test_an_intact_folder_has_no_problems_and_is_not_changed(tmp_path: Path) -> None:
    folder = await publish_two_runs(tmp_path)
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert check_folder(folder, repair=True) == INTACT_RESULT
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize("content", [None, b"", b"{", b'{"task": "t", "parts": []}'])
async def test_a_manifest_is_rebuilt_from_the_commit_records(tmp_path: Path, content: bytes | None) -> None:
    folder = await publish_two_runs(tmp_path)
    whole = (folder / MANIFEST_FILE).read_bytes()
    if content is None:
        (folder / MANIFEST_FILE).unlink()
    else:
        (folder / MANIFEST_FILE).write_bytes(content)
    result = check_folder(folder)
    assert [problem[0] for problem in result["problems"] if problem[1] == MANIFEST_FILE] == ["manifest"]
    assert not result["repaired"]
    result = check_folder(folder, repair=True)
    assert (result["repaired"], result["runs"]) == (True, INTACT_RESULT["runs"])
    assert (folder / MANIFEST_FILE).read_bytes() == whole
    assert check_folder(folder) == INTACT_RESULT


async def test_a_manifest_is_not_rebuilt_from_some_of_the_commit_records(tmp_path: Path) -> None:
    """A manifest made of the rest would drop parts that are there."""
    folder = await publish_two_runs(tmp_path)
    whole = (folder / MANIFEST_FILE).read_bytes()
    shutil.rmtree(folder / "_commits" / "@log")
    result = check_folder(folder, repair=True)
    assert [problem[:2] for problem in result["problems"]] == [("manifest", "_commits")]
    assert not result["repaired"]
    assert (folder / MANIFEST_FILE).read_bytes() == whole


async def test_the_folder_of_another_task_is_left_alone(tmp_path: Path) -> None:
    folder = await publish_two_runs(tmp_path)
    whole = (folder / MANIFEST_FILE).read_bytes()
    result = JsonlSink.verify(FolderRoots(folder), "", "other", deep=True, repair=True)
    assert result["problems"] == [("manifest", MANIFEST_FILE, "belongs to task t")]
    assert (folder / MANIFEST_FILE).read_bytes() == whole


async def test_parts_are_counted_measured_and_hashed(tmp_path: Path) -> None:
    folder = await publish_two_runs(tmp_path)
    first, second = (part["file"] for part in json.loads((folder / MANIFEST_FILE).read_bytes())["parts"])
    data = bytearray((folder / first).read_bytes())
    data[0] ^= 1
    (folder / first).write_bytes(data)
    assert check_folder(folder, deep=False) == INTACT_RESULT
    assert [problem[:2] for problem in check_folder(folder)["problems"]] == [("part", first)]
    (folder / second).unlink()
    (folder / "stranger.jsonl").touch()
    shown = {file: what for _, file, what in check_folder(folder, deep=False)["problems"]}
    assert shown == {
        second: "is missing, with 3 rows",
        "stranger.jsonl": "is in the folder and not in the manifest",
    }


async def test_archived_tasks_are_checked_as_well(tmp_path: Path) -> None:
    harness = CoreHarness()
    harness.set_members()
    able = msgspec.structs.replace(make_node_info("a"), plugins={"source:solo": "1", "sink:jsonl": "1"})
    harness.core.handle_message(harness.name, able, harness.now, harness.wall)
    (task,) = harness.submit(make_spec(sink=[{"plugin": "jsonl", "path": "out"}]))
    harness.end_job(harness.only_job("solo", task), written=7)
    harness.advance()
    assert harness.run_state(task) == "succeeded"
    at = parse_task_id(task)
    assert at is not None
    async with open_host(harness, tmp_path) as host:
        archive_submission(host.driver.compactor, at.slot, at.submission)
        assert at.submission not in harness.core.replicator.ensure_ledger(at.slot).submissions
        registry, call = Registry.from_entry_points(), ListOutputs(list(range(8)), (-1, "", -1))
        page = await SlotInspector(harness.core, host.driver, registry).list_outputs(call)
    assert "plugins" not in page["tasks"][0]
    assert [(entry["id"], entry["written"]) for entry in page["tasks"]] == [(task, {"0-submit": 7})]


async def test_a_sink_checks_its_folder_itself() -> None:
    class OwnSink(JsonlSink):
        @staticmethod
        def verify(roots: Any, folder: str, task: str, *, deep: bool, repair: bool) -> Any:
            return {"folder": folder, "parts": 7}

    registry = Registry()
    registry.add("sink", "own", OwnSink)
    call = CheckFolder("out", "t", deep=False, repair=False, plugin="own")
    assert (await FolderCheck(registry, roots.FolderRoots({}))._check_folder(call))["parts"] == 7
    assert b"plugin" not in msgspec.json.encode(CheckFolder("out", "t", deep=False, repair=False))

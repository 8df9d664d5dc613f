"""A destination that another version has written is refused, and stays as it is."""

import contextlib
import json
import shutil
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.state_format import STATE_FORMAT
from collect_node.plugin import Batch, Checkpoint, Permanent, RunSummary, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from node.execution.pipeline.task_identity import decode_identity
from plugins.catalog.registry import Registry

SINKS = {"jsonl": {"path": "out"}, "delta": {"path": "out"}, "sql": {"path": "out/x.db", "table": "t"}}


async def load_run(folder: Path, plugin: str, run: str) -> None:
    sink: Any = Registry.from_entry_points().get_sink(plugin)()
    await sink.initialize(make_context(sink.Options(**SINKS[plugin]), roots=FolderRoots(folder)))
    try:
        await sink.open(SinkContext(task="t", run=run, shard="0"))
        await sink.write(Batch("", [{"id": 1}], None, 1))
        await sink.commit(None, Checkpoint(1))
        await sink.publish(RunSummary(task="t", run=run, shards=["0"], records=1, complete=True))
    finally:
        await sink.shutdown()


def remove_format(output: Path, plugin: str) -> None:
    """Leave the state as the versions before 3.0.0 wrote it."""
    if plugin == "sql":
        with contextlib.closing(sqlite3.connect(output / "x.db")) as db:
            db.execute("ALTER TABLE _collect_targets DROP COLUMN state_format")
    elif plugin == "jsonl":
        (output / ".collect-owner").write_text('{"version": 1, "task": "t"}')
    else:
        for file in output.glob("_collect/*/task/*"):
            state = json.loads(file.read_bytes())
            del state["state_format"]
            file.write_text(json.dumps(state))


def read_files(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file() and not file.match("*.db-*")}


@pytest.mark.parametrize("plugin", SINKS)
async def test_an_older_state_is_refused_and_left_untouched(tmp_path: Path, plugin: str) -> None:
    await load_run(tmp_path, plugin, "r1")
    remove_format(tmp_path / "out", plugin)
    before = read_files(tmp_path)
    with pytest.raises(Permanent, match=r"older version .* Choose another sink, or delete"):
        await load_run(tmp_path, plugin, "r2")
    assert read_files(tmp_path) == before
    shutil.rmtree(tmp_path / "out")
    await load_run(tmp_path, plugin, "r2")


@pytest.mark.parametrize(("stored", "age"), [({}, "an older"), ({"state_format": STATE_FORMAT + 1}, "a newer")])
def test_the_identity_of_another_version_is_refused(stored: dict[str, int], age: str) -> None:
    identity = {"created_ms": 1, "request": "r", "generation": 0}
    assert decode_identity(json.dumps(identity | {"state_format": STATE_FORMAT})) is not None
    with pytest.raises(Permanent, match=f"written by {age} version"):
        decode_identity(json.dumps(identity | stored))

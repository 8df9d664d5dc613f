"""The newest version of each key stays, also if the keys do not fit into memory."""

import random
from types import SimpleNamespace
from typing import Any

import pytest

from collect_node.plugin import Batch
from node.execution.pipeline import versions


@pytest.mark.parametrize("remembered", [5, 1000])
async def test_no_older_version_follows_a_newer_one(remembered: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "MAX_REMEMBERED_KEYS", remembered)
    info = SimpleNamespace(spec=SimpleNamespace(sink=[{"key": ["id"]}]), scope=None, job=SimpleNamespace(cursor=None))
    plugins: Any = SimpleNamespace(info=info)
    older = versions.VersionFilter(plugins, 0, "n")

    chance = random.Random(1)
    rows = [{"id": chance.randrange(30), "n": chance.randrange(100)} for _ in range(300)]
    stored = {}
    for start in range(0, len(rows), 20):
        batch = await older.drop_older_records(Batch("", rows[start : start + 20], None, None))
        stored |= {row["id"]: row["n"] for row in batch.records}
    assert stored == {row["id"]: row["n"] for row in sorted(rows, key=lambda row: row["n"])}

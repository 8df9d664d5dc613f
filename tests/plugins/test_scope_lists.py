"""Every sink that keeps a list of scopes behaves like a dict, also with several writers."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin.testing import FolderRoots, make_context
from plugins.catalog.capabilities import SCOPE_DIGESTS
from plugins.files.formats.jsonl import JsonlSink
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase

SLOW = [pytest.param(place, marks=pytest.mark.slow) for place in ("a.duckdb", "postgresql", "mariadb")]


def list_names(folder: Path) -> list[str]:
    return [path.name for path in folder.rglob("*")]


@pytest.mark.parametrize("place", ["a.db", "out", "out/{stream}/rows", "out/all.jsonl", *SLOW])
async def test_no_write_is_lost(place: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    plugin: Any = JsonlSink if place.startswith("out") else SqlSink
    options = {} if plugin is JsonlSink else {"table": "{stream}"}
    if place in ("postgresql", "mariadb"):
        options["url"] = ScratchDatabase(request.getfixturevalue(place)).url
    else:
        options["path"] = place

    async def call(method: str, *arguments: object) -> Any:
        sink = plugin()
        await sink.initialize(make_context(plugin.Options(**options), roots=FolderRoots(tmp_path)))
        try:
            return await getattr(sink, method)(*arguments)
        finally:
            await sink.shutdown()

    everything = range(SCOPE_DIGESTS)
    assert await call("read_scopes", "task", everything) == []
    assert not list_names(tmp_path)
    listings = {digest: f"é😀'{digest}" for digest in (*range(300), SCOPE_DIGESTS - 1)}
    statuses = {digest: str(digest) * 70_000 for digest in range(4)}
    await call("write_scopes", "task", "listing", listings)
    await asyncio.gather(*(call("write_scopes", "task", "status", {key: text}) for key, text in statuses.items()))
    await call("write_scopes", "task", "listing", changes := {1: "changed", 7: ""})
    expected = [(text, statuses.get(digest, "")) for digest, text in (listings | changes).items() if text]
    assert await call("read_scopes", "task", everything) == expected
    assert await call("read_scopes", "task", range(2, 5)) == expected[2:5]
    assert await call("read_scopes", "other", everything) == []
    assert not any("{" in name for name in list_names(tmp_path))

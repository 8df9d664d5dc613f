"""An outside source declares its primary key in the schema of its batches. SQLite judges each copy."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.mesh import Mesh
from tests.support.keyed_source import CODE, STREAMS_CODE, KeyedDatabase, query_sqlite, read_rows
from tests.support.outside_plugins import install_plugin
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [pytest.mark.processes, pytest.mark.core]

IGNORING_CODE = "\nAcmeSource.may_have_batch_keys = False\n"
"""Makes the node ignore the key in the batches, as version 3.4.0 did."""


class Copy:
    """One incremental task on a real node, from a `KeyedDatabase` into the SQLite file `path`."""

    def __init__(self, mesh: Mesh, name: str, *, key: tuple[str, ...] = ("id",), has_streams: bool = False) -> None:
        self.node = mesh.nodes[0]
        self.source = KeyedDatabase(mesh.folder / f"{name}.db", key)
        self.path = mesh.root / f"{name}.db"
        self.tables = ["items", "others"] if has_streams else ["items"]
        self.task: dict[str, Any] = {
            "name": name,
            "mode": "incremental",
            "incremental": {"field": "version"},
            "source": {"plugin": "acme", "url": self.source.url},
            "sink": [{"plugin": "sqlite", "path": self.path.name, "table": "{stream}"}],
        }
        if has_streams:
            self.task["source"]["plugin"] = "several"
        else:
            self.task["source"]["table"] = "items"

    async def run(self, *, changes_rows: bool = True, full_refresh: bool = False) -> str:
        """Change the source and run the task. Returns its error and its warnings."""
        if changes_rows:
            self.source.change_rows()
        async with self.node.open_client() as client:
            await client.run(self.task, check=False, full_refresh=full_refresh, yes=True)
            task = await client.get_task(self.task["name"])
            streams = await client.get_streams(task.id)
        assert task.run is not None
        warnings = [*task.warnings, *(warning for stream in streams for warning in stream.warnings)]
        return " ".join(filter(None, [task.run.error, *warnings]))

    def equals_source(self) -> bool:
        return all(read_rows(self.path, table) == read_rows(self.source.path, table) for table in self.tables)


def install_sources(mesh: Mesh, suffix: str = "") -> None:
    install_plugin(mesh.folder / "site", CODE + suffix)
    mesh.nodes[0].tree = install_plugin(mesh.folder / "site", STREAMS_CODE + suffix, name="several")


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[Mesh]:
    mesh = Mesh(tmp_path, ["a"])
    install_sources(mesh)
    async with mesh:
        yield mesh


@pytest.mark.parametrize("has_streams", [False, True], ids=["one-table", "two-tables"])
async def test_changed_rows_are_updated_and_only_the_first_run_reads_ahead(mesh: Mesh, has_streams: bool) -> None:
    copy = Copy(mesh, "items", has_streams=has_streams)
    for changes_rows in (True, True, False, True):
        assert await copy.run(changes_rows=changes_rows) == ""
        assert copy.equals_source()
    assert copy.source.count_reads_ahead() == len(copy.tables)
    async with copy.node.open_client() as client:
        assert (await asyncio.wait_for(client.diff("items"), HANG_TIMEOUT)).state == "equal"

    # Another key could merge rows that differ, so nothing is written until the user has decided.
    stored = read_rows(copy.path)
    copy.source.declare_key(["id", "code"])
    assert "its key has changed from id to id, code" in await copy.run()
    assert read_rows(copy.path) == stored
    assert await copy.run(full_refresh=True) == ""
    assert copy.equals_source()


@pytest.mark.parametrize("has_streams", [False, True], ids=["one-table", "two-tables"])
async def test_a_source_that_begins_empty_gets_its_key_with_its_first_rows(mesh: Mesh, has_streams: bool) -> None:
    copy = Copy(mesh, "items", has_streams=has_streams)
    await copy.run(changes_rows=False)
    for _ in range(2):
        assert await copy.run() == ""
        assert copy.equals_source()


async def test_a_stated_mode_or_key_and_a_source_without_a_key_behave_as_before(mesh: Mesh) -> None:
    mixed = Copy(mesh, "mixed")
    history = {"plugin": "sqlite", "path": "history.db", "table": "items", "mode": "append"}
    stated = {"plugin": "sqlite", "path": "stated.db", "table": "items", "key": ["code"]}
    mixed.task["sink"] += [history, stated]
    keyless = Copy(mesh, "keyless", key=())
    assert await keyless.run() == ""
    assert "the copy has no key" in await keyless.run()
    keyless.task["expect"] = {"dismiss": "edited-row"}
    async with keyless.node.open_client() as client:
        await client.apply(keyless.task)
    assert await keyless.run(changes_rows=False) == ""
    assert await keyless.run() == ""
    for _ in range(3):
        assert await mixed.run() == ""

    assert mixed.equals_source()
    assert [len(read_rows(mesh.root / name)) for name in ("history.db", "stated.db", "keyless.db")] == [60, 60, 60]
    assert keyless.source.count_reads_ahead() == 1


async def test_the_key_follows_a_renaming_transform(mesh: Mesh) -> None:
    copy = Copy(mesh, "items")
    copy.task["transform"] = [{"plugin": "fields", "rename": {"id": "number"}}]
    for _ in range(2):
        assert await copy.run() == ""
    assert query_sqlite(copy.path, "SELECT number, code, version FROM items ORDER BY 1") == read_rows(copy.source.path)


async def test_an_earlier_copy_keeps_its_mode_until_a_full_refresh_and_says_so_once(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ["a"])
    install_sources(mesh, IGNORING_CODE)
    async with mesh:
        one, several = Copy(mesh, "one"), Copy(mesh, "several", has_streams=True)
        one.task["expect"] = {"dismiss": "edited-row"}
        for _ in range(2):
            assert await one.run() == ""
            assert "copied in full" in await several.run()

        await mesh.nodes[0].kill()
        install_sources(mesh)
        await mesh.nodes[0].start()
        await mesh.wait_until_ready()

        assert await one.run(changes_rows=False) == ""  # without a batch, the key is not known yet
        for copy in (one, several):
            assert "declares the key id, but this copy was begun without it" in await copy.run()
            assert "begun without it" not in await copy.run()
        assert await one.run() == ""
        assert len(read_rows(one.path)) == 100

        for copy in (one, several):
            assert await copy.run(full_refresh=True) == ""
            assert await copy.run() == ""
            assert copy.equals_source()

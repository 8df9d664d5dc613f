"""Backups with an unavailable store, with lost or damaged objects, and across midnight."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from collect_node import AsyncClient
from collect_node.schema.backup import BackupStatus, DrillResult
from node.base.clock import read_wall_ms
from node.features.backup import objects
from node.features.backup.objects import BackupEntry, BackupObject
from node.features.backup.replay import BackupReplay
from node.features.backup.stores import BackupStore
from node.startup.app import NodeApp
from state.facts import CommandFact, Fact, SubmitPart, encode_fact
from state.snapshot import StoredFact
from tests.node.features.backup.conftest import KEYS
from tests.node.running import make_local_config, wait_until_ready
from tests.plugins.buckets import Files
from tests.scenarios.mesh import wait_until

DAY_MS = 86_400_000
SPEC = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
SERIES = "m/1970-01-01/000000-"


@asynccontextmanager
async def run_node_with_backup(root: Path, url: str) -> AsyncIterator[AsyncClient]:
    app = NodeApp(
        make_local_config(root, "a", {"backup.url": url, "backup.recipients": KEYS.recipient, "backup.keep": "1d"})
    )
    await app.start()
    try:
        await wait_until_ready(app)
        async with AsyncClient([app.url]) as client:
            yield client
    finally:
        await app.stop()


async def run_drill(client: AsyncClient) -> DrillResult:
    (status,) = await client.request("POST", "/v1/backup/drill", list[BackupStatus])
    assert status.drill is not None
    return status.drill


def replay_backup(url: Path | str, at_ms: int = 1 << 42) -> BackupReplay:
    store = BackupStore(str(url))
    replay = BackupReplay(store, [KEYS.identity], at_ms)
    replay.read_mesh(*store.list_folders(""))
    return replay


def list_backed_up_tasks(url: Path | str, at_ms: int = 1 << 42) -> set[str | None]:
    return {history.submission.name for history in replay_backup(url, at_ms).iter_histories()}


def truncate_objects(folder: Path) -> None:
    for path in folder.rglob("*.age"):
        path.write_bytes(path.read_bytes()[:-1])


@pytest.mark.costly
async def test_a_node_drills_after_ten_minutes_then_weekly_and_soon_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("node.services.backup.service.read_boottime", clock)
    monkeypatch.setattr("node.services.backup.service.SHIP_INTERVAL", 0.01)
    (folder := tmp_path / "share").mkdir()
    async with run_node_with_backup(tmp_path, str(folder)) as client:

        async def has_read_clock() -> bool:
            return clock.call_count > 3

        async def get_last_series() -> str:
            last = (await client.request("GET", "/v1/backup", list[BackupStatus]))[0].last
            return str(last).rpartition("/")[0]

        async def get_drill_after(seconds: float) -> DrillResult | None:
            clock.return_value += seconds
            clock.reset_mock()
            await wait_until(has_read_clock, "the node has looked at its clock")
            return (await client.request("GET", "/v1/backup", list[BackupStatus]))[0].drill

        async def wait_for_drill(seconds: float, earlier: DrillResult | None) -> DrillResult:
            async def get_new_drill() -> DrillResult | None:
                drill = await get_drill_after(0)
                return None if drill == earlier else drill

            clock.return_value += seconds
            return await wait_until(get_new_drill, "the next drill")

        await client.submit_task(SPEC)
        assert await get_drill_after(599) is None
        first = await wait_for_drill(1, None)
        assert not first.problems
        truncate_objects(folder)
        assert await get_drill_after(7 * 86_400 - 1) == first
        damaged = await get_last_series()
        weekly = await wait_for_drill(1, first)

        async def is_rewritten() -> bool:
            return await get_last_series() != damaged

        await wait_until(is_rewritten, "the backup has been written again")
        repeated = await wait_for_drill(600, weekly)
        assert [bool(result.problems) for result in (weekly, repeated)] == [True, False]


@pytest.mark.costly
async def test_the_backup_heals_after_faults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.backup.service.MAX_LAG", 0.1)
    monkeypatch.setattr("node.services.backup.shipper.MAX_QUEUED_BYTES", 1)
    folder = tmp_path / "share"
    async with run_node_with_backup(tmp_path, str(folder)) as client:

        async def has_warning(text: str) -> bool:
            return text in repr(await client.get_cluster())

        for name in "abc":
            await client.submit_task({**SPEC, "name": name})
        await wait_until(lambda: has_warning("s behind"), "a warning of the lag")
        assert "there is no folder" in (await run_drill(client)).problems[0]
        folder.mkdir()
        assert (await run_drill(client)).problems == []
        assert list_backed_up_tasks(folder) == set("abc")

        truncate_objects(folder)
        *damaged, summary = (await run_drill(client)).problems
        assert damaged[0].endswith(".age is damaged")
        assert "facts are missing or differ" in summary
        assert await has_warning("failed its drill")
        assert (await run_drill(client)).problems == []

        for days in (2, 4):
            monkeypatch.setattr(
                "node.services.backup.shipper.read_wall_ms", lambda days=days: read_wall_ms() + days * DAY_MS
            )
            await run_drill(client)
    assert (list_backed_up_tasks(folder), replay_backup(folder).problems) == (set("abc"), [])
    assert len(list(folder.glob("*/*"))) == 2


async def test_a_bucket_takes_the_backup_and_keeps_its_objects(
    s3: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Files(s3)
    for name, value in {"ENDPOINT_URL": s3, "ACCESS_KEY_ID": "me", "SECRET_ACCESS_KEY": "secret"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    async with run_node_with_backup(tmp_path, "s3://files/in/here") as client:
        await client.submit_task({**SPEC, "name": "a"})
        assert (await run_drill(client)).problems == []
    store = BackupStore("s3://files/in/here")
    for name in store.list_objects(""):
        store.create_object(name, b"something else")
    assert list_backed_up_tasks("s3://files/in/here") == {"a"}
    with pytest.raises(OSError, match="bucket does not exist"):
        BackupStore("s3://absent").list_objects("")
    with pytest.raises(OSError, match="check the name of the bucket"):
        BackupStore("s3://absent").create_object("a", b"")


def write_backup_object(folder: Path, node: str, number: int, facts: dict[str, Fact], **more: Any) -> Path:
    """Write a backup object. Its `number` is also its timestamp in seconds."""
    name, at_ms = objects.make_object_name(SERIES + node, number), number * 1000
    entry = BackupEntry(at_ms, 0, [StoredFact(key, encode_fact(fact)) for key, fact in facts.items()])
    content = BackupObject(name=name, node=node, until_ms=at_ms, entries=[entry], **more)
    BackupStore(str(folder)).create_object(name, objects.encrypt_object(content, [KEYS.recipient]))
    return folder / name


def make_submit_facts(name: str, at_ms: int = 0) -> dict[str, Fact]:
    spec = b'{"source":{"plugin":"bench"},"sink":[{"plugin":"discard"}]}'
    return {f"b|{name}|0|n.1": SubmitPart("default", "key", at_ms, 0, 1, [spec], "n", name=name)}


def test_each_loss_is_named_and_costs_only_its_own_facts(tmp_path: Path) -> None:
    paths = [write_backup_object(tmp_path, "a", number, make_submit_facts(f"t{number}")) for number in range(1, 8)]
    write_backup_object(tmp_path, "b", 1, {}, peers={"a": f"{SERIES}a/000007.age", "c": None}, uncopied=2)
    paths[2].unlink()
    paths[3].write_bytes(paths[3].read_bytes()[:-20] + bytes(20))
    shutil.copy(paths[0], paths[4])
    paths[6].unlink()
    assert [problem.replace(SERIES, "") for problem in replay_backup(tmp_path).problems] == [
        "a/000003.age is missing",
        "a/000004.age is damaged",
        "a/000005.age has the content of a/000001.age",
        "a/000007.age is missing",
        "the backup has nothing from node c",
        "node b had not yet copied 2 of its slots",
    ]
    assert list_backed_up_tasks(tmp_path) == {"t1", "t2", "t6"}
    assert not [problem for problem in replay_backup(tmp_path, 1500).problems if ".age" in problem]


def test_a_name_that_was_forgotten_and_used_again_is_not_deleted(tmp_path: Path) -> None:
    write_backup_object(tmp_path, "a", 1, make_submit_facts("t", 1000))
    write_backup_object(tmp_path, "a", 2, {"w|t|x|n.1": CommandFact(1, "delete", 2000, [0])})
    write_backup_object(tmp_path, "a", 3, make_submit_facts("t", 3000))
    assert [list_backed_up_tasks(tmp_path, at_ms) for at_ms in (999, 1999, 2000, 3000)] == [set(), {"t"}, set(), {"t"}]

"""A store that is away, objects that are lost or damaged, and the turn of the day."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from collect_node import Client
from collect_node.schema.backup import BackupStatus, DrillResult
from node.app import App
from node.backup import objects
from node.backup.objects import Entry, Object
from node.backup.replay import Replay
from node.backup.stores import BackupStore
from node.clock import wall_ms
from state.facts import CommandFact, Fact, Part, encode
from state.snapshot import Kept
from tests.node.backup.conftest import KEYS
from tests.node.running import local_config, ready
from tests.plugins.buckets import Files
from tests.scenarios.mesh import until

DAY = 86_400_000
SPEC = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
SERIES = "m/1970-01-01/000000-"


@asynccontextmanager
async def backed_up(root: Path, url: str) -> AsyncIterator[Client]:
    app = App(local_config(root, "a", {"backup.url": url, "backup.recipients": KEYS.recipient, "backup.keep": "1d"}))
    await app.start()
    try:
        await ready(app)
        async with Client([app.url]) as client:
            yield client
    finally:
        await app.stop()


async def drill(client: Client) -> DrillResult:
    (status,) = await client.request("POST", "/v1/backup/drill", list[BackupStatus])
    assert status.drill is not None
    return status.drill


def replayed(url: Path | str, at_ms: int = 1 << 42) -> Replay:
    store = BackupStore(str(url))
    replay = Replay(store, [KEYS.identity], at_ms)
    replay.read_mesh(*store.folders(""))
    return replay


def names(url: Path | str, at_ms: int = 1 << 42) -> set[str | None]:
    return {history.entry.name for history in replayed(url, at_ms).histories()}


def damage(folder: Path) -> None:
    for path in folder.rglob("*.age"):
        path.write_bytes(path.read_bytes()[:-1])


async def test_a_node_drills_after_ten_minutes_then_weekly_and_soon_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("node.services.backup.service.boottime", clock)
    monkeypatch.setattr("node.services.backup.service.INTERVAL", 0.01)
    (folder := tmp_path / "share").mkdir()
    async with backed_up(tmp_path, str(folder)) as client:

        async def looked() -> bool:
            return clock.call_count > 3

        async def after(seconds: float) -> DrillResult | None:
            clock.return_value += seconds
            clock.reset_mock()
            await until(looked, "the node has looked at its clock")
            return (await client.request("GET", "/v1/backup", list[BackupStatus]))[0].drill

        await client.submit_task(SPEC)
        assert await after(599) is None
        first = await until(lambda: after(600 - clock.return_value), "the first drill")
        assert not first.problems
        damage(folder)
        assert await after(7 * 86_400 - 1) == first
        weekly, repeated = await after(1), await after(600)
        assert [one and bool(one.problems) for one in (weekly, repeated)] == [True, False]


async def test_the_backup_heals_after_faults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.backup.service.MOST_LAG", 0.1)
    monkeypatch.setattr("node.services.backup.shipper.MOST_WAITING", 1)
    folder = tmp_path / "share"
    async with backed_up(tmp_path, str(folder)) as client:

        async def warns(text: str) -> bool:
            return text in repr(await client.get_cluster())

        for name in "abc":
            await client.submit_task({**SPEC, "name": name})
        await until(lambda: warns("s behind"), "a warning of the lag")
        assert "there is no folder" in (await drill(client)).problems[0]
        folder.mkdir()
        assert (await drill(client)).problems == []
        assert names(folder) == set("abc")

        damage(folder)
        *damaged, summary = (await drill(client)).problems
        assert damaged[0].endswith(".age is damaged")
        assert "facts are missing or differ" in summary
        assert await warns("failed its drill")
        assert (await drill(client)).problems == []

        for days in (2, 4):
            monkeypatch.setattr("node.services.backup.shipper.wall_ms", lambda days=days: wall_ms() + days * DAY)
            await drill(client)
    assert (names(folder), replayed(folder).problems) == (set("abc"), [])
    assert len(list(folder.glob("*/*"))) == 2


async def test_a_bucket_takes_the_backup_and_keeps_its_objects(
    s3: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Files(s3)
    for name, value in {"ENDPOINT_URL": s3, "ACCESS_KEY_ID": "me", "SECRET_ACCESS_KEY": "secret"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    async with backed_up(tmp_path, "s3://files/in/here") as client:
        await client.submit_task({**SPEC, "name": "a"})
        assert (await drill(client)).problems == []
    store = BackupStore("s3://files/in/here")
    for name in store.names(""):
        store.create(name, b"something else")
    assert names("s3://files/in/here") == {"a"}
    with pytest.raises(OSError, match="bucket does not exist"):
        BackupStore("s3://absent").names("")
    with pytest.raises(OSError, match="check the name of the bucket"):
        BackupStore("s3://absent").create("a", b"")


def write(folder: Path, node: str, number: int, facts: dict[str, Fact], **more: Any) -> Path:
    """The object with this number is of this second."""
    name, at_ms = objects.object_name(SERIES + node, number), number * 1000
    entry = Entry(at_ms, 0, [Kept(key, encode(fact)) for key, fact in facts.items()])
    content = Object(name=name, node=node, until_ms=at_ms, entries=[entry], **more)
    BackupStore(str(folder)).create(name, objects.encrypted(content, [KEYS.recipient]))
    return folder / name


def submit(name: str, at_ms: int = 0) -> dict[str, Fact]:
    spec = b'{"source":{"plugin":"bench"},"sink":[{"plugin":"discard"}]}'
    return {f"b|{name}|0|n.1": Part("default", "key", at_ms, 0, 1, [spec], "n", name=name)}


def test_each_loss_is_named_and_costs_only_its_own_facts(tmp_path: Path) -> None:
    paths = [write(tmp_path, "a", number, submit(f"t{number}")) for number in range(1, 8)]
    write(tmp_path, "b", 1, {}, peers={"a": f"{SERIES}a/000007.age", "c": None}, uncopied=2)
    paths[2].unlink()
    paths[3].write_bytes(paths[3].read_bytes()[:-20] + bytes(20))
    shutil.copy(paths[0], paths[4])
    paths[6].unlink()
    assert [problem.replace(SERIES, "") for problem in replayed(tmp_path).problems] == [
        "a/000003.age is missing",
        "a/000004.age is damaged",
        "a/000005.age has the content of a/000001.age",
        "a/000007.age is missing",
        "the backup has nothing from node c",
        "node b had not yet copied 2 of its slots",
    ]
    assert names(tmp_path) == {"t1", "t2", "t6"}
    assert not [problem for problem in replayed(tmp_path, 1500).problems if ".age" in problem]


def test_a_name_that_was_forgotten_and_used_again_is_not_deleted(tmp_path: Path) -> None:
    write(tmp_path, "a", 1, submit("t", 1000))
    write(tmp_path, "a", 2, {"w|t|x|n.1": CommandFact(1, "delete", 2000, [0])})
    write(tmp_path, "a", 3, submit("t", 3000))
    assert [names(tmp_path, at_ms) for at_ms in (999, 1999, 2000, 3000)] == [set(), {"t"}, set(), {"t"}]

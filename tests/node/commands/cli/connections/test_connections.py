"""`collect connections`, and the commands that take the name of a connection, with a real PostgreSQL server."""

import asyncio
import json
import tomllib
from contextlib import closing
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from node.commands.terminal.failures import FAILED, USAGE
from tests.node.commands.cli.connections.commands import collect
from tests.node.running import RunningNode, wait_until_ready
from tests.support.connections import PASSWORD, create_shop

pytestmark = pytest.mark.slow
TASK = '[source]\nconnection = "shop"\ntable = "orders"\n[sink]\nplugin = "discard"\n'


def test_a_local_connection_is_used_and_sent_to_the_mesh(mesh: RunningNode, postgresql: str) -> None:
    url = asyncio.run(create_shop(postgresql, "local_shop", 1))
    collect("connections", "add", "shop", url, "--local", "--password-stdin", stdin=f"{PASSWORD}\n")
    file = Path("config/collect/connections.toml")
    assert file.stat().st_mode & 0o777 == 0o600
    assert tomllib.loads(file.read_text()) == {"shop": {"url": url, "password": PASSWORD}}
    assert "orders" in collect("connections", "streams", "shop", "--local")
    assert "only in your own file" in collect("connections", "test", "shop", code=FAILED)
    Path("task.toml").write_text(TASK)
    collect("copy", "task.toml")
    assert len(json.loads(collect("try", "task.toml", "-o", "json"))["records"]) == 5

    collect("copy", "shop", "lake/", "--save", "saved.toml")
    assert tomllib.loads(Path("saved.toml").read_text())["source"] == {
        "plugin": "sql",
        "connection": "shop",
        "schema": "*",
    }
    collect("connections", "add", "shop")
    collect("connections", "remove", "shop", "--local")
    collect("submit", "saved.toml", "--wait")
    collect("copy", "shop", "lake/")  # it finds the password in the data directory of the node
    for lake in (mesh.root / "lake", Path("lake")):
        assert sorted(pq.read_table(lake / "orders")["id"].to_pylist()) == [1, 2, 3, 4, 5]


@pytest.mark.campaign
def test_of_two_local_meshes_the_one_that_is_asked_decides(
    postgresql: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(RunningNode(tmp_path, "test")) as test, closing(RunningNode(tmp_path, "live")) as live:
        nodes = {1: test, 11: live}
        for first, node in nodes.items():
            node.run(wait_until_ready(node.app))
            url = asyncio.run(create_shop(postgresql, f"twin_{first}", first))
            collect("connections", "add", "twin", url, "--password-stdin", "--url", node.url, stdin=f"{PASSWORD}\n")
        for first, node in nodes.items():
            monkeypatch.setenv("COLLECT_URL", node.url)
            collect("copy", "twin", f"{first}/")
            assert sorted(pq.read_table(f"{first}/orders")["id"].to_pylist()) == [*range(first, first + 5)]
        monkeypatch.setenv("COLLECT_URL", "http://127.0.0.1:9")
        assert "define the connection twin differently" in collect("copy", "twin", "neither/", code=USAGE)


def test_errors_do_not_show_the_password() -> None:
    for url in (f"postgresql://me:{PASSWORD}@db/shop", f"unknown://me:{PASSWORD}@db/shop"):
        assert "w0rd" not in collect("connections", "add", "shop", url, "--local", code=USAGE)

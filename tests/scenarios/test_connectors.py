"""Real pip installs a tap on real nodes, from wheels that the test builds."""

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
import zipfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.access import TenantPolicy
from tests.scenarios.mesh import Mesh, Node, NodeSetup, submit_task, wait_for_end, wait_until

pytestmark = pytest.mark.processes

SOURCE = {"plugin": "singer", "program": "tap-shop", "config": {"refresh_token": {"secret": "TAP_SHOP_REFRESH_TOKEN"}}}
SINK = {"plugin": "sqlite", "path": "copy.db", "table": "{stream}"}


def build_wheel(index: Path, name: str, version: str, *, is_tap: bool = False) -> Path:
    module = name.replace("-", "_")
    info, requires = f"{module}-{version}.dist-info", "Requires-Dist: shop-library\n" * is_tap
    files = {
        f"{module}.py": Path(__file__).with_name("shop_tap.py").read_text() * is_tap,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {module}:main\n" * is_tap,
        f"{info}/RECORD": "",
    }
    with zipfile.ZipFile(wheel := index / f"{module}-{version}-py3-none-any.whl", "w") as archive:
        for path, text in files.items():
            archive.writestr(path, text)
    return wheel


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "index").mkdir()
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    variables = {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": folder, "HOME": tmp_path}
    for name, value in (variables | {"XDG_STATE_HOME": tmp_path / "state"}).items():
        monkeypatch.setenv(name, str(value))
    build_wheel(folder, "tap-shop", "1.0", is_tap=True)
    build_wheel(folder, "shop-library", "1.0")
    build_wheel(folder, "intruder", "1.0")
    return folder


def place_node(name: str) -> NodeSetup:
    """All nodes but `a` allow the tap."""
    return NodeSetup(wrap=["env", "COLLECT_EXEC__PACKAGES=tap-s*"] * (name != "a"), flags=("--profile", "lan"))


async def run_collect(folder: Path, *words: str) -> tuple[int, str]:
    command = [str(Path(sys.executable).with_name("collect")), *words]
    done = await asyncio.to_thread(subprocess.run, command, cwd=folder, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


async def wait_for_state(client: AsyncClient, node: str, state: str | None) -> None:
    async def has_state() -> bool:
        return {status.node: status.state for status in await client.list_connectors()}.get(node) == state

    await wait_until(has_state, f"the tap is {state} on {node}", every=0.3)


async def collect_on(mesh: Mesh, node: Node, **task: Any) -> tuple[str, str]:
    """Run the tap. Return the environment and the version of the dependency that it had."""
    submitted = await wait_until(lambda: submit_task(node, {"source": SOURCE, "sink": SINK, **task}), "a submit")
    assert (ended := await wait_for_end(node, submitted.id)).state == "succeeded", ended
    with closing(sqlite3.connect(mesh.root / task.get("sink", SINK)["path"])) as db:
        ((home, library),) = db.execute("SELECT home, library FROM orders").fetchall()
    return Path(home).parents[1].name, library


@pytest.mark.campaign
async def test_a_tap_installed_through_one_node_runs_on_a_node_that_joins_later(tmp_path: Path, index: Path) -> None:
    async with Mesh(tmp_path, ["a", "b"], place=place_node) as mesh, mesh.nodes[0].open_client() as client:
        a = mesh.nodes[0]
        code, text = await run_collect(mesh.root, "connectors", "install", "intruder", "--url", a.url)
        assert (code, "no live node allows the package intruder" in text) == (1, True), text
        code, text = await run_collect(mesh.root, "connectors", "install", "tap-shop", "--url", a.url)
        assert code == 0, text
        assert [(at.node, at.state) for at in await client.list_connectors()] == [("a", "not allowed"), ("b", "ready")]
        audit = await run_collect(mesh.root, "access", "audit", "--url", a.url, "-o", "json")
        assert "shop-library==1.0" in audit[1]

        (mesh.root / "valid-token").write_text("first-token")
        await client.store_secret("TAP_SHOP_REFRESH_TOKEN", "first-token")
        assert await collect_on(mesh, a) == ("b", "1.0")
        with pytest.raises(ProblemError) as refused:
            await client.submit_task(
                {"source": SOURCE | {"config": {"refresh_tokn": "x", "page_size": "9"}}, "sink": SINK}
            )
        pointers = {item.pointer.removeprefix("/source/config/") for item in refused.value.problem.errors}
        assert pointers == {"refresh_token", "refresh_tokn", "page_size"}
        await client.change_settings({"tenants.sales": TenantPolicy()})
        with pytest.raises(ProblemError) as refused:
            await client.submit_task({"tenant": "sales", "source": SOURCE, "sink": SINK})
        assert "an isolated tenant cannot run programs" in str(refused.value.problem)

        with pytest.raises(ProblemError) as refused:
            await client.change_settings({"connectors.tap-shop": {"packages": ["tap-shop"]}})
        assert "pins is empty" in str(refused.value.problem)

        # The pinned version is missing from the index for a while. The new node must not take the newer one.
        pinned = build_wheel(index, "shop-library", "1.0")
        build_wheel(index, "shop-library", "2.0")
        pinned.unlink()
        await mesh.add("c").start("--join", mesh.token)
        await wait_for_state(client, "c", "failed")
        assert (
            "connector tap-shop is not installed on c" in (await run_collect(mesh.root, "cluster", "--url", a.url))[1]
        )
        assert (await client.request("POST", "/v1/tasks/plan", list[Any], json={"source": SOURCE, "sink": SINK}))[0][
            "nodes"
        ] == ["b"]
        build_wheel(index, "shop-library", "1.0")
        await client.install_connector("tap-shop", pins=["shop-library==1.0", "tap-shop==1.0"])
        await wait_for_state(client, "c", "ready")
        later = {"placement": {"nodes": ["c"]}, "sink": SINK | {"path": "later.db"}}
        assert await collect_on(mesh, a, **later) == ("c", "1.0")
        assert (mesh.root / "valid-token").read_text() == "first-token++"

        assert "replace_secret" in (await run_collect(mesh.root, "access", "audit", "--url", a.url, "-o", "json"))[1]

        # The tap replaces the secret of a tenant. That is refused, so the next start gets the first value again.
        await client.store_secret("sales.TOKEN", "first-token++")
        foreign = {"source": SOURCE | {"config": {"refresh_token": {"secret": "sales.TOKEN"}}}}
        await collect_on(mesh, a, **foreign, sink=SINK | {"path": "foreign.db"})
        (mesh.root / "valid-token").write_text("first-token++")
        await collect_on(mesh, a, **foreign, sink=SINK | {"path": "again.db"})

        await client.remove_connector("tap-shop")
        await wait_for_state(client, "c", None)


@pytest.mark.usefixtures("index")
@pytest.mark.campaign
async def test_one_command_installs_and_allows_on_a_node_of_your_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_TAP_SHOP_REFRESH_TOKEN", "first-token")
    async with Mesh(tmp_path, ["a"], place=place_node) as mesh:
        (a,) = mesh.nodes
        (mesh.root / "valid-token").write_text("first-token")
        monkeypatch.setenv("COLLECT_URL", a.url)
        for command in (
            "connectors install tap-shop",
            "connectors show tap-shop --write shop.toml",
            "submit shop.toml --wait",
        ):
            code, text = await run_collect(mesh.root, *command.split())
            assert code == 0, text
            assert "show" not in command or all(word in text for word in ("page_size", "orders"))
    monkeypatch.setenv("COLLECT_NODE__DATA_DIR", str(a.data))
    (mesh.root / "copy.json").write_text(json.dumps({"source": SOURCE, "sink": SINK}))
    for command in ("try", "copy", "try"):
        code, text = await run_collect(mesh.root, command, "copy.json")
        assert code == 0, text
    assert (mesh.root / "valid-token").read_text() == "first-token++++"

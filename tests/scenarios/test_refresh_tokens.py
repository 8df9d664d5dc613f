"""Real nodes and commands share a single-use refresh token. Each node has its own state folder, as on its own host."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node.client.tokens import link_token
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.tasks import Task
from tests.plugins.databases import query_sqlite
from tests.plugins.http.rotating_api import PAGES, RotatingApi, serve_rotating_api
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_task, submit_task, wait_for_end
from tests.scenarios.mesh import wait_until as wait_for_answer
from tests.support.waiting import wait_until


@pytest.fixture
async def api() -> AsyncIterator[RotatingApi]:
    async with serve_rotating_api() as server:
        yield server


class SeparateHosts(Mesh):
    def __init__(self, folder: Path, names: str) -> None:
        super().__init__(folder, names, place=lambda name: NodeSetup(["env", f"XDG_STATE_HOME={folder}/state-{name}"]))
        self.config.write_text(self.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')

    async def start_nodes(self) -> None:
        await super().start_nodes()
        for node in self.nodes:
            link_token(int(node.url.rpartition(":")[2]), node.data / "api.token")


def build_task(api: RotatingApi, node: Node, source: dict[str, Any] | None = None) -> dict[str, Any]:
    return {
        "source": source or {"plugin": "http", "url": f"{api.url}/items", "auth": api.build_auth()},
        "sink": {"plugin": "discard"},
        "placement": {"nodes": [node.name]},
    }


async def run_task(api: RotatingApi, node: Node, source: dict[str, Any] | None = None) -> Task:
    return await wait_for_end(node, (await submit_task(node, build_task(api, node, source))).id)


async def renew_on(api: RotatingApi, *nodes: Node, source: dict[str, Any] | None = None) -> None:
    """Run a task on each node at the same time. Together they must spend the refresh token once."""
    api.expire_access_token()
    expected = len(api.issued) + api.rotates
    for task in await asyncio.gather(*(run_task(api, node, source) for node in nodes)):
        assert task.run is not None
        assert (task.state, task.run.records.written) == ("succeeded", PAGES), task
        assert not task.run.warnings
    assert (api.reuses, len(api.issued)) == (0, expected)


async def store_token(node: Node, token: str) -> None:
    async with node.open_client() as client:
        await client.store_secret("REFRESH", token, hosts=["127.0.0.1"])


async def run_command(folder: Path, *arguments: str, state: str, code: int = 0, **variables: str) -> str:
    """Return the standard error of `collect`."""
    command = [str(Path(sys.executable).with_name("collect")), *arguments]
    environ = os.environ | {"XDG_STATE_HOME": str(folder / state)} | variables
    done = await asyncio.to_thread(subprocess.run, command, cwd=folder, env=environ, capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    return done.stderr


def write_task_file(folder: Path, api: RotatingApi, **auth: str) -> str:
    source = {"plugin": "http", "url": f"{api.url}/items", "auth": api.build_auth() | auth}
    (folder / "task.json").write_text(json.dumps({"source": source, "sink": {"plugin": "discard"}}))
    return "task.json"


def find_leaks(folder: Path, api: RotatingApi) -> list[Path]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return [path for path in files if any(token.encode() in path.read_bytes() for token in api.issued)]


@pytest.mark.core
async def test_a_token_outlasts_nodes_and_is_spent_once(tmp_path: Path, api: RotatingApi) -> None:
    async with SeparateHosts(tmp_path, "abc") as mesh:
        a, b, c = mesh.nodes
        await store_token(a, api.authorize())
        await renew_on(api, a, b, c, a, b, c)
        await renew_on(api, a, b, c, a, b, c)

        # One node misses a rotation, and returns while the node that made it is gone.
        await c.kill()
        await renew_on(api, a)
        await c.start()
        await mesh.wait_until_ready()
        await a.kill()
        await renew_on(api, c)

        await asyncio.gather(b.kill(), c.kill())
        await asyncio.gather(*(node.start() for node in mesh.nodes))
        await mesh.wait_until_ready()
        await renew_on(api, a)

        failed = await run_task(api, b, {"plugin": "http", "url": f"{api.url}/items?leak=1", "auth": api.build_auth()})
        assert "no rights for ***" in str(failed)

        await store_token(a, api.authorize())
        await renew_on(api, b, c)

        options = {"auth": api.build_auth() | {"refresh_token": api.authorize()}}
        async with a.open_client() as client:
            await client.add_connection("shop", ConnectionSpec(url=f"{api.url}/items", options=options))
        for _ in range(2):
            await renew_on(api, a, b, source={"connection": "shop"})
    assert not find_leaks(tmp_path, api)


@pytest.mark.parametrize("rotates", [True, False])
async def test_only_a_rotating_token_needs_a_majority(tmp_path: Path, api: RotatingApi, *, rotates: bool) -> None:
    api.rotates = rotates
    async with SeparateHosts(tmp_path, "ab") as mesh:
        a, b = mesh.nodes
        await store_token(a, api.authorize())
        await renew_on(api, b)
        await b.kill()
        api.expire_access_token()
        task = await wait_for_answer(lambda: submit_task(a, build_task(api, a), 1), "the task is accepted")

        async def is_waiting() -> bool:
            return "may be used only once" in str(await fetch_task(a, task.id))

        if rotates:
            await wait_for_answer(is_waiting, "the task says why it waits")
            await b.start()
        assert (await wait_for_end(a, task.id)).state == "succeeded"
        assert not api.reuses


@pytest.mark.core
async def test_a_cancelled_task_keeps_the_token_that_was_on_its_way(tmp_path: Path, api: RotatingApi) -> None:
    async with SeparateHosts(tmp_path, "a") as mesh, mesh.nodes[0].open_client() as client:
        (node,) = mesh.nodes
        await store_token(node, api.authorize())
        api.may_answer.clear()
        task = await submit_task(node, build_task(api, node))
        await wait_until(lambda: len(api.issued) == 2, "the token is spent")
        await client.control_task(task.id, "cancel")
        await asyncio.sleep(1)  # nothing shows that the cancellation has reached the job
        api.may_answer.set()
        await wait_for_end(node, task.id)
        await renew_on(api, node)


async def test_commands_and_tasks_take_turns(tmp_path: Path, api: RotatingApi) -> None:
    token = api.authorize()

    async def copy_items(name: str) -> str:
        arguments = ["copy", f"{api.url}/items", name, "--set", f"source.auth={json.dumps(api.build_auth())}"]
        return await run_command(tmp_path, *arguments, state="state-a", REFRESH=token)

    outputs = await asyncio.gather(copy_items("one.db"), copy_items("two.db"))
    assert "".join(outputs).count("has replaced the refresh token") == 1

    async with SeparateHosts(tmp_path, "ab") as mesh:
        a, b = mesh.nodes
        await store_token(a, token)
        await renew_on(api, b)

        def read_files(folder: Path) -> set[bytes]:
            return {path.read_bytes() for path in folder.glob("rotations/[!.]*")}

        await wait_until(lambda: read_files(a.data) == read_files(b.data), "the other host has the token")
        api.expire_access_token()
        file = write_task_file(tmp_path, api)
        await run_command(tmp_path, "try", file, state="another-user", COLLECT_NODE__DATA_DIR=str(a.data))
        await renew_on(api, b)
        await renew_on(api, a)

    api.expire_access_token()
    assert "refresh" not in await copy_items("one.db")
    assert not api.reuses
    assert not find_leaks(tmp_path, api)


async def test_several_endpoints_spend_the_token_once(tmp_path: Path, api: RotatingApi) -> None:
    token = api.authorize()
    tables = ["issues", "labels", "users"]
    arguments = ["copy", api.url + "/items?of={stream}", "o.db", "--set", f"source.auth={json.dumps(api.build_auth())}"]
    for night in (1, 2):
        api.expire_access_token()
        await run_command(tmp_path, *arguments, *(f"--table={name}" for name in tables), state="state", REFRESH=token)
        assert (api.reuses, len(api.issued)) == (0, 1 + night)
        for name in tables:
            assert query_sqlite(tmp_path / "o.db", f"SELECT count(*) FROM {name}") == [(PAGES,)]
    assert not find_leaks(tmp_path, api)


async def test_a_command_says_that_it_cannot_keep_the_token(tmp_path: Path, api: RotatingApi) -> None:
    file = write_task_file(tmp_path, api)
    token = api.authorize()
    assert "cannot be kept" in await run_command(tmp_path, "try", file, state=file, COLLECT_SECRET_REFRESH=token)
    error = await run_command(tmp_path, "try", file, state=file, code=1, COLLECT_SECRET_REFRESH=token)
    assert "authorize the client again" in error


async def test_a_wrong_token_path_does_not_cost_the_token(tmp_path: Path, api: RotatingApi) -> None:
    token = api.authorize()
    for path, code in (("data.token", 1), ("data.access_token", 0)):
        file = write_task_file(tmp_path, api, token_url=f"{api.url}/token?wrapped=1", token_path=path)
        await run_command(tmp_path, "try", file, state="state", code=code, COLLECT_SECRET_REFRESH=token)
    assert not api.reuses

"""A plugin that only some nodes have: every node takes its tasks, holds them, and shows where the plugin is."""

import asyncio
import contextlib
import json
import re
import signal
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest

from collect_node import AsyncClient, ClientError
from collect_node.schema.backup import ImportRequest
from collect_node.schema.tasks import Task
from node.api.auth import TOKEN_FILE
from node.base.calls import SubmitTaskFile
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, fetch_cluster, wait_for_end, wait_until
from tests.support.command_line import run_cli
from tests.support.outside_plugins import install_plugin

pytestmark = pytest.mark.processes

CODE = '''
import pathlib, time
from collect_node.plugin import *

class Options(PluginOptions):
    label: str = ""
    patience: int = 5
    password: Secret | None = None
    stalls_at: str = ""
    # NEW OPTIONS

    def __post_init__(self):
        if self.stalls_at and not (mark := pathlib.Path(self.stalls_at)).exists():
            mark.touch()
            time.sleep(1)  # for the test to freeze the node in the middle of the request

class AcmeSource(RecordSource[Options]):
    """Rows of Acme."""

    operational_options = frozenset({"patience"})

    async def read_records(self):
        if self.options.label == "fail":
            raise Permanent(f"the password {self.options.password} is wrong")
        yield {"id": 1}

class SinkOptions(PluginOptions):
    refuses: bool = False

class AcmeSink(AppendSink[SinkOptions]):
    async def write(self, batch):
        if self.options.refuses and batch.records:
            raise RecordError(batch.records[0], "no")
'''
NEW_CODE = CODE.replace("# NEW OPTIONS", 'encoding: str = "utf-8"')
QUEUE_CODE = """
from collect_node.plugin import *

class AcmeSource(RecordSource[PluginOptions]):
    replayable = False

    async def read_records(self):
        yield {"id": 1}
"""
BUILT_IN = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}
NDJSON = {"Content-Type": "application/x-ndjson"}


class Answer(NamedTuple):
    status: int
    body: Any
    headers: Any


def build_task(name: str | None = None, **options: Any) -> dict[str, Any]:
    task: dict[str, Any] = {"source": {"plugin": "acme", **options}, "sink": {"plugin": "discard"}}
    return task | {"name": name} if name else task


async def send(node: Node, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Answer:
    """Send one request, without the retries and the idempotency key of the client."""
    token = (node.data / TOKEN_FILE).read_text().strip()
    data = body if body is None or isinstance(body, str) else json.dumps(body)
    all_headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json", **(headers or {})}
    async with aiohttp.request(method, node.url + path, data=data, headers=all_headers) as response:
        return Answer(response.status, await response.json(content_type=None), response.headers)


async def start_mesh(mesh: Mesh) -> None:
    await mesh.start_nodes()
    await mesh.wait_until_ready()
    for node in mesh.nodes:

        async def knows_all_plugins(node: Node = node) -> bool:
            return all(member.plugins for member in (await fetch_cluster(node)).nodes)

        await wait_until(knows_all_plugins, f"node {node.name} knows the plugins of the others")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """Three nodes, of which only one holds each task.

    `bare` has no working outside plugin, `old` has acme 1.9 and zeta, and `new` has acme 1.10 and queue.
    """
    folder = tmp_path_factory.mktemp("plugins")
    mesh = Mesh(folder, ("bare", "old", "new"), place=lambda _: LAN_SETUP)
    mesh.config.write_text(mesh.config.read_text() + "[state]\nreplicas = 1\ndurability = 1\n")
    bare, old, new = mesh.nodes
    bare.tree = install_plugin(folder / "bare-site", f"import a_missing_driver\n{QUEUE_CODE}", name="queue_api")
    old.tree = install_plugin(folder / "old-site", CODE, version="1.9")
    install_plugin(old.tree, QUEUE_CODE, name="zeta")
    new.tree = install_plugin(folder / "new-site", NEW_CODE, version="1.10")
    install_plugin(new.tree, QUEUE_CODE, name="queue_api")
    try:
        asyncio.run(start_mesh(mesh))
        yield mesh
    finally:
        mesh.destroy_nodes(failed=True)


async def submit_to_steward(node: Node, spec: dict[str, Any]) -> Task:
    """Submit a task under new names until `node` is its steward, and wait for its end.

    NAME in the spec stands for the name of the task.
    """
    async with node.open_client() as client:

        async def submit_once() -> Task | None:
            named = json.dumps(spec | {"name": "NAME"}).replace("NAME", f"t-{uuid.uuid4().hex}")
            task = await client.submit_task(json.loads(named))
            return task if task.steward == node.id else None

        return await wait_for_end(node, (await wait_until(submit_once, "a task of this steward")).id)


@pytest.mark.core
async def test_a_submit_is_forwarded_with_its_key(mesh: Mesh) -> None:
    bare, old, _ = mesh.nodes
    key = {"Idempotency-Key": "once"}
    first = await send(bare, "POST", "/v1/tasks", build_task(), key)
    assert (first.status, first.headers["Location"]) == (201, f"/v1/tasks/{first.body['id']}")
    for node in (bare, old):
        again = await send(node, "POST", "/v1/tasks", build_task(), key)
        assert (again.status, again.body["id"]) == (200, first.body["id"])
    assert (await wait_for_end(bare, first.body["id"])).state == "succeeded"

    toml = 'name = "two"\n[source]\nplugin = "bench"\n[sinks.a]\nplugin = "acme"\n[sinks.b]\nplugin = "discard"\n'
    several = await send(bare, "POST", "/v1/tasks/plan", toml, {"Content-Type": "application/toml"})
    assert [plan["name"] for plan in several.body] == ["two.a", "two.b"]
    assert (await send(bare, "POST", "/v1/tasks/try", build_task())).status == 200


async def test_a_node_with_an_older_or_broken_plugin_forwards(mesh: Mesh) -> None:
    bare, old, _ = mesh.nodes
    assert (await send(old, "POST", "/v1/tasks", build_task(encoding="latin-1"))).status == 201
    assert (await send(bare, "POST", "/v1/tasks", build_task(plugin="queue_api"))).status == 201


async def test_mistakes_are_refused_by_the_node_that_knows_best(mesh: Mesh) -> None:
    bare, old, _ = mesh.nodes

    async def list_errors(node: Node, task: dict[str, Any]) -> list[str]:
        answer = await send(node, "POST", "/v1/tasks", task)
        assert answer.status == 422
        return [f"{error['message']}; {error.get('remedy')}" for error in answer.body["errors"]]

    assert await list_errors(bare, build_task(plugin="acne")) == ["unknown source 'acne'; did you mean 'acme'?"]
    (error,) = await list_errors(bare, build_task(encodng="latin-1"))
    assert "encoding" in error  # only the newest version can suggest that
    (error,) = await list_errors(old, build_task(encoding="latin-1") | {"sink": {"plugin": "discrad"}})
    assert "did you mean 'discard'" in error
    (error,) = await list_errors(old, build_task(patience="long"))
    assert "int" in error or "number" in error


@pytest.mark.core
async def test_a_forwarded_request_has_the_rights_of_its_caller(mesh: Mesh) -> None:
    bare = mesh.nodes[0]
    async with bare.open_client() as admin:
        await admin.create_tenant("sales", {})
        created = await admin.create_access_token("ada", role="operator", tenant="sales")
        ada = {"Authorization": f"Bearer {created.token}"}

        async def submit_as_tenant() -> Answer | None:
            answer = await send(bare, "POST", "/v1/tasks", build_task("hers"), ada)
            return None if answer.status == 503 else answer  # the other nodes may not know the tenant yet

        task = (await wait_until(submit_as_tenant, "an answer")).body
        assert (task["tenant"], task["spec"]["isolated"]) == ("sales", True)
        assert (await send(bare, "POST", "/v1/tasks", build_task() | {"tenant": "other"}, ada)).status == 422
        foreign = await admin.submit_task(build_task("not-hers"))
        assert (await send(bare, "PUT", f"/v1/tasks/{foreign.id}", build_task("not-hers"), ada)).status == 404

        edit = build_task("hers", patience=9)
        assert (await send(bare, "PUT", "/v1/tasks/hers", edit, ada | {"If-Match": '"7"'})).status == 412
        edited = await send(bare, "PUT", "/v1/tasks/hers", edit, ada | {"If-Match": '"0"'})
        assert (edited.status, edited.headers["ETag"]) == (200, '"1"')

    entries = (await send(bare, "GET", "/v1/audit?who=ada")).body["entries"]
    done = [entry for entry in entries if entry["status"] < 300]
    assert [entry["operation"] for entry in done] == ["create_task", "replace_task"]
    assert done[1]["changes"]["/source/patience"] == [None, 9]


@pytest.mark.core
async def test_a_mixed_bulk_submit_gives_the_same_tasks_through_every_node(mesh: Mesh) -> None:
    bare, _, new = mesh.nodes
    later = {"schedule": "2099-01-01T00:00:00Z"}
    tasks = [*[BUILT_IN | later] * 501, build_task(plugin="acne"), build_task(encoding="x") | later, BUILT_IN | later]
    body = "\n".join(map(json.dumps, tasks))
    first = await send(bare, "POST", "/v1/tasks/bulk?batch=mixed", body, NDJSON)
    assert (first.body["accepted"], [line["line"] for line in first.body["rejected"]]) == (503, [502])

    key = {"Idempotency-Key": first.headers["Idempotency-Key"]}
    again = await send(new, "POST", "/v1/tasks/bulk?batch=mixed", body, NDJSON | key)
    assert again.body["ids"] == first.body["ids"]
    assert (await send(bare, "POST", "/v1/tasks:delete?batch=mixed")).body["told"] == 503


@pytest.mark.core
async def test_lines_that_need_different_nodes_do_not_block_the_others(mesh: Mesh) -> None:
    body = "\n".join(map(json.dumps, [build_task(plugin="zeta"), build_task(plugin="queue_api"), BUILT_IN]))
    result = (await send(mesh.nodes[1], "POST", "/v1/tasks/bulk", body, NDJSON)).body
    (rejected,) = result["rejected"]
    assert (result["accepted"], rejected["line"]) == (2, 2)
    assert "only other nodes have the source 'queue_api'" in rejected["problem"]["detail"]


@pytest.mark.core
async def test_an_import_is_checked_by_a_node_with_the_plugin(mesh: Mesh) -> None:
    bare = mesh.nodes[0]
    async with bare.open_client() as client:
        task = await wait_for_end(bare, (await client.submit_task(build_task("moved"))).id)
        history = await client.get_task_history(task.id)
        await client.delete_task(task.id)
        wrong = ImportRequest([history], spec=build_task("moved", colour="red"))
        (refused,) = await client.import_tasks(wrong)
        assert "/source/colour" in str(refused.reason)
        (imported,) = await client.import_tasks(ImportRequest([history], check=True))
        assert imported.result == "imported"


@pytest.mark.core
async def test_a_steward_without_the_plugin_decides_as_one_with_it(mesh: Mesh) -> None:
    bare = mesh.nodes[0]
    task = await submit_to_steward(bare, build_task() | {"sink": {"plugin": "jsonl", "path": "out/NAME"}})
    path = f"/v1/tasks/{task.id}"
    assert task.state == "succeeded", task.reason
    assert (await send(bare, "GET", f"{path}/export")).body == {"id": 1}

    def edit_source(**options: Any) -> dict[str, Any]:
        return task.spec | {"source": {"plugin": "acme", **options}}

    operational = await send(bare, "PUT", path, edit_source(patience=60))
    assert (operational.status, operational.body["warnings"]) == (200, [])
    assert (await send(bare, "POST", f"{path}/plan", edit_source(label="other"))).body["starts_over"]

    queue = await submit_to_steward(bare, build_task(plugin="zeta"))
    refresh = await send(bare, "POST", f"/v1/tasks/{queue.id}/run?yes=true", {"full_refresh": True})
    assert "gives each row only once" in refresh.body["detail"]

    refusing = await submit_to_steward(bare, BUILT_IN | {"sink": {"plugin": "acme", "refuses": True}})
    replay = await send(bare, "POST", f"/v1/tasks/{refusing.id}/retry", {"dead_letters": True})
    assert replay.status == 202, replay.body


async def test_a_node_without_the_plugin_shows_and_controls_its_task(mesh: Mesh) -> None:
    bare = mesh.nodes[0]
    async with bare.open_client() as client:
        await client.store_secret("ACME", "hunter2-hunter2")
    task = await submit_to_steward(bare, build_task(label="fail", password={"secret": "ACME"}))
    path = f"/v1/tasks/{task.id}"
    assert "is wrong" in str(task.reason)
    for view in ("", "/why", "/log", "/errors", "/runs", "/streams", "/report", "/shards", "/coverage"):
        answer = await send(bare, "GET", path + view)
        assert (answer.status, "hunter2" in str(answer.body)) == (200, False), view
    assert "hunter2" not in str((await send(bare, "GET", "/v1/tasks")).body)

    assert (await send(bare, "PATCH", path, {"priority": 9})).body["priority"] == 9
    for action, body in (("retry", {}), ("run", {}), ("run?yes=true", {"full_refresh": True})):
        assert (await send(bare, "POST", f"{path}/{action}", body)).status == 202, action
        await wait_for_end(bare, task.id)

    scheduled = await send(bare, "PUT", path, task.spec | {"schedule": "0 0 1 1 *"})
    assert scheduled.body["state"] == "scheduled"
    for action, state in (("pause", "paused"), ("resume", "scheduled"), ("cancel", "cancelled")):
        assert (await send(bare, "POST", f"{path}/{action}")).body["state"] == state
    assert (await send(bare, "DELETE", path)).status == 200


def test_the_commands_work_on_a_host_without_the_plugin(
    mesh: Mesh, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*arguments: str, code: int = 0) -> str:
        return "".join(run_cli(capsys, *arguments, "--url", mesh.nodes[0].url, code=code))

    file = tmp_path / "task.toml"
    file.write_text('name = "cli"\n[sink]\nplugin = "acme"\n[source]\nplugin = "acme"\n')
    run("submit", str(file), "--wait")
    file.write_text(file.read_text() + 'encoding = "latin-1"\n')
    assert "latin-1" in run("task", "apply", str(file), "--yes")
    run("show", "cli")

    listed = run("plugins")
    assert re.search(r"\nsource +acme +1\.10 .* 1\.10 on new; 1\.9 on old\n", listed)
    assert re.search(r"\nsource +queue_api .*does not load", listed)
    assert not re.search(r"\nsource +csv .* on bare", listed)
    shown = run("plugins", "show", "acme")
    assert "source acme: Rows of Acme." in shown
    assert "\nencoding " in shown
    assert "1.0 on new" in run("plugins", "show", "queue_api")
    assert "acme" in run("plugins", "show", "acne", code=2)


@pytest.mark.core
async def test_the_doctor_names_the_versions_of_outside_plugins(mesh: Mesh) -> None:
    findings = (await send(mesh.nodes[0], "GET", "/v1/doctor")).body
    assert [(each["state"], each["what"]) for each in findings if each["check"] == "plugin versions"] == [
        ("warning", "sink:acme has different versions: 1.10 on new; 1.9 on old"),
        ("warning", "source:acme has different versions: 1.10 on new; 1.9 on old"),
        ("good", "source:queue_api has version 1.0 on new"),
        ("good", "source:zeta has version 1.0 on old"),
    ]


@pytest.mark.core
async def test_a_node_that_freezes_in_a_request_creates_no_second_task(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ("bare", "old", "new"))
    bare, old, new = mesh.nodes
    old.tree = install_plugin(tmp_path / "old-site", CODE, version="1.9")
    new.tree = install_plugin(tmp_path / "new-site", NEW_CODE, version="1.10")

    async def is_frozen_node_dead() -> bool:
        return any(node.name == "new" and node.state == "dead" for node in (await fetch_cluster(bare)).nodes)

    try:
        await start_mesh(mesh)
        mark = tmp_path / "stalled"
        submit = asyncio.create_task(send(bare, "POST", "/v1/tasks", build_task(stalls_at=str(mark))))
        await wait_until(lambda: asyncio.to_thread(mark.exists), "the newest node has the request", every=0.01)
        new.send_signal(signal.SIGSTOP)
        created = await submit
        assert created.status == 201

        # Only the frozen node has the option.
        refused = await send(bare, "POST", "/v1/tasks", build_task(encoding="latin-1"))
        assert (refused.status, refused.body["state_changed"]) == (503, False)
        assert "try again when new is back" in refused.body["detail"]
        await wait_until(is_frozen_node_dead, "the frozen node counts as dead")
        async with AsyncClient([bare.url], timeout=5) as client:
            with pytest.raises(ClientError, match="with the option 'encoding'") as raised:
                await client.submit(build_task(encoding="latin-1"))
        assert "may have been carried out" not in str(raised.value)
        assert (await send(bare, "POST", "/v1/tasks", build_task(plugin="acne"))).status == 422

        new.send_signal(signal.SIGCONT)
        await mesh.wait_until_ready()
        await wait_for_end(new, created.body["id"])
        async with AsyncClient([new.url]) as client:
            assert [task.id for task in (await client.list_tasks()).items] == [created.body["id"]]
    finally:
        mesh.destroy_nodes(failed=True)


@pytest.mark.core
async def test_a_task_from_a_message_queue_is_forwarded(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, ("with",))
    (holder,) = mesh.nodes
    holder.tree = install_plugin(tmp_path / "site", CODE)
    async with mesh:
        with contextlib.closing(RunningNode(tmp_path, "without", join=mesh.token)) as node:
            await wait_until(lambda: asyncio.to_thread(lambda: len(node.app.host.node_info) == 2), "both are known")
            await wait_until_ready(node.app)
            call = SubmitTaskFile(build_task(), "message-1")
            (task,) = node.run(node.app.host.rpc.call_local(call))
            assert node.run(node.app.host.rpc.call_local(call)) == [task]
            assert (await wait_for_end(holder, task)).state == "succeeded"

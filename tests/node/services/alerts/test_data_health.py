"""Without any rule or receiver, the health of a mesh of two real nodes says when data is missing."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

import aiohttp
import pytest
from msgspec.json import encode

from collect_node import AsyncClient
from collect_node.schema.cluster import MeshHealth
from collect_node.schema.tasks import Task
from tests.node.running import RunningNode, wait_until_ready
from tests.node.services.alerts.commands import run_cli
from tests.node.services.alerts.health import wait_for_health
from tests.node.services.alerts.inbox import configure_alerts, wait_for_alert
from tests.scenarios.mesh import wait_until

pytestmark = pytest.mark.costly

YEARLY = "0 0 1 1 *"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[RunningNode, RunningNode]]:
    root = tmp_path_factory.mktemp("health")
    with (
        closing(RunningNode(root, "a")) as first,
        closing(RunningNode(root, "b", join=first.token)) as second,
    ):
        first.run(wait_until_ready(first.app, second.app))
        yield first, second


@pytest.fixture
async def client(nodes: tuple[RunningNode, ...], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """Commands ask the other node. Each test must leave the mesh healthy."""
    monkeypatch.setenv("COLLECT_URL", nodes[1].url)
    async with AsyncClient([nodes[0].url]) as api_client:
        await configure_alerts(api_client, {"wait": 0, "resolve_after": 0})
        await wait_for_health(nodes, "good")
        yield api_client
        await wait_for_health(nodes, "good")


async def run_once(client: AsyncClient, name: str) -> Task:
    before = len(await client.list_runs(name))
    await client.control_task(name, "run")

    async def ended() -> bool:
        return sum(run.finished_at is not None for run in await client.list_runs(name)) > before

    await wait_until(ended, f"a run of {name} has ended")
    return await client.get_task(name)


async def read_metrics(nodes: tuple[RunningNode, ...], series: str) -> list[float]:
    values = []
    async with aiohttp.ClientSession() as session:
        for node in nodes:
            async with session.get(f"{node.url}/metrics", headers=node.headers) as answer:
                lines = (await answer.text()).splitlines()
            values += [float(line.split()[-1]) for line in lines if line.startswith(series)]
    return values


def make_copy_spec(name: str, **more: Any) -> dict[str, Any]:
    source, sink = {"plugin": "jsonl", "path": f"{name}.jsonl"}, {"plugin": "jsonl", "path": name}
    return {"name": name, "source": source, "sink": sink, **more}


async def test_a_task_that_no_node_can_run_makes_the_mesh_failing(
    nodes: tuple[RunningNode, ...], client: AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    plain = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}
    await client.submit_task({**plain, "name": "gpu", "schedule": YEARLY, "placement": {"labels": {"gpu": "yes"}}})
    await wait_for_health(nodes, "failing", "gpu: no node can run it: node a (and 1 more) has label gpu=(none)")
    for command in ("show gpu", "why gpu", "doctor", "cluster"):
        await run_cli(command)
        assert "no node can run it: node a (and 1 more) has label gpu" in "".join(capsys.readouterr()), command
    assert await read_metrics(nodes, 'collect_health{state="failing"}') == [1, 1]
    await client.control_task("gpu", "pause")
    await wait_for_health(nodes, "good")

    for node in nodes:
        await client.control_node(node.name, "pause")
    await client.submit_bulk(b"\n".join([encode(plain)] * 300))
    await wait_for_alert(client, "300 tasks: no node can run it: node a (and 1 more) is paused")
    for node in nodes:
        await client.control_node(node.name, "resume")


async def test_a_scheduled_task_is_failing_until_a_run_succeeds(
    nodes: tuple[RunningNode, ...], client: AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    source = nodes[0].root / "feed.jsonl"
    source.write_text('{"id": 1}\n')
    await client.submit_task(make_copy_spec("feed", schedule=YEARLY, expect={"records": 2}))
    assert (await run_once(client, "feed")).last_run == "failed"
    await wait_for_health(nodes, "failing", "feed failed")
    assert [task.name for task in (await client.list_tasks(state=["failed"])).items] == ["feed"]

    async def counted() -> bool:
        return (await client.get_cluster()).tasks.get("failed") == 1

    await wait_until(counted, "the task counts as failed")
    assert sum(await read_metrics(nodes, 'collect_tasks{state="failed"')) == 1
    assert await run_cli("task report feed") == 0
    assert "failing" in capsys.readouterr().out
    for action in ("cancel", "delete"):
        assert await run_cli(f"task {action} --state failed --yes") == 0
    assert (await client.get_task("feed")).state == "scheduled"

    source.write_text('{"id": 1}\n{"id": 2}\n')
    await run_once(client, "feed")
    assert (await client.list_tasks(state=["failed"])).items == []


@pytest.mark.parametrize("remedy", ["replay", "discard"])
async def test_dead_letters_outlast_later_runs(
    nodes: tuple[RunningNode, ...], client: AsyncClient, remedy: str
) -> None:
    source = nodes[0].root / f"{remedy}.jsonl"
    source.write_text('{"id": 1}\nbroken\nbroken too\n')
    await client.submit_task(make_copy_spec(remedy, mode="incremental", schedule=YEARLY))
    await run_once(client, remedy)
    with source.open("a") as file:
        file.write('{"id": 4}\n')
    task = await run_once(client, remedy)
    assert (task.last_run, task.dead_letters) == ("succeeded", 2)
    await client.control_task(remedy, "pause")
    letters = [{"id": letter.id, "record": {"id": 0}} for letter in (await client.list_dead_letters(remedy)).items]
    await wait_for_health(nodes, "impaired", f"{remedy}: 2 dead letters")
    await client.control_task(remedy, "resume")

    await client.control_task(remedy, "retry", {"letters": letters[:1]})
    await wait_for_health(nodes, "impaired", f"{remedy}: 1 dead letter'")
    if remedy == "replay":
        await client.control_task(remedy, "retry", {"letters": letters[1:]})
    else:
        assert await run_cli("task errors discard --discard --yes") == 0
        assert (await client.list_dead_letters(remedy)).items == []


async def test_a_tenant_learns_only_of_its_own_tasks(nodes: tuple[RunningNode, ...], client: AsyncClient) -> None:
    tokens = {}
    for tenant in ("north", "south"):
        assert await run_cli(f"tenant create {tenant} --url {nodes[0].url}") == 0
        tokens[tenant] = (await client.create_access_token(tenant, role="operator", tenant=tenant)).token
    failing = {
        "source": {"plugin": "bench", "records": 1},
        "sink": {"plugin": "discard"},
        "expect": {"records": 2},
    }
    task = await client.submit_task({**failing, "name": "secret-plan", "tenant": "north"})
    await wait_for_health(nodes, "failing", "tenant north: task secret-plan failed")
    async with (
        AsyncClient([nodes[0].url], tokens["north"]) as north,
        AsyncClient([nodes[0].url], tokens["south"]) as south,
    ):
        own, other = await north.get_cluster(), await south.get_cluster()
        own_streams, other_streams = await north.list_streams(), await south.list_streams()
    assert ([row.task for row in own_streams.items], own_streams.tones) == ([task.id], {"failed": 1})
    assert (other_streams.items, other_streams.tones) == ([], {})
    assert own.health is not None
    assert (own.health.state, own.health.concerns[0].what[:23]) == ("failing", "task secret-plan failed")
    assert (other.health, other.warnings) == (MeshHealth(state="good", summary="all nodes work"), [])
    await client.delete_task(task.id)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "repair"), [("one", "--target b"), ("every", "--full-refresh --yes")])
async def test_a_repair_shows_before_its_alert_is_resolved(
    nodes: tuple[RunningNode, ...], client: AsyncClient, capsys: pytest.CaptureFixture[str], name: str, repair: str
) -> None:
    root = nodes[0].root
    (root / "list.csv").write_text("id\na\nb\n")
    (root / f"{name}-a.jsonl").write_text('{"id": 1}\n')
    source = {"plugin": "jsonl", "path": name + "-{target.id}.jsonl"}
    targets = {"source": {"plugin": "csv", "path": "list.csv"}}
    await configure_alerts(client, {"resolve_after": "1h"})
    await client.submit_task(
        make_copy_spec(name, schedule=YEARLY, source=source, targets=targets, retry={"attempts": 1})
    )
    await run_once(client, name)
    assert await run_cli(f"run {name} --target a --wait") == 0
    await wait_for_alert(client, f"{name}: some targets have failed")
    await wait_for_health(nodes, "failing", "some targets have failed")

    (root / f"{name}-b.jsonl").write_text('{"id": 2}\n')
    assert await run_cli(f"run {name} {repair} --wait") == 0
    await wait_for_health(nodes, "good")
    assert await run_cli("alert list") == 0
    assert "resolving" in capsys.readouterr().out

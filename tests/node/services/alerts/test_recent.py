"""The severity of failed one-off tasks follows the recent tasks."""

from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import ClientSession
from msgspec.json import encode

from collect_node import AsyncClient
from node.services.alerts.recent import Outcome, RecentTasks, are_failures_rare
from node.services.alerts.scan import SymptomScanner
from node.services.alerts.settings import SETTINGS
from state.facts import FIRST_RUN
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import open_host
from tests.node.running import RunningNode, wait_until_ready
from tests.node.services.alerts.health import wait_for_health
from tests.node.services.alerts.inbox import configure_alerts, wait_for_alert
from tests.scenarios.mesh import wait_until
from tests.support.failing_tasks import FAILING
from tests.support.ports import reserve_ports

GOOD = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}


@pytest.mark.parametrize(
    ("history", "waiting", "is_rare"),
    [
        pytest.param("." * 10_000 + "x" * 150, 0, False, id="outage"),
        pytest.param("." * 10_000 + "x" * 150 + "." * 20, 0, False, id="a-few-successes"),
        pytest.param("x" * 5000 + "." * 100, 0, True, id="recovered"),
        pytest.param(("." * 19 + "x") * 500, 0, True, id="dead-urls"),
        pytest.param("xxx", 10_000, True, id="dead-urls-end-first"),
        pytest.param("x" * 150, 10_000, False, id="outage-with-backlog"),
        pytest.param("." * 50 + "x", 0, False, id="few-tasks"),
    ],
)
def test_the_latest_tasks_of_all_nodes_decide(history: str, waiting: int, *, is_rare: bool) -> None:
    outcomes = [Outcome(ms, failed_ms=ms if mark == "x" else 0) for ms, mark in enumerate(history, 1)]
    parts = [RecentTasks(outcomes[node::3], len(outcomes[node::3])) for node in range(3)]
    assert are_failures_rare([*parts, RecentTasks([], waiting)]) is is_rare


@pytest.fixture
def short_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.services.alerts.recent.RECENT_TASKS", 100)


@pytest.mark.costly
@pytest.mark.usefixtures("short_window")
async def test_dead_urls_that_end_in_a_bunch_stay_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.advance()
    monkeypatch.setattr("node.services.alerts.scan.read_wall_ms", lambda: harness.wall)

    async def fail_jobs_and_scan() -> list[tuple[int, str]]:
        while jobs := harness.find_jobs("solo"):
            harness.end_job(jobs[0], "failed", error="gone", retryable=False)
            harness.advance()
        scan = SymptomScanner(host)  # a new one, as after a restart
        await scan.scan_symptoms(())
        return [(group.count, group.severity) for group in scan.groups or () if group.rule == "failed"]

    async with open_host(harness, tmp_path) as host:
        host.settings.declare_settings(SETTINGS)
        dead = []
        for _ in range(15):
            dead.append(harness.submit(*[make_spec()] * 20)[0])
            harness.end_job(harness.only_job("solo", dead[-1]), "failed", error="gone", after=10)
            while jobs := harness.find_jobs("solo"):
                harness.end_job(jobs[0])
            harness.advance()
        harness.advance(20)
        assert await fail_jobs_and_scan() == [(15, "warning")]

        for task in dead:
            harness.send_command(task, "retry", run="20990101T000000Z-000001-retry", origin=FIRST_RUN)
        assert harness.jobs
        assert await fail_jobs_and_scan() == [(15, "warning")]

        harness.submit(*[make_spec()] * 15)
        assert await fail_jobs_and_scan() == [(30, "critical")]


async def run_tasks(client: AsyncClient, spec: object, count: int) -> None:
    async def count_ended() -> int:
        tasks = (await client.get_cluster()).tasks
        return tasks.get("succeeded", 0) + tasks.get("failed", 0)

    async def have_ended() -> bool:
        return await count_ended() == before + count

    before = await count_ended()
    await client.submit_bulk(b"\n".join([encode(spec)] * count))
    await wait_until(have_ended, "the tasks have ended")


@pytest.mark.costly
@pytest.mark.usefixtures("short_window")
async def test_three_nodes_fail_and_recover_together(tmp_path: Path) -> None:
    with (
        closing(RunningNode(tmp_path, "a")) as a,
        closing(RunningNode(tmp_path, "b", join=a.token)) as b,
        closing(RunningNode(tmp_path, "c", join=a.token)) as c,
    ):
        a.run(wait_until_ready(a.app, b.app, c.app))
        async with AsyncClient([a.url]) as client:
            await configure_alerts(client, {"wait": 0})
            await run_tasks(client, GOOD, 300)
            for _ in range(5):  # each submit may have another steward
                await run_tasks(client, FAILING, 3)
            await wait_for_health((a, b, c), "failing", "15 tasks failed")

            await run_tasks(client, GOOD, 100)
            await wait_for_health((a, b, c), "good")


@pytest.mark.costly
async def test_a_node_stays_ready_while_a_source_and_a_sink_are_down(tmp_path: Path) -> None:
    dead = {"plugin": "http", "url": f"http://127.0.0.1:{reserve_ports(1)}/"}
    (tmp_path / "node.toml").write_text('[network]\nallow = ["127.0.0.1/32"]\n')
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client, ClientSession(node.url, headers=node.headers) as http:
            await configure_alerts(client, {"wait": 0})
            for side in ("source", "sink"):
                await client.submit_task({**GOOD, side: dead, "retry": {"attempts": 1}})
                await wait_for_alert(client, f"{side} http")
            async with http.get("/v1/health") as health, http.get("/readyz") as ready:
                assert (health.status, ready.status) == (503, 200)

"""What real nodes say and do while a region cannot be reached, and afterwards."""

import asyncio
import signal
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from collect_node.schema.alerts import AlertStatus
from collect_node.schema.cluster import Cluster, MeshOverview
from tests.scenarios.commands import run_collect
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_cluster, fetch_task, submit_task, wait_until
from tests.scenarios.net import DROP, NetMesh
from tests.scenarios.rights import needs_networks
from tests.support.regions import RegionMesh

pytestmark = pytest.mark.processes

HARMFUL_ADVICE = ("--forget", "--found-mesh", "--full-refresh")
UNCONFIRMED = "not confirmed by region eu"
LACKS = "region eu cannot be reached, so it lacks this change"
APPENDING_TASK = {
    "name": "events",
    "mode": "incremental",
    "incremental": {"field": "id"},
    "source": {"plugin": "sql", "url": "sqlite:default:source.db", "table": "events"},
    "sink": {"plugin": "sql", "url": "sqlite:default:copy.db", "table": "copy", "mode": "append"},
}


def make_nightly_spec(name: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "schedule": "0 3 * * *", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, **more}


def make_local_mesh(folder: Path, *regions: str) -> Mesh:
    """One node in each region, with the region's name. A region is taken over after two seconds."""
    mesh = Mesh(folder, regions, place=lambda name: NodeSetup(flags=("--profile", "local", "--region", name)))
    with mesh.config.open("a") as config:
        config.write('[state]\nregion_takeover = "2s"\n')
    return mesh


async def wait_for_takeover(node: Node, region: str) -> Cluster:
    async def fetch_if_taken_over() -> Cluster | None:
        cluster = await fetch_cluster(node)
        return cluster if any(each.name == region and each.takeover_in_s == 0 for each in cluster.regions) else None

    return await wait_until(fetch_if_taken_over, f"{node.name} has taken over {region}", every=0.2)


async def wait_for_copies(*nodes: Node) -> None:
    """Wait until each node has what all others have stored so far."""
    began = asyncio.get_running_loop().time()

    async def are_current() -> bool:
        waited = asyncio.get_running_loop().time() - began
        lags = [region.lag_s for node in nodes for region in (await fetch_cluster(node)).regions]
        return all(lag is not None and lag < waited for lag in lags)

    await wait_until(are_current, "the regions have each other's changes", every=0.3)


def list_concern_ids(cluster: Cluster) -> list[str]:
    assert cluster.health is not None
    return [concern.id for concern in cluster.health.concerns]


async def collect_command_warnings(node: Node) -> list[str]:
    """Send commands for the task `orders` in each way, and return the warnings of each as one text."""
    texts = []
    async with node.open_client() as client:
        for action in ("pause", "resume"):
            texts.append(str((await client.control_task("orders", action)).warnings))
        filters: list[dict[str, Any]] = [{"name": "ord*"}, {"tenant": "default"}]
        for selection in filters:
            warnings: list[str] = []
            assert await client.control_tasks("prioritize", {"priority": 7}, **selection, on_warning=warnings.append)
            texts.append(str(warnings))
    return texts


async def collect_change_warnings(node: Node, name: str) -> list[str]:
    """Change what the whole mesh shares, and return the warnings of each change as one text."""
    async with node.open_client() as client:
        invitation = await client.create_join_token(expires=60, uses=1)
        warnings = [
            invitation.warnings,
            (await client.withdraw_join_token(invitation.id)).warnings,
            (await client.create_access_token(name, role="viewer")).warnings,
            (await client.revoke_access_token(name))[0].warnings,
            (await client.create_tenant(name, {})).warnings,
            (await client.delete_tenant(name, yes=True)).warnings,
            (await client.change_settings({f"plugins.test.{name}": 1})).warnings,
            (await client.store_secret(name.upper(), "a long secret value")).warnings,
        ]
    return list(map(str, warnings))


@pytest.mark.root
@needs_networks
async def test_a_cut_is_reported_once_and_stays_in_the_history(tmp_path: Path) -> None:
    async with RegionMesh(tmp_path, {"e1": "eu", "e2": "eu", "u1": "us"}) as mesh:
        eu, _, us = mesh.nodes
        await wait_until_voting(*mesh.nodes)
        async with us.open_client() as client:
            await client.change_settings({"alerts.wait": 1, "alerts.resolve_after": 3})
        await submit_task(eu, make_nightly_spec("orders"))
        await submit_task(eu, make_nightly_spec("pinned", placement={"region": "eu"}))
        await wait_for_copies(*mesh.nodes)
        assert set(await collect_command_warnings(us)) == {"[]"}
        assert set(await collect_change_warnings(us, "before")) == {"[]"}

        cut_at = datetime.now(UTC)
        mesh.isolate_region("eu")
        async with us.open_client() as client:  # gossip has not noticed anything yet
            paused, changed = await asyncio.gather(
                client.control_task("orders", "pause"), client.change_settings({"plugins.test.early": 1})
            )
        assert UNCONFIRMED in str(paused.warnings)
        assert LACKS in str(changed.warnings)

        for node, other in ((us, "eu"), (eu, "us")):
            cluster = await wait_for_takeover(node, other)
            assert list_concern_ids(cluster) == [f"region {other}"]
            assert "down or cut off" in cluster.warnings[0]
            assert [region.name for region in cluster.regions if region.state == "unreachable"] == [other]
        assert all(UNCONFIRMED in text for text in await collect_command_warnings(us))
        assert all(LACKS in text for text in await collect_change_warnings(us, "during"))
        assert (await submit_task(us, make_nightly_spec("new"))).region == "us"
        waiting = await submit_task(us, make_nightly_spec("waits", placement={"region": "eu"}))
        assert "waits until the region is back" in str(waiting.warnings)
        async with us.open_client() as client:
            assert [each.check for each in await client.diagnose_nodes() if each.state == "problem"] == ["regions"]
            assert not (await client.list_node_dependents(eu.id)).tasks

        async def list_region_alerts(node: Node, state: str) -> list[AlertStatus]:
            async with node.open_client() as client:
                alerts = await client.list_alerts()
            assert not any(advice in str(alerts) for advice in HARMFUL_ADVICE)
            return [alert for alert in alerts if alert.cause.startswith("region ") and alert.state == state]

        await wait_until(lambda: list_region_alerts(eu, "firing"), "an alert in eu")
        await wait_until(lambda: list_region_alerts(us, "firing"), "an alert in us")
        healed_at = datetime.now(UTC)
        mesh.net.heal()

        async def have_both_records() -> bool:
            return all([len(await list_region_alerts(node, "resolved")) == 2 for node in (eu, us)])

        await wait_until(have_both_records, "both sides have both alerts", every=0.3)
        for alert in await list_region_alerts(us, "resolved"):
            assert alert.ends_at is not None
            assert cut_at < alert.since < healed_at < alert.ends_at < alert.updated_at
        assert set(await collect_command_warnings(us)) == {"[]"}
        for node in mesh.nodes:
            assert not any(advice in node.log.read_text() for advice in HARMFUL_ADVICE)


def run_sql(file: Path, statement: str) -> list[Any]:
    with closing(sqlite3.connect(file)) as db, db:
        return db.execute(statement).fetchall()


async def append_row(node: Node, root: Path) -> None:
    run_sql(root / "source.db", "INSERT INTO events DEFAULT VALUES")
    async with node.open_client() as client:
        await client.control_task("events", "run")


async def wait_for_rows(node: Node, root: Path, count: int) -> None:
    async def has_rows() -> bool:
        task = await fetch_task(node, "events")
        has_ended = task.state in ("succeeded", "scheduled") and task.last_run == "succeeded"
        return has_ended and len(run_sql(root / "copy.db", "SELECT id FROM copy")) >= count

    await wait_until(has_rows, f"{count} rows")
    assert run_sql(root / "copy.db", "SELECT id FROM copy ORDER BY id") == [(n,) for n in range(1, count + 1)]


async def wait_for_failure(node: Node) -> str:
    async def fetch_error() -> str | None:
        task = await fetch_task(node, "events")
        return task.last_error if task.last_run == "failed" else None

    return await wait_until(fetch_error, "the run stops")


@pytest.mark.core
async def test_an_append_waits_for_the_region_that_is_ahead_and_a_restart_forgets_nothing(tmp_path: Path) -> None:
    async with make_local_mesh(tmp_path, "eu", "us") as mesh:
        eu, us = mesh.nodes
        await wait_until_voting(eu, us)

        run_sql(mesh.root / "source.db", "CREATE TABLE events (id INTEGER PRIMARY KEY)")
        run_sql(mesh.root / "source.db", "INSERT INTO events DEFAULT VALUES")
        await submit_task(eu, APPENDING_TASK)
        await submit_task(eu, make_nightly_spec("pinned", placement={"region": "eu"}))
        await wait_for_rows(eu, mesh.root, 1)
        await wait_for_copies(eu, us)
        async with us.open_client() as client:
            await client.change_settings({"alerts.wait": 1})
            assert [task.name for task in (await client.list_node_dependents(eu.id)).tasks] == ["pinned"]
        await us.kill()
        await append_row(eu, mesh.root)
        await wait_for_rows(eu, mesh.root, 2)

        await eu.kill()
        await us.start()
        await mesh.wait_until_ready([us])
        assert list_concern_ids(await wait_for_takeover(us, "eu")) == ["region eu"]
        await append_row(us, mesh.root)

        error = await wait_for_failure(us)
        assert "region eu" in error
        assert not any(advice in error for advice in HARMFUL_ADVICE)
        async with us.open_client() as client:

            async def is_failure_scanned() -> bool:
                overview = await client.request("GET", "/v1/overview", MeshOverview)
                return any(problem.rule == "failed" for problem in overview.problems)

            await wait_until(is_failure_scanned, "the overview shows the failure")
            assert LACKS in (await run_collect(us, "access", "create", "robot", "--role", "viewer")).stderr
            assert (await client.store_secret("KEY", "a long secret value")).pending == ["eu"]
            assert "failed" not in [alert.rule for alert in await client.list_alerts()], "the region's alert says it"

        await eu.start()
        await mesh.wait_until_ready()
        await wait_for_copies(eu, us)
        await append_row(eu, mesh.root)
        await wait_for_rows(eu, mesh.root, 4)

        # After a restart, only the roster knows the name of a node that is lost for good.
        await asyncio.gather(eu.kill(), us.kill())
        await us.start()
        assert "eu (" in (await run_collect(us, "cluster", "drain", "eu", "--forget")).stdout
        assert [region.name for region in (await fetch_cluster(us)).regions] == ["us"]


async def test_a_task_does_not_offer_to_replace_the_rows_of_its_namesake_in_another_region(tmp_path: Path) -> None:
    async with make_local_mesh(tmp_path, "eu", "us") as mesh:
        eu, us = mesh.nodes
        await wait_until_voting(eu, us)
        run_sql(mesh.root / "source.db", "CREATE TABLE events (id INTEGER PRIMARY KEY)")
        run_sql(mesh.root / "source.db", "INSERT INTO events DEFAULT VALUES")

        await us.kill()
        await mesh.wait_until_ready([eu])
        # A task that has ended for good is archived, and then no longer claims its name.
        sink = {"plugin": "sql", "url": "sqlite:default:copy.db", "table": "copy"}
        spec = make_nightly_spec("events", source=APPENDING_TASK["source"], sink=sink)
        await submit_task(eu, spec)
        await append_row(eu, mesh.root)
        await wait_for_rows(eu, mesh.root, 2)
        await eu.kill()
        await us.start()
        await mesh.wait_until_ready([us])
        await submit_task(us, spec)
        await append_row(us, mesh.root)

        error = await wait_for_failure(us)
        assert "same name, probably in region eu" in error
        assert not any(advice in error for advice in HARMFUL_ADVICE)

        await eu.start()
        await mesh.wait_until_ready()

        async def is_namesake_paused() -> bool:
            async with us.open_client() as client:
                return any([task.superseded_by and task.region == "us" async for task in client.iter_tasks()])

        await wait_until(is_namesake_paused, "the task in us has lost its name", every=0.3)
        await append_row(eu, mesh.root)
        await wait_for_rows(eu, mesh.root, 4)


async def test_a_stopped_region_is_reported_once_and_a_drained_one_is_not(tmp_path: Path) -> None:
    async with make_local_mesh(tmp_path, "eu", "us", "ap") as mesh:
        eu, us, ap = mesh.nodes
        await wait_until_voting(*mesh.nodes)
        await run_collect(us, "cluster", "drain", "ap")
        ap.send_signal(signal.SIGTERM)
        await ap.wait_for_exit()
        assert list_concern_ids(await fetch_cluster(us)) == []
        assert set(await collect_change_warnings(us, "before")) == {"[]"}

        eu.send_signal(signal.SIGTERM)
        await eu.wait_for_exit()
        cluster = await wait_for_takeover(us, "eu")
        assert list_concern_ids(cluster) == ["region eu"]
        assert "all its nodes were stopped" in cluster.warnings[0]
        assert not any(advice in cluster.warnings[0] for advice in HARMFUL_ADVICE)
        assert all(LACKS in text for text in await collect_change_warnings(us, "during"))
        doctor = await run_collect(us, "doctor", "-o", "json")
        assert doctor.stdout.count("region eu cannot be reached") == 1

        await run_collect(us, "cluster", "drain", "eu", "--forget")
        assert [region.name for region in (await fetch_cluster(us)).regions] == ["us"]


@pytest.mark.root
@needs_networks
@pytest.mark.parametrize("blocked", ["newcomer", "first"])
async def test_the_first_host_names_a_firewall_that_blocks_the_mesh_ports(tmp_path: Path, blocked: str) -> None:
    async with NetMesh(tmp_path, ["first"], outsiders=["newcomer", "ordinary"]) as mesh:
        first, newcomer, ordinary = mesh.nodes[0], mesh.add("newcomer"), mesh.add("ordinary")
        other = "first" if blocked == "newcomer" else "newcomer"
        mesh.net.block_incoming(blocked, [other], ("-p", "tcp", "--dport", "8701:8702", *DROP))
        mesh.net.cut(["newcomer"], ["ordinary"])
        await asyncio.gather(newcomer.start("--join", first.token), ordinary.start("--join", first.token))

        async def list_hints() -> list[str]:
            return [text for text in (await fetch_cluster(first)).warnings if "firewall" in text]

        (hint,) = await wait_until(list_hints, "the first host names the firewall", every=0.5)
        assert f"node newcomer was admitted, but does not answer at {newcomer.place.host}:8701" in hint
        assert first.log.read_text().count("a firewall probably blocks") == 1
        async with first.open_client() as client:
            assert any("firewall" in each.what and each.state == "problem" for each in await client.diagnose_nodes())

        async def is_hint_gone() -> bool:
            return not await list_hints()

        mesh.net.heal()
        await wait_until(is_hint_gone, "the hint ends", every=0.5)

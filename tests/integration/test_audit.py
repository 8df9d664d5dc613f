"""Who did what on two nodes, shown by one; and a rewritten entry."""

import shutil
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient, ProblemError
from gossip.member import MemberState
from node.services.audit.chain import AuditChain
from node.services.audit.heads import AuditHeads
from node.startup.app import NodeApp
from tests.node.running import get_join_token, make_local_config, wait_until_ready
from tests.support.waiting import NEVER, wait_until

TASK = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[NodeApp]]:
    async with AsyncExitStack() as stack:
        apps: list[NodeApp] = []
        for name in ("first", "second"):
            token = get_join_token(apps[0]) if apps else None
            apps.append(NodeApp(make_local_config(tmp_path, name), join=token))
            await apps[-1].start()
            stack.push_async_callback(apps[-1].stop)
        await wait_until_ready(*apps)
        yield apps


@pytest.mark.costly
async def test_the_audit_log_combines_the_entries_of_all_nodes(nodes: list[NodeApp]) -> None:
    first, second = nodes
    async with AsyncClient([first.url]) as client, AsyncClient([second.url]) as other:
        task = await other.submit_task(TASK)
        issued = await client.create_access_token("grafana", role="viewer")
        async with ClientSession(headers={"Authorization": f"Bearer {issued.token}"}) as http:
            async with http.get(f"{first.url}/v1/tasks") as response:
                assert response.status == 200
            async with http.delete(f"{first.url}/v1/tasks/{task.id}") as response:
                assert response.status == 403
        async with ClientSession() as http:
            for _ in range(25):
                async with http.get(f"{second.url}/v1/tasks") as response:
                    assert response.status == 401

        audit = await client.read_audit_log()
        assert audit.missing == {}
        entries = [(each.node, each.who, each.operation, each.on, each.status) for each in audit.entries]
        assert entries[:3] == [
            ("second", "api.token", "create_task", f"/v1/tasks/{task.id}", 201),
            ("first", "api.token", "create_access_token", "/v1/access-tokens/grafana", 201),
            ("first", "grafana", "delete_task", f"/v1/tasks/{task.id}", 403),
        ]
        assert entries[3] == ("second", None, "list_tasks", "/v1/tasks", 401)
        assert 20 <= len(entries[3:]) <= 25, "strangers cannot fill the disk"
        assert {each.address for each in audit.entries} == {"127.0.0.1"}

        assert len((await client.read_audit_log(refused=True, limit=5)).entries) == 5
        assert [each.who for each in (await client.read_audit_log(on=task.id, since="1h")).entries] == [
            "api.token",
            "grafana",
        ]
        assert [each.status for each in (await client.read_audit_log(who="grafana")).entries] == [403]
        assert (await client.read_audit_log(operation="delete_node")).entries == []
        with pytest.raises(ProblemError, match="since: 'soon' is not a duration"):
            await client.read_audit_log(since="soon")


@pytest.mark.parametrize(
    ("is_shared", "reason"),
    [(False, "entry 1 was changed"), (True, "entry 1 or an earlier one was changed: other nodes remember another")],
    ids=["before its head is shared", "after its head is shared"],
)
async def test_a_rewritten_entry_is_found(
    nodes: list[NodeApp], monkeypatch: pytest.MonkeyPatch, reason: str, *, is_shared: bool
) -> None:
    if not is_shared:
        monkeypatch.setattr("node.services.audit.service.FLUSH_DELAY", NEVER)  # the head is shared after this delay

    async with AsyncClient([nodes[0].url]) as client, AsyncClient([nodes[1].url]) as other:
        await client.submit_task(TASK)
        await other.submit_task(TASK)
        assert [(each.node, each.sound) for each in await client.check_audit_logs()] == [
            ("first", True), ("second", True),
        ]  # fmt: skip
        if is_shared:
            heads = nodes[0].host.get_shared_records(AuditHeads)
            await wait_until(lambda: heads.get_hashes(nodes[1].me, time.time()), "the head is shared")

        (path,) = (nodes[1].config.node.data_dir / "audit").iterdir()
        path.write_bytes(path.read_bytes().replace(b"api.token", b"mallory"))
        checks = {each.node: each for each in await client.check_audit_logs()}
        assert (checks["first"].sound, checks["second"].sound) == (True, False)
        assert checks["second"].reason == reason


@pytest.mark.costly
async def test_a_log_rewritten_while_the_node_was_down_is_detected(nodes: list[NodeApp]) -> None:
    """The other node remembers the last entry."""
    first, second = nodes
    async with AsyncClient([first.url]) as client, AsyncClient([second.url]) as other:
        await other.submit_task(TASK)
        await second.stop()
        folder = second.config.node.data_dir
        (path,) = (folder / "audit").iterdir()
        path.write_bytes(path.read_bytes().replace(b"api.token", b"mallory"))
        back = NodeApp(second.config)
        await back.start()
        try:
            await wait_until_ready(first, back)
            (check,) = [each for each in await client.check_audit_logs() if each.node == "second"]
            assert "other nodes remember another" in check.reason
        finally:
            await back.stop()


@pytest.mark.costly
async def test_a_dead_node_is_named(nodes: list[NodeApp]) -> None:
    first, second = nodes
    await second.stop(leave=False)
    await wait_until(lambda: first.core.ownership.members[second.me].state is MemberState.DEAD, "the node is dead")
    async with AsyncClient([first.url]) as client:
        assert (await client.read_audit_log()).missing == {"second": "it is dead"}
        assert [each.sound for each in await client.check_audit_logs()] == [True, None]


@pytest.mark.costly
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.core("False")
async def test_a_replaced_log_stays_suspect_when_it_outgrows_the_true_one(nodes: list[NodeApp], *, alone: bool) -> None:
    """In a mesh it does not help to remove the node's own copy of the heads too."""
    first, app = nodes
    if alone:
        await app.stop()
        app = first
    config = app.config
    async with AsyncClient([app.url]) as client:
        await client.create_access_token("true", role="viewer")
    await app.stop()
    shutil.rmtree(config.node.data_dir / "audit")
    if not alone:
        (config.node.data_dir / "audit.heads").unlink()
    for start in range(2):
        app = NodeApp(config)
        await app.start()
        try:
            await wait_until_ready(app)
            async with AsyncClient([app.url]) as client:
                for number in range(2):
                    await client.create_access_token(f"forged-{start}-{number}", role="viewer")
                checks = {each.node: each for each in await client.check_audit_logs()}
        finally:
            await app.stop()
    assert "other nodes remember another" in checks[config.node.name].reason


@pytest.mark.costly
async def test_a_viewer_cannot_flood_the_log(nodes: list[NodeApp]) -> None:
    first, _ = nodes
    async with AsyncClient([first.url]) as client:
        issued = await client.create_access_token("flood", role="viewer")
        async with ClientSession(first.url, headers={"Authorization": f"Bearer {issued.token}"}) as http:
            for _ in range(30):
                for method, path in (("GET", "/v1/audit"), ("POST", "/none"), ("POST", "/v1/sessions/codes")):
                    async with http.request(method, path):
                        pass
        await client.create_access_token("later", role="viewer")
    await first.stop()
    entries = list(AuditChain(first.config.node.data_dir / "audit", 1e9).iter_newest_entries())
    flood = [entry for entry in entries if entry.who == "flood"]
    assert len(flood) < 30
    assert sum(1 + entry.skipped for entry in flood) == 90
    assert "/v1/access-tokens/later" in [entry.on for entry in entries]

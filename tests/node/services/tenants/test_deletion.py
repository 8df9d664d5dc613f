"""A new tenant inherits nothing from a deleted one of the same name.

Everything of the deleted tenant has the word `former` in its name or content.
"""

import inspect
import re
import shutil
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.schema.cluster import MeshOverview
from node.execution.host.plugin_calls import ReadCache, WriteCache
from node.service import Service
from node.services.catalog import SERVICES
from node.services.tenants.deletion import _retire_folder
from tests.node.api.conftest import ROUTES
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import SMALL_TASK, YEARLY_TASK, create_tenant, make_copy_spec
from tests.node.services.tenants.example_paths import make_example_path
from tests.support.waiting import wait_until

KEEPS_NOTHING = {
    "AuditService": "it hides entries from before the epoch",
    "CodeService": "it takes no code for a tenant that an admin has created",
    "ConflictService": "it hides conflicts from before the epoch",
    "ConnectorService": "connectors belong to the mesh",
    "LockService": "the epoch is in the name of a lock",
    "MetricsService": "it shows the counters of other services",
    "MirrorService": "the mirror of the tasks belongs to the mesh",
    "ResourceService": "it has only settings",
    "RetentionService": "it has only settings",
    "SettingService": "each setting has its own `drop_tenant`",
    "UpstreamService": "its tenant cannot be deleted",
    "VerifyService": "it only reads",
    "WarmingService": "it only starts workers",
}
"""The services that speak of tenants, and why they have nothing to drop."""
SETTINGS_OF_THE_MESH = {"connectors.*", "deleted_tenants.*", "limits.concurrency.*", "plugins.*"}
"""The settings whose * is never a tenant."""
SETTINGS: dict[str, Any] = {
    "retention.acme": {"runs": "30d"},
    "retention.acme:former": {"runs": "30d"},
    "rates.acme:former": "5/s",
    "concurrency.acme:former": {"max": 2},
    "memory.tenant.acme": "2GiB",
    "alerts.receivers.former": {"url": "http://127.0.0.1:9/former", "tenant": "acme"},
    "alerts.rules.former": {"metric": "errors", "above": 1, "tenant": "acme"},
    "access.oidc": {
        "issuer": "https://id.example.org",
        "client_id": "collect",
        "rules": [{"claim": "groups", "value": "former", "role": "admin", "tenant": "acme"}],
    },
}


def list_former_files(root: Path) -> list[str]:
    return [path.parent.parent.name for path in root.rglob("former.csv")]


def test_each_service_that_knows_tenants_drops_what_it_keeps() -> None:
    forgetful = set()
    for service in SERVICES:
        file = Path(inspect.getfile(service))
        files = [file] if file.parent.name == "services" else file.parent.glob("*.py")
        knows_tenants = any("tenant" in path.read_text() for path in files)
        drops = (service.forget_tenant, service.purge_tenants) != (Service.forget_tenant, Service.purge_tenants)
        if knows_tenants and not drops:
            forgetful.add(service.__name__)
    assert forgetful == KEEPS_NOTHING.keys()


def test_each_setting_that_can_name_a_tenant_drops_it() -> None:
    settings = [setting for service in SERVICES for setting in service.settings]
    assert {
        setting.key for setting in settings if "*" in setting.key and not setting.drop_tenant
    } == SETTINGS_OF_THE_MESH


async def fill_tenant(node: RunningNode, owner: AsyncClient) -> str:
    """Create `acme` with one thing of each kind, and return the token of its admin."""
    await create_tenant(owner, "acme")
    token = (await owner.create_access_token("former", role="admin", tenant="acme")).token
    await create_tenant(owner, "partner", secrets=["acme.former"])
    await owner.change_settings(SETTINGS)
    (node.root / "tenants/acme/former.csv").write_text("id\n1\n")
    node.run(node.app.driver.rpc.call_local(WriteCache("acme", "former", False, {"key": b"former"}, 3600)))
    async with AsyncClient([node.url], token) as former:
        await former.store_secret("acme.former", "its value", nodes=[node.app.host.config.node.name])
        await former.acquire_lock("x", ttl=3600, holder="former")
        await former.request("PUT", "/v1/connections/former", dict, body=encode({"url": "https://example.org"}))
        await former.request("POST", "/v1/sites", dict, body=encode({"name": "former", "urls": ["https://a.test"]}))
        await former.request("POST", "/v1/alerts", dict, body=encode({"text": "former"}))
        await former.request("POST", "/v1/silences", dict, body=encode({"expires": "1h", "reason": "former"}))
        await wait_for_task(former, (await former.submit_task({**SMALL_TASK, "name": "former"})).id)
        await former.delete_task("former")
    return token


async def delete_tenant(node: RunningNode, owner: AsyncClient) -> None:
    await wait_until(lambda: not node.run(node.app.host.counts.read()), "the tasks are gone")
    await owner.delete_tenant("acme", yes=True)


async def find_leaks(node: RunningNode, token: str) -> set[str]:
    """Return the operations whose answer to this token has the word `former`."""
    routes = [route for route in ROUTES if route.scope != "mesh" and route.method == "GET"]
    leaks = set()
    async with ClientSession(node.url, headers={"Authorization": f"Bearer {token}"}) as http:
        for route in routes:
            if route.name != "read_events":
                async with http.get(make_example_path(route, tenant="acme")) as response:
                    if re.search(r"\bformer", await response.text()):
                        leaks.add(route.name)
    return leaks


@pytest.mark.costly
async def test_a_new_tenant_inherits_nothing(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as owner:
            former = await fill_tenant(node, owner)
            assert len(await find_leaks(node, former)) >= 8
            with pytest.raises(
                ProblemError, match=r"secrets \(acme.former\), connections \(former\), sites \(former\)"
            ):
                await owner.delete_tenant("acme")
            revision = node.app.host.settings.revision
            await delete_tenant(node, owner)
            token = await create_tenant(owner, "acme")
            for target in (0, revision):
                await owner.request("POST", "/v1/config/rollback", dict, body=encode({"revision": target}))
            with pytest.raises(ProblemError, match="was deleted, which cannot be changed"):
                await owner.change_settings({"deleted_tenants.acme": None})
        assert await find_leaks(node, token) == set()
        async with AsyncClient([node.url], token) as current, AsyncClient([node.url], former) as revoked:
            assert (await current.get_tenant("acme")).used["records_per_day"] == 0
            with pytest.raises(ProblemError, match="was revoked"):
                await revoked.get_tenant("acme")
            await current.store_secret("acme.former", "a new value")
            assert [secret.limited_to for secret in await current.list_secrets()] == [[]]
            await current.delete_secret("acme.former")
        values = {key: last.edits[key].value for key, last in node.app.host.settings.current.items()}
        assert [key for key in SETTINGS if values[key] != b"null"] == []
        assert values["tenants.partner"] == b"{}"
        assert node.run(node.app.driver.rpc.call_local(ReadCache("acme", "former", False, ["key"]))) == {}
        assert not node.app.host.secrets.list_names()
    assert list_former_files(tmp_path) == [".deleted"]
    assert (tmp_path / "tenants/acme").is_dir()


@pytest.mark.costly
async def test_a_new_tenant_reaches_neither_the_tasks_nor_the_counts_of_the_former(tmp_path: Path) -> None:
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        services: dict[str, Any] = {type(service).__name__: service for service in node.app.host.services}
        task = make_copy_spec("in.jsonl", name="former")

        async def take_samples() -> None:
            services["ThroughputService"].record_counts(time.time() - 60)
            services["ClusterService"]._tenants.record_sample()

        async with AsyncClient([node.url]) as owner:
            async with AsyncClient([node.url], await create_tenant(owner, "acme")) as former:
                (node.root / "tenants/acme/in.jsonl").write_text('{"who": "ann"}\n')
                await wait_for_task(former, (await former.submit_task(task)).id)
                await former.delete_task("former")
            node.run(take_samples())
            await delete_tenant(node, owner)
            async with AsyncClient([node.url], await create_tenant(owner, "acme")) as current:
                node.run(take_samples())
                assert not any((await current.request("GET", "/v1/overview", MeshOverview)).history)
                assert (await owner.request("GET", "/v1/overview", MeshOverview)).records_per_s >= 0
                rings = services["ThroughputService"]._rings.values()
                assert min(count for ring in rings for sums in ring.sums.values() for count in sums) >= 0
                assert max(sums[0] for ring in rings for sums in ring.sums.values()) == 1

                assert await current.erase_records("who", ["ann"], task="*", yes=True) == []
                (report,) = await owner.erase_records("who", ["ann"], yes=True)
                assert "its tenant was deleted" in str(report.problem)

                with pytest.raises(ProblemError, match="deleted tenant"):
                    await current.submit_task({**YEARLY_TASK, "name": "former"})


@pytest.mark.slow
async def test_a_node_that_was_away_brings_nothing_back(tmp_path: Path) -> None:
    """Each node runs alone for a while. The second one still serves the deleted tenant, which makes more things."""
    with closing(RunningNode(tmp_path, "a")) as first, closing(RunningNode(tmp_path, "b", join=first.token)) as second:
        first.run(wait_until_ready(first.app, second.app))
        async with AsyncClient([first.url], first.headers["Authorization"].split()[1]) as owner:
            former = await create_tenant(owner, "acme")
        await wait_until(lambda: second.app.host.access.list_records(0), "the token has arrived")
    with closing(RunningNode(tmp_path, "b")) as second:
        second.run(wait_until_ready(second.app))
        async with AsyncClient([second.url], former) as client:
            late = (await client.create_access_token("former", role="admin")).token
            await client.store_secret("acme.former", "its value")
            await client.store_secret("acme.KEY", "former value")
            await client.request("POST", "/v1/sites", dict, body=encode({"name": "former", "urls": ["https://a.test"]}))
            await client.submit_task({**YEARLY_TASK, "name": "former"})
    with closing(RunningNode(tmp_path, "a")) as first:
        first.run(wait_until_ready(first.app))
        async with AsyncClient([first.url], first.headers["Authorization"].split()[1]) as owner:
            await delete_tenant(first, owner)
            token = await create_tenant(owner, "acme")
        async with AsyncClient([first.url], token) as client:
            await client.store_secret("acme.KEY", "new value")
        with closing(RunningNode(tmp_path, "b", join=first.token)) as second:
            host = second.app.host
            await wait_until(lambda: host.secrets.read_value("acme.KEY") == "new value", "it has the new secret")
            second.run(wait_until_ready(first.app, second.app))
            await wait_until(
                lambda: not any(node.run(node.app.host.counts.read()) for node in (first, second)), "no task"
            )
            await wait_until(
                lambda: not any(any(service.list_owned("acme").get("sites", ())) for service in host.services),
                "the site is revoked",
            )
            assert await find_leaks(second, token) == set()
            async with AsyncClient([second.url], late) as client:
                with pytest.raises(ProblemError, match=r"was revoked|was deleted"):
                    await client.get_tenant("acme")


def test_a_later_tenant_keeps_its_folder_after_the_former_files_were_deleted(tmp_path: Path) -> None:
    folder = tmp_path / "acme"
    folder.mkdir()
    _retire_folder(folder, 7)
    shutil.rmtree(tmp_path / ".deleted/acme-7")
    folder.mkdir()
    (folder / "new.csv").touch()
    _retire_folder(folder, 7)  # as each start of a node does
    assert (folder / "new.csv").exists()

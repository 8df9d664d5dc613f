"""What the tasks of a tenant reach when they run: files, addresses and secrets."""

from pathlib import Path

import pytest
from aiohttp import test_utils, web

from collect_node import AsyncClient, ProblemError
from collect_node.schema.access import TenantPolicy
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import TenantRules, build_tenant_roots
from plugins.shared.network.net import NetworkRules
from tests.node.running import RunningNode
from tests.node.services.tenants.conftest import change_tenant, create_tenant, make_copy_spec
from tests.scenarios.mesh import wait_until
from tests.support.failing_tasks import run_and_get_error

SKIP_PATH_CHECK = {"placement": {"nodes": ["first"]}, "retry": {"attempts": 1}}
"""A submit does not look at the paths of a task that says where it runs."""


@pytest.mark.costly
async def test_tasks_use_only_the_folder_of_their_tenant(node: RunningNode, owner: AsyncClient, tmp_path: Path) -> None:
    (node.root / "private.jsonl").write_text('{"private":1}\n')
    assert await run_and_get_error(owner, make_copy_spec("private.jsonl", "private")) is None
    async with AsyncClient([node.url], await create_tenant(owner, "filer")) as client:
        (node.root / "tenants/filer/own.jsonl").write_text('{"own":1}\n')
        assert await run_and_get_error(client, make_copy_spec("own.jsonl", name="own")) is None
        await client.export_records("own", tmp_path / "own")
        assert (tmp_path / "own").read_text() == '{"own":1}\n'
        assert (node.root / "tenants/filer/out").is_dir()
        with pytest.raises(ProblemError, match="no such file"):
            await client.submit_task(make_copy_spec("private.jsonl"))
        for path in ("private.jsonl", "../../private.jsonl", str(node.root / "private.jsonl")):
            assert await run_and_get_error(client, make_copy_spec(path, "stolen", **SKIP_PATH_CHECK))
        for path in ("private", "../../private"):
            task = await client.submit_task(make_copy_spec("own.jsonl", path, schedule="0 0 1 1 *", **SKIP_PATH_CHECK))
            with pytest.raises(ProblemError, match=r"nothing is published|cannot be read"):
                await client.export_records(task.id, tmp_path / "stolen")
        own = (await client.get_task("own")).id
    assert [line async for line in owner.verify_data() if line.finding and line.finding.task == own] == []


@pytest.mark.costly
async def test_addresses_and_secrets_must_be_granted(node: RunningNode, owner: AsyncClient) -> None:
    source = {"plugin": "http", "url": f"{node.url}/healthz", "headers": {"X-Key": {"secret": "COMMON"}}}
    spec = {"source": source, "sink": {"plugin": "discard"}}
    await owner.store_secret("COMMON", "its value")
    assert await run_and_get_error(owner, spec) is None, "this leaves an open connection, which no tenant may use"
    async with AsyncClient([node.url], await create_tenant(owner, "caller")) as client:
        with pytest.raises(ProblemError, match="has no secret 'COMMON'") as refused:
            await client.submit_task(spec)
        assert not refused.value.problem.errors[0].allowed
        await change_tenant(owner, "caller", secrets=["COMMON"])
        assert "collect tenant set caller networks+=127.0.0.1" in str(await run_and_get_error(client, spec))
        await change_tenant(owner, "caller", networks=["127.0.0.1"])
        assert await run_and_get_error(client, {**spec, "name": "call"}) is None
        await change_tenant(owner, "caller", secrets=None)
        await client.control_task("call", "run")
        errors = await wait_until(lambda: client.list_errors("call"), "an error")
        assert "may not use the secret 'COMMON'" in errors[0].reason


@pytest.mark.costly
async def test_a_tenant_does_not_get_the_sign_in_of_another(node: RunningNode, owner: AsyncClient) -> None:
    """The login needs no password, because only some may reach its address."""

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response({"token": "precious"})

    async with (
        test_utils.RawTestServer(answer) as login,
        test_utils.RawTestServer(answer, host="127.0.0.2") as api,
        AsyncClient([node.url], await create_tenant(owner, "sly", networks=["127.0.0.2"])) as client,
    ):
        auth = {"type": "login", "url": str(login.make_url("/")), "token_path": "token"}
        spec = {
            "source": {"plugin": "http", "url": str(api.make_url("/")), "auth": auth},
            "sink": {"plugin": "discard"},
        }
        assert await run_and_get_error(owner, spec) is None
        assert "networks+=127.0.0.1" in str(await run_and_get_error(client, spec))


def test_a_tenant_gets_no_more_than_the_node_has() -> None:
    rules = TenantRules(NetworkRules(["10.0.0.0/8"], ["10.1.9.0/24"]), "t", ("10.1.0.0/16", "192.168.0.0/16", "::/0"))
    addresses = ("10.1.0.1", "10.2.0.1", "10.1.9.1", "192.168.0.1", "::1", "8.8.8.8")
    assert [address for address in addresses if rules.find_block_reason(address) is None] == ["10.1.0.1", "8.8.8.8"]
    roots = FolderRoots({name: Path(name) for name in ("default", "crm", "payroll")})
    tenant_roots = build_tenant_roots("t", TenantPolicy(roots=("crm", "none")), roots)
    assert tenant_roots.folders == {"default": Path("default/tenants/t"), "crm": Path("crm")}

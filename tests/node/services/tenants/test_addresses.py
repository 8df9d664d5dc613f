"""A bulk submit and a new connection warn of an address that no node may reach."""

from typing import Any

import pytest
from msgspec.json import encode

from collect_node import AsyncClient
from node.services.tasks.hosts.addresses import MAX_BULK_HOSTS, AddressChecks
from tests.node.running import RunningNode
from tests.node.services.tenants.conftest import change_tenant, create_tenant


@pytest.fixture(autouse=True)
def _forget_checked_hosts(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node is shared, so the bulk submits of other tests may have used up the checks."""
    parts = (part for service in node.app.host.services for part in service.parts)
    (checks,) = (part for part in parts if isinstance(part, AddressChecks))
    monkeypatch.setattr(checks, "_passed_until", 0.0)


async def submit_urls(client: AsyncClient, urls: list[str], **source: Any) -> list[str]:
    """Submit a task for each URL, which does not start. Returns the warnings."""
    shared = {"sink": {"plugin": "discard"}, "schedule": "2999-01-01T00:00:00Z"}
    lines = [encode({"source": {"plugin": "http", "url": url, **source}, **shared}) for url in urls]
    answer = await client.submit_bulk(b"\n".join(lines))
    assert not answer.rejected
    return answer.warnings


async def test_a_bulk_submit_warns_once_of_each_host(owner: AsyncClient) -> None:
    urls = [f"http://127.0.0.1:1/{number}" for number in range(30)]
    assert await submit_urls(owner, urls) == []

    urls[10:10] = ["http://10.91.0.1/a", "http://10.91.0.2/a", "http://10.91.0.1:81/b"]
    first, second = await submit_urls(owner, urls)
    assert first.startswith("no node may reach the source: cannot use the address 10.91.0.1, which is private")
    assert "10.91.0.2" in second


async def test_only_some_hosts_of_a_crawl_are_checked(owner: AsyncClient) -> None:
    urls = [f"http://10.91.1.{number}/" for number in range(MAX_BULK_HOSTS + 5)]
    assert len(await submit_urls(owner, urls)) == MAX_BULK_HOSTS


async def test_a_connection_of_a_tenant_needs_its_networks(node: RunningNode, owner: AsyncClient) -> None:
    url = "http://127.0.0.1:1/v1"
    async with AsyncClient([node.url], await create_tenant(owner, "fenced")) as tenant:
        (warning,) = (await tenant.add_connection("own", url)).warnings
        assert warning.startswith("no node may reach the connection own: cannot use the address 127.0.0.1")
        assert await submit_urls(tenant, ["a", "b"], connection="own") == [warning]

        assert (await owner.add_connection("given", "http://10.91.0.1/v1", tenant="fenced")).warnings == []
        assert await submit_urls(tenant, ["a", "b"], connection="given") == []

        await change_tenant(owner, "fenced", networks=["127.0.0.0/8"])
        assert await submit_urls(tenant, ["a", "b"], connection="own") == []

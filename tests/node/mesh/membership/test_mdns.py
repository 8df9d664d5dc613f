"""Discovery by real multicast, under a service name that only the tests use."""

import contextlib
import logging
import random
import secrets
from collections.abc import AsyncIterator, Callable

import pytest
from zeroconf import ServiceInfo, ServiceStateChange
from zeroconf.asyncio import AsyncZeroconf

from gossip.identity import NodeId
from node.base.address import BadAddress
from node.mesh.membership import mdns
from node.mesh.membership.mdns import MdnsAdvert, MdnsBrowser, MdnsDiscovery, discover_nodes, parse_advert
from tests.node.mesh.membership.proposing import record_proposals
from tests.support.waiting import wait_until

Proposed = list[tuple[str, ...]]


@pytest.fixture
async def service() -> str:
    """A service name that only this test uses. Skips if this host does not get its own multicast."""
    name = f"_ct-{secrets.token_hex(4)}._tcp.local."
    async with advertise_node("probe", MdnsAdvert("probe", "", "127.0.0.1:1"), name):
        if not await discover_nodes(5.0, name):
            pytest.skip("no multicast on this host")
    return name


def advertise_node(node: str, me: MdnsAdvert, service: str) -> contextlib.AbstractAsyncContextManager[Proposed]:
    return record_proposals(MdnsDiscovery(NodeId(node), me, service=service))


async def test_nodes_of_one_mesh_propose_each_other_and_no_others(service: str) -> None:
    async with (
        advertise_node("a", MdnsAdvert("one", "eu", "192.0.2.1:8703"), service) as first,
        advertise_node("b", MdnsAdvert("one", "eu", "192.0.2.2:8703"), service) as second,
        advertise_node("c", MdnsAdvert("two", "eu", "192.0.2.3:8703"), service) as stranger,
    ):
        await wait_until(lambda: first and second)
        assert len(await discover_nodes(10.0, service)) >= 1
    assert set(first) == {("192.0.2.2:8703",)}
    assert set(second) == {("192.0.2.1:8703",)}
    assert stranger == []


async def test_the_search_finds_advertised_nodes(service: str) -> None:
    me = MdnsAdvert("mesh-id", "eu", "192.0.2.1:8703")
    async with advertise_node("a", me, service):
        assert await discover_nodes(10.0, service) == [me]


async def test_an_advert_is_announced_again(service: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mdns, "PROPOSE_INTERVAL", 0.05)
    announced: list[ServiceInfo] = []
    update_service = AsyncZeroconf.async_update_service

    async def record_update(zeroconf: AsyncZeroconf, info: ServiceInfo) -> None:
        await update_service(zeroconf, info)
        announced.append(info)

    monkeypatch.setattr(AsyncZeroconf, "async_update_service", record_update)
    async with advertise_node("a", MdnsAdvert("one", "", "127.0.0.1:1"), service):
        await wait_until(lambda: len(announced) > 1)


async def test_a_search_without_nodes_is_empty() -> None:
    assert await discover_nodes(0.2, f"_ct-{secrets.token_hex(4)}._tcp.local.") == []


def make_service_info(service: str, node: str, mesh: str, join: str) -> ServiceInfo:
    return ServiceInfo(
        service,
        f"{node}.{service}",
        port=1,
        properties={"mesh": mesh, "join": join},
        server=f"{node}.local.",
        addresses=[bytes([192, 0, 2, 9])],
    )


async def test_a_flood_of_names_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mdns, "MAX_CANDIDATES", 3)
    async with open_browser(lambda _: False) as (browser, proposed):
        for number in range(6):
            announce_name(browser, f"n{number}", f"192.0.2.9:{number + 1}")
        await wait_until(lambda: len(proposed) == 6)
        assert len(browser.adverts) == 3


@pytest.mark.parametrize("known", [True, False])
async def test_ten_thousand_false_names_do_not_shut_a_true_one_out(
    monkeypatch: pytest.MonkeyPatch, *, known: bool
) -> None:
    """False names do not answer when they are looked up. A name on the roster is looked up at once, any other name
    when its turn comes. Names that were found before stay known.
    """
    monkeypatch.setattr(mdns, "MAX_WAITING", 4)
    async with open_browser(lambda node: known and node == "true") as (browser, proposed):
        announce_name(browser, "before", "192.0.2.9:6")
        await wait_until(lambda: proposed)
        for number in range(10_000):
            announce_name(browser, f"false{number}", None)
        assert len(browser._tasks) <= mdns.MAX_LOOKUPS
        assert len(browser._waiting) <= mdns.MAX_WAITING
        waiting = set(browser._tasks)
        announce_name(browser, "true", "192.0.2.9:7")
        await wait_until(lambda: len(proposed) == 2)
        assert proposed[1] == MdnsAdvert("one", "", "192.0.2.9:7")
        assert known == (not any(task.done() for task in waiting)), "it waited for the false ones"
        assert {candidate.join for candidate in browser.adverts.values()} == {"192.0.2.9:6", "192.0.2.9:7"}


SERVICE = "_ct-flood._tcp.local."


def announce_name(browser: MdnsBrowser, node: str, join: str | None) -> None:
    """What zeroconf reports about a name."""
    name = f"{node}.{SERVICE}"
    if join is not None:
        info = ServiceInfo(
            SERVICE,
            name,
            port=1,
            properties={"mesh": "one", "join": join},
            server=f"{node}.local.",
            addresses=[bytes([192, 0, 2, 9])],
        )
        records = [info.dns_pointer(), info.dns_service(), info.dns_text(), *info.dns_addresses()]
        browser._zeroconf.cache.async_add_records(records)
    browser._on_service_change(browser._zeroconf, SERVICE, name, ServiceStateChange.Added)


@contextlib.asynccontextmanager
async def open_browser(known: Callable[[NodeId], bool]) -> AsyncIterator[tuple[MdnsBrowser, list[MdnsAdvert]]]:
    """A browser over a real zeroconf, and what it has found."""
    proposed: list[MdnsAdvert] = []
    zeroconf = AsyncZeroconf(interfaces=["127.0.0.1"])
    browser = MdnsBrowser(zeroconf, SERVICE, proposed.append, known=known, rng=random.Random(1))
    try:
        yield browser, proposed
    finally:
        await browser.close()
        await zeroconf.async_close()


async def test_without_multicast_the_node_warns_and_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(**_: object) -> AsyncZeroconf:
        raise OSError(19, "No such device")

    monkeypatch.setattr(mdns, "AsyncZeroconf", refuse)
    proposed: Proposed = []
    me = MdnsAdvert("one", "", "192.0.2.1:8703")
    await MdnsDiscovery(NodeId("a"), me).run(lambda *addresses: proposed.append(addresses))
    assert await discover_nodes(3.0) == []
    assert proposed == []


@pytest.mark.parametrize(
    "properties",
    [
        {},
        {b"join": b"no address"},
        {b"join": b"host:0"},
        {b"join": None},
        {b"join": b"\xff\xff:1"},
        {b"mesh": b"\xff", b"join": b"h:1"},
        {b"join": b"h" * 300 + b":1"},
    ],
)
def test_invalid_txt_records_are_rejected(properties: dict[bytes, bytes | None]) -> None:
    with pytest.raises((BadAddress, UnicodeDecodeError)):
        parse_advert(properties)


def test_a_lost_interface_is_logged_in_one_line(caplog: pytest.LogCaptureFixture) -> None:
    try:
        raise OSError(101, "Network is unreachable")
    except OSError:
        logging.getLogger("zeroconf").warning("Error with socket 44", exc_info=True)
    assert "Error with socket 44" in caplog.text
    assert "Traceback" not in caplog.text

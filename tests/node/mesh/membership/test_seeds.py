"""Discovery by seeds and former addresses, with real name resolution and a small DNS server on loopback."""

import asyncio
import random
import re
from collections.abc import AsyncIterator
from typing import cast

import dns.asyncresolver
import dns.flags
import dns.message
import dns.rcode
import dns.resolver
import dns.rrset
import pytest
from structlog.testing import capture_logs

from node.base.address import BadAddress
from node.mesh.membership import seeds as formerly
from node.mesh.membership import seeds as seeds_module
from node.mesh.membership.seeds import FormerAddresses, SeedDiscovery, UnresolvedName, resolve_seed
from tests.node.mesh.membership.proposing import record_proposals
from tests.support.waiting import HANG_TIMEOUT, wait_until

SERVICE = "_collect-node._tcp.example.org"


class FakeDnsServer(asyncio.DatagramProtocol):
    """Answers SRV questions from `records`; other names do not exist."""

    def __init__(self) -> None:
        self.records: list[str] = []
        self.transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        question = dns.message.from_wire(data)
        answer = dns.message.make_response(question)
        answer.flags |= dns.flags.RA
        if question.question[0].name.to_text(omit_final_dot=True) == SERVICE:
            answer.answer.append(dns.rrset.from_text_list(f"{SERVICE}.", 60, "IN", "SRV", self.records))
        else:
            answer.set_rcode(dns.rcode.NXDOMAIN)
        assert self.transport is not None
        self.transport.sendto(answer.to_wire(), addr)


@pytest.fixture
async def server() -> AsyncIterator[tuple[FakeDnsServer, dns.asyncresolver.Resolver]]:
    transport, server = await asyncio.get_running_loop().create_datagram_endpoint(
        FakeDnsServer, local_addr=("127.0.0.1", 0)
    )
    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.nameservers = ["127.0.0.1"]
    resolver.port = transport.get_extra_info("sockname")[1]
    resolver.cache = None
    yield server, resolver
    transport.close()
    await asyncio.sleep(0)


async def test_ip_addresses_and_host_names_are_resolved() -> None:
    assert await resolve_seed("192.0.2.1:8701") == ["192.0.2.1:8701"]
    assert await resolve_seed("[fd00::1]:8701") == ["[fd00::1]:8701"]
    assert "127.0.0.1:8701" in await resolve_seed("localhost:8701")


@pytest.mark.parametrize("host", ["no-such-host.invalid", "a..b", "a" * 64])
async def test_an_unknown_name_is_an_error(host: str) -> None:
    with pytest.raises(UnresolvedName, match=re.escape(host)):
        await resolve_seed(f"{host}:8701")


async def test_service_records_bring_their_ports(
    server: tuple[FakeDnsServer, dns.asyncresolver.Resolver],
) -> None:
    records, resolver = server
    records.records = ["10 1 9001 127.0.0.1.", "10 1 9002 127.0.0.2."]
    assert await resolve_seed(SERVICE, resolver) == ["127.0.0.1:9001", "127.0.0.2:9002"]
    records.records = ["10 1 9003 127.0.0.3."]
    assert await resolve_seed(SERVICE, resolver) == ["127.0.0.3:9003"]


async def test_an_unknown_target_does_not_hide_the_others(
    server: tuple[FakeDnsServer, dns.asyncresolver.Resolver],
) -> None:
    records, resolver = server
    records.records = ["10 1 9001 no-such-host.invalid.", "10 1 9002 127.0.0.2."]
    assert await resolve_seed(SERVICE, resolver) == ["127.0.0.2:9002"]
    records.records = ["10 1 9001 no-such-host.invalid."]
    with pytest.raises(UnresolvedName, match=r"no-such-host\.invalid"):
        await resolve_seed(SERVICE, resolver)


async def test_a_missing_service_record_is_an_error(
    server: tuple[FakeDnsServer, dns.asyncresolver.Resolver],
) -> None:
    with pytest.raises(UnresolvedName, match="NXDOMAIN"):
        await resolve_seed("_other._tcp.example.org", server[1])


async def test_a_host_without_name_servers_cannot_resolve_srv_records(monkeypatch: pytest.MonkeyPatch) -> None:
    def none(*_: object, **__: object) -> dns.asyncresolver.Resolver:
        raise dns.resolver.NoResolverConfiguration

    monkeypatch.setattr(dns.asyncresolver, "Resolver", none)
    with pytest.raises(UnresolvedName, match="NoResolverConfiguration"):
        await resolve_seed(SERVICE)


async def test_a_silent_name_server_does_not_delay_other_names(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reason why a name has no address is logged once until it is found."""
    silent, lookups = asyncio.Event(), []

    async def answer(entry: str) -> list[str]:
        lookups.append(entry)
        if entry == "slow:1":
            await silent.wait()
        if lookups.count(entry) < 3:
            raise UnresolvedName(f"{entry} does not resolve")
        return [entry]

    monkeypatch.setattr(seeds_module, "resolve_seed", answer)
    seeds = SeedDiscovery(["slow:1", "late:1"], rng=random.Random(1))
    with capture_logs() as logs:
        async with record_proposals(seeds) as proposed:
            await wait_until(lambda: lookups.count("late:1") == 2)
            assert seeds.failures == {"late:1": "late:1 does not resolve"}
            await wait_until(lambda: proposed)
    assert proposed[0] == ("late:3", "late:1")
    assert seeds.failures == {}
    assert [each["seed"] for each in logs] == ["late:1"]


@pytest.mark.parametrize("entry", ["host", "host:0x", "_a:1", "_tcp.org", ""])
def test_an_invalid_seed_is_an_error_at_once(entry: str) -> None:
    with pytest.raises(BadAddress, match="expected"):
        SeedDiscovery([entry], rng=random.Random(1))


async def test_seeds_are_proposed_again_and_again() -> None:
    async with record_proposals(SeedDiscovery(["192.0.2.1:8701", "192.0.2.2:65535"], rng=random.Random(1))) as proposed:
        await wait_until(lambda: len(proposed) >= 6)
    both = {("192.0.2.1:8703", "192.0.2.1:8701"), ("192.0.2.2:65535",)}
    assert set(proposed[:2]) == both
    assert all(proposed.count(each) >= 2 for each in both)


async def test_addresses_of_a_token_are_taken_as_they_are() -> None:
    async with record_proposals(SeedDiscovery(["192.0.2.1:8703"], rng=random.Random(1), exact=True)) as proposed:
        await wait_until(lambda: proposed)
    assert proposed[0] == ("192.0.2.1:8703",)


async def test_former_addresses_are_tried_until_a_member_is_met(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formerly, "FORMER_ADDRESS_DELAY", 0.001)
    places = [f"192.0.2.{number}:8703" for number in range(10)]
    proposed: set[tuple[str, ...]] = set()
    former = FormerAddresses(places, rng=random.Random(1), is_needed=lambda: len(proposed) < len(places))
    await asyncio.wait_for(former.run(lambda *addresses: proposed.add(addresses)), HANG_TIMEOUT)
    assert proposed == {(place,) for place in places}


async def test_a_node_that_has_met_a_member_tries_no_former_addresses() -> None:
    proposed: list[tuple[str, ...]] = []
    former = FormerAddresses(["192.0.2.1:8703"], rng=random.Random(1), is_needed=lambda: False)
    await former.run(lambda *addresses: proposed.append(addresses))
    assert proposed == []

"""Which node coordinates a rate key while nodes join and return. The locks are real, and the test keeps the time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.protocol import messages
from node.core.quorum.quorum import LeaseConfig
from node.execution.host.plugin_calls import (
    ListResources,
    ReportResponse,
    RequestPermit,
    RequestReservations,
    Reservations,
)
from node.runtime.calls import Rpc
from node.runtime.health import INITIAL_SYNC_TIMEOUT
from node.service import ServiceHost, make_services
from node.services.resources.key_locks import LOCK_TTL
from node.services.resources.permits import TAKEOVER_DELAY
from node.services.resources.service import ResourceService
from node.services.resources.status import ReadKeyLoads
from sharding.placement import rank_nodes
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_spec
from tests.node.host import open_host
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT

KEY = "shop"
FIRST, SECOND, THIRD = NODES = rank_nodes(KEY, map(NodeId, "abc"))


class Trio:
    def __init__(self) -> None:
        self.cores = [CoreHarness(node, leases=LeaseConfig.local()) for node in NODES]
        self.hosts: dict[NodeId, ServiceHost] = {}

    def announce(self, *, behind: str = "", dead: str = "") -> None:
        """Set the members. Each argument names a node."""
        members = []
        for node in NODES:
            member = make_member(node, state=MemberState.DEAD if node == dead else MemberState.ALIVE)
            members.append(replace(member, meta=replace(member.meta, behind=node == behind)))
        for core in self.cores:
            core.set_members(*members)

    def advance(self, seconds: float) -> None:
        advance_all(self.cores, seconds, pace=0.5)

    async def deliver_forever(self) -> None:
        while True:
            deliver_messages(*self.cores)
            await asyncio.sleep(0)

    async def finish_lock_requests(self) -> None:
        """Wait for the requests that run in the background. Their answers would be stale once the test moves time."""
        for host in self.hosts.values():
            (service,) = host.services
            assert isinstance(service, ResourceService)
            for schedule in service._rates.schedules.values():
                if schedule.renewal is not None:
                    await schedule.renewal

    async def change_setting(self, key: str, value: object) -> None:
        for host in self.hosts.values():
            await host.settings.update({key: value}, who="test")

    async def ask(self, node: NodeId, rate: float = 100) -> Reservations:
        return await self.hosts[node].rpc.call_local(RequestReservations(KEY, 1, rate=rate))

    async def use_key(self, *nodes: NodeId) -> NodeId:
        """Get a reservation on each of these nodes at the first try, and return the coordinator."""
        for node in nodes:
            assert (await self.ask(node)).delays
        loads = {node: await host.rpc.call_local(ReadKeyLoads()) for node, host in self.hosts.items()}
        (holder,) = (node for node, keys in loads.items() if KEY in keys and keys[KEY].holds_lock)
        return holder


@pytest.fixture
async def trio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Trio]:
    trio = Trio()
    for module in ("runtime.locks", "runtime.health", "services.resources.rates", "services.resources.permits"):
        monkeypatch.setattr(f"node.{module}.read_boottime", lambda: trio.cores[0].now)
    # No wait for a lock or an answer ends early on a busy host.
    send_call = Rpc._send_call
    monkeypatch.setattr(Rpc, "_send_call", lambda rpc, to, call, _: send_call(rpc, to, call, HANG_TIMEOUT))
    monkeypatch.setattr("node.services.resources.rates.LOCK_WAIT", HANG_TIMEOUT)

    wire = FakeRpcNetwork()
    async with AsyncExitStack() as stack:
        for core in trio.cores:
            trio.hosts[core.name] = await stack.enter_async_context(open_host(core, tmp_path, wire))
            make_services([ResourceService], trio.hosts[core.name])
        stack.callback(asyncio.create_task(trio.deliver_forever()).cancel)
        trio.announce()
        yield trio


@pytest.fixture
def voting(trio: Trio) -> Trio:
    trio.advance(7)
    return trio


async def test_a_node_is_behind_until_it_can_ask_for_locks(trio: Trio) -> None:
    health = trio.hosts[FIRST].health
    trio.advance(1)
    meta = health.run_checks(0)
    assert (meta.ready, meta.behind) == (True, True)
    trio.advance(6)
    assert not health.run_checks(0).behind


async def test_a_node_is_behind_until_it_has_its_slots(trio: Trio) -> None:
    health = trio.hosts[FIRST].health
    trio.cores[1].submit(make_spec())
    advance_all(trio.cores, INITIAL_SYNC_TIMEOUT + 2, pace=0.5, lose=messages.Envelopes)
    meta = health.run_checks(0)
    assert (meta.ready, meta.behind) == (True, True)
    trio.advance(2)
    assert not health.run_checks(0).behind


async def test_a_key_moves_to_a_returning_node_only_while_it_is_unused(voting: Trio) -> None:
    await voting.change_setting(f"rates.{KEY}", "100/s")
    voting.announce(dead=FIRST)
    assert await voting.use_key(SECOND, THIRD) == SECOND

    voting.announce()
    uses = await voting.hosts[THIRD].rpc.call_local(ListResources(None))
    assert [use.name for use in uses if use.scope == "target"] == [KEY]
    for _ in range(int(2 * LOCK_TTL)):
        assert await voting.use_key(*NODES) == SECOND
        voting.advance(1)

    voting.advance(2 * LOCK_TTL)
    assert await voting.use_key(THIRD, SECOND, FIRST) == FIRST


async def test_a_node_that_is_behind_does_not_coordinate(voting: Trio) -> None:
    voting.announce(behind=FIRST)
    assert await voting.use_key(*NODES) == SECOND


async def test_a_low_rate_holds_when_the_key_moves(voting: Trio) -> None:
    voting.announce(behind=FIRST)
    assert (await voting.ask(THIRD, rate=0.1)).delays
    voting.announce()
    voting.advance(5)
    assert not (await voting.ask(THIRD, rate=0.1)).delays
    voting.advance(5)
    assert (await voting.ask(THIRD, rate=0.1)).delays


async def test_a_rate_limit_closes_the_key_at_the_holder_of_its_lock(voting: Trio) -> None:
    voting.announce(behind=FIRST)
    await voting.use_key(SECOND)
    voting.announce()
    await voting.hosts[THIRD].rpc.call_local(ReportResponse(KEY, "", is_rate_limited=True, retry_after=60))
    assert (await voting.ask(SECOND)).is_closed


async def test_a_node_that_has_redirected_permits_waits_for_renewals_when_it_takes_over(
    voting: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.resources.permits.GRANT_AHEAD", 0)
    await voting.change_setting(f"concurrency.{KEY}", {"max": 2})
    voting.announce(behind=FIRST)
    await voting.use_key(SECOND)
    voting.announce()
    await voting.use_key(FIRST)
    ask = voting.hosts[THIRD].rpc.call_local
    assert await ask(RequestPermit(KEY, "open", "renew"))
    await voting.finish_lock_requests()

    voting.announce(dead=SECOND)
    voting.advance(LOCK_TTL + 1)
    assert await voting.use_key(THIRD) == FIRST
    assert not await ask(RequestPermit(KEY, "next", "claim"))
    voting.advance(TAKEOVER_DELAY)
    assert await ask(RequestPermit(KEY, "next", "claim"))

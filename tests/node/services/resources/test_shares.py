"""How regions divide a rate key. The voters and the coordinators are real, and the test keeps the time."""

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.base.problems import Refused
from node.core.quorum.electorate import Electorate
from node.core.quorum.quorum import LeaseConfig
from node.execution.host.plugin_calls import ListResources, RequestPermit, RequestReservations
from node.service import ServiceHost, make_services
from node.services.resources.key_locks import LOCK_TTL
from node.services.resources.service import ResourceService
from node.services.resources.shares import MAX_REQUEST_TIME, LockPlan, Share, plan_locks
from sharding.placement import Candidate
from tests.node.core.harness import CoreHarness, deliver_messages, make_member
from tests.node.host import open_host
from tests.node.wire import FakeRpcNetwork
from tests.support.repetitions import list_seeds

KEY = "shop"
STEP = 0.5
"""Seconds between two requests of each node."""


@given(sides=st.lists(st.integers(0, 2), min_size=2, max_size=6), limit=st.integers(1, 20), first=st.integers(0, 99))
def test_the_shares_of_all_sides_add_up_to_the_limit(sides: list[int], limit: int, first: int) -> None:
    regions = tuple("abcdef"[: len(sides)])
    shares = [
        Share(regions, frozenset(region for region, of in zip(regions, sides, strict=True) if of == side))
        for side in set(sides)
    ]
    assert sum(share.divide_concurrency(limit) for share in shares) == limit
    assert sum(share.divide_rate(limit) for share in shares) == pytest.approx(limit)
    reservations = [
        share.find_reservation(first, 1 + index) for share in shares for index in range(limit * len(share.held))
    ]
    assert sorted(reservations) == list(range(first, first + limit * len(regions)))


def test_a_small_concurrency_goes_to_the_first_regions_by_name() -> None:
    regions = ("ap", "eu", "us")
    assert [Share(regions, frozenset([region])).divide_concurrency(2) for region in regions] == [1, 1, 0]


def test_the_mesh_lock_is_needed_while_a_node_may_rely_on_it() -> None:
    def plan(*electorates: dict[str, str]) -> LockPlan:
        voters = [[Candidate(NodeId(node), region=region) for node, region in one.items()] for one in electorates]
        return plan_locks([Electorate(one, replicas=3, slots=8) for one in voters])

    one, two = {"a": "us"}, {"a": "us", "b": "eu"}
    assert plan() == plan(one) == plan({"a": "local"}, one) == LockPlan((), needs_mesh_lock=True)
    assert plan(one, two) == plan(two, one) == LockPlan(("eu", "us"), needs_mesh_lock=True)
    assert plan(two) == LockPlan(("eu", "us"), needs_mesh_lock=False)


class Regions(FakeRpcNetwork):
    """Three regions with one node each, which has the name of its region.

    Attributes:
        sides: The groups of nodes that reach each other.
        tokens: The time of each granted token, with the node that has asked for it.

    """

    def __init__(self) -> None:
        super().__init__()
        self.cores = {name: CoreHarness(name, region=name, leases=LeaseConfig.local()) for name in ("ap", "eu", "us")}
        self.hosts: dict[str, ServiceHost] = {}
        self.sides = [list(self.cores)]
        self.tokens: list[tuple[float, str]] = []

    @property
    def now(self) -> float:
        return self.cores["ap"].now

    def send(self, sender: NodeId, to: NodeId, payload: bytes) -> bool:
        return any(sender in side and to in side for side in self.sides) and super().send(sender, to, payload)

    def divide(self, *sides: str) -> None:
        """Change the network. Each argument names the nodes of one side. Gossip does not notice it yet."""
        self.sides = [side.split() for side in sides]

    def announce(self, *, weightless: str = "") -> None:
        """Let gossip report the other sides as dead. `weightless`: the nodes that store nothing."""

        def describe(name: str, side: list[str]) -> Member:
            member = make_member(name, state=MemberState.ALIVE if name in side else MemberState.DEAD, since=self.now)
            return replace(member, meta=replace(member.meta, region=name, weight=float(name not in weightless)))

        for side in self.sides:
            for name in side:
                self.cores[name].set_members(*(describe(other, side) for other in self.cores))

    async def deliver(self) -> None:
        """Deliver messages for as long as a round of locks can take without waiting for a timeout."""
        for _ in range(30):
            for side in self.sides:
                deliver_messages(*(self.cores[name] for name in side))
            await asyncio.sleep(0)

    async def run(self, seconds: float, act: Callable[[str], Awaitable[None]] | None = None, nodes: str = "") -> None:
        """Let time pass, while these nodes, or else all, act in each step. Refusals are ignored."""
        for _ in range(round(seconds / STEP)):
            for name in nodes.split() or self.cores:
                if act is not None:
                    with contextlib.suppress(Refused):
                        await act(name)
            await self.deliver()
            for core in self.cores.values():
                core.advance(STEP, pace=STEP)
            await self.deliver()

    async def take_tokens(self, name: str) -> None:
        reservations = await self.hosts[name].rpc.call_local(RequestReservations(KEY, 10))
        self.tokens += [(reservations.now + delay, name) for delay in reservations.delays]

    async def measure_rates(self, nodes: str = "") -> Counter[str]:
        """Let the locks settle, and return the tokens of each node in the following twelve seconds."""
        await self.run(3 * LOCK_TTL, self.take_tokens, nodes)
        first = len(self.tokens)
        await self.run(12, self.take_tokens, nodes)
        return Counter(name for _, name in self.tokens[first:])

    def check_spacing(self, interval: float) -> None:
        times = sorted(at for at, _ in self.tokens)
        assert min(later - earlier for earlier, later in itertools.pairwise(times)) >= interval

    async def change_setting(self, key: str, value: object) -> None:
        for host in self.hosts.values():
            await host.settings.update({key: value}, who="test")

    async def read_limit(self, name: str) -> float:
        (use,) = (use for use in await self.hosts[name].rpc.call_local(ListResources(None)) if use.scope == "target")
        return use.limit


@pytest.fixture
async def regions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Regions]:
    regions = Regions()
    for module in ("runtime.locks", "services.resources.rates", "services.resources.permits"):
        monkeypatch.setattr(f"node.{module}.read_boottime", lambda: regions.now)
    monkeypatch.setattr("node.services.resources.rates.read_wall_ms", lambda: regions.cores["ap"].wall)
    # No call waits in real time. It is refused, and repeated in the next step.
    monkeypatch.setattr("node.services.resources.rates.LOCK_WAIT", 0)
    monkeypatch.setattr("node.services.resources.permits.GRANT_AHEAD", 0)

    async with contextlib.AsyncExitStack() as stack:
        for name, core in regions.cores.items():
            host = regions.hosts[name] = await stack.enter_async_context(open_host(core, tmp_path, regions))
            make_services([ResourceService], host)
            host.health._data.record_version("1.2.3")
        regions.announce()
        await regions.run(7)
        yield regions


@pytest.mark.costly
async def test_each_side_of_a_cut_has_its_share_of_the_rate(regions: Regions) -> None:
    await regions.change_setting(f"rates.{KEY}", "3/s")
    assert (await regions.measure_rates("us"))["us"] in (35, 36)

    regions.divide("ap us", "eu")
    assert (await regions.measure_rates("us eu")).keys() == {"us", "eu"}, "before gossip has noticed"
    regions.announce()
    tokens = await regions.measure_rates("us eu")
    assert tokens["us"] in (23, 24)
    assert tokens["eu"] in (11, 12)
    assert [await regions.read_limit(name) for name in ("ap", "eu", "us")] == [2, 1, 2]

    regions.divide("ap eu us")
    regions.announce()
    assert (await regions.measure_rates("us eu")).total() in (35, 36)
    assert await regions.read_limit("eu") == 3
    regions.check_spacing(1 / 3)


@pytest.mark.costly
@pytest.mark.parametrize("seed", list_seeds(2, 40))
async def test_tokens_of_a_low_rate_stay_apart_through_any_cuts(regions: Regions, seed: int) -> None:
    chance = random.Random(seed)
    await regions.change_setting(f"rates.{KEY}", "4/min")
    for _ in range(4):
        await regions.run(chance.uniform(5, 30), regions.take_tokens)
        regions.divide(*chance.choice([("ap", "eu us"), ("ap eu", "us"), ("ap us", "eu"), ("ap", "eu", "us")]))
        await regions.run(chance.uniform(0, 8), regions.take_tokens)
        regions.announce()
        await regions.run(chance.uniform(0, 40), regions.take_tokens)
        regions.divide("ap eu us")
        await regions.run(chance.uniform(0, 3), regions.take_tokens)
        regions.announce()
    regions.check_spacing(15)


@pytest.mark.costly
@pytest.mark.parametrize("offset", [0, 10, 20])
async def test_a_token_just_before_a_cut_or_its_end_counts_on_the_other_side(regions: Regions, offset: int) -> None:
    async def run_until_token(nodes: str = "") -> None:
        count = len(regions.tokens)
        for _ in range(200):
            await regions.run(STEP, regions.take_tokens, nodes)
            if len(regions.tokens) > count:
                return
        raise AssertionError("no token was granted")

    await regions.change_setting(f"rates.{KEY}", "2/min")
    await regions.run(offset)
    await run_until_token()
    regions.divide("ap", "eu", "us")
    regions.announce()
    for _ in range(2 + offset // 10):
        await run_until_token()

    # Gossip is slow, so the next coordinator cannot ask the others for their last tokens.
    regions.divide("ap eu us")
    await run_until_token("ap")
    regions.check_spacing(30)


@pytest.mark.costly
async def test_the_first_token_of_a_connected_mesh_waits_for_no_reservation(regions: Regions) -> None:
    await regions.change_setting(f"rates.{KEY}", "1/h")
    await regions.run(2, regions.take_tokens)
    assert len(regions.tokens) == 1


@pytest.mark.costly
async def test_a_region_without_storing_nodes_has_no_share(regions: Regions) -> None:
    await regions.change_setting(f"rates.{KEY}", "3/s")
    regions.announce(weightless="ap")
    await regions.run(5)
    regions.divide("ap", "eu us")
    regions.announce(weightless="ap")
    tokens = await regions.measure_rates()
    assert "ap" not in tokens
    assert tokens.total() in (35, 36)


@pytest.mark.costly
async def test_the_rate_holds_while_regions_lose_and_gain_their_votes(regions: Regions) -> None:
    await regions.change_setting(f"rates.{KEY}", "3/s")
    for weightless in ("ap", "ap us", "", "eu us", "eu"):
        regions.announce(weightless=weightless)
        assert (await regions.measure_rates()).total() in (35, 36)
    regions.check_spacing(1 / 3)


@pytest.mark.costly
async def test_a_lost_region_withholds_its_share_until_it_is_forgotten(regions: Regions) -> None:
    await regions.change_setting(f"rates.{KEY}", "3/s")
    regions.divide("eu us")
    regions.announce()
    assert (await regions.measure_rates("eu")).total() in (23, 24)

    for name in ("eu", "us"):
        regions.cores[name].core.leases.forget_nodes(frozenset([NodeId("ap")]))
    await regions.run(5, regions.take_tokens, "eu")
    assert (await regions.measure_rates("eu")).total() in (35, 36)


@pytest.mark.costly
@pytest.mark.parametrize("busy", ["ap", "eu", "us"])
async def test_requests_that_are_open_at_a_cut_count_on_all_sides(regions: Regions, busy: str) -> None:
    await regions.change_setting(f"concurrency.{KEY}", {"max": 4})
    permits = Counter[str]()
    generation = "before"

    async def take_permits(name: str) -> None:
        ask = regions.hosts[name].rpc.call_local
        for number in range(permits[name]):
            await ask(RequestPermit(KEY, f"{generation}-{name}{number}", "renew"))
        permits[name] += await ask(RequestPermit(KEY, f"{generation}-{name}{permits[name]}", "claim"))

    await regions.run(8, take_permits, busy)
    assert permits == {busy: 4}

    regions.divide("ap", "eu", "us")
    await regions.run(MAX_REQUEST_TIME, take_permits)
    assert permits.total() == 4

    permits.clear()  # these requests have ended
    generation = "during"
    regions.announce()
    await regions.run(5 * LOCK_TTL, take_permits)
    assert permits == {"ap": 2, "eu": 1, "us": 1}

    regions.divide("ap eu us")
    regions.announce()
    await regions.run(3 * LOCK_TTL, take_permits)
    assert (permits.total(), await regions.read_limit(busy)) == (4, 4)


@pytest.mark.costly
async def test_a_refusal_names_an_unreachable_region_and_does_not_advise_forgetting_it(regions: Regions) -> None:
    regions.divide("ap", "eu us")
    regions.announce()
    request = asyncio.create_task(regions.hosts["ap"].locks.acquire("t", "x", holder="me", ttl=4, key="k"))
    await regions.run(2)
    with pytest.raises(Refused, match="region eu cannot be reached") as refused:
        await request
    assert "--" not in str(refused.value)

"""The home region of a new task, and how far a node is from a target."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from gossip.member import Member, MemberState
from node.base.calls import CallHandler
from node.base.problems import Refused, build_refusal
from node.runtime.calls import run_concurrently
from node.services.tasks.hosts.home_region import (
    MAX_SERVERS,
    MEASURE_INTERVAL,
    HomeRegions,
    LatencyProbe,
    MeasureLatency,
    NearestRegions,
    choose_nearest_region,
    find_common_server,
    get_pinned_region,
)
from node.services.tasks.storage.replicas import Replicas
from node.spec.check import CheckedSpec
from plugins.shared.network.net import NetworkRules
from sharding.ids import parse_task_id
from sharding.slots import get_region
from tests.node.core.harness import CoreHarness, deliver_messages, make_member
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT, wait_until

TARGET = ("api.example.com", 443)
LOOPBACK = NetworkRules(allow=["127.0.0.0/8"])


def make_http_spec(url: str = "https://api.example.com/v1", **more: Any) -> CheckedSpec:
    return make_checked_spec({"source": {"plugin": "http", "url": url}, **more})


def make_checked_spec(fields: dict[str, Any]) -> CheckedSpec:
    raw = msgspec.convert({"sink": [{"plugin": "jsonl"}], **fields}, TaskSpec)
    return CheckedSpec(msgspec.json.encode(raw), raw.tenant, raw.name, raw)


CSV = make_checked_spec({"source": {"plugin": "csv", "path": "a.csv"}})


def make_regional_member(name: str, region: str) -> Member:
    there = make_member(name)
    return msgspec.structs.replace(there, meta=msgspec.structs.replace(there.meta, region=region))


@pytest.mark.parametrize(
    ("seconds", "home"),
    [
        ({"eu": 0.2, "us": 0.01}, "us"),
        ({"eu": 0.010, "us": 0.009}, "eu"),  # within the noise
        ({"eu": 0.004, "us": 0.001}, "eu"),  # nothing gained
        ({"eu": None, "us": 0.9}, "us"),  # only from there
        ({"eu": None, "us": None}, "eu"),
        ({"eu": 0.3, "us": 0.2, "ap": 0.1}, "ap"),
        ({"eu": 0.05}, "eu"),
    ],
)
def test_another_region_must_be_clearly_nearer(seconds: dict[str, float | None], home: str) -> None:
    assert choose_nearest_region("eu", seconds) == home


def test_the_target_is_the_host_that_all_specs_name() -> None:
    assert find_common_server([make_http_spec(), make_http_spec("https://api.example.com/v2")]) == (
        "api.example.com",
        443,
    )
    assert find_common_server([make_http_spec("http://a.example:8080/x")]) == ("a.example", 8080)
    assert find_common_server([make_http_spec(), make_http_spec("https://b.example")]) is None
    assert find_common_server([CSV]) is None
    assert find_common_server([make_http_spec("no url at all")]) is None


def test_a_submit_is_pinned_if_all_specs_name_one_region() -> None:
    eu, us = make_http_spec(placement={"region": "eu"}), make_http_spec(placement={"region": "us"})
    assert (get_pinned_region([eu, eu]), get_pinned_region([eu, us]), get_pinned_region([make_http_spec()])) == (
        "eu",
        None,
        None,
    )


class RegionMesh:
    """Node a of region `local`, and a node in each of two other regions. `seconds`: how far each is from the target."""

    def __init__(self, seconds: dict[str, float | None], *, known: str | None = None) -> None:
        self.harness = CoreHarness("a")
        self.harness.set_members(make_member("a"), make_regional_member("b", "eu"), make_regional_member("c", "us"))
        deliver_messages(self.harness)
        self._known, self.seconds = known, seconds
        self.wire = FakeRpcNetwork()
        for name, region in (("b", "eu"), ("c", "us")):
            self.wire.add_node(NodeId(name), {"nearness": self._make_latency_handler(region)})
        rpc = self.wire.add_node(self.harness.name, {"nearness": self._make_latency_handler("local")})
        self.nearest = NearestRegions(self.harness.core, rpc)
        self._replicas = Replicas(self.harness.core, rpc, Mock())
        self.home_regions = HomeRegions(self.harness.core, self.with_replies(self.ask_replica), self.nearest)

    def with_replies(self, look: Callable[[int, Any], Any]) -> Replicas:
        """Have `look` answer for the replicas of all slots."""
        vars(self._replicas)["read"] = look
        return self._replicas

    def _make_latency_handler(self, region: str) -> CallHandler:
        async def nearness(call: MeasureLatency) -> float | None:
            assert (call.host, call.port) == TARGET
            return self.seconds[region]

        return CallHandler(MeasureLatency, nearness)

    async def wait_for_nearest(self, nearest: str) -> None:
        """Return when this region is known as the nearest to the target."""
        async with run_concurrently(self.nearest.run()):
            await wait_until(lambda: self.nearest.get_region(TARGET) == nearest)

    async def ask_replica(self, _slot: int, call: Any) -> Any:
        task = parse_task_id(call.id)
        assert task is not None
        if task.region != self._known:
            raise build_refusal(404, "not-found", "it is not there")
        return SimpleNamespace(superseded_by=None)

    async def choose_home(self, spec: CheckedSpec, *, tied: bool = False) -> str:
        return await self.home_regions.choose_region([spec], tied=tied)


async def test_a_task_goes_to_the_region_nearest_its_target() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    assert await mesh.choose_home(make_http_spec()) == "local", "the first does not wait for the measurement"
    await mesh.wait_for_nearest("eu")
    assert await mesh.choose_home(make_http_spec()) == "eu"


@pytest.mark.parametrize("state", [MemberState.SUSPECT, MemberState.DEAD])
async def test_the_nearest_region_gets_no_tasks_while_it_does_not_answer(state: MemberState) -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    eu, us = make_regional_member("b", "eu"), make_regional_member("c", "us")
    mesh.harness.set_members(make_member("a"), msgspec.structs.replace(eu, state=state), us)
    assert await mesh.choose_home(make_http_spec()) == "local"
    mesh.harness.set_members(make_member("a"), eu, us)
    assert await mesh.choose_home(make_http_spec()) == "eu"


async def test_a_target_is_measured_again_after_a_while() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    mesh.seconds["eu"] = None
    mesh.harness.advance(MEASURE_INTERVAL, pace=10.0)
    assert await mesh.choose_home(make_http_spec()) == "eu", "the last answer is good until there is a new one"
    await mesh.wait_for_nearest("us")


async def test_the_newest_targets_are_remembered() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    for number in range(MAX_SERVERS - 1):
        mesh.nearest.get_region(("other.example", number))
    assert mesh.nearest.get_region(TARGET) == "eu"
    mesh.nearest.get_region(("one.more.example", 443))
    assert mesh.nearest.get_region(TARGET) == "local"


async def test_a_pinned_task_goes_to_its_region() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    assert await mesh.choose_home(make_http_spec(placement={"region": "us"})) == "us"


async def test_a_named_task_stays_in_its_region() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1}, known="us")
    await mesh.wait_for_nearest("eu")
    assert await mesh.choose_home(make_http_spec(name="weather")) == "us"


async def test_a_new_sink_stays_in_the_region_of_the_others() -> None:
    """Otherwise the next submit of the whole file would not find it, and make it once more."""
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})

    async def look(slot: int, _call: Any) -> Any:
        return [SimpleNamespace(name="sales.lake", region="us")] if get_region(slot) == "us" else []

    mesh.with_replies(look)
    assert await mesh.choose_home(make_http_spec(name="sales.shop")) == "us"
    assert await mesh.choose_home(make_http_spec(name="other.shop")) == "local"


async def test_all_regions_are_asked_for_a_name_at_once() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    all_asked = asyncio.Barrier(3)

    async def look(_slot: int, _call: Any) -> Any:
        await all_asked.wait()
        raise build_refusal(404, "not-found", "it is not there")

    async with asyncio.timeout(HANG_TIMEOUT):
        assert await mesh.with_replies(look).find_named_task("weather", "default") is None


async def test_a_name_in_this_region_is_found_without_the_others() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})

    async def look(_slot: int, call: Any) -> Any:
        if not call.id.startswith("local-"):
            await asyncio.Event().wait()
        return SimpleNamespace(superseded_by=None)

    async with asyncio.timeout(HANG_TIMEOUT):
        task_id = await mesh.with_replies(look).find_named_task("weather", "default")
    assert task_id is not None
    assert task_id.region == "local"


@pytest.mark.parametrize(("regions", "expected"), [(("local", "us"), "us"), (("local",), "local")])
async def test_a_name_means_a_superseded_task_only_if_no_other_has_it(regions: tuple[str, ...], expected: str) -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})

    async def look(slot: int, _call: Any) -> Any:
        if get_region(slot) not in regions:
            raise build_refusal(404, "not-found", "it is not there")
        return SimpleNamespace(superseded_by="us-001-a" if get_region(slot) == "local" else None)

    task_id = await mesh.with_replies(look).find_named_task("weather", "default")
    assert task_id is not None
    assert task_id.region == expected


async def test_a_name_is_found_although_another_region_does_not_answer() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1}, known="us")

    async def look(slot: int, call: Any) -> Any:
        if call.id.startswith("eu-"):
            raise build_refusal(503, "no-replica", "nobody answered")
        return await mesh.ask_replica(slot, call)

    task_id = await mesh.with_replies(look).find_named_task("weather", "default")
    assert task_id is not None
    assert task_id.region == "us"


async def test_a_name_is_not_free_while_a_region_does_not_answer() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})

    async def look(slot: int, call: Any) -> Any:
        if call.id.startswith("eu-"):
            raise build_refusal(503, "no-replica", "nobody answered")
        return await mesh.ask_replica(slot, call)

    with pytest.raises(Refused, match="nobody answered"):
        await mesh.with_replies(look).find_named_task("weather", "default")


async def test_a_task_with_on_partition_pause_needs_a_region_with_enough_voters() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    leases = mesh.harness.core.leases
    assert await mesh.choose_home(make_http_spec(on_partition="pause")) == "local"
    leases.electorates.active = [leases.electorates.build_electorate([(f"e{n}", 1.0, "eu/") for n in range(3)])]
    assert await mesh.choose_home(make_http_spec(on_partition="pause")) == "eu"


async def test_a_task_that_needs_a_folder_of_this_machine_stays() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    assert await mesh.choose_home(make_http_spec(), tied=True) == "local"


async def test_a_task_without_a_target_stays_in_this_region() -> None:
    mesh = RegionMesh({"local": 0.2, "eu": 0.02, "us": 0.1})
    await mesh.wait_for_nearest("eu")
    assert await mesh.choose_home(CSV) == "local"


async def test_the_latency_is_the_time_of_a_connect() -> None:
    server = await asyncio.start_server(lambda _reader, writer: writer.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        latency = await LatencyProbe(LOOPBACK).measure_latency(MeasureLatency("127.0.0.1", port))
    assert latency is not None
    assert 0.0 < latency < 1.0


async def test_an_address_that_plugins_may_not_use_is_not_probed() -> None:
    met = asyncio.Event()
    server = await asyncio.start_server(lambda _reader, _writer: met.set(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        assert await LatencyProbe(NetworkRules()).measure_latency(MeasureLatency("127.0.0.1", port)) is None
    assert not met.is_set()


async def test_a_closed_port_has_no_latency() -> None:
    assert await LatencyProbe(LOOPBACK).measure_latency(MeasureLatency("127.0.0.1", 1)) is None

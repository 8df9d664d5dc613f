"""The rings of two nodes."""

from pathlib import Path

from node.services.throughput import RingBuffer, ThroughputService
from tests.node.core.harness import CoreHarness, make_member
from tests.node.host import open_host
from tests.node.wire import FakeRpcNetwork

HOUR = 500_000 * 3600


def test_a_ring_forgets_its_oldest_steps() -> None:
    ring = RingBuffer(step=5, length=2)
    for at in range(50):
        ring.add(at, [1])
    assert ring.sums == {7: [5], 8: [5], 9: [5]}


async def test_the_rings_of_all_nodes_are_added_up_also_after_a_restart(tmp_path: Path) -> None:
    harnesses, wire = [CoreHarness("a"), CoreHarness("b")], FakeRpcNetwork()
    for harness in harnesses:
        harness.set_members(make_member("a"), make_member("b"))
    async with (
        open_host(harnesses[0], tmp_path / "a", wire) as first_node,
        open_host(harnesses[1], tmp_path / "b", wire) as two,
    ):
        for host, amounts in ((first_node, (50, 100)), (two, (0, 500))):
            recorder = ThroughputService(host)
            for at, amount in zip((HOUR + 2, HOUR + 7), amounts, strict=True):
                host.core.steward.results.counters.records["written"]["t"] += amount
                recorder.record_counts(at)
            recorder.save_rings()
            host.rpc.register_operations(ThroughputService(host).calls)
        for span, last in (("hour", [0, 10, 120]), ("day", [0, 0, 65]), ("month", [0, 0, 65])):
            assert (await ThroughputService(first_node).build_history(span, HOUR + 12)).regions["local"]["records"][
                -3:
            ] == last


def test_a_step_that_an_older_version_has_begun_gets_the_new_series() -> None:
    ring = RingBuffer(step=5, length=2, sums={0: [1, 1]})
    ring.add(0, [1, 2, 3])
    assert ring.sums == {0: [2, 3, 3]}

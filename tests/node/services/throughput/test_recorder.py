"""The rings of two nodes."""

from pathlib import Path

from node.services.throughput import Ring, ThroughputService
from tests.node.core.harness import Desk, member
from tests.node.host import host_of
from tests.node.wire import Wire

HOUR = 500_000 * 3600


def test_a_ring_forgets_its_oldest_steps() -> None:
    ring = Ring(step=5, length=2)
    for at in range(50):
        ring.add(at, [1])
    assert ring.sums == {7: [5], 8: [5], 9: [5]}


async def test_the_rings_of_all_nodes_are_added_up_also_after_a_restart(tmp_path: Path) -> None:
    desks, wire = [Desk("a"), Desk("b")], Wire()
    for desk in desks:
        desk.join(member("a"), member("b"))
    async with host_of(desks[0], tmp_path / "a", wire) as one, host_of(desks[1], tmp_path / "b", wire) as two:
        for host, amounts in ((one, (50, 100)), (two, (0, 500))):
            recorder = ThroughputService(host)
            for at, amount in zip((HOUR + 2, HOUR + 7), amounts, strict=True):
                host.core.steward.results.counters.records["written"]["t"] += amount
                recorder.record(at)
            recorder.save()
            host.rpc.serve(ThroughputService(host).calls)
        for span, last in (("hour", [0, 10, 120]), ("day", [0, 0, 65]), ("month", [0, 0, 65])):
            assert (await ThroughputService(one).build_history(span, HOUR + 12)).regions["local"]["records"][
                -3:
            ] == last

"""`make sim-limits`: what an idle node costs once all slots have been used. Fails if a figure misses its limit.

Single submits are spread over all slots, and a slot stays used for ever. So no frequent work may visit every slot.

One core is real; its peers agree with it at once. A *founder* was alone when the slots were used, so it still stores
all of them. Messages and bytes are those of the replicator, without the data of the slots that move.
"""

import itertools
import sys
import time

from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from gossip.versions import PROTOCOL
from node.core.protocol.messages import encode_message
from node.core.user_facts import split_submit
from sharding.slots import DEFAULT_REGION, SLOTS
from state.replication.antientropy import STRAY_ACTIVE_TIME, STRAY_INTERVAL
from state.replication.messages import Effect, Send
from tests.sim.limits import Bench
from tests.sim.patching import replace_method

CASES = ((3, False), (4, True), (300, False), (300, True), (1000, False))
"""The number of nodes, and whether the measured node is the founder."""
IDLE_SECONDS = 2 * STRAY_INTERVAL
SETTLE_SECONDS = STRAY_ACTIVE_TIME + 5.0
MAX_CPU_RATIO = 3.0
MAX_MESSAGE_RATE = 20.0


def make_member(number: int) -> Member:
    name = NodeId(f"{number:016x}")
    return Member(name, Boot(1), 0, MemberState.ALIVE, f"{name}:1", Meta(name=name, ready=True, protocol=PROTOCOL), 0.0)


def use_slots(bench: Bench) -> None:
    """Put a scheduled task into each slot that the node holds."""
    unused = set(filter(bench.core.is_slot_holder, range(SLOTS)))
    for number in itertools.count():
        name = f"task-{number}"
        (part,) = split_submit([b"{}"], tenant="default", key=name, region=DEFAULT_REGION, slots=SLOTS, name=name)
        if part.slot in unused:
            unused.remove(part.slot)
            bench.submit_scheduled([number])
            bench.flush()
        if not unused:
            return


def record_message_sizes(bench: Bench) -> list[int]:
    """Return a list that gets the size of each message that the replicator sends from now on."""
    sizes: list[int] = []
    flush = bench.core.replicator.flush

    def flush_and_record() -> list[Effect]:
        effects = flush()
        sizes.extend(len(encode_message(effect.message)) for effect in effects if isinstance(effect, Send))
        return effects

    replace_method(bench.core.replicator, "flush", flush_and_record)
    return sizes


def measure_idle_cpu(bench: Bench) -> float:
    """Return milliseconds a second: the least of three periods, since a busy machine only adds time."""
    bench.run(SETTLE_SECONDS)
    times = []
    for _ in range(3):
        began = time.process_time()
        bench.run(IDLE_SECONDS)
        times.append(time.process_time() - began)
    return 1000 * min(times) / IDLE_SECONDS


def measure_case(nodes: int, *, is_founder: bool) -> bool:
    """Print a row of the table. Returns whether its figures are within their limits."""
    members = list(map(make_member, range(nodes)))
    bench = Bench(1)
    bench.update_members(*members)
    new_cpu = measure_idle_cpu(bench)

    if is_founder:
        bench = Bench(1)
    use_slots(bench)
    bench.update_members(*members)
    used_cpu = measure_idle_cpu(bench)

    sizes = record_message_sizes(bench)
    bench.run(IDLE_SECONDS)
    rate = len(sizes) / IDLE_SECONDS
    idle_bytes = sum(sizes) * SETTLE_SECONDS / IDLE_SECONDS

    sizes.clear()
    bench.update_members(make_member(nodes))
    bench.run(SETTLE_SECONDS)
    join_bytes = max(0.0, sum(sizes) - idle_bytes)

    case = f"the founder of {nodes:,}" if is_founder else f"one of {nodes:,}"
    print(f"| {case} | {new_cpu:.2f} | {used_cpu:.2f} | {rate:.0f} | {join_bytes / 1000:,.1f} |", flush=True)
    return used_cpu <= MAX_CPU_RATIO * new_cpu and rate <= MAX_MESSAGE_RATE


if __name__ == "__main__":
    print("\n| idle node | new, ms a second | used, ms a second | messages a second | a join: offers and digests, kB |")
    print("|---|---|---|---|---|")
    results = [measure_case(nodes, is_founder=is_founder) for nodes, is_founder in CASES]
    sys.exit(0 if all(results) else 1)

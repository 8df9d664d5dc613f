"""`make sim-limits`: the tables of docs/internals/scalability.md.

Times are CPU time, without sockets, encryption and disks.

All nodes of the gossip are real. Of the cores only one is: its peers are members that agree with it at once.
"""

import contextlib
import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import psutil
from msgspec import json
from msgspec.structs import replace

from gossip.config import SwimConfig
from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from node.core.machine import Core, CoreConfig
from node.core.protocol import messages
from node.core.protocol.effects import SavePromises
from node.core.user_facts import SubmitOrigin, build_submit_facts, split_submit
from sharding.slots import DEFAULT_REGION, SLOTS
from state.replication.messages import Append, Send
from tests.sim import membership_figures
from tests.sim.network import Link
from tests.sim.node import TICK, WALL
from tests.sim.run import get_forkserver, tune_process

NODES = (10, 100, 300, 1000)
TASKS = 30_000
"""Of one node among 1,000, with three copies of 10,000,000 tasks."""
SLOTS_PER_NODE = 3 * SLOTS // 1000
IDLE, BULK = 10, 500
Column = dict[str, float]


class Bench:
    """One core that executes nothing. `log`: what it has written. `sent`, `bytes`: its messages."""

    def __init__(self, nodes: int, slots: int = SLOTS, log: Sequence[bytes] = ()) -> None:
        rng, boot = random.Random(len(log)), Boot(1 + bool(log))
        self.members = {member.id: replace(member, boot=boot) for member in map(_make_member, range(nodes))}
        self.core = Core(
            _make_member(0).id, boot, CoreConfig(slots=slots),
            rng=rng, client_id=partial(rng.getrandbits, 52), sharded=lambda _: False,
        )  # fmt: skip
        self.now, self.sent, self.bytes, self.log = 0.0, 0, 0, list[bytes]()
        for data in log:
            self.core.load_envelope(data)
        self.core.executor.set_paused(paused=True)
        self.core.start(*self.time)
        self.update_members()

    @property
    def time(self) -> tuple[float, int]:
        return self.now, WALL + int(1000 * self.now)

    def update_members(self, *changed: Member) -> None:
        """Apply the changes, then find the stewards of all slots, as the next task list would."""
        self.members = self.members | {member.id: member for member in changed}
        self.core.update_members(self.members, *self.time)
        self.flush()
        self.core.list_region_stewards(self.core.config.region)

    def submit_tasks(self, specs: list[bytes], key: str, name: str | None = None) -> None:
        core, slots = self.core, self.core.config.slots
        origin = SubmitOrigin(node=core.me, writer=core.writer, slots=slots)
        for submission in split_submit(specs, tenant="default", key=key, region=DEFAULT_REGION, slots=slots, name=name):
            core.write_facts(
                submission.slot,
                build_submit_facts(submission, origin, tenant="default", key=key, now_ms=WALL),
                *self.time,
            )

    def submit_scheduled(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            name = f"task-{number}"
            self.submit_tasks([_make_spec(number, name=name, schedule="0 0 1 1 *")], name, name)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK)):
            self.now += TICK
            self.core.tick(*self.time)
            self.flush()

    def wait_for_voters(self) -> None:
        """Until all members have confirmed who votes on leases."""
        maps = self.core.leases.electorates
        while maps.needs_confirmation or maps.members != self.members.keys():
            self.run(TICK)

    def flush(self) -> None:
        while effects := self.core.flush():
            for effect in effects:
                if isinstance(effect, Append):
                    self.log += [item[3] for item in effect.items]
                    self.core.on_log_appended(effect.serial, *self.time)
                elif isinstance(effect, SavePromises):
                    self.core.on_promises_saved(effect.serial, *self.time)
                elif isinstance(effect, Send):
                    self._echo_message(effect.to, messages.encode_message(effect.message))

    def _echo_message(self, peer: NodeId, data: bytes) -> None:
        """The peer sends the same digest, or the same question about voters together with its answer."""
        self.sent, self.bytes = self.sent + 1, self.bytes + len(data)
        match message := messages.decode_message(data):
            case messages.Digest():
                self.core.handle_message(peer, message, *self.time)
            case messages.ElectorateSync(asks=True):
                self.core.handle_message(peer, message, *self.time)
                self.core.handle_message(peer, replace(message, asks=False, settled=True), *self.time)


def _make_member(number: int) -> Member:
    name = NodeId(f"{number:016x}")
    return Member(name, Boot(1), 0, MemberState.ALIVE, f"{name}:1", Meta(name=name, ready=True), 0.0)


@contextlib.contextmanager
def _record_cpu_time(column: Column, row: str, per: float = 1.0) -> Iterator[None]:
    began = time.process_time()
    yield
    column[row] = 1000 * (time.process_time() - began) / per


def _read_rss() -> int:
    return int(psutil.Process().memory_info().rss)


def measure_mesh_size(nodes: int) -> Column:
    column, before = Column(), _read_rss()
    bench = Bench(nodes)
    column["memory of the placement, MB"] = (_read_rss() - before) / 1e6
    stewards = bench.core.list_region_stewards(bench.core.config.region)
    column["slots of the busiest steward, times the mean"] = max(map(stewards.count, bench.members)) * nodes / SLOTS
    bench.wait_for_voters()
    bench.sent = 0
    with _record_cpu_time(column, "idle core, ms a second", IDLE):
        bench.run(IDLE)
    column["idle core, messages a second"] = bench.sent / IDLE
    with _record_cpu_time(column, "a node is suspected, ms"):
        bench.update_members(replace(_make_member(1), state=MemberState.SUSPECT))
    with _record_cpu_time(column, "a node joins: placement, ms"):
        bench.update_members(_make_member(nodes))
    bench.bytes = 0
    with _record_cpu_time(column, "a node joins: voters, ms"):
        bench.wait_for_voters()
    column["a node joins: sent, kB"] = bench.bytes / 1000
    return column | _measure_gossip(nodes)


def _measure_gossip(nodes: int) -> Column:
    column, mesh = Column(), membership_figures.build_settled_mesh(nodes, 1, SwimConfig.lan(), Link())
    before = mesh.network.kinds["sent"]
    with _record_cpu_time(column, "gossip, ms a second", IDLE * nodes):
        mesh.clock.run_for(IDLE)
    return column | {"gossip, messages a second": (mesh.network.kinds["sent"] - before) / IDLE / nodes}


def measure_task_count(count: int, *, named: bool) -> Column:
    column, bench = Column(), Bench(1, SLOTS_PER_NODE)
    bench.run(IDLE)
    before = _read_rss()
    for first in range(0, count, BULK):
        numbers = range(first, first + BULK)
        if named:
            bench.submit_scheduled(numbers)
        else:
            bench.submit_tasks([_make_spec(number) for number in numbers], f"bulk-{first}")
        bench.flush()
    bench.run(IDLE)
    logged = sum(map(len, bench.log))
    column["memory, bytes a task"] = (_read_rss() - before - logged) / count
    column["log, bytes a task"] = logged / count
    with _record_cpu_time(column, "idle core, ms a second", IDLE):
        bench.run(IDLE)
    with _record_cpu_time(column, "start from the log, ms"):
        again = Bench(1, SLOTS_PER_NODE, bench.log)
        while not again.core.scheduler.owned_slots or again.core.steward._unadopted:
            again.run(TICK)
        column["pauses while it takes the tasks up, s"] = again.now
        while again.core.scheduler.woken:  # a real node does not pause between these ticks
            again.run(TICK)
    ledgers = again.core.replicator.ledgers
    assert sum(submission.count for ledger in ledgers.values() for submission in ledger.submissions.values()) == count
    assert again.core.scheduler.owned_slots.keys() >= ledgers.keys()
    with _record_cpu_time(column, "one more scheduled task, ms", 100):
        for number in range(count, count + 100):
            bench.submit_scheduled([number])
            bench.flush()
    return column


def _make_spec(number: int, **more: Any) -> bytes:
    source = {"plugin": "http", "url": f"https://example.com/items/{number}"}
    return json.encode({"source": source, "sink": [{"plugin": "discard"}], **more})


def _print_table(cases: Mapping[str, Callable[[], Column]]) -> None:
    with get_forkserver().Pool(1, initializer=tune_process, maxtasksperchild=1) as pool:
        columns = [pool.apply(case) for case in cases.values()]
    print(f"\n| one node | {' | '.join(cases)} |\n|---|{'---|' * len(cases)}")
    for row in columns[0]:
        cells = (f"{column[row]:,.{int(column[row] < 10)}f}" for column in columns)
        print(f"| {row} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    _print_table({f"{nodes:,} nodes": partial(measure_mesh_size, nodes) for nodes in NODES})
    sizes = {False: (TASKS, 10 * TASKS), True: (TASKS // 10, TASKS)}
    _print_table({
        f"{count:,} {'scheduled' if named else 'in bulk'}": partial(measure_task_count, count, named=named)
        for named, counts in sizes.items() for count in counts
    })  # fmt: skip

"""`make sim-limits`: the tables of docs/limits.md. Times are CPU time, without sockets, encryption and disks.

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
from gossip.member import Member, Meta, State
from node.core.machine import Core, CoreConfig
from node.core.protocol import messages
from node.core.protocol.effects import Keep
from node.core.user_facts import Origin, group, submit_facts
from sharding.slots import LOCAL, SLOTS
from state.replication.messages import Append, Send
from tests.sim import membership_figures
from tests.sim.network import Link
from tests.sim.node import TICK, WALL
from tests.sim.run import cheap_processes, tune

NODES = (10, 100, 300, 1000)
TASKS = 30_000
"""Of one node among 1,000, with three copies of 10,000,000 tasks."""
HELD = 3 * SLOTS // 1000
IDLE, BULK = 10, 500
Column = dict[str, float]


class Bench:
    """One core that executes nothing. `log`: what it has written. `sent`, `bytes`: its messages."""

    def __init__(self, nodes: int, slots: int = SLOTS, log: Sequence[bytes] = ()) -> None:
        rng, boot = random.Random(len(log)), Boot(1 + bool(log))
        self.members = {one.id: replace(one, boot=boot) for one in map(_member, range(nodes))}
        self.core = Core(
            _member(0).id, boot, CoreConfig(slots=slots),
            rng=rng, client_id=partial(rng.getrandbits, 52), sharded=lambda _: False,
        )  # fmt: skip
        self.now, self.sent, self.bytes, self.log = 0.0, 0, 0, list[bytes]()
        for data in log:
            self.core.load(data)
        self.core.executor.pause(paused=True)
        self.core.start(*self.time)
        self.hear()

    @property
    def time(self) -> tuple[float, int]:
        return self.now, WALL + int(1000 * self.now)

    def hear(self, *changed: Member) -> None:
        """Then find the stewards of all slots, as the next list of tasks would."""
        self.members = self.members | {one.id: one for one in changed}
        self.core.members(self.members, *self.time)
        self.flush()
        self.core.stewards()

    def submit(self, specs: list[bytes], key: str, name: str | None = None) -> None:
        core, slots = self.core, self.core.config.slots
        origin = Origin(node=core.me, writer=core.writer, slots=slots)
        for one in group(specs, tenant="default", key=key, region=LOCAL, slots=slots, name=name):
            core.write(one.slot, submit_facts(one, origin, tenant="default", key=key, now_ms=WALL), *self.time)

    def schedule(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            name = f"task-{number}"
            self.submit([_spec(number, name=name, schedule="0 0 1 1 *")], name, name)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK)):
            self.now += TICK
            self.core.tick(*self.time)
            self.flush()

    def settle(self) -> None:
        """Until all members have confirmed who votes on leases."""
        maps = self.core.leases.maps
        while maps.open or maps.members != self.members.keys():
            self.run(TICK)

    def flush(self) -> None:
        while effects := self.core.flush():
            for effect in effects:
                if isinstance(effect, Append):
                    self.log += [item[3] for item in effect.items]
                    self.core.appended(effect.batch, *self.time)
                elif isinstance(effect, Keep):
                    self.core.kept(effect.batch, *self.time)
                elif isinstance(effect, Send):
                    self._agree(effect.to, messages.encode(effect.message))

    def _agree(self, peer: NodeId, data: bytes) -> None:
        """The peer sends the same digest, or the same question about voters together with its answer."""
        self.sent, self.bytes = self.sent + 1, self.bytes + len(data)
        match message := messages.decode(data):
            case messages.Digest():
                self.core.receive(peer, message, *self.time)
            case messages.LeaseMaps(asks=True):
                self.core.receive(peer, message, *self.time)
                self.core.receive(peer, replace(message, asks=False, settled=True), *self.time)


def _member(number: int) -> Member:
    name = NodeId(f"{number:016x}")
    return Member(name, Boot(1), 0, State.ALIVE, f"{name}:1", Meta(name=name, ready=True), 0.0)


@contextlib.contextmanager
def _timed(column: Column, row: str, per: float = 1.0) -> Iterator[None]:
    began = time.process_time()
    yield
    column[row] = 1000 * (time.process_time() - began) / per


def _memory() -> int:
    return int(psutil.Process().memory_info().rss)


def of_nodes(nodes: int) -> Column:
    column, before = Column(), _memory()
    bench = Bench(nodes)
    column["memory of the placement, MB"] = (_memory() - before) / 1e6
    stewards = bench.core.stewards()
    column["slots of the busiest steward, times the mean"] = max(map(stewards.count, bench.members)) * nodes / SLOTS
    bench.settle()
    bench.sent = 0
    with _timed(column, "idle core, ms a second", IDLE):
        bench.run(IDLE)
    column["idle core, messages a second"] = bench.sent / IDLE
    with _timed(column, "a node is suspected, ms"):
        bench.hear(replace(_member(1), state=State.SUSPECT))
    with _timed(column, "a node joins: placement, ms"):
        bench.hear(_member(nodes))
    bench.bytes = 0
    with _timed(column, "a node joins: voters, ms"):
        bench.settle()
    column["a node joins: sent, kB"] = bench.bytes / 1000
    return column | _gossip(nodes)


def _gossip(nodes: int) -> Column:
    column, mesh = Column(), membership_figures.settled(nodes, 1, SwimConfig.lan(), Link())
    before = mesh.network.kinds["sent"]
    with _timed(column, "gossip, ms a second", IDLE * nodes):
        mesh.clock.run_for(IDLE)
    return column | {"gossip, messages a second": (mesh.network.kinds["sent"] - before) / IDLE / nodes}


def of_tasks(count: int, *, named: bool) -> Column:
    column, bench = Column(), Bench(1, HELD)
    bench.run(IDLE)
    before = _memory()
    for first in range(0, count, BULK):
        numbers = range(first, first + BULK)
        if named:
            bench.schedule(numbers)
        else:
            bench.submit([_spec(number) for number in numbers], f"bulk-{first}")
        bench.flush()
    bench.run(IDLE)
    logged = sum(map(len, bench.log))
    column["memory, bytes a task"] = (_memory() - before - logged) / count
    column["log, bytes a task"] = logged / count
    with _timed(column, "idle core, ms a second", IDLE):
        bench.run(IDLE)
    with _timed(column, "start from the log, ms"):
        again = Bench(1, HELD, bench.log)
        while not again.core.table.mine or again.core.steward._unadopted:
            again.run(TICK)
    column["pauses while it takes the tasks up, s"] = again.now
    ledgers = again.core.replicator.ledgers
    assert sum(batch.count for ledger in ledgers.values() for batch in ledger.batches.values()) == count
    assert again.core.table.mine.keys() >= ledgers.keys()
    with _timed(column, "one more scheduled task, ms", 100):
        for number in range(count, count + 100):
            bench.schedule([number])
            bench.flush()
    return column


def _spec(number: int, **more: Any) -> bytes:
    source = {"plugin": "http", "url": f"https://example.com/items/{number}"}
    return json.encode({"source": source, "sink": [{"plugin": "discard"}], **more})


def _table(cases: Mapping[str, Callable[[], Column]]) -> None:
    with cheap_processes().Pool(1, initializer=tune, maxtasksperchild=1) as pool:
        columns = [pool.apply(case) for case in cases.values()]
    print(f"\n| one node | {' | '.join(cases)} |\n|---|{'---|' * len(cases)}")
    for row in columns[0]:
        cells = (f"{one[row]:,.{int(one[row] < 10)}f}" for one in columns)
        print(f"| {row} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    _table({f"{nodes:,} nodes": partial(of_nodes, nodes) for nodes in NODES})
    sizes = {False: (TASKS, 10 * TASKS), True: (TASKS // 10, TASKS)}
    _table({
        f"{count:,} {'scheduled' if named else 'in bulk'}": partial(of_tasks, count, named=named)
        for named, counts in sizes.items() for count in counts
    })  # fmt: skip

"""`make sim-limits`: what a node spends in a large mesh. Without options, it writes docs/internals/benchmarks.md.

Times are CPU time, without sockets, encryption and disks.

A mesh of real cores would be too expensive, so only one core is real. It has tasks with earlier runs. Its peers store
what it sends, agree with it at once, and send it the same routine messages that it sends them. Two parts are also run
with all nodes real: gossip, and the change of voters.

It fails if an idle node sends more than `MAX_IDLE_MESSAGES` a second, or if a change among up to `MAX_JUDGED_NODES`
nodes makes it send more than `MAX_CHANGE_KB`. `make sim-limits LIMITS='--nodes 300 --tasks 0'` selects sizes.

The figures leave out TCP keepalive probes, the queries of all nodes for lists, alerts, sites and quotas, and the locks
that a confirmation of new voters carries.
"""

import argparse
import contextlib
import itertools
import random
import sys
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
from gossip.versions import PROTOCOL
from node.core.machine import Core, CoreConfig
from node.core.protocol import messages
from node.core.protocol.effects import RunJobs, SavePromises
from node.core.protocol.jobs import DoneReport, Job
from node.core.scheduling.eligibility import hash_node_info
from node.core.user_facts import SubmitOrigin, build_submit_facts, split_submit
from node.services.cluster.overview import HISTORY_STEP
from sharding.slots import DEFAULT_REGION, SLOTS, digest_to_slot, hash_task_name
from state.envelope import decode_envelope
from state.replication.messages import Append, Send
from tests.bench.results_page import publish_table
from tests.sim import membership_figures
from tests.sim.network import Link
from tests.sim.node import TICK, WALL
from tests.sim.run import get_forkserver, tune_process
from tests.sim.voters import VoterMesh
from tests.tools.references.markdown import render_table

NODES = (10, 100, 300, 1000)
TASKS = 30_000
"""Of one node among 1,000, with three copies of 10,000,000 tasks."""
SLOTS_PER_NODE = 3 * SLOTS // 1000
IDLE, BULK = 10, 500
HOURLY_TASKS, EARLIER_RUNS = 50, 20
"""Of the real core in a mesh."""
MAX_REAL_VOTERS = 300
"""The largest mesh in which all voters are run. The time for that grows with the square of the nodes."""
GOSSIP_SECONDS = 2.0
"""The time in which the news of a join reaches all of these voters."""
PLUGINS = {"source:http": "1", "sink:discard": "1"} | {f"source:plugin-{number}": "3.2.0" for number in range(80)}
"""About as many as a real node offers."""

MAX_CHANGE_KB, MAX_IDLE_MESSAGES = 200, 60
MAX_JUDGED_NODES = 300
"""The bytes of a larger mesh are shown, but fail no run."""
Column = dict[str, float]


class Bench:
    """One core. `log`: what it has written. `sent`, `bytes`: its messages. `jobs`: those that it has started."""

    def __init__(self, nodes: int, slots: int = SLOTS, log: Sequence[bytes] = ()) -> None:
        rng, boot = random.Random(len(log)), Boot(1 + bool(log))
        self.members = {member.id: replace(member, boot=boot) for member in map(_make_member, range(nodes))}
        self.core = Core(
            _make_member(0).id, boot, CoreConfig(slots=slots),
            rng=rng, client_id=partial(rng.getrandbits, 52), sharded=lambda _: False,
        )  # fmt: skip
        self.now, self.sent, self.bytes, self.log = 0.0, 0, 0, list[bytes]()
        self.jobs: list[Job] = []
        self._next_info_at = 0.0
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
        self._broadcast_node_info()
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

    def build_history(self) -> None:
        """Submit hourly tasks to the slots of this steward, and let each of them run several times."""
        stewards = self.core.list_region_stewards(DEFAULT_REGION)
        names = (f"task-{number}" for number in itertools.count())
        own = (name for name in names if stewards[digest_to_slot(hash_task_name("default", name))] == self.core.me)
        for number, name in enumerate(itertools.islice(own, HOURLY_TASKS)):
            self.submit_tasks([_make_spec(number, name=name, schedule="0 * * * *")], name, name)
        self.core.executor.set_paused(paused=False)
        self._broadcast_node_info()
        self.run(1.0)

        ended = 0
        for _ in range(EARLIER_RUNS):
            self.now += 3600 - self.time[1] / 1000 % 3600
            for _ in range(HOURLY_TASKS):
                self.run(TICK)
                reports = [DoneReport(**job.report_header, seconds=0.001) for job in self.jobs]
                self.jobs.clear()
                self.core.handle_runner_reports(reports, *self.time)
                ended += len(reports)
        assert ended == HOURLY_TASKS * EARLIER_RUNS, ended

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK)):
            self.now += TICK
            self.core.tick(*self.time)
            if self.now >= self._next_info_at:
                self._next_info_at = self.now + HISTORY_STEP
                self._broadcast_node_info()
            self.flush()
            while self.core.scheduler.woken:  # a real node does not pause between these ticks
                self.core.tick(*self.time)
                self.flush()

    def wait_for_voters(self) -> None:
        """Until all members have confirmed who votes on leases."""
        maps = self.core.leases.electorates
        voters = {member.id for member in self.members.values() if member.meta.weight}
        while maps.needs_confirmation or maps.newest_members != voters:
            self.run(TICK)

    def flush(self) -> None:
        while effects := self.core.flush():
            for effect in effects:
                if isinstance(effect, Append):
                    self.log += [item[3] for item in effect.items]
                    self.core.on_log_appended(effect.serial, *self.time)
                elif isinstance(effect, SavePromises):
                    self.core.on_promises_saved(effect.serial, *self.time)
                elif isinstance(effect, RunJobs):
                    self.jobs += effect.jobs
                elif isinstance(effect, Send):
                    self._send_message(effect.to, effect.message)

    def _broadcast_node_info(self) -> None:
        paused = self.core.executor.paused
        info = messages.NodeInfo(self.core.me, {}, PLUGINS, [], {}, "", "1", paused=paused, region=DEFAULT_REGION)
        for peer in self.core.update_own_info(info):
            self._send_message(peer, info)

    def _send_message(self, peer: NodeId, message: messages.ReplicaMessage) -> None:
        data = messages.encode_message(message)
        self.sent, self.bytes = self.sent + 1, self.bytes + len(data)
        if self.members[peer].state is not MemberState.DEAD:
            for reply in _make_replies(messages.decode_message(data), self.members[peer].boot):
                self.core.handle_message(peer, reply, *self.time)


def _make_replies(message: messages.ReplicaMessage, boot: Boot) -> list[messages.ReplicaMessage]:
    """Return what a peer sends in return: its answer, and the same message if all nodes send it. It takes no jobs."""
    match message:
        case messages.Digest():
            return [message]
        case messages.ElectorateDigest(asks=True):
            return [message, replace(message, asks=False, settled=True)]
        case messages.NodeInfo():
            return [message, messages.NodeInfoReceived(boot, hash_node_info(message))]
        case messages.HeldJobs() | messages.HeldJobsQuery():
            return [messages.HeldJobs([]), messages.Reports([], (0, 0))]
        case messages.Envelopes(items):
            stored = map(decode_envelope, items)
            return [messages.StoredAck([(item.slot, str(item.author), item.seq) for item in stored])]
        case messages.CopyQuery(number, slots):
            return [messages.CopyReply(number, list(slots))]
    return []


def _make_member(number: int) -> Member:
    name = NodeId(f"{number:016x}")
    return Member(name, Boot(1), 0, MemberState.ALIVE, f"{name}:1", Meta(name=name, ready=True, protocol=PROTOCOL), 0.0)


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
    column["memory of the placement and of the peers' facts, MB"] = (_read_rss() - before) / 1e6
    stewards = bench.core.list_region_stewards(bench.core.config.region)
    column["slots of the busiest steward, times the mean"] = max(map(stewards.count, bench.members)) * nodes / SLOTS
    bench.wait_for_voters()
    bench.build_history()
    _measure_idle(bench, column, "idle core")

    _measure_change(bench, column, "a node joins", _make_member(nodes))
    drained = _make_member(1)
    _measure_change(bench, column, "a node is drained", replace(drained, meta=replace(drained.meta, weight=0.0)))

    with _record_cpu_time(column, "a node is suspected, ms"):
        bench.update_members(replace(_make_member(2), state=MemberState.SUSPECT))
    dead = replace(_make_member(2), state=MemberState.DEAD, since=bench.now)
    bench.update_members(dead, _make_member(nodes + 1))
    _measure_idle(bench, column, "idle with a dead host and its replacement")
    forgotten = replace(dead, state=MemberState.LEFT, meta=replace(dead.meta, weight=0.0))
    _measure_change(bench, column, "the dead host is forgotten", forgotten)

    if nodes <= MAX_REAL_VOTERS:
        column["a join, all voters real: sent by the busiest, kB"] = _measure_real_voters(nodes)
    return column | _measure_gossip(nodes)


def _measure_idle(bench: Bench, column: Column, title: str) -> None:
    bench.run(2 * IDLE)
    bench.sent = 0
    with _record_cpu_time(column, f"{title}, ms a second", IDLE):
        bench.run(IDLE)
    column[f"{title}, messages a second"] = bench.sent / IDLE


def _measure_change(bench: Bench, column: Column, title: str, member: Member) -> None:
    """Measure all that the node does until the voters have changed, including its routine work in those seconds."""
    bench.bytes = 0
    with _record_cpu_time(column, f"{title}: placement, ms"):
        bench.update_members(member)
    with _record_cpu_time(column, f"{title}: voters, ms"):
        bench.wait_for_voters()
    column[f"{title}: sent, kB"] = bench.bytes / 1000


def _measure_real_voters(nodes: int) -> float:
    """Unlike the peers of a `Bench`, these learn of the join at different times, so queries must be repeated."""
    names = [_make_member(number).id for number in range(nodes + 1)]
    mesh = VoterMesh(names[:-1])
    mesh.add_node(names[-1])
    mesh.spread_members(GOSSIP_SECONDS)
    mesh.run_until_voters_are(names, seconds=30.0)
    return max(mesh.bytes.values()) / 1000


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


def _report_table(name: str, cases: Mapping[str, Callable[[], Column]]) -> list[Column]:
    with get_forkserver().Pool(1, initializer=tune_process, maxtasksperchild=1) as pool:
        columns = [pool.apply(case) for case in cases.values()]

    rows = []
    for row in columns[0]:
        cells = (f"{column[row]:,.{int(column[row] < 10)}f}" if row in column else "not run" for column in columns)
        rows.append([row, *cells])
    table = render_table(["one node", *cases], rows)
    print(f"\n{table}", flush=True)
    if not sys.argv[1:]:
        publish_table(name, table, command="make sim-limits")
    return columns


def list_missed_limits(nodes: int, column: Column) -> list[str]:
    limits = {row: MAX_IDLE_MESSAGES for row in column if row.endswith("messages a second")}
    if nodes <= MAX_JUDGED_NODES:
        limits |= {row: MAX_CHANGE_KB for row in column if row.endswith("kB")}
    return [f"{nodes} nodes: {row} is over {limit}" for row, limit in limits.items() if column[row] > limit]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.limits", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="*", default=NODES, help="sizes of the meshes, from 5 up")
    parser.add_argument("--tasks", type=int, default=TASKS, help="of one node, a multiple of 5,000; 0 skips that table")
    flags = parser.parse_args()

    missed = []
    if flags.nodes:
        cases = {f"{nodes:,} nodes": partial(measure_mesh_size, nodes) for nodes in flags.nodes}
        for nodes, column in zip(flags.nodes, _report_table("nodes", cases), strict=True):
            missed += list_missed_limits(nodes, column)

    if flags.tasks:
        sizes = {False: (flags.tasks, 10 * flags.tasks), True: (flags.tasks // 10, flags.tasks)}
        _report_table("tasks", {
            f"{count:,} {'scheduled' if named else 'in bulk'}": partial(measure_task_count, count, named=named)
            for named, counts in sizes.items() for count in counts
        })  # fmt: skip

    for line in missed:
        print(line, file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())

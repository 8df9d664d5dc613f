"""The production core of one node with a passive driver: the test decides how jobs end, and when.

Several desks make a mesh. `settle` delivers their messages at once and in order.
"""

import itertools
import json
import random
from typing import Any

import msgspec

from collect_node.plugin import ShardPlan
from gossip.identity import Boot, NodeId
from gossip.member import Member, Meta, State
from gossip.versions import PROTOCOL
from node.core import user_facts
from node.core.machine import Core, CoreConfig
from node.core.protocol import messages
from node.core.protocol.effects import Keep, Notice, Rate, Run, Stop
from node.core.protocol.jobs import Bundle, Counts, Job, JobKey, Report
from node.core.protocol.messages import NodeFacts
from node.core.task_view import TaskReader
from node.core.user_facts import Origin
from sharding.ids import parse
from state import merge
from state.commands import COMMAND_TYPES
from state.entries import Batch
from state.facts import FIRST_RUN, RunFact
from state.replication.messages import Append, Resend, Send, Settled

WALL = 1_700_000_000_000


def spec(plugin: str = "solo", **fields: Any) -> bytes:
    """A canonical spec. The source plugin "solo" does not split its runs into shards; every other one does."""
    return json.dumps({"source": {"plugin": plugin}, "sink": [{"plugin": "s", "key": ["id"]}], **fields}).encode()


def facts_of(name: str, **fields: Any) -> NodeFacts:
    plugins = {"collector:solo": "1", "collector:many": "1", "sink:s": "1", "transform:t": "1"}
    return NodeFacts(name=name, roots={}, plugins=plugins, secrets=[], labels={}, http="", version="1", **fields)


def member(
    name: str,
    *,
    state: State = State.ALIVE,
    boot: int = 1,
    since: float = 0.0,
    ready: bool = True,
    protocol: int = PROTOCOL,
) -> Member:
    meta = Meta(name=name, zone="", ready=ready, protocol=protocol)
    return Member(NodeId(name), Boot(boot), 0, state, name, meta, since)


class Desk:
    """`jobs`: what the core has asked its runner to run and the test has not ended. `stops`: (key, drain), oldest
    first.
    """

    def __init__(self, name: str = "a", *, boot: int = 1, now: float = 100.0, **config: Any) -> None:
        self.name = NodeId(name)
        self.now = now
        ids = itertools.count(hash((len(name), boot)) & 0xFFFF | 1 << 20 | ord(name[0]) << 30)
        self.core = Core(
            self.name, Boot(boot), CoreConfig(slots=8, **config), rng=random.Random(f"{name}{boot}"),
            client_id=lambda: next(ids), sharded=lambda plugin: plugin != "solo",
        )  # fmt: skip
        self.jobs: dict[JobKey, Job] = {}
        self.started: list[Job] = []
        self.bundles: list[Bundle] = []
        self.stops: list[tuple[JobKey, bool]] = []
        self.rates: dict[JobKey, float | None] = {}
        """The last rate that the runner was told for each job."""
        self.levels: dict[int, int] = {}
        self.notices: list[Notice] = []
        self.outbox: list[tuple[NodeId, messages.Message]] = []
        self.log: dict[tuple[int, str, int], bytes] = {}
        self.appends: list[int] = []
        self.durable = True
        """Whether the disk answers at once."""
        self.ahead = 0.0
        """Seconds by which its clock is wrong."""
        self._keys = itertools.count()

    @property
    def wall(self) -> int:
        return WALL + int((self.now + self.ahead) * 1000)

    def join(self, *members: Member) -> None:
        """The mesh has these members from now on."""
        if self.core._loading:
            self.core.start(self.now, self.wall)
        self.core.members({m.id: m for m in members or (member(self.name),)}, self.now, self.wall)
        for m in members or (member(self.name),):
            self.core.receive(m.id, facts_of(m.id), self.now, self.wall)
        self.flush()

    def flush(self) -> None:
        for _ in range(50):
            effects = self.core.flush()
            if not effects:
                return
            for effect in effects:
                self._carry_out(effect)
        raise AssertionError("the core does not come to rest")

    def _carry_out(self, effect: object) -> None:
        match effect:
            case Append(batch, items):
                self.log.update({item[:3]: item[3] for item in items})
                self.appends.append(batch)
                if self.durable:
                    self.synced()
            case Run(jobs):
                self.started += jobs
                self.bundles += [jobs] if isinstance(jobs, Bundle) else []
                self.jobs.update({job.key: job for job in jobs})
                self.rates.update({job.key: job.rate for job in jobs})
            case Rate(key, rate):
                self.rates[key] = rate
            case Stop(key, drain):
                self.stops.append((key, drain))
            case Send(to, message):
                self.outbox.append((to, message))
            case Resend(to, ranges):
                found = [self.log[s, a, n] for s, a, low, high in ranges for n in range(low, high + 1)]
                self.outbox.append((to, messages.Envelopes(found)))
            case Keep(batch, _):
                self.core.kept(batch, self.now, self.wall)
            case Settled(write_id, level):
                self.levels[write_id] = level
            case Notice():
                self.notices.append(effect)
            case _:
                pass

    def synced(self) -> None:
        batches, self.appends = self.appends, []
        for batch in batches:
            self.core.appended(batch, self.now, self.wall)

    def step(self, seconds: float = 0.1, *, pace: float = 0.1) -> None:
        """Time passes, with a tick every `pace` seconds."""
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now = min(end, self.now + pace)
            self.core.tick(self.now, self.wall)
            self.flush()

    # ---- users

    def submit(self, *specs: bytes, key: str = "", tenant: str = "t", name: str | None = None) -> list[str]:
        key = key or f"{self.name}{next(self._keys)}"
        origin = Origin(node=self.name, writer=self.core.writer)
        ids: list[str] = []
        for part in user_facts.group(list(specs), tenant=tenant, key=key, region="local", name=name, slots=8):
            facts = user_facts.submit_facts(part, origin, tenant=tenant, key=key, now_ms=self.wall)
            self.core.write(part.slot, facts, self.now, self.wall)
            ids += part.ids
        self.flush()
        return ids

    def wish(self, task: str, kind: str, *, run: str = "", **arguments: Any) -> None:
        at = parse(task)
        assert at is not None
        command = msgspec.convert({**arguments, "run": run}, COMMAND_TYPES[kind])
        fact = user_facts.build_command_fact(
            self.core.replicator.ledger(at.slot), at.batch, [at.place], command, writer=self.core.writer,
            key=str(next(self._keys)), now_ms=self.wall,
        )  # fmt: skip
        self.core.write(at.slot, [fact], self.now, self.wall)
        self.flush()

    # ---- the runner

    def end(self, job: Job, state: str = "done", *, written: int = 0, **fields: Any) -> None:
        """The runner reports the end of a job."""
        if state != "progress":
            self.jobs.pop(job.key, None)
        fields.setdefault("seconds", 0.01)
        fields.setdefault("counts", Counts(written, written))
        self.core.reported([Report(key=job.key, state=state, token=job.token, **fields)], self.now, self.wall)
        self.flush()

    def plan(self, job: Job, *shards: str, **covers: tuple[Any, Any]) -> None:
        plans = tuple(ShardPlan(key=key, start=0, end=10, covers=covers.get(key)) for key in shards)
        self.end(job, "planned", plans=plans)

    def next_run(
        self, number: int, *, notes: dict[str, Any], fails: bool = False, written: int = 1, **fields: Any
    ) -> None:
        """A minute passes, and the run that is due collects the value `number` in one shard."""
        self.step(60 - self.wall / 1000 % 60 + 1, pace=61)
        covers = (number, number + 1) if self.one("plan").range else None
        self.end(self.one("plan"), "planned", plans=(ShardPlan(key="0", covers=covers),), notes=notes)
        if fails:
            self.end(self.one("shard"), "failed", retryable=False)
            return
        self.end(self.one("shard"), written=written, high=number, **fields)
        self.step()
        self.end(self.one("publish"))

    def waiting(self, kind: str, task: str | None = None) -> list[Job]:
        return [job for key, job in self.jobs.items() if key.kind == kind and task in (None, key.task)]

    def one(self, kind: str, task: str | None = None) -> Job:
        (job,) = self.waiting(kind, task)
        return job

    # ---- what is known

    def batch(self, task: str) -> tuple[Batch, int]:
        at = parse(task)
        assert at is not None
        return self.core.replicator.ledger(at.slot).batches[at.batch], at.place

    def reader(self, task: str) -> TaskReader:
        at = parse(task)
        assert at is not None
        return TaskReader(self.core, at, self.wall)

    def run_fact(self, task: str, run: str = FIRST_RUN) -> RunFact | None:
        batch, place = self.batch(task)
        facts = batch.tasks.get(place)
        return merge.run_fact(facts.runs[run].facts) if facts is not None and run in facts.runs else None

    def state(self, task: str, run: str = FIRST_RUN) -> str:
        """The state of a run in the ledger; "" if it is not there yet."""
        batch, place = self.batch(task)
        if run == FIRST_RUN and place in batch.done:
            outcome = batch.outcome(place)
            assert outcome is not None
            return outcome.group.state
        fact = self.run_fact(task, run)
        return fact.state if fact is not None else ""


def settle(*desks: Desk, lose: type[messages.Message] | None = None) -> None:
    """Deliver the messages between the desks until there are none. `lose`: the kind of message that is lost."""
    by_name = {desk.name: desk for desk in desks}
    for _ in range(200):
        sent = [(desk.name, *item) for desk in desks for item in desk.outbox]
        for desk in desks:
            desk.outbox = []
        if not sent:
            return
        for sender, to, message in sent:
            if to in by_name and not (lose is not None and isinstance(message, lose)):
                desk = by_name[to]
                desk.core.receive(sender, messages.decode(messages.encode(message)), desk.now, desk.wall)
                desk.flush()
    raise AssertionError("the desks do not come to rest")


def run_all(
    desks: list[Desk], seconds: float, *, pace: float = 0.1, lose: type[messages.Message] | None = None
) -> None:
    for _ in range(round(seconds / pace)):
        for desk in desks:
            desk.step(pace, pace=pace)
        settle(*desks, lose=lose)

"""Drives the production core of one node by hand: the test moves the clock and decides how and when jobs end.

`deliver_messages` joins several `CoreHarness` objects to a mesh: it delivers their messages at once and in order.
"""

import itertools
import json
import random
from collections import Counter
from typing import Any

import msgspec

from collect_node.plugin import ShardPlan
from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta
from gossip.versions import PROTOCOL
from node.core import user_facts
from node.core.machine import Core, CoreConfig
from node.core.protocol import messages
from node.core.protocol.effects import FinishJob, Notice, RunJobs, SavePromises, SetRate, StopJob
from node.core.protocol.jobs import Job, JobBundle, JobCounts, JobKey
from node.core.protocol.messages import NodeInfo
from node.core.protocol.wire import WireReport, unpack_report
from node.core.task_rows import SubmissionRows
from node.core.task_view import TaskReader
from node.core.user_facts import SubmitOrigin
from sharding.ids import parse_task_id
from state import merge
from state.commands import COMMAND_TYPES
from state.entries import SubmissionFacts
from state.facts import FIRST_RUN, RunFact
from state.replication.messages import Append, Resend, Send, WriteSettled
from state.snapshot import decode_snapshot

WALL_START_MS = 1_700_000_000_000


def make_spec(plugin: str = "solo", **fields: Any) -> bytes:
    """A canonical spec. The source plugin "solo" does not split its runs into shards; every other one does."""
    return json.dumps({"source": {"plugin": plugin}, "sink": [{"plugin": "s", "key": ["id"]}], **fields}).encode()


def make_node_info(name: str, **fields: Any) -> NodeInfo:
    plugins = {"source:solo": "1", "source:many": "1", "sink:s": "1", "transform:t": "1"}
    return NodeInfo(name=name, roots={}, plugins=plugins, secrets=[], labels={}, http="", version="1", **fields)


def make_member(
    name: str,
    *,
    state: MemberState = MemberState.ALIVE,
    boot: int = 1,
    since: float = 0.0,
    ready: bool = True,
    protocol: int = PROTOCOL,
) -> Member:
    meta = Meta(name=name, zone="", ready=ready, protocol=protocol)
    return Member(NodeId(name), Boot(boot), 0, state, name, meta, since)


class CoreHarness:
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
        self.bundles: list[JobBundle] = []
        self.stops: list[tuple[JobKey, bool]] = []
        self.finishes: list[JobKey] = []
        self.rates: dict[JobKey, float | None] = {}
        """The last rate that the runner was told for each job."""
        self.levels: dict[int, int] = {}
        self.notices: list[Notice] = []
        self.outbox: list[tuple[NodeId, messages.ReplicaMessage]] = []
        self.log: dict[tuple[int, str, int], bytes] = {}
        self.appends: list[int] = []
        self.durable = True
        """Whether the disk answers at once."""
        self.clock_offset = 0.0
        """Seconds by which its clock is wrong."""
        self._keys = itertools.count()

    @property
    def wall(self) -> int:
        return WALL_START_MS + int((self.now + self.clock_offset) * 1000)

    def set_members(self, *members: Member) -> None:
        """Set the members of the mesh, by default this node alone. The first call starts the core."""
        if self.core._loading:
            self.core.start(self.now, self.wall)
        self.core.update_members({m.id: m for m in members or (make_member(self.name),)}, self.now, self.wall)
        for m in members or (make_member(self.name),):
            self.core.handle_message(m.id, make_node_info(m.id), self.now, self.wall)
        self.flush()

    def flush(self) -> None:
        for _ in range(50):
            effects = self.core.flush()
            if not effects:
                return
            for effect in effects:
                self._apply_effect(effect)
        raise AssertionError("the core does not come to rest")

    def _apply_effect(self, effect: object) -> None:
        match effect:
            case Append(serial, items):
                self.log.update({item[:3]: item[3] for item in items})
                self.appends.append(serial)
                if self.durable:
                    self.sync_disk()
            case RunJobs(jobs):
                self.started += jobs
                self.bundles += [jobs] if isinstance(jobs, JobBundle) else []
                self.jobs.update({job.key: job for job in jobs})
                self.rates.update({job.key: job.rate for job in jobs})
            case SetRate(key, rate):
                self.rates[key] = rate
            case StopJob(key, drain):
                self.stops.append((key, drain))
            case FinishJob(key):
                self.finishes.append(key)
            case Send(to, message):
                self.outbox.append((to, message))
            case Resend(to, ranges):
                envelopes = [self.log[s, a, n] for s, a, low, high in ranges for n in range(low, high + 1)]
                self.outbox.append((to, messages.Envelopes(envelopes)))
            case SavePromises(serial, _):
                self.core.on_promises_saved(serial, self.now, self.wall)
            case WriteSettled(write_id, level):
                self.levels[write_id] = level
            case Notice():
                self.notices.append(effect)
            case _:
                pass

    def sync_disk(self) -> None:
        serials, self.appends = self.appends, []
        for serial in serials:
            self.core.on_log_appended(serial, self.now, self.wall)

    def advance(self, seconds: float = 0.1, *, pace: float = 0.1) -> None:
        """Advance the clock, with a tick every `pace` seconds."""
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now = min(end, self.now + pace)
            self.core.tick(self.now, self.wall)
            self.flush()

    def compact(self) -> None:
        for ledger in self.core.replicator.ledgers.values():
            ledger.compact()

    def restart(self, *, after: float = 0.0) -> "CoreHarness":
        """Return the next boot of this node, which has read its snapshots but is not started. `after`: seconds."""
        self.compact()
        restarted = CoreHarness(self.name, boot=self.core.boot + 1, now=self.now + after)
        for ledger in self.core.replicator.ledgers.values():
            restarted.core.replicator.load_snapshot(decode_snapshot(ledger.encode_snapshot()))
        return restarted

    # ---- users

    def submit(
        self, *specs: bytes, key: str = "", tenant: str = "t", name: str | None = None, batch: str = ""
    ) -> list[str]:
        key = key or f"{self.name}{next(self._keys)}"
        origin = SubmitOrigin(node=self.name, writer=self.core.writer, batch=batch)
        ids: list[str] = []
        for part in user_facts.split_submit(list(specs), tenant=tenant, key=key, region="local", name=name, slots=8):
            facts = user_facts.build_submit_facts(part, origin, tenant=tenant, key=key, now_ms=self.wall)
            self.core.write_facts(part.slot, facts, self.now, self.wall)
            ids += part.ids
        self.flush()
        return ids

    def send_command(self, task: str, kind: str, *, run: str = "", **arguments: Any) -> None:
        at = parse_task_id(task)
        assert at is not None
        command = msgspec.convert({**arguments, "run": run}, COMMAND_TYPES[kind])
        fact = user_facts.build_command_fact(
            self.core.replicator.ensure_ledger(at.slot), at.submission, [at.task_index], command,
            writer=self.core.writer, key=str(next(self._keys)), now_ms=self.wall,
        )  # fmt: skip
        self.core.write_facts(at.slot, [fact], self.now, self.wall)
        self.flush()

    # ---- the runner

    def end_job(self, job: Job, state: Any = "done", *, written: int = 0, **fields: Any) -> None:
        """Report the end of a job, or its progress, as the runner would."""
        if state != "progress":
            self.jobs.pop(job.key, None)
        fields.setdefault("seconds", 0.01)
        fields.setdefault("base", job.base)
        fields.setdefault("counts", JobCounts(written, written))
        self.core.handle_runner_reports(
            [unpack_report(WireReport(key=job.key, state=state, token=job.token, **fields))], self.now, self.wall
        )
        self.flush()

    def end_plan(self, job: Job, *shards: str, **covers: tuple[Any, Any]) -> None:
        plans = tuple(ShardPlan(key=key, start=0, end=10, covers=covers.get(key)) for key in shards)
        self.end_job(job, "planned", plans=plans)

    def complete_next_run(
        self, number: int, *, notes: dict[str, Any], fails: bool = False, written: int = 1, **fields: Any
    ) -> None:
        """A minute passes, and the run that is due collects the value `number` in one shard."""
        self.advance(60 - self.wall / 1000 % 60 + 1, pace=61)
        covers = (number, number + 1) if self.only_job("plan").range else None
        self.end_job(self.only_job("plan"), "planned", plans=(ShardPlan(key="0", covers=covers),), notes=notes)
        if fails:
            self.end_job(self.only_job("shard"), "failed", retryable=False)
            return
        self.end_job(self.only_job("shard"), written=written, max_cursor=number, **fields)
        self.advance()
        self.end_job(self.only_job("publish"))

    def find_jobs(self, kind: str, task: str | None = None) -> list[Job]:
        return [job for key, job in self.jobs.items() if key.kind == kind and task in (None, key.task)]

    def only_job(self, kind: str, task: str | None = None) -> Job:
        (job,) = self.find_jobs(kind, task)
        return job

    # ---- queries

    def locate_task(self, task: str) -> tuple[SubmissionFacts, int]:
        at = parse_task_id(task)
        assert at is not None
        return self.core.replicator.ensure_ledger(at.slot).submissions[at.submission], at.task_index

    def count_tasks(self) -> Counter[tuple[str, str]]:
        """Count the tasks in memory by (tenant, state), as the index does."""
        counts = Counter[tuple[str, str]]()
        for slot, ledger in self.core.replicator.ledgers.items():
            for name, facts in ledger.submissions.items():
                live = [key[2] for key in self.core.scheduler.tasks.list_slot_keys(slot) if key[1] == name]
                rows = SubmissionRows(slot, name, facts, live)
                list(rows.refresh(self.core, ledger))
                counts.update({(facts.tenant, state): count for state, count in rows.counts.items()})
        return counts

    def get_reader(self, task: str) -> TaskReader:
        at = parse_task_id(task)
        assert at is not None
        return TaskReader(self.core, at, self.wall)

    def get_run_fact(self, task: str, run: str = FIRST_RUN) -> RunFact | None:
        submission, place = self.locate_task(task)
        facts = submission.tasks.get(place)
        return merge.pick_run_fact(facts.runs[run].facts) if facts is not None and run in facts.runs else None

    def take_stops(self) -> list[Job]:
        """Return the running jobs that were asked to stop or to finish since the last call."""
        keys = dict.fromkeys([*(key for key, _ in self.stops), *self.finishes])
        self.stops.clear()
        self.finishes.clear()
        return [self.jobs[key] for key in keys if key in self.jobs]

    def run_state(self, task: str, run: str = FIRST_RUN) -> str:
        """The state of a run in the ledger; "" if it is not there yet."""
        submission, place = self.locate_task(task)
        if run == FIRST_RUN and place in submission.done:
            outcome = submission.find_outcome(place)
            assert outcome is not None
            return outcome.group.state
        fact = self.get_run_fact(task, run)
        return fact.state if fact is not None else ""


def deliver_messages(*harnesses: CoreHarness, lose: type[messages.ReplicaMessage] | None = None) -> None:
    """Deliver the messages between the harnesses until there are none. `lose`: the kind of message that is lost."""
    by_name = {harness.name: harness for harness in harnesses}
    for _ in range(200):
        sent = [(harness.name, *item) for harness in harnesses for item in harness.outbox]
        for harness in harnesses:
            harness.outbox = []
        if not sent:
            return
        for sender, to, message in sent:
            if to in by_name and not (lose is not None and isinstance(message, lose)):
                harness = by_name[to]
                harness.core.handle_message(
                    sender, messages.decode_message(messages.encode_message(message)), harness.now, harness.wall
                )
                harness.flush()
    raise AssertionError("the harnesses do not come to rest")


def advance_all(
    harnesses: list[CoreHarness],
    seconds: float,
    *,
    pace: float = 0.1,
    lose: type[messages.ReplicaMessage] | None = None,
) -> None:
    for _ in range(round(seconds / pace)):
        for harness in harnesses:
            harness.advance(pace, pace=pace)
        deliver_messages(*harnesses, lose=lose)

"""Invariants that hold at every step, checked as each node acts."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from gossip.codec import decode_packet
from gossip.effects import Effect, Event, Received
from gossip.identity import NodeId
from gossip.member import LIVE, RANK, Member, MemberState
from node.core.protocol.jobs import Job, JobKey, Jobs
from sharding.ids import TaskId, parse_task_id
from sharding.ownership import NO_TOKEN, Token
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.envelope import Writer, get_writer_boot, get_writer_node
from state.facts import FIRST_RUN, RunFact, RunProgress, StewardClaim
from state.ledger import FactChange
from tests.sim.model import ShardKey
from tests.sim.node import SimNode
from tests.sim.patching import replace_method

if TYPE_CHECKING:
    from tests.sim.world import World

_FINALITY = {"running": 0, "failed": 1, "cancelled": 2, "partial": 3, "succeeded": 4}


class Watch:
    def __init__(self, world: "World") -> None:
        self.world = world
        self._reached: dict[object, int] = {}
        self._epochs: dict[object, int] = {}
        self._tokens: dict[object, Any] = {}
        self._claimed: dict[object, tuple[int, int]] = {}
        self._boots_heard: dict[object, int] = {}
        """The latest boot in the packets that one life of a node has received from a member itself."""
        self._holders: dict[tuple[str, int, int], Token] = {}
        self._handed: set[tuple[str, int, int]] = set()
        self._writers: dict[str, tuple[str, int]] = {}
        self._leased: set[tuple[ShardKey, Token]] = set()
        self._accepted: dict[ShardKey, Token] = {}
        world.sink.accepted = self._check_commit_token

    # ---- what nodes tell

    def on_node_started(self, node: SimNode) -> None:
        """No two lives write under one name: an author's sequence would say two things."""
        life = (node.name, node.life)
        assert self._writers.setdefault(node.core.writer, life) == life, f"I12: {node.core.writer} lives twice"
        for slot, ledger in node.core.replicator.ledgers.items():
            self._holders[node.name, node.life, slot] = ledger.get_claim()
        node.core.listeners.append(lambda slot, changes, author: self._on_facts_changed(node, slot, changes, author))

        taken, lease = node.core.steward.accept_handover, node.core.steward.leasing._send_jobs
        execute, gossip = node.core.executor.accept_jobs, node.swim.handle

        def gossiped(event: Event, now: float) -> list[Effect]:
            if isinstance(event, Received):
                where = (node.name, node.life, event.sender)
                self._boots_heard[where] = max(self._boots_heard.get(where, 0), decode_packet(event.payload).boot)
            return gossip(event, now)

        def handover(slots: list[int]) -> None:
            mine = node.core.steward.scheduler.owned_slots
            self._handed.update((node.name, node.life, slot) for slot in slots if slot not in mine)
            taken(slots)

        def leased(to: NodeId, jobs: Jobs) -> None:
            self._check_leases(node, jobs)
            lease(to, jobs)

        def executed(owner: NodeId, jobs: Jobs, now: float) -> None:
            execute(owner, jobs, now)
            for job in jobs:
                self._check_lease_token(node, job.key)

        replace_method(node.swim, "handle", gossiped)
        replace_method(node.core.executor, "accept_jobs", executed)
        replace_method(node.core.steward, "accept_handover", handover)
        replace_method(node.core.steward.leasing, "_send_jobs", leased)

    def on_write_settled(self, node: SimNode, write_id: int, level: int) -> None:
        self.world.workload.on_write_settled(node, write_id, level)

    def on_member_changed(self, node: SimNode, member: Member) -> None:
        """I14: only the subject raises its incarnation; what a node believes of a member never gets older.

        A member whose disk was replaced while its clock was set back begins its next life with a smaller boot. It is
        right to believe in the life that it has now. It is also right to believe a member's own packet rather than
        hearsay. That packet may be a late one of a life that has ended; `members_agree` checks that the error passes.
        """
        where = (node.name, node.life, member.id)
        belief = (member.incarnation, RANK[member.state])
        before = self._claimed.get(where, (0, 0))
        subject = self.world.find_node(member.id)
        is_earlier_boot = member.boot < before[0] >> 32
        is_latest_heard = member.boot == self._boots_heard.get(where)
        corrected = is_earlier_boot and (is_latest_heard or self.world.is_boot_running(member.id, member.boot))
        assert belief >= before or corrected, f"I14: {node.name} went from {before} to {belief} about {member.id}"
        self._claimed[where] = belief
        if subject is not None and subject.boot == member.boot and hasattr(subject, "swim"):
            own = subject.swim.members[subject.name].incarnation
            assert member.incarnation <= own, f"I14: {node.name} has raised the incarnation of {member.id}"

    def _check_leases(self, steward: SimNode, jobs: Jobs) -> None:
        """What a steward leases, against what its own ledger says at that moment."""
        for job in jobs:
            task, owner = parse_task_id(job.key.task), self.world.workload.owners[job.key.task]
            assert task is not None
            assert job.tenant == owner, f"I22: {job.key} of {owner} is leased for {job.tenant}"
            entry = steward.core.replicator.ledgers[task.slot].submissions[task.submission]
            facts = entry.tasks.get(task.task_index)
            run = facts.runs.get(job.key.run) if facts is not None else None
            self._check_latest_claim(steward, job, task.slot)
            self._check_task_saved(steward, job, task)
            self.world.edits.check_definition(job, run)
            if job.key.kind == "solo" and job.key.run == FIRST_RUN:
                self._check_not_finished(job, entry.done, task.task_index)
            if run is not None and job.key.kind == "shard":
                self._check_plan_durable(steward, job, task, run)
                self._check_resume_position(job, run)

    def _check_task_saved(self, steward: SimNode, job: Job, task: TaskId) -> None:
        """I23: nothing of a task runs before the disk of its steward has the task."""
        needle = f"b|{task.submission}|".encode()
        waiting = any(item[0] == task.slot and needle in item[3] for item in steward.disk.pending)
        assert not waiting or any(needle in data for data in steward.disk.synced.values()), (
            f"I23: {job.key} was leased before the disk of {steward.name} had the task"
        )

    def _check_not_finished(self, job: Job, done: Any, place: int) -> None:
        """I16: a steward does not lease a task that it knows to be finished."""
        assert place not in done, f"I16: {job.key} is over and was leased again"

    def _check_plan_durable(self, steward: SimNode, job: Job, task: TaskId, run: RunFacts) -> None:
        """I3: a shard is leased of the plan that counts, once that plan is durable, here or elsewhere."""
        plan = merge.pick_plan(run)
        assert plan is not None, f"I3: {job.key} has no plan"
        needle = f"p|{task.submission}|{task.task_index}|{job.key.run}|{steward.core.writer}".encode()
        unsynced = any(
            item[0] == task.slot and needle in item[3] and not self.world.count_copies((task.slot, item[1], item[2]))
            for item in steward.disk.pending
        )
        assert not unsynced or len(run.plans) > 1, f"I3: {job.key} was leased before its plan was durable"

    def _check_resume_position(self, job: Job, run: RunFacts) -> None:
        """I6: a shard that is leased again by the same steward begins where its last checkpoint is, or later."""
        live = merge.merge_live_shards(run).get(job.key.shard)
        if live is not None and live.position is not None and live.token == tuple(job.token):
            resume = job.resume if job.resume is not None else -1
            assert resume >= live.position, f"I6: {job.key} resumes at {resume}, {live.position} is recorded"

    def on_job_reported(self, node: SimNode, key: JobKey) -> None:
        self._check_lease_token(node, key)

    def _check_lease_token(self, node: SimNode, key: JobKey) -> None:
        """I4: while an executor holds a lease, its token never becomes smaller."""
        lease = node.core.executor._leases.get(key)
        if lease is not None:
            where = (node.name, node.life, key)
            before = self._tokens.get(where)
            if before is not None and before[0] is lease:
                assert lease.token >= before[1], f"I4: {node.name} took {lease.token} for {before[1]} on {key}"
            self._tokens[where] = (lease, lease.token)

    def _check_latest_claim(self, steward: SimNode, job: Job, slot: int) -> None:
        """I4: nobody leases under a claim that, as far as it knows, another has replaced."""
        claim = steward.core.replicator.ledgers[slot].get_claim()
        assert job.token >= claim, f"I4: {job.key} is leased under {job.token}, its steward knows {claim}"
        self._leased.add(((job.key.task, job.sink_run, job.key.shard), job.token))

    def _check_commit_token(self, place: ShardKey, token: Token) -> None:
        """I4: the sink takes commits under tokens alone under which that shard was leased.

        That the tokens of a shard never go back is not promised. A sink compares positions, not tokens: an execution
        that was leased by a steward that had not heard of a newer claim goes on from wherever the sink is by then, also
        when the one under the newer token is over. It loses and repeats nothing (I5, I6). With what is leased
        (`_check_latest_claim`), a smaller token after a larger one is always of such a steward.
        """
        assert (place, token) in self._leased, f"I4: {place} is written under {token}, which was not leased"
        largest = self._accepted.setdefault(place, token)
        self.world.hits["commit under an overtaken token"] += token < largest
        self._accepted[place] = max(token, largest)

    # ---- facts

    def _on_facts_changed(self, node: SimNode, slot: int, changes: Iterable[FactChange], author: Writer) -> None:
        seen_by = (node.name, node.life, slot)  # tasks of one name have the same keys in each region
        for key, fact in changes:
            assert model.parse_author(key) == author, f"I12: {author} wrote {key}"
            if isinstance(fact, RunProgress):
                self._check_checkpoints(seen_by, key, fact, author)
            elif isinstance(fact, StewardClaim):
                self._check_epoch(seen_by, slot, fact, author)
                if author == node.core.writer:
                    self._check_takeover(node, slot, fact)
                self._holders[node.name, node.life, slot] = max(
                    self._holders.get((node.name, node.life, slot), NO_TOKEN),
                    (fact.epoch, get_writer_node(author), get_writer_boot(author)),
                )
            elif isinstance(fact, RunFact):
                self._check_finality(seen_by, key, fact, author)

    def _check_checkpoints(self, seen_by: object, key: str, fact: RunProgress, author: Writer) -> None:
        """I8: a checkpoint never goes back at an owner with a token, as each life of each node sees it."""
        for shard, live in fact.shards.items():
            where = (seen_by, key, shard, live.token, author)
            position = live.position or 0
            assert position >= self._reached.get(where, 0), f"I8: {where} went back to {position}"
            self._reached[where] = position

    def _check_epoch(self, seen_by: object, slot: int, fact: StewardClaim, author: Writer) -> None:
        """I3: the epochs that one writer claims for a slot rise."""
        where = (seen_by, slot, author)
        assert fact.epoch > self._epochs.get(where, 0), f"I3: {where} claims epoch {fact.epoch} again"
        self._epochs[where] = fact.epoch

    def _check_takeover(self, node: SimNode, slot: int, fact: StewardClaim) -> None:
        """I3: a slot is taken only when it is handed over, when its steward has been dead for the delay, or once by
        the steward that another overtook while it was cut off.
        """
        epoch, holder, boot = self._holders.get((node.name, node.life, slot), NO_TOKEN)
        assert fact.epoch > epoch, f"I3: {node.name} claims slot {slot} with epoch {fact.epoch} after {epoch}"
        member = node.core.ownership.members.get(NodeId(holder))
        handed = (node.name, node.life, slot) in self._handed
        self._handed.discard((node.name, node.life, slot))
        if member is None or member.boot != boot or member.id == node.name or handed:
            return
        if node.core.ownership._reclaimed.get(slot, ("", 0.0))[0] == holder:
            self.world.hits["claim of a lone node outvoted"] += 1
            return
        delay = node.core.config.ownership.takeover_delay
        assert member.state not in LIVE or not member.meta.ready, f"I3: slot {slot} was taken from live {holder}"
        early = member.state is MemberState.DEAD and node.now < member.since + delay
        assert not early, f"I3: {node.name} took slot {slot} before the delay"

    def _check_finality(self, seen_by: object, key: str, fact: RunFact, author: Writer) -> None:
        """A run that a writer has ended stays ended for it, in the same or a better way."""
        where = (seen_by, key, author)
        rank = _FINALITY[fact.state]
        assert rank >= self._reached.get(where, 0), f"I8: {key} went back to {fact.state}"
        self._reached[where] = rank

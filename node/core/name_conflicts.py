"""Leaves one task running if regions that could not reach each other have each accepted a task of the same name.

A name has the same slot number in every region. Every steward tells the stewards of that slot in the other regions
which names it has, until they answer with their own claims to these names. Each region asks after it has stored its
task, so at least one of two finds the other. A mesh with one region sends nothing.

The claims are ordered: a recurring task first, then the one that was accepted first, then the smaller id. The steward
of a losing task pauses it, and names the winner in that command. Nothing is deleted. The tasks of one file with several
`sinks` win or lose together.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

import msgspec

from gossip.identity import NodeId
from gossip.member import MemberState
from node.core.protocol.effects import Effect
from node.core.protocol.messages import NameClaim, NameQuery, NameReply
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from node.core.user_facts import build_command_fact
from node.spec.diff_tasks import is_diff_task_name
from node.spec.edits import apply_spec_changes
from sharding.ids import TaskId, parse_task_id
from sharding.slots import get_region, get_slot_in_region, make_slot
from state import merge
from state.commands import Command, NoteDuplicate, Pause, Undelete
from state.replication.messages import Send

CHECK_INTERVAL = 3.0
"""Seconds between two searches for names that another region has not answered about yet."""
MAX_CLAIMS_PER_QUERY = 1000
"""The most claims in one message. The others follow in the next rounds."""

Name = tuple[str, str]
"""A tenant and a task name, without the `.SINK` suffix of a task with several `sinks`."""


class NameConflicts:
    def __init__(self, scheduler: SchedulerState, find_steward: Callable[[int], NodeId | None]) -> None:
        self._scheduler = scheduler
        self._find_steward = find_steward
        self._due = 0.0
        self._answered: dict[tuple[int, str], dict[Name, int]] = {}
        """Own slot and other region -> name -> the version of the claim about which that region has answered."""
        self._effects: list[Effect] = []

    def tick(self) -> None:
        scheduler = self._scheduler
        if scheduler.now < self._due:
            return
        self._due = scheduler.now + CHECK_INTERVAL
        members = scheduler.ownership.members.values()
        regions = {member.meta.region for member in members if member.state is not MemberState.LEFT}
        if len(regions) == 1:
            return
        self._answered = {key: names for key, names in self._answered.items() if key[0] in scheduler.owned_slots}
        for slot in sorted(scheduler.owned_slots):
            if names := self._index_names(slot):
                for region in sorted(regions - {get_region(slot)}):
                    self._ask_region(slot, region, names)

    def flush(self) -> list[Effect]:
        effects = self._effects
        self._effects = []
        return effects

    def _ask_region(self, slot: int, region: str, names: dict[Name, list[str]]) -> None:
        answered = self._answered.setdefault((slot, region), {})
        claims = []
        for name, submissions in names.items():
            version = self._count_changes(slot, submissions)
            if answered.get(name) == version:
                continue
            claim = self._build_claim(slot, name, submissions)
            if claim is None or claim.is_superseded:
                answered[name] = version
            else:
                claims.append(claim)
        other_slot = make_slot(region, get_slot_in_region(slot))
        if claims and (steward := self._find_steward(other_slot)) is not None:
            self._effects.append(Send(steward, NameQuery(slot, region, claims[:MAX_CLAIMS_PER_QUERY])))

    def handle_message(self, sender: NodeId, message: NameQuery | NameReply) -> None:
        if isinstance(message, NameQuery):
            self._answer_query(sender, message)
        else:
            self._accept_reply(message)

    def _answer_query(self, sender: NodeId, query: NameQuery) -> None:
        """Answer a query with this region's claims, if this node is the steward of the slot in its home region.

        A node with the copy in another region does not answer, because it may lack the newest tasks.
        """
        scheduler = self._scheduler
        me = scheduler.ownership.members.get(scheduler.ownership.me)
        if me is None or me.meta.region != query.region:
            return
        slot = make_slot(query.region, get_slot_in_region(query.slot))
        if self._find_steward(slot) == me.id:
            own = self._resolve_conflicts(slot, query.claims)
            self._effects.append(Send(sender, NameReply(query, own)))

    def _accept_reply(self, reply: NameReply) -> None:
        answered = self._answered.get((reply.query.slot, reply.query.region))
        if answered is not None and reply.query.slot in self._scheduler.owned_slots:
            answered.update({(claim.tenant, claim.name): claim.version for claim in reply.query.claims})
            self._resolve_conflicts(reply.query.slot, reply.claims)

    def _resolve_conflicts(self, slot: int, rivals: list[NameClaim]) -> list[NameClaim]:
        """Compare the slot's tasks with another region's claims to their names. Returns the slot's own claims.

        A task whose claim ranks behind its rival's is paused. Any other gets a command that notes the duplicate.
        """
        names = self._index_names(slot) if rivals else {}
        claims = []
        for rival in rivals:
            name = (rival.tenant, rival.name)
            claim = self._build_claim(slot, name, names.get(name, []))
            if claim is None or parse_task_id(rival.task) is None:
                continue
            claims.append(claim)
            has_lost = not rival.is_superseded and rank_claim(rival) < rank_claim(claim)
            is_equal = rival.digest == claim.digest
            for task in list(self._list_tasks(slot, names[name])):
                if task.desired.superseded_by:
                    continue
                if has_lost:
                    self._write_command(task, Pause(superseded_by=rival.task, is_equal=is_equal))
                elif rival.task not in task.desired.noted_duplicates:
                    self._write_command(task, NoteDuplicate(rival.task, is_equal=is_equal))
        return claims

    def _index_names(self, slot: int) -> dict[Name, list[str]]:
        """Return the submissions of each name in the slot."""
        names = defaultdict[Name, list[str]](list)
        if (ledger := self._scheduler.replicator.ledgers.get(slot)) is not None:
            for submission_id, submission in ledger.submissions.items():
                if submission.name and not is_diff_task_name(submission.name):
                    names[submission.tenant, submission.name.partition(".")[0]].append(submission_id)
        return names

    def _count_changes(self, slot: int, submissions: list[str]) -> int:
        """Count the submits and commands of the tasks with one name. Each of them may change the claim to that name."""
        stored = self._scheduler.replicator.ledgers[slot].submissions
        return sum(1 + len(stored[submission].command_names) for submission in submissions)

    def _list_tasks(self, slot: int, submissions: list[str]) -> Iterator[LiveTask]:
        for submission_id in sorted(submissions):
            ledger = self._scheduler.replicator.ledgers[slot]
            submission = ledger.submissions[submission_id]
            desired = merge.merge_commands(submission.tasks[0].commands if 0 in submission.tasks else ())
            if 0 in submission.present and not desired.deleted:
                effective = apply_spec_changes(ledger.get_spec(submission_id, 0), desired)
                yield LiveTask(TaskId(slot, submission_id, 0), submission, effective, desired)

    def _build_claim(self, slot: int, name: Name, submissions: list[str]) -> NameClaim | None:
        tasks = list(self._list_tasks(slot, submissions))
        digest = _hash_definitions(tasks)
        claims = []
        for task in tasks:
            resubmits = (fact.at_ms for fact in task.facts.commands if fact.kind == Undelete.kind)
            claim = NameClaim(
                tenant=name[0],
                name=name[1],
                task=str(task.id),
                accepted_ms=max(resubmits, default=task.submission.created_ms),
                is_recurring=task.recurring,
                is_superseded=bool(task.desired.superseded_by),
                version=self._count_changes(slot, submissions),
                digest=digest,
            )
            claims.append(claim)
        return min(claims, key=rank_claim, default=None)

    def _write_command(self, task: LiveTask, command: Command) -> None:
        scheduler = self._scheduler
        ledger = scheduler.replicator.ledgers[task.id.slot]
        key = f"name-conflict-{task.desired.revision}"
        fact = build_command_fact(
            ledger, task.id.submission, [0], command, writer=scheduler.writer, key=key, now_ms=scheduler.wall_ms
        )
        scheduler.replicator.write(task.id.slot, [fact], scheduler.now)


def _hash_definitions(tasks: Iterable[LiveTask]) -> bytes:
    definitions = sorted(msgspec.json.encode(task.effective.current, order="deterministic") for task in tasks)
    return hashlib.blake2b(b"".join(definitions), digest_size=16).digest()


def rank_claim(claim: NameClaim) -> tuple[bool, bool, int, str]:
    """Return the sort key of a claim to a name. The claim with the smallest key wins."""
    return claim.is_superseded, not claim.is_recurring, claim.accepted_ms, claim.task

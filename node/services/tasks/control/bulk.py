"""Pauses, resumes, cancels, deletes, retries or reprioritises many tasks with one fact for each submission.

`BulkSender` asks each steward to do that in its slots, and `BulkWriter` does it there. A task that needs more than the
fact, such as a confirmed loss or a released replication slot, is only named. `many` then changes it by itself.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec
from pyroaring import BitMap

from collect_node.grouping import group_pairs
from collect_node.schema.tasks import TERMINAL, is_priority_settable
from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.error_summary import matches_error
from node.core import user_facts
from node.core.counts import split_bulk_tasks
from node.core.task_view import FAILING, TaskReader
from node.core.user_facts import FactWrite
from node.replication_slots import SourceReleases
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.states import build_state_command
from node.services.tasks.queries.listing import TaskSelector
from node.services.tasks.storage.replicas import Replicas
from node.services.tasks.storage.store import require_disks
from node.spec.diff_tasks import is_diff_task_name, parse_diff_task_name
from node.spec.tenant_grants import UPSTREAM
from sharding.ids import TaskId
from sharding.slots import get_region, make_slot
from state import merge
from state.commands import Command, Requeue, SetPriority
from state.entries import SubmissionFacts
from state.ledger import Ledger
from state.storage.archive import ArchiveRow
from state.storage.archive_index import RowSearch

BULK_ACTIONS = ("pause", "resume", "cancel", "delete", "prioritize", "retry")
_NAMED_ROWS = RowSearch(is_named=True)
WORK_SECONDS = 0.5
"""Seconds after which a node answers, and leaves its other slots for the next call."""
CALL_TIMEOUT = 5.0
"""Seconds that a node has for that work and its writes. Then another replica is asked."""


class SlotChanges(msgspec.Struct, kw_only=True):
    """`changed`: a number of tasks. `separate`: the ids of those that must be changed one by one. `remaining`: the
    slots that the node has not come to.
    """

    changed: int = 0
    separate: list[str] = []
    remaining: list[int] = []


class ControlSubmissions(Call[SlotChanges], name="control-submissions", kw_only=True):
    """Any node -> a steward or a replica: apply one of `BULK_ACTIONS` to the matching tasks in these slots.

    `key`, `who`: the request's Idempotency-Key, and the name of its token.
    `whole_batch`: see `Cancel`. `only_checks`: write nothing.
    Only a retry has the filters `last_run` and `error`.
    """

    slots: list[int]
    action: str
    key: str
    priority: int | None = None
    whole_batch: bool = False
    only_checks: bool = False
    state: tuple[str, ...] = ()
    tenant: str | None = None
    batch: str | None = None
    last_run: str | None = None
    error: str | None = None
    who: str = ""


@dataclass
class BulkResult:
    """The sum of all `SlotChanges`. `silent`: nodes that did not answer. `missing`: slots that no node has changed.

    `missed_homes`: the regions whose slots were changed only in another region.
    """

    changed: int = 0
    separate: list[str] = field(default_factory=list)
    silent: set[NodeId] = field(default_factory=set)
    missing: list[int] = field(default_factory=list)
    missed_homes: set[str] = field(default_factory=set)


@dataclass(eq=False, repr=False)
class BulkSender:
    host: ServiceHost
    replicas: Replicas

    def can_send(self, action: str, options: ControlOptions, selection: TaskSelector) -> bool:
        """Check whether an action can go by submission. The other filters select tasks that are read one by one."""
        if action not in BULK_ACTIONS:
            return False
        if action == "retry":
            # A new retry policy, or a replay of dead letters, is a command for each task.
            has_options = options != ControlOptions(confirmed=options.confirmed, who=options.who)
            if has_options:
                return False
            selection = selection._replace(last_run=None, error=None)
        return not any(selection._replace(state=(), tenant=None, batch=None))

    async def send_to_mesh(self, call: ControlSubmissions) -> BulkResult:
        """Send the call for all slots, each to its steward. Raises Refused."""
        self.replicas.require_node_caught_up()
        stewards = (
            (steward, slot)
            for region in self.replicas.routes.list_regions()
            for slot, steward in enumerate(self.host.core.list_region_stewards(region), make_slot(region, 0))
        )
        result = BulkResult()
        await self._send_to_nodes(call, stewards, result)
        return result

    async def _send_to_nodes(
        self, call: ControlSubmissions, routes: Iterable[tuple[NodeId | None, int]], result: BulkResult
    ) -> None:
        by_node = group_pairs(routes)
        await asyncio.gather(*(self._send_to_node(call, node, slots, result) for node, slots in by_node.items()))

    async def _send_to_node(
        self, call: ControlSubmissions, node: NodeId | None, slots: list[int], result: BulkResult
    ) -> None:
        """Have a node change these slots. Without its answer, other replicas keep the command until it is back."""
        while slots and node in self.host.core.ownership.get_live_nodes():
            assert node is not None
            try:
                answer = await self.host.rpc.call_node(
                    node, msgspec.structs.replace(call, slots=slots), timeout=CALL_TIMEOUT
                )
            except NoAnswer:
                result.silent.add(node)
                break
            one_of_each_region = {get_region(slot): slot for slot in slots}
            for region, slot in one_of_each_region.items():
                if self.replicas.routes.is_outside_home(slot, node):
                    result.missed_homes.add(region)
            result.changed += answer.changed
            result.separate += answer.separate
            slots = answer.remaining

        routes = []
        for slot in slots:
            others = [other for other in self.replicas.routes.list_replicas(slot) if other not in result.silent]
            if others:
                routes.append((others[0], slot))
            else:
                result.missing.append(slot)
        await self._send_to_nodes(call, routes, result)


class BulkWriter:
    def __init__(self, host: ServiceHost, releases: SourceReleases) -> None:
        self._host = host
        self._core = host.core
        self._compactor = host.driver.compactor
        self._releases = releases

    @handles
    async def _control_submissions(self, call: ControlSubmissions) -> SlotChanges:
        self._host.health.require_disk_room()
        deadline = read_boottime() + WORK_SECONDS
        used = self._core.replicator.ledgers.keys() | self._compactor.submissions.archive.counts.keys()
        changes = SlotChanges(remaining=sorted(used.intersection(call.slots), reverse=True))

        writes = []
        while changes.remaining and read_boottime() < deadline:
            slot = changes.remaining.pop()
            if facts := self._build_slot_facts(slot, call, changes):
                writes.append(self._host.driver.write_facts(slot, facts))
                await asyncio.sleep(0)
        for disks in await asyncio.gather(*writes):
            require_disks(disks, None)
        return changes

    def _build_slot_facts(self, slot: int, call: ControlSubmissions, changes: SlotChanges) -> list[FactWrite]:
        """Build the facts for one slot, and add its tasks to `changes`."""
        ledger = self._core.replicator.ensure_ledger(slot)
        owners: dict[str, ArchiveRow | SubmissionFacts] = {}
        # All tasks in the archive have ended, and only these actions apply to such tasks.
        if call.action in ("delete", "prioritize", "retry"):
            search = RowSearch(states=_list_archived_states(call), tenant=call.tenant, batch=call.batch)
            owners |= {row.submission: row for row in self._compactor.submissions.search_slot(slot, search)}
        if call.action == "delete":  # diff tasks have names
            owners |= {row.submission: row for row in self._compactor.submissions.search_slot(slot, _NAMED_ROWS)}
        owners |= {name: entry for name, entry in ledger.submissions.items() if entry.parts}

        # A deletion must reach the diff tasks of a task too.
        compared = {parse_diff_task_name(owner.name) for owner in owners.values()} if call.action == "delete" else set()
        facts = []
        for name, owner in owners.items():
            if not _may_match(owner, call):
                continue
            holder = self._compactor.read_archived(slot, name) or ledger
            if name not in holder.submissions:
                continue

            indices, separate = self._select_tasks(holder, name, call)
            with_diff_task = BitMap(task.task_index for task in compared if task and task.submission == name)
            separate |= indices & with_diff_task
            indices -= with_diff_task
            changes.changed += len(indices)
            changes.separate += [str(TaskId(slot, name, index)) for index in separate]
            if indices and not call.only_checks:
                self._compactor.restore_submission(slot, name)
                facts += self._build_facts(ledger, name, indices, call)
        return facts

    def _select_tasks(self, ledger: Ledger, name: str, call: ControlSubmissions) -> tuple[BitMap, BitMap]:
        """Select the matching tasks of a submission: those for the bulk command, and those to change one by one."""
        entry = ledger.submissions[name]
        plain = self._find_plain_tasks(ledger.slot, name, entry)
        selected = BitMap()
        separate = BitMap()
        for state, indices in split_bulk_tasks(self._core, ledger.slot, name, entry, plain).items():
            if call.state and state not in call.state:
                continue
            if call.action == "retry":
                if state == "failed":
                    selected |= _filter_by_last_run(entry, indices, call)
                elif state == "cancelled":  # a cancel is final, so each needs a new run
                    separate |= _filter_by_last_run(entry, indices, call)
            elif _applies_to_state(call.action, state):
                selected |= indices
            elif call.action == "resume":  # the pause of a task that has ended would hold back its retry
                selected |= indices & entry.bulk_state.paused

        for index in entry.present - plain:
            reader = TaskReader(self._core, TaskId(ledger.slot, name, index), read_wall_ms(), ledger)
            if not _matches_task(reader, call):
                continue
            if self._needs_separate_change(reader, call.action):
                separate.add(index)
            else:
                selected.add(index)
        return selected, separate

    def _find_plain_tasks(self, slot: int, name: str, entry: SubmissionFacts) -> BitMap:
        """Find the tasks that need not be read: those in a bulk group, and those that have ended without facts."""
        if entry.name:
            return BitMap()
        plain = entry.done | entry.bulk_state.cancelled | entry.bulk_state.failed
        for group in self._core.scheduler.bulk.get((slot, name), ()):
            plain.update(group.pending, group.leased)
        live = (key[2] for key in self._core.scheduler.tasks.list_slot_keys(slot) if key[1] == name)
        return (plain & entry.present) - BitMap(entry.tasks) - BitMap(live)

    def _needs_separate_change(self, reader: TaskReader, action: str) -> bool:
        """Check whether the action does more to this task than to write its command, or has something to say."""
        effective = reader.live_task.effective
        if action == "prioritize":
            return False
        if action == "retry" or self._releases.may_hold_slot(effective.spec):
            return True
        if action == "pause":
            return False

        if reader.submission.name or effective.starts_itself or effective.spec.diff or reader.desired.quarantine:
            return True
        may_lose_rows = reader.submission.tenant == UPSTREAM or bool(merge.collect_letter_ids(reader.facts))
        return action == "delete" and may_lose_rows

    def _build_facts(self, ledger: Ledger, name: str, indices: BitMap, call: ControlSubmissions) -> list[FactWrite]:
        """Build the command for some tasks of a submission, unless this request has written it already."""
        entry = ledger.submissions[name]
        command: Command
        if call.action == "prioritize":
            command = SetPriority(priority=call.priority)
        elif call.action == "retry":
            command = Requeue()
        else:
            command = build_state_command(call.action, whole_batch=call.whole_batch and bool(entry.batch))

        # A named task is alone in its submission. It gets an ordinary command, which is merged with concurrent edits.
        listed = list(indices) if entry.name else []
        if user_facts.is_duplicate_command(entry, command.kind, call.key, listed):
            return []

        writer = self._core.writer
        now_ms = read_wall_ms()
        if listed:
            fact = user_facts.build_command_fact(
                ledger, name, listed, command, writer=writer, key=call.key, now_ms=now_ms, who=call.who
            )
        else:
            fact = user_facts.build_bulk_command_fact(
                ledger, name, indices, command, writer=writer, key=call.key, now_ms=now_ms, who=call.who
            )
        return [fact]


def _may_match(owner: ArchiveRow | SubmissionFacts, call: ControlSubmissions) -> bool:
    """Check what is known of a submission without opening it."""
    if call.tenant not in (None, owner.tenant) or call.batch not in (None, owner.batch):
        return False
    if is_diff_task_name(owner.name):
        return False
    if isinstance(owner, SubmissionFacts):
        return True
    return not owner.states.keys().isdisjoint(_list_archived_states(call))


def _list_archived_states(call: ControlSubmissions) -> list[str]:
    """Return the states of the ended tasks that the call changes."""
    return [state for state in call.state or TERMINAL if state in TERMINAL and _applies_to_state(call.action, state)]


def _filter_by_last_run(entry: SubmissionFacts, indices: BitMap, call: ControlSubmissions) -> BitMap:
    """Apply the filters `last_run` and `error` to bulk tasks that have not succeeded."""
    if not (call.last_run or call.error):
        return indices
    failures = entry.list_failures(indices)
    return BitMap().union(*(each.bits for each in failures if _matches_last_run("failed", each.error, call)))


def _matches_last_run(state: str | None, error: str | None, call: ControlSubmissions) -> bool:
    if call.last_run and state != call.last_run:
        return False
    return not call.error or matches_error(error, call.error)


def _matches_task(reader: TaskReader, call: ControlSubmissions) -> bool:
    if reader.desired.deleted:
        return False
    if not _matches_last_run(reader.get_last_run_state(), reader.find_failure_cause(), call):
        return False
    state = reader.get_state()[0]
    if call.state and state not in call.state:
        # The filter "failed" also finds a schedule whose last run failed; see `is_selected`.
        finds_schedules = "failed" in call.state and call.action not in ("cancel", "delete")
        if not (finds_schedules and reader.get_counted_state() == FAILING):
            return False

    if call.action == "resume" and reader.desired.has_own_pause:
        return not reader.desired.superseded_by
    return _applies_to_state(call.action, state)


def _applies_to_state(action: str, state: str) -> bool:
    if action == "prioritize":
        return is_priority_settable(state)
    return action in ("delete", "retry") or state not in TERMINAL

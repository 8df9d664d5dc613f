"""Goes through the tasks of some slots, and deletes what the rules or an erasure select."""

import asyncio
import re
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from fnmatch import fnmatchcase

import msgspec
from structlog import get_logger

from collect_node.plugin import Erasure, Source
from collect_node.plugin.exact_json import to_text
from collect_node.schema.tasks import DeletionReport
from gossip.identity import NodeId
from gossip.member import State
from node.calls import Call, ExpireAuditEntries, find_handlers, handles
from node.clock import wall_ms
from node.core import user_facts
from node.core.counts import batch_end
from node.core.scheduling import pruning
from node.core.task_view import TaskReader, instant
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer, Routes
from node.service import Host
from node.services.retention.remains import describe_remains, find_remains
from node.services.retention.rules import RULES, Rule, rule_of
from node.services.retention.sinks import SinkErasures, long_call
from sharding.ids import TaskId, parse
from sharding.slots import slot_in
from state.commands import Delete
from state.facts import Letter
from state.storage.archive import Rotten

MAX_PROBLEM_LENGTH = 1000

log = get_logger(__name__)


class Order(msgspec.Struct, kw_only=True):
    """With `field` and `values`: erase these records. Without: apply the rules. `task`: a name, an id or a pattern."""

    tenant: str | None = None
    task: str | None = None
    field: str = ""
    values: tuple[str, ...] = ()
    plan: bool = False

    def names(self, task: TaskId, tenant: str, name: str | None) -> bool:
        """Whether the order selects this task. A pattern that matches a batch's first id selects all its tasks."""
        known = (str(task), name or "", (name or "").partition(".")[0])
        return self.tenant in (None, tenant) and any(fnmatchcase(one, self.task or "*") for one in known)


class SweepSlots(Call[list[DeletionReport]], name="sweep"):
    """Any node -> a steward: carry out the order in these slots."""

    slots: list[int]
    order: Order


class Sweeps:
    """`deleted`: kind of item -> how many this node has deleted."""

    def __init__(self, host: Host) -> None:
        self._host, self._core, self._compactor = host, host.core, host.driver.compactor
        self._sinks = SinkErasures(host)
        self.calls = find_handlers(self, self._sinks)
        self.deleted = Counter(tasks=0, runs=0, records=0, dead_letters=0, audit=0)

    async def everywhere(self, order: Order) -> list[DeletionReport]:
        slots: dict[NodeId | None, list[int]] = {}
        for region in Routes(self._core).regions():
            for slot, steward in enumerate(self._core.stewards_in(region), slot_in(region, 0)):
                slots.setdefault(steward, []).append(slot)
        answers = await asyncio.gather(*(self._ask(node, some, order) for node, some in slots.items()))
        members = self._core.ownership.members.values()
        answers.append(await self.audit([one.id for one in members if one.state is not State.LEFT], order))
        return sorted((one for some in answers for one in some), key=lambda one: (one.tenant or "", one.name or ""))

    async def audit(self, nodes: list[NodeId], order: Order) -> list[DeletionReport]:
        """Has these nodes delete the old entries of tenants from their audit logs."""
        found = []
        for key, rule in () if order.field or order.task else self._host.settings.all(RULES).items():
            tenant, _, name = key.partition(":")
            if rule.audit is None or order.tenant not in (None, tenant):
                continue
            done = DeletionReport(tenant=tenant, name=name or None, plan=order.plan or rule.plan)
            if name:
                done.problem = f"audit is kept by tenant; move it from retention.{key} to retention.{tenant}"
            else:
                await asyncio.gather(*(self._expire(node, _since(rule.audit), done) for node in nodes))
            found.append(done)
        return [done for done in found if done.audit or done.problem]

    async def _expire(self, node: NodeId, since_ms: int, done: DeletionReport) -> None:
        name = self._core.ownership.members[node].meta.name
        try:
            call = ExpireAuditEntries(done.tenant or "", instant(since_ms), done.plan)
            count = await long_call(self._host, node, call)
        except (NoAnswer, Refused) as error:
            done.problem = f"the audit log of node {name} was left out: {error}"
            return
        done.audit += count
        if count and not done.plan:
            self.deleted["audit"] += count
            log.info("deleted by a rule", tenant=done.tenant, audit=count, on=name)

    async def _ask(self, node: NodeId | None, slots: list[int], order: Order) -> list[DeletionReport]:
        if node is None:
            return [DeletionReport(problem="some tasks have no steward now; repeat the command later")]
        try:
            return await long_call(self._host, node, SweepSlots(slots, order))
        except (NoAnswer, Refused) as error:
            return [DeletionReport(problem=str(error))]

    @handles
    async def _sweep_slots(self, call: SweepSlots) -> list[DeletionReport]:
        return [report async for report in self.here(call.slots, call.order)]

    async def here(self, slots: list[int], order: Order) -> AsyncIterator[DeletionReport]:
        """Yields a result for each batch with findings. If the order names tasks, every matching batch has one."""
        rules = self._host.settings.all(RULES)
        only = parse(order.task or "")
        for first, tenant, name in self._batches(slots) if rules or order.field else ():
            await asyncio.sleep(0)
            task = first._replace(place=only.place) if only else first
            rule = Rule() if order.field else rule_of(rules, tenant, name)
            if rule is None or not order.names(task, tenant, name) or (only and not self._readers(task, order)):
                continue
            done = DeletionReport(task=str(task), name=name, tenant=tenant, plan=order.plan or rule.plan)
            try:
                await self._sweep(task, rule, order, done)
                if rule.tasks and not (name and rule is rules.get(tenant) and self._adds(task, order)):
                    await self._tasks(task, order, _since(rule.tasks), done)
            except Refused as refused:
                done.problem = refused.problem.detail
            except (Rotten, OSError) as error:
                done.problem = f"the archive cannot be read ({error}); run `collect verify --repair`"
            counts = {kind: getattr(done, kind) for kind in self.deleted}
            if any(counts.values()) and not done.plan:
                self.deleted.update(counts)
                log.info("erased" if order.field else "deleted by a rule", task=done.task, tenant=tenant, **counts)
            if any(counts.values()) or done.problem or order.task:
                yield done

    def _batches(self, slots: list[int]) -> Iterator[tuple[TaskId, str, str | None]]:
        """The first task of each batch, its tenant and its name."""
        ledgers = self._core.replicator.ledgers
        for slot in ledgers.keys() & slots:
            found = {row.batch: (row.tenant, row.name) for row in self._compactor.batches.outlines(slot)}
            found |= {batch: (one.tenant, one.name) for batch, one in ledgers[slot].batches.items() if one.parts}
            yield from ((TaskId(slot, batch, 0), *owner) for batch, owner in found.items())

    def _readers(self, first: TaskId, order: Order, *, plain: bool = True) -> list[TaskReader]:
        """The tasks of a batch that the order names. `plain`: also tasks that ended without incident."""
        ledger = self._compactor.read(first.slot, first.batch) or self._core.replicator.ledger(first.slot)
        entry = ledger.batches.get(first.batch)
        places = [] if entry is None else [place for place in entry.present if plain or place in entry.tasks]
        if only := parse(order.task or ""):
            places = [place for place in places if place == only.place]
        return [TaskReader(self._core, first._replace(place=place), wall_ms(), ledger) for place in places]

    async def _sweep(self, first: TaskId, rule: Rule, order: Order, done: DeletionReport) -> None:
        erasure = Erasure(
            task="", field=order.field or rule.field, values=order.values, plan=done.plan,
            before=instant(_since(rule.records)) if rule.records else "",
        )  # fmt: skip
        if erasure.field or rule.dead_letters:
            for reader in self._readers(first, order, plain=bool(erasure.field)):
                source = self._host.registry.find_source(reader.effective.spec.source["plugin"])
                erasure = msgspec.structs.replace(erasure, counted_positions=(source or Source).counted_positions)
                await self._letters(reader, erasure, _since(rule.dead_letters), done)
                if erasure.field and any(sink["plugin"] != "discard" for sink in reader.effective.spec.sink):
                    await self._records(reader, erasure, done)
                if erasure.values and (places := find_remains(reader.facts, erasure)):
                    _add_problem(done, describe_remains(places))
        for reader in self._readers(first, order, plain=False) if rule.runs else ():
            if len(reader.facts.runs) > 1:
                await self._runs(reader.id, _since(rule.runs), done)

    async def _runs(self, task: TaskId, since_ms: int, done: DeletionReport) -> None:
        reader = TaskReader(self._core, task, wall_ms(), self._compactor.read(task.slot, task.batch))
        names = pruning.ended_before(reader.work, since_ms)
        if names and not done.plan:
            facts = pruning.summary_facts(reader.work, names, self._core.writer)
            self._compactor.unarchive(reader.id.slot, reader.id.batch)
            await self._write(reader.id.slot, *facts)
        done.runs += len(names)

    def _adds(self, first: TaskId, order: Order) -> bool:
        """Whether the task's runs accumulate records. If it were deleted, its next submit would replace them all."""
        return any(reader.effective.spec.mode != "full" for reader in self._readers(first, order))

    async def _records(self, reader: TaskReader, erasure: Erasure, done: DeletionReport) -> None:
        if erasure.before and reader.desired.deleted:  # it may have moved to a mesh with other rules
            return
        runs, running = set(reader.facts.runs), reader.state()[0] == "running"
        if running or runs or reader.id.place in reader.entry.done:
            count, problem = await self._sinks.erase(reader.work, msgspec.structs.replace(erasure, task=str(reader.id)))
            if erasure.values and (running or reader.facts.runs.keys() - runs):
                _add_problem(
                    done,
                    "a run is under way; repeat the command when the task is paused or the run has ended",
                )
            done.records += count
            _add_problem(done, problem)

    async def _letters(self, reader: TaskReader, erasure: Erasure, since_ms: int, done: DeletionReport) -> None:
        """Erase matching dead letters, including those that were replayed and are no longer listed."""
        task, facts = reader.id, reader.facts
        letters = facts.letters().values()
        renames = bool(reader.effective.spec.transform or reader.effective.generation)
        ids = {one.id for one in letters if one.at_ms < since_ms or _holds(one, erasure, renames=renames)}
        ids -= facts.erased
        erasures = user_facts.erase_letters(task, facts, ids, writer=self._core.writer, key=uuid.uuid4().hex)
        for fact in () if done.plan else erasures:
            self._compactor.unarchive(task.slot, task.batch)
            await self._write(task.slot, fact)
        done.dead_letters += len(ids)

    async def _tasks(self, first: TaskId, order: Order, since_ms: int, done: DeletionReport) -> None:
        slot, batch, _ = first
        ledger = self._core.replicator.ledger(slot)
        end = batch_end(self._core, slot, batch) if batch in ledger.batches else self._compactor.find(slot, batch)
        if end is None or not end.states or end.ended_ms >= since_ms:
            return
        places = [reader.id.place for reader in self._readers(first, order) if not reader.desired.deleted]
        if not done.plan:
            self._compactor.unarchive(slot, batch)
            writer, key = self._core.writer, uuid.uuid4().hex
            await self._write(
                slot,
                user_facts.build_command_fact(
                    ledger, batch, places, Delete(), writer=writer, key=key, now_ms=wall_ms()
                ),
            )
        done.tasks = len(places)

    async def _write(self, slot: int, *facts: user_facts.FactOf) -> None:
        if not await self._host.driver.write(slot, facts):
            raise refuse(507, "disk", "the node could not write its log")


def _add_problem(done: DeletionReport, problem: str | None) -> None:
    """The tasks of a bulk submit share one result, which shows the first few different problems."""
    known = done.problem or ""
    if problem and problem not in known and len(known) < MAX_PROBLEM_LENGTH:
        done.problem = f"{known}; {problem}" if known else problem


def _since(kept: float | None) -> int:
    """The cutoff time: anything older is deleted."""
    return 0 if kept is None else int(max(0, wall_ms() - kept * 1000))


def _holds(letter: Letter, erasure: Erasure, *, renames: bool) -> bool:
    """A dead letter may be a broken line, or a record before its transforms. In that case a value matches anywhere.

    `renames`: the field may have a different name in the sink than in the dead letter.
    """
    if isinstance(letter.record, dict) and erasure.field in letter.record:
        return erasure.matches_value(letter.record[erasure.field])
    text = to_text(letter.record)
    whole = isinstance(letter.record, dict) and "truncated" not in letter.record
    if whole and not renames and erasure.field.rpartition(".")[2] not in text:
        return False
    return any(re.search(rf"(?<![\w.@-]){re.escape(value)}(?![\w.@-])", text) for value in erasure.values)

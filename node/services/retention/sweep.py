"""Goes through the tasks of some slots, and deletes what the rules or an erasure select."""

import asyncio
import contextlib
import re
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from fnmatch import fnmatchcase
from itertools import chain

import msgspec

from collect_node._data.exact_json import to_text
from collect_node.grouping import group_pairs
from collect_node.plugin import Erasure, Source
from collect_node.schema.tasks import DeletionReport
from gossip.identity import NodeId
from gossip.member import MemberState
from node.base.calls import Call, ExpireAuditEntries, handles
from node.base.clock import read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core import user_facts
from node.core.change_view import is_cancelled
from node.core.counts import find_submission_end
from node.core.scheduling import pruning
from node.core.task_view import TaskReader, format_timestamp
from node.runtime.calls import NoAnswer, SlotRouter
from node.service import ServiceHost
from node.services.retention.erasure import (
    IN_MIRROR,
    SinkErasures,
    call_node_while_alive,
    describe_remains,
    find_remains,
    list_definition_problems,
)
from node.services.retention.rules import RULES, RetentionRule, find_retention_rule
from node.services.retention.support import ERASE_REMEDY, TaskSupport, explain_unerasable, list_unerasable_sinks
from node.spec.diff_tasks import is_diff_task, parse_diff_task_name
from plugins.catalog.traits import get_traits
from sharding.ids import TaskId, parse_task_id
from sharding.slots import make_slot
from state.commands import Delete
from state.facts import LetterFact
from state.storage.archive import CorruptData

MAX_PROBLEM_LENGTH = 1000

log = get_logger(__name__)


class SweepRequest(msgspec.Struct, kw_only=True):
    """With `field` and `values`: erase these records. Without: apply the rules. `task`: a name, an id or a pattern.

    `tenant_epoch`: the tenant epoch of the sender's token. Older tasks are those of a deleted tenant, and are left out.
    """

    tenant: str | None = None
    task: str | None = None
    field: str = ""
    values: tuple[str, ...] = ()
    plan: bool = False
    tenant_epoch: int = 0

    def selects_task(self, task: TaskId, tenant: str, name: str | None) -> bool:
        """Check whether this task is selected. A pattern that matches a submission's first id selects all its tasks."""
        labels = (str(task), name or "", (name or "").partition(".")[0])
        return self.tenant in (None, tenant) and any(fnmatchcase(label, self.task or "*") for label in labels)


class SweepSlots(Call[list[DeletionReport]], name="sweep"):
    """Any node -> a steward: carry out the order in these slots."""

    slots: list[int]
    order: SweepRequest


class ListTaskSupport(Call[list[TaskSupport]], name="sweep-support"):
    """Any node -> a steward: list the selected tasks of these slots whose sinks cannot all delete records.

    One of the other tasks is listed too, if there are any.
    """

    slots: list[int]
    order: SweepRequest


class Sweeper:
    """Deletes what the rules of retention or an erasure select.

    `deleted`: kind of item -> how many this node has deleted.
    """

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._compactor = host.driver.compactor
        self.sinks = SinkErasures(host)
        self.deleted = Counter(tasks=0, runs=0, records=0, dead_letters=0, audit=0)

    def _group_slots(self) -> dict[NodeId | None, list[int]]:
        """Return the slots of each steward."""
        return group_pairs(
            (steward, slot)
            for region in SlotRouter(self._core).list_regions()
            for slot, steward in enumerate(self._core.list_region_stewards(region), make_slot(region, 0))
        )

    async def list_task_support(self, request: SweepRequest) -> list[TaskSupport]:
        """Ask all stewards for `ListTaskSupport`. If one does not answer, none is listed, and the sweep reports it."""
        slots = self._group_slots()
        calls = [
            call_node_while_alive(self._host, node, ListTaskSupport(slots[node], request)) for node in slots if node
        ]
        try:
            return list(chain(*await asyncio.gather(*calls)))
        except (NoAnswer, Refused):
            return []

    @handles
    async def _list_task_support(self, call: ListTaskSupport) -> list[TaskSupport]:
        request = call.order
        only = parse_task_id(request.task or "")
        submissions = list(self._list_submissions(call.slots, request))
        compared = {parse_diff_task_name(name) for _, _, name in submissions}
        tasks: dict[str, TaskSupport] = {}
        for first, tenant, name in submissions:
            task = first._replace(task_index=only.task_index) if only else first
            if request.selects_task(task, tenant, name) and not parse_diff_task_name(name):
                await asyncio.sleep(0)
                with contextlib.suppress(CorruptData, OSError):  # the sweep reports it
                    for reader in self._open_task_readers(task, request):
                        support = self._describe_support(reader, is_compared=reader.id in compared)
                        tasks[support.task if support.obstacle else ""] = support
        return list(tasks.values())

    def _describe_support(self, reader: TaskReader, *, is_compared: bool) -> TaskSupport:
        spec = reader.effective.spec
        has_erasable_sink = len(list_unerasable_sinks(spec, self._host.registry)) < len(spec.sink)
        return TaskSupport(
            task=str(reader.id),
            tenant=reader.submission.tenant,
            name=reader.submission.name,
            is_deleted=reader.desired.deleted,
            obstacle=explain_unerasable(spec, self._host.registry),
            has_erasable_data=has_erasable_sink or is_compared or bool(reader.facts.collect_letters()),
        )

    async def sweep_mesh(self, request: SweepRequest) -> list[DeletionReport]:
        slots = self._group_slots()
        answers = await asyncio.gather(*(self._request_sweep(node, group, request) for node, group in slots.items()))
        members = self._core.ownership.members.values()
        nodes = [member.id for member in members if member.state is not MemberState.LEFT]
        reports = chain(*answers, await self.expire_audit_logs(nodes, request))
        return sorted(reports, key=lambda report: (report.tenant or "", report.name or ""))

    async def expire_audit_logs(self, nodes: list[NodeId], request: SweepRequest) -> list[DeletionReport]:
        """Have these nodes delete the old entries of tenants from their audit logs."""
        if request.field or request.task:  # only a sweep by the rules of all tasks concerns the audit log
            return []

        results = []
        for key, rule in self._host.settings.get_all_values(RULES).items():
            tenant, _, name = key.partition(":")
            if rule.audit is None or request.tenant not in (None, tenant):
                continue
            result = DeletionReport(tenant=tenant, name=name or None, plan=request.plan or rule.plan)
            if name:
                result.problem = f"audit is kept by tenant; move it from retention.{key} to retention.{tenant}"
            else:
                cutoff = _compute_cutoff(rule.audit)
                await asyncio.gather(*(self._expire_audit_log(node, cutoff, result) for node in nodes))
            results.append(result)
        return [result for result in results if result.audit or result.problem]

    async def _expire_audit_log(self, node: NodeId, since_ms: int, result: DeletionReport) -> None:
        name = self._core.ownership.members[node].meta.name
        try:
            call = ExpireAuditEntries(result.tenant or "", format_timestamp(since_ms), result.plan)
            count = await call_node_while_alive(self._host, node, call)
        except (NoAnswer, Refused) as error:
            result.problem = f"the audit log of node {name} was left out: {error}"
            return
        result.audit += count
        if count and not result.plan:
            self.deleted["audit"] += count
            log.info("deleted by a rule", tenant=result.tenant, audit=count, on=name)

    async def _request_sweep(
        self, node: NodeId | None, slots: list[int], request: SweepRequest
    ) -> list[DeletionReport]:
        if node is None:
            return [DeletionReport(problem="no node schedules some of the tasks now; repeat the command later")]
        try:
            return await call_node_while_alive(self._host, node, SweepSlots(slots, request))
        except (NoAnswer, Refused) as error:
            return [DeletionReport(problem=str(error))]

    @handles
    async def _sweep_slots(self, call: SweepSlots) -> list[DeletionReport]:
        return [report async for report in self.sweep_slots(call.slots, call.order)]

    async def sweep_slots(self, slots: list[int], request: SweepRequest) -> AsyncIterator[DeletionReport]:
        """Yield a result for each submission with findings.

        If the request names tasks, every matching submission has one.
        """
        rules = self._host.settings.get_all_values(RULES)
        if not (rules or request.field):
            return

        only = parse_task_id(request.task or "")
        for first, tenant, name in self._list_submissions(slots, request):
            await asyncio.sleep(0)
            # A diff task is the hidden task that compares another one. Its results may quote the values to erase.
            compared = parse_diff_task_name(name) if request.field else None
            if compared:
                if report := await self._erase_comparisons(first, compared, request):
                    yield report
                continue

            task = first._replace(task_index=only.task_index) if only else first
            # An erasure deletes only its values, so it gets a rule that expires nothing.
            rule = RetentionRule() if request.field else find_retention_rule(rules, tenant, name)
            if rule is None or not request.selects_task(task, tenant, name):
                continue
            if only and not self._open_task_readers(task, request):  # the submission has no task with that id
                continue

            result = DeletionReport(task=str(task), name=name, tenant=tenant, plan=request.plan or rule.plan)
            await self._apply_rule(task, rule, request, result, is_tenant_rule=rule is rules.get(tenant))
            has_findings = self._count_deletions(result, request)
            if has_findings or result.problem or request.task:
                yield result

    async def _apply_rule(
        self, first: TaskId, rule: RetentionRule, request: SweepRequest, result: DeletionReport, *, is_tenant_rule: bool
    ) -> None:
        """Delete what a rule or an erasure selects in one submission. Counts and problems go into `result`."""
        try:
            await self._sweep_submission(first, rule, request, result)
            if rule.tasks:
                # A named task that accumulates records is deleted only by a rule of its own.
                is_spared = result.name and is_tenant_rule and self._accumulates_records(first, request)
                if not is_spared:
                    await self._delete_tasks(first, request, _compute_cutoff(rule.tasks), result)
        except Refused as refused:
            result.problem = refused.problem.detail
        except (CorruptData, OSError) as error:
            result.problem = f"the archive cannot be read ({error}); run `collect cluster verify --repair`"

    def _count_deletions(self, result: DeletionReport, request: SweepRequest) -> bool:
        """Add a result to `deleted` and log it, unless it is a plan. Return whether it has found anything."""
        counts = {kind: getattr(result, kind) for kind in self.deleted}
        has_findings = any(counts.values())
        if has_findings and not result.plan:
            self.deleted.update(counts)
            event = "erased" if request.field else "deleted by a rule"
            log.info(event, task=result.task, tenant=result.tenant, **counts)
        return has_findings

    def _list_submissions(self, slots: list[int], request: SweepRequest) -> Iterator[tuple[TaskId, str, str | None]]:
        """Yield the first task of each submission, its tenant and its name."""
        ledgers = self._core.replicator.ledgers
        for slot in ledgers.keys() & slots:
            owners = {
                row.submission: (row.tenant, row.name) for row in self._compactor.submissions.list_row_headers(slot)
            }
            owners |= {
                submission: (entry.tenant, entry.name)
                for submission, entry in ledgers[slot].submissions.items()
                if entry.parts
            }
            for submission, (tenant, name) in owners.items():
                first = TaskId(slot, submission, 0)
                if not (tenant == request.tenant and self._is_older(first, request.tenant_epoch)):
                    yield first, tenant, name

    def _is_older(self, task: TaskId, epoch: int) -> bool:
        if not epoch:
            return False
        ledger = self._compactor.read_archived(task.slot, task.submission) or self._core.replicator.ensure_ledger(
            task.slot
        )
        entry = ledger.submissions.get(task.submission)
        return entry is not None and entry.created_ms < epoch

    def _open_task_readers(self, first: TaskId, request: SweepRequest, *, plain: bool = True) -> list[TaskReader]:
        """Open the tasks of a submission that the request selects. `plain`: also tasks that ended without incident."""
        slot, submission, _ = first
        ledger = self._compactor.read_archived(slot, submission) or self._core.replicator.ensure_ledger(slot)
        entry = ledger.submissions.get(submission)
        if entry is None:
            return []
        indexes = [index for index in entry.present if plain or index in entry.tasks]
        if only := parse_task_id(request.task or ""):
            indexes = [index for index in indexes if index == only.task_index]
        return [TaskReader(self._core, first._replace(task_index=index), read_wall_ms(), ledger) for index in indexes]

    async def _sweep_submission(
        self, first: TaskId, rule: RetentionRule, request: SweepRequest, result: DeletionReport
    ) -> None:
        """Erase the dead letters and the records of a submission's tasks, and then prune their old runs."""
        erasure = Erasure(
            task="", field=request.field or rule.field, values=request.values, plan=result.plan,
            before=format_timestamp(_compute_cutoff(rule.records)) if rule.records else "",
            spares_shared=bool(rule.records) and not rule.shared,
        )  # fmt: skip
        if erasure.field or rule.dead_letters:
            for reader in self._open_task_readers(first, request, plain=bool(erasure.field)):
                source = self._host.registry.find_source(reader.effective.spec.source["plugin"])
                erasure = msgspec.structs.replace(erasure, counted_positions=(source or Source).counted_positions)
                await self._erase_letters(reader, erasure, _compute_cutoff(rule.dead_letters), result)
                # A diff task only compares another task, whose sinks are searched with that task.
                sinks = [] if is_diff_task(reader.effective.spec) else reader.effective.spec.sink
                if erasure.field and any(not get_traits(sink).is_synthetic for sink in sinks):
                    await self._erase_records(reader, erasure, result)
                if erasure.values:
                    self._report_remains(reader, erasure, result)

        if rule.runs:
            for reader in self._open_task_readers(first, request, plain=False):
                if pruning.has_several_runs(reader.live_task):
                    await self._prune_runs(reader.id, _compute_cutoff(rule.runs), result)

    def _report_remains(self, reader: TaskReader, erasure: Erasure, result: DeletionReport) -> None:
        """Name the places outside the current sinks in which a value may remain."""
        if places := find_remains(reader.facts, erasure):
            _add_problem(result, describe_remains(places))
        for problem in list_definition_problems(reader, erasure):
            _add_problem(result, problem)
        if result.dead_letters and not result.plan and "mongodb" in self._host.config.stores:
            _add_problem(result, IN_MIRROR)

    async def _prune_runs(self, task: TaskId, since_ms: int, result: DeletionReport) -> None:
        reader = TaskReader(self._core, task, read_wall_ms(), self._compactor.read_archived(task.slot, task.submission))
        await self._remove_runs(reader, pruning.find_expired_runs(reader.live_task, since_ms), result)

    async def _erase_comparisons(self, first: TaskId, compared: TaskId, request: SweepRequest) -> DeletionReport | None:
        """Remove all results of a diff task if one has a value. No later comparison needs them."""
        erasure = Erasure(task="", field=request.field, values=request.values, counted_positions=False)
        result = DeletionReport(task=str(first), plan=request.plan)
        try:
            for diff_task in self._open_task_readers(first, SweepRequest()):
                tasks = self._open_task_readers(compared, SweepRequest(task=str(compared)))
                name = tasks[0].submission.name if tasks else None
                result.tenant = diff_task.submission.tenant
                if request.selects_task(compared, result.tenant, name) and find_remains(diff_task.facts, erasure):
                    result.name = f"{name or compared} (diff)"
                    if diff_task.get_state()[0] in ("running", "pending"):
                        result.problem = "a comparison is under way; repeat the command when it has ended"
                    else:
                        await self._remove_runs(diff_task, sorted(diff_task.facts.runs), result)
        except (Refused, CorruptData, OSError) as error:
            result.problem = f"the results of its comparisons cannot be erased ({error})"
        return result if result.runs or result.problem else None

    async def _remove_runs(self, reader: TaskReader, names: list[str], result: DeletionReport) -> None:
        if names and not result.plan:
            facts = pruning.build_summary_facts(reader.live_task, names, self._core.writer)
            self._compactor.restore_submission(reader.id.slot, reader.id.submission)
            await self._write_facts(reader.id.slot, *facts)
        result.runs += len(names)

    def _accumulates_records(self, first: TaskId, request: SweepRequest) -> bool:
        """Check whether the runs accumulate records. After a deletion, the next submit would replace them all."""
        return any(reader.effective.spec.mode != "full" for reader in self._open_task_readers(first, request))

    async def _erase_records(self, reader: TaskReader, erasure: Erasure, result: DeletionReport) -> None:
        if erasure.before and reader.desired.deleted:  # it may have moved to a mesh with other rules
            return
        if self._is_older(reader.id, self._host.settings.get_tenant_epoch(reader.submission.tenant)):
            # The job would get the folder and the secrets of the next tenant of that name.
            _add_problem(result, f"its tenant was deleted, so its sinks were not searched; {ERASE_REMEDY}")
            return
        runs = set(reader.facts.runs)
        running = reader.get_state()[0] == "running"
        if running or runs or reader.id.task_index in reader.submission.done:
            erasure = msgspec.structs.replace(erasure, task=str(reader.id))
            count, problem = await self.sinks.erase_records(reader.live_task, erasure)
            if erasure.values and (running or reader.facts.runs.keys() - runs):
                _add_problem(
                    result, "a run is under way; repeat the command when the task is paused or the run has ended"
                )
            result.records += count
            _add_problem(result, problem)

    async def _erase_letters(self, reader: TaskReader, erasure: Erasure, since_ms: int, result: DeletionReport) -> None:
        """Erase matching dead letters, including those that were replayed and are no longer listed."""
        task = reader.id
        facts = reader.facts
        letters = facts.collect_letters().values()
        renames = bool(reader.effective.spec.transform or reader.effective.spec.streams or reader.effective.generation)
        ids = {
            letter.id
            for letter in letters
            if letter.at_ms < since_ms or _contains_value(letter, erasure, renames=renames)
        }
        ids -= facts.erased
        erasures = user_facts.build_erase_facts(task, facts, ids, writer=self._core.writer, key=uuid.uuid4().hex)
        if not result.plan:
            for fact in erasures:
                self._compactor.restore_submission(task.slot, task.submission)
                await self._write_facts(task.slot, fact)
        result.dead_letters += len(ids)

    async def _delete_tasks(self, first: TaskId, request: SweepRequest, since_ms: int, result: DeletionReport) -> None:
        """Delete the tasks of a submission if all of them have ended before `since_ms`."""
        slot, submission, _ = first
        ledger = self._core.replicator.ensure_ledger(slot)
        end = (
            find_submission_end(self._core, slot, submission)
            if submission in ledger.submissions
            else self._compactor.find_archived_row(slot, submission)
        )
        # `states` is empty if all tasks of the submission are deleted already.
        if end is None or not end.states or end.ended_ms >= since_ms:
            return

        readers = [reader for reader in self._open_task_readers(first, request) if not reader.desired.deleted]
        indexes = [reader.id.task_index for reader in readers if not self._may_have_slot(reader)]
        if len(indexes) < len(readers):
            _add_problem(result, "it is kept because of its replication slot; `collect task delete` drops both")
            if not indexes:
                return

        if not result.plan:
            self._compactor.restore_submission(slot, submission)
            fact = user_facts.build_command_fact(
                ledger,
                submission,
                indexes,
                Delete(),
                writer=self._core.writer,
                key=uuid.uuid4().hex,
                now_ms=read_wall_ms(),
            )
            await self._write_facts(slot, fact)
        result.tasks = len(indexes)

    def _may_have_slot(self, reader: TaskReader) -> bool:
        table = reader.effective.spec.source
        is_kept = self._host.registry.format_release(table) and not table.get("temporary_slot")
        return bool(is_kept) and not (is_cancelled(reader.live_task) or is_diff_task(reader.effective.spec))

    async def _write_facts(self, slot: int, *facts: user_facts.FactWrite) -> None:
        if not await self._host.driver.write_facts(slot, facts):
            raise build_refusal(507, "disk", "the node could not write its log")


def _add_problem(result: DeletionReport, problem: str | None) -> None:
    """Note a problem. The tasks of a bulk submit share one result, which shows the first few different problems."""
    known = result.problem or ""
    if problem and problem not in known and len(known) < MAX_PROBLEM_LENGTH:
        result.problem = f"{known}; {problem}" if known else problem


def _compute_cutoff(retention: float | None) -> int:
    """Return the time before which everything is deleted."""
    return 0 if retention is None else int(max(0, read_wall_ms() - retention * 1000))


def _contains_value(letter: LetterFact, erasure: Erasure, *, renames: bool) -> bool:
    """Search a dead letter. If it is a broken line, or a record before its transforms, a value matches anywhere.

    `renames`: the field may have a different name in the sink than in the dead letter.
    """
    if isinstance(letter.record, dict) and erasure.field in letter.record:
        return erasure.matches_value(letter.record[erasure.field])
    text = to_text(letter.record)
    whole = isinstance(letter.record, dict) and "truncated" not in letter.record
    if whole and not renames and erasure.field.rpartition(".")[2] not in text:
        return False
    return any(re.search(rf"(?<![\w.@-]){re.escape(value)}(?![\w.@-])", text) for value in erasure.values)

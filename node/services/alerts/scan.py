"""Looks for symptoms in this node and in the tasks that it stewards."""

import asyncio
import contextlib
import functools
import heapq
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from collect_node.schema.alerts import AlertExample, AlertGroup, Silence
from collect_node.schema.cluster import MAX_LAGGING_TASKS, TaskLag
from gossip.identity import Boot, NodeId
from gossip.member import LIVE
from node.base.clock import read_wall_ms
from node.base.error_summary import normalize_error
from node.base.problems import Refused
from node.core.protocol.jobs import REGION_UNREACHABLE
from node.core.scheduling.task import LiveTask
from node.core.task_view import TaskReader
from node.runtime.task_index import run_paced
from node.service import ServiceHost
from node.services.alerts.backlogs import BacklogWatcher
from node.services.alerts.change_lag import ChangeWatcher
from node.services.alerts.checked import CheckedTasks
from node.services.alerts.hosts import HostWatcher
from node.services.alerts.outages import find_outage_symptoms
from node.services.alerts.raised import PluginAlerts
from node.services.alerts.recent import Outcome, RecentOutcomes, build_failure, iter_bulk_failures, iter_successes
from node.services.alerts.settings import RULES, WAIT, AlertRule
from node.services.alerts.stalls import StallDetector
from node.services.alerts.symptoms import (
    MAX_TEXT_LENGTH,
    Symptom,
    build_bulk_symptom,
    find_dead_letters,
    find_failed_past_runs,
    find_symptoms,
    group_symptoms,
    list_bulk_failures,
    refutes_differences,
)
from node.spec.diff_tasks import DIFFERENT, REQUESTED, SCHEDULED, is_diff_task_name, locate_diff_task
from node.spec.endpoints import build_label
from node.spec.tenant_grants import DEFAULT
from sharding.ids import TaskId, parse_task_id
from state import merge
from state.entries import TaskFacts
from state.ledger import Ledger
from state.storage.archive import ArchiveRow, CorruptData, decompress_facts
from state.storage.archive_index import RowSearch

MAX_TIME_SHARE = 0.02
"""Scans take at most this share of the time. With very many tasks, alerts come later."""
YIELD_AFTER = 0.005
"""Seconds after which a scan yields to other work."""
RECENT_END_MS = 86_400_000
"""How long a task without a schedule stays in its alert after it has ended."""
SETTLE_MS = 60_000
"""How long after the start or the end of a node new runs may still be slow."""
_LOG_KEY = msgspec.msgpack.encode("log")
"""See `_has_log_position`."""


@dataclass(slots=True)
class _Findings:
    """What one submission adds to `_EndedTasks`."""

    is_complete: bool = False
    symptoms: list[Symptom] = field(default_factory=list)
    outcomes: list[tuple[str, Outcome]] = field(default_factory=list)


@dataclass(slots=True)
class _EndedTasks:
    """The findings about the ended tasks of a slot. `read_in`: the state of the slot. `outcomes`: with their tenant."""

    read_in: object
    symptoms: list[Symptom] = field(default_factory=list)
    checked: CheckedTasks = field(default_factory=CheckedTasks)
    outcomes: list[tuple[str, Outcome]] = field(default_factory=list)


class SymptomScanner:
    """Scans this node and its tasks for symptoms.

    `groups`: the result of the last scan; None before the first. `notices`: its findings that raise no alert.
    """

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self.raised = PluginAlerts(host, self._find_task)
        self.stalls = StallDetector(host)
        self.hosts = HostWatcher(host, self._find_task)
        self.changes = ChangeWatcher(host)
        self.backlogs = BacklogWatcher(host, self.changes.open_task)
        self.recent = RecentOutcomes(host)
        self.groups: list[AlertGroup] | None = None
        self.notices: list[AlertGroup] = []
        self.checked = CheckedTasks()
        self._live_boots: set[tuple[NodeId, Boot]] = set()
        self._settled_ms = 0
        self._lagging: dict[str, list[TaskLag]] = {}
        self._ended: dict[int, _EndedTasks] = {}
        self._archived: dict[int, dict[tuple[str, bool], _Findings]] = {}
        """Slot -> (submission, whether it has ended recently) -> its findings. Only archived ones without a name."""
        self._labels: dict[str, str] = {}
        """Task id -> label. They are kept between scans, because reading one may open the archive."""
        self._last_cost = 0.0
        host.driver.compactor.submissions.on_change.append(self._forget_archived)

    def _forget_archived(self, slot: int, row: ArchiveRow) -> None:
        for is_recent in (True, False):
            self._archived.get(slot, {}).pop((row.submission, is_recent), None)

    async def scan_symptoms(self, silences: Sequence[Silence]) -> float:
        """Scan once. Returns the seconds that should pass before the next scan."""
        await self.stalls.begin_scan()
        boots = {(node.id, node.boot) for node in self._core.ownership.members.values() if node.state in LIVE}
        if boots != self._live_boots:
            self._live_boots = boots
            self._settled_ms = read_wall_ms() + SETTLE_MS

        all_symptoms = [*self._scan_node(), *self.raised.list_symptoms()]
        spent = 0.0
        began = time.thread_time()
        checked = CheckedTasks()
        self.recent.begin_scan()
        for symptoms in self._scan_tasks(checked):
            all_symptoms += (
                symptom for symptom in symptoms if symptom.cause != DIFFERENT or not self._is_refuted(symptom)
            )
            if (took := time.thread_time() - began) > YIELD_AFTER:
                await asyncio.sleep(0)
                spent = spent + took
                began = time.thread_time()
        self.recent.finish_scan()

        spent += time.thread_time() - began  # other work runs while the nodes answer
        all_symptoms = await self._soften_rare_failures(all_symptoms)
        began = time.thread_time()
        all_symptoms += self.changes.list_symptoms()
        all_symptoms += find_outage_symptoms(self._core.steward.outages)
        if self._core.ownership.regions.unreachable:
            all_symptoms = [
                symptom._replace(alerts=False) if self._repeats_region_alert(symptom) else symptom
                for symptom in all_symptoms
            ]
        checked.fresh |= {task.id: task.tenant for task in self.changes.list_fresh_tasks()}
        checked.drop_deleted(self._find_task)
        groups = group_symptoms((symptom for symptom in all_symptoms if symptom.alerts), silences)
        notices = group_symptoms((symptom for symptom in all_symptoms if not symptom.alerts), ())

        spent += time.thread_time() - began
        await run_paced(self._read_labels([*groups, *notices]))
        began = time.thread_time()
        self.checked = checked
        self.groups = list(map(self._add_labels, groups))
        self.notices = list(map(self._add_labels, notices))

        # A single costly scan, such as the first one over a long history, must not delay the next alerts.
        cost = spent + time.thread_time() - began
        usual_cost = min(cost, self._last_cost)
        self._last_cost = cost
        return usual_cost / MAX_TIME_SHARE

    def _read_labels(self, groups: list[AlertGroup]) -> Iterator[None]:
        """Make `_labels` hold the examples of these groups that have no name. Yields after each task that it reads."""
        unnamed = {example.name for group in groups for example in group.examples if example.name == example.task}
        self._labels = {task: label for task, label in self._labels.items() if task in unnamed}
        for task in sorted(unnamed - self._labels.keys()):
            task_id = parse_task_id(task)
            live_task = self._find_task(task_id) if task_id else None
            self._labels[task] = build_label(live_task.effective.spec) if live_task else ""
            yield

    def _add_labels(self, group: AlertGroup) -> AlertGroup:
        examples = [replace(example, label=self._labels.get(example.name, "")) for example in group.examples]
        return replace(group, examples=examples)

    async def _soften_rare_failures(self, symptoms: list[Symptom]) -> list[Symptom]:
        """Make the failures of one-off tasks warnings if they are rare, as a few dead URLs among thousands are."""
        tenants = {symptom.tenant for symptom in symptoms if symptom.is_one_of_many and symptom.tenant}
        if not tenants:
            return symptoms

        tolerated = await self.recent.find_tolerated_tenants(tenants)
        return [
            symptom._replace(severity="warning") if symptom.is_one_of_many and symptom.tenant in tolerated else symptom
            for symptom in symptoms
        ]

    def _repeats_region_alert(self, symptom: Symptom) -> bool:
        """Check whether a task only waits for an unreachable region, which has an alert of its own.

        An isolated tenant does not see that alert, so it keeps those about its tasks.
        """
        task_id = parse_task_id(symptom.example.task or "")
        if task_id is None or symptom.tenant != DEFAULT:
            return False
        fault = symptom.example.fault
        if fault is not None and fault.code == REGION_UNREACHABLE:
            return True
        if task_id.region not in self._core.ownership.regions.unreachable:
            return False
        if symptom.rule == "blocked":
            return True

        task = self._find_task(task_id) if symptom.rule in ("stalled", "late") else None
        return task is not None and not self._core.scheduler.can_run_in_region(task)

    def _find_task(self, task_id: TaskId) -> LiveTask | None:
        with contextlib.suppress(Refused):
            return self.changes.open_task(task_id)
        return None

    def _is_refuted(self, difference: Symptom) -> bool:
        """Check whether a requested comparison has settled what a scheduled one found, or the other way round."""
        if not difference.tenant or (task := parse_task_id(difference.example.task or "")) is None:
            return False
        kinds = (REQUESTED, SCHEDULED) if difference.alerts else (SCHEDULED, REQUESTED)
        with contextlib.suppress(Refused):
            other, own = (self.changes.open_task(locate_diff_task(task, difference.tenant, kind)) for kind in kinds)
            return other is not None and own is not None and refutes_differences(other, own)
        return False

    def list_lagging_tasks(self, tenant: str | None) -> list[TaskLag]:
        candidates = (task for owner, tasks in self._lagging.items() if tenant in (None, owner) for task in tasks)
        return heapq.nlargest(MAX_LAGGING_TASKS, candidates)

    def _scan_node(self) -> Iterator[Symptom]:
        name = self._host.config.node.name
        for service in self._host.services:
            for warning in service.list_warnings():
                example = AlertExample(name, warning[:MAX_TEXT_LENGTH])
                yield Symptom(None, "health", normalize_error(warning)[:MAX_TEXT_LENGTH], example)
        try:
            free = shutil.disk_usage(self._host.data).free
        except OSError:  # the node is not ready then, which is an alert too
            return
        for title, rule in self._host.settings.get_all_values(RULES).items():
            if rule.metric == "disk_free" and rule.compute_excess(free) > 0:
                example = AlertExample(name, f"{free >> 20:,} MiB are free")
                yield Symptom(None, title, rule.condition, example, rule.severity)

    def _scan_tasks(self, checked: CheckedTasks) -> Iterator[list[Symptom]]:
        """Yield the symptoms in small steps, so that the caller can let other work run in between."""
        settings = self._host.settings
        scheduler = self._core.scheduler
        rules = settings.get_all_values(RULES)
        linger = 3 * settings.get(WAIT) + 3
        behind: dict[str, list[TaskLag]] = {}
        # Not `scheduler.owned_slots`: it lacks the slots whose tasks are all in the archive.
        for slot, ledger in list(self._core.replicator.ledgers.items()):
            if not ledger.heads or self._core.find_steward(slot) != self._core.me:
                self._ended.pop(slot, None)
                self._archived.pop(slot, None)
                continue

            live = {key[1:]: scheduler.tasks[key] for key in scheduler.tasks.list_slot_keys(slot)}
            for task in live.values():
                _record_lag(task, behind.setdefault(task.tenant, []))
                # A task that has never run can still be late for its schedule or its deadline.
                watched = task.facts.runs or task.scheduled or task.effective.spec.expect.deadline
                yield self._list_symptoms(task, rules, linger) if watched else []
                yield [*self.stalls.check_task(task), *find_dead_letters(task)]
                self.changes.watch_task(task)
                self.backlogs.watch_task(task)
                self.hosts.watch_task(task)
                checked.note_task(task, read_wall_ms())
            yield from self._scan_ended_tasks(ledger, frozenset(live))
            checked.compared |= self._ended[slot].checked.compared

        for group in [group for groups in scheduler.bulk.values() for group in groups]:
            if group in scheduler.bulk.get((group.slot, group.submission), ()):  # it may have ended or moved meanwhile
                yield list(self.stalls.check_group(group))
        yield from self.hosts.scan_tasks()
        self._lagging = behind

    def _list_symptoms(self, task: LiveTask, rules: Mapping[str, AlertRule], linger: float) -> list[Symptom]:
        symptoms = list(find_symptoms(task, rules, now_ms=read_wall_ms(), linger=linger, settled_ms=self._settled_ms))
        if task.effective.uses_due:
            symptoms += find_failed_past_runs(task, self._host.mesh_registry)
        return symptoms

    def _scan_ended_tasks(self, ledger: Ledger, live: frozenset[tuple[str, int]]) -> Iterator[list[Symptom]]:
        """Yield the symptoms of ended tasks. A slot is read again when it has changed, and once an hour."""
        archived = self._host.driver.compactor.submissions.archive.counts.get(ledger.slot)
        state = (dict(ledger.heads), live, archived.total() if archived else 0, read_wall_ms() // 3_600_000)
        ended = self._ended.get(ledger.slot)
        if ended is None or ended.read_in != state:
            ended = _EndedTasks(state)
            for _ in self._check_ended_tasks(ledger, live, ended):
                yield []
            self._ended[ledger.slot] = ended
        ended.outcomes = self.recent.keep_newest(ended.outcomes)
        yield ended.symptoms

    def _check_ended_tasks(
        self, ledger: Ledger, live: frozenset[tuple[str, int]], ended: _EndedTasks
    ) -> Iterator[None]:
        """Check the tasks that have dead letters, and those that ended recently and have a name or a failed run.

        The first check of a slot also finds the older tasks that have captured changes.
        """
        slot = ledger.slot
        since = read_wall_ms() - RECENT_END_MS
        rows = self._list_archived_rows(ledger, since if slot in self._ended else 0, ended)
        reusable = {name: (name, row.ended_ms > since) for name, row in rows.items() if not row.name}
        earlier = self._archived.get(slot, {})
        known = self._archived[slot] = {key: earlier[key] for key in reusable.values() if key in earlier}

        for submission in {*ledger.submissions, *rows}:
            key = None if submission in ledger.submissions else reusable.get(submission)
            findings = known.get(key) if key else None
            if findings is None or not findings.is_complete:
                yield
                if key and not self._is_worth_opening(slot, rows[submission], since):
                    continue
                findings = _Findings()
                if key:  # before it is read, so that a change of the row meanwhile removes it
                    known[key] = findings
                with contextlib.suppress(Refused):  # a damaged row; `collect cluster verify` reports it
                    yield from self._check_submission(ledger, submission, live, findings, ended.checked)
            ended.symptoms += findings.symptoms
            findings.outcomes = [
                (tenant, outcome)
                for tenant, outcome in findings.outcomes
                if outcome.started_ms >= self.recent.find_oldest_start(tenant)
            ]
            ended.outcomes += findings.outcomes

    def _is_worth_opening(self, slot: int, header: ArchiveRow, since_ms: int) -> bool:
        """An old failure matters only if it has captured changes. Its bytes rule that out far faster than its facts."""
        if header.ended_ms > since_ms or "partial" in header.states:
            return True
        try:
            row = self._host.driver.compactor.submissions.get(slot, header.submission)
            return row is not None and any(_LOG_KEY in fact.value for fact in decompress_facts(row.data))
        except CorruptData:
            return False

    def _check_submission(
        self,
        ledger: Ledger,
        submission: str,
        live: frozenset[tuple[str, int]],
        findings: _Findings,
        checked: CheckedTasks,
    ) -> Iterator[None]:
        """Add to `findings` and `checked`. Raises Refused if the submission is damaged."""
        holder = self._host.driver.compactor.read_archived(ledger.slot, submission) or ledger
        entry = holder.submissions.get(submission)
        if entry is None:
            return

        since = read_wall_ms() - RECENT_END_MS
        failures = list_bulk_failures(entry, since)
        outcomes = (*iter_successes(entry), *iter_bulk_failures(entry, failures))
        findings.outcomes += ((entry.tenant, outcome) for outcome in outcomes)
        findings.symptoms += (build_bulk_symptom(ledger.slot, submission, entry.tenant, each) for each in failures)

        for index, task in list(entry.tasks.items()):
            yield
            has_ended = (submission, index) not in live and index in entry.present and submission in holder.submissions
            if not has_ended:
                continue
            is_recent = _has_recent_run(task, since, is_named=bool(entry.name))
            if not (is_recent or _has_log_position(task) or merge.collect_letter_ids(task)):
                continue

            live_task = TaskReader(self._core, TaskId(ledger.slot, submission, index), read_wall_ms(), holder).live_task
            symptoms = list(find_dead_letters(live_task))
            self.changes.watch_task(live_task)
            self.backlogs.watch_task(live_task)
            self.hosts.watch_task(live_task)
            if is_recent:
                symptoms += self._list_symptoms(live_task, {}, linger=0)
                checked.note_task(live_task, read_wall_ms())
            if any(symptom.is_one_of_many for symptom in symptoms):
                findings.outcomes.append((entry.tenant, build_failure(live_task)))
            findings.symptoms += symptoms
        findings.is_complete = True

    def _list_archived_rows(self, ledger: Ledger, since_ms: int, ended: _EndedTasks) -> dict[str, ArchiveRow]:
        """Return the headers of a slot's rows that may have symptoms, by their submission.

        The successes of the others are added to `ended` unopened, so their end stands in for their start.
        """
        compactor = self._host.driver.compactor
        search_slot = functools.partial(compactor.submissions.search_slot, ledger.slot)
        stored = compactor.submissions.archive.counts.get(ledger.slot, ())
        searches = [
            RowSearch(states=["partial"]),  # a task with dead letters counts as partial
            RowSearch(states=["failed"], ended_after_ms=since_ms),
            RowSearch(is_named=True, ended_after_ms=since_ms),
        ]
        archived = {row.submission: row for search in searches for row in search_slot(search)}

        for tenant in {tenant for tenant, _ in stored}:
            oldest_ms = self.recent.find_oldest_start(tenant)
            for row in search_slot(RowSearch(states=["succeeded"], tenant=tenant, ended_after_ms=oldest_ms - 1)):
                if row.states["succeeded"] and not (row.submission in archived or row.submission in ledger.submissions):
                    ended.outcomes.append((tenant, Outcome(row.ended_ms, row.states["succeeded"])))
        return archived


def _has_recent_run(task: TaskFacts, since_ms: int, *, is_named: bool) -> bool:
    """Check whether a run has ended after `since_ms`. Without a name, only a run with an error counts."""
    facts = (fact for run in task.runs.values() for fact in run.facts.values())
    return any(fact.finished_ms > since_ms and (is_named or fact.error) for fact in facts)


def _has_log_position(task: TaskFacts) -> bool:
    """Check whether the task has captured changes: a shard has ended at a position in the log of its source."""
    shards = (shard for run in task.runs.values() for shard in run.ended.values())
    return any(isinstance(shard.position, dict) and "log" in shard.position for shard in shards)


def _record_lag(live_task: LiveTask, heap: list[TaskLag]) -> None:
    now = read_wall_ms()
    task = str(live_task.id)
    if (lag := live_task.measure_lag(now)) is not None and not is_diff_task_name(live_task.submission.name):
        push = heapq.heappush if len(heap) < MAX_LAGGING_TASKS else heapq.heappushpop
        late = live_task.measure_lateness(now) or 0
        push(heap, TaskLag(late_s=late, lag_s=lag, id=task, name=live_task.submission.name or task))

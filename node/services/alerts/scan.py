"""Looks for symptoms in this node and in the tasks that it stewards."""

import asyncio
import contextlib
import heapq
import shutil
import time
from collections.abc import Iterator, Sequence

from collect_node.schema.alerts import AlertExample, AlertGroup, Silence
from collect_node.schema.cluster import MAX_LAGGING_TASKS, TaskLag
from node.clock import wall_ms
from node.core.scheduling.task import LiveTask
from node.core.task_view import TaskReader
from node.error_summary import common_part
from node.problems import Refused
from node.service import Host
from node.services.alerts.raised import RaisedAlerts
from node.services.alerts.settings import RULES, WAIT
from node.services.alerts.stalls import StallDetector
from node.services.alerts.symptoms import LONGEST, Symptom, find_dead_letters, grouped, symptoms_of
from sharding.ids import TaskId
from state import merge
from state.ledger import Ledger

SHARE = 0.02
"""Scans take at most this share of the time. With very many tasks, alerts come later."""
TURN = 0.005
"""Seconds after which a scan yields to other work."""
NEWS_FOR_MS = 86_400_000
"""How long a task without a schedule stays in its alert after it has ended."""


class Scan:
    """`groups`: the result of the last scan; None before the first."""

    def __init__(self, host: Host) -> None:
        self._host, self._core = host, host.core
        self.raised, self.stalls = RaisedAlerts(host), StallDetector(host)
        self.groups: list[AlertGroup] | None = None
        self._behind: dict[str, list[TaskLag]] = {}
        self._ended: dict[int, tuple[object, list[Symptom]]] = {}
        """Slot -> the state in which it was read, and the symptoms of its tasks that have ended."""

    async def run(self, silences: Sequence[Silence]) -> float:
        """Scan once. Returns the seconds that should pass before the next scan."""
        await self.stalls.begin_scan()
        found, spent, began = [*self._of_node(), *self.raised.symptoms()], 0.0, time.thread_time()
        for symptoms in self._of_tasks():
            found += symptoms
            if (took := time.thread_time() - began) > TURN:
                await asyncio.sleep(0)
                spent, began = spent + took, time.thread_time()
        self.groups = grouped(found, silences)
        return (spent + time.thread_time() - began) / SHARE

    def behind(self, tenant: str | None) -> list[TaskLag]:
        found = (task for owner, tasks in self._behind.items() if tenant in (None, owner) for task in tasks)
        return heapq.nlargest(MAX_LAGGING_TASKS, found)

    def _of_node(self) -> Iterator[Symptom]:
        name = self._host.config.node.name
        for service in self._host.services:
            for warning in service.warnings():
                text = warning[:LONGEST]
                yield Symptom(None, "health", common_part(warning)[:LONGEST], AlertExample(name, text))
        for title, rule in self._host.settings.all(RULES).items():
            with contextlib.suppress(OSError):  # the node is not ready then, which is an alert too
                if rule.metric == "disk_free" and rule.excess(free := shutil.disk_usage(self._host.data).free) > 0:
                    example = AlertExample(name, f"{free >> 20:,} MiB are free")
                    yield Symptom(None, title, rule.condition, example, rule.severity)

    def _of_tasks(self) -> Iterator[list[Symptom]]:
        """Yields wherever other work may have a turn."""
        settings, table = self._host.settings, self._core.table
        rules, linger = settings.all(RULES), 3 * settings.get(WAIT) + 3
        behind: dict[str, list[TaskLag]] = {}
        # Not `table.mine`: it lacks the slots whose tasks are all in the archive.
        for slot, ledger in list(self._core.replicator.ledgers.items()):
            if not ledger.heads or self._core.steward_of(slot) != self._core.me:
                self._ended.pop(slot, None)
                continue
            live = {key[1:]: table.tasks[key] for key in table.tasks.of_slot(slot)}
            for work in live.values():
                _note_lag(work, behind.setdefault(work.tenant, []))
                watched = work.facts.runs or work.scheduled or work.effective.spec.expect.deadline
                yield list(symptoms_of(work, rules, now_ms=wall_ms(), linger=linger)) if watched else []
                yield [*self.stalls.check_task(work), *find_dead_letters(work)]
            yield from self._of_ended(ledger, frozenset(live))
        for group in [group for groups in table.bulk.values() for group in groups]:
            if group in table.bulk.get((group.slot, group.batch), ()):  # it may have ended or moved meanwhile
                yield list(self.stalls.check_group(group))
        self._behind = behind

    def _of_ended(self, ledger: Ledger, live: frozenset[tuple[str, int]]) -> Iterator[list[Symptom]]:
        """A slot is read again when it has changed, and once an hour."""
        state = (dict(ledger.heads), live, wall_ms() // 3_600_000)
        read_in, found = self._ended.get(ledger.slot, (None, []))
        if read_in != state:
            found = []
            for symptoms in self._read_ended(ledger, live):
                found += symptoms
                yield []
            self._ended[ledger.slot] = state, found
        yield found

    def _read_ended(self, ledger: Ledger, live: frozenset[tuple[str, int]]) -> Iterator[list[Symptom]]:
        """Check the tasks that have dead letters, and those that ended recently and have a name or a failed run."""
        since = wall_ms() - NEWS_FOR_MS
        for batch, holder in self._batches(ledger, since):
            entry = holder.batches[batch]
            for index, task in list(entry.tasks.items()):
                facts = (fact for run in task.runs.values() for fact in run.facts.values())
                there = (batch, index) not in live and index in entry.present and batch in holder.batches
                news = there and any(f.finished_ms > since and (entry.name or f.error) for f in facts)
                symptoms: list[Symptom] = []
                if news or (there and merge.listed_letter_ids(task)):
                    work = TaskReader(self._core, TaskId(ledger.slot, batch, index), wall_ms(), holder).work
                    symptoms += find_dead_letters(work)
                    symptoms += symptoms_of(work, {}, now_ms=wall_ms(), linger=0) if news else ()
                yield symptoms

    def _batches(self, ledger: Ledger, since_ms: int) -> Iterator[tuple[str, Ledger]]:
        compactor = self._host.driver.compactor
        archived = [
            row.batch
            for row in compactor.batches.outlines(ledger.slot)
            if "partial" in row.states or (row.ended_ms > since_ms and (row.name or "failed" in row.states))
        ]
        for batch in {*ledger.batches, *archived}:
            with contextlib.suppress(Refused):  # a damaged row; `collect verify` reports it
                holder = compactor.read(ledger.slot, batch) or ledger
                if batch in holder.batches:
                    yield batch, holder


def _note_lag(work: LiveTask, heap: list[TaskLag]) -> None:
    now, task = wall_ms(), str(work.id)
    if (lag := work.lag(now)) is not None:
        push = heapq.heappush if len(heap) < MAX_LAGGING_TASKS else heapq.heappushpop
        push(heap, TaskLag(late_s=work.late(now) or 0, lag_s=lag, id=task, name=work.entry.name or task))

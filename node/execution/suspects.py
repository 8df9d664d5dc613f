"""Remembers which tasks were in a worker when it hung or crashed, and decides which of them must run alone.

If a worker served several tasks, the node cannot tell which of them was at fault. All of them become suspects. A
repeated suspect gets a worker of its own for a probation period, so that its next fault can be attributed to it. An
innocent task passes its probation and shares workers again. The period doubles with each further incident, so it
eventually exceeds the time that a faulty task needs to bring its worker down.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from node.core.protocol.jobs import UNLEASED, JobKey

REPEATED = 2
"""Incidents after which a task runs alone. A single crash often has another cause, such as an operator's `kill`."""

PROBATION = 5.0
"""Seconds of the first probation. With a longer one, many long-running suspects wait longer for their turn."""

REMEMBERED = 3600.0
"""Seconds after its last incident at which a task is forgotten."""


@dataclass(slots=True)
class _Record:
    incidents: int
    last_incident: float
    cleared: bool = False


def task_of(key: JobKey) -> str:
    """The task that a job belongs to. Each trial and each erasure counts as a task of its own."""
    return key.run if key.kind in UNLEASED else key.task


class Suspects:
    """The suspects of one node. `records`: task -> its incidents, the task with the oldest incident first."""

    def __init__(self) -> None:
        self.records: dict[str, _Record] = {}

    def accuse(self, tasks: Iterable[str], now: float, *, isolate: bool) -> None:
        """Record an incident. `isolate`: the tasks must run alone even if it is their first."""
        for task in tasks:
            known = self.records.pop(task, None)
            incidents = 1 + (known.incidents if known else 0)
            self.records[task] = _Record(max(incidents, REPEATED) if isolate else incidents, now)

    def probation(self, task: str) -> float:
        """Seconds for which the task must run alone; 0 if it may share a worker."""
        record = self.records.get(task)
        if record is None or record.cleared or record.incidents < REPEATED:
            return 0.0
        return min(REMEMBERED, PROBATION * (1 << min(record.incidents - REPEATED, 16)))

    def clear(self, task: str) -> None:
        """The task has passed its probation."""
        if task in self.records:
            self.records[task].cleared = True

    def expire(self, now: float) -> None:
        while self.records:
            task, record = next(iter(self.records.items()))
            if now - record.last_incident < REMEMBERED:
                return
            del self.records[task]

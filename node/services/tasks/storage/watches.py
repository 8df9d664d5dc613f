"""Tells a coroutine when this replica learns that a task was submitted or changed, or that a run began or ended."""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator

from node.core.machine import Core
from sharding.ids import TaskId
from state.envelope import Writer
from state.facts import CommandFact, Outcomes, RunFact, SubmitPart
from state.index import list_affected_indexes
from state.ledger import FactChange
from state.snapshot import parse_submission_id


class TaskWatches:
    """The watched tasks of this node.

    Without a watch, a write costs nothing here. With watches, it costs a lookup for each task that it concerns,
    however many other tasks are watched. The progress of a run wakes nobody.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._events: dict[tuple[int, str | None], dict[int, set[asyncio.Event]]] = {}
        """(slot, submission) -> index of a task -> the events of its watches."""

    @contextlib.contextmanager
    def watch_task(self, task: TaskId) -> Iterator[asyncio.Event]:
        """Provide an event that is set when the task changes. The task need not be known here yet."""
        if not self._events:
            self._core.listeners.append(self._on_facts_changed)
        changed = asyncio.Event()
        by_index = self._events.setdefault((task.slot, task.submission), {})
        events = by_index.setdefault(task.task_index, set())
        events.add(changed)

        try:
            yield changed
        finally:
            events.remove(changed)
            if not events:
                del by_index[task.task_index]
            if not by_index:
                del self._events[task.slot, task.submission]
            if not self._events:
                self._core.listeners.remove(self._on_facts_changed)

    def _on_facts_changed(self, slot: int, changes: list[FactChange], _author: Writer) -> None:
        for key, fact in changes:
            by_index = self._events.get((slot, parse_submission_id(key)))
            if by_index and isinstance(fact, SubmitPart | CommandFact | RunFact | Outcomes):
                for index in by_index.keys() & list_affected_indexes(key, fact):
                    # Not at once: the steward acts on the fact in its next flush, which the waiters must see.
                    asyncio.get_running_loop().call_soon(_set_events, by_index[index])


def _set_events(events: Iterable[asyncio.Event]) -> None:
    for event in events:
        event.set()

"""`decide_start` keeps its invariants for every combination of facts.

There are too many combinations to list. So a fact gets its value when it is first read, and the search tries each value
of each fact that the function or an invariant has read. The other facts cannot have changed the outcome.
"""

from collections.abc import Iterator, Sequence
from typing import Any, cast

from node.core.starts.answers import StartAction, StartReason, TableStart
from node.core.starts.decide import decide_start
from node.core.starts.facts import FoundTable, Intent, KnownPast, Owner, StartFacts

VALUES: dict[tuple[type, str], Sequence[Any]] = {
    (Intent, "min_generation"): [0],
    (KnownPast, "generation"): [0, 1],
    (FoundTable, "generation"): [1],
    (FoundTable, "owner"): list(Owner),
    (FoundTable, "published_generation"): [1],
}


class Search:
    """A depth-first search. Each pass repeats the choices of the one before, up to the last that has an alternative."""

    def __init__(self) -> None:
        self._untried: list[list[Any]] = []
        self._depth = 0

    def choose(self, values: Sequence[Any]) -> Any:
        if self._depth == len(self._untried):
            self._untried.append(list(values))
        self._depth += 1
        return self._untried[self._depth - 1][-1]

    def enumerate_facts(self) -> Iterator[StartFacts]:
        while True:
            self._depth = 0
            intent, past, table = (cast("Any", LazyFacts(kind, self)) for kind in (Intent, KnownPast, FoundTable))
            yield StartFacts(intent=intent, past=past if self.choose([False, True]) else None, table=table)

            while self._untried and len(self._untried[-1]) == 1:
                self._untried.pop()
            if not self._untried:
                return
            self._untried[-1].pop()


class LazyFacts:
    def __init__(self, kind: type, search: Search) -> None:
        self._kind = kind
        self._search = search

    def __getattr__(self, name: str) -> Any:
        is_flag = isinstance(getattr(self._kind, name), bool)
        value = self._search.choose([False, True] if is_flag else VALUES[self._kind, name])
        setattr(self, name, value)
        return value

    def __repr__(self) -> str:
        return repr({name: value for name, value in vars(self).items() if not name.startswith("_")})


def check_no_rows_are_replaced_unasked(facts: StartFacts, start: TableStart) -> None:
    intent, table = facts.intent, facts.table
    if start.action is not StartAction.START_OVER:
        assert start.generation <= table.generation, facts  # a newer one would replace the rows
        return

    assert start.generation > table.generation, facts
    assert table.owner is Owner.NONE or (table.owner is Owner.DELETED and intent.refreshes), facts
    if intent.refreshes or intent.is_edited or not table.has_rows:
        return
    is_its_job = intent.is_one_off or intent.replaces
    assert is_its_job or (intent.follows_log and start.reason is StartReason.NO_CURSOR) or table.is_expendable, facts


def check_no_cursor_passes_missing_rows_silently(facts: StartFacts, start: TableStart) -> None:
    intent, past, table = facts.intent, facts.past, facts.table
    if not (start.keeps_cursor and start.reason is StartReason.ORDINARY):
        return

    assert past is not None, facts
    assert not any([past.is_cursor_lost, intent.refreshes, intent.reloads, intent.is_edited]), facts
    assert not (past.is_published and past.generation < table.generation), facts
    assert not (intent.appends and past.has_progress and past.has_other_server), facts
    if past.has_progress and not table.is_consumed:
        assert table.has_rows, facts
        assert not table.has_fewer_rows, facts
        assert not table.lacks_newest_rows, facts


def test_every_combination_keeps_the_invariants() -> None:
    starts = set()
    for facts in Search().enumerate_facts():
        start = decide_start(facts)
        check_no_rows_are_replaced_unasked(facts, start)
        check_no_cursor_passes_missing_rows_silently(facts, start)
        starts.add(start)

    # Refusing everything would keep the invariants too.
    assert {start.action for start in starts} == set(StartAction)
    assert {start.reason for start in starts} == set(StartReason)


def test_an_ordinary_night_continues() -> None:
    start = decide_start(StartFacts(intent=Intent(), past=KnownPast()))
    assert start == TableStart(StartAction.CONTINUE, StartReason.ORDINARY)

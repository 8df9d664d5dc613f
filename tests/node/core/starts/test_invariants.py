"""`decide_start` keeps its invariants for every combination of facts.

There are too many combinations to list. So a fact gets its value when it is first read, and the search tries each value
of each fact that the function or an invariant has read. The other facts cannot have changed the outcome.
"""

import dataclasses
import enum
import inspect
from collections.abc import Iterator, Sequence
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, cast, get_args, get_origin

from node.core.starts import facts as all_facts
from node.core.starts.answers import Acceptance, StartAction, StartReason, TableStart
from node.core.starts.decide import decide_start
from node.core.starts.facts import (
    BookmarkState,
    CursorState,
    HistoryState,
    Intent,
    KnownPast,
    LastRun,
    Owner,
    PlanFacts,
    Reading,
    Request,
    RowLoss,
    SinkFacts,
    SourceState,
    TableContent,
)

Facts = TypeVar("Facts")

NUMBERS: dict[tuple[type, str], Sequence[int]] = {
    (Intent, "min_generation"): [0],
    (KnownPast, "generation"): [0, 1],
    (PlanFacts, "generation"): [1],
    (TableContent, "published_generation"): [1],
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

    def enumerate_facts(self, kind: type[Facts]) -> Iterator[Facts]:
        while True:
            self._depth = 0
            yield cast("Facts", LazyFacts(kind, self))

            while self._untried and len(self._untried[-1]) == 1:
                self._untried.pop()
            if not self._untried:
                return
            self._untried[-1].pop()


class LazyFacts:
    """Stands in for a dataclass of facts. Each field takes all values of its type."""

    def __init__(self, kind: type, search: Search) -> None:
        self._kind = kind
        self._search = search

    @property  # type: ignore[misc]  # for `isinstance`
    def __class__(self) -> type:
        return self._kind

    def __getattr__(self, name: str) -> Any:
        if isinstance(derived := getattr(self._kind, name, None), property):
            return derived.__get__(self)

        value = self._search.choose(NUMBERS.get((self._kind, name)) or list_values(self._kind.__annotations__[name]))
        if dataclasses.is_dataclass(value):
            value = LazyFacts(cast("type", value), self._search)
        setattr(self, name, value)
        return value

    def __repr__(self) -> str:
        return repr({name: value for name, value in vars(self).items() if not name.startswith("_")})


def list_values(annotation: Any) -> list[Any]:
    """A dataclass stands for its instances."""
    if annotation is bool:
        return [False, True]
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    if isinstance(annotation, UnionType):
        return [None if option is NoneType else option for option in get_args(annotation)]
    return list(annotation) if issubclass(annotation, enum.Enum) else [annotation]


def check_no_rows_are_replaced_unasked(facts: PlanFacts, start: TableStart) -> None:
    intent, content = facts.intent, facts.content
    if start.action is not StartAction.START_OVER:
        assert start.generation <= facts.generation, facts  # a newer one would replace the rows
        return

    assert start.generation > facts.generation, facts
    if intent.request is Request.REFRESH or (content and not content.has_rows):
        return
    is_its_job = intent.is_one_off or (content and content.is_replaced)
    is_new_log = intent.reading is Reading.LOG and start.reason is StartReason.NO_CURSOR
    assert is_its_job or is_new_log or (content and content.is_expendable), facts


def check_no_cursor_passes_missing_rows_silently(facts: PlanFacts, start: TableStart) -> None:
    past, content = facts.past, facts.content
    if not (start.keeps_cursor and start.reason is StartReason.ORDINARY):
        return

    assert past is not None, facts
    assert past.cursor is not CursorState.LOST, facts
    assert facts.intent.request not in (Request.REFRESH, Request.RELOAD), facts
    assert not (past.is_published and past.generation < facts.generation), facts
    if past.cursor is CursorState.ADVANCED and content and not content.is_consumed:
        assert content.has_rows, facts


def check_no_run_writes_among_other_rows_unasked(facts: SinkFacts, start: TableStart) -> None:
    if start.action is StartAction.REFUSE:
        return
    if start.action is StartAction.TAKE_OVER:
        assert facts.owner is Owner.DELETED_TASK, facts
        assert facts.run.may_take_over, facts
        return

    assert facts.owner in (Owner.THIS_JOB, Owner.NAMESAKE), facts
    if start.reason is StartReason.ACCEPTED:
        assert facts.run.accepts_sink, facts
        return
    assert facts.history is not HistoryState.LATER_VERSION, facts
    assert facts.owner is Owner.THIS_JOB or facts.bookmark is BookmarkState.CONTINUED, facts


def check_no_run_passes_a_gap_silently(facts: SinkFacts, start: TableStart) -> None:
    if facts.run.is_full or not (start.keeps_cursor and start.reason is StartReason.ORDINARY):
        return

    assert facts.bookmark is not BookmarkState.MOVED, facts
    if facts.rows and facts.rows.loss is not RowLoss.EMPTIED:
        assert facts.rows.loss is RowLoss.NONE, facts
    elif facts.history is HistoryState.GONE:
        assert facts.run.is_consumed, facts
    else:
        assert facts.history is not HistoryState.BEHIND, facts
        assert not facts.lacks_rows, facts


def check_accepting_drops_only_rows_that_cannot_be_kept(facts: SinkFacts, start: TableStart) -> None:
    """A run that continues a cursor would replace the rows by the new ones alone. A full refresh is the remedy then."""
    run = facts.run
    if start.reason is StartReason.ACCEPTED and facts.has_older_generation and run.follows_run:
        assert run.is_full or not run.is_replayable, facts


def test_every_combination_keeps_the_invariants() -> None:
    starts = set()
    for planned in Search().enumerate_facts(PlanFacts):
        start = decide_start(planned)
        check_no_rows_are_replaced_unasked(planned, start)
        check_no_cursor_passes_missing_rows_silently(planned, start)
        starts.add(start)

    for opened in Search().enumerate_facts(SinkFacts):
        start = decide_start(opened)
        check_no_run_writes_among_other_rows_unasked(opened, start)
        check_no_run_passes_a_gap_silently(opened, start)
        check_accepting_drops_only_rows_that_cannot_be_kept(opened, start)
        starts.add(start)

    # Refusing everything would keep the invariants too.
    assert {start.action for start in starts} == set(StartAction)
    assert {start.reason for start in starts} == set(StartReason)
    assert {start.acceptance for start in starts} == {None, *Acceptance}


def test_no_fact_has_a_default() -> None:
    kinds: list[Any] = [kind for _, kind in inspect.getmembers(all_facts, dataclasses.is_dataclass)]
    parameters = [parameter for kind in kinds for parameter in inspect.signature(kind).parameters.values()]
    assert {PlanFacts, SinkFacts} <= set(kinds)
    assert [parameter.name for parameter in parameters if parameter.default is not parameter.empty] == []


def test_an_ordinary_night_continues() -> None:
    intent = Intent(
        request=Request.NOTHING,
        reading=Reading.INCREMENTAL,
        appends=False,
        states_mode=False,
        accepts_sink=False,
        min_generation=0,
    )
    past = KnownPast(
        generation=0, is_published=True, cursor=CursorState.ADVANCED, source=SourceState.SAME, last_run=LastRun.FINISHED
    )
    facts = PlanFacts(intent=intent, past=past, owner=Owner.THIS_JOB, generation=0, is_ahead=False, content=None)
    start = decide_start(facts)
    assert start == TableStart(StartAction.CONTINUE, StartReason.ORDINARY)

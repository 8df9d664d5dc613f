"""`decide_start` keeps its invariants for every combination of inputs.

There are too many combinations to list. So a input gets its value when it is first read, and the search tries each
value of each input that the function or an invariant has read. The other inputs cannot have changed the outcome.
"""

import dataclasses
import enum
import inspect
from collections.abc import Iterator, Sequence
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, cast, get_args, get_origin

from node.core.starts import inputs as all_inputs
from node.core.starts.answers import Acceptance, StartAction, StartReason, TableStart
from node.core.starts.decide import decide_start
from node.core.starts.inputs import (
    BookmarkState,
    CursorState,
    HistoryState,
    Intent,
    KnownPast,
    LastRun,
    Owner,
    PlanInputs,
    Reading,
    Request,
    RowLoss,
    SinkInputs,
    SourceState,
    TableContent,
)

Inputs = TypeVar("Inputs")

NUMBERS: dict[tuple[type, str], Sequence[int]] = {
    (Intent, "min_generation"): [0],
    (KnownPast, "generation"): [0, 1],
    (PlanInputs, "generation"): [1],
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

    def enumerate_inputs(self, kind: type[Inputs]) -> Iterator[Inputs]:
        while True:
            self._depth = 0
            yield cast("Inputs", LazyInputs(kind, self))

            while self._untried and len(self._untried[-1]) == 1:
                self._untried.pop()
            if not self._untried:
                return
            self._untried[-1].pop()


class LazyInputs:
    """Stands in for a dataclass of inputs. Each field takes all values of its type."""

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
            value = LazyInputs(cast("type", value), self._search)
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


def check_no_rows_are_replaced_unasked(inputs: PlanInputs, start: TableStart) -> None:
    intent, content = inputs.intent, inputs.content
    if start.action is not StartAction.START_OVER:
        assert start.generation <= inputs.generation, inputs  # a newer one would replace the rows
        return

    assert start.generation > inputs.generation, inputs
    if intent.request is Request.REFRESH or (content and not content.has_rows):
        return
    is_its_job = intent.is_one_off or (content and content.is_replaced)
    is_new_log = intent.reading is Reading.LOG and start.reason is StartReason.NO_CURSOR
    assert is_its_job or is_new_log or (content and content.is_expendable), inputs


def check_no_cursor_passes_missing_rows_silently(inputs: PlanInputs, start: TableStart) -> None:
    past, content = inputs.past, inputs.content
    if not (start.keeps_cursor and start.reason is StartReason.ORDINARY):
        return

    assert past is not None, inputs
    assert past.cursor is not CursorState.LOST, inputs
    assert inputs.intent.request not in (Request.REFRESH, Request.RELOAD), inputs
    assert not (past.is_published and past.generation < inputs.generation), inputs
    if past.cursor is CursorState.ADVANCED and content and not content.is_consumed:
        assert content.has_rows, inputs


def check_no_run_writes_among_other_rows_unasked(inputs: SinkInputs, start: TableStart) -> None:
    if start.action is StartAction.REFUSE:
        return
    if start.action is StartAction.TAKE_OVER:
        assert inputs.owner is Owner.DELETED_TASK, inputs
        assert inputs.run.may_take_over, inputs
        return

    assert inputs.owner in (Owner.THIS_JOB, Owner.NAMESAKE), inputs
    if start.reason is StartReason.ACCEPTED:
        assert inputs.run.accepts_sink, inputs
        return
    assert inputs.history is not HistoryState.LATER_VERSION, inputs
    assert inputs.owner is Owner.THIS_JOB or inputs.bookmark is BookmarkState.CONTINUED, inputs


def check_no_run_passes_a_gap_silently(inputs: SinkInputs, start: TableStart) -> None:
    if inputs.run.is_full or not (start.keeps_cursor and start.reason is StartReason.ORDINARY):
        return

    assert inputs.bookmark is not BookmarkState.MOVED, inputs
    if inputs.rows and inputs.rows.loss is not RowLoss.EMPTIED:
        assert inputs.rows.loss is RowLoss.NONE, inputs
    elif inputs.history is HistoryState.GONE:
        assert inputs.run.is_consumed, inputs
    else:
        assert inputs.history is not HistoryState.BEHIND, inputs
        assert not inputs.lacks_rows, inputs


def check_accepting_drops_only_rows_that_cannot_be_kept(inputs: SinkInputs, start: TableStart) -> None:
    """A run that continues a cursor would replace the rows by the new ones alone. A full refresh is the remedy then."""
    run = inputs.run
    if start.reason is StartReason.ACCEPTED and inputs.has_older_generation and run.follows_run:
        assert run.is_full or not run.is_replayable, inputs


def test_every_combination_keeps_the_invariants() -> None:
    starts = set()
    for planned in Search().enumerate_inputs(PlanInputs):
        start = decide_start(planned)
        check_no_rows_are_replaced_unasked(planned, start)
        check_no_cursor_passes_missing_rows_silently(planned, start)
        starts.add(start)

    for opened in Search().enumerate_inputs(SinkInputs):
        start = decide_start(opened)
        check_no_run_writes_among_other_rows_unasked(opened, start)
        check_no_run_passes_a_gap_silently(opened, start)
        check_accepting_drops_only_rows_that_cannot_be_kept(opened, start)
        starts.add(start)

    # Refusing everything would keep the invariants too.
    assert {start.action for start in starts} == set(StartAction)
    assert {start.reason for start in starts} == set(StartReason)
    assert {start.acceptance for start in starts} == {None, *Acceptance}


def test_no_input_has_a_default() -> None:
    kinds: list[Any] = [kind for _, kind in inspect.getmembers(all_inputs, dataclasses.is_dataclass)]
    parameters = [parameter for kind in kinds for parameter in inspect.signature(kind).parameters.values()]
    assert {PlanInputs, SinkInputs} <= set(kinds)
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
    inputs = PlanInputs(intent=intent, past=past, owner=Owner.THIS_JOB, generation=0, is_ahead=False, content=None)
    start = decide_start(inputs)
    assert start == TableStart(StartAction.CONTINUE, StartReason.ORDINARY)

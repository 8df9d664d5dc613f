"""Compares the columns that a table has had with those that it has now, and finds them in the log.

The *form* of a table is its columns with their numbers. A number survives a rename, and is never used again. The log
has no numbers, but lists the columns in their order. So an earlier change can be given the present columns, unless
its columns fit the numbers in more than one way.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from plugins.postgresql.pgoutput import LogColumn

_TEXT, _VARCHAR, _NUMERIC = 25, 1043, 1700
_MODIFIER_OFFSET = 4


class NumberedColumn(msgspec.Struct, frozen=True, array_like=True):
    """A column with its number in the catalogue. `is_logged`: the log has its values."""

    number: int
    name: str
    type: int
    modifier: int
    is_logged: bool


class NumberedForm(msgspec.Struct, frozen=True, array_like=True):
    """The columns of a table at one time.

    `last_number`: the highest number that a column has had, even a dropped one.
    """

    columns: Sequence[NumberedColumn]
    last_number: int

    def index_logged(self) -> dict[int, NumberedColumn]:
        return {column.number: column for column in self.columns if column.is_logged}


class FormDifference(NamedTuple):
    """How a table has changed; `Alteration` describes the fields.

    `reason`: why the table must be loaded again; "" if it need not.

    `only_adds_or_drops`: columns were added or dropped, and the others have their names and their values.
    """

    dropped: tuple[str, ...]
    renamed: dict[str, str]
    widened: tuple[str, ...]
    added: tuple[str, ...]
    reason: str
    only_adds_or_drops: bool


def holds_values(old: NumberedColumn | LogColumn, new: NumberedColumn | LogColumn) -> bool:
    """Check whether a column has the type of `old`, or one that allows more values and writes them in the same way."""
    if (old.type, old.modifier) == (new.type, new.modifier):
        return True
    if {old.type, new.type} <= {_TEXT, _VARCHAR}:  # a negative modifier means no limit
        return new.modifier < 0 or 0 <= old.modifier <= new.modifier
    if old.type == new.type == _NUMERIC and old.modifier >= 0:
        old_precision, old_scale = divmod(old.modifier - _MODIFIER_OFFSET, 1 << 16)
        precision, scale = divmod(new.modifier - _MODIFIER_OFFSET, 1 << 16)
        return new.modifier < 0 or (scale == old_scale and precision >= old_precision)
    return False


def compare_forms(old: NumberedForm, new: NumberedForm) -> FormDifference:
    """Tell what has become of the columns. Whether the table was rewritten is not part of that."""
    before = old.index_logged()
    after = new.index_logged()
    pairs = [(column, after[number]) for number, column in before.items() if number in after]
    dropped = tuple(column.name for number, column in before.items() if number not in after)
    added = tuple(column.name for number, column in after.items() if number > old.last_number)
    renamed = {then.name: now.name for then, now in pairs if then.name != now.name}
    widened = tuple(now.name for then, now in pairs if (then.type, then.modifier) != (now.type, now.modifier))

    reasons = [f"the type of column {now.name} has changed" for then, now in pairs if not holds_values(then, now)]
    reasons += [
        f"column {column.name} has entered or left the log"
        for column in new.columns
        if column.number <= old.last_number and column.is_logged != (column.number in before)
    ]
    only_adds_or_drops = bool(added or dropped) and not (renamed or reasons)
    reasons += [f"column {name} was dropped and added again" for name in dropped if name in added]
    return FormDifference(dropped, renamed, widened, added, next(iter(reasons), ""), only_adds_or_drops)


def find_present_names(logged: Sequence[LogColumn], base: NumberedForm, present: NumberedForm) -> Sequence[str] | None:
    """Return the present name of each column of the log, or "" if it was dropped. None: that is not certain.

    The log describes the table at some time between the forms `base` and `present`. Its names prove nothing.
    """
    matches = _match_columns(logged, base, present, _may_be)
    return matches.pop() if len(matches) == 1 else None


def lies_between(logged: Sequence[LogColumn], base: NumberedForm, present: NumberedForm) -> bool:
    """Check whether adding and dropping columns can lead from `base` to those of the log, and on to `present`."""
    return bool(_match_columns(logged, base, present, _may_be_unrenamed))


def _match_columns(
    logged: Sequence[LogColumn],
    base: NumberedForm,
    present: NumberedForm,
    may_be: Callable[[LogColumn, NumberedColumn | None, NumberedColumn | None], bool],
) -> set[tuple[str, ...]]:
    """Return ways to give each column of the log its present name: at least two, if there are several."""
    before = base.index_logged()
    after = present.index_logged()
    existing = {column.number for column in present.columns}
    later = range(base.last_number + 1, present.last_number + 1)
    partial: Mapping[int, Sequence[tuple[str, ...]]] = {0: [()]}
    """How many columns of the log the numbers so far stand for -> at most two ways in which they do."""
    complete = set[tuple[str, ...]]()

    # Walk through the numbers that the log may have. Each stands for its next column, or is skipped if it was dropped.
    for number in (*before, *(number for number in later if number in after or number not in existing)):
        if number in later:  # it may not have been added yet
            complete.update(partial.get(len(logged), ()))
        # A column that still exists cannot be skipped.
        following = {} if number in after else {count: list(ways) for count, ways in partial.items()}
        for count, ways in partial.items():
            if count < len(logged) and may_be(logged[count], before.get(number), after.get(number)):
                name = after[number].name if number in after else ""
                longer = [*following.get(count + 1, ()), *((*way, name) for way in ways)]
                following[count + 1] = list(dict.fromkeys(longer))[:2]
        partial = following
    complete.update(partial.get(len(logged), ()))
    return complete


def _may_be_unrenamed(logged: LogColumn, before: NumberedColumn | None, after: NumberedColumn | None) -> bool:
    return logged.name == (after or before or logged).name and _may_be(logged, before, after)


def _may_be(logged: LogColumn, before: NumberedColumn | None, after: NumberedColumn | None) -> bool:
    """Check whether a column of the log can be the one that was `before` and is `after`; None where it is missing.

    A column that is gone may have had any type, but one that has changed its type leads to a load anyway.
    """
    if after is not None:
        return holds_values(logged, after)
    return before is None or logged.type == before.type or {logged.type, before.type} <= {_TEXT, _VARCHAR}

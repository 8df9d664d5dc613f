"""Recognizes the texts that a column of the sink takes without an error, but of which it drops a part.

A comparison reads both sides as the sink's type, so it finds these values equal. Therefore the plan searches all rows
of the source for them, and each comparison searches the rows that it reads.

Another spelling of the same value is no loss: the spaces in JSON, the capitals in a UUID, or "+7" in an integer.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from collect_node._plugin.duplicate_keys import has_duplicate_keys
from collect_node.plugin import Field
from node.commands.migrate.structure.plan import ValueFinding
from plugins.sql.database import Database

_OFFSET = re.compile(r":\d\d(\.\d*)? ?[+-][0:]*[1-9][\d:]*\s*$")


class ValueChange(NamedTuple):
    """One way in which a column changes values. `applies_to` checks a text."""

    finding: ValueFinding
    applies_to: Callable[[str], object]

    def changes(self, value: object) -> bool:
        """Check any value, and the items of an array."""
        if isinstance(value, list):
            return any(map(self.changes, value))
        return isinstance(value, str) and bool(self.applies_to(value))


_DUPLICATE_KEYS = ValueChange(
    ValueFinding(
        "loss",
        "duplicate-keys",
        "a JSON object that repeats a key, of whose values the sink's column keeps only one",
        "correct the rows in the source, or give the sink a column that keeps the text",
    ),
    has_duplicate_keys,
)
_TRAILING_SPACES = ValueChange(
    ValueFinding(
        "loss",
        "trailing-spaces",
        "spaces at the end, which the sink's CHAR column cannot tell from its padding",
        "correct the rows in the source, or make the sink's column a VARCHAR",
    ),
    lambda text: text.endswith(" "),
)
TIME_OFFSET = ValueChange(
    ValueFinding(
        "loss",
        "time-offset",
        "a time with an offset, which a column without a time zone stores in UTC, or in that of --data-timezone",
        "correct the rows in the source, or give the sink's column a time zone",
    ),
    _OFFSET.search,
)


def choose_value_change(source: Database, sink: Database, given: Field, target: Field) -> ValueChange | None:
    """Return what the sink's column `target` may do to the values of the source's column `given`, if anything."""
    # `inferred`: a column of SQLite, which may hold text whatever its declared type is.
    is_text = given.type.kind == "text" or given.inferred
    if sink.writer.is_binary_json(target) and not source.writer.is_binary_json(given):
        is_json = given.type.kind == "json" or _get_declaration(given).startswith("json")
        return _DUPLICATE_KEYS if is_text or is_json else None
    if is_text and target.is_padded and not given.is_padded:
        return _TRAILING_SPACES
    drops_offset = is_text and target.type.kind == "datetime" and given.type.kind != "datetime"
    return TIME_OFFSET if drops_offset else None


def _get_declaration(field: Field) -> str:
    return field.native[1] if field.native else ""

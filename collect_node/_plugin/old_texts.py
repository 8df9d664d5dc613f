"""Converts the errors and warnings that old releases have stored as plain texts, when their form is decoded.

Version 3.0.0 has stored an error without its `Fault`, and version 3.1.0 a warning without its `Notice`. Such texts are
in the ledger, in backups and in the checkpoints of change streams.

The phrases are frozen. Do not update them when a message changes, and add none.
"""

import re
from collections.abc import Iterable

import msgspec

from collect_node._plugin.faults import CHANGES_LOST, FULL_REFRESH, NO_FAULT, OTHER_WRITER, REPLACE_SINK, Fault
from collect_node._plugin.notices import (
    ADDED_COLUMN,
    ARRAY_BOUNDS,
    REWIND,
    ROWS_DIFFER,
    ROWS_NOT_COMPARED,
    ROWS_REPAIRED,
    SCHEMA_CHANGE,
    Notice,
    Notices,
)

_OLD_CAUSES = {
    "it was written by another task with the same name": OTHER_WRITER,
    "it was written by a later version of this task": OTHER_WRITER,
    "changes may be lost": CHANGES_LOST,
}
_OLD_REMEDIES = {
    "--full-refresh": FULL_REFRESH,
    "take it over and replace its records": REPLACE_SINK,
    "accept the gap and delete its older records": REPLACE_SINK,
}
_OLD_ADDED_COLUMN = r"(?:^|: )column (.+?) was added as "
_OLD_CHANGED_TABLE = r"\btable (\S+)"
_OLD_REWIND = r"(?P<summary>the source went back(?: in (?P<table>.*))?: [^;]*; to dismiss [^;]*);"
_OLD_LOST_BOUNDS = "an array that does not start at index 1 lost its bounds"
_OLD_FINDINGS = {
    "rows differ from the source": ROWS_DIFFER,
    "rows were repaired": ROWS_REPAIRED,
    "a comparison is incomplete": ROWS_NOT_COMPARED,
}


def convert_old_error(text: str | None) -> Fault:
    """Return the fault that the text of an error describes."""
    text = text or ""
    side, _, plugin = text.partition(":")[0].partition(" ") if text.startswith(("source ", "sink ")) else ("", "", "")
    cause = next((cause for phrase, cause in _OLD_CAUSES.items() if phrase in text), "")
    remedies = tuple(remedy for phrase, remedy in _OLD_REMEDIES.items() if phrase in text)
    return Fault(side=side, plugin=plugin, cause=cause, remedies=remedies)


def add_old_fault(form: msgspec.Struct, error: str, code: str = "") -> None:
    """Fill in the `fault` of a stored form whose error has only a text. Call it from `__post_init__`."""
    fault = convert_old_error(error)
    if fault != NO_FAULT:
        msgspec.structs.force_setattr(form, "fault", msgspec.structs.replace(fault, code=code))


def convert_old_notices(warnings: Iterable[str], schema_changes: Iterable[str], changed: Iterable[str] = ()) -> Notices:
    """Return the notices of stored `Totals` that have only texts. `changed`: see `Totals.changed`."""
    notices = {text: _convert_old_schema_change(text) for text in schema_changes}
    for text in warnings:
        if rewind := re.match(_OLD_REWIND, text):
            notices[text] = Notice(REWIND, table=rewind["table"] or "", summary=rewind["summary"])
    for text in changed:
        table, _, finding = text.rpartition(": ")
        if finding in _OLD_FINDINGS:
            notices[text] = Notice(_OLD_FINDINGS[finding], table)
        elif finding == _OLD_LOST_BOUNDS:
            table, _, column = table.rpartition(".")
            notices[text] = Notice(ARRAY_BOUNDS, table, column)
    return notices


def _convert_old_schema_change(text: str) -> Notice:
    changed_table = re.search(_OLD_CHANGED_TABLE, text)
    table = changed_table[1] if changed_table else ""
    if added := re.search(_OLD_ADDED_COLUMN, text):
        return Notice(ADDED_COLUMN, table, added[1])
    return Notice(SCHEMA_CHANGE, table)

"""The parts of a warning or a schema change that programs act on. They travel beside its text, which is for people.

Reports, the ledger and the API have lists of texts. Beside them, the field `notices` maps a text to its `Notice`. A
text on which no decision depends has no entry.

Our own code reports no plain text. It declares the effect with `as_note`, with `as_warning`, or with the `attach` of a
doubt or a gap from `outcomes`.
"""

from collections.abc import Callable, Container
from typing import Literal

import msgspec

from collect_node._plugin.faults import MAX_NAME_LENGTH, REMEDY_SEPARATOR
from collect_node._plugin.remedies import Remedy, RemedyPart, format_remedy

MAX_GAPS = 20
"""The most gaps that a report keeps beyond those among its warnings."""

ADDED_COLUMN = "added-column"
WIDENED_COLUMN = "widened-column"
SCHEMA_CHANGE = "schema-change"
"""Any other change to the tables of a sink."""
REWIND = "rewind"
"""The highest cursor value of the source is below the cursor of the task."""
ROWS_DIFFER = "rows-differ"
ROWS_REPAIRED = "rows-repaired"
ROWS_NOT_COMPARED = "rows-not-compared"
"""These three are the findings of a comparison."""
ENCODING_GUESS = "encoding-guess"
"""A source has guessed the encoding of a text. The summary names the server and the guess."""
ARRAY_BOUNDS = "array-bounds"
LOST_BOUNDS = "an array that does not start at index 1 lost its bounds"
"""The kind of notice, and the reason for `PluginContext.count_changed_values` that gives it."""


class Notice(msgspec.Struct, frozen=True, omit_defaults=True):
    """A warning or a schema change as a value. It has names and fixed words, but no value of a record.

    - `kind`: a short, stable word, such as "added-column" or "rewind".
    - `table`, `column`: the table and the column that it concerns, if any.
    - `summary`: the part of the text that a site may pass on to the main mesh.
    - `remedy`: the action that the text offers, such as "reload", if a site passes that on too. It may be unknown.
    - `effect`: what it means for the rows. With a "note" or a "warning" they are right. A "doubt" stops the run, and a
      "gap" makes it partial.
    """

    kind: str
    table: str = ""
    column: str = ""
    summary: str = ""
    remedy: str = ""
    effect: Literal["note", "warning", "doubt", "gap"] = "warning"

    def mask(self, hide: Callable[[str], str]) -> "Notice":
        """Apply to the names what the text gets. Even the name of a table may equal a secret."""
        table, column, summary = (hide(text)[:MAX_NAME_LENGTH] for text in (self.table, self.column, self.summary))
        return msgspec.structs.replace(self, table=table, column=column, summary=summary)

    def attach(self, problem: str, remedy: Remedy = "") -> "NoticeText":
        """Return the text of a problem and its remedy with this notice, for `PluginContext.report`."""
        labelled = NoticeText(f"{problem}{REMEDY_SEPARATOR}{format_remedy(remedy)}" if remedy else problem)
        labelled.notice = self
        labelled.problem = problem
        labelled.remedy = remedy if isinstance(remedy, tuple) else tuple(filter(None, [remedy]))
        return labelled


class NoticeText(str):  # noqa: SLOT000 -- a subclass of str cannot have slots with names
    """A text that carries its `Notice`. It is a `str`, because the callbacks of a plugin take texts."""

    notice: Notice
    problem: str
    remedy: tuple[RemedyPart, ...]

    def add_prefix(self, prefix: str) -> "NoticeText":
        """Return the same notice with a text in front, such as the name of its file and a colon."""
        return self.notice.attach(prefix + self.problem, self.remedy)


PLAIN_WARNING = Notice("warning")
"""The notice of a warning on which no program acts. Reports leave it out."""
_PLAIN_NOTE = Notice("note", effect="note")


def as_note(text: str) -> NoticeText:
    """Declare that the rows are right, and that the user need not act."""
    return _PLAIN_NOTE.attach(text)


def as_warning(text: str) -> NoticeText:
    """Declare that the rows are right, but that the user should act."""
    return PLAIN_WARNING.attach(text)


Notices = dict[str, Notice]
"""The notice of each text that has one."""


def merge_notices(first: Notices | None, second: Notices | None, *kept: Container[str]) -> Notices | None:
    """Join the notices of two reports. `kept`: the texts that the joined report has. None if neither has texts.

    A gap stays even if other warnings have crowded out its text, because it decides how the run ends.
    """
    if first is None and second is None:
        return None
    joined = (first or {}) | (second or {})
    gaps = list_gaps(joined)[:MAX_GAPS]
    return {text: notice for text, notice in joined.items() if text in gaps or any(text in texts for texts in kept)}


def list_gaps(notices: Notices | None) -> list[str]:
    """List the texts of the notices that make their run partial."""
    return [text for text, notice in (notices or {}).items() if notice.effect == "gap"]


def read_schema_change(text: str) -> Notice:
    """Return the notice of a schema change that a plugin reports."""
    return text.notice if isinstance(text, NoticeText) else Notice(SCHEMA_CHANGE)

"""The parts of a warning or a schema change that programs act on. They travel beside its text, which is for people.

Reports, the ledger and the API have lists of texts. Beside them, the field `notices` maps a text to its `Notice`. A
text on which no decision depends has no entry.
"""

from collections.abc import Callable, Container

import msgspec

from collect_node._plugin.faults import MAX_NAME_LENGTH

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
OVERLAPPING_PAGES = "overlapping-pages"
"""The targets of a list are pages of an API, and each also reads the later ones."""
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
    """

    kind: str
    table: str = ""
    column: str = ""
    summary: str = ""
    remedy: str = ""

    def mask(self, hide: Callable[[str], str]) -> "Notice":
        """Apply to the names what the text gets. Even the name of a table may equal a secret."""
        table, column, summary = (hide(text)[:MAX_NAME_LENGTH] for text in (self.table, self.column, self.summary))
        return Notice(self.kind, table, column, summary, self.remedy)

    def attach(self, text: str) -> "NoticeText":
        """Return the text with this notice, for `PluginContext.warn` or `InternalContext.report_schema_change`."""
        labelled = NoticeText(text)
        labelled.notice = self
        return labelled


class NoticeText(str):  # noqa: SLOT000 -- a subclass of str cannot have slots with names
    """A text that carries its `Notice`. It is a `str`, because the callbacks of a plugin take texts."""

    notice: Notice


Notices = dict[str, Notice]
"""The notice of each text that has one."""


def merge_notices(first: Notices | None, second: Notices | None, *kept: Container[str]) -> Notices | None:
    """Join the notices of two reports. `kept`: the texts that the joined report has. None if neither has texts."""
    if first is None and second is None:
        return None
    joined = (first or {}) | (second or {})
    return {text: notice for text, notice in joined.items() if any(text in texts for texts in kept)}


def read_schema_change(text: str) -> Notice:
    """Return the notice of a schema change that a plugin reports."""
    return text.notice if isinstance(text, NoticeText) else Notice(SCHEMA_CHANGE)

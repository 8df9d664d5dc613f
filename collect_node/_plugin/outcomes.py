"""Decides what a notice does to its run, and lists all doubts and gaps. A run that succeeds is right.

    note      The rows are right. It is shown with the run, and never as a warning.
    warning   The rows are right, but the user should act.
    doubt     There is evidence that rows are missing or repeated, and nothing is lost yet. The table fails.
    gap       Rows are gone for good, and stopping would lose more. The run is published, and ends as "partial".

A doubt is raised where it is reported. So report it before the step that it questions: a source before it yields the
batch, and a sink before it swaps or deletes. No checkpoint then lies behind the evidence, and a node that takes the
shard over, or a retry, meets that evidence again. Nothing has to be remembered.

A doubt needs evidence. Something that merely could happen is a note, or nothing. Otherwise users dismiss everything.

The `kind` of a doubt or a gap is its name in `expect.dismiss`. Task files have it, so it must never change. Its
`summary` is shown by the main mesh if the full text has to stay at a site. `docs/tasks/doubts.md` explains each one.
"""

from collections.abc import Callable, Sequence

import msgspec

from collect_node._plugin.errors import Permanent
from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import Notice, NoticeText
from collect_node._plugin.remedies import RemedyPart, SetOption

DOUBT = "doubt"
GAP = "gap"
"""The error codes of a run that a doubt has stopped, and of one that has a gap."""
MAX_EVIDENCE_LENGTH = 400
"""The characters of a problem that are kept. An error is cut off at 1,000, and its remedies come last."""

DISMISSIBLE: dict[str, Notice] = {}
"""All doubts and gaps, by name."""


def _define_doubt(name: str, summary: str) -> Notice:
    return DISMISSIBLE.setdefault(name, Notice(name, summary=summary, effect="doubt"))


def _define_gap(name: str, summary: str) -> Notice:
    return DISMISSIBLE.setdefault(name, Notice(name, summary=summary, effect="gap"))


# APIs
MISSING_PAGES = _define_doubt("missing-pages", "the pages of an API have ended, although it says that it has more rows")
INCOMPLETE_ANSWER = _define_doubt("incomplete-answer", "an API says that its answer lacks rows")
NESTED_PAGES = _define_doubt("nested-pages", "a list within the answer of an API has further pages")
SHIFTED_PAGES = _define_doubt("shifted-pages", "rows have moved between the pages of an API while they were read")
SHIFTED_PERIOD = _define_doubt("shifted-period", "an API seems to understand a period in another time zone")
FUTURE_CURSOR = _define_doubt("future-cursor", "a cursor in the future would hide the rows up to that time")
NEW_PARENT = _define_doubt("new-parent", "the older rows of a new parent in an API cannot be requested")
ERROR_PAGE = _define_doubt("error-page", "a response with status 200 has no rows, and looks like an error")
STRAY_ROW = _define_doubt(
    "stray-row", "the only row of a run looks like an error message, and not like the stored rows"
)

# Web sites
CRAWL_LIMIT = _define_doubt("crawl-limit", "a crawl has stopped at a limit that the task does not state")
INCOMPLETE_PAGE = _define_doubt("incomplete-page", "the crawl could not load the data of a page")
ERROR_DOWNLOAD = _define_doubt("error-download", "a web page was received in place of a file")
UNMATCHED_SELECTOR = _define_doubt("unmatched-selector", "a selector finds nothing in any page")
REPEATED_ITEMS = _define_doubt("repeated-items", "the last crawl is no longer known, so its items would be added again")

# Files
REPEATED_FILE = _define_doubt("repeated-file", "a file has rows that the task has already appended")
EMPTY_FILE = _define_doubt("empty-file", "one of several files is empty, but had rows in the earlier result")
PARTIAL_FILE = _define_doubt("partial-file", "a file is incomplete, or its copied part has changed")
UNCLEAR_LAYOUT = _define_doubt("unclear-layout", "the table in a file seems to begin or to end in another row")
MISREAD_NUMBERS = _define_doubt("misread-numbers", "separators of thousands may be read as decimal points")
UNCOMPUTED_FORMULAS = _define_doubt("uncomputed-formulas", "a workbook has formulas without a stored result")
NEWER_METADATA = _define_doubt("newer-metadata", "an Iceberg table has a newer version than its hint file names")

# Tables
LOST_VALUES = _define_doubt("lost-values", "the values of a column that you have added to the copy would be lost")
FOREIGN_ROWS = _define_doubt("foreign-rows", "rows that others have added to the copy would be deleted")
KEY_COLLISION = _define_doubt("key-collision", "two different rows get the same key, so one would overwrite the other")
EDITED_ROW = _define_doubt("edited-row", "the copy has no key, so an edited row would be stored again")
LOST_DEFINITIONS = _define_doubt("lost-definitions", "the grants or the triggers of a table would be lost")
BYPASSED_VIEWS = _define_doubt("bypassed-views", "the materialized views of a table would not get its new rows")
LOST_DIGITS = _define_doubt("lost-digits", "times have more digits than can be copied")
REPEATED_RUN = _define_doubt("repeated-run", "the rows of an interrupted run are stored again")
RESTORED_SOURCE = _define_doubt("restored-source", "the source seems to be restored; save what only the copy has")

LOST_MESSAGES = _define_gap("lost-messages", "the source has deleted messages before they were read")
LOST_ROWS = _define_gap("lost-rows", "the copy has lost rows that earlier runs have written")
INCOMPLETE_FOLDER = _define_gap("incomplete-folder", "the source is a folder that an incomplete run has written")
UNREADABLE_TABLES = _define_gap("unreadable-tables", "tables that the user of the source may not read were left out")
UNAPPLIED_DELETES = _define_gap("unapplied-deletes", "rows that were deleted in the source stay in the copy")
STALE_ROWS = _define_gap("stale-rows", "after a full refresh, the copy keeps rows that the source may no longer have")
BOUNDARY_ROWS = _define_gap("boundary-rows", "too many rows have the highest cursor value to tell new ones from them")
RETURNED_ROWS = _define_gap("returned-rows", "rows that on_delete has removed are back in the source, but not copied")
CHANGED_BY_TRIGGER = _define_gap("changed-by-trigger", "a trigger has changed the rows of the copy")
UNCHECKED_DOWNLOAD = _define_gap("unchecked-download", "a stored file may be out of date, because its download failed")
UNFILLED_COLUMNS = _define_gap("unfilled-columns", "new columns are NULL in earlier rows, until a reload")
UNCOMMITTED_CHANGES = _define_gap("uncommitted-changes", "the last changes of a run are not in its table yet")


class Doubt(Permanent):
    """Stops a table because of a notice with the effect "doubt". `Fault.notice` has its name."""

    code = DOUBT


class NoticeRules(msgspec.Struct, frozen=True):
    """Applies the effect of each notice of one task. `dismissed` is its `expect.dismiss`."""

    dismissed: Sequence[str] = ()

    def accepts(self, notice: Notice) -> bool:
        """Check whether the user has dismissed this doubt or gap."""
        return notice.kind in self.dismissed

    def suggest_dismissal(self, name: str) -> SetOption:
        """Return the setting that dismisses a notice, and keeps those that the task has dismissed before."""
        return SetOption("expect.dismiss", [*self.dismissed, name] if self.dismissed else name)

    def apply_effect(self, text: NoticeText, *, warn: Callable[[str], None], note: Callable[[str], None]) -> None:
        """Pass a notice on as a warning or a note. A gap is a warning here; the steward ends its run as "partial".

        Raises:
            Doubt: If it is a doubt that the user has not dismissed.

        """
        notice = text.notice
        if notice.effect == "note":
            note(text)
        elif notice.effect == "warning":
            warn(text)
        elif self.accepts(notice):
            note(f"dismissed as {notice.kind}: {text.problem}")
        elif notice.effect == "gap":
            warn(notice.attach(_shorten_problem(text.problem), self._list_remedies(text)))
        else:
            fault = Fault(notice=notice.kind, table=notice.table, column=notice.column)
            problem = f"{_shorten_problem(text.problem)}, so the earlier result stays"
            raise Doubt(problem, remedy=self._list_remedies(text), fault=fault)

    def _list_remedies(self, text: NoticeText) -> tuple[RemedyPart, ...]:
        dismissal = self.suggest_dismissal(text.notice.kind)
        acceptance = "accept this gap, " if text.notice.effect == "gap" else "accept this, "
        return (*text.remedy, f". To {acceptance}", dismissal) if text.remedy else (f"to {acceptance}", dismissal)


def _shorten_problem(problem: str) -> str:
    return problem if len(problem) <= MAX_EVIDENCE_LENGTH else f"{problem[: MAX_EVIDENCE_LENGTH - 1]}…"

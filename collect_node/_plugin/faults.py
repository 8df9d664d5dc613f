"""The parts of an error that programs act on. They travel beside its text, which is only for people."""

import re
from collections.abc import Callable, Iterable

import msgspec

MAX_NAME_LENGTH = 300
"""Characters of a name that are kept, because every replica stores it."""

REMEDY_SEPARATOR = "; "
"""Stands between the problem and the remedy in every message. Programs may rely on this mark, but on no word."""

FULL_REFRESH = "full-refresh"
REPLACE_SINK = "replace-sink"
"""The remedy of accepting a sink at the price of its records."""

CHANGES_LOST = "changes may be lost"
NO_PRIMARY_KEY = "has no primary key"
OTHER_WRITER = "the sink has rows that this task does not know"
TABLE_STOPPED = "the table is no longer followed"
WAITING = "another program is in the way"
MAY_BE_TEMPORARY = "another reading may end the doubt"
ROWS_PASSED_ON = "the sink has passed the rows on, and would get them again"
UNLISTED_FILE = "is in the folder and not in the manifest"
_COMPARED_CAUSES = (CHANGES_LOST, OTHER_WRITER, TABLE_STOPPED, WAITING, MAY_BE_TEMPORARY, ROWS_PASSED_ON)
"""Programs compare these fixed phrases, so they are never masked."""

BELOW_CURSOR = "not above the cursor"
OUTSIDE_RANGE = "outside of the range"
UNFINISHED_LINE = "the last line has no end yet; the next run reads it"
CHANGED_LATER = "dated after the start of the run, so a later run collects it"
"""These four are the values of `Dropped.reason` for a record that belongs to another run."""


class Fault(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error as a value. It has names and fixed words, but no value of a record and no credential.

    - `code`: a short, stable word for the kind of error.
    - `side`, `plugin`: "source" or "sink", and its plugin, if the error arose there.
    - `table`: the table of the source that it concerns.
    - `column`: a column that the task names, but that does not exist.
    - `cause`: a fixed phrase that says more than the code, such as "changes may be lost".
    - `notice`: for the codes "doubt" and "gap", the name that `expect.dismiss` takes to accept it.
    - `remedies`: the actions that the text offers, such as "full-refresh", "accept-new" or "accept-sink".
    - `remedy_length`: how many characters at the end of the text are the remedy; 0 if it was not given separately.
    - `host`: the name of the node on which it arose. The mesh sets it, not the plugin.
    - `may_be_local`: whether the cause may lie with that host, so that another one could succeed. Examples are a
      connection that cannot be made, an address that the server does not admit, and a missing library.
    """

    code: str = ""
    side: str = ""
    plugin: str = ""
    table: str = ""
    column: str = ""
    cause: str = ""
    remedies: tuple[str, ...] = ()
    remedy_length: int = 0
    host: str = ""
    may_be_local: bool = False
    notice: str = ""

    def mask(self, hide: Callable[[str], str]) -> "Fault":
        """Apply to the texts of a plugin what its message gets. Even the name of a table may equal a secret."""
        table, column, cause = (hide(text)[:MAX_NAME_LENGTH] for text in (self.table, self.column, self.cause))
        if self.cause in _COMPARED_CAUSES:
            cause = self.cause
        return msgspec.structs.replace(self, table=table, column=column, cause=cause)


NO_FAULT = Fault()
LOCAL_FAULT = Fault(may_be_local=True)
"""For an error that another host may not have, if its code does not say so; see `local_faults`."""


def split_remedy(text: str, fault: Fault | None) -> tuple[str, str]:
    """Return the problem and the remedy of an error."""
    if fault and fault.remedy_length:
        problem, remedy = text[: -fault.remedy_length], text[-fault.remedy_length :]
        if problem.endswith((REMEDY_SEPARATOR, ". ")):
            return problem[:-2], remedy

    # The error was raised in one piece, or its text was cut or extended since.
    problem, _, remedy = text.partition(REMEDY_SEPARATOR)
    return problem, remedy


def name_host(text: str, fault: Fault | None) -> str:
    """Return an error as a mesh shows it to people: "on h2: no connection". Unchanged if its host is unknown."""
    return name_hosts(text, [fault.host] if fault else [])


def name_hosts(text: str, hosts: Iterable[str]) -> str:
    """Put the hosts in front of their error, where they stay if a long text is cut off."""
    names = sorted(set(hosts) - {""})
    return f"on {', '.join(names)}: {text}" if names else text


_FAILED_REQUEST = re.compile(
    r"(?P<request>(?:\bon [^:;]+: )?\bsource [\w-]+: [A-Z]+ \S+(?: \([^()]*\))?): (?P<reason>[^;]+)"
)


def put_reason_first(error: str) -> str:
    """Move the request of an error behind its reason, as in "404 Not Found (...)". A URL alone can fill a line."""
    return _FAILED_REQUEST.sub(r"\g<reason> (\g<request>)", error)

"""Lists the cases that are refused at submit, and those whose table may stop. Any other refusal or stop is a fault."""

import re
from collections.abc import Callable
from typing import NamedTuple

from tests.combinations.cases import Case


class Refusal(NamedTuple):
    """`message`: a pattern for the error."""

    reason: str
    applies: Callable[[Case], bool]
    message: str


class Stop(NamedTuple):
    """`event`: after which it may happen. `message`: a pattern for the error."""

    reason: str
    event: str
    applies: Callable[[Case], bool]
    message: str

    def is_reached(self, case: Case) -> bool:
        """Check whether the history of the case gets as far as this stop."""
        if self.event == "load":
            return self.applies(case) and not find_refusal(case)
        return self.applies(case) and self.event in case.events and not ends_early(case)


REFUSALS = (
    Refusal(
        "on_delete needs a key, unless a log names the deleted rows",
        lambda case: case.on_delete in ("delete", "soft_delete") and not (case.has_key or case.follows_log),
        "on_delete",
    ),
    Refusal(
        "the sink cannot mark deleted rows",
        lambda case: (
            case.sink in ("clickhouse", "sqlalchemy")
            and (case.on_delete == "soft_delete" or (case.on_delete == "keep" and case.follows_log))
        ),
        "on_delete",
    ),
)
STOPS = (
    Stop(
        "a mirror through SQLAlchemy needs a key",
        "load",
        lambda case: case.sink == "sqlalchemy" and case.follows_log and not case.has_key,
        "has no primary key",
    ),
    Stop(
        "an upsert into ClickHouse needs a view of its own",
        "load",
        lambda case: case.sink == "clickhouse" and case.table == "user-table" and (case.has_key or case.follows_log),
        "choose another table",
    ),
    Stop(
        "each site needs a partition of its own",
        "load",
        lambda case: (
            case.sink in ("clickhouse", "delta", "iceberg") and (case.table, case.route) == ("user-table", "site")
        ),
        "choose (another|a new) table",
    ),
    Stop(
        "a transform names the column",
        "rename_column",
        lambda case: case.transform in ("mask", "keep"),
        "email",
    ),
    Stop(
        "the task names the table",
        "rename_table",
        lambda case: case.scope == "one-table" or case.has_endpoints,
        "items",
    ),
    Stop(
        "an empty file or answer does not replace rows",
        "truncate",
        lambda case: case.kind in ("file", "api") and case.deleted_rows != "keep",
        "earlier result stays",
    ),
)


def find_refusal(case: Case) -> Refusal | None:
    return next((refusal for refusal in REFUSALS if refusal.applies(case)), None)


def is_allowed_stop(case: Case, event: str, error: str) -> bool:
    return any(stop.event == event and stop.applies(case) and re.search(stop.message, error) for stop in STOPS)


def has_neighbor(case: Case) -> bool:
    """Check whether a table of the case may stop, and another table of its change stream must then go on.

    The buffer of a site may hold rows that a mirror with deleted rows needs. Its delivery waits for the user instead.
    """
    waits = case.route == "site" and case.deleted_rows != "delete"
    return case.follows_log and case.scope != "one-table" and not waits and any(stop.is_reached(case) for stop in STOPS)


def ends_early(case: Case) -> bool:
    """Check whether the case is refused, or may stop in its first run."""
    return find_refusal(case) is not None or any(stop.event == "load" and stop.applies(case) for stop in STOPS)

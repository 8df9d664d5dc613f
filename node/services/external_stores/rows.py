"""A task as the rows of a mirror, and which of them a store lacks."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from collect_node.schema.tasks import TERMINAL, Run
from node.core.task_view import TaskReader

TASKS = "collect_tasks"
RUNS = "collect_runs"
LETTERS = "collect_dead_letters"
_COMMON_COLUMNS = {"id": "name", "task": "name", "version": "integer", "tenant": "name"}
COLUMNS = {
    TASKS: {
        **_COMMON_COLUMNS,
        **dict.fromkeys(("name", "region", "mode", "source", "state"), "name"),
        **dict.fromkeys(("reason", "schedule"), "text"),
        **dict.fromkeys(("priority", "revision"), "integer"),
        **dict.fromkeys(("created_at", "updated_at"), "timestamp"),
        "batch": "name",
        "label": "text",
    },
    RUNS: {
        **_COMMON_COLUMNS,
        **dict.fromkeys(("run", "state"), "name"),
        **dict.fromkeys(("scheduled_at", "started_at", "finished_at"), "timestamp"),
        **{f"records_{what}": "integer" for what in ("read", "written", "skipped", "dead", "dropped")},
        "bytes": "integer",
        "error": "text",
    },
    LETTERS: {
        **_COMMON_COLUMNS,
        **dict.fromkeys(("run", "shard", "stream", "step", "code", "reason"), "text"),
        "attempts": "integer",
        "at": "timestamp",
    },
}
"""Table -> column -> its kind, as in `plugins.sql.database.Database.types`."""
COMPARED_COLUMNS = {
    TASKS: ("state", "revision", "batch", "label"),
    RUNS: ("state", "records_read", "records_written", "records_dead", "bytes"),
    LETTERS: ("attempts",),
}
ACTIVE_STATES = frozenset({"pending", "scheduled", "running"})
"""These states follow each other without a fact in the ledger, so a comparison treats them as equal."""
AHEAD = "has a version that this mesh has not reached"
MAX_LISTED_ITEMS = 5000
"""Maximum shards or errors in one document. MongoDB allows 16 MB."""

Values = Mapping[str, Any]


class MirrorRow(NamedTuple):
    """One row that a mirror should have.

    `values`: by column. `details`: builds a document's extra fields on demand; most rows are only compared.
    """

    table: str
    values: Values
    details: Callable[[], Values]


class MirrorStore(Protocol):
    """A connection to a mirror. All methods raise CollectError."""

    tables: Sequence[str]

    async def open(self) -> None:
        """Connect, and create the tables and columns that are missing."""

    async def read(self, table: str, tasks: Sequence[str], columns: Sequence[str]) -> Sequence[Values]:
        """Read these columns of all rows of the tasks."""

    async def write(self, table: str, rows: Sequence[MirrorRow]) -> None:
        """Add or replace rows. A stored row with a higher version stays."""

    async def delete(self, table: str, ids: Sequence[str]) -> None: ...

    async def close(self) -> None: ...


def build_rows(reader: TaskReader, version: int, tables: Sequence[str]) -> Iterator[MirrorRow]:
    task = reader.describe_task()

    def build_row(table: str, shape: object, details: Callable[[], Values], **own: Any) -> MirrorRow:
        own |= {"task": task.id, "version": version, "tenant": task.tenant}
        values = {name: own[name] if name in own else getattr(shape, name) for name in COLUMNS[table]}
        return MirrorRow(table, values, details)

    yield build_row(
        TASKS,
        task,
        lambda: {"spec": task.spec, "errors": reader.list_errors()[:MAX_LISTED_ITEMS]},
        state="deleted" if reader.desired.deleted else task.state,
        source=task.spec.get("source", {}).get("plugin"),
        schedule=task.spec.get("schedule"),
        label=task.label or None,
    )
    for run in reader.list_runs():
        counts = {f"records_{what}": getattr(run.records, what) for what in ("read", "written", "skipped", "dead")}
        counts["records_dropped"] = sum(run.records.dropped.values())
        details = partial(_build_run_details, reader, run)
        yield build_row(RUNS, run, details, id=f"{task.id}/{run.id}", run=run.id, **counts)
    if LETTERS in tables:
        for letter in reader.list_dead_letters():
            details = partial(dict, position=letter.position, record=letter.record)
            yield build_row(LETTERS, letter, details, id=f"{task.id}/{letter.run}/{letter.id}")


def _build_run_details(reader: TaskReader, run: Run) -> Values:
    return {"shards": reader.list_shards(run.id, slice(MAX_LISTED_ITEMS)), "dropped": run.records.dropped}


def may_row_change(row: MirrorRow) -> bool:
    """Check whether columns that are not compared may have changed."""
    return row.table == TASKS or (row.table == RUNS and row.values["state"] not in TERMINAL)


def describe_row_difference(row: MirrorRow, stored_row: Values | None) -> str:
    """Say how the stored row differs, as the end of a sentence. Returns "" if it does not."""
    if stored_row is None:
        return "is missing"
    if (stored_row["version"] or 0) > row.values["version"]:
        return AHEAD
    compared: Sequence[str] = COMPARED_COLUMNS[row.table]
    if row.values.get("state") in ACTIVE_STATES and stored_row["state"] in ACTIVE_STATES:
        compared = [name for name in compared if name != "state"] if row.table == TASKS else ()
    unequal = (name for name in compared if stored_row[name] != row.values[name])
    return "; ".join(f"has {name} {stored_row[name]}, not {row.values[name]}" for name in unequal)

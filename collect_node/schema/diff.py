"""The comparison of a task's source with its sinks, as the API returns it."""

from collections.abc import Collection
from typing import Any, Literal

import msgspec

from collect_node.schema.losses import Loss

DiffState = Literal["running", "equal", "repaired", "different", "incomplete"]


class RowDifference(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One row that is not the same in the source and in the sink.

    Attributes:
        kind: `"missing"` from the sink, `"extra"` in the sink, `"changed"`, or `"duplicate"` if the sink has its key
            twice.
        key: The values of its key, by the sink's names for the columns. In a table without a key, it is the whole row.
        columns: The names of the columns that differ, if the row has changed.
        repaired: Whether the row was repaired.

    """

    kind: str
    key: dict[str, Any]
    columns: list[str] = []
    repaired: bool = False


class StreamDiff(msgspec.Struct, kw_only=True):
    """The comparison of one table, collection or file with one sink.

    Attributes:
        name: The name of the table. It is empty if the task has only one.
        sink: The index of the sink in the task, counted from 0.
        site: For a task with `sites`, the name of the one that was compared.
        state: The outcome for this table, with the same values as in `DiffResult`.
        rows: The number of rows that were read from the source, after the transforms.
        sink_rows: The number of rows that were read from the sink.
        missing: The number of rows that the sink lacks.
        extra: The number of rows that the sink should not have.
        changed: The number of rows whose values differ.
        repaired: The number of differing rows that were then repaired.
        columns: For each column, the number of changed rows in which it differs.
        newer: The number of rows beyond the cursor, which the next run will collect.
        kept: The number of rows that only the sink has, if the task never deletes rows.
        unsettled: The number of rows that kept changing in both the source and the sink. Their other columns are equal.
        rejected: The number of rows that cannot be read or transformed, so that a run turns them into dead letters.
        differences: The rows that differ, up to a limit.
        truncated: Whether more rows differ than `differences` lists.
        notes: Remarks about how the table was compared.
        error: Why the table, or a part of it, was not compared.
        superseded: The number of earlier versions of rows, if the task appends.
        examples: A few of the rows that are counted in `kept` and `unsettled`.
        losses: What a repair would destroy. If there are any, the table is repaired only with a confirmation.
        repair_obstacle: Why the rows that differ cannot be repaired, and what to do instead. It is empty if they can.

    """

    name: str = ""
    sink: int = 0
    site: str = ""
    state: DiffState = "running"
    rows: int = 0
    sink_rows: int = 0
    missing: int = 0
    extra: int = 0
    changed: int = 0
    repaired: int = 0
    columns: dict[str, int] = {}
    newer: int = 0
    kept: int = 0
    unsettled: int = 0
    rejected: int = 0
    differences: list[RowDifference] = []
    truncated: bool = False
    notes: list[str] = []
    error: str | None = None
    superseded: int = 0
    examples: list[RowDifference] = []
    losses: list[Loss] = []
    repair_obstacle: str = ""

    @property
    def remaining(self) -> int:
        """The number of rows that still differ."""
        return self.missing + self.extra + self.changed + self.rejected - self.repaired


class DiffResult(msgspec.Struct, kw_only=True):
    """The comparison of a task's source with its sinks.

    Attributes:
        task: The id of the task.
        name: The name of the task, if it has one.
        run: The id of the comparison.
        companion: The id of the hidden task that runs the comparison, and has its shards and its log.
        state: `"running"` until it ends. Then it is `"different"` if any row still differs, or else `"incomplete"` if
            something was not compared, or else `"repaired"` or `"equal"`.
        quick: Whether values are compared only where the numbers of rows differ, or where they differed before.
        repair: Whether the rows that differ are rewritten.
        scheduled: Whether the task's `[diff]` schedule has started it.
        started_at: When it started.
        finished_at: When it ended.
        progress: The share that is done, from 0 to 1.
        rows: The number of rows that were read from the source so far.
        streams: The outcome for each table and sink.
        error: Why the comparison has failed, or what it is waiting for.
        target: For a task with `[targets]`, the id of the only one that was compared.

    """

    task: str
    name: str | None = None
    run: str = ""
    companion: str = ""
    state: DiffState = "running"
    quick: bool = False
    repair: bool = False
    scheduled: bool = False
    started_at: str | None = None
    finished_at: str | None = None
    progress: float | None = None
    rows: int = 0
    streams: list[StreamDiff] = []
    error: str | None = None
    target: str | None = None

    def list_losses(self, streams: Collection[str] | None = None) -> list[Loss]:
        """List what a repair of the remaining differences would destroy.

        Args:
            streams: The names of the tables to consider. By default all are.

        Returns:
            The losses of the tables in which rows still differ.

        """
        selected = (stream for stream in self.streams if streams is None or stream.name in streams)
        return [loss for stream in selected if stream.remaining for loss in stream.losses]


def describe_stream_diff(stream: StreamDiff) -> str:
    """Summarise the outcome in one line, such as "2 missing, 3 changed (email)"."""
    columns = sorted(stream.columns, key=lambda name: -stream.columns[name])
    more = ", …" if len(columns) > 5 else ""
    named = f" ({', '.join(columns[:5])}{more})" if columns else ""
    found = {
        "missing": stream.missing,
        "extra": stream.extra,
        f"changed{named}": stream.changed,
        "rejected": stream.rejected,
        "repaired": stream.repaired,
    }
    explained = {
        "newer than the last run": stream.newer,
        "kept only in the sink": stream.kept,
        "superseded": stream.superseded,
        "still changing": stream.unsettled,
    }

    first, second = (", ".join(f"{n:,} {word}" for word, n in part.items() if n) for part in (found, explained))
    first = first or (stream.state if stream.state in ("equal", "running") else "")
    return "; ".join(filter(None, (first, second, stream.error and f"not compared: {stream.error}")))

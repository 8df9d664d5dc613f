"""The comparison of a task's source with its sinks, as the API returns it."""

from collections.abc import Collection
from typing import Any, Literal

import msgspec

from collect_node.schema.losses import Loss

DiffState = Literal["running", "equal", "repaired", "different", "incomplete"]


class RowDifference(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One row that is not the same in source and sink.

    - `kind`: "missing" from the sink, "extra" in the sink, "changed", or "duplicate" if the sink has its key twice.
    - `key`: its key, as the sink names it. For a table without a key, the whole row.
    - `columns`: those that differ, if it has changed.
    """

    kind: str
    key: dict[str, Any]
    columns: list[str] = []
    repaired: bool = False


class StreamDiff(msgspec.Struct, kw_only=True):
    """The comparison of one table, collection or file with one sink. `name` is "" if the task has a single table.

    - `sink`: the index of the sink in the task. `site`: for a task with `sites`, the one that was compared.
    - `rows`, `sink_rows`: how many were read from the source, after the transforms, and from the sink.
    - `missing`, `extra`, `changed`: the rows that differ. `repaired` of them were then repaired.
    - `columns`: for each column, the number of changed rows in which it differs.
    - `newer`: rows that the next run will collect, because they are beyond the cursor.
    - `kept`: rows that only the sink has, if the task never deletes. `superseded`: earlier versions, if it appends.
    - `unsettled`: rows that kept changing in both the source and the sink. Their other columns are equal.
    - `examples`: a few rows of the kinds "kept" and "unsettled".
    - `rejected`: rows that cannot be read or transformed, so that a run makes them dead letters.
    - `differences`: the rows that differ, up to a limit. `truncated` says that there are more.
    - `error`: why the table, or a part of it, was not compared.
    - `losses`: what a repair would destroy. The table is then repaired only with a confirmation.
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

    @property
    def remaining(self) -> int:
        """The number of rows that still differ."""
        return self.missing + self.extra + self.changed + self.rejected - self.repaired


class DiffResult(msgspec.Struct, kw_only=True):
    """One comparison of a task.

    - `state`: "different" if any row still differs; otherwise "incomplete" if something was not compared.
    - `run`: the id of the comparison. `companion`: the id of the hidden task that runs it, for its shards and its log.
    - `progress`, `rows`: the share that is done (0 to 1), and the rows that were read from the source so far.
    - `error`: why the comparison has failed, or what it is waiting for.
    - `target`: for a task with `[targets]`, the only one that was compared.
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
        """List what a repair of the remaining differences would destroy. `streams`: their names; by default all."""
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

"""The result of a run, as `Client.run` and `Client.wait` return it, and the report about it."""

import msgspec

from collect_node.schema.tasks import Run, Task


class StreamResult(msgspec.Struct, kw_only=True):
    """What a run has done with one table or collection.

    Attributes:
        name: The name of the table.
        task: The name of its task.
        state: The state of the table, as in `StreamStatus`.
        records: The number of rows that were written.
        dead_letters: The number of rows that were rejected.
        error: Why the table was not copied, if it has failed.

    """

    name: str
    task: str
    state: str
    records: int
    dead_letters: int
    error: str | None


class RunResult(msgspec.Struct, kw_only=True):
    """The outcome of a run, as `Client.run` and `Client.wait` return it.

    If several tasks were awaited, such as those of a task file with `sinks`, the counts are their sums.

    Attributes:
        state: `"succeeded"`, `"failed"`, `"cancelled"`, or `"partial"` if there are dead letters or some tables have
            failed. Until the run ends, it is `"pending"`, `"scheduled"`, `"running"` or `"paused"`. Of several tasks,
            the worst state counts.
        records: The number of rows that were written.
        dead_letters: The number of rows that were rejected.
        seconds: The seconds from the start of the run to its end.
        streams: The counts of each table, if the task copies several.
        changed_values: The number of values that could not be stored exactly, by field and reason.
        error: Why the run has not succeeded.
        code: A short, stable word for the cause of `error`.
        remedy: What to do about `error`, if that is known.
        tasks: The details of each task. Its `state`, `reason`, `run` and `streams` are those of the awaited run.
        outage: Why no node answers at the moment, during a wait. The other fields then repeat the last answer.

    """

    state: str
    records: int = 0
    dead_letters: int = 0
    seconds: float = 0.0
    streams: list[StreamResult] = []
    changed_values: dict[str, int] = {}
    error: str | None = None
    code: str | None = None
    remedy: str | None = None
    tasks: list[Task] = []
    outage: str | None = None

    def __repr__(self) -> str:
        """Leave out the details, which would fill a screen."""
        names = ["state", "records", "dead_letters", "seconds"]
        if self.error:
            names.append("error")
        return f"RunResult({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"


class TargetLatency(msgspec.Struct, kw_only=True):
    """How long a run has waited for its source or its sinks, in milliseconds for 1,000 rows.

    `mean_ms` covers all shards, and `worst_ms` the slowest one. The sinks of one task are measured together.
    """

    stage: str
    target: str
    mean_ms: float
    worst_ms: float


class NodeTime(msgspec.Struct, kw_only=True):
    """The shards that a node has run, with the rows that they have read and the seconds that they took."""

    node: str
    shards: int
    records: int
    seconds: float


class ShardTime(msgspec.Struct, kw_only=True):
    """The rows that a shard has read, and the seconds that its last attempt took."""

    shard: str
    attempts: int
    records: int
    seconds: float


class RunReport(msgspec.Struct, kw_only=True):
    """Where the time of a run went, and its errors. Times are seconds.

    - `last_error`: why the last run of the task failed, whichever run the report is about.
    - `dead_letters`: the dead letters of all runs.
    - `usual`: the median duration of the other runs that succeeded.
    - `stages`: the time in the source, at the rate limit, in the transforms and in the sinks, summed over all shards.
    - `errors`: one line for each cause, with its count and an example.
    """

    task: str
    last_error: str | None
    dead_letters: int
    run: Run
    waited: float | None
    took: float | None
    usual: float | None
    stages: dict[str, float]
    targets: list[TargetLatency]
    nodes: list[NodeTime]
    slowest: list[ShardTime]
    errors: list[str]

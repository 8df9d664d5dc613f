"""Keeps the rates of the last minutes, for the graphs. Pure.

The mesh is asked for its history only once, and each overview adds a sample. So the past of a node stays when it dies,
although the mesh no longer reports it. A step without a sample is unknown, which is not the same as zero.
"""

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import NamedTuple

from collect_node.schema.cluster import History, MeshOverview
from tui.model.formats import parse_time

STEP = 5
"""Seconds of one sample, and of one column of a graph."""
MAX_STEPS = 240
ALL_NODES = ""
"""Stands for the id of a node if it is not known which nodes wrote the rows."""

Load = Mapping[str, float]


class Sample(NamedTuple):
    """The rates of one step, per second. None means that a rate is unknown.

    Attributes:
        rows: The rows written, by the id of their node.
        tasks: The runs that have ended, including those that have `failed`.
        missing_rows, missing_tasks: The last known rates of the nodes that do not answer, but may still work.

    """

    rows: Mapping[str, float]
    tasks: float | None = None
    failed: float | None = None
    missing_rows: float = 0.0
    missing_tasks: float = 0.0


Timeline = Mapping[int, Sample]
"""The samples by the number of their step since 1970, on the clock of the mesh."""
EMPTY_TIMELINE: Timeline = MappingProxyType({})


def read_row_rate(load: Load) -> float:
    """Return the rows per second of a node. A tenant is told only the rows of the tasks that the node schedules."""
    return load.get("written_per_s", load.get("records_per_s", 0.0))


def add_overview(timeline: Timeline, overview: MeshOverview, missing: Collection[Load]) -> Timeline:
    """Add the present rates. `missing` has the last loads of the nodes that do not answer, but may still work."""
    loads = {node.id: node.load for node in overview.nodes if node.load}
    rows = {node: read_row_rate(load) for node, load in loads.items()}
    sample = Sample(
        rows=rows if overview.tenant is None else {ALL_NODES: overview.records_per_s},
        tasks=overview.tasks_per_s,
        failed=sum(load.get("failed_per_s", 0.0) for load in loads.values()),
        missing_rows=sum(map(read_row_rate, missing)),
        missing_tasks=sum(load.get("tasks_per_s", 0.0) for load in missing),
    )

    step = int(parse_time(overview.as_of) // STEP)
    kept = {number: each for number, each in timeline.items() if step - MAX_STEPS < number < step}
    return kept | {step: sample}


def add_history(timeline: Timeline, history: History) -> Timeline:
    """Fill the steps without a sample from the history of the mesh."""
    regions = history.regions.values()
    first = int(parse_time(history.start) // STEP)
    length = max((len(series["runs"]) for series in regions), default=0)

    def build_sample(index: int) -> Sample:
        rows = {node: values[index] for node, values in history.nodes.items()}
        # The nodes that have written the rows of this step may be gone.
        if not any(rows.values()):
            rows = {ALL_NODES: sum(series["records"][index] for series in regions)}
        tasks, failed = (sum(series[name][index] for series in regions) for name in ("runs", "failed_runs"))
        return Sample(rows, tasks, failed)

    return {first + index: build_sample(index) for index in range(max(0, length - MAX_STEPS), length)} | dict(timeline)


def add_total_rows(timeline: Timeline, overview: MeshOverview) -> Timeline:
    """Fill the steps without a sample from the overview, for a token that may not read the history of the mesh."""
    step = int(parse_time(overview.as_of) // STEP)
    past = {step - age: Sample({ALL_NODES: rate}) for age, rate in enumerate(reversed(overview.history), 1)}
    return past | dict(timeline)

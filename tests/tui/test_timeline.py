"""The samples behind the graphs."""

from collect_node.schema.cluster import History, MeshOverview
from tests.tui.shapes import make_cluster, make_node
from tui.model.timeline import EMPTY_TIMELINE, add_history, add_overview


def make_overview(second: int, **rates: float | None) -> MeshOverview:
    """Return an overview with the rows per second of each node. A node with None does not answer."""
    nodes = [make_node(name, load={} if rate is None else {"written_per_s": rate}) for name, rate in rates.items()]
    return make_cluster(nodes=nodes, as_of=f"2026-01-01T00:00:{second:02}Z")


def test_the_past_of_a_dead_node_stays() -> None:
    timeline = add_overview(EMPTY_TIMELINE, make_overview(5, a=10, b=20), [])
    timeline = add_overview(timeline, make_overview(10, a=30, b=None), [])

    # The history of the mesh no longer has the dead node.
    series = {"records": [8.0, 10.0, 30.0], "runs": [0.0] * 3, "failed_runs": [0.0] * 3}
    nodes = {"id-a": series["records"]}
    history = History(start="2026-01-01T00:00:00Z", step=5, regions={"local": series}, missing=[], nodes=nodes)
    timeline = add_history(timeline, history)
    assert [timeline[step].rows for step in sorted(timeline)] == [{"id-a": 8}, {"id-a": 10, "id-b": 20}, {"id-a": 30}]


def test_a_step_without_an_answer_has_no_sample() -> None:
    timeline = add_overview(EMPTY_TIMELINE, make_overview(0, a=0), [])
    timeline = add_overview(timeline, make_overview(15, a=0), [])
    first = min(timeline)
    assert {step - first: sample.rows for step, sample in timeline.items()} == {0: {"id-a": 0}, 3: {"id-a": 0}}


def test_a_rate_that_is_not_reported_is_not_zero() -> None:
    last_load = {"written_per_s": 20.0, "tasks_per_s": 2.0}
    (sample,) = add_overview(EMPTY_TIMELINE, make_overview(0, a=10, silent=None), [last_load]).values()
    assert (sample.rows, sample.missing_rows, sample.missing_tasks) == ({"id-a": 10}, 20, 2)

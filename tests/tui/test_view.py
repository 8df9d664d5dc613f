"""Snapshots as rows."""

import pytest
from tui.view import Snapshot, UiState

from collect_node.schema.cluster import Concern, DataVerdict, MeshHealth
from tests.tui.shapes import make_cluster, make_node, make_shard, make_snapshot, make_task
from tui import view


def test_header_tells_health_rates_and_age() -> None:
    row = view.build_header(make_snapshot(), now=101.0)
    assert (row.health, row.unhealthy) == ("1/2 nodes", True)
    assert (row.records_per_s, row.backlog, row.eta) == ("120.0k", "600", "0:01:00")
    assert (row.age, row.stale) == ("1 s ago", False)
    assert row.spark == " ▄█"
    assert row.states == "2 running  1 failed"


def test_header_of_a_mesh_that_fell_silent_shows_the_age() -> None:
    row = view.build_header(make_snapshot(trouble="no node answers"), now=112.0)
    assert (row.age, row.stale) == ("12 s ago", True)
    assert row.warnings == ("no node answers",)


def test_the_header_says_when_no_node_has_answered_yet() -> None:
    row = view.build_header(Snapshot(), now=5.0)
    assert (row.health, row.age, row.stale) == ("no answer yet", "", True)


def test_a_mesh_that_a_node_left_is_not_sick() -> None:
    nodes = [make_node("n1"), make_node("n2", state="left")]
    assert not view.build_header(make_snapshot(cluster=make_cluster(nodes=nodes)), now=100.0).unhealthy


def test_failing_tasks_show_although_all_nodes_are_alive() -> None:
    health = MeshHealth(state="failing", summary="")
    feed = make_task("feed", "running", status="failing")
    verdict = DataVerdict(tone="failed", label="1 task failing", headline="", detail="")
    cluster = make_cluster(nodes=[make_node("n1")], health=health, verdict=verdict)
    seen = make_snapshot(cluster=cluster, tasks=(make_task("fine"), feed))
    assert view.build_header(seen, now=100.0)[:2] == ("1/1 nodes, 1 task failing", True)
    assert [row.state for row in view.build_task_rows(seen, UiState(filter="failed"))] == ["failing"]


@pytest.mark.parametrize(("failing", "state"), [("alert 1", "impaired"), ("stewards", "failing")])
def test_an_alert_about_a_task_does_not_make_the_mesh_failing(failing: str, state: str) -> None:
    concerns = [Concern(id=failing, what="", failing=True), Concern(id="dead n2", what="")]
    cluster = make_cluster(health=MeshHealth(state="failing", summary="", concerns=concerns))
    assert view.build_header(make_snapshot(cluster=cluster), now=100.0).health == f"1/2 nodes, mesh {state}"


def test_members_are_sorted_by_name_and_show_their_problems() -> None:
    rows = view.build_member_rows(
        make_snapshot(cluster=make_cluster(nodes=[make_node("b", paused=True), make_node("a", zone="z1")]))
    )
    assert [row.name for row in rows] == ["a", "b"]
    assert (rows[0].region, rows[0].memory, rows[0].slots) == ("local/z1", "64 MB", "1,365")
    assert rows[1].note == "paused"


def test_tasks_urgent_first_then_by_the_wanted_order() -> None:
    state = make_snapshot()
    assert [row.name for row in view.build_task_rows(state, UiState())] == ["weather", "flights", "planes"]
    assert [row.name for row in view.build_task_rows(state, UiState(sort="name"))] == ["flights", "planes", "weather"]
    row = view.build_task_rows(state, UiState())[0]
    assert (row.progress, row.records, row.rate, row.eta, row.steward) == (
        0.25,
        "4,000",
        "1,234/s",
        "0:01:15",
        "n1",
    )
    assert view.build_task_rows(state, UiState())[1].note == "no such file"


@pytest.mark.parametrize("sort", view.SORTS)
def test_every_order_takes_tasks_without_a_run(sort: str) -> None:
    state = make_snapshot(tasks=(make_task("a", run=None, name=None), make_task("b")))
    assert len(view.build_task_rows(state, UiState(sort=sort))) == 2


@pytest.mark.parametrize(
    ("text", "names"),
    [("failed", ["flights"]), ("n1 paused", ["planes"]), ("WEA", ["weather"]), ("zzz", [])],
)
def test_filter_wants_every_word(text: str, names: list[str]) -> None:
    assert [row.name for row in view.build_task_rows(make_snapshot(), UiState(filter=text))] == names


def test_the_node_view_lists_only_the_tasks_of_that_node() -> None:
    state = make_snapshot(tasks=(make_task("a", steward="id-n2"), make_task("b")))
    assert [row.name for row in view.build_task_rows(state, UiState(screen="node", ref="id-n2"))] == ["a"]


def test_shards_unfinished_first() -> None:
    state = make_snapshot(
        shards=(make_shard("1", "succeeded"), make_shard("2", "failed", error="boom"), make_shard("3"))
    )
    rows = view.build_shard_rows(state)
    assert [row.id for row in rows] == ["3", "2", "1"]
    assert (rows[0].span, rows[0].node, rows[1].error) == ("0 .. 100", "n1", "boom")


def test_window_holds_the_cursor() -> None:
    for cursor in range(50):
        shown = view.find_visible_rows(50, cursor, 7)
        assert len(shown) == 7
        assert cursor in shown
    assert list(view.find_visible_rows(3, 2, 7)) == [0, 1, 2]
    assert list(view.find_visible_rows(0, 0, 7)) == []


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "-"),
        (0, "0"),
        (0.25, "0.2"),
        (1234, "1,234"),
        (123456, "123.5k"),
        (4.56e6, "4.56M"),
        (2e9, "2.00G"),
    ],
)
def test_numbers_are_abbreviated(value: float | None, text: str) -> None:
    assert view.format_number(value) == text


def test_values_are_shown_as_truncated_json() -> None:
    assert view.format_position({"page": 1}) == "page 1"
    assert view.format_span([10, "a"], {"to": [20, "b"], "by": "key"}) == "10, a .. 20, b"
    assert view.format_span(None, {"by": "field", "until": "2024-03-01"}) == "start .. 2024-03-01"
    assert view.format_span(None, [["f1", None, None], ["f2", 0, 9]]) == "2 files"
    assert view.format_span(None, {}) == "all"
    assert view.format_position("x" * 30, 5) == "xxxx…"

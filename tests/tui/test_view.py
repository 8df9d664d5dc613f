"""Snapshots as rows."""

import re

import pytest

from collect_node.schema.cluster import Concern, DataVerdict, MeshHealth
from tests.support.live_view import list_work_names, render_text
from tests.tui.shapes import make_cluster, make_node, make_shard, make_snapshot, make_task
from tui.draw.header import judge_data, judge_mesh
from tui.model import members, rows
from tui.model.formats import format_number
from tui.model.snapshot import Snapshot
from tui.model.ui import SORTS, UiState
from tui.widgets.table import find_visible_rows


def test_header_tells_health_rates_and_age() -> None:
    assert judge_mesh(make_snapshot(), now=101.0)[:2] == ("warn", "1 of 2 nodes up")
    header = " ".join(render_text(make_snapshot(), UiState(screen="tasks")).splitlines()[:2])
    for part in ("120.0k rows/s", "10 tasks/s", "2 running", "1 failed", "updated 1 s ago"):
        assert part in header


def test_header_of_a_mesh_that_fell_silent_shows_the_age() -> None:
    text = render_text(make_snapshot(errors={"overview": "no node answers"}), UiState(), now=112.0)
    for part in ("No answer for 12 s", "updated 12 s ago", "no node answers"):
        assert part in text


def test_the_header_says_when_no_node_has_answered_yet() -> None:
    assert judge_mesh(Snapshot(), now=5.0)[:2] == ("bad", "No answer yet")
    assert "updated" not in render_text(Snapshot(), UiState())


def test_a_mesh_that_a_node_left_is_not_sick() -> None:
    nodes = [make_node("n1"), make_node("n2", state="left")]
    assert judge_mesh(make_snapshot(cluster=make_cluster(nodes=nodes)), now=100.0).tone == "good"


def test_failing_tasks_show_although_all_nodes_are_alive() -> None:
    health = MeshHealth(state="failing", summary="")
    feed = make_task("feed", "running", status="failing")
    verdict = DataVerdict(tone="failed", label="1 task failing", headline="", detail="")
    cluster = make_cluster(nodes=[make_node("n1")], health=health, verdict=verdict)
    seen = make_snapshot(cluster=cluster, tasks=(make_task("fine"), feed))
    assert judge_mesh(seen, now=100.0).detail == "1 of 1 node up"
    assert [badge[:2] for badge in judge_data(cluster)] == [("bad", "1 task failing")]
    assert list_work_names(seen, UiState(filter="failed")) == ["feed"]
    assert re.search(r"feed . failing", render_text(seen, UiState()))


@pytest.mark.parametrize(("failing", "tone"), [("alert 1", "warn"), ("stewards", "bad")])
def test_an_alert_about_a_task_does_not_make_the_mesh_failing(failing: str, tone: str) -> None:
    concerns = [Concern(id=failing, what="", failing=True), Concern(id="dead n2", what="")]
    cluster = make_cluster(health=MeshHealth(state="failing", summary="", concerns=concerns))
    assert judge_mesh(make_snapshot(cluster=cluster), now=100.0)[:2] == (tone, "1 of 2 nodes up")


def test_members_are_sorted_by_name_and_show_their_problems() -> None:
    state = make_snapshot(cluster=make_cluster(nodes=[make_node("b", paused=True), make_node("a", zone="z1")]))
    assert [node.name for node in members.list_members(state)] == ["a", "b"]
    text = render_text(state, UiState())
    assert re.search(r"a alive z1 .* 64 MB 1,365", text)
    assert "b paused" in text


def test_tasks_urgent_first_then_by_the_wanted_order() -> None:
    state = make_snapshot()
    assert list_work_names(state, UiState()) == ["weather", "flights", "planes"]
    assert list_work_names(state, UiState(sort="name")) == ["flights", "planes", "weather"]
    text = render_text(state, UiState())
    assert re.search(r"weather . running \S+ 25% 75 s left 1,234", text)
    assert "4,000 rows written" in text
    assert re.search(r"flights . failed no such file", text)
    assert "scheduler n1" in render_text(
        make_snapshot(task=state.tasks[0]), UiState(screen="task", ref="local-weather")
    )


@pytest.mark.parametrize("sort", SORTS)
def test_every_order_takes_tasks_without_a_run(sort: str) -> None:
    state = make_snapshot(tasks=(make_task("a", run=None, name=None), make_task("b")))
    assert len(list_work_names(state, UiState(sort=sort))) == 2


@pytest.mark.parametrize(
    ("text", "names"),
    [("failed", ["flights"]), ("n1 paused", ["planes"]), ("WEA", ["weather"]), ("zzz", [])],
)
def test_filter_wants_every_word(text: str, names: list[str]) -> None:
    assert list_work_names(make_snapshot(), UiState(filter=text)) == names


def test_the_node_view_lists_only_the_tasks_of_that_node() -> None:
    state = make_snapshot(tasks=(make_task("a", steward="id-n2"), make_task("b")))
    assert list_work_names(state, UiState(screen="node", ref="id-n2")) == ["a"]


def test_shards_unfinished_first() -> None:
    state = make_snapshot(
        shards=(make_shard("1", "succeeded"), make_shard("2", "failed", error="boom"), make_shard("3"))
    )
    shards = rows.build_shard_rows(state)
    assert [row.id for row in shards] == ["3", "2", "1"]
    assert (shards[0].span, shards[0].node, shards[1].error) == ("0 .. 100", "n1", "boom")


def test_window_holds_the_cursor() -> None:
    for cursor in range(50):
        shown = find_visible_rows(50, cursor, 7)
        assert len(shown) == 7
        assert cursor in shown
    assert list(find_visible_rows(3, 2, 7)) == [0, 1, 2]
    assert list(find_visible_rows(0, 0, 7)) == []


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
    assert format_number(value) == text


def test_values_are_shown_as_truncated_json() -> None:
    assert rows.format_position({"page": 1}) == "page 1"
    assert rows.format_span([10, "a"], {"to": [20, "b"], "by": "key"}) == "10, a .. 20, b"
    assert rows.format_span(None, {"by": "field", "until": "2024-03-01"}) == "start .. 2024-03-01"
    assert rows.format_span(None, [["f1", None, None], ["f2", 0, 9]]) == "2 files"
    assert rows.format_span(None, {}) == "all"
    assert rows.format_position("x" * 30, 5) == "xxxx…"

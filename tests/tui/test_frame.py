"""Every view fits the terminal, shows its data, and does not interpret markup or escape codes in that data."""

import re

import pytest

from collect_node.schema.tasks import Forecast, ForecastRange, RecordCounts, Run, StreamDetail, TaskEndpoint
from tests.support.live_view import render_lines, render_small, render_text
from tests.tui.shapes import make_cluster, make_health, make_node, make_shard, make_snapshot, make_task
from tui.draw.header import MeshTab
from tui.model.events import Entry, EventLog
from tui.model.keys import handle_key
from tui.model.snapshot import Snapshot
from tui.model.ui import ControlCommand, Page, UiState

LARGE_SNAPSHOT = make_snapshot(
    cluster=make_cluster(
        nodes=[make_node(f"n{i:02d}") for i in range(30)], health=make_health(["w1", "w2", "w3", "w4"])
    ),
    tasks=tuple(make_task(f"t{i:03d}") for i in range(300)),
    task=make_task("t000", run=Run(id="r1", state="running", shards={"running": 200, "pending": 9000})),
    shards=tuple(make_shard(str(i)) for i in range(200)),
    events=EventLog(tuple(Entry(0, "quiet", f"event {i}") for i in range(50))),
)
VIEW_STATES = [
    UiState(),
    UiState(focus="members", cursor=29),
    UiState(screen="node", ref="id-n00", cursor=299),
    UiState(screen="task", ref="local-t000", cursor=199),
    UiState(page=Page("help")),
    UiState(page=Page("events"), message="long " * 100),
    UiState(screen="nodes", focus="members"),
]


@pytest.mark.costly
@pytest.mark.parametrize("looking", VIEW_STATES)
@pytest.mark.parametrize(("width", "height"), [(80, 24), (140, 30), (200, 60)])
def test_no_more_lines_than_the_terminal_has(looking: UiState, width: int, height: int) -> None:
    assert len(render_lines(LARGE_SNAPSHOT, looking, width=width, height=height)) <= height
    several = [MeshTab(number, "a long name of a mesh", LARGE_SNAPSHOT) for number in range(1, 20)]
    assert len(render_lines(LARGE_SNAPSHOT, looking, width=width, height=height, several=several)) <= height


def test_the_cluster_view_shows_nodes_rates_tasks_and_events() -> None:
    text = "\n".join(render_lines(make_snapshot(), UiState()))
    for part in (
        "1 of 2 nodes up",
        "120.0k",
        "1 s ago",
        "n1",
        "dead",
        "weather",
        "25%",
        "1,234",
        "75 s left",
    ):
        assert part in text
    assert "weather succeeded again." in text


def test_a_small_terminal_shows_whole_names_of_many_tasks() -> None:
    names = [f"weather-{number:06d}" for number in range(50)]
    lines = render_lines(
        make_snapshot(tasks=tuple(map(make_task, names))), UiState(screen="tasks"), height=24, width=80
    )
    assert sum(any(name in line for name in names) for line in lines) >= 10
    assert any("1,234" in line and "75 s left" in line for line in lines)


def test_the_row_under_the_cursor_is_drawn() -> None:
    assert any("t299" in line for line in render_lines(LARGE_SNAPSHOT, UiState(cursor=299), height=24))


def test_the_node_view_shows_a_node_or_says_that_it_has_left() -> None:
    assert "http http://127.0.0.1:8700" in "\n".join(render_lines(LARGE_SNAPSHOT, UiState(screen="node", ref="id-n00")))
    assert "not in the mesh any more" in "\n".join(render_lines(LARGE_SNAPSHOT, UiState(screen="node", ref="gone")))


def test_the_task_view_shows_a_task_or_says_that_it_is_loading() -> None:
    text = "\n".join(render_lines(LARGE_SNAPSHOT, UiState(screen="task", ref="local-t000")))
    assert "200 running, 9,000 pending" in text
    assert "asking…" in "\n".join(render_lines(LARGE_SNAPSHOT, UiState(screen="task", ref="other")))


def test_the_screen_says_when_no_node_has_answered_yet() -> None:
    assert "No answer yet" in "\n".join(render_lines(Snapshot(errors={"overview": "no node answers"}), UiState()))


def test_questions_and_messages_stand_at_the_bottom() -> None:
    assert (
        render_lines(make_snapshot(), UiState(unconfirmed=ControlCommand("cancel", ("x",))))[-1]
        .lstrip()
        .startswith("cancel x? That ends the schedule.")
    )
    assert render_lines(make_snapshot(), UiState(typing="ab"))[-1].lstrip().startswith("/ab")
    assert render_lines(make_snapshot(), UiState(message="done"))[-1].lstrip().startswith("done")


def test_markup_and_escape_codes_in_data_are_not_interpreted() -> None:
    state = make_snapshot(tasks=(make_task("[red]x[/red]\x1b[2J", reason="[bold"),))
    text = "\n".join(render_lines(state, UiState()))
    assert "[red]x[/red]·[2J" in text
    assert "\x1b" not in text


def test_a_long_name_hides_no_number_and_no_failure_on_a_small_screen() -> None:
    failed = make_task(
        "shop",
        "scheduled",
        run=Run(id="r", state="failed", records=RecordCounts(), shards={}, error="no such file"),
        status="failing",
        next_run_at="2030-01-01T00:00:00Z",
    )
    text = render_small(make_snapshot(tasks=(make_task("long-" * 12 + "end"), failed)), UiState())
    assert re.search(r"-end . running \S+ 25% 75 s left 1,234", text)
    assert re.search(r"shop . failing no such file", text)


@pytest.mark.parametrize("looking", [UiState(screen="tasks"), UiState(screen="task", ref="local-shop")])
@pytest.mark.parametrize(("repeats", "end"), [(8, "the-remedy"), (200, "…")])
def test_a_long_error_is_wrapped(looking: UiState, repeats: int, end: str) -> None:
    task = make_task("shop", reason="the server refuses; " * repeats + "the-remedy")
    lines = render_lines(make_snapshot(tasks=(task,) * 30, task=task), looking, width=80, height=24)
    assert len(lines) == 24
    assert any(end in line for line in lines if "running" not in line)


def test_a_task_shows_its_forecast() -> None:
    forecast = Forecast(
        records=ForecastRange(8, 9, 12),
        seconds=ForecastRange(5, 5, 5),
        ends_in=ForecastRange(1, 2, 3),
        learning=False,
    )
    text = "".join(
        render_lines(make_snapshot(task=make_task("a", forecast=forecast)), UiState(screen="task", ref="local-a"))
    )
    assert "9 (8 to 12) rows in 5 s" in text
    assert "2 s (1 s to 3 s)" in text


@pytest.mark.parametrize(("width", "height"), [(80, 24), (100, 18), (200, 50)])
def test_a_task_shows_its_source_its_sink_and_its_streams(width: int, height: int) -> None:
    source = TaskEndpoint(plugin="sql", system="PostgreSQL", place="shop")
    task = make_task(
        "shop", run=None, source=source, sinks=[TaskEndpoint(plugin="parquet", system="Parquet", place="lake")]
    )
    streams = [StreamDetail(name=f"table{n:02}", state="succeeded", cursor_field="id", cursor=n) for n in range(40)]
    snapshot = make_snapshot(tasks=(task,), task=task, streams=tuple(streams))
    assert "PostgreSQL → Parquet" in render_text(snapshot, UiState())
    ui = UiState(screen="task", ref=task.id, focus="shards")
    assert "PostgreSQL shop → Parquet lake" in render_text(snapshot, ui, width=width, height=height)
    for key in ("tab", "end"):
        ui, _ = handle_key(ui, key, snapshot)
    lines = render_lines(snapshot, ui, width=width, height=height)
    assert len(lines) <= height
    assert any("table39" in line and "id 39" in line for line in lines)

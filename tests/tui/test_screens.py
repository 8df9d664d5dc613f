"""The recorded states of real meshes fit every terminal, and the first screen answers its five questions."""

import io
import itertools
import random
import re
from pathlib import Path

import pytest
from msgspec.structs import replace
from rich.cells import cell_len
from rich.console import Console

from node.mesh.membership.hints import ALONE_HINT
from tests.tui.recordings import FETCHED_AT, load_recording, multiply_nodes
from tui.draw.frame import Frame, draw_frame
from tui.draw.scene import Scene
from tui.keyboard import KEY_NAMES
from tui.model.formats import format_number
from tui.model.keys import handle_key
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState
from tui.widgets.theme import NODE_FILLS, Terminal

SIZES = [(60, 16), (80, 24), (100, 30), (110, 30), (120, 36), (160, 48), (240, 70), (60, 70), (240, 16)]
CHINESE = "上海仓库的订单与库存每日同步任务"
NUMBER = re.compile(r"\d[\d,.:]*\d|\d")


def translate_names(snapshot: Snapshot) -> Snapshot:
    """Give the nodes, the tasks and their errors long names in wide characters."""
    assert snapshot.cluster is not None
    nodes = [replace(node, name=f"{CHINESE[:6]}{node.name}") for node in snapshot.nodes]
    tasks = tuple(replace(task, name=CHINESE * 2, reason=CHINESE * 9) for task in snapshot.tasks)
    return replace(snapshot, cluster=replace(snapshot.cluster, nodes=nodes), tasks=tasks)


DEAD_NODE = load_recording("dead-node")
STATES = {
    **{name: load_recording(name) for name in ("empty", "busy", "dead-node", "regions", "partition")},
    "1 node": multiply_nodes(DEAD_NODE, 1),
    "5 nodes": multiply_nodes(DEAD_NODE, 5),
    "100 nodes": multiply_nodes(DEAD_NODE, 100),
    "100 in one region": multiply_nodes(DEAD_NODE, 100, ("default",)),
    "chinese": translate_names(DEAD_NODE),
}
KEYS = ["", "tab", "tab down enter", "tab tab", "right", "right right", "right right right", "left", "b enter", "? end"]


def draw_screen(
    snapshot: Snapshot, size: tuple[int, int], keys: str = "", *, age: float = 1.0, terminal: Terminal | None = None
) -> Frame:
    ui = UiState()
    for key in keys.split():
        ui, _ = handle_key(ui, key, snapshot)
    return draw_frame(Scene(snapshot, ui, FETCHED_AT + age, terminal or Terminal()), *size)


def read_screen(snapshot: Snapshot, size: tuple[int, int], keys: str = "", *, age: float = 1.0) -> str:
    return "\n".join(" ".join(line.plain.split()) for line in draw_screen(snapshot, size, keys, age=age).lines)


@pytest.mark.parametrize("state", STATES)
def test_every_screen_fills_the_terminal_and_cuts_no_number(state: str) -> None:
    snapshot = STATES[state]
    for keys in KEYS:
        whole = set(NUMBER.findall(read_screen(snapshot, (600, 150), keys)))
        for width, height in SIZES if keys in ("", "tab") else SIZES[:3]:
            lines = [line.plain for line in draw_screen(snapshot, (width, height), keys).lines]
            assert [cell_len(line) for line in lines] == [width] * height
            for line in lines:
                for number in re.findall(rf"({NUMBER.pattern})[,.:]?…(?:\s|$)", line):
                    assert number in whole, line


@pytest.mark.parametrize(("state", "size"), list(itertools.product(STATES, SIZES[:2])))
def test_the_verdict_the_rates_and_the_age_always_remain(state: str, size: tuple[int, int]) -> None:
    cluster = STATES[state].cluster
    assert cluster is not None
    text = read_screen(STATES[state], size)
    assert re.search("[Mm]esh|of .* up|unreachable", text.splitlines()[0])
    assert "updated 1 s ago" in text
    for unit, rate in (("ows/s", cluster.records_per_s), ("asks/s", cluster.tasks_per_s)):
        figure = re.escape(format_number(rate))
        assert re.search(rf"{unit} {figure}\b|\b{figure} .{unit}", text)


@pytest.mark.parametrize("size", [(80, 24), (160, 48)])
def test_a_dead_node_is_shown_with_its_heirs_and_the_remedy(size: tuple[int, int]) -> None:
    text = read_screen(DEAD_NODE, size)
    for part in (
        "2 of 3 nodes up",
        "oslo is dead",
        "berlin and lisbon have taken over its",
        "start it again",
        "min ago",
    ):
        assert part in text
    assert re.search(r"▀+ ▀+ ▘+", text)
    assert re.search(r"berlin \+\d+.* lisbon \+\d+", text)
    assert re.search(r"store-prices batch .*running", text)
    assert "/items/" not in text.partition("Work")[2].partition("Events")[0], "a batch is one row"


@pytest.mark.parametrize("state", ["empty", "dead-node", "partition", "100 nodes"])
def test_any_keys_lead_to_a_screen_of_any_size(state: str) -> None:
    rng = random.Random(state)
    keys = [*KEY_NAMES.values(), *"wehlyaprxcndbts+-*/:? m"]
    ui = UiState()
    for _ in range(300):
        ui, _ = handle_key(ui, rng.choice(keys), STATES[state])
        width, height = rng.choice([(rng.randint(1, 70), rng.randint(1, 20)), *SIZES[:5]])
        frame = draw_frame(Scene(STATES[state], ui, FETCHED_AT + rng.choice([1, 60]), Terminal()), width, height)
        assert [line.cell_len for line in frame.lines] == [width] * height


@pytest.mark.parametrize("height", [24, 32])
def test_the_time_axis_ends_with_now_at_every_width(height: int) -> None:
    for width in range(80, 200, 5):
        screen = read_screen(DEAD_NODE, (width, height))
        assert re.search(r"\d min( ago)?[ ─]+now", screen), screen


def test_the_band_of_a_dead_node_ends() -> None:
    (dead,) = (node for node in DEAD_NODE.nodes if node.state == "dead")
    columns = [
        column
        for line in draw_screen(DEAD_NODE, (160, 48)).lines[4:12]
        for span in line.spans
        if str(span.style).startswith("fill.") and str(dead.colour) in str(span.style) and span.end < 50
        for column in range(span.start, span.end)
    ]
    assert len(set(columns)) > 10
    assert max(columns) < 45, "the newest columns are without it"


def test_selecting_a_node_shows_where_its_slots_would_go() -> None:
    assert "▘" not in read_screen(STATES["busy"], (120, 36))
    assert re.search(r"▘+ ▀+ ▀+ │\n│ lisbon \+\d+", read_screen(STATES["busy"], (120, 36), "tab"))


def test_an_unreachable_region_is_unknown_and_not_zero() -> None:
    text = read_screen(STATES["partition"], (160, 48))
    for part in (
        "Region lima is unreachable",
        "without lima",
        "takeover in",
        "last known values",
        "clicks ? unknown",
        "The pause of ad-spend is not confirmed",
        "1 change lost in a merge",
        "setting rates.shop-api",
        "░",
    ):
        assert part in text
    assert "--forget" not in text
    assert "its tasks start elsewhere in" in read_screen(STATES["partition"], (80, 24))


def test_a_large_mesh_lists_its_unusual_nodes_first() -> None:
    for size in ((60, 16), (120, 36)):
        assert re.search(r"oslo dead", read_screen(STATES["100 nodes"], size))


def test_a_node_that_is_alone_shows_how_to_join_also_on_a_small_screen() -> None:
    snapshot = STATES["busy"]
    assert snapshot.cluster is not None
    mesh = replace(snapshot.cluster, hints=[ALONE_HINT], problems=[])
    alone = replace(mesh, nodes=mesh.nodes[:1])

    assert "--seed" in read_screen(replace(snapshot, cluster=alone, batches=()), (80, 24))
    assert "--seed" not in read_screen(replace(snapshot, cluster=mesh, batches=()), (80, 24))


def test_old_data_is_grey_and_says_so() -> None:
    frame = draw_screen(STATES["busy"], (160, 48), age=40)
    text = "\n".join(line.plain for line in frame.lines)
    assert "No answer for 40 s" in text
    assert "healthy" not in text.partition("Rows/s")[0]
    assert text.count("40 s old") == 6, "all panels but the events, which have their times"
    assert "░" in text
    nodes = [line for line in frame.lines if " alive " in line.plain]
    assert {span.style for line in nodes for span in line.spans} <= {"quiet", "line", ""}


def test_a_mesh_without_tasks_says_how_to_add_a_task_and_a_node() -> None:
    for size in ((80, 24), (160, 48)):
        text = read_screen(multiply_nodes(STATES["empty"], 1), size)
        assert "collect submit" in text
        assert "collect token join" in text


@pytest.mark.parametrize("state", ["dead-node", "partition", "100 nodes", "chinese"])
def test_an_ascii_terminal_gets_only_ascii(state: str) -> None:
    frame = draw_screen(STATES[state], (160, 48), terminal=Terminal(colours=0, encoding="ascii"))
    assert [len(line.plain.encode("ascii")) for line in frame.lines] == [160] * 48
    assert state == "chinese" or "??" not in "".join(line.plain for line in frame.lines)


def test_a_terminal_with_16_colours_gets_only_those() -> None:
    console = Console(file=io.StringIO(), width=160, height=48)
    frame = draw_screen(DEAD_NODE, (160, 48), terminal=Terminal(colours=16, background="light"))
    styles = {segment.style for segment in console.render(frame) if segment.style}
    colours = {colour for style in styles for colour in (style.color, style.bgcolor) if colour}
    assert len(colours) > 5
    assert all(colour.is_system_defined for colour in colours)


def test_the_nodes_have_the_colours_of_the_web_page() -> None:
    css = (Path(__file__).parents[2] / "node/services/page/files/style.css").read_text()
    assert tuple(re.findall(r"^\.s\d \{ --tone-fill: (#\w+); \}", css, re.MULTILINE)) == NODE_FILLS

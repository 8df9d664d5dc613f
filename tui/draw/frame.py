"""Draws the whole screen: the header, the body that the user has chosen, and the bottom line."""

from collections.abc import Sequence

from rich.console import Console, ConsoleOptions, RenderResult
from rich.segment import Segment
from rich.text import Text

from collect_node.plurals import format_count
from tui.draw import details
from tui.draw.attention import draw_worst_problem
from tui.draw.header import MeshTab, draw_header, draw_mesh_tabs
from tui.draw.mesh import draw_mesh
from tui.draw.overview import MIN_HEIGHT_FOR_GRAPHS, draw_overview
from tui.draw.scene import Scene
from tui.draw.work import draw_work
from tui.model import keys, rows
from tui.model.ui import BulkCommand, Command, RowCommand
from tui.widgets.layout import (
    Area,
    Lines,
    Panel,
    choose_fitting,
    draw_panel,
    fill_block,
    join_texts,
    render_plain,
    render_title,
    spread_texts,
    wrap_text,
)
from tui.widgets.theme import Terminal, adapt_characters, build_theme

MIN_BOXED_WIDTH = 110
MIN_BOXED_HEIGHT = 30
"""A smaller terminal has neither tabs nor frames."""
MIN_SPACIOUS_HEIGHT = 44
"""From this height on, an empty line divides the tabs from the verdicts."""
MIN_WIDTH = 40
MIN_HEIGHT = 10
"""A screen is drawn in at least this size, and cut if the terminal is smaller."""
_ANSWERS = "y: yes, any other key: no"


class Frame:
    """The lines of a screen, as something that Rich can print."""

    def __init__(self, lines: Lines, terminal: Terminal) -> None:
        self.lines = [adapt_characters(line, terminal) for line in lines]
        self._terminal = terminal

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        with console.use_theme(build_theme(self._terminal)):
            for line in self.lines:
                yield from line.render(console)
                yield Segment.line()


def draw_frame(scene: Scene, width: int, height: int, mesh_tabs: Sequence[MeshTab] = ()) -> Frame:
    """Draw a screen of exactly this size. `mesh_tabs` are the meshes, if several are watched."""
    area = Area(max(MIN_WIDTH, width), max(MIN_HEIGHT, height), width >= MIN_BOXED_WIDTH and height >= MIN_BOXED_HEIGHT)
    has_graphs = scene.ui.screen == "cluster" and scene.ui.page is None and height >= MIN_HEIGHT_FOR_GRAPHS

    header = draw_header(scene, area.width, has_tabs=area.is_boxed, has_rates=not has_graphs)
    if area.is_boxed and height >= MIN_SPACIOUS_HEIGHT:
        header.insert(1, Text())
    if mesh_tabs:
        header.insert(0, draw_mesh_tabs(mesh_tabs, scene, area.width))

    bottom = _draw_bottom(scene, area.width - 2)
    body_area = area.resize(height=area.height - len(header) - len(bottom))
    body = fill_block(_draw_body(scene, body_area, has_graphs=has_graphs), body_area.width, body_area.height)
    lines = [*header, *body, *(Text.assemble(" ", line) for line in bottom)]
    return Frame(fill_block(lines, width, height), scene.terminal)


def _draw_body(scene: Scene, area: Area, *, has_graphs: bool) -> Lines:
    ui = scene.ui
    if ui.unconfirmed is not None and ui.unconfirmed.losses:
        losses = [
            line
            for text in ui.unconfirmed.losses.split("\n")
            for line in wrap_text(render_plain(text), area.inner_width)
        ]
        return draw_panel(Panel(render_title("This would destroy data"), losses, border="warn"), area)
    if scene.snapshot.cluster is None:
        return wrap_text(render_plain(f" {scene.snapshot.trouble or 'asking…'}", "warn"), area.width, indent=" ")
    if ui.page is not None:
        return details.draw_page(scene, ui.page, area)
    if ui.screen == "cluster":
        return draw_overview(scene, area, has_graphs=has_graphs)
    if ui.screen == "nodes":
        worst = draw_worst_problem(scene, area.width)
        return [*worst, *draw_mesh(scene, area.resize(height=area.height - len(worst)))]

    screens = {
        "node": details.draw_node,
        "task": details.draw_task,
        "batch": details.draw_batch,
        "sites": details.draw_sites,
    }
    return screens.get(ui.screen, draw_work)(scene, area)


def _draw_bottom(scene: Scene, width: int) -> Lines:
    """Draw the first that applies: a question, the text being typed, a message, or the keys."""
    ui = scene.ui
    if ui.unconfirmed is not None:
        question = render_plain(_format_question(scene, ui.unconfirmed), "badge.warn")
        return wrap_text(join_texts([question, _ANSWERS], "  "), width, 3)
    if ui.typing is not None:
        return [render_plain(f"/{ui.typing}▏")]
    if ui.command is not None:
        views = " ".join(view for view in keys.list_views(scene.snapshot) if view.startswith(ui.command))
        return [join_texts([f":{ui.command}▏", render_plain(views, "quiet")], "   ")]
    if ui.message:
        return wrap_text(render_plain(ui.message), width, 3)

    def render_keys(hints: Sequence[tuple[str, str]]) -> Text:
        return join_texts([Text.assemble((key, "accent"), (f" {words}", "quiet")) for key, words in hints], "   ")

    chosen = {"filter": "" if ui.page else ui.filter, "tenant": ui.tenant, "marked": len(ui.marks)}
    choices = render_plain("   ".join(f"{name}: {value}" for name, value in chosen.items() if value), "warn")
    right = render_keys([(":", "views"), ("?", "help"), ("q", "quit")][0 if width >= MIN_BOXED_WIDTH else 1 :])
    hints = keys.list_hints(ui, scene.snapshot)
    forms = (join_texts([choices, render_keys(hints[:count])], "   ") for count in reversed(range(len(hints) + 1)))
    return [spread_texts(choose_fitting(forms, width - right.cell_len - 3) or choices, right, width)]


def _format_question(scene: Scene, command: Command) -> str:
    if isinstance(command, RowCommand):
        return f"{command.question}?"
    if isinstance(command, BulkCommand):
        tasks = format_count(command.tasks, "failed task" if command.action == "retry" else "task")
        scope = f"of {command.batch.name}" if command.batch and not command.cause else "with this cause"
        return f"{command.action} {tasks} {scope}?"

    what = f"set {command.action} for" if "=" in command.action else command.action
    if command.action == "cancel-run":
        what = "cancel the current run of"
    effect = " That ends the schedule." if command.action == "cancel" else ""
    place = f" at {command.site}" if command.site else ""
    return f"{what} {rows.describe_tasks(scene.snapshot, command.refs)}{place}?{effect}"

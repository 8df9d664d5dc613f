"""Draws the first screen, and decides which panels it has at which size.

As the terminal shrinks, the limits go first, then the events, then the frames and all problems but the worst, then the
graphs, and last the healthy nodes. The tables drop their columns by themselves.
"""

from rich.text import Text

from tui.draw import mesh
from tui.draw.attention import draw_events, draw_joining_hints, draw_problems, draw_worst_problem
from tui.draw.details import draw_page_table
from tui.draw.graphs import draw_row_graph, draw_task_graph
from tui.draw.scene import Scene
from tui.draw.work import NO_TASKS, draw_work
from tui.model.tables import build_conflict_table, build_limit_table
from tui.model.work import list_work
from tui.widgets.layout import Area, Lines, divide_evenly, place_side_by_side, render_title

MIN_HEIGHT_FOR_GRAPHS = 24
"""The lines of the terminal. Below that, the header shows the rates."""
MIN_WIDTH_FOR_LIMITS = 140
MIN_WORK_ROWS = 3
USUAL_WORK_ROWS = 8
"""The events and higher graphs get only the lines that the list of work does not need for this many rows."""
MAX_GRAPH_HEIGHT = 17


def draw_overview(scene: Scene, area: Area, *, has_graphs: bool) -> Lines:
    """Draw the panels below the header."""
    return _draw_boxed(scene, area) if area.is_boxed else _draw_compact(scene, area, has_graphs=has_graphs)


def _draw_boxed(scene: Scene, area: Area) -> Lines:
    work_frame = area.frame_lines + 1
    work_rows = max(len(list_work(scene.snapshot, scene.ui)), len(NO_TASKS))
    graphs = max(8, min(11, area.height // 4))
    nodes = min(mesh.measure_height(scene, area), area.height - graphs - work_frame - MIN_WORK_ROWS)

    spare = area.height - graphs - nodes - work_frame - min(work_rows, USUAL_WORK_ROWS)
    events = 0 if spare < 4 else max(4, min(8, spare - 3))

    # A short list of work leaves its lines to the graphs and the events.
    unused = max(0, area.height - graphs - nodes - events - work_frame - work_rows - 2)
    more_graphs = min(MAX_GRAPH_HEIGHT - graphs, unused // 2 if events else unused)
    graphs += more_graphs
    if events:
        events += (unused - more_graphs) * 2 // 3

    attention_width = max(44, area.width * 3 // 8)
    row_width, task_width = divide_evenly(area.width - attention_width, 2)
    top = place_side_by_side(
        draw_row_graph(scene, Area(row_width, graphs)),
        draw_task_graph(scene, Area(task_width, graphs)),
        draw_problems(scene, Area(attention_width, graphs), scene.ui.get_cursor("problems")),
    )
    return [
        *top,
        *mesh.draw_mesh(scene, area.resize(height=nodes)),
        *draw_work(scene, area.resize(height=area.height - graphs - nodes - events)),
        *(_draw_bottom(scene, area.resize(height=events)) if events else ()),
    ]


def _draw_bottom(scene: Scene, area: Area) -> Lines:
    """Draw the events, and beside them the conflicts if there are any, or else the limits."""
    if scene.cluster.conflicts:
        title = render_title("Conflicts", "the changes that lost in a merge")
        content = build_conflict_table(scene.cluster.conflicts)
        side = area.resize(width=area.width // 2)
        age = scene.describe_age("overview")
    else:
        title = render_title("Limits", "fullest first")
        # Every worker has a limit for its memory, which matters only when it is near.
        uses = [use for use in scene.snapshot.limits if use.resource != "memory" or 2 * use.used > use.limit]
        content = build_limit_table(uses, scene.ui.tenant)
        side = area.resize(width=area.width * 3 // 8)
        age = scene.describe_age("limits")

    if area.width < MIN_WIDTH_FOR_LIMITS or not content.rows:
        return draw_events(scene, area)
    events = draw_events(scene, area.resize(width=area.width - side.width))
    return place_side_by_side(events, draw_page_table(title, content, side, cursor=None, age=age))


def _draw_compact(scene: Scene, area: Area, *, has_graphs: bool) -> Lines:
    if scene.ui.focus == "problems":  # Tab has moved there, and the list needs more than the two lines of its worst
        return draw_problems(scene, area, scene.ui.cursor)

    lines: list[Text] = draw_worst_problem(scene, area.width)
    if has_graphs:
        lines = lines or draw_joining_hints(scene, area.width)
        height = max(5, min(10, area.height // 4))
        left, right = (Area(width, height, is_boxed=False) for width in divide_evenly(area.width, 2))
        lines += place_side_by_side(draw_row_graph(scene, left), draw_task_graph(scene, right))

    left_over = area.height - len(lines)
    work_height = area.frame_lines + 1 + max(MIN_WORK_ROWS, left_over // 4)
    nodes = max(min(mesh.measure_height(scene, area), left_over - work_height), area.frame_lines + 2)
    lines += mesh.draw_mesh(scene, area.resize(height=nodes))

    left_over = area.height - len(lines)
    work_rows = max(len(list_work(scene.snapshot, scene.ui)), len(NO_TASKS) + 1)
    events = left_over - area.frame_lines - 1 - min(work_rows, 2 * USUAL_WORK_ROWS)
    events = 0 if events < 3 else min(events, 8)
    lines += draw_work(scene, area.resize(height=left_over - events))
    return [*lines, *(draw_events(scene, area.resize(height=events)) if events else ())]

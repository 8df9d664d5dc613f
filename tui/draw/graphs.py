"""Draws the rates of the last minutes. Each column is one step of the timeline, and the newest is at the right."""

import itertools
import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rich.text import Text

from tui.draw.scene import Scene
from tui.model import members
from tui.model.formats import format_number, format_round_number
from tui.model.timeline import STEP, Sample
from tui.widgets.layout import (
    Area,
    Lines,
    Panel,
    choose_fitting,
    draw_panel,
    fit_text,
    join_texts,
    render_plain,
    spread_texts,
)

BLOCKS = " ▁▂▃▄▅▆▇█"
"""A cell that is filled from below, in eighths."""
HATCH = "░"
SCALE_WIDTH = 5
MIN_HEIGHT_FOR_FAILURES = 7
"""The lines that the graph of tasks needs to show the failures in a graph of their own."""
_ROUND_NUMBERS = (1, 1.5, 2, 3, 4, 6, 8, 10)
_STEPS_PER_MINUTE = 60 // STEP


class Stack(NamedTuple):
    """One column of a graph.

    Attributes:
        bands: The name of the fill and the value of each band, from the bottom up.
        missing: A value on top of them that is only the last known one. It is hatched.

    """

    bands: Sequence[tuple[str, float]] = ()
    missing: float = 0.0

    @property
    def total(self) -> float:
        return sum(value for _, value in self.bands) + self.missing


def draw_row_graph(scene: Scene, area: Area) -> Lines:
    """Draw the rows per second, with a band for each node, or in a large mesh for each region."""
    colours = scene.colours if _has_bands(scene) else {}

    def build_stack(sample: Sample) -> Stack:
        rates = Counter[str]()
        for node, rate in sample.rows.items():
            rates[str(colours[node]) if node in colours else "idle"] += rate  # type: ignore[assignment]  # it adds floats
        return Stack(sorted(rates.items()), sample.missing_rows)

    stacks = _list_stacks(scene, area, build_stack)
    note = "by region" if members.is_large_mesh(scene.cluster) else "by node"
    if len(set(colours.values())) < 2 or scene.cluster.tenant is not None:
        note = ""

    lines = _draw_plot(stacks, _count_plot_lines(area))
    title = _render_rate(scene, "Rows/s", scene.cluster.records_per_s)
    return _draw_with_axis(scene, Panel(title, lines, render_plain(note, "quiet")), area)


def draw_task_graph(scene: Scene, area: Area) -> Lines:
    """Draw the runs that end per second, and how many of them fail."""
    height = _count_plot_lines(area)
    has_two_graphs = height >= MIN_HEIGHT_FOR_FAILURES

    def build_stack(sample: Sample) -> Stack | None:
        if sample.tasks is None:
            return None
        failed = 0.0 if has_two_graphs or not _has_bands(scene) else min(sample.failed or 0.0, sample.tasks)
        return Stack([("bad", failed), ("good", sample.tasks - failed)], sample.missing_tasks)

    def build_failure_stack(sample: Sample) -> Stack | None:
        return None if sample.failed is None else Stack([("bad", sample.failed)])

    timeline = scene.snapshot.timeline
    failed = timeline[max(timeline)].failed if timeline else None
    failures = Text.assemble(
        ("failed/s ", "quiet"), (format_number(failed and round(failed, 1)), "bad" if failed else "")
    )
    title = _render_rate(scene, "Tasks/s", scene.cluster.tasks_per_s)
    stacks = _list_stacks(scene, area, build_stack)
    if not has_two_graphs:
        note = failures if failed is not None else Text()
        return _draw_with_axis(scene, Panel(title, _draw_plot(stacks, height), note), area)

    failure_stacks = _list_stacks(scene, area, build_failure_stack)
    peak = max((stack.total for stack in failure_stacks if stack), default=0.0)
    peak_text = render_plain(f"peak {format_number(round(peak, 1))}" if peak else "", "quiet")
    margin = " " * (SCALE_WIDTH + 1)
    lines = [
        *_draw_plot(stacks, height - 2),
        Text.assemble(margin, spread_texts(failures, peak_text, len(stacks))),
        Text.assemble(margin, *draw_stacks(failure_stacks, peak or 1.0, 1)),
    ]
    return _draw_with_axis(scene, Panel(title, lines), area)


def _has_bands(scene: Scene) -> bool:
    """Check whether the graphs have colours. Without, they show totals, because bands could not be told apart."""
    return scene.terminal.is_unicode and bool(scene.terminal.colours) and not scene.describe_age("overview")


def _render_rate(scene: Scene, name: str, rate: float) -> Text:
    without = render_plain(f"without {scene.unseen}", "warn") if scene.unseen else ""
    return join_texts([render_plain(f"{name} {format_number(rate)}", "strong"), without])


def _count_plot_lines(area: Area) -> int:
    """The time axis is in the bottom border, or else takes a line."""
    return max(1, area.inner_height if area.is_boxed else area.inner_height - 1)


def _list_stacks(scene: Scene, area: Area, build_stack: Callable[[Sample], Stack | None]) -> list[Stack | None]:
    """Return a stack for each column. A step of which nothing is known repeats the one before it as missing.

    Returns None for the steps before the first known one.
    """
    timeline = scene.snapshot.timeline
    last = int(scene.mesh_time // STEP)
    if timeline and not scene.describe_age("overview"):  # the present step may not have its sample yet
        last = max(timeline)

    stacks: list[Stack | None] = []
    previous: Stack | None = None
    for step in range(last - (area.inner_width - SCALE_WIDTH - 1) + 1, last + 1):
        stack = build_stack(timeline[step]) if step in timeline else None
        if stack is None and previous is not None:
            stack = Stack(missing=previous.total or math.ulp(0))
        stacks.append(stack)
        previous = stack
    return stacks


def round_up(value: float) -> float:
    """Return the top of a scale: the least round number that is not below `value`, and at least 1."""
    magnitude = 10 ** math.floor(math.log10(max(1.0, value)))
    return float(next(number * magnitude for number in _ROUND_NUMBERS if number * magnitude >= value))


def _draw_plot(stacks: Sequence[Stack | None], height: int) -> Lines:
    """Draw the stacks with their scale."""
    top = round_up(max((stack.total for stack in stacks if stack), default=0.0))
    marks = {height - 1: 0.0, 0: top}
    if height >= 5 and height % 2:  # only then a line is in the middle
        marks[height // 2] = top / 2

    lines = []
    for number, line in enumerate(draw_stacks(stacks, top, height)):
        mark = render_plain(format_round_number(marks[number]) if number in marks else "", "quiet")
        lines.append(Text.assemble(fit_text(mark, SCALE_WIDTH, is_right_aligned=True), " ", line))
    return lines


def draw_stacks(stacks: Sequence[Stack | None], top: float, height: int) -> Lines:
    """Draw a column for each stack, in `height` lines that reach up to the value `top`."""
    columns = [_draw_column(stack, top, height) for stack in stacks]
    lines = []
    for level in reversed(range(height)):
        runs = itertools.groupby((column[level] for column in columns), key=lambda cell: cell[1])
        lines.append(Text.assemble(*(("".join(cell[0] for cell in cells), style) for style, cells in runs)))
    return lines


def _draw_column(stack: Stack | None, top: float, height: int) -> list[tuple[str, str]]:
    """Return the character and the style of each cell, from the bottom up."""
    cells = [(" ", "")] * height
    if stack is None:
        return cells

    # The fill of each eighth of a cell. Any value above zero gets at least one.
    eighths: list[str] = []
    total = 0.0
    for fill, value in stack.bands:
        total += value
        if value > 0:
            end = min(8 * height, max(round(total / top * 8 * height), 1))
            eighths += [fill] * (end - len(eighths))
    if not eighths:
        cells[0] = (BLOCKS[1], "line")  # zero is a line, so that it differs from unknown

    for level in range(math.ceil(len(eighths) / 8)):
        fills = eighths[8 * level : 8 * level + 8]
        lower, upper = fills[0], fills[-1]
        if len(fills) < 8 or lower == upper:
            cells[level] = (BLOCKS[len(fills)], f"fill.{max(fills, key=fills.count)}")
        else:  # a cell has only two colours, so a thin band between them is lost
            cells[level] = (BLOCKS[fills.count(lower)], f"fill.{lower}.{upper}")

    if stack.missing:
        first = min(height - 1, max(len(eighths) // 8, 1 if eighths else 0))
        for level in range(first, max(first + 1, round(stack.total / top * height))):
            cells[level] = (HATCH, "quiet")
    return cells


def _draw_with_axis(scene: Scene, panel: Panel, area: Area) -> Lines:
    """Draw the panel of a graph, with the time axis in or above its last line."""
    width = area.inner_width - SCALE_WIDTH - 1
    minutes = width // _STEPS_PER_MINUTE
    labels = {width - len("now"): "now"}
    if minutes == 1:  # with "ago", the label would reach into "now"
        labels[width - _STEPS_PER_MINUTE] = "1 min"
    elif minutes:
        labels[width - minutes * _STEPS_PER_MINUTE] = f"{minutes} min ago"
    if minutes >= 4:
        labels[width - minutes // 2 * _STEPS_PER_MINUTE] = f"{minutes // 2} min"

    axis = Text()
    filler = "─" if area.is_boxed else " "
    offset = SCALE_WIDTH + (1 if area.is_boxed else 0)
    for position, label in sorted(labels.items()):
        axis.append(filler * (offset + position - axis.cell_len), "line")
        axis.append(f" {label} " if area.is_boxed or position + len(label) < width else f" {label}", "quiet")

    note = choose_fitting([panel.note], area.width - panel.title.cell_len - 9)
    panel = panel._replace(note=note, age=scene.describe_age("overview"))
    if not area.is_boxed:
        return draw_panel(panel._replace(lines=[*panel.lines, axis]), area)
    bottom = Text.assemble(("╰", "line"), fit_text(axis, area.width - 2), ("╯", "line"))
    return [*draw_panel(panel, area)[:-1], bottom]

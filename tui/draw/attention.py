"""Draws what needs the user's attention, and what has happened."""

import itertools
from collections.abc import Sequence

from rich.text import Text

from tui.draw.scene import Scene
from tui.model.events import Entry
from tui.model.formats import format_clock_time
from tui.model.problems import Problem
from tui.widgets.layout import (
    GLUE,
    Area,
    Lines,
    Panel,
    draw_panel,
    fade_text,
    fit_text,
    join_texts,
    render_plain,
    render_title,
    spread_texts,
    wrap_text,
)
from tui.widgets.table import describe_hidden_rows
from tui.widgets.theme import SYMBOLS

MAX_REMEDY_LINES = 3
_EVENT_SYMBOLS = SYMBOLS | {"good": "✓"}


def draw_problems(scene: Scene, area: Area, cursor: int | None, *, is_full: bool = False) -> Lines:
    """Draw the problems from the selected one on. With `is_full`, no text is shortened."""
    problems = scene.problems
    if cursor is not None and problems:
        cursor = min(cursor, len(problems) - 1)
    width, height = area.inner_width, area.inner_height

    def draw_blocks(detail_lines: int) -> list[Lines]:
        reached = problems[: max(height, (cursor or 0) + 1)]
        return [draw_problem(scene, problem, width, detail_lines, is_full=is_full) for problem in reached]

    def count_fitting(blocks: list[Lines]) -> int:
        return sum(total <= height for total in itertools.accumulate(map(len, blocks)))

    # The details get as many lines as they can without pushing a problem out.
    blocks = draw_blocks(height) if is_full else max(map(draw_blocks, (3, 2, 1)), key=count_fitting)

    first = 0
    while cursor and first < cursor and sum(map(len, blocks[first : cursor + 1])) > height:
        first += 1
    has_gaps = sum(map(len, blocks)) + len(blocks) - 1 <= height

    lines: Lines = []
    selected = range(0)
    shown = 0
    for index, block in enumerate(blocks[first:], first):
        if lines and len(lines) + len(block) > height:
            break
        if index == cursor:
            selected = range(len(lines), len(lines) + len(block))
        lines += [*block, Text()] if has_gaps else block
        shown += 1

    count = sum(problem.tone != "quiet" for problem in problems)
    is_hint_selected = cursor is not None and bool(problems)
    if not count and not is_hint_selected:
        lines = [*_draw_all_clear(scene, width), Text(), *lines]
    panel = Panel(
        render_title("Needs attention", str(count or "")),
        lines,
        more=describe_hidden_rows(first, len(problems) - first - shown),
        selected=selected,
        border="line" if cursor is None else "accent",
        age="" if scene.snapshot.trouble else scene.describe_age("overview"),
    )
    return draw_panel(panel, area)


def _draw_all_clear(scene: Scene, width: int) -> Lines:
    if scene.describe_age("overview"):
        return [render_plain("Nothing is known of the last seconds.", "warn")]
    if not scene.cluster.scanned:
        return wrap_text(render_plain("No problem is known, but not all nodes have reported.", "quiet"), width)
    verdict = scene.cluster.verdict
    headline = [] if verdict is None else wrap_text(render_plain(f"  {verdict.headline}.", "quiet"), width, indent="  ")
    return [Text.assemble(("● ", "good"), "Nothing needs you."), *headline]


def draw_problem(scene: Scene, problem: Problem, width: int, detail_lines: int, *, is_full: bool = False) -> Lines:
    """Draw the title of a problem with its age, up to `detail_lines` of its detail, and its remedy."""
    age = render_plain("" if problem.since is None else scene.format_time_since(problem.since), "quiet")
    title_lines = 1 if problem.detail and not is_full else max(2, detail_lines)
    first, *rest = wrap_text(_render_heading(problem), width - age.cell_len - 2, title_lines, indent="  ")

    detail = wrap_text(scene.render_sentence(problem.detail, "quiet"), width - 2, detail_lines)
    remedy = _draw_remedy(problem, width, detail_lines if is_full else MAX_REMEDY_LINES)
    return [spread_texts(first, age, width), *rest, *(Text.assemble("  ", line) for line in detail), *remedy]


def _render_heading(problem: Problem) -> Text:
    style = "quiet" if problem.tone == "quiet" else "strong"
    return Text.assemble((f"{SYMBOLS[problem.tone]} ", problem.tone), render_plain(problem.title, style))


def _draw_remedy(problem: Problem, width: int, height: int) -> Lines:
    """Draw a remedy. Its commands are bold, and each stays on one line if it can, so that it can be copied."""
    if not problem.remedy:
        return []

    remedy = render_plain("→ ", "accent")
    for index, part in enumerate(problem.remedy.split("`")):
        is_quoted = index % 2 == 1
        text = render_plain(part, "accent")
        if is_quoted:
            text.stylize("strong")
            if text.cell_len <= width - 4:
                text.plain = text.plain.replace(" ", GLUE)
        remedy.append_text(text)

    return [Text.assemble("  ", line) for line in wrap_text(remedy, width - 2, height, indent="  ")]


def draw_worst_problem(scene: Scene, width: int) -> Lines:
    """Draw the worst problem and its remedy without a frame, for a screen that has no room for the list."""
    problems = [problem for problem in scene.problems if problem.tone != "quiet"]
    if not problems:
        return []

    worst = problems[0]
    age = "" if worst.since is None else f"({scene.format_time_since(worst.since)})"
    heading = join_texts(
        [_render_heading(worst), render_plain(age, "quiet"), scene.render_sentence(worst.detail, "quiet")]
    )
    more = render_plain(f"+{len(problems) - 1} in :warnings" if len(problems) > 1 else "", "warn")
    lines = [spread_texts(heading, more, width - 2), *_draw_remedy(worst, width - 2, 2)]
    if scene.describe_age("overview") and not scene.snapshot.trouble:
        lines = list(map(fade_text, lines))
    return [fit_text(Text.assemble(" ", line), width) for line in lines]


def draw_joining_hints(scene: Scene, width: int) -> Lines:
    """Draw the hints without a frame while the mesh has a single node, because they say how to join the others."""
    if len(scene.cluster.nodes) > 1:
        return []

    hints = [problem for problem in scene.problems if problem.tone == "quiet"]
    lines = [line for hint in hints for line in draw_problem(scene, hint, width - 2, detail_lines=1)]
    return [fit_text(Text.assemble(" ", line), width) for line in lines]


def draw_events(scene: Scene, area: Area, cursor: int | None = None) -> Lines:
    """Draw the sum of the successes, and below it the other events, the newest first. The selected one is wrapped."""
    log = scene.snapshot.events
    times = [format_clock_time(entry.at, scene.mesh_time) for entry in log.entries[: (cursor or 0) + area.inner_height]]
    margin = max(map(len, times), default=0)

    def draw_entry(time: str, entry: Entry, height: int = 1) -> Lines:
        head = Text.assemble((time.rjust(margin), "quiet"), "  ", (_EVENT_SYMBOLS[entry.tone], entry.tone), " ")
        first, *rest = wrap_text(scene.render_sentence(entry.text), area.inner_width - head.cell_len, height)
        return [Text.assemble(head, first), *(Text.assemble(" " * head.cell_len, line) for line in rest)]

    summary = log.summarize_successes(scene.mesh_time)
    lines = draw_entry("", Entry(0, "good", summary)) if summary else []
    entries: Sequence[Entry] = log.entries
    if cursor is not None:
        cursor = min(cursor, len(entries) - 1) if entries else None
    first = max(0, (cursor or 0) - area.inner_height // 2)

    selected = range(0)
    for index, (time, entry) in list(enumerate(zip(times, entries, strict=False)))[first:]:
        block = draw_entry(time, entry, max(1, area.inner_height // 3) if index == cursor else 1)
        if index == cursor:
            selected = range(len(lines), len(lines) + len(block))
        lines += block

    if not lines:
        lines = [render_plain("Nothing has happened yet.", "quiet")]
    panel = Panel(render_title("Events"), lines, selected=selected, border="line" if cursor is None else "accent")
    return draw_panel(panel, area)

"""Draws the parts of the screen.

- state colours and progress bars
- the header: health, rates, backlog, sparkline, and the source and age of the data
- the members of the mesh: state, slots, load, disk, failures
- tasks with their progress and runs, and the streams and shards of one task
- batches, the causes of their failures, and the backlogs of rate keys
- sites
- the latest events, the help, and the bottom line
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, Group, JustifyMethod, RenderableType, RenderResult
from rich.panel import Panel
from rich.table import Column, Table
from rich.text import Text

from collect_node.plurals import format_count
from collect_node.schema.cluster import ResourceUse
from collect_node.schema.sites import Site
from collect_node.site_status import CRITICAL, PROBLEM_RULES, format_summary, summarize_sites
from tui.keys import HELP, SITES_HELP
from tui.task_batches import INCOMPLETE, CauseRow, TaskBatchRow, WarningRow, describe_rate_key
from tui.view import (
    Header,
    RunRow,
    ShardRow,
    Snapshot,
    StreamRow,
    Tab,
    TaskBatchCommand,
    TaskRow,
    UiState,
    build_site_row,
    describe_tasks,
    find_visible_rows,
    format_counts,
    format_number,
)

Row = TypeVar("Row")
Cells = list[Text | str]
COLOURS = {
    **dict.fromkeys(PROBLEM_RULES, "yellow"),
    **dict.fromkeys(CRITICAL, "red"),
    "online": "green",
    "alive": "green",
    "suspect": "yellow",
    "unreachable": "yellow",
    "dead": "red",
    "left": "bright_black",
    "running": "cyan",
    "leased": "cyan",
    "succeeded": "green",
    "finished": "green",
    "healthy": "green",
    "streaming": "green",
    "loading": "cyan",
    "retrying": "yellow",
    "stopped": "red",
    "missing": "red",
    "late": "yellow",
    "outdated": "yellow",
    "held back": "yellow",
    "blocked": "red",
    "unusual": "yellow",
    "partial": "yellow",
    "paused": "magenta",
    "failed": "red",
    "failing": "red",
    "cancelled": "bright_black",
}
RUN_MARKS = {"succeeded": "✓", "partial": "!", "failed": "✗", "cancelled": "·"}
"""They differ in shape, for terminals and readers without colours."""
BATCH_KEYS = "Enter open   p pause   r resume or retry   Tab next list   ? help   q quit"
LISTED_RUNS = 6
"""Recent runs in the row of a task."""

MAX_WARNINGS = 3
MIN_NODE_ROWS = 3
"""Neither warnings nor notes hide any of this many nodes."""
BORDER_LINES = 3
"""Lines that a list needs in addition to its rows: two borders and the column names."""
MIN_TEXT_WIDTH = 10
"""Minimum width of a truncated name or note, in characters."""
WIDE_SCREEN = 120
VERY_WIDE_SCREEN = 170
"""Terminal widths from which more columns are shown."""
ROUTE_COLUMN = "source → sink"
MIN_SCREEN_WIDTHS = {
    **dict.fromkeys(("region", "memory", "slots", "queued", "attempt", "position", "key", "buffer"), WIDE_SCREEN),
    **dict.fromkeys(("source", "sink"), VERY_WIDE_SCREEN),
    **dict.fromkeys(("mode", "pr", "scheduler"), 150),
}
"""Column -> the terminal width from which it is shown. `ROUTE_COLUMN` stands in for source and sink."""
OPTIONAL_TASK_COLUMNS = (
    "pr",
    "mode",
    "scheduler",
    "progress",
    ROUTE_COLUMN,
    "sink",
    "source",
    "rate",
    "eta",
    "rows",
    "done",
)
"""While a row is too wide, these go in this order. "done" stands in for "progress", without the bar."""
MAX_HOST_WIDTH = 12
MAX_ENDPOINT_WIDTH = 28
NUMERIC_COLUMNS = frozenset(
    {"memory", "slots", "running", "queued", "rows/s", "pr", "rows", "rate", "eta", "attempt"}
    | {"last seen", "backlog", "data age", "buffer", "dead", "disk free", "failed/h", "done", "last run", "next run"}
    | {"ended", "failed"}
)


def render_state(word: str) -> Text:
    return Text(word, style=COLOURS.get(word, ""))


def render_plain(text: str, **options: Any) -> Text:
    """Render untrusted text, without markup or control characters. `options` are those of `Text`."""
    return Text("".join(c if c.isprintable() else "·" for c in text), **options)


def render_bar(share: float | None, width: int = 16) -> Text:
    """Render a bar of `width` cells with the percentage; empty for None."""
    if share is None:
        return Text("-", style="bright_black")
    full = round(max(0.0, min(1.0, share)) * width)
    return Text.assemble(("━" * full, "green"), ("─" * (width - full), "bright_black"), f" {share:4.0%}")


def render_recent_runs(states: Sequence[str]) -> Text:
    """Render a mark for each run; "-" for none."""
    return Text.assemble(*((RUN_MARKS.get(state, "?"), COLOURS.get(state, "")) for state in states)) or Text("-")


def render_tabs(mesh_tabs: Sequence[Tab]) -> RenderableType:
    return Text("  ", no_wrap=True, overflow="ellipsis").join(
        Text.assemble(render_plain(f" {mesh_tab.title} "), style=_choose_tab_style(mesh_tab)) for mesh_tab in mesh_tabs
    )


def _choose_tab_style(mesh_tab: Tab) -> str:
    return f"{'bold red' if mesh_tab.unhealthy else 'bold green'}{' reverse' if mesh_tab.active else ''}"


def render_header(row: Header, notices: Sequence[Text]) -> RenderableType:
    line = Table.grid(expand=True, padding=(0, 2))
    for _ in range(5):
        line.add_column(no_wrap=True)
    line.add_column(justify="right", no_wrap=True, ratio=1)
    line.add_row(
        Text(row.health, style="bold red" if row.unhealthy else "bold green"),
        f"{row.tasks_per_s} tasks/s",
        f"{row.records_per_s} rows/s",
        f"backlog {row.backlog}",
        f"eta {row.eta}",
        Text(row.age, style="bold yellow" if row.stale else "bright_black"),
    )
    second = Table.grid(Column(no_wrap=True, ratio=1), Column(no_wrap=True), expand=True)
    second.add_row(Text(row.spark, style="cyan"), Text(row.source, style="bright_black"))
    return Group(line, second, Text(row.states or " ", no_wrap=True), *notices)


def render_notices(row: Header, *, height: int) -> list[Text]:
    """Render the warnings in at most `height` lines, and the hints if there is room. Omitted warnings are counted."""
    shown = list(row.warnings[: min(MAX_WARNINGS, height)])
    if omitted := len(row.warnings) - len(shown):
        shown[-1] = f"(+{omitted} in :warnings) {shown[-1]}"
    warnings = [render_plain(f"! {text}", style="yellow", no_wrap=True, overflow="ellipsis") for text in shown]
    hints = [render_plain(text, style="bright_black", no_wrap=True) for text in row.hint_lines]
    return [*warnings, *hints][:height]


@dataclass
class WrappedText:
    """A text that fills exactly `height` lines. If it needs more, the last one ends with an ellipsis."""

    text: Text
    height: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        lines = [*self.text.wrap(console, options.max_width, overflow="fold", no_wrap=False), *[Text()] * self.height]
        last = Text(" ".join(line.plain.strip() for line in lines[self.height - 1 :]).rstrip())
        last.truncate(options.max_width, overflow="ellipsis")
        yield Text("\n").join([*lines[: self.height - 1], last])


@dataclass
class Listing(Generic[Row]):
    """A framed list that shows `height` of its rows, and at least one.

    The column without a name takes the remaining width. Its text for the marked row is also shown in the lower border,
    or wrapped below the rows if it is too long for that.
    `cursor`: the row to mark, None if this list does not have the focus. `min_rows`: a long note leaves these.
    `name_share`: the most of the screen's width that the first column takes.
    """

    columns: Sequence[str]
    rows: Sequence[Row]
    render_cells: Callable[[Row], Cells]
    cursor: int | None
    title: str
    height: int
    min_rows: int = 0
    name_share: float = 1.0

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        height = max(1, self.height)
        cursor = self.cursor and min(self.cursor, len(self.rows) - 1)

        # The note of the marked row goes into the lower border, or takes lines from the rows if it is too long.
        note = Text.assemble(self.render_cells(self.rows[cursor])[-1] if self.rows and cursor is not None else "")
        is_long = note.cell_len > options.max_width - 6
        room = max(0, min(height // 2, height - self.min_rows), height - len(self.rows))
        note_height = min(room, len(note.wrap(console, options.max_width - 4))) if is_long else 0

        indexes = find_visible_rows(len(self.rows), cursor or 0, height - note_height)
        rows = {index: self.render_cells(self.rows[index]) for index in indexes}
        widths = self._compute_widths(rows.values(), options.max_width)
        table = Table(box=None, pad_edge=False, header_style="bold")
        for position, width in widths.items():
            justify: JustifyMethod = "right" if self.columns[position] in NUMERIC_COLUMNS else "left"
            table.add_column(self.columns[position], justify=justify, no_wrap=True, width=width)
        for index, cells in rows.items():
            visible = (cells[position] if position else _shorten_middle(cells[0], widths[0]) for position in widths)
            table.add_row(*visible, style="reverse" if index == cursor else "")

        body = Group(table)
        if note_height:
            body = Group(table, *[""] * (height - note_height - len(rows)), WrappedText(note, note_height))
            note = Text()
        note.truncate(options.max_width - 6, overflow="ellipsis")
        yield Panel(
            body, title=render_plain(self.title), title_align="left", subtitle=note, subtitle_align="left",
            border_style="" if self.cursor is None else "cyan", height=height + BORDER_LINES,
        )  # fmt: skip

    def _compute_widths(self, rows: Collection[Cells], screen: int) -> dict[int, int]:
        """Map each column to its width. Long names are shortened, so that states and numbers stay whole."""
        shown = {
            position: name for position, name in enumerate(self.columns) if name and _is_column_shown(name, screen)
        }
        widths = {
            position: max([len(name), *(cell_len(str(cells[position])) for cells in rows)])
            for position, name in shown.items()
        }
        widths[0] = min(widths[0], int(screen * self.name_share))
        if ROUTE_COLUMN in self.columns:
            self._drop_task_columns(widths, rows, screen)

        left = screen - 2 - sum(width + 2 for width in widths.values())
        widths[0] = min(widths[0], max(MIN_TEXT_WIDTH, widths[0] + left))
        if left > MIN_TEXT_WIDTH:  # the note gets the rest
            widths[len(self.columns) - 1] = left - 2
        return widths

    def _drop_task_columns(self, widths: dict[int, int], rows: Collection[Cells], screen: int) -> None:
        """Remove the columns without values, and then optional ones until a row fits."""
        for position in list(widths)[1:]:
            if rows and all(str(cells[position]) == "-" for cells in rows):
                del widths[position]

        # A long name may be cut to a fifth of the screen. A wide screen keeps room for the start of the notes.
        name_excess = max(0, widths[0] - screen // 5)
        note_width = max(0, screen - WIDE_SCREEN) // 2
        room = screen - 2 + name_excess - note_width

        bar, percentage = self.columns.index("progress"), self.columns.index("done")
        for name in OPTIONAL_TASK_COLUMNS:
            unused = percentage if bar in widths else None
            if sum(width + 2 for position, width in widths.items() if position != unused) <= room:
                break
            widths.pop(self.columns.index(name), None)
        if bar in widths:
            widths.pop(percentage, None)


def _is_column_shown(name: str, screen: int) -> bool:
    return screen < VERY_WIDE_SCREEN if name == ROUTE_COLUMN else screen >= MIN_SCREEN_WIDTHS.get(name, 0)


def _shorten_middle(name: Text | str, width: int) -> Text | str:
    """Shorten a name by cutting out its middle, because ids differ at their ends."""
    return name if len(name) <= width else Text.assemble(name[: (width - 1) // 2], "…", name[-(width // 2) :])


def render_members(rows: Sequence[RunRow], ui: UiState, *, height: int) -> Listing[RunRow]:
    columns = (
        "name",
        "state",
        "region",
        "cpu",
        "memory",
        "disk free",
        "slots",
        "running",
        "queued",
        "rows/s",
        "failed/h",
        "",
    )
    title = f"nodes  {format_counts(row.state for row in rows)}"
    cursor = ui.cursor if ui.focus == "members" else None
    return Listing(columns, rows, _render_member_cells, cursor, title, height, min_rows=MIN_NODE_ROWS)


def _render_member_cells(row: RunRow) -> Cells:
    disk = Text(row.disk_free, style="red" if row.is_disk_low else "")
    failures = Text(format_number(row.failures), style="red" if row.failures else "")
    load = (render_bar(row.cpu, 4), row.memory, disk, row.slots, row.running, row.queued, row.rate, failures)
    return [render_plain(row.name), render_state(row.state), render_plain(row.region), *load, render_plain(row.note)]


def render_tasks(rows: Sequence[TaskRow], ui: UiState, *, height: int, title: str) -> Listing[TaskRow]:
    cursor = ui.cursor if ui.focus == "tasks" else None
    if rows and all(row.is_batched for row in rows):
        # They differ only in what they fetch and in how they end, so that gets the room.
        name_share = 0.4 if any(row.note for row in rows) else 1.0
        render_cells = partial(_render_batched_task_cells, marks=ui.marks)
        return Listing(("task", "status", ""), rows, render_cells, cursor, title, height, name_share=name_share)

    columns = (
        "task",
        "status",
        ROUTE_COLUMN,
        "source",
        "sink",
        "mode",
        "pr",
        "progress",
        "done",
        "rows",
        "rate",
        "eta",
        "host",
        "recent",
        "last run",
        "next run",
        "scheduler",
        "",
    )
    return Listing(columns, rows, lambda row: _render_task_cells(row, ui.marks), cursor, title, height)


def _render_task_name(row: TaskRow, marks: frozenset[str]) -> Text:
    return Text.assemble(("● " if row.id in marks else "", "bold yellow"), render_plain(row.name))


def _render_batched_task_cells(row: TaskRow, marks: frozenset[str]) -> Cells:
    return [_render_task_name(row, marks), render_state(row.state), render_plain(row.note)]


def _render_task_cells(row: TaskRow, marks: frozenset[str]) -> Cells:
    progress = render_state(row.trouble) if row.trouble else render_bar(row.progress, 8)
    done = progress if row.trouble or row.progress is None else f"{row.progress:.0%}"
    figures = (row.mode, row.priority, progress, done, row.records, row.rate, row.eta)
    host = _shorten_middle(render_plain(row.host), MAX_HOST_WIDTH)
    runs = (host, render_recent_runs(row.recent[-LISTED_RUNS:]), row.last_run, row.next_run)
    name = _render_task_name(row, marks)
    ends = (_shorten_middle(render_plain(text), MAX_ENDPOINT_WIDTH) for text in (row.route, row.source, row.sink))
    return [name, render_state(row.state), *ends, *figures, *runs, render_plain(row.steward), render_plain(row.note)]


def render_batches(rows: Sequence[TaskBatchRow], ui: UiState, *, height: int, complete: bool) -> Listing[TaskBatchRow]:
    columns = ("batch", "state", "progress", "ended", "failed", "rate", "eta", "")
    title = "batches" if complete else f"batches  {INCOMPLETE}"
    cursor = ui.cursor if ui.focus == "batches" else None
    return Listing(columns, rows, _render_batch_cells, cursor, title, height, min_rows=height)


def _render_batch_cells(row: TaskBatchRow) -> Cells:
    failed = Text(format_number(row.failed), style="red" if row.failed else "")
    progress = (render_bar(row.progress, 8), row.ended, failed, row.rate, row.eta)
    return [render_plain(row.name), render_state(row.state), *progress, row.note]


def render_causes(rows: Sequence[CauseRow], *, height: int, cursor: int | None) -> Listing[CauseRow]:
    def render_cells(row: CauseRow) -> Cells:
        return [Text(f"{row.tasks:,}", style="red"), render_plain(row.text)]

    return Listing(("failed", ""), rows, render_cells, cursor, "failures by cause", height, min_rows=height)


def render_cause_lines(rows: Sequence[CauseRow], *, height: int) -> list[Text]:
    lines = [Text.assemble((f"{row.tasks:,} failed", "red"), "  ", render_plain(row.text)) for row in rows]
    return _limit_lines(lines, height, ":failures")


def render_warning_lines(rows: Sequence[WarningRow], *, height: int) -> list[Text]:
    lines = [Text.assemble((row.label, "yellow"), "  ", render_plain(row.text)) for row in rows]
    return _limit_lines(lines, height, "`task batch`")


def render_rate_key_lines(uses: Sequence[ResourceUse], *, height: int) -> list[Text]:
    lines = [Text.assemble(("rate key ", "cyan"), render_plain(describe_rate_key(use))) for use in uses]
    return _limit_lines(lines, height, ":rates")


def _limit_lines(lines: list[Text], height: int, place: str) -> list[Text]:
    """Keep the first `height` lines, and count the others. `place`: the view or command that lists them all."""
    shown = lines[: max(0, height)]
    if shown and len(lines) > len(shown):
        shown[-1] = Text.assemble((f"(+{len(lines) - len(shown)} in {place}) ", "bright_black"), shown[-1])
    return [Text.assemble(" ", line, no_wrap=True, overflow="ellipsis") for line in shown]


def render_streams(rows: Sequence[StreamRow], *, height: int, cursor: int | None) -> Listing[StreamRow]:
    columns = ("table", "status", "read", "key", "cursor", "rows", "lag", "")
    title = f"tables  {format_counts(row.state for row in rows)}"
    return Listing(columns, rows, _render_stream_cells, cursor, title, height)


def _render_stream_cells(row: StreamRow) -> Cells:
    details = map(render_plain, (row.mode, row.key, row.cursor, row.records, row.lag, row.note))
    return [render_plain(row.name), render_state(row.state), *details]


def render_shards(
    rows: Sequence[ShardRow], states: Mapping[str, int], *, height: int, cursor: int | None
) -> Listing[ShardRow]:
    """Render the list of shards. `states`: the counts over all shards. `rows` may hold only the first shards."""
    columns = ("shard", "state", "node", "attempt", "from .. to", "position", "rows", "")
    title = "  ".join(["shards", *(f"{count:,} {name}" for name, count in states.items())])
    return Listing(columns, rows, _render_shard_cells, cursor, title, height)


def _render_shard_cells(row: ShardRow) -> Cells:
    details = (render_plain(row.node), row.attempt, render_plain(row.span), render_plain(row.position))
    return [render_plain(row.id), render_state(row.state), *details, row.records, render_plain(row.error)]


def render_sites(sites: Sequence[Site], as_of: str, *, height: int, cursor: int | None) -> Listing[Site]:
    def render_cells(site: Site) -> Cells:
        name, status, *details = build_site_row(site, as_of)
        return [render_plain(name), render_state(status), *map(render_plain, details)]

    columns = ("site", "status", "last seen", "tasks", "backlog", "data age", "buffer", "dead", "")
    return Listing(columns, sites, render_cells, cursor, format_summary(summarize_sites(sites)), height)


def render_events(lines: Sequence[str], *, height: int) -> Panel:
    texts = [render_plain(line) for line in lines[-height:]] or [Text("none yet", style="bright_black")]
    visible = Text("\n", no_wrap=True, overflow="ellipsis").join(texts)
    return Panel(visible, title="events", title_align="left", height=height + 2)


def render_help(*, has_sites: bool = False) -> Panel:
    table = Table.grid(padding=(0, 3))
    keys = HELP + SITES_HELP if has_sites else HELP
    for key, text in keys:
        table.add_row(Text(key, style="bold cyan"), text)
    return Panel(table, title="keys", title_align="left")


def render_status_line(ui: UiState, snapshot: Snapshot) -> Text:
    return render_plain(
        _format_status_line(ui, snapshot),
        style="bold yellow" if ui.unconfirmed else "",
        no_wrap=True,
        overflow="ellipsis",
    )


def _format_status_line(ui: UiState, snapshot: Snapshot) -> str:
    """Return the first that applies: a question, the text being typed, a message, or the keys."""
    if isinstance(ui.unconfirmed, TaskBatchCommand):
        return f"{_format_batch_question(ui.unconfirmed)}  y: yes, any other key: no"
    if ui.unconfirmed is not None:
        action, refs, site, _ = ui.unconfirmed
        what = f"set {action} for" if "=" in action else action
        if action == "cancel-run":
            what = "cancel the current run of"
        effect = " That ends the schedule." if action == "cancel" else ""
        place = f" at {site}" if site else ""
        return f"{what} {describe_tasks(snapshot, refs)}{place}?{effect}  y: yes, any other key: no"
    if ui.typing is not None:
        return f"/{ui.typing}▏"
    if ui.command is not None:
        return f":{ui.command}▏"
    if ui.focus in ("batches", "causes") and ui.page is None:
        return ui.message or BATCH_KEYS

    chosen = {"sort": ui.sort, "filter": ui.filter, "tenant": ui.tenant, "marked": len(ui.marks)}
    parts = ["Esc back"] if ui.page else [f"{name}: {value}" for name, value in chosen.items() if value]
    return ui.message or "   ".join([*parts, "? help", "q quit", "w why", "/ filter", ": views"])


def _format_batch_question(command: TaskBatchCommand) -> str:
    tasks = format_count(command.tasks, "failed task" if command.action == "retry" else "task")
    return f"{command.action} {tasks} {'with this cause' if command.cause else f'of {command.batch.name}'}?"

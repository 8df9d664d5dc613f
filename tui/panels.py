"""Draws the parts of the screen.

- state colours and progress bars
- the header: health, rates, backlog, sparkline, and the source and age of the data
- the members of the mesh: state, slots, load
- tasks with their progress, and the shards of one task
- the latest events, the help, and the bottom line
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, Group, JustifyMethod, RenderableType, RenderResult
from rich.panel import Panel
from rich.table import Column, Table
from rich.text import Text

from tui.keys import HELP
from tui.view import (
    Header,
    MemberRow,
    ShardRow,
    Snapshot,
    Tab,
    TaskRow,
    UiState,
    describe_tasks,
    find_visible_rows,
    format_counts,
)

COLOURS = {
    "alive": "green",
    "suspect": "yellow",
    "dead": "red",
    "left": "bright_black",
    "running": "cyan",
    "leased": "cyan",
    "succeeded": "green",
    "late": "red",
    "blocked": "red",
    "unusual": "yellow",
    "partial": "yellow",
    "paused": "magenta",
    "failed": "red",
    "cancelled": "bright_black",
}

BORDER_LINES = 3
"""Lines that a list needs in addition to its rows: two borders and the column names."""
MIN_TEXT_WIDTH = 10
"""Minimum width of a truncated name or note, in characters."""
WIDE_SCREEN = 120
"""The terminal width from which the columns in `OPTIONAL_COLUMNS` are shown."""
OPTIONAL_COLUMNS = frozenset({"region", "memory", "slots", "queued", "mode", "pr", "steward", "attempt", "position"})
NUMERIC_COLUMNS = frozenset(
    {"memory", "slots", "running", "queued", "records/s", "pr", "records", "rate", "eta", "attempt"}
)


def render_state(word: str) -> Text:
    return Text(word, style=COLOURS.get(word, ""))


def render_plain(text: str) -> Text:
    """Render untrusted text, without markup or control characters that the terminal would interpret."""
    return Text("".join(c if c.isprintable() else "·" for c in text))


def render_bar(share: float | None, width: int = 16) -> Text:
    """Render a bar of `width` cells with the percentage; empty for None."""
    if share is None:
        return Text("-", style="bright_black")
    full = round(max(0.0, min(1.0, share)) * width)
    return Text.assemble(("━" * full, "green"), ("─" * (width - full), "bright_black"), f" {share:4.0%}")


def render_tabs(mesh_tabs: Sequence[Tab]) -> RenderableType:
    line = Text("  ", no_wrap=True, overflow="ellipsis").join(
        Text.assemble(render_plain(f" {mesh_tab.title} "), style=_choose_tab_style(mesh_tab)) for mesh_tab in mesh_tabs
    )
    line.no_wrap, line.overflow = True, "ellipsis"
    return line


def _choose_tab_style(mesh_tab: Tab) -> str:
    return f"{'bold red' if mesh_tab.unhealthy else 'bold green'}{' reverse' if mesh_tab.active else ''}"


def render_header(row: Header) -> RenderableType:
    line = Table.grid(expand=True, padding=(0, 2))
    for _ in range(5):
        line.add_column(no_wrap=True)
    line.add_column(justify="right", no_wrap=True, ratio=1)
    line.add_row(
        Text(row.health, style="bold red" if row.unhealthy else "bold green"),
        f"{row.tasks_per_s} tasks/s",
        f"{row.records_per_s} records/s",
        f"backlog {row.backlog}",
        f"eta {row.eta}",
        Text(row.age, style="bold yellow" if row.stale else "bright_black"),
    )
    second = Table.grid(Column(no_wrap=True, ratio=1), Column(no_wrap=True), expand=True)
    second.add_row(Text(row.spark, style="cyan"), Text(row.source, style="bright_black"))
    lines: list[RenderableType] = [line, second]
    lines.append(Text(row.states or " ", no_wrap=True))
    for warning in row.warnings[:3]:
        text = render_plain("! " + warning)
        text.stylize("yellow")
        text.no_wrap = True
        lines.append(text)
    return Group(*lines)


@dataclass
class Listing:
    """A framed list with room for `height` rows. Each row has its number and its cells.

    The column without a name takes the remaining width. Its text for the marked row is also shown in the lower border.
    `cursor`: the row to mark, None if this list does not have the focus.
    """

    columns: Sequence[str]
    rows: Sequence[tuple[int, Sequence[Text | str]]]
    cursor: int | None
    title: str
    height: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        widths = self._compute_widths(options.max_width)
        table = Table(box=None, pad_edge=False, header_style="bold")
        for position, width in widths.items():
            justify: JustifyMethod = "right" if self.columns[position] in NUMERIC_COLUMNS else "left"
            table.add_column(self.columns[position], justify=justify, no_wrap=True, width=width)
        for index, cells in self.rows:
            visible = (cells[position] if position else _shorten_middle(cells[0], widths[0]) for position in widths)
            table.add_row(*visible, style="reverse" if index == self.cursor else "")
        note = Text.assemble(*(cells[-1] for index, cells in self.rows if index == self.cursor))
        note.truncate(options.max_width - 6, overflow="ellipsis")
        yield Panel(
            table, title=render_plain(self.title), title_align="left", subtitle=note, subtitle_align="left",
            border_style="" if self.cursor is None else "cyan", height=self.height + BORDER_LINES,
        )  # fmt: skip

    def _compute_widths(self, screen: int) -> dict[int, int]:
        """Map each column to its width. Long names are shortened, so that states and numbers stay whole."""
        widths = {
            position: max([len(name), *(len(cells[position]) for _, cells in self.rows)])
            for position, name in enumerate(self.columns)
            if name and (screen >= WIDE_SCREEN or name not in OPTIONAL_COLUMNS)
        }
        left = screen - 2 - sum(width + 2 for width in widths.values())
        widths[0] = min(widths[0], max(MIN_TEXT_WIDTH, widths[0] + left))
        return widths | ({len(self.columns) - 1: left - 2} if left > MIN_TEXT_WIDTH else {})


def _shorten_middle(name: Text | str, width: int) -> Text | str:
    """Shorten a name by cutting out its middle, because ids differ at their ends."""
    return name if len(name) <= width else Text.assemble(name[: (width - 1) // 2], "…", name[-(width // 2) :])


def render_members(rows: Sequence[MemberRow], *, height: int, cursor: int | None) -> Listing:
    columns = ("name", "state", "region", "cpu", "memory", "slots", "running", "queued", "records/s", "")
    visible = [
        (position, _render_member_cells(rows[position]))
        for position in find_visible_rows(len(rows), cursor or 0, height)
    ]
    return Listing(
        columns, visible, height=height, cursor=cursor, title=f"members  {format_counts(row.state for row in rows)}"
    )


def _render_member_cells(row: MemberRow) -> list[Text | str]:
    load = (row.memory, row.slots, row.running, row.queued, row.rate)
    return [
        render_plain(row.name),
        render_state(row.state),
        render_plain(row.region),
        render_bar(row.cpu, 8),
        *load,
        render_plain(row.note),
    ]


def render_tasks(
    rows: Sequence[TaskRow], *, height: int, cursor: int | None, title: str, marks: frozenset[str]
) -> Listing:
    columns = ("task", "state", "mode", "pr", "progress", "records", "rate", "eta", "steward", "")
    visible = [
        (position, _render_task_cells(rows[position], marks))
        for position in find_visible_rows(len(rows), cursor or 0, height)
    ]
    return Listing(columns, visible, height=height, cursor=cursor, title=title)


def _render_task_cells(row: TaskRow, marks: frozenset[str]) -> list[Text | str]:
    facts = (
        row.mode,
        row.priority,
        render_state(row.trouble) if row.trouble else render_bar(row.progress, 8),
        row.records,
        row.rate,
        row.eta,
    )
    name = Text.assemble(("● " if row.id in marks else "", "bold yellow"), render_plain(row.name))
    return [name, render_state(row.state), *facts, render_plain(row.steward), render_plain(row.note)]


def render_shards(rows: Sequence[ShardRow], states: Mapping[str, int], *, height: int, cursor: int) -> Listing:
    """`states`: the counts over all shards. `rows` may hold only the first shards."""
    columns = ("shard", "state", "node", "attempt", "from .. to", "position", "records", "")
    visible = [
        (position, _render_shard_cells(rows[position])) for position in find_visible_rows(len(rows), cursor, height)
    ]
    title = "  ".join(["shards", *(f"{count:,} {name}" for name, count in states.items())])
    return Listing(columns, visible, height=height, cursor=cursor, title=title)


def _render_shard_cells(row: ShardRow) -> list[Text | str]:
    details = (render_plain(row.node), row.attempt, render_plain(row.span), render_plain(row.position))
    return [render_plain(row.id), render_state(row.state), *details, row.records, render_plain(row.error)]


def render_events(lines: Sequence[str], *, height: int) -> Panel:
    visible = (
        Text("\n").join(render_plain(line) for line in lines[-height:])
        if lines
        else Text("none yet", style="bright_black")
    )
    visible.no_wrap = True
    visible.overflow = "ellipsis"
    return Panel(visible, title="events", title_align="left", height=height + 2)


def render_help() -> Panel:
    table = Table.grid(padding=(0, 3))
    for key, text in HELP:
        table.add_row(Text(key, style="bold cyan"), text)
    return Panel(table, title="keys", title_align="left")


def render_status_line(ui: UiState, snapshot: Snapshot) -> Text:
    line = render_plain(_format_status_line(ui, snapshot))
    line.no_wrap, line.overflow, line.style = True, "ellipsis", "bold yellow" if ui.unconfirmed else ""
    return line


def _format_status_line(ui: UiState, snapshot: Snapshot) -> str:
    """Return the first that applies: a question, the text being typed, a message, or the keys."""
    if ui.unconfirmed is not None:
        action, refs = ui.unconfirmed
        what = f"set {action} for" if "=" in action else action
        return f"{what} {describe_tasks(snapshot, refs)}?  y: yes, any other key: no"
    if ui.typing is not None:
        return f"/{ui.typing}▏"
    if ui.command is not None:
        return f":{ui.command}▏"
    chosen = {
        "sort": ui.sort,
        "filter": ui.filter,
        "tenant": ui.tenant,
        "marked": len(ui.marks),
    }
    parts = ["Esc back"] if ui.page else [f"{name}: {value}" for name, value in chosen.items() if value]
    return ui.message or "   ".join([*parts, "? help", "q quit", "w why", "/ filter", ": views"])

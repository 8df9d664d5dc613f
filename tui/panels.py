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
from tui.view import Header, Looking, MemberRow, ShardRow, Snapshot, Tab, TaskRow, counts, named, window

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

FRAME = 3
"""Lines that a list needs in addition to its rows: two borders and the column names."""
SHORTEST = 10
"""Minimum width of a truncated name or note, in characters."""
WIDE = 120
"""The terminal width from which the columns in `SPARE` are shown."""
SPARE = frozenset({"region", "memory", "slots", "queued", "mode", "pr", "steward", "attempt", "position"})
NUMBERS = frozenset({"memory", "slots", "running", "queued", "records/s", "pr", "records", "rate", "eta", "attempt"})


def state(word: str) -> Text:
    return Text(word, style=COLOURS.get(word, ""))


def plain(text: str) -> Text:
    """Untrusted text, without markup or control characters that the terminal would interpret."""
    return Text("".join(c if c.isprintable() else "·" for c in text))


def bar(share: float | None, width: int = 16) -> Text:
    """A bar of `width` cells with the percentage; empty for None."""
    if share is None:
        return Text("-", style="bright_black")
    full = round(max(0.0, min(1.0, share)) * width)
    return Text.assemble(("━" * full, "green"), ("─" * (width - full), "bright_black"), f" {share:4.0%}")


def tabs(several: Sequence[Tab]) -> RenderableType:
    """The tabs, on one line."""
    line = Text("  ", no_wrap=True, overflow="ellipsis").join(
        Text.assemble(plain(f" {one.title} "), style=_style(one)) for one in several
    )
    line.no_wrap, line.overflow = True, "ellipsis"
    return line


def _style(one: Tab) -> str:
    return f"{'bold red' if one.sick else 'bold green'}{' reverse' if one.here else ''}"


def header(row: Header) -> RenderableType:
    line = Table.grid(expand=True, padding=(0, 2))
    for _ in range(5):
        line.add_column(no_wrap=True)
    line.add_column(justify="right", no_wrap=True, ratio=1)
    line.add_row(
        Text(row.health, style="bold red" if row.sick else "bold green"),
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
        text = plain("! " + warning)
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
        widths = self._widths(options.max_width)
        table = Table(box=None, pad_edge=False, header_style="bold")
        for at, width in widths.items():
            justify: JustifyMethod = "right" if self.columns[at] in NUMBERS else "left"
            table.add_column(self.columns[at], justify=justify, no_wrap=True, width=width)
        for index, cells in self.rows:
            shown = (cells[at] if at else _shortened(cells[0], widths[0]) for at in widths)
            table.add_row(*shown, style="reverse" if index == self.cursor else "")
        note = Text.assemble(*(cells[-1] for index, cells in self.rows if index == self.cursor))
        note.truncate(options.max_width - 6, overflow="ellipsis")
        yield Panel(
            table, title=plain(self.title), title_align="left", subtitle=note, subtitle_align="left",
            border_style="" if self.cursor is None else "cyan", height=self.height + FRAME,
        )  # fmt: skip

    def _widths(self, screen: int) -> dict[int, int]:
        """Column -> its width. Long names give way, so that states and numbers stay whole."""
        widths = {
            at: max([len(name), *(len(cells[at]) for _, cells in self.rows)])
            for at, name in enumerate(self.columns)
            if name and (screen >= WIDE or name not in SPARE)
        }
        left = screen - 2 - sum(width + 2 for width in widths.values())
        widths[0] = min(widths[0], max(SHORTEST, widths[0] + left))
        return widths | ({len(self.columns) - 1: left - 2} if left > SHORTEST else {})


def _shortened(name: Text | str, width: int) -> Text | str:
    """Shorten a name by cutting out its middle, because ids differ at their ends."""
    return name if len(name) <= width else Text.assemble(name[: (width - 1) // 2], "…", name[-(width // 2) :])


def members(rows: Sequence[MemberRow], *, height: int, cursor: int | None) -> Listing:
    columns = ("name", "state", "region", "cpu", "memory", "slots", "running", "queued", "records/s", "")
    shown = [(at, _member(rows[at])) for at in window(len(rows), cursor or 0, height)]
    return Listing(columns, shown, height=height, cursor=cursor, title=f"members  {counts(row.state for row in rows)}")


def _member(row: MemberRow) -> list[Text | str]:
    load = (row.memory, row.slots, row.running, row.queued, row.rate)
    return [plain(row.name), state(row.state), plain(row.region), bar(row.cpu, 8), *load, plain(row.note)]


def tasks(rows: Sequence[TaskRow], *, height: int, cursor: int | None, title: str, marks: frozenset[str]) -> Listing:
    columns = ("task", "state", "mode", "pr", "progress", "records", "rate", "eta", "steward", "")
    shown = [(at, _task(rows[at], marks)) for at in window(len(rows), cursor or 0, height)]
    return Listing(columns, shown, height=height, cursor=cursor, title=title)


def _task(row: TaskRow, marks: frozenset[str]) -> list[Text | str]:
    facts = (
        row.mode,
        row.priority,
        state(row.trouble) if row.trouble else bar(row.progress, 8),
        row.records,
        row.rate,
        row.eta,
    )
    name = Text.assemble(("● " if row.id in marks else "", "bold yellow"), plain(row.name))
    return [name, state(row.state), *facts, plain(row.steward), plain(row.note)]


def shards(rows: Sequence[ShardRow], states: Mapping[str, int], *, height: int, cursor: int) -> Listing:
    """`states`: the counts over all shards. `rows` may hold only the first shards."""
    columns = ("shard", "state", "node", "attempt", "from .. to", "position", "records", "")
    shown = [(at, _shard(rows[at])) for at in window(len(rows), cursor, height)]
    title = "  ".join(["shards", *(f"{count:,} {name}" for name, count in states.items())])
    return Listing(columns, shown, height=height, cursor=cursor, title=title)


def _shard(row: ShardRow) -> list[Text | str]:
    place = (plain(row.node), row.attempt, plain(row.span), plain(row.position))
    return [plain(row.id), state(row.state), *place, row.records, plain(row.error)]


def events(lines: Sequence[str], *, height: int) -> Panel:
    shown = (
        Text("\n").join(plain(line) for line in lines[-height:]) if lines else Text("none yet", style="bright_black")
    )
    shown.no_wrap = True
    shown.overflow = "ellipsis"
    return Panel(shown, title="events", title_align="left", height=height + 2)


def help_page() -> Panel:
    table = Table.grid(padding=(0, 3))
    for key, text in HELP:
        table.add_row(Text(key, style="bold cyan"), text)
    return Panel(table, title="keys", title_align="left")


def bottom(looking: Looking, snapshot: Snapshot) -> Text:
    """The bottom line."""
    line = plain(_bottom(looking, snapshot))
    line.no_wrap, line.overflow, line.style = True, "ellipsis", "bold yellow" if looking.asking else ""
    return line


def _bottom(looking: Looking, snapshot: Snapshot) -> str:
    """A question, what is being typed, a message, or the keys; in this order."""
    if looking.asking is not None:
        action, refs = looking.asking
        what = f"set {action} for" if "=" in action else action
        return f"{what} {named(snapshot, refs)}?  y: yes, any other key: no"
    if looking.typing is not None:
        return f"/{looking.typing}▏"
    if looking.command is not None:
        return f":{looking.command}▏"
    chosen = {
        "sort": looking.sort,
        "filter": looking.filter,
        "tenant": looking.tenant,
        "marked": len(looking.marks),
    }
    parts = ["Esc back"] if looking.page else [f"{name}: {value}" for name, value in chosen.items() if value]
    return looking.message or "   ".join([*parts, "? help", "q quit", "w why", "/ filter", ": views"])

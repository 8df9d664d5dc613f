"""Which colour a state has, and how a share is drawn as a bar.

The top lines: health, rates, backlog, sparkline, the source and the age of what is shown.

The members of the mesh: state, slots, load.

Tasks with their progress, and the shards of one.

The last events, the help, and the bottom line.
"""

from collections.abc import Mapping, Sequence

from rich.console import Console, ConsoleOptions, Group, JustifyMethod, RenderableType, RenderResult
from rich.panel import Panel
from rich.table import Table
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
    "partial": "yellow",
    "paused": "magenta",
    "failed": "red",
    "cancelled": "bright_black",
}

WIDE = 100
"""Characters of a terminal that has room for the columns in `SPARE`."""
SPARE = frozenset({"region", "memory", "slots", "queued", "mode", "pr", "steward", "attempt", "position"})
NUMBERS = frozenset(
    {"memory", "slots", "running", "queued", "records/s", "pr", "records", "rate", "eta", "attempt"}
)


def state(word: str) -> Text:
    return Text(word, style=COLOURS.get(word, ""))


def plain(text: str) -> Text:
    """Text from elsewhere: no markup, and no control characters that the terminal would obey."""
    return Text("".join(c if c.isprintable() else "·" for c in text))


def bar(share: float | None, width: int = 16) -> Text:
    """A bar of `width` cells with the percentage; empty for None."""
    if share is None:
        return Text("-", style="bright_black")
    full = round(max(0.0, min(1.0, share)) * width)
    return Text.assemble(("━" * full, "green"), ("━" * (width - full), "bright_black"), f" {share:4.0%}")


def tabs(several: Sequence[Tab]) -> RenderableType:
    """One line."""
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
        Text(f"{row.source}  {row.age}", style="bold yellow" if row.stale else "bright_black"),
    )
    lines: list[RenderableType] = [line, Text(row.spark or " ", style="cyan", no_wrap=True)]
    lines.append(Text(row.states or " ", no_wrap=True))
    for warning in row.warnings[:3]:
        text = plain("! " + warning)
        text.stylize("yellow")
        text.no_wrap = True
        lines.append(text)
    return Group(*lines)


class Listing:
    """A framed list. Each row has its number and its cells.

    The column without a name takes the room that is left. `cursor`: the row to mark, None if this list has not the
    focus.
    """

    def __init__(
        self,
        columns: Sequence[str],
        rows: Sequence[tuple[int, Sequence[RenderableType]]],
        *,
        cursor: int | None,
        title: str,
    ) -> None:
        self.columns, self.rows, self.cursor, self.title = columns, rows, cursor, title

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        wide = options.max_width >= WIDE
        kept = [at for at, name in enumerate(self.columns) if wide or name not in SPARE]
        table = Table(expand=True, box=None, pad_edge=False, header_style="bold")
        for name in (self.columns[at] for at in kept):
            justify: JustifyMethod = "right" if name in NUMBERS else "left"
            table.add_column(name, justify=justify, no_wrap=True, ratio=None if name else 1)
        for index, cells in self.rows:
            table.add_row(*(cells[at] for at in kept), style="reverse" if index == self.cursor else "")
        border = "" if self.cursor is None else "cyan"
        yield Panel(table, title=plain(self.title), title_align="left", border_style=border)


def members(rows: Sequence[MemberRow], *, height: int, cursor: int | None) -> Listing:
    columns = ("name", "state", "region", "cpu", "memory", "slots", "running", "queued", "records/s", "")
    shown = [(at, _member(rows[at])) for at in window(len(rows), cursor or 0, height)]
    return Listing(columns, shown, cursor=cursor, title=f"members  {counts(row.state for row in rows)}")


def _member(row: MemberRow) -> list[RenderableType]:
    load = (row.memory, row.slots, row.running, row.queued, row.rate)
    return [plain(row.name), state(row.state), plain(row.region), bar(row.cpu, 8), *load, plain(row.note)]


def tasks(
    rows: Sequence[TaskRow], *, height: int, cursor: int | None, title: str, marks: frozenset[str]
) -> Listing:
    columns = ("task", "state", "mode", "pr", "progress", "records", "rate", "eta", "steward", "")
    shown = [(at, _task(rows[at], marks)) for at in window(len(rows), cursor or 0, height)]
    return Listing(columns, shown, cursor=cursor, title=title)


def _task(row: TaskRow, marks: frozenset[str]) -> list[RenderableType]:
    facts = (row.mode, row.priority, bar(row.progress, 10), row.records, row.rate, row.eta)
    name = Text.assemble(("● " if row.id in marks else "", "bold yellow"), plain(row.name))
    return [name, state(row.state), *facts, plain(row.steward), plain(row.note)]


def shards(rows: Sequence[ShardRow], states: Mapping[str, int], *, height: int, cursor: int) -> Listing:
    """`states`: of all shards. The rows may be only the first."""
    columns = ("shard", "state", "node", "attempt", "from .. to", "position", "records", "")
    shown = [(at, _shard(rows[at])) for at in window(len(rows), cursor, height)]
    title = "  ".join(["shards", *(f"{count:,} {name}" for name, count in states.items())])
    return Listing(columns, shown, cursor=cursor, title=title)


def _shard(row: ShardRow) -> list[RenderableType]:
    place = (plain(row.node), row.attempt, plain(row.span), plain(row.position))
    return [plain(row.id), state(row.state), *place, row.records, plain(row.error)]


def events(lines: Sequence[str], *, height: int) -> Panel:
    shown = (
        Text("\n").join(plain(line) for line in lines[-height:])
        if lines
        else Text("none yet", style="bright_black")
    )
    shown.no_wrap = True
    shown.overflow = "ellipsis"
    return Panel(shown, title="events", title_align="left")


def help_page() -> Panel:
    table = Table.grid(padding=(0, 3))
    for key, text in HELP:
        table.add_row(Text(key, style="bold cyan"), text)
    return Panel(table, title="keys", title_align="left")


def bottom(looking: Looking, snapshot: Snapshot) -> Text:
    """One line."""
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

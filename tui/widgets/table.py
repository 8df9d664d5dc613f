"""Draws tables that fit any width. Texts are shortened and columns are dropped, but a number is never cut."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

from rich.cells import cell_len
from rich.text import Text

from tui.widgets.layout import Area, Lines, Panel, fit_text, render_plain, shorten_middle, shorten_text, wrap_text

Item = TypeVar("Item")
Cell = Text | Callable[[int], Text]
"""The text of a cell, or a function that draws it for a given width."""

MIN_GAP = 2
MAX_GAP = 10
MIN_NAME_WIDTH = 8
MAX_DETAIL_LINES = 4


class Column(NamedTuple):
    """A column of a table.

    Attributes:
        is_number: Whether its cells are aligned to the right.
        drop_order: If the table is too wide, columns are dropped in this order, from 1 on. With 0, it always stays.
        min_width: The width to which its cells may be shortened. None: they may not.
        max_width: The most that a column with a `min_width` takes, unless it `grows`.
        grows: Whether it takes the width that is left over.
        is_name: Whether a cell is shortened in its middle.

    """

    title: str
    is_number: bool = False
    drop_order: int = 0
    min_width: int | None = None
    max_width: int = 40
    grows: bool = False
    is_name: bool = False


class Row(NamedTuple):
    """The cells of a row. If there are fewer than columns, `rest` is a text that spans the others."""

    cells: Sequence[Cell]
    rest: Text = Text()


def name_column(title: str, max_width: int = 40) -> Column:
    return Column(title, min_width=16, max_width=max_width, is_name=True)


def number_column(title: str, drop_order: int = 0) -> Column:
    return Column(title, is_number=True, drop_order=drop_order)


def text_column(title: str, drop_order: int = 0, min_width: int = 16) -> Column:
    """Return a column for a sentence, which takes the rest of the line."""
    return Column(title, drop_order=drop_order, min_width=min_width, grows=True)


def find_visible_rows(total: int, cursor: int, height: int) -> range:
    """Choose `height` of `total` rows to draw, such that the cursor is among them."""
    start = max(0, min(cursor - height // 2, total - height))
    return range(start, min(total, start + height))


def draw_table(columns: Sequence[Column], rows: Sequence[Row], width: int) -> Lines:
    """Draw the names of the columns, and the rows below them."""
    widths, gap = _compute_widths(columns, rows, width)
    header = Row([render_plain(column.title, "quiet") for column in columns])
    return [_draw_row(columns, row, widths, gap, width) for row in (header, *rows)]


def _draw_row(columns: Sequence[Column], row: Row, widths: dict[int, int], gap: int, width: int) -> Text:
    parts = []
    for index, cell_width in widths.items():
        if index < len(row.cells):
            cell = row.cells[index]
            text = cell if isinstance(cell, Text) else cell(cell_width)
            if columns[index].is_name:
                text = shorten_middle(text, cell_width)
            parts.append(fit_text(text, cell_width, is_right_aligned=columns[index].is_number))
    if row.rest:
        parts.append(row.rest)
    return shorten_text(Text(" " * gap).join(parts), width)


def _compute_widths(columns: Sequence[Column], rows: Sequence[Row], width: int) -> tuple[dict[int, int], int]:
    """Return the width of each column that is shown, by its index, and the gap between them."""
    wanted = {}
    for index, column in enumerate(columns):
        cells = [row.cells[index] for row in rows if index < len(row.cells)]
        widest = max((cell.cell_len if isinstance(cell, Text) else column.max_width for cell in cells), default=0)
        if widest or not column.drop_order:
            wanted[index] = max(widest, cell_len(column.title))
    widths = {index: min(size, columns[index].min_width or size) for index, size in wanted.items()}

    def measure_spare() -> int:
        return width - sum(widths.values()) - MIN_GAP * (len(widths) - 1)

    for index in sorted((index for index in widths if columns[index].drop_order), key=lambda i: columns[i].drop_order):
        if measure_spare() < 0:
            del widths[index]

    # On a very narrow screen, the texts must become shorter than they should.
    for index, size in widths.items():
        if columns[index].min_width and measure_spare() < 0:
            widths[index] = max(min(MIN_NAME_WIDTH, size), size + measure_spare())

    # The shortened columns take the spare cells in turn.
    limits = {index: min(wanted[index], max(columns[index].max_width, widths[index])) for index in widths}
    while measure_spare() > 0 and (short := [index for index in widths if widths[index] < limits[index]]):
        for index in short[: measure_spare()]:
            widths[index] += 1

    spare = max(0, measure_spare())
    if growing := [index for index in widths if columns[index].grows]:
        widths[growing[0]] += spare
        return widths, MIN_GAP
    return widths, min(MAX_GAP, MIN_GAP + spare // max(1, len(widths) - 1))


class Listing(NamedTuple):
    """The rows of a list that are on the screen.

    Attributes:
        lines: The names of the columns, the rows, and the detail of the selected row.
        selected: The number of the line under the cursor, if there is one.
        more: How many rows are above and below, in words.

    """

    lines: Lines
    selected: tuple[int, ...]
    more: Text

    def build_panel(self, title: Text, **fields: object) -> Panel:
        """Put the list into a panel, whose frame stands out if the list has the focus."""
        border = "accent" if self.selected else "line"
        panel = Panel(title, self.lines, more=self.more, selected=self.selected, border=border)
        return panel._replace(**fields)  # type: ignore[arg-type]  # the callers name fields of `Panel`


def draw_listing(
    columns: Sequence[Column],
    items: Sequence[Item],
    build_row: Callable[[Item], Row],
    area: Area,
    *,
    cursor: int | None,
    describe: Callable[[Item], Text] | None = None,
) -> Listing:
    """Draw as many items as fit, around the cursor.

    Args:
        columns: The columns of the table.
        items: All items of the list.
        build_row: Returns the cells of an item. It is called only for those that are shown.
        area: The space of the panel.
        cursor: The index of the selected item, or None if the list does not have the focus.
        describe: Returns the text that is wrapped below the rows while an item is selected.

    """
    height = max(1, area.inner_height - 1)
    if cursor is not None:
        cursor = min(cursor, len(items) - 1) if items else None

    detail: Lines = []
    if describe is not None and cursor is not None:
        room = max(min(MAX_DETAIL_LINES, height // 3), height - len(items) - 1)
        detail = wrap_text(describe(items[cursor]), area.inner_width, room)
        height -= len(detail)

    visible = find_visible_rows(len(items), cursor or 0, height)
    lines = draw_table(columns, [build_row(items[index]) for index in visible], area.inner_width)
    if detail:
        lines += [*[Text()] * (height - len(visible)), *detail]
    selected = () if cursor is None else (cursor - visible.start + 1,)
    return Listing(lines, selected, describe_hidden_rows(visible.start, len(items) - visible.stop))


def describe_hidden_rows(above: int, below: int) -> Text:
    parts = [f"{count:,} {words}" for count, words in ((above, "↑"), (below, "more ↓")) if count]
    return render_plain("  ".join(parts), "quiet")

"""Saves a frame of `collect top` as a picture.

Rich's own export draws blocks and frames with a font, which leaves gaps between the cells. A terminal draws them as
shapes, and so does this module.
"""

import io
import itertools
from collections.abc import Iterator
from html import escape

from rich.cells import cell_len
from rich.color import Color
from rich.console import Console
from rich.style import Style
from rich.terminal_theme import DEFAULT_TERMINAL_THEME, MONOKAI, TerminalTheme

from tui.draw.frame import Frame
from tui.draw.graphs import BLOCKS

CELL_WIDTH = 9
CELL_HEIGHT = 19
MARGIN = 10
DARK = TerminalTheme((13, 15, 20), (231, 233, 239), [MONOKAI.ansi_colors[number] for number in range(8)])
LIGHT = DEFAULT_TERMINAL_THEME
_HORIZONTAL, _VERTICAL = (0, 0.47, 1, 0.06), (0.45, 0, 0.11, 1)
_LEFT, _RIGHT, _UP, _DOWN = (
    (0, 0.47, 0.56, 0.06),
    (0.45, 0.47, 0.55, 0.06),
    (0.45, 0, 0.11, 0.5),
    (0.45, 0.5, 0.11, 0.5),
)
SHAPES: dict[str, list[tuple[float, float, float, float]]] = {
    **{block: [(0, 1 - eighths / 8, 1, eighths / 8)] for eighths, block in enumerate(BLOCKS) if eighths},
    "▀": [(0, 0, 1, 0.5)],
    "▘": [(0, 0, 0.5, 0.5)],
    "▌": [(0, 0, 0.5, 1)],
    "━": [(0, 0.42, 1, 0.16)],
    "─": [_HORIZONTAL],
    "│": [_VERTICAL],
    "╭": [_RIGHT, _DOWN],
    "╮": [_LEFT, _DOWN],
    "╰": [_RIGHT, _UP],
    "╯": [_LEFT, _UP],
}
"""The rectangles of a character: left, top, width and height, as shares of its cell."""


def render_svg(frame: Frame, title: str, theme: TerminalTheme = DARK, *, has_colours: bool = True) -> str:
    columns, rows = frame.lines[0].cell_len, len(frame.lines)
    console = Console(file=io.StringIO(), width=columns, height=rows)
    elements: list[str] = []
    for row, segments in enumerate(console.render_lines(frame)):
        column = 0
        for text, style, _ in segments:
            shown = (style or Style()) if has_colours else (style or Style()).without_color
            elements += _draw_segment(text, shown, column, row, theme)
            column += cell_len(text)

    width, height = columns * CELL_WIDTH + 2 * MARGIN, rows * CELL_HEIGHT + 2 * MARGIN
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">\n'
        f"<title>{escape(title)}</title>\n"
        '<style>text { font: 15px Menlo, "DejaVu Sans Mono", Consolas, monospace; white-space: pre }\n'
        "g rect { shape-rendering: crispEdges } .bold { font-weight: bold }</style>\n"
        f'<rect width="{width}" height="{height}" rx="8" fill="{theme.background_color.hex}"/>\n'
        f'<g transform="translate({MARGIN} {MARGIN})">\n{"".join(elements)}\n</g>\n</svg>\n'
    )


def _draw_segment(text: str, style: Style, column: int, row: int, theme: TerminalTheme) -> Iterator[str]:
    colour = (style.color or Color.default()).get_truecolor(theme).hex
    ground = (style.bgcolor or Color.default()).get_truecolor(theme, foreground=False).hex
    if style.reverse:
        colour, ground = ground, colour
    paint = f'fill="{colour}"' + (' opacity=".6"' if style.dim else "")

    def draw_box(left: float, top: float, width: float, height: float, paint: str) -> str:
        place = f'x="{left * CELL_WIDTH:.4g}" y="{(row + top) * CELL_HEIGHT:.4g}"'
        return f'<rect {place} width="{width * CELL_WIDTH:.4g}" height="{height * CELL_HEIGHT:.4g}" {paint}/>'

    if ground != theme.background_color.hex:
        yield draw_box(column, 0, cell_len(text), 1, f'fill="{ground}"')

    for shape, characters in itertools.groupby(text, key=lambda each: each if each in SHAPES else each.isascii()):
        run = "".join(characters)
        cells = cell_len(run)
        for left, top, width, height in SHAPES.get(str(shape), ()):
            starts = [(0, cells)] if width == 1 else [(offset, width) for offset in range(cells)]
            yield from (draw_box(column + start + left, top, length, height, paint) for start, length in starts)
        if shape not in SHAPES and run.strip():
            place = f'x="{column * CELL_WIDTH}" y="{row * CELL_HEIGHT + 14}" textLength="{cells * CELL_WIDTH}"'
            bold = ' class="bold"' if style.bold else ""
            yield f"<text {place} {paint}{bold}>{escape(run)}</text>"
        column += cells

"""Fits text into lines of an exact width, and puts frames around them."""

import re
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.text import Text

from tui.widgets.theme import SYMBOLS, choose_tone

Lines = list[Text]
GLUE = "\ue000"
"""Stands for a space at which `wrap_text` breaks no line. It is for private use, so `render_plain` lets none pass."""
_SPACE_BEFORE_UNIT = re.compile(r"(?<=\d) (?=(?:s|min|h|d|MB|GB)\b)")
_WRAPPER = Console()
"""`Text.wrap` needs a console, but only to justify text."""
_LAST_NUMBER = re.compile(r"[\d,.:/]*\d[\d,.:/]*$")


def render_plain(text: str, style: str = "") -> Text:
    """Render text from the mesh, without its control characters. Markup is never interpreted."""
    if not text.isprintable():
        text = "".join(character if character.isprintable() else "·" for character in text)
    return Text.assemble((text, style))


def render_state(word: str, *, has_symbol: bool = False) -> Text:
    tone = choose_tone(word)
    symbol = "?" if word == "unknown" else SYMBOLS[tone]
    return render_plain(f"{symbol} {word}" if has_symbol else word, tone)


def render_bar(share: float, width: int, fill: str = "good", *, failed: float = 0.0) -> Text:
    """Render a bar of `width` cells. `failed` is the part of `share` that is red; any gets at least one cell."""
    full = round(max(0.0, min(1.0, share)) * width)
    red = max(1, round(failed * width)) if failed else 0
    if red and share - failed > failed:  # most have not failed, so the bar must not be all red
        full = max(full, red + 1)
    full = min(width, max(full, red))
    return Text.assemble(("━" * (full - red), f"fill.{fill}"), ("━" * red, "fill.bad"), ("─" * (width - full), "line"))


def join_texts(parts: Iterable[Text | str], separator: str = " ", style: str = "") -> Text:
    """Join the parts that are not empty. `style` is that of the separator."""
    texts = (render_plain(part) if isinstance(part, str) else part for part in parts if part)
    return render_plain(separator, style).join(texts)


def shorten_text(text: Text, width: int) -> Text:
    """End a text with an ellipsis if it is wider than `width`. A number is left out rather than cut."""
    if text.cell_len <= width:
        return text
    if width <= 0:
        return Text()

    kept = set_cell_size(text.plain, width - 1).rstrip()
    if text.plain[len(kept)] != " ":
        kept = _LAST_NUMBER.sub("", kept)
    return Text.assemble(text[: len(kept)], ("…", "quiet"))


def shorten_middle(text: Text, width: int) -> Text:
    """Shorten a name by cutting out its middle, because ids and URLs differ at their ends."""
    if text.cell_len <= width:
        return text
    head = set_cell_size(text.plain, (width - 1) // 2).rstrip()
    tail = set_cell_size(text.plain[::-1], width - 1 - cell_len(head)).rstrip()
    return Text.assemble(text[: len(head)], ("…", "quiet"), text[len(text) - len(tail) :])


def fit_text(text: Text, width: int, *, is_right_aligned: bool = False) -> Text:
    """Shorten or pad a text to exactly `width` cells."""
    text = shorten_text(text, width)
    padding = " " * (width - text.cell_len)
    return Text.assemble(padding, text) if is_right_aligned else Text.assemble(text, padding)


def centre_text(text: Text, width: int) -> Text:
    return fit_text(Text.assemble(" " * ((width - text.cell_len) // 2), text), width)


def spread_texts(left: Text, right: Text, width: int) -> Text:
    """Put two texts at the ends of a line. The left one is shortened if both do not fit."""
    if not right:
        return fit_text(left, width)
    return Text.assemble(fit_text(left, width - right.cell_len - 2), "  ", right)


def choose_fitting(texts: Iterable[Text], width: int) -> Text:
    """Return the first of some ever shorter texts that fits, or else an empty one."""
    return next((text for text in texts if text.cell_len <= width), Text())


def wrap_text(text: Text, width: int, height: int = 10**6, *, indent: str = "") -> Lines:
    """Wrap a text into at most `height` lines. `indent` begins each line but the first."""
    if not text or height <= 0:
        return []

    glued = text.copy()
    glued.plain = _SPACE_BEFORE_UNIT.sub(GLUE, text.plain)
    lines = [glued]
    if text.cell_len > width:
        lines = list(glued.wrap(_WRAPPER, max(1, width - len(indent)), overflow="fold"))
    for line in lines:
        line.plain = line.plain.replace(GLUE, " ").rstrip()

    if len(lines) > height:
        lines[height - 1 :] = [shorten_text(Text(" ").join(lines[height - 1 : height + 1]), width - len(indent))]
    return [lines[0], *(Text.assemble(indent, line) for line in lines[1:])]


def fill_block(lines: Sequence[Text], width: int, height: int) -> Lines:
    """Cut or pad lines to exactly this size."""
    padding = [Text(" " * width)] * (height - len(lines))
    return [*(fit_text(line, width) for line in lines[: max(0, height)]), *padding]


def place_side_by_side(*blocks: Lines) -> Lines:
    """Join blocks of equal height."""
    return [Text.assemble(*parts) for parts in zip(*blocks, strict=True)]


def fade_text(text: Text) -> Text:
    """Return a text in grey, because it is no longer current."""
    return Text.assemble((text.plain, "quiet"))


def divide_evenly(total: int, parts: int) -> list[int]:
    return [(total + index) // parts for index in range(parts)]


class Area(NamedTuple):
    """The space of a panel, with its frame. A panel that is not boxed has only a rule above it."""

    width: int
    height: int
    is_boxed: bool = True

    @property
    def inner_width(self) -> int:
        return self.width - (4 if self.is_boxed else 2)

    @property
    def inner_height(self) -> int:
        return max(0, self.height - self.frame_lines)

    @property
    def frame_lines(self) -> int:
        return 2 if self.is_boxed else 1

    def resize(self, *, width: int | None = None, height: int | None = None) -> "Area":
        return Area(self.width if width is None else width, self.height if height is None else height, self.is_boxed)


class Panel(NamedTuple):
    """The content of a panel, and the texts in its frame.

    Attributes:
        title, note: The texts at the left and the right of the top border.
        footer, more: The texts at the left and the right of the bottom border. Without one, `more` replaces `note`.
        selected: The numbers of the lines under the cursor.
        border: The style of the frame.
        age: If the data is too old, a text that says so. The panel is then grey.

    """

    title: Text
    lines: Lines
    note: Text = Text()
    footer: Text = Text()
    more: Text = Text()
    selected: Container[int] = ()
    border: str = "line"
    age: str = ""


def render_title(title: str, detail: Text | str = "") -> Text:
    return join_texts(
        [render_plain(title, "strong"), render_plain(detail, "quiet") if isinstance(detail, str) else detail]
    )


def draw_panel(panel: Panel, area: Area) -> Lines:
    """Draw a panel in exactly the size of its area."""
    if area.height <= 0:
        return []
    if panel.age:
        faded = list(map(fade_text, panel.lines))
        panel = panel._replace(title=fade_text(panel.title), lines=faded, note=render_plain(panel.age, "warn"))

    side = ("│", panel.border) if area.is_boxed else ""
    body = []
    for number, line in enumerate(fill_block(panel.lines, area.inner_width, area.inner_height)):
        is_selected = number in panel.selected
        padded = Text.assemble(("▌", "accent") if is_selected else " ", line, " ")
        if is_selected:
            padded.stylize("selected")
        body.append(Text.assemble(side, padded, side))

    if not area.is_boxed:
        note = panel.note if panel.age else panel.more or panel.note
        return [_draw_border("──", panel.title, note, area.width, panel.border), *body]
    top = _draw_border("╭╮", panel.title, panel.note, area.width, panel.border)
    return [top, *body, _draw_border("╰╯", panel.footer, panel.more, area.width, panel.border)][: area.height]


def _draw_border(corners: str, left: Text, right: Text, width: int, style: str) -> Text:
    room = width - 4
    if right and left.cell_len + right.cell_len + 5 > room and right.cell_len > room // 3:
        right = Text()
    if right:
        right = Text.assemble(" ", right, " ")
    if left:
        left = Text.assemble(" ", shorten_text(left, room - right.cell_len - 3), " ")
    rule = "─" * (room - left.cell_len - right.cell_len)
    return Text.assemble((corners[0] + "─", style), left, (rule, style), right, ("─" + corners[1], style))

"""Chooses the colours and characters for a terminal.

The colours are those of the web page's `style.css`. They are used for text only if the background is known to be dark
or light. Otherwise text gets the terminal's own 16 colours, which its user has chosen to be readable. Shapes have
middle tones, which stand out on any background.
"""

import functools
import itertools
from collections.abc import Mapping
from typing import Literal, NamedTuple

from rich.cells import cell_len
from rich.style import Style
from rich.text import Text
from rich.theme import Theme

from collect_node.site_status import CRITICAL, PROBLEM_RULES

Background = Literal["dark", "light", "unknown"]

NODE_FILLS = ("#6866e8", "#17a5a5", "#d967b0", "#4aa3f0", "#c79a3b", "#8a94a8")
"""The classes s0 to s5 of the web page, in the order of `Node.colour`."""
_BASIC_NODE_COLOURS = ("blue", "cyan", "magenta", "bright_blue", "yellow", "bright_black")
_FILLS = {"good": "#2fae6b", "warn": "#eba326", "bad": "#e5484d", "held": "#a56be0", "idle": "#767f92"}
_BASIC_TONES = {"good": "green", "busy": "cyan", "warn": "yellow", "bad": "red", "held": "magenta", "accent": "blue"}
_TONES: Mapping[Background, Mapping[str, tuple[str, str]]] = {
    "dark": {
        "good": ("#62d394", "#12281d"),
        "busy": ("#72bdf9", "#112538"),
        "warn": ("#f2b95c", "#2d2311"),
        "bad": ("#ff9592", "#341719"),
        "held": ("#d0a4fb", "#291b3a"),
        "accent": ("#a5a6ff", "#21224a"),
        "quiet": ("#9ba3b5", "#222732"),
    },
    "light": {
        "good": ("#13733f", "#e6f6ec"),
        "busy": ("#0b63ab", "#e6f2fc"),
        "warn": ("#8f5200", "#fdf3df"),
        "bad": ("#b8232b", "#fdeded"),
        "held": ("#7a32b8", "#f5edfd"),
        "accent": ("#4340d0", "#e2e2fb"),
        "quiet": ("#5a6376", "#eff1f5"),
    },
}
"""For each tone, the colour of its text and of the area behind a badge."""
_LINES: Mapping[Background, str] = {"dark": "#3b4252", "light": "#c9ced8", "unknown": "dim"}
_NODE_NAMES: Mapping[Background, tuple[str, ...]] = {
    "dark": ("#8f8df5", "#3bbcbc", "#e386c1", "#72b8f5", "#d4ae5c", "#a3abba"),
    "light": ("#4f4ddb", "#0b7373", "#a83680", "#0b63ab", "#80600f", "#5a6376"),
}
"""The colours of the nodes, lighter or darker, so that their names can be read."""

_STATES_BY_TONE = {
    "good": ("alive", "online", "healthy", "succeeded", "finished", "resolved", "good"),
    "busy": ("running", "leased", "loading", "streaming"),
    "warn": (
        *PROBLEM_RULES, "suspect", "silent", "not ready", "unknown", "retrying", "late", "outdated", "held back",
        "unusual", "partial", "warning", "resolving",
    ),
    "bad": (
        *CRITICAL, "dead", "unreachable", "stopped", "missing", "blocked", "failed", "failing", "critical", "problem",
    ),
    "held": ("paused", "draining", "silenced"),
}  # fmt: skip
_TONE_BY_STATE = {state: tone for tone, states in _STATES_BY_TONE.items() for state in states}
SYMBOLS = {"good": "●", "busy": "▸", "warn": "▲", "bad": "✗", "held": "‖", "quiet": "·"}
"""Each tone has a shape of its own, for terminals and readers without colours."""

_ASCII = str.maketrans(
    {
        **dict.fromkeys("╭╮╰╯", "+"),
        **dict.fromkeys("─╌", "-"),
        **dict.fromkeys("▁▂", "_"),
        **dict.fromkeys("▃▄▅▆▇█■", "#"),
        **dict.fromkeys("━▀‖", "="),
        **dict.fromkeys("▸▌→▶", ">"),
        **dict.fromkeys("←◀", "<"),
        "│": "|",
        "▘": "/",
        "░": ":",
        "●": "*",
        "▲": "!",
        "✗": "x",
        "✓": "+",
        "▪": "o",
        "·": "-",
        "…": "~",
        "↑": "^",
        "↓": "v",
        "▏": "_",
    }
)


class Terminal(NamedTuple):
    """What a terminal can show.

    Attributes:
        colours: 0 for none, 16, or 256 for that many or more.
        encoding: The encoding of its text. With any other than UTF-8, frames and graphs are drawn in ASCII.

    """

    colours: Literal[0, 16, 256] = 256
    background: Background = "unknown"
    encoding: str = "utf-8"

    @property
    def is_unicode(self) -> bool:
        return self.encoding.lower().replace("-", "") == "utf8"


def choose_tone(state: str) -> str:
    """Return the name of the style for the state of a node, a task, a site or an alert."""
    return _TONE_BY_STATE.get(state, "quiet")


@functools.cache
def build_theme(terminal: Terminal) -> Theme:
    """Build the styles that the panels name."""
    has_many_colours = terminal.colours > 16
    background = terminal.background if has_many_colours else "unknown"
    styles: dict[str, str | Style] = {"strong": "bold", "line": _LINES[background]}

    if background == "unknown":
        styles |= _BASIC_TONES | {"quiet": "dim", "accent": "bold"}
        styles |= {f"badge.{tone}": f"bold reverse {colour}" for tone, colour in _BASIC_TONES.items()}
        styles |= {"badge.quiet": "reverse", "badge.accent": "bold underline", "brand": "bold reverse"}
        styles["selected"] = "reverse not dim default"
    else:
        for tone, (text, ground) in _TONES[background].items():
            styles |= {tone: text, f"badge.{tone}": f"bold {text} on {ground}"}
        styles |= {"brand": "bold #ffffff on #5b59e6", "selected": f"on {_TONES[background]['accent'][1]}"}

    nodes = NODE_FILLS if has_many_colours else _BASIC_NODE_COLOURS
    fills = _FILLS if has_many_colours else {tone: _BASIC_TONES.get(tone, "bright_black") for tone in _FILLS}
    fills = fills | {str(number): colour for number, colour in enumerate(nodes)}
    styles |= {f"fill.{name}": colour for name, colour in fills.items()}
    names = _NODE_NAMES.get(background, nodes)
    styles |= {f"name.{number}": f"not dim {colour}" for number, colour in enumerate(names)}

    # A cell of a graph may hold the border between two bands.
    for lower, upper in itertools.permutations(fills, 2):
        styles[f"fill.{lower}.{upper}"] = Style(color=fills[lower], bgcolor=fills[upper])
    return Theme(styles)


def adapt_characters(line: Text, terminal: Terminal) -> Text:
    """Return a line of the same width that has only characters which the terminal can show."""
    if terminal.is_unicode:
        return line

    def replace_unknown(character: str) -> str:
        is_known = character.encode(terminal.encoding, errors="ignore")
        return character if is_known else "?" * cell_len(character)

    adapted = Text(style=line.style)
    offsets = sorted({offset for span in line.spans for offset in (span.start, span.end)})
    for part in line.divide(offsets):  # a wide character may become two, so each style is applied again
        text = "".join(map(replace_unknown, part.plain.translate(_ASCII)))
        piece = Text(text)
        for span in part.spans:
            piece.stylize(span.style)
        adapted.append_text(piece)
    return adapted

"""Renders the view of `collect top` as text, and types keys into it."""

import io
from collections.abc import Sequence

from rich.console import Console

from tests.tui.shapes import make_snapshot
from tui.frame import render_frame
from tui.keys import handle_key
from tui.view import Snapshot, Tab, UiState

SNAPSHOT = make_snapshot()


def render_lines(
    state: Snapshot, looking: UiState, *, height: int = 40, width: int = 140, several: Sequence[Tab] = ()
) -> list[str]:
    console = Console(file=io.StringIO(), width=width, height=height, force_terminal=False)
    console.print(render_frame(state, looking, 101.0, height, several))
    text = console.file
    assert isinstance(text, io.StringIO)
    return text.getvalue().splitlines()


def type_keys(looking: UiState, *names: str, state: Snapshot = SNAPSHOT) -> UiState:
    for name in names:
        looking, wish = handle_key(looking, name, state)
        assert wish is None
    return looking


def render_small(snapshot: Snapshot, ui: UiState) -> str:
    return "\n".join(" ".join(line.split()) for line in render_lines(snapshot, ui, width=80, height=24))

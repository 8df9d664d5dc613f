"""Renders the view of `collect top` as text, and types keys into it."""

from collections.abc import Sequence

from msgspec.structs import replace

from collect_node.schema.tasks import Task
from tests.tui.shapes import make_snapshot
from tui.actions import send_command
from tui.draw.frame import draw_frame
from tui.draw.header import MeshTab
from tui.draw.scene import Scene
from tui.model.keys import Quit, handle_key
from tui.model.rows import name_task
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState
from tui.model.work import list_work
from tui.watcher import MeshWatcher
from tui.widgets.theme import Terminal

SNAPSHOT = make_snapshot()


def render_lines(
    state: Snapshot,
    looking: UiState,
    *,
    height: int = 40,
    width: int = 140,
    several: Sequence[MeshTab] = (),
    now: float = 101.0,
) -> list[str]:
    """Return the lines of the screen. `now` is the time on the watcher's clock."""
    frame = draw_frame(Scene(state, looking, now, Terminal()), width, height, several)
    return [line.plain for line in frame.lines]


def render_text(snapshot: Snapshot, ui: UiState, *, width: int = 140, height: int = 40, now: float = 101.0) -> str:
    """Return the screen without the sides of its frames, and with single spaces between words."""
    lines = render_lines(snapshot, ui, width=width, height=height, now=now)
    return "\n".join(" ".join(line.replace("│", " ").split()) for line in lines)


def render_small(snapshot: Snapshot, ui: UiState) -> str:
    return render_text(snapshot, ui, width=80, height=24)


def list_work_names(snapshot: Snapshot, ui: UiState) -> list[str]:
    """List the names of the batches and tasks on the screen, in their order."""
    return [name_task(item) if isinstance(item, Task) else item.name for item in list_work(snapshot, ui)]


def list_page_texts(snapshot: Snapshot) -> list[str]:
    """List the lines of the open page, or its rows with their details, as if the screen had room for all."""
    content = snapshot.content
    rows = [" ".join([*(cell.plain for cell in row.cells), row.detail]) for row in content.rows]
    return rows or [line.plain for line in content.lines]


def type_keys(looking: UiState, *names: str, state: Snapshot = SNAPSHOT) -> UiState:
    for name in names:
        looking, wish = handle_key(looking, name, state)
        assert wish is None
    return looking


async def press_keys(watcher: MeshWatcher, ui: UiState, *keys: str) -> UiState:
    """Press the keys as the live view would: send each confirmed command, and fetch what the screen then shows."""
    await watcher.refresh_snapshot(ui, rows=24)
    for key in keys:
        ui, command = handle_key(ui, key, watcher.snapshot)
        assert not isinstance(command, Quit)
        if command is not None:
            outcome = await send_command(watcher.client, command, watcher.snapshot)
            ui = replace(ui, message=outcome.message, unconfirmed=outcome.waiting)
        await watcher.refresh_snapshot(ui, rows=24)
        assert watcher.snapshot.trouble is None
    return ui

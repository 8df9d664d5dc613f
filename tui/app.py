"""The loop of `collect top`: fetch, draw, read the keyboard."""

import asyncio
import os
import re
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from operator import attrgetter
from time import monotonic
from typing import Any

from msgspec.structs import replace
from rich.console import Console, RenderableType
from rich.live import Live

from collect_node.platform.terminal import read_single_keys
from tui.frame import render_frame
from tui.keys import Quit, handle_key
from tui.view import Command, ControlCommand, TaskBatchCommand, UiState, build_tab
from tui.watcher import Mesh, MeshWatcher, open_watchers

REDRAW_INTERVAL = 0.5
"""Seconds between redraws when no key is pressed."""
MIN_FETCH_PAUSE = 1.0
MAX_FETCH_PAUSE = 5.0
FETCH_PAUSE_FACTOR = 15
"""The pause after a fetch, as a multiple of the time that it has taken."""
SCROLL_ROWS = 8
"""Moving the cursor down by this many rows fetches at once."""
SUMMARY_INTERVAL = 2.0
"""Seconds between fetches for the meshes that are not on the screen."""
KEY_NAMES = {
    "\x1b[A": "up",
    "\x1bOA": "up",
    "\x1b[B": "down",
    "\x1bOB": "down",
    "\x1b[5~": "pageup",
    "\x1b[6~": "pagedown",
    "\x1b[H": "home",
    "\x1bOH": "home",
    "\x1b[1~": "home",
    "\x1b[F": "end",
    "\x1bOF": "end",
    "\x1b[4~": "end",
    "\r": "enter",
    "\n": "enter",
    "\t": "tab",
    "\x1b": "esc",
    "\x7f": "backspace",
    "\b": "backspace",
}
_get_query_state = attrgetter("mesh", "screen", "ref", "filter", "sort", "tenant", "page", "task_scope")
"""Returns the parts of a `UiState` that decide what is fetched."""
_KEY = re.compile(r"\x1b(?:\[\[?|O)[0-9;]*[A-Za-z~]|.", re.DOTALL)


async def print_single_frame(meshes: Sequence[Mesh], console: Console) -> int:
    """Print one frame of each mesh. Returns 4 if a mesh does not answer."""
    async with open_watchers(meshes) as mesh_watchers:
        ui = UiState(meshes=len(mesh_watchers))
        for watcher in mesh_watchers:
            await watcher.refresh_snapshot(ui, rows=100)
        for index, watcher in enumerate(mesh_watchers):
            if watcher.snapshot.fetched is None:
                _print_watcher_error(watcher, with_name=ui.meshes > 1)
            else:
                console.print(_render_screen(mesh_watchers, replace(ui, mesh=index), max(24, console.height)))
        return 4 if any(watcher.snapshot.fetched is None for watcher in mesh_watchers) else 0


async def run_live_view(meshes: Sequence[Mesh], console: Console, *, readonly: bool) -> int:
    """Run until q is pressed. Returns 4 if no mesh answers at the start."""
    async with open_watchers(meshes) as mesh_watchers:
        await asyncio.gather(*[watcher.refresh_snapshot() for watcher in mesh_watchers])
        if all(watcher.snapshot.fetched is None for watcher in mesh_watchers):
            for watcher in mesh_watchers:
                _print_watcher_error(watcher, with_name=len(meshes) > 1)
            return 4

        ui = UiState(readonly=readonly, meshes=len(mesh_watchers))
        await mesh_watchers[0].refresh_snapshot(ui, rows=console.height)
        if any(batch.state != "finished" for batch in mesh_watchers[0].snapshot.batches):
            ui = replace(ui, focus="batches")
        with open_keyboard() as read, Live(console=console, screen=True, auto_refresh=False) as screen:
            await TopApp(mesh_watchers, screen, ui).run(read)
    return 0


def _print_watcher_error(watcher: MeshWatcher, *, with_name: bool) -> None:
    prefix = f"{watcher.name}: " if with_name else ""
    sys.stderr.write(f"{prefix}{watcher.snapshot.trouble}\n")


def _render_screen(mesh_watchers: Sequence[MeshWatcher], ui: UiState, height: int) -> RenderableType:
    now = monotonic()
    mesh_tabs = [
        build_tab(index + 1, watcher.name, watcher.snapshot, now, active=index == ui.mesh)
        for index, watcher in enumerate(mesh_watchers)
        if len(mesh_watchers) > 1
    ]
    return render_frame(mesh_watchers[ui.mesh].snapshot, ui, now, height, mesh_tabs)


class TopApp:
    """The state of the screen, and its background work: fetching, events, and pending control requests."""

    def __init__(self, watchers: Sequence[MeshWatcher], screen: Live, ui: UiState) -> None:
        self.watchers = watchers
        self.screen = screen
        self.ui = ui
        self.done = asyncio.Event()
        self.controls: set[asyncio.Task[None]] = set()
        self.wake = asyncio.Event()

    @property
    def watcher(self) -> MeshWatcher:
        """The watcher of the mesh on the screen."""
        return self.watchers[self.ui.mesh]

    async def run(self, read: Callable[[], list[str] | None]) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(sys.stdin.fileno(), self.handle_keys, read)
        loops: list[Coroutine[Any, Any, object]] = [
            self.refresh_forever(),
            self.refresh_summaries(),
            self.redraw_forever(),
            *[watcher.follow_events() for watcher in self.watchers],
            self.done.wait(),
        ]
        background = [asyncio.create_task(coroutine) for coroutine in loops]

        try:
            ended, _ = await asyncio.wait(background, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
        finally:
            loop.remove_reader(sys.stdin.fileno())
            for task in [*background, *self.controls]:
                task.cancel()
            await asyncio.gather(*background, *self.controls, return_exceptions=True)

    async def refresh_forever(self) -> None:
        """Fetch repeatedly. A slow view is fetched less often, so that watching costs the nodes little."""
        while True:
            started = monotonic()
            self.wake.clear()
            await self.watcher.refresh_snapshot(self.ui, rows=self.screen.console.height)
            pause = min(MAX_FETCH_PAUSE, max(MIN_FETCH_PAUSE, FETCH_PAUSE_FACTOR * (monotonic() - started)))
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self.wake.wait()

    async def refresh_summaries(self) -> None:
        """Fetch the summaries of the meshes that are not on the screen."""
        while True:
            await asyncio.gather(*[other.refresh_snapshot() for other in self.watchers if other is not self.watcher])
            await asyncio.sleep(SUMMARY_INTERVAL)

    async def redraw_forever(self) -> None:
        while True:
            self.draw_screen()
            await asyncio.sleep(REDRAW_INTERVAL)

    def draw_screen(self) -> None:
        self.screen.update(_render_screen(self.watchers, self.ui, self.screen.console.height), refresh=True)

    def handle_keys(self, read: Callable[[], list[str] | None]) -> None:
        names = read()
        if names is None:  # the terminal is gone
            self.done.set()
        else:
            for key in names:
                self._apply_key(key)
        self.draw_screen()

    def _apply_key(self, key: str) -> None:
        before = self.ui
        watcher = self.watcher
        self.ui, command = handle_key(before, key, watcher.snapshot)
        # Only a screenful of rows is fetched beyond the cursor.
        has_scrolled = self.ui.cursor // SCROLL_ROWS > before.cursor // SCROLL_ROWS
        if has_scrolled or _get_query_state(before) != _get_query_state(self.ui):
            self.wake.set()

        match command:
            case Quit():
                self.done.set()
            case ControlCommand() | TaskBatchCommand():
                task = asyncio.create_task(self.send_control(watcher, command))
                self.controls.add(task)
                task.add_done_callback(self.controls.discard)

    async def send_control(self, watcher: MeshWatcher, command: Command) -> None:
        message, waiting = await watcher.send_command(command)
        self.ui = replace(self.ui, message=message)
        if waiting is not None and watcher is self.watcher:
            self.ui = replace(self.ui, unconfirmed=waiting)
        self.wake.set()
        self.draw_screen()


def parse_keys(data: bytes) -> list[str]:
    """Return the keys in one read. Unknown sequences are left out."""
    names = [KEY_NAMES.get(part, part) for part in _KEY.findall(data.decode(errors="ignore"))]
    return list(filter(_is_known_key, names))


def _is_known_key(key: str) -> bool:
    """Check for a printable character, or a name from `KEY_NAMES`. An unknown sequence has other characters."""
    return key.isprintable() if len(key) == 1 else key.isalpha()


@contextmanager
def open_keyboard() -> Iterator[Callable[[], list[str] | None]]:
    """Let keys arrive immediately and without echo during the block.

    Yields a function that returns the pressed keys, or None once the terminal is gone.
    """
    fd = sys.stdin.fileno()
    with read_single_keys(fd):
        yield lambda: parse_keys(data) if (data := os.read(fd, 256)) else None

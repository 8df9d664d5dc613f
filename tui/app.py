"""The loop of `collect top`: start the watchers, draw, and read the keyboard."""

import asyncio
import os
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, Literal

from msgspec.structs import replace
from rich.console import Console
from rich.live import Live

from collect_node import ProblemError, Unreachable
from collect_node.platform.terminal import find_terminal_encoding
from tui.actions import send_command
from tui.draw.frame import Frame, draw_frame
from tui.draw.header import MeshTab
from tui.draw.scene import Scene
from tui.keyboard import ASK_FOR_BACKGROUND, open_keyboard
from tui.model.keys import Quit, follow_selection, handle_key
from tui.model.ui import Command, UiState
from tui.watcher import SCROLL_ROWS, Mesh, MeshWatcher, open_watchers
from tui.widgets.theme import Background, Terminal

MIN_REDRAW_PAUSE = 0.5
"""Seconds between two frames that show new data. A key is answered at once."""
MAX_REDRAW_PAUSE = 1.0
"""Seconds after which a frame is drawn anyway, because ages and countdowns go on."""
MIN_SINGLE_FRAME_HEIGHT = 24


def describe_terminal(console: Console) -> Terminal:
    """Find out what the terminal can show, as far as its environment tells."""
    colours: Literal[0, 16, 256] = 256 if console.color_system in ("256", "truecolor") else 16
    if console.no_color or console.color_system is None:
        colours = 0

    encoding = find_terminal_encoding(console.encoding) if console.is_terminal else console.encoding

    # Some terminals state the numbers of their colours, as in "15;0".
    background: Background = "unknown"
    if (number := os.environ.get("COLORFGBG", "").rpartition(";")[2]).isdecimal():
        background = "light" if int(number) in (7, 15) else "dark"
    return Terminal(colours, background, encoding)


async def print_single_frame(meshes: Sequence[Mesh], console: Console) -> int:
    """Print one frame of each mesh. Returns 4 if a mesh does not answer."""
    height = max(MIN_SINGLE_FRAME_HEIGHT, console.height - 1)
    async with open_watchers(meshes) as watchers:
        ui = UiState(meshes=len(watchers))
        for watcher in watchers:
            await watcher.refresh_snapshot(ui, rows=height)
            with suppress(ProblemError, Unreachable):  # the frame then has no events
                await watcher.fetch_earlier_events()

        for index, watcher in enumerate(watchers):
            if watcher.snapshot.cluster is None:
                _print_watcher_error(watcher, with_name=ui.meshes > 1)
            else:
                frame = _draw_screen(
                    watchers, replace(ui, mesh=index), describe_terminal(console), console.width, height
                )
                frame.lines.pop()  # no key works here
                console.print(frame)
        return 4 if any(watcher.snapshot.cluster is None for watcher in watchers) else 0


async def run_live_view(meshes: Sequence[Mesh], console: Console, *, readonly: bool) -> int:
    """Run until q is pressed. Returns 4 if no mesh answers at the start."""
    async with open_watchers(meshes) as watchers:
        if not await _wait_for_first_answer(watchers):
            for watcher in watchers:
                _print_watcher_error(watcher, with_name=len(meshes) > 1)
            return 4

        with open_keyboard() as read, Live(console=console, screen=True, auto_refresh=False) as screen:
            await TopApp(watchers, screen, UiState(readonly=readonly, meshes=len(watchers))).run(read)
    return 0


async def _wait_for_first_answer(watchers: Sequence[MeshWatcher]) -> bool:
    """Wait until any mesh has answered. Returns False if all have failed to."""
    attempts = [asyncio.create_task(watcher.refresh_snapshot()) for watcher in watchers]
    try:
        for attempt in asyncio.as_completed(attempts):
            await attempt
            if any(watcher.snapshot.cluster is not None for watcher in watchers):
                return True
        return False
    finally:
        for task in attempts:
            task.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)


def _print_watcher_error(watcher: MeshWatcher, *, with_name: bool) -> None:
    prefix = f"{watcher.name}: " if with_name else ""
    sys.stderr.write(f"{prefix}{watcher.snapshot.trouble}\n")


def _draw_screen(watchers: Sequence[MeshWatcher], ui: UiState, terminal: Terminal, width: int, height: int) -> Frame:
    tabs = [MeshTab(number, watcher.name, watcher.snapshot) for number, watcher in enumerate(watchers, 1)]
    scene = Scene(watchers[ui.mesh].snapshot, ui, monotonic(), terminal)
    return draw_frame(scene, width, height, tabs if len(tabs) > 1 else ())


class TopApp:
    """The state of the screen, and its background work: the watchers, and the commands that are under way."""

    def __init__(self, watchers: Sequence[MeshWatcher], screen: Live, ui: UiState) -> None:
        self._watchers = watchers
        self._screen = screen
        self._ui = ui
        self._terminal = describe_terminal(screen.console)
        self._shown = watchers[ui.mesh].snapshot
        """The snapshot on the screen. Keys act on what the user sees, even if newer data has arrived."""
        self._has_selected = False
        """Whether the user has pressed a key. Until then, the cursor stays on the most urgent row."""
        self._has_news = asyncio.Event()
        self._is_done = asyncio.Event()
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, read: Callable[[], list[str] | None]) -> None:
        if self._terminal.colours > 16:  # the answer arrives like a key
            self._screen.console.file.write(ASK_FOR_BACKGROUND)

        loop = asyncio.get_running_loop()
        loop.add_reader(sys.stdin.fileno(), self._handle_input, read)
        try:
            async with self._group:
                self._follow_ui()
                for watcher in self._watchers:
                    watcher.on_change = self._has_news.set
                    self._start(watcher.run())
                self._start(self._redraw_forever())

                await self._is_done.wait()
                for task in self._tasks:
                    task.cancel()
        finally:
            loop.remove_reader(sys.stdin.fileno())

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._group.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _redraw_forever(self) -> None:
        while True:
            self._has_news.clear()
            self._follow_ui()  # the terminal may have been resized
            self._draw()
            await asyncio.sleep(MIN_REDRAW_PAUSE)

            # In Python 3.11, `wait_for` loses a cancellation that comes together with news, so q would not end this.
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_REDRAW_PAUSE - MIN_REDRAW_PAUSE):
                    await self._has_news.wait()

    def _draw(self) -> None:
        snapshot = self._watchers[self._ui.mesh].snapshot
        if self._has_selected and snapshot is not self._shown:
            self._ui = follow_selection(self._ui, self._shown, snapshot)
        self._shown = snapshot

        width, height = self._screen.console.size
        self._screen.update(_draw_screen(self._watchers, self._ui, self._terminal, width, height), refresh=True)

    def _follow_ui(self, *, is_changed: bool = False) -> None:
        """Tell the watchers what is on the screen."""
        height = self._screen.console.height
        for index, watcher in enumerate(self._watchers):
            # The first screen has other panels too. The next rows are fetched before the cursor reaches the last.
            watcher.rows = (height // 3 if self._ui.screen == "cluster" else height) + SCROLL_ROWS
            watcher.show(self._ui if index == self._ui.mesh else None, is_changed=is_changed)

    def _handle_input(self, read: Callable[[], list[str] | None]) -> None:
        keys = read()
        if keys is None:  # the terminal is gone
            self._is_done.set()
        if keys is None or self._is_done.is_set():
            return

        for key in keys:
            if key in ("dark", "light"):
                self._terminal = self._terminal._replace(background="dark" if key == "dark" else "light")
            else:
                self._apply_key(key)
        self._follow_ui()
        self._draw()

    def _apply_key(self, key: str) -> None:
        watcher = self._watchers[self._ui.mesh]
        self._ui, command = handle_key(self._ui, key, self._shown)
        self._has_selected = True
        if watcher is not self._watchers[self._ui.mesh]:
            self._shown = self._watchers[self._ui.mesh].snapshot

        if isinstance(command, Quit):
            self._is_done.set()
        elif command is not None:
            self._start(self._send_command(watcher, command))

    async def _send_command(self, watcher: MeshWatcher, command: Command) -> None:
        message, waiting = await send_command(watcher.client, command, watcher.snapshot)
        self._ui = replace(self._ui, message=message)
        if waiting is not None and watcher is self._watchers[self._ui.mesh]:
            self._ui = replace(self._ui, unconfirmed=waiting)
        self._follow_ui(is_changed=True)
        self._draw()

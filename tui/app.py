"""The loop of `collect top`: fetch, draw, read the keyboard."""

import asyncio
import os
import re
import sys
import termios
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from time import monotonic

import msgspec
from rich.console import Console, RenderableType
from rich.live import Live

from tui.frame import frame
from tui.keys import Quit, press
from tui.view import Control, Looking, tab
from tui.watcher import Mesh, Watcher, watchers

INTERVAL = 0.5
"""Seconds between fetches, and between redraws when no key is pressed."""
GLANCE = 2.0
"""Seconds between fetches for the meshes that are not on the screen."""
NAMES = {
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
_KEY = re.compile(r"\x1b(?:\[\[?|O)[0-9;]*[A-Za-z~]|.", re.DOTALL)


async def once(meshes: Sequence[Mesh], console: Console) -> int:
    """Print one frame of each mesh. Returns 4 if a mesh does not answer."""
    async with watchers(meshes) as found:
        looking = Looking(meshes=len(found))
        for watcher in found:
            await watcher.refresh(looking, rows=100)
        for index, watcher in enumerate(found):
            if watcher.snapshot.fetched is None:
                sys.stderr.write(f"{_named(watcher, found)}{watcher.snapshot.trouble}\n")
            else:
                at = msgspec.structs.replace(looking, mesh=index)
                console.print(_frame(found, at, max(24, console.height)))
        return 4 if any(watcher.snapshot.fetched is None for watcher in found) else 0


async def live(meshes: Sequence[Mesh], console: Console, *, readonly: bool) -> int:
    """Run until q is pressed. Returns 4 if no mesh answers at the start."""
    async with watchers(meshes) as found:
        await asyncio.gather(*[watcher.glance() for watcher in found])
        if all(watcher.snapshot.fetched is None for watcher in found):
            for watcher in found:
                sys.stderr.write(f"{_named(watcher, found)}{watcher.snapshot.trouble}\n")
            return 4
        with keyboard() as read, Live(console=console, screen=True, auto_refresh=False) as screen:
            await App(found, screen, Looking(readonly=readonly, meshes=len(found))).run(read)
    return 0


def _named(watcher: Watcher, found: Sequence[Watcher]) -> str:
    return f"{watcher.name}: " if len(found) > 1 else ""


def _frame(found: Sequence[Watcher], looking: Looking, height: int) -> RenderableType:
    now = monotonic()
    several = [
        tab(index + 1, watcher.name, watcher.snapshot, now, here=index == looking.mesh)
        for index, watcher in enumerate(found)
        if len(found) > 1
    ]
    return frame(found[looking.mesh].snapshot, looking, now, height, several)


class App:
    """The state of the screen, and its background work: fetching, events, and pending control requests."""

    def __init__(self, watchers: Sequence[Watcher], screen: Live, looking: Looking) -> None:
        self.watchers = watchers
        self.screen = screen
        self.looking = looking
        self.done = asyncio.Event()
        self.controls: set[asyncio.Task[None]] = set()
        self.wake = asyncio.Event()

    @property
    def watcher(self) -> Watcher:
        """The watcher of the mesh on the screen."""
        return self.watchers[self.looking.mesh]

    async def run(self, read: Callable[[], list[str] | None]) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(sys.stdin.fileno(), self.pressed, read)
        loops = [self.fetch(), self.glance(), self.paint(), *[watcher.follow() for watcher in self.watchers]]
        beside = [asyncio.create_task(loop) for loop in loops]
        stop = asyncio.create_task(self.done.wait())
        try:
            ended, _ = await asyncio.wait([*beside, stop], return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
        finally:
            loop.remove_reader(sys.stdin.fileno())
            for task in [*beside, stop, *self.controls]:
                task.cancel()
            await asyncio.gather(*beside, stop, *self.controls, return_exceptions=True)

    async def fetch(self) -> None:
        """Fetch repeatedly, for at most a quarter of the time, because listing many tasks is costly for the nodes."""
        while True:
            began = monotonic()
            self.wake.clear()
            await self.watcher.refresh(self.looking, rows=self.screen.console.height * 2)
            with suppress(TimeoutError):
                await asyncio.wait_for(self.wake.wait(), max(INTERVAL, 3 * (monotonic() - began)))

    async def glance(self) -> None:
        """Fetch the summaries of the meshes that are not on the screen."""
        while True:
            here = self.watcher
            await asyncio.gather(*[one.glance() for one in self.watchers if one is not here])
            await asyncio.sleep(GLANCE)

    async def paint(self) -> None:
        while True:
            self.draw()
            await asyncio.sleep(INTERVAL)

    def draw(self) -> None:
        self.screen.update(_frame(self.watchers, self.looking, self.screen.console.height), refresh=True)

    def pressed(self, read: Callable[[], list[str] | None]) -> None:
        names = read()
        if names is None:
            self.done.set()
        for key in names or ():
            before, watcher = self.looking, self.watcher
            self.looking, wish = press(before, key, watcher.snapshot)
            if _asked(before) != _asked(self.looking):
                self.wake.set()
            match wish:
                case Quit():
                    self.done.set()
                case Control():
                    task = asyncio.create_task(self.control(watcher, wish))
                    self.controls.add(task)
                    task.add_done_callback(self.controls.discard)
        self.draw()

    async def control(self, watcher: Watcher, wish: Control) -> None:
        message = await watcher.control(wish.action, *wish.refs)
        self.looking = msgspec.structs.replace(self.looking, message=message)
        self.wake.set()
        self.draw()


def _asked(looking: Looking) -> tuple[object, ...]:
    """What the nodes are asked for."""
    return (
        looking.mesh,
        looking.place,
        looking.ref,
        looking.filter,
        looking.sort,
        looking.tenant,
        looking.page,
    )


def keys(data: bytes) -> list[str]:
    """The keys in one read. Unknown sequences are left out."""
    found = [NAMES.get(part, part) for part in _KEY.findall(data.decode(errors="ignore"))]
    return [key for key in found if (len(key) > 1 and key.isalpha()) or (len(key) == 1 and key.isprintable())]


@contextmanager
def keyboard() -> Iterator[Callable[[], list[str] | None]]:
    """Inside the block, keys arrive immediately and without echo. Yields a function that returns the pressed keys, or
    None once the terminal is gone.
    """
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        yield lambda: keys(data) if (data := os.read(fd, 256)) else None
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)

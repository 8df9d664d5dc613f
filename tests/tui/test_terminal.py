"""The real `collect top` in a real terminal, while its nodes die and hang."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, submit_task, wait_for_end
from tests.support.waiting import HANG_TIMEOUT, block_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(shutil.which("tmux") is None, reason="tmux is not installed"),
]
COMMAND = Path(sys.executable).with_name("collect")
TASK = {"name": "weather", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}


class Tmux:
    """A terminal with a tmux server of its own, which reads none of the user's files."""

    def __init__(self, home: Path) -> None:
        self._command = ["tmux", "-u", "-L", f"collect-top-{os.getpid()}", "-f", os.devnull]
        self._environ = {name: os.environ[name] for name in ("PATH", "XDG_STATE_HOME")}
        self._environ |= {"HOME": str(home), "LANG": "C.UTF-8"}

    def run(self, *arguments: str, check: bool = True) -> str:
        command = [*self._command, *arguments]
        return subprocess.run(
            command, env=self._environ, capture_output=True, encoding="utf-8", timeout=HANG_TIMEOUT, check=check
        ).stdout

    def press(self, *keys: str) -> None:
        self.run("send-keys", *keys)

    def read_screen(self) -> str:
        return self.run("capture-pane", "-p")

    async def wait_for(self, *patterns: str) -> str:
        """Wait until one screen matches all patterns, and return it."""
        screen = ""

        def is_shown() -> bool:
            nonlocal screen
            screen = self.read_screen()
            return all(re.search(pattern, screen) for pattern in patterns)

        await asyncio.to_thread(block_until, is_shown, lambda: f"no screen has {patterns}:\n{screen}", every=0.2)
        return screen


@contextmanager
def open_top(home: Path, url: str) -> Iterator[Tmux]:
    """Start `collect top` with the address of one node. The screen shows its exit code when it has ended."""
    terminal = Tmux(home)
    script = '"$0" top --url "$1"; echo "exit code $?"; read -r _'
    try:
        terminal.run("new-session", "-d", "-x", "160", "-y", "48", "sh", "-c", script, str(COMMAND), url)
        yield terminal
    finally:
        terminal.run("kill-server", check=False)


def format_address(node: Node) -> str:
    return urlsplit(node.url).netloc


async def test_top_outlives_its_nodes_and_never_shows_old_data_as_current(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ("berlin", "lima", "oslo"), place=lambda _: LAN_SETUP) as mesh:
        berlin, *others = mesh.nodes
        await wait_for_end(berlin, (await submit_task(berlin, TASK)).id)

        with open_top(tmp_path, berlin.url) as top:
            await top.wait_for(format_address(berlin), "3 of 3 nodes up", "weather +. succeeded")
            await preview_slots(top)

            await berlin.kill()
            screen = await top.wait_for(
                "|".join(map(format_address, others)),
                "2 of 3 nodes up",
                r"berlin +dead .*its [\d,]+ slots have moved",
                r"lima \+[\d,]+ of berlin",
                r"oslo \+[\d,]+ of berlin",
                r"berlin died\.",
                r"lima and oslo took over [\d,]+ slots of berlin\.",
            )

            # The node that hangs is the one on which the view depends now.
            frozen, last = others if format_address(others[0]) in screen else reversed(others)
            frozen.send_signal(signal.SIGSTOP, workers=True)
            await check_that_keys_answer(top)
            await top.wait_for(format_address(last), "1 of 3 nodes up", f"{frozen.name} +(silent|dead)")

            last.send_signal(signal.SIGSTOP, workers=True)
            screen = await top.wait_for(r"No answer for \d+", r"Mesh .*\d+ (s|min) old", r"Work .*\d+ (s|min) old")
            assert "all figures are old" in screen
            assert "Nothing needs you" not in screen
            await check_that_keys_answer(top)

            top.press("q")
            await top.wait_for("exit code 0")


async def preview_slots(top: Tmux) -> None:
    """Select the first node, and wait until the view knows the placement. Only a later change of it is an event."""
    top.press("Tab")
    await top.wait_for("where the slots go if berlin dies")
    top.press("Escape")
    await top.wait_for("/ filter")


async def check_that_keys_answer(top: Tmux) -> None:
    """Open the help and the tab of the events, and return to the first screen."""
    top.press("?")
    await top.wait_for("this help; quit")
    top.press("x", "Left")
    await top.wait_for(r"\A(?s:(?!.*Needs attention))", r"berlin died\.")
    top.press("Right")
    await top.wait_for("Needs attention")

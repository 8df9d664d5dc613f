"""Finds the line at which an outside plugin blocks, from within its worker process.

The jobs that use an outside plugin have workers of their own, so a blocked event loop holds up no other task. Such a
loop cannot report anything itself. A thread therefore watches it, and tells the node where it stands.
"""

import contextlib
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from types import FrameType

from collect_node._plugin.blocking import cancelled_calls, locate_plugin_line
from collect_node.plugin import Plugin
from node.execution.host.notices import current_notices
from node.execution.workers.watchdog import UNRESPONSIVE_AFTER, OverdueCall
from plugins.catalog.registry import list_plugin_packages

CHECK_INTERVAL = 0.5
"""Seconds between two looks at the event loop."""
_SEND_TIMEOUT = 86_400.0
"""Seconds. A timeout makes Python wait for room in a socket without changing it to blocking mode."""


class DirectWriter:
    """Writes frames to the node at once, and from any thread. A transport would keep them while its loop is blocked."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(_SEND_TIMEOUT)
        self._connection = connection
        self._lock = threading.RLock()  # the garbage collector may run code that logs

    def write(self, frames: bytes) -> None:
        # If the node is gone, the event loop notices that too, and ends the process.
        with self._lock, contextlib.suppress(OSError):
            self._connection.sendall(frames)


class PluginMonitor:
    """Watches the outside plugins of one worker. Create it in the thread of the event loop.

    Args:
        plugins: The classes of the plugins, by "kind:name".
        report_block: Called from another thread when one of them has kept the event loop from running for
            `UNRESPONSIVE_AFTER` seconds. It gets a sentence that names the plugin, the line and the remedy.

    """

    def __init__(self, plugins: Mapping[str, type[Plugin]], report_block: Callable[[str], None]) -> None:
        self._plugins = plugins
        self._report_block = report_block
        self._loop_thread = threading.get_ident()
        self._last_tick = time.monotonic()
        threading.Thread(target=self._watch_loop, name="plugin monitor", daemon=True).start()

    def record_tick(self) -> None:
        """Note that the event loop runs. Call it several times a second."""
        self._last_tick = time.monotonic()

    def list_overdue_calls(self) -> list[OverdueCall]:
        """List the calls of plain methods that go on although their job has given up on them."""
        calls = []
        for call in cancelled_calls:
            keys = (key for key, plugin in self._plugins.items() if plugin is call.plugin_class)
            line = locate_plugin_line(_list_frames(call.thread_id), list_plugin_packages(call.plugin_class))
            description = f"{_name_plugin(next(keys, call.plugin_class.__name__))} did not return from {call.method}"
            if line:
                description += f" ({line})"
            notices = call.variables.get(current_notices)
            calls.append(OverdueCall(call.number, notices.key if notices else None, description))
        return calls

    def _watch_loop(self) -> None:
        reported_tick = None
        while True:
            time.sleep(CHECK_INTERVAL)
            tick = self._last_tick
            if tick == reported_tick or time.monotonic() - tick < UNRESPONSIVE_AFTER:
                continue
            # Without a plugin on the stack, the node's own code is busy or the host is overloaded.
            if description := self._describe_block():
                reported_tick = tick
                self._report_block(description)

    def _describe_block(self) -> str:
        """Say which plugin the event loop is in, and where; "" if it is in none."""
        frames = _list_frames(self._loop_thread)
        lines = {key: locate_plugin_line(frames, list_plugin_packages(plugin)) for key, plugin in self._plugins.items()}
        keys = [key for key, line in lines.items() if line]
        if not keys:
            return ""

        # One package may have several of the plugins. The instance whose method is running tells them apart.
        running = {type(frame.f_locals.get("self")) for frame, _ in frames}
        key = next((key for key in keys if self._plugins[key] in running), keys[0])
        if key.startswith("transform:"):
            remedy = "set runs_in_thread in the transform, so that it runs in a thread"
        else:
            remedy = "define that method with `def` instead of `async def`, so that it runs in a thread"
        return (
            f"{_name_plugin(key)} has blocked its worker for over {UNRESPONSIVE_AFTER:g} s at {lines[key]}, "
            f"which holds up the tasks that use it; {remedy}"
        )


def _name_plugin(key: str) -> str:
    return f"the {key.replace(':', ' ')}"


def _list_frames(thread_id: int | None) -> list[tuple[FrameType, int]]:
    """List the frames of a thread with their line numbers, the outermost first."""
    frame = sys._current_frames().get(thread_id or 0)  # noqa: SLF001 -- the documented way to see another thread
    return [] if frame is None else list(traceback.walk_stack(frame))[::-1]

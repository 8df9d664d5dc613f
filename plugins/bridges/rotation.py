"""Stores the credentials that a connector rotates, such as a single-use OAuth refresh token.

A Singer tap rewrites its config file. An Airbyte connector prints a CONTROL message. Both are watched apart from the
records, so that a token does not wait behind a slow sink, and is stored even if the program fails or is stopped.
"""

import asyncio
import contextlib
import re
from pathlib import Path
from typing import Any

import msgspec

from collect_node._plugin.notices import as_warning
from collect_node.plugin import PluginContext
from plugins.shared.concurrency import wait_for_event
from plugins.shared.options.texts import ValuePath, walk_texts

POLL_INTERVAL = 0.05
"""Seconds between two looks at the config file."""
MAX_MESSAGE_BYTES = 1 << 20
REFRESH_TOKEN = re.compile(r"refresh[-_]?token", re.IGNORECASE)


def _may_have_config_message(output: bytes) -> bool:
    """Check cheaply whether a connector's output can announce a new configuration, so that no record is decoded twice.

    After True, the line is decoded and its type is checked.
    """
    return b'"CONNECTOR_CONFIG"' in output


class ConfigWatcher:
    """Follows the configuration of one process. `text`: the content of its config `file` at the start."""

    def __init__(self, context: PluginContext, file: Path, text: bytes) -> None:
        self._context = context
        self._file = file
        self._text = text
        self._values = dict(walk_texts(msgspec.json.decode(self._text)))
        self._changes: dict[ValuePath, str] = {}
        self._partial_line = b""
        self._closing = asyncio.Event()
        self._task = asyncio.create_task(self._store_changes())

    def scan_output(self, data: bytes) -> None:
        text = self._partial_line + data
        end = text.rfind(b"\n") + 1
        self._partial_line = text[end:][-MAX_MESSAGE_BYTES:]
        if not _may_have_config_message(text):
            return
        for line in text[:end].splitlines():
            with contextlib.suppress(msgspec.DecodeError, RecursionError):
                match msgspec.json.decode(line) if _may_have_config_message(line) else None:
                    case {"type": "CONTROL", "control": {"connectorConfig": {"config": dict(config)}}}:
                        self._note_changes(config)

    def scan_file(self) -> None:
        with contextlib.suppress(OSError, msgspec.DecodeError, RecursionError):  # it is being written
            if (text := self._file.read_bytes()) != self._text:
                self._note_changes(msgspec.json.decode(text))
                self._text = text

    async def close(self) -> None:
        """Wait until all changes are stored. A cancellation does not interrupt that."""
        self._closing.set()
        await asyncio.shield(self._task)

    def _note_changes(self, config: Any) -> None:
        for path, value in walk_texts(config):
            if value and self._values.get(path, value) != value:
                self._values[path] = self._changes[path] = value

    async def _store_changes(self) -> None:
        while self._changes or not self._closing.is_set():
            if self._changes:
                path = next(iter(self._changes))
                await self._store_value(path, self._changes.pop(path))
                continue
            await wait_for_event(self._closing, POLL_INTERVAL)
            self.scan_file()

    async def _store_value(self, path: ValuePath, value: str) -> None:
        context = self._context
        option = ".".join(map(str, ("config", *path)))
        try:
            is_secret = await context.internal.replace_secret(("config", *path), value)
            problem = "" if is_secret else f'the task has it as plain text; write {path[-1]} = {{ secret = "NAME" }}'
        except OSError as error:
            is_secret = True
            problem = f"this node cannot replace the secret ({error.strerror})"

        if not (is_secret or REFRESH_TOKEN.search(option)):
            return
        table = context.options.config  # the next start of the program gets the new value
        for key in path[:-1]:
            table = table[key]
        table[path[-1]] = value

        if problem:
            text = (
                f"{context.options.program} has replaced {option}, and the new value is not stored, because {problem}"
            )
            context.report(as_warning(text))
            await context.alert(f"{text}. You may have to authorize the connector again", critical=True)

"""Hands the records of each commit to a program.

Most programs confirm nothing until their input ends. So the records wait in a temporary file, and each commit runs the
program once. They count as stored when it has ended with status 0.

A program cannot store positions, so the shard continues from its last reported position.
"""

import abc
import asyncio
import contextlib
import shutil
import tempfile
import uuid
from collections.abc import Iterable, Sequence
from typing import IO, Annotated, Any, TypeVar

from collect_node._data.exact_json import to_json
from collect_node._plugin.options import InvalidOption, about
from collect_node.plugin import AppendSink, Checkpoint, PluginContext, Position
from plugins.bridges.process import Invocation, ProgramOptions, ProgramProcess
from plugins.shared.tables.scopes import name_main_task

PART_PLACEHOLDER = b"{part}"


class ProgramSinkOptions(ProgramOptions, kw_only=True):
    appends: Annotated[
        bool, about("The program keeps the rows from its earlier starts. If not, `config` must use `{part}`.", True)
    ] = False

    def __post_init__(self) -> None:
        if not self.appends and PART_PLACEHOLDER not in to_json(self.config):
            raise InvalidOption(
                "appends",
                "the program starts once for each commit, so it must not overwrite its earlier rows",
                remedy="set appends = true if it adds to a table or file; otherwise put {part} into the name of its "
                "file in config",
            )


OptionsT = TypeVar("OptionsT", bound=ProgramSinkOptions)


class ProgramSink(AppendSink[OptionsT]):
    """The base class of all sink bridges. A protocol adds `write` and `build_invocation`."""

    operational_options = frozenset({"timeout", "appends", "check_config"})
    separates_streams = True

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._file: IO[bytes] | None = None

    @abc.abstractmethod
    def build_invocation(self, config: bytes) -> Invocation: ...

    def list_preamble(self) -> Iterable[Any]:
        """Return the messages that the program gets before the records."""
        return ()

    def spool_messages(self, messages: Sequence[Any]) -> None:
        if messages:
            self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115 -- open until the commit
            self._file.write(_encode_lines(messages))

    async def commit(self, expected: Position, to: Checkpoint) -> None:  # noqa: ARG002 -- the contract's
        records = self._file
        self._file = None
        if records is None:
            return
        with records, tempfile.TemporaryFile() as whole:
            whole.write(_encode_lines(self.list_preamble()))
            records.seek(0)
            await asyncio.to_thread(shutil.copyfileobj, records, whole)
            async with self._lock_target():
                await self._run_program(whole)

    async def _run_program(self, file: IO[bytes]) -> None:
        file.seek(0)
        part = f"{int(self.context.clock())}-{uuid.uuid4().hex[:12]}".encode()
        invocation = self.build_invocation(to_json(self.options.config).replace(PART_PLACEHOLDER, part))
        async with ProgramProcess(self.context, invocation, file) as process:
            async for _ in process.read_lines():
                pass

    def _lock_target(self) -> contextlib.AbstractAsyncContextManager[object]:
        """Let shards and scopes take turns: two programs that append to one file would damage it."""
        locks = self.context.locks
        options = self.options
        scope = self.context.scope
        if locks is None or (self.shard.shard == "0" and not scope) or not options.appends:
            return contextlib.nullcontext()
        return locks.hold(f"{options.program}.{name_main_task(self.shard.task)}", wait=options.timeout)

    async def shutdown(self) -> None:
        if self._file is not None:
            self._file.close()


def _encode_lines(messages: Iterable[Any]) -> bytes:
    return b"".join(to_json(message) + b"\n" for message in messages)

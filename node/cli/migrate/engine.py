"""Runs `collect copy` for a migration, as a child process that ends when this process does.

The child keeps its state in a folder of the migration. It inherits a lock there, so the next call waits until the child
of a killed one has committed and ended.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from typing import IO, Any

import msgspec

from collect_node.client.child import find_command, parse_result
from collect_node.platform.files import lock_for_children, read_at
from collect_node.platform.processes import build_child_options, kill_process_group
from collect_node.plugin import Permanent
from collect_node.plugin.changes import ChangePosition
from collect_node.plurals import format_count
from collect_node.schema.copy import ARGUMENTS_FROM_STDIN, STOP_TIMEOUT, CopyResult
from node.cli.copy import files
from node.cli.copy.arguments import CopyArguments
from node.cli.copy.messages import CopyFailed
from node.cli.failures import CommandError
from node.cli.migrate.report import print_event
from plugins.migration.watching import to_log_order
from plugins.postgresql.slot import NOT_YET_PUBLISHED
from plugins.sql.database import Database
from plugins.sql.state_place import locate_state
from plugins.sql.writing.state import POSITIONS

POLL_SECONDS = 0.05
_REFUSAL_REMEDY = "correct them in the source, or change the sink's table"


class CopyChild:
    """One running `collect copy`."""

    def __init__(self, process: subprocess.Popen[bytes], output: IO[bytes], errors: IO[bytes]) -> None:
        self._process = process
        self._files = (output, errors)
        self._shown_bytes = 0
        self._result: CopyResult | None = None
        self.started_at = time.time()

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def show_retries(self) -> None:
        """Pass on the errors after which it tries again. A change stream never gives up."""
        data = read_at(self._files[1].fileno(), 1 << 20, self._shown_bytes)
        lines = data[: data.rfind(b"\n") + 1]
        self._shown_bytes += len(lines)
        for line in lines.decode(errors="replace").splitlines():
            if line.startswith("retrying: "):
                print_event(line)

    async def wait(self) -> CopyResult:
        if self._result is None:
            code = await asyncio.to_thread(self._process.wait)
            for file in self._files:
                file.seek(0)
            self._result = parse_result(self._files[0].read(), self._files[1].read(), code)
        return self._result

    async def stop(self) -> None:
        """Let it commit and end, or kill it if it hangs."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            async with asyncio.timeout(STOP_TIMEOUT):
                await asyncio.to_thread(self._process.wait)
        except TimeoutError:
            kill_process_group(self._process.pid)
        await self.wait()


class CopyEngine:
    """The copies of the migration with this id. Call `lock` first, and `close` at the end."""

    def __init__(self, migration: str) -> None:
        self._folder = files.locate_state_folder() / "migrations" / migration
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._locks: list[int] = []

    async def lock(self) -> None:
        """Wait for the children of earlier calls on this host."""
        while (descriptor := lock_for_children(self._folder)) is None:
            await asyncio.sleep(POLL_SECONDS)
        self._locks.append(descriptor)

    def close(self) -> None:
        while self._locks:
            os.close(self._locks.pop())

    def remove_state(self, name: str = "") -> None:
        """Forget the copy with this name, or all."""
        shutil.rmtree(self._folder / name, ignore_errors=True)

    @contextlib.asynccontextmanager
    async def start_copy(self, arguments: CopyArguments, name: str) -> AsyncIterator[CopyChild]:
        """Run a copy during the block. It continues the earlier one with the same `name`."""
        words = ["copy", arguments.source, arguments.sink, "--yes", "--accept-new", "--output", "json"]
        words += ["--follow", "--keep-slot"] if arguments.follow else []
        words += [f"--set={setting}" for setting in arguments.settings]
        variables = {"XDG_STATE_HOME": str(self._folder / name)}
        shows_bars = sys.stderr.isatty() and not arguments.follow
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            process = subprocess.Popen(  # noqa: S603, ASYNC220 -- the loop has no subprocesses on Windows
                [*find_command(None), ARGUMENTS_FROM_STDIN],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=None if shows_bars else errors,
                **build_child_options(files=self._locks, is_detached=True, variables=variables),
            )
            child = CopyChild(process, output, errors)
            try:
                assert process.stdin is not None
                with contextlib.suppress(OSError):  # it has ended already, and its result says why
                    process.stdin.write(msgspec.json.encode(words) + b"\n")
                yield child
            finally:
                await child.stop()

    async def copy_tables(self, arguments: CopyArguments, name: str) -> None:
        """Run a copy to its end. Raises CommandError unless it has stored every row."""
        async with self.start_copy(arguments, name) as child:
            result = await child.wait()
        if result.state != "succeeded":
            raise _build_failure(result)


def _build_failure(result: CopyResult) -> CopyFailed:
    return CopyFailed(_explain_failure(result), result.error.code if result.error else "")


def _explain_failure(result: CopyResult) -> str:
    reasons = [f"table {table.name}: {table.error}" for table in result.tables if table.error]
    if result.error and not reasons:
        reasons.append(result.error.message)
    if result.dead_letters:
        reasons += [text for text in result.warnings if " rejected: " in text]
        reasons.append(
            f"the sink has refused {format_count(result.dead_letters, 'row')}, which {result.dead_letters_file} lists; "
            + _REFUSAL_REMEDY
        )
    text = "\n".join(reasons) or "the copy has ended unexpectedly"
    return text.replace("repeat the command with --full-refresh", "give the migration up, and begin again")


class MirrorProgress:
    """Reads in the sink how far a `child` that follows the log has come. `schema`: the option of that sink."""

    def __init__(self, child: CopyChild, sink: Database, schema: str | None) -> None:
        self._child = child
        self._sink = sink
        self._schema = schema
        self.position = ChangePosition(log=None)

    async def refresh(self) -> bool:
        """Check whether all tables are loaded. Raises CommandError if the child has ended, or has stopped a table."""
        self._child.show_retries()
        if self._child.has_ended:
            raise _build_failure(await self._child.wait())
        positions = [position for position in await self._read_positions() if position.at >= self._child.started_at]
        self.position = max(positions, key=lambda position: position.at, default=self.position)
        tables = self.position.tables
        reasons = {name: state.reason.partition("; the task then")[0] for name, state in tables.items() if state.status}
        if stopped := [f"table {name}: {why}" for name, why in reasons.items() if NOT_YET_PUBLISHED not in why]:
            raise CommandError("\n".join(stopped))
        return bool(tables) and all(state.live and not (state.load or state.status) for state in tables.values())

    async def wait_for_position(self, wanted: Any) -> None:
        """Wait until the sink has all tables, with the changes up to a result of `to_log_order`."""
        while not (await self.refresh() and to_log_order(self.position.log) >= wanted):
            await asyncio.sleep(POLL_SECONDS)

    async def explain_refusals(self) -> str:
        """Say which rows the sink has refused; "" if none. The child must have been stopped."""
        result = await self._child.wait()
        if result.dead_letters:
            return _explain_failure(result)
        if result.dead_letters_file:  # a child that is stopped early does not count them
            return f"the sink has refused rows, which {result.dead_letters_file} lists; {_REFUSAL_REMEDY}"
        return ""

    async def _read_positions(self) -> list[ChangePosition]:
        table = (await locate_state(self._sink, self._schema)).quote_table(self._sink, POSITIONS)
        try:
            rows = await self._sink.fetch_rows(f"SELECT position FROM {table} WHERE position IS NOT NULL")  # noqa: S608
        except Permanent as error:
            if error.code != "source-missing":
                raise
            return []
        positions = []
        for (text,) in rows:
            with contextlib.suppress(msgspec.ValidationError):  # that of a table which is not followed
                positions.append(msgspec.json.decode(text, type=ChangePosition))
        return positions

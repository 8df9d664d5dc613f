"""Runs the copies of a migration, each on a private node in this process.

A copy keeps its state in a folder of the migration. If this process is killed, its workers end with it, and the next
call continues from the last commit.
"""

import asyncio
import contextlib
import dataclasses
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.faults import WAITING, Fault
from collect_node.platform.files import lock_for_children
from collect_node.plugin import Permanent
from collect_node.plurals import format_count
from collect_node.schema.copy import CopyResult
from node.commands.copy import files
from node.commands.copy.copier import Copier
from node.commands.copy.follower import Follower
from node.commands.copy.job import CopyJob, CopyOptions
from node.commands.copy.messages import CopyFailed
from node.commands.copy.report import describe_rejections
from node.commands.copy.session import explain_state_errors
from node.commands.migrate.databases.watching import to_log_order
from node.commands.terminal.failures import CommandError
from plugins.catalog.registry import Registry
from plugins.sql.database import Database
from plugins.sql.state_place import locate_state
from plugins.sql.writing.state import POSITIONS

POLL_SECONDS = 0.05
_REFUSAL_REMEDY = "correct them in the source, or change the sink's table"


class RowsRefused(CopyFailed):
    """The sink has refused some rows of a copy."""


class CopyEngine:
    """The copies of the migration with this id. Call `lock` first, and `close` at the end."""

    def __init__(self, migration: str, registry: Registry) -> None:
        self._registry = registry
        self._folder = files.locate_state_folder() / "migrations" / migration
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._locks: list[int] = []

    async def lock(self) -> None:
        """Wait for an earlier call on this host that has lost its lock in the sink, but has not ended yet."""
        while (descriptor := lock_for_children(self._folder)) is None:
            await asyncio.sleep(POLL_SECONDS)
        self._locks.append(descriptor)

    def close(self) -> None:
        while self._locks:
            os.close(self._locks.pop())

    def remove_state(self, name: str = "") -> None:
        """Forget the copy with this name, or all."""
        shutil.rmtree(self._folder / name, ignore_errors=True)

    async def copy_tables(self, job: CopyJob, name: str, on_progress: Callable[[str], None]) -> None:
        """Run a copy to its end. Raises CommandError unless it has stored every row."""
        copier = self._create_copier(Copier, job, name, on_progress)
        if failure := await _run_copy(copier):
            raise failure

    @contextlib.asynccontextmanager
    async def follow_log(
        self, job: CopyJob, name: str, *, sink: Database, schema: str | None
    ) -> AsyncIterator["MirrorProgress"]:
        """Follow the log during the block. At its end, the copy commits what it has read."""
        copier = self._create_copier(Follower, job, name)
        running = asyncio.create_task(_run_copy(copier))
        try:
            yield MirrorProgress(copier, running, sink, schema)
        finally:
            running.cancel()
            await asyncio.wait([running])

    def _create_copier(
        self, kind: type[Copier], job: CopyJob, name: str, on_progress: Callable[[str], None] | None = None
    ) -> Copier:
        """Create a copier that continues the earlier copy with this `name`. The user has agreed to what it replaces."""
        folder = self._folder / name / "collect" / "copies" / job.folder.name  # a migration that has begun looks here
        job = dataclasses.replace(job, folder=folder, letters_file=folder / job.letters_file.name, is_embedded=True)
        options = CopyOptions(
            confirm=None,
            full_refresh=False,
            reload=False,
            accept_new=True,
            shows_progress=sys.stderr.isatty() and kind is Copier,
            on_progress=on_progress,
        )
        return kind(job, self._registry.select_loaded(), options, CopyResult(state="failed"))


async def _run_copy(copier: Copier) -> CopyFailed | None:
    """Return why the copy has not stored every row; None if it has."""
    error = None
    try:
        with explain_state_errors():
            await copier.copy()
    except CommandError as raised:
        error = raised

    result = copier.result
    reasons = [f"table {table.name}: {table.error}" for table in result.tables if table.error]
    if error and not reasons:
        reasons.append(str(error))
    code = error.reason if isinstance(error, CopyFailed) else ""
    if result.dead_letters:
        return RowsRefused("\n".join([*reasons, _explain_refusals(copier)]), code)
    return CopyFailed("\n".join(reasons), code) if reasons else None


def _explain_refusals(copier: Copier) -> str:
    count = format_count(copier.result.dead_letters or len(copier.dead_letters), "row")
    summary = f"the sink has refused {count}, which {copier.result.dead_letters_file} lists; {_REFUSAL_REMEDY}"
    return "\n".join([*describe_rejections(copier.dead_letters, names_tables=True), summary])


class MirrorProgress:
    """The progress of a copy that follows the log, as read in the sink. `schema`: the option of that sink."""

    def __init__(
        self, copier: Copier, running: asyncio.Task[CopyFailed | None], sink: Database, schema: str | None
    ) -> None:
        self._copier = copier
        self._running = running
        self._started_at = time.time()
        self._sink = sink
        self._schema = schema
        self.position = ChangePosition(log=None)

    async def refresh(self) -> bool:
        """Check whether all tables are loaded. Raises CommandError if the copy has ended, or has stopped a table."""
        if self._running.done():
            raise self._running.result() or CopyFailed("the copy has ended unexpectedly", "")

        # An older position is from an earlier call.
        positions = [position for position in await self._read_positions() if position.at >= self._started_at]
        self.position = max(positions, key=lambda position: position.at, default=self.position)
        tables = self.position.tables

        # A table that is `WAITING`, as for a lock, may continue by itself.
        stopped = [
            f"table {name}: {state.reason}"
            for name, state in tables.items()
            if state.status and state.fault != Fault(cause=WAITING)
        ]
        if stopped:
            raise CommandError("\n".join(stopped))

        are_all_live = all(state.live and not (state.load or state.status) for state in tables.values())
        return bool(tables) and are_all_live

    async def wait_for_position(self, wanted: Any) -> None:
        """Wait until the sink has all tables, with the changes up to a result of `to_log_order`."""
        while not (await self.refresh() and to_log_order(self.position.log) >= wanted):
            await asyncio.sleep(POLL_SECONDS)

    def explain_refusals(self) -> str:
        """Say which rows the sink has refused; "" if none. The copy must have ended."""
        return _explain_refusals(self._copier) if self._copier.dead_letters else ""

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

"""Runs the statements of a plan in the sink.

A statement takes effect whole or not at all. After a crash all statements of the phase run again, and the server's
answer that an object exists means that its statement is done. `checking` then reads what is really there.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence

from collect_node.plugin import CollectError, Permanent
from node.commands.migrate.structure.plan import DdlStatement, Phase, StructurePlan
from node.commands.migrate.structure.quoting import quote_text
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import Connect, Database

STATEMENTS_PER_TRANSACTION = 50
POSTGRESQL_SETTINGS = (
    "SET LOCAL search_path = ''; SET LOCAL check_function_bodies = off; SET LOCAL standard_conforming_strings = on; "
    "SET LOCAL client_min_messages = error; SET LOCAL statement_timeout = 0"
)
"""What the statements of pg_dump expect."""
_SIDE_BY_SIDE = ("indexes", "validation")
_EXISTS_IN_POSTGRESQL = {"42P06", "42P07", "42710", "42723"}
_DONE_IN_POSTGRESQL = {("42P16", "constraint"), ("55000", "sequence"), ("42809", "table-attach")}
"""The table has a primary key, the column is an identity, and the table is a partition."""
_EXISTS_IN_MYSQL = {1022, 1050, 1061, 1304, 1359, 1537, 1826}

ReportDone = Callable[[DdlStatement], None]


async def run_phase(
    connect: Connect, plan: StructurePlan, phase: Phase, *, workers: int = 4, on_done: ReportDone | None = None
) -> None:
    """Run the statements of a phase on up to `workers` new connections. Raises a CollectError that names the object."""
    statements = [statement for statement in plan.statements if statement.phase == phase]
    is_parallel = phase in _SIDE_BY_SIDE
    size = 1 if is_parallel else STATEMENTS_PER_TRANSACTION
    batches = deque(statements[start : start + size] for start in range(0, len(statements), size))

    async def run_batches() -> None:
        async with await connect() as db:
            builder = _Builder(db, waits=is_parallel)
            while batches:
                batch = batches.popleft()
                await builder.run_batch(batch)
                for statement in batch:
                    if on_done is not None:
                        on_done(statement)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(workers if is_parallel else 1, len(batches))):
                group.create_task(run_batches())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def join_statements(statements: Sequence[DdlStatement]) -> str:
    """Return one command for PostgreSQL. EXECUTE parses each statement alone, and lets none end the transaction."""
    steps = "".join(f"EXECUTE {quote_text(statement.sql)};\n" for statement in statements)
    return "DO " + quote_text(f"BEGIN\n{steps}END")


def get_sqlstate(error: CollectError) -> str:
    """Return PostgreSQL's code for an error; "" if it is not from that server."""
    return getattr(error.__cause__, "sqlstate", "")


class _Builder:
    """One connection. `waits`: the statements of other connections may hold its locks for long."""

    def __init__(self, db: Database, *, waits: bool) -> None:
        self._db = db
        self._settings = POSTGRESQL_SETTINGS
        if waits:
            self._settings += "; SET LOCAL lock_timeout = 0"

    async def run_batch(self, batch: Sequence[DdlStatement]) -> None:
        if len(batch) > 1 and self._db.transactional_ddl:
            with contextlib.suppress(Permanent):  # then one by one
                return await self._execute(batch)
        for statement in batch:
            try:
                await self._execute([statement])
            except Permanent as error:
                if not self._is_done(statement, error):
                    noun = statement.kind.replace("-", " ")
                    raise Permanent(f"{noun} {statement.subject}: {error}", code=error.code) from error
        return None

    async def _execute(self, batch: Sequence[DdlStatement]) -> None:
        db = self._db
        if not isinstance(db, Mysql):
            async with db.transaction():
                await db.execute(self._settings)
                await db.execute(join_statements(batch))
            return
        for statement in batch:
            if statement.settings:
                await db.execute(f"SET {statement.settings}")
            await db.execute_definition(statement.sql)

    def _is_done(self, statement: DdlStatement, error: Permanent) -> bool:
        """Check whether an error only says that an earlier attempt has carried out the statement."""
        cause = error.__cause__
        if not isinstance(self._db, Postgresql):
            number = cause.args[0] if cause is not None and cause.args else 0
            return number in _EXISTS_IN_MYSQL or (statement.kind == "foreign-key" and "errno: 121" in str(error))
        state = get_sqlstate(error)
        is_in_catalog = state == "23505" and getattr(cause, "schema_name", "") == "pg_catalog"
        return state in _EXISTS_IN_POSTGRESQL or (state, statement.kind) in _DONE_IN_POSTGRESQL or is_in_catalog

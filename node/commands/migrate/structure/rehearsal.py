"""Tries the statements of a plan in PostgreSQL, in a transaction that is rolled back.

So the server itself says what it lacks or refuses: an extension, a privilege, a role, a collation, or a table that was
left out. The plan names all of that at once, before a row is copied.
"""

import contextlib
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from collect_node.plugin import Permanent, Retryable
from node.commands.migrate.structure.building import (
    POSTGRESQL_SETTINGS,
    STATEMENTS_PER_TRANSACTION,
    get_sqlstate,
    join_statements,
)
from node.commands.migrate.structure.plan import LEAVE_OUT, PHASES, DdlStatement, Finding, StructurePlan
from plugins.sql.database import Database

OUT_OF_LOCKS = "53200"
SCHEMA_EXISTS = "42P06"
NO_PRIVILEGE = "42501"
_UNDEFINED = {"42P01", "42703", "42704", "42883", "3F000"}
_NEEDED_FOR_ROWS = {"schema", "table", "table-attach"}


class _Rollback(Exception):
    """Ends the transaction."""


async def rehearse_plan(sink: Database, plan: StructurePlan) -> dict[DdlStatement, Permanent]:
    """Return the statements that the sink refuses, each with its error. Those that read rows are not tried."""
    statements = [statement for phase in PHASES for statement in plan.statements if statement.phase == phase]
    statements = [statement for statement in statements if not _reads_rows(statement)]

    refused = dict[DdlStatement, Permanent]()
    try:
        with contextlib.suppress(_Rollback):
            async with sink.transaction():
                await sink.execute(POSTGRESQL_SETTINGS)
                for start in range(0, len(statements), STATEMENTS_PER_TRANSACTION):
                    await _try_statements(sink, statements[start : start + STATEMENTS_PER_TRANSACTION], refused)
                raise _Rollback
    except Retryable as error:
        if get_sqlstate(error) != OUT_OF_LOCKS:
            raise
        message = "the statements are too many to try them all beforehand, so one may still fail later"
        plan.findings.append(Finding("note", "untried", "", message, "raise max_locks_per_transaction in the sink"))
    return refused


def _reads_rows(statement: DdlStatement) -> bool:
    return statement.phase == "validation" or (statement.kind, statement.phase) == ("materialized-view", "finish")


async def _try_statements(
    sink: Database, statements: Sequence[DdlStatement], refused: dict[DdlStatement, Permanent]
) -> None:
    """Run statements together. If that fails, halve them until the refused ones are found."""
    try:
        async with sink.savepoint():
            await sink.execute(join_statements(statements))
    except Permanent as error:
        if len(statements) == 1:
            refused[statements[0]] = error
            return
        half = len(statements) // 2
        await _try_statements(sink, statements[:half], refused)
        await _try_statements(sink, statements[half:], refused)


def withdraw_statements(plan: StructurePlan, refused: Mapping[DdlStatement, Permanent]) -> None:
    """Replace refused statements by findings. The parts of a table or view that is refused get none of their own."""
    relations = {statement.subject for statement in refused if statement.kind in ("table", "view", "materialized-view")}
    withdrawn = {(statement.kind, statement.subject) for statement in refused if statement.kind != "comment"}
    for statement, error in refused.items():
        is_part = statement.table in relations and statement.table != statement.subject

        # A refusal needs no finding if it only follows from another one: the object of a comment or an ownership is
        # missing, or the extension whose rights were to be revoked. A schema that exists already is no loss.
        is_moot = statement.kind in ("comment", "sequence-owned-by") and get_sqlstate(error) in _UNDEFINED
        is_moot |= statement.kind == "revocation" and ("extension", statement.subject) in withdrawn
        if not (is_part or is_moot or get_sqlstate(error) == SCHEMA_EXISTS):
            plan.findings.append(_report_refusal(statement, error))

    plan.statements = [
        statement
        for statement in plan.statements
        if statement not in refused and (statement.kind, statement.subject) not in withdrawn
    ]
    plan.expected = [
        entry
        for entry in plan.expected
        if (entry.kind, entry.subject) not in withdrawn and entry.table not in relations
    ]


def explain_refusal(error: Exception) -> str:
    """Return the server's own words."""
    return str(getattr(error.__cause__, "message", None) or error)


def _report_refusal(statement: DdlStatement, error: Permanent) -> Finding:
    message = f"the sink refuses this {statement.kind.replace('-', ' ')}: {explain_refusal(error)}"
    finding = Finding("loss", statement.kind, statement.subject, message, definition=statement.sql)
    remedy = "add to the sink what it lacks, or create the object yourself afterwards"
    if statement.kind == "extension":
        remedy = f"install it on the sink's server, and let an administrator run `{statement.sql}` in the database"
    elif get_sqlstate(error) == NO_PRIVILEGE and statement.kind in _NEEDED_FOR_ROWS:
        remedy = "make the sink's user the owner of the database and of its schemas"
    elif get_sqlstate(error) == NO_PRIVILEGE:
        remedy = "let an administrator create it afterwards"
    elif statement.kind in _NEEDED_FOR_ROWS:
        remedy = f"add to the sink what it lacks, or {LEAVE_OUT}"

    if statement.kind in _NEEDED_FOR_ROWS:
        return replace(finding, severity="obstacle", remedy=remedy, definition="")
    if statement.kind == "comment":
        return replace(finding, severity="note", definition="")
    return replace(finding, remedy=remedy)

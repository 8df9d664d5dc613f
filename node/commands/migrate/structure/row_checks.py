"""Lets the source's server search for what the values that it sends do not show. `value_trial` judges those."""
# ruff: noqa: S608 -- identifiers are quoted

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from collect_node.grouping import chunk_by_count
from collect_node.plugin import Field
from node.commands.migrate.structure.inventory import Inventory, quote_table
from node.commands.migrate.structure.plan import LEAVE_OUT, Finding, ValueFinding, count_rows
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import Column, Database

TESTS_PER_STATEMENT = 500


class Reference(NamedTuple):
    """A foreign key, in the names of one database. Without a `parent`, no row has one."""

    child: str
    columns: Sequence[str]
    parent: str
    referenced: Sequence[str]


async def check_values(source: Database, table: str, targets: Sequence[tuple[Column, Field]]) -> list[Finding]:
    """Report the values that MySQL changes as it sends them. `targets`: each of its columns, with that of the sink."""
    if not isinstance(source, Mysql):
        return []
    tests = [(column.name, *test) for column, target in targets for test in _list_tests(source, column, target)]
    findings = []
    for chosen in chunk_by_count(tests, TESTS_PER_STATEMENT):
        counts = ", ".join(f"count(CASE WHEN {condition} THEN 1 END)" for _, condition, _ in chosen)
        async with source.transaction(read_only=True):
            [row] = await source.fetch_rows(f"SELECT {counts} FROM {quote_table(source, table)}")
        findings += [
            finding.describe_rows(table, name, count)
            for (name, _, finding), count in zip(chosen, row, strict=True)
            if count
        ]
    return findings


def _list_tests(source: Mysql, column: Column, target: Field) -> Iterator[tuple[str, ValueFinding]]:
    """Yield the conditions that select bad values. Unicode, latin1 and binary have a character for all bytes."""
    charset = column.declaration.rpartition(" COLLATE ")[2].partition("_")[0]
    if " COLLATE " in column.declaration and not charset.startswith(("utf", "ucs2", "latin1", "binary")):
        returned = f"CONVERT(CONVERT({column.quoted} USING utf8mb4) USING {charset})"
        condition = f"CAST({returned} AS BINARY) <> CAST({column.quoted} AS BINARY)"
        problem = f"bytes that Unicode has no exact character for in {charset}"
        remedy = "give the column the character set that its bytes really have, or accept that they change"
        yield condition, ValueFinding("loss", "characters", problem, remedy)
    if column.declaration == "json" and not source.is_mariadb:
        condition = f"CAST(CAST({column.quoted} AS CHAR) AS JSON) <> {column.quoted}"
        if target.native and target.native[1] == "json":
            problem = "a date, a time, bytes or a long decimal within JSON, which would arrive as a string or a double"
            remedy = "store these values as strings in the source, or accept that their JSON_TYPE changes"
            yield condition, ValueFinding("loss", "json-types", problem, remedy)
    if column.declaration.startswith("enum(") and target.native and target.native[1].startswith("enum("):
        problem = "the empty value that a lenient MySQL stores for an invalid one, which the sink's ENUM refuses"
        remedy = f"give the rows where {column.quoted} = 0 a member or NULL in the source, or {LEAVE_OUT}"
        yield f"{column.quoted} = 0", ValueFinding("obstacle", "invalid-enum", problem, remedy)


async def find_orphans(source: Database, inventory: Inventory, subject: str, key: Reference) -> list[Finding]:
    """Report a foreign key that rows of the source break. Text is compared exactly, as PostgreSQL will compare it."""
    columns: Mapping[str, Column] = inventory.tables[key.child].columns
    conditions = [f"NOT (child.{columns[name].quoted} {source.null_test})" for name in key.columns]
    if key.parent:
        matches = []
        for name, referenced in zip(key.columns, key.referenced, strict=True):
            sides = (f"parent.{source.quote_name(referenced)}", f"child.{columns[name].quoted}")
            matches.append(" = ".join(sides))
            if columns[name].value_type.kind == "text" and not isinstance(source, Postgresql):
                exact = source.exact_text if isinstance(source, Mysql) else "{} COLLATE BINARY"
                matches.append(" = ".join(map(exact.format, sides)))
        parents = f"SELECT 1 FROM {quote_table(source, key.parent)} AS parent WHERE {' AND '.join(matches)}"
        conditions.append(f"NOT EXISTS ({parents})")

    statement = f"SELECT count(*) FROM {quote_table(source, key.child)} AS child WHERE {' AND '.join(conditions)}"
    async with source.transaction(read_only=True):
        [[count]] = await source.fetch_rows(statement)
    if not count:
        return []
    parent = key.parent or "a table that stays empty"
    message = count_rows(count, f"a value in {', '.join(key.columns)} without an exactly equal one in {parent}")
    remedy = "correct or delete the rows in the source, or accept that the foreign key only checks new rows"
    return [Finding("loss", "orphans", subject, message, remedy)]

"""Searches the rows of the source for values that the sink cannot take, or would change.

The server reads each table once. A column that needs a check of `value_changes` is also read by this process.
"""
# ruff: noqa: S608 -- identifiers are quoted

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from collect_node.grouping import chunk_by_count
from collect_node.plugin import Field
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import PLACEHOLDER, TIME_KINDS, Column, Database
from plugins.structure.inventory import Inventory, quote_table
from plugins.structure.plan import LEAVE_OUT, Finding, Severity
from plugins.structure.value_changes import ValueChange, choose_value_change

TESTS_PER_STATEMENT = 500
ROWS_PER_FETCH = 200


class _Test(NamedTuple):
    """A `condition` that selects bad values of a `column`. `problem` follows the number of rows in the message."""

    column: str
    condition: str
    severity: Severity
    kind: str
    problem: str
    remedy: str = f"correct the rows in the source, or {LEAVE_OUT}"


class Reference(NamedTuple):
    """A foreign key, in the names of the source. Without a `parent`, no row has one."""

    child: str
    columns: Sequence[str]
    parent: str
    referenced: Sequence[str]


async def check_values(
    source: Database, sink: Database, table: str, targets: Sequence[tuple[Column, Field]]
) -> list[Finding]:
    """Report the columns with values that do not fit. `targets`: each column of the source, with that of the sink."""
    tests = [test for column, target in targets for test in _list_general_tests(source, column, target)]
    if isinstance(sink, Postgresql) and not isinstance(source, Postgresql):
        tests += [test for column, target in targets for test in _list_postgresql_tests(source, column, target)]
    findings = []
    for column, target in targets:
        subject = f"{table}.{column.name}"
        if problem := _explain_mixed_bytes(column, target):
            findings.append(Finding("obstacle", "bytes", subject, problem, "change the type of either column"))
        change = choose_value_change(source, sink, column.field, target)
        if change and (count := await _count_changed_values(source, table, column, change)):
            findings.append(Finding("loss", change.kind, subject, _count_rows(count, change.problem), change.remedy))
    for chosen in chunk_by_count(tests, TESTS_PER_STATEMENT):
        counts = ", ".join(f"count(CASE WHEN {test.condition} THEN 1 END)" for test in chosen)
        where = " ".join(f"WHEN {test.condition} THEN 1" for test in chosen)
        statement = f"SELECT {counts} FROM {quote_table(source, table)} WHERE CASE {where} END = 1"
        async with source.transaction(read_only=True):
            [row] = await source.fetch_rows(statement)
        findings += [
            Finding(test.severity, test.kind, f"{table}.{test.column}", _count_rows(count, test.problem), test.remedy)
            for test, count in zip(chosen, row, strict=True)
            if count
        ]
    return findings


def _explain_mixed_bytes(column: Column, target: Field) -> str:
    kinds = {column.value_type.kind, target.type.kind}
    if column.inferred or "binary" not in kinds or kinds <= {"binary", "null"}:
        return ""
    [other] = kinds - {"binary"}
    if other in ("text", "json"):
        return "one database has bytes in this column and the other text, which a copy would convert as Base64"
    return f"one database has bytes in this column and the other the type {other}, and a copy does not convert these"


async def _count_changed_values(source: Database, table: str, column: Column, change: ValueChange) -> int:
    text = column.quoted
    if isinstance(source, Postgresql):
        text = f"to_json({text})::text" if column.value_type.kind == "list" else f"{text}::text"
    where = " OR ".join(f"{text} LIKE {PLACEHOLDER}" for _ in change.patterns)
    statement = f"SELECT {text} FROM {quote_table(source, table)} WHERE {where}"
    count = 0
    async with source.transaction(read_only=True), source.open_cursor(statement, change.patterns) as fetch:
        while rows := (await fetch(ROWS_PER_FETCH)).rows:
            count += sum(isinstance(value, str) and bool(change.applies_to(value)) for (value,) in rows)
    return count


def _count_rows(count: int, problem: str) -> str:
    return f"1 row has {problem}" if count == 1 else f"{count:,} rows have {problem}"


def _list_general_tests(source: Database, column: Column, target: Field) -> Iterator[_Test]:
    if column.nullable and not target.nullable:
        condition = f"{column.quoted} {source.null_test}"
        yield _Test(column.name, condition, "obstacle", "null", "NULL, which the sink's column refuses")
    charset = column.declaration.rpartition(" COLLATE ")[2].partition("_")[0]
    if (
        isinstance(source, Mysql)
        and " COLLATE " in column.declaration
        and not charset.startswith(("utf", "ucs2", "latin1", "binary"))
    ):  # these map all bytes
        returned = f"CONVERT(CONVERT({column.quoted} USING utf8mb4) USING {charset})"
        condition = f"CAST({returned} AS BINARY) <> CAST({column.quoted} AS BINARY)"
        problem = f"bytes that Unicode has no exact character for in {charset}"
        remedy = "give the column the character set that its bytes really have, or accept that they change"
        yield _Test(column.name, condition, "loss", "characters", problem, remedy)
    if isinstance(source, Mysql) and column.declaration == "json" and not source.is_mariadb:
        condition = f"CAST(CAST({column.quoted} AS CHAR) AS JSON) <> {column.quoted}"
        if target.native and target.native[1] == "json":
            problem = "a date, a time, bytes or a long decimal within JSON, which would arrive as a string or a double"
            remedy = "store these values as strings in the source, or accept that their JSON_TYPE changes"
            yield _Test(column.name, condition, "loss", "json-types", problem, remedy)
    if column.declaration.startswith("enum(") and target.native and target.native[1].startswith("enum("):
        problem = "the empty value that a lenient MySQL stores for an invalid one, which the sink's ENUM refuses"
        remedy = f"give the rows where {column.quoted} = 0 a member or NULL in the source, or {LEAVE_OUT}"
        yield _Test(column.name, f"{column.quoted} = 0", "obstacle", "invalid-enum", problem, remedy)
    limit = target.type.length
    if limit and column.value_type.kind == target.type.kind == "text" and (column.value_type.length or 2**32) > limit:
        text = f"{column.quoted}::text" if isinstance(source, Postgresql) else column.quoted
        condition = f"{'char_length' if isinstance(source, Mysql) else 'length'}({text}) > {limit}"
        yield _Test(column.name, condition, "obstacle", "too-long", f"more than the sink's {limit} characters")


def _list_postgresql_tests(source: Database, column: Column, target: Field) -> Iterator[_Test]:
    name = column.quoted
    kind = target.type.kind
    is_mysql = isinstance(source, Mysql)
    text = f"CAST(CONVERT({name} USING utf8mb4) AS BINARY)" if is_mysql else name
    if kind == "text" and (column.value_type.kind == "text" or column.inferred):
        condition = f"instr({text}, x'00')" if is_mysql else f"typeof({name}) = 'text' AND instr({name}, char(0))"
        yield _Test(column.name, condition, "obstacle", "nul", "the character NUL, which PostgreSQL's text cannot hold")
    if (
        target.native
        and target.native[1] == "jsonb"
        and (column.value_type.kind in ("text", "json") or column.inferred)
    ):
        escape = "concat(char(92), 'u0000')" if is_mysql else "char(92) || 'u0000'"
        condition = f"instr(replace({text}, char(92, 92), ''), {escape})"
        yield _Test(column.name, condition, "obstacle", "nul", "\\u0000 in JSON, which PostgreSQL's jsonb cannot hold")
    if column.inferred and kind not in ("binary", "text", "json"):
        problem = f"a BLOB, which a copy does not convert to the sink's type {kind}"
        yield _Test(column.name, f"typeof({name}) = 'blob'", "obstacle", "blobs", problem)
    elif column.inferred and kind != "binary":
        problem = "a BLOB, which would arrive as text in Base64"
        remedy = "give all values of the column one class with CAST(... AS BLOB) or CAST(... AS TEXT) in the source"
        yield _Test(column.name, f"typeof({name}) = 'blob'", "loss", "blobs", problem, remedy)
    if column.inferred and kind == "binary":
        condition = f"typeof({name}) NOT IN ('blob', 'null')"
        remedy = "convert the values with CAST(... AS BLOB) in the source"
        yield _Test(column.name, condition, "obstacle", "blobs", "no BLOB, but the sink's column holds bytes", remedy)
    if is_mysql and kind in TIME_KINDS and column.value_type.kind in TIME_KINDS:
        condition = f"month({name}) = 0 OR dayofmonth({name}) = 0"
        problem = "a zero date, which PostgreSQL cannot hold"
        if target.nullable:
            remedy = "correct the rows in the source, or accept that they get NULL"
            yield _Test(column.name, condition, "loss", "zero-date", problem, remedy)
        else:
            remedy = "correct the rows in the source, or let the sink's column allow NULL"
            yield _Test(column.name, condition, "obstacle", "zero-date", problem, remedy)
        if column.value_type.kind != "timestamp":
            day = f"dayofmonth({name})"
            condition = (
                f"{day} > 28 AND {day} > dayofmonth(last_day({name})) OR year({name}) = 0 AND month({name}) * {day}"
            )
            yield _Test(column.name, condition, "obstacle", "invalid-date", "a date that does not exist")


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
    message = _count_rows(count, f"a value in {', '.join(key.columns)} without an exactly equal one in {parent}")
    remedy = "correct or delete the rows in the source, or accept that the foreign key only checks new rows"
    return [Finding("loss", "orphans", subject, message, remedy)]

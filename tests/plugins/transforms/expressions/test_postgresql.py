"""Generated conditions select the same rows as in PostgreSQL, and the documented differences are real."""

import random
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import psycopg
import pyarrow as pa
import pytest

from collect_node._data.values import convert_value, to_json_value
from collect_node._plugin.options import InvalidOption
from collect_node.plugin import Batch, Columns, Field, Permanent, Schema, build_schema
from tests.plugins.transforms.expressions.support import apply_options, create_transform, list_values, to_columns
from tests.tools.reference import ROOT

SCHEMA = build_schema(
    id="integer", qty="int32", big="integer", wide="decimal(38,0)", price="decimal(10,2)", rate="decimal",
    score="number", name="text", code="text", day="date", seen="timestamp", paid="boolean",
)  # fmt: skip
COLUMNS = (
    "id bigint, qty int, big bigint, wide numeric(38,0), price numeric(10,2), rate numeric, score float8, "
    'name text COLLATE "C", code text COLLATE "C", day date, seen timestamptz, paid boolean'
)
TEXTS = ["", " ", "a", "A", "ab", "a b", "a%", "10", "9", "o'clock", "Zürich", "NA", " ab "]
DAYS = ["1999-12-31", "2023-12-31", "2024-01-01", "2024-01-31", "2024-02-29", "2024-03-01"]
VALUES: dict[str, list[Any]] = {
    "qty": [-7, -1, 0, 1, 2, 3, 10],
    "big": [-(2**40), 0, 2, 3, 2**31],
    "wide": [-1, 0, 2, 3, 10**20],
    "price": ["-2.50", "0.00", "0.10", "2.50", "2.99", "3.00", "99999.99"],
    "rate": ["-0.5", "0", "0.125", "2.990", "3"],
    "score": [-1.5, 0.0, 0.1, 2.5, 3.0, 1e15],
    "name": TEXTS,
    "code": TEXTS,
    "day": DAYS,
    "seen": [f"{day}T{clock}Z" for day in DAYS for clock in ("00:00:00", "23:59:59.5")],
    "paid": [True, False],
}
COMPARISONS = ["=", "<>", "!=", "<", "<=", ">", ">=", "IS DISTINCT FROM", "IS NOT DISTINCT FROM"]
GRAMMAR = {
    "exact": (
        ["qty", "big", "wide", "price", "rate", "0", "2", "3", "-1", "2.99", "0.1", "2.5"],
        [
            *(
                "({exact} + {exact})",
                "({exact} - {exact})",
                "({exact} * qty)",
                "(price * 3)",
                "(qty % 3)",
                "abs({exact})",
            ),
            *("(- {exact})", "round(price, 1)", "floor(price)", "CAST(price AS INTEGER)", "length({text})"),
            *("coalesce({exact}, {exact})", "nullif(qty, 2)", "greatest({exact}, {exact})", "({date} - {date})"),
            *(
                "extract(month FROM {date})",
                "CASE WHEN {condition} THEN {exact} ELSE {exact} END",
                "strpos({text}, 'b')",
            ),
        ],
    ),
    "text": (
        ["name", "code", "name", *("'{}'::text".format(text.replace("'", "''")) for text in TEXTS[:8])],
        [
            *("({text} || {text})", "trim({text})", "substring({text} FROM 1 FOR 2)", "coalesce({text}, 'a')"),
            *("concat({text}, qty)", "replace({text}, 'a', 'b')", "left({text}, 1)", "nullif({text}, '')"),
            *("CAST(price AS TEXT)", "CAST({date} AS TEXT)", "CASE qty WHEN 1 THEN {text} WHEN 2 THEN 'a' END"),
        ],
    ),
    "date": (
        ["day", "day", *(f"DATE '{day}'" for day in DAYS[2:5])],
        ["({date} + qty)", "({date} - 1)", "CAST({instant} AS DATE)", "coalesce({date}, {date})"],
    ),
    "instant": (
        ["seen", "seen", "TIMESTAMPTZ '2024-01-01 01:00+01'"],
        ["({instant} + INTERVAL '1 month')", "({instant} - INTERVAL '36 hours')", "date_trunc('month', {instant})"],
    ),
    "condition": (
        [
            *("paid", "paid IS NOT TRUE", "qty = '2'", "price >= '2.99'", "price = '2.994'", "day >= '2024-01-31'"),
            *("seen < '2024-01-01'", "name = ''", "name = 'o''clock'", "score {op} price", "score {op} 2.5"),
        ],
        [
            *("{exact} {op} {exact}", '{text} {op} {text} COLLATE "C"', "{date} {op} {date}", "{instant} {op} {date}"),
            *("{instant} {op} {instant}", "{exact} {not} BETWEEN {exact} AND {exact}", "{exact} {not} IN (2, {exact})"),
            *(
                "{text} {not} IN ('a', '10', NULL)",
                "{text} {not} LIKE 'a%'",
                "{text} {not} ILIKE '_B%'",
                "{text} ~ 'b'",
            ),
            *("{exact} IS {not} NULL", "{text} IS {not} NULL", "{date} {not} BETWEEN '2024-01-01' AND '2024-02-29'"),
            *("({condition} AND {condition})", "({condition} OR {condition})", "NOT {condition}") * 3,
            *("{condition} OR {condition} AND {condition}", "({condition}) IS {not} FALSE"),
        ],
    ),
    "op": (COMPARISONS, COMPARISONS),
    "not": (["", "NOT"], ["", "NOT"]),
}
"""Kind -> its templates without and with further expressions."""


def generate_sql(chance: random.Random, kind: str, depth: int) -> str:
    leaves, branches = GRAMMAR[kind]
    is_branch = depth > 0 and chance.random() < (0.9 if kind == "condition" else 0.5)
    template = chance.choice(branches if is_branch else leaves)
    return re.sub(r"\{(\w+)\}", lambda match: generate_sql(chance, match[1], depth - 1), template)


def generate_records(count: int) -> list[dict[str, Any]]:
    chance = random.Random(1)
    kinds = {field.name: field.type for field in SCHEMA.fields}
    return [
        {"id": index}
        | {name: convert_value(chance.choice([None, *values]), kinds[name]) for name, values in VALUES.items()}
        for index in range(count)
    ]


RECORDS = generate_records(150)


@pytest.fixture(scope="module")
def db(postgresql: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(f"{postgresql}/postgres", autocommit=True, options="-c TimeZone=UTC") as connection:
        connection.execute(f"CREATE TEMPORARY TABLE sample ({COLUMNS})")
        with connection.cursor().copy("COPY sample FROM STDIN") as copy:
            for record in RECORDS:
                copy.write_row([*record.values()])
        yield connection


def build_csv_batch() -> Batch:
    """The records as a CSV file gives them: texts with inferred types. It has no decimal without a scale."""
    kinds = SCHEMA.index_fields() | build_schema(rate="decimal(18,3)").index_fields()
    fields = tuple(Field(name, field.type, inferred=True, null_texts=("",)) for name, field in kinds.items())
    texts = [
        {name: value if value is None else str(to_json_value(value)) for name, value in row.items()} for row in RECORDS
    ]
    return Batch("", Columns(pa.Table.from_pylist(texts)), None, 1, schema=Schema(fields))


def test_generated_conditions_select_the_rows_that_postgresql_selects(db: psycopg.Connection[Any]) -> None:
    chance = random.Random(44)
    typed = [Batch("", records, None, 1, schema=SCHEMA) for records in (RECORDS, to_columns(RECORDS, SCHEMA))]
    batches = [*typed, build_csv_batch(), Batch("", RECORDS, None, 1)]
    sizes = set()
    for index in range(200):
        condition = generate_sql(chance, "condition", 3)
        expected = [key for (key,) in db.execute(f"SELECT id FROM sample WHERE {condition} ORDER BY id".encode())]
        result = create_transform(where=condition).apply(batches[index % len(batches)])
        assert not result.rejected, condition
        assert [*map(int, list_values(result, "id"))] == expected, condition
        sizes.add(len(expected))
    assert len(sizes) > 50, "most conditions must select some of the rows"


def spell_result(value: Any) -> str:
    if value in (None, ""):
        return "NULL" if value is None else "an empty text"
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:.6g}" if isinstance(value, float | Decimal) else str(value)


def test_the_documented_differences_are_real(db: psycopg.Connection[Any]) -> None:
    section = (ROOT / "docs/plugins/fields.md").read_text().split("### Differences from PostgreSQL")[1].split("\n#")[0]
    rows = re.findall(r"^\| `(.+?)` \| `?(.+?)`? \| `?(.+?)`? \|", section, re.MULTILINE)
    assert len(rows) >= 10
    for sql, ours, theirs in rows:
        try:
            here = spell_result(list_values(apply_options([{}], compute={"x": sql}), "x")[0])
        except (InvalidOption, Permanent, IndexError):
            here = "an error"
        try:
            [(value,)] = db.execute(f"SELECT {sql}".encode()).fetchall()
            there = spell_result(value)
        except psycopg.Error:
            there = "an error"
        assert (here, there) == (ours, theirs), sql
        assert ours != theirs

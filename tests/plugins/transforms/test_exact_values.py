"""What a transform plugin gets, and what becomes of its result, although it does not say where its rows come from."""

import datetime as dt
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node._data.types import build_schema
from collect_node.plugin import Batch, JsonText, Record
from plugins.transforms.exact_values import ExactValues

SCHEMA = build_schema(("id",), id="int32", price="decimal(12,2)", day="date", data="binary", more="json")
ROWS: list[Record] = [
    {"id": 1, "price": 2.99, "day": "2024-01-31", "data": "AP8=", "more": JsonText('{"n": 0.1}')},
    {"id": 2, "price": "1.50", "day": "infinity", "data": None, "more": JsonText("null")},
    {"id": 3, "price": None, "day": None, "data": "", "more": {"n": 2.5}},
]


def apply(change: Callable[[list[Record]], list[Record]]) -> Batch:
    values = ExactValues(Batch("", ROWS, None, 3, schema=SCHEMA))
    return values.restore_types(replace(values.batch, records=change(list(values.batch.records))), has_origins=False)


def test_json_forms_become_exact_values() -> None:
    first = ExactValues(Batch("", ROWS, None, 3, schema=SCHEMA)).batch.records[0]
    assert list(first.values()) == [1, Decimal("2.99"), dt.date(2024, 1, 31), b"\x00\xff", {"n": Decimal("0.1")}]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda rows: [{**row} for row in rows], ROWS),
        (lambda rows: rows[::-1], ROWS[::-1]),
        (lambda rows: [{**row} for row in rows[1:]], ROWS[1:]),
    ],
)
def test_untouched_columns_keep_their_types_and_values(change: Any, expected: list[Record]) -> None:
    result = apply(change)
    assert (result.records, result.schema) == (expected, SCHEMA)


def test_a_change_inside_a_value_is_kept() -> None:
    def change(rows: list[Record]) -> list[Record]:
        rows[2]["more"]["n"] = 3
        return rows

    assert [row["more"] for row in apply(change).records] == ['{"n": 0.1}', "null", {"n": 3}]
    assert ROWS[2]["more"] == {"n": 2.5}


@pytest.mark.parametrize("change", [lambda rows: rows * 2, lambda rows: [{**row, "id": 7} for row in rows]])
def test_a_key_that_may_repeat_is_no_key(change: Any) -> None:
    assert apply(change).schema.key == ()

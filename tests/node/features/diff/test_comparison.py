"""The comparison of two streams, against plain dicts and counters."""

import asyncio
import datetime as dt
import random
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from collect_node._data.arrow import build_array
from collect_node._data.values import to_json_value
from collect_node._plugin.copies import RowSelection, StoredCopy
from collect_node.plugin import Batch, Columns, Field, JsonText, Record, Schema, Type, build_schema, parse_type
from node.execution.row_comparison import comparison, spill
from node.execution.row_comparison.comparison import compare_batches
from node.execution.row_comparison.results import ComparisonResult
from tests.node.features.diff.routes import list_keys, summarize
from tests.plugins.generated_types import TYPES, generate_values

SCHEMA = build_schema(a="text", b="int64", x="text", y="text")
TABLE = StoredCopy(schema=SCHEMA, has_columns=True)


async def yield_batches(*batches: Batch) -> AsyncIterator[Batch]:
    for batch in batches:
        yield batch


def cut_batches(rows: Sequence[Record], chance: random.Random) -> AsyncIterator[Batch]:
    batches, start = [], 0
    while start < len(rows):
        part = rows[start : (start := start + chance.choice([1, 7, 90]))]
        records = Columns(pa.Table.from_pylist(part)) if chance.random() < 0.5 else part
        batches.append(Batch("", records, None, None, schema=SCHEMA))
    return yield_batches(*batches)


@pytest.fixture
def small_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "WINDOW_ROWS", 40)
    monkeypatch.setattr(comparison, "MAX_PARTITION_BYTES", 30_000)
    monkeypatch.setattr(spill, "MAX_HELD_BYTES", 10_000)


@pytest.mark.costly
@pytest.mark.usefixtures("small_memory")
@pytest.mark.parametrize("order", ["same", "reversed", "shuffled", "gap"])
async def test_any_order_gives_the_same_differences(order: str) -> None:
    chance = random.Random(order)
    source: list[Record] = [{"a": a, "b": b, "x": "1", "y": ""} for a in ("a", "A", "a ", "a1", "") for b in range(200)]
    stored, planted = list[Record](), set[tuple[Any, ...]]()
    for number, row in enumerate(source):
        kind = "missing" if order == "gap" and 100 < number < 400 else chance.choice([*[""] * 40, *"1234"])
        kind = {"1": "missing", "2": "extra", "3": "changed", "4": "duplicate"}.get(kind, kind)
        extra = row | {"b": -1 - number}
        copies = {"": [row], "extra": [row, extra], "changed": [row | {"x": "", "y": "1"}], "duplicate": [row, row]}
        stored += copies.get(kind, [])
        planted.add((kind, row["a"], (extra if kind == "extra" else row)["b"], *"xy" * (kind == "changed")))
    if order in ("reversed", "shuffled"):
        stored.reverse() if order == "reversed" else chance.shuffle(stored)
    result = await compare_batches(cut_batches(source, chance), cut_batches(stored, chance), TABLE, ["a", "b"])
    assert summarize(result) == {row for row in planted if row[0]}
    assert result.counts == Counter(row[0] for row in planted if row[0])
    assert (result.source_rows, result.stored_rows) == (len(source), len(stored))


@pytest.mark.costly
@pytest.mark.usefixtures("small_memory")
async def test_rows_without_a_key_are_multisets() -> None:
    chance = random.Random(1)
    texts = ["", None, "1", "1,1"]
    sides: list[list[Record]] = [
        [{"a": "", "b": chance.randrange(9), "x": chance.choice(texts), "y": chance.choice(texts)} for _ in range(900)]
        for _ in range(2)
    ]
    source, stored = (Counter(tuple(row.values()) for row in rows) for rows in sides)
    result = await compare_batches(cut_batches(sides[0], chance), cut_batches(sides[1], chance), TABLE, [])
    for kind, expected in (("missing", source - stored), ("extra", stored - source)):
        assert Counter(tuple(row.key.values()) for row in result.differences if row.kind == kind) == expected


@pytest.mark.slow
@pytest.mark.usefixtures("small_memory")
@pytest.mark.parametrize("key", [["b"], []])
@pytest.mark.parametrize("is_shuffled", [False, True])
async def test_a_row_that_was_appended_twice_is_a_difference(key: list[str], is_shuffled: bool) -> None:
    chance = random.Random(1)
    source: list[Record] = [{"a": "", "b": b, "x": "new", "y": ""} for b in range(900)]
    old, unknown = [row | {"x": "old"} for row in source[::100]], source[0] | {"b": -1}
    stored = [*old, *source, source[5], source[800], old[1], unknown]
    chance.shuffle(stored if is_shuffled else [])
    for repeats_rows, twice in ((False, [5, 100, 800]), (True, [])):
        copy = StoredCopy(schema=SCHEMA, has_columns=True, keeps_old_rows=True, repeats_rows=repeats_rows)
        result = await compare_batches(cut_batches(source, chance), cut_batches(stored, chance), copy, key)
        assert sorted((row.kind, row.key["b"]) for row in result.differences) == [("duplicate", b) for b in twice]
        assert result.kept + result.superseded + len(twice) == len(stored) - len(source)
        assert not key or result.kept_keys == [{"b": -1}]


async def compare_values(
    field: Field, first: Any, column: Field | None, second: Any, key: str = "id", **traits: Any
) -> ComparisonResult:
    """Compare one row on each side, and check that the keys of the differences find them again."""
    columns = (Field("id", Type("int64")), column) if column else ()
    copy = StoredCopy(schema=Schema(columns), has_columns=bool(column), **traits)
    source = Batch("", [{"id": 1, "v": first}], None, None, schema=Schema((Field("id", Type("int64")), field)))
    stored = Batch("", second if isinstance(second, Columns) else [{"id": 1, "v": second}], None, None)
    result = await compare_batches(yield_batches(source), yield_batches(stored), copy, [key])
    selection = RowSelection(keys=list_keys(result))
    again = await compare_batches(yield_batches(source), yield_batches(stored), copy, [key], selection=selection)
    assert again.differences == result.differences
    return result


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(TYPES.flatmap(lambda kind: st.tuples(st.just(kind), generate_values(kind), generate_values(kind))))
def test_each_form_of_a_value_equals_only_itself(case: tuple[Type, Any, Any]) -> None:
    kind, first, second = case
    field = Field("v", kind)
    for value in (first, second):
        table = pa.table({"id": [1], "v": build_array([value], kind)})
        for column, stored in ((field, value), (field, Columns(table)), (None, to_json_value(value))):
            is_equal = asyncio.run(compare_values(field, first, column, stored)).is_equal
            if value is first:
                assert is_equal
            elif "json" not in str(kind) and "nan" not in str(first).lower():
                assert is_equal == (first == second)


NOON = dt.datetime(2024, 1, 31, 12, tzinfo=dt.UTC)
PAIRS: list[tuple[str, Any, str, list[Any], list[Any]]] = [
    ("decimal(5,2)", Decimal("1.50"), "decimal(9,4)", [Decimal("1.5000"), 1.5], [Decimal("1.5001"), None]),
    ("decimal", "1.50", "text", ["1.5", "1.500"], ["1.51", "x"]),
    ("decimal", Decimal("NaN"), "decimal", ["NaN"], [None, 0]),
    ("uint64", 2**64 - 1, "decimal(20,0)", [Decimal(2**64 - 1)], [-1, float(2**64 - 1)]),
    ("float32", 0.1, "float64", [0.1, 0.10000000149011612], [0.10000000149011613, 0.1000001]),
    ("float64", -0.0, "float64", [0.0, 0], [5e-324, None]),
    ("float64", float("nan"), "float64", [float("nan"), "nan"], [None, float("inf")]),
    ("boolean", True, "int8", [1], [2, 0, -1]),
    ("timestamp", NOON, "text", ["2024-01-31 13:00+01", "2024-01-31T12:00:00.000"], ["2024-01-31T12:00:00.000001Z"]),
    ("timestamp(s)", NOON, "timestamp(ns)", [NOON], ["2024-01-31T12:00:00.000000001Z"]),
    ("date", "infinity", "date", ["infinity"], ["-infinity", None, dt.date.max]),
    ("duration", dt.timedelta(hours=30), "interval", ["PT30H"], ["P1DT6H", "PT30H0.000001S"]),
    ("uuid", "0000000a-0000-1000-8000-000000000001", "text", ["0000000A-0000-1000-8000-000000000001"], ["a", ""]),
    ("json", JsonText('{"a":1.0,"b":[1e2]}'), "json", [JsonText('{"b": [100], "a": 1}')], [{"a": True, "b": [100]}]),
    ("json", JsonText("0.10000000000000000001"), "json", [JsonText("1.0000000000000000001e-1")], [JsonText("0.1")]),
    ("text", '{"a": 1}', "json", [JsonText('{"a":1.0}')], [JsonText('"{\\"a\\": 1}"')]),
    ("text", '"1"', "json", [JsonText('"1"')], [JsonText("1")]),
    ("json", JsonText("null"), "json", [JsonText(" null")], [None, JsonText('"null"')]),
    ("list<decimal(4,2)>", ["1.50", None], "json", [JsonText("[1.5, null]")], [JsonText("[1.5]")]),
    ("text", "", "text", [""], [None, " "]),
    ("text", "007", "int64", [], [7]),
    ("text", "2024-01-31", "date", [dt.date(2024, 1, 31)], [dt.date(2024, 2, 1)]),
    ("binary", b"a", "binary", [b"a"], [b"a\0", b""]),
]  # fmt: skip


@pytest.mark.costly
@pytest.mark.parametrize("key", ["id", "v"])
@pytest.mark.parametrize(("declared", "value", "column", "equal", "others"), PAIRS)
async def test_values_across_types(
    key: str, declared: str, value: Any, column: str, equal: list[Any], others: list[Any]
) -> None:
    fields = Field("v", parse_type(declared)), Field("v", parse_type(column))
    for stored in (*equal, *others):
        result = await compare_values(fields[0], value, fields[1], stored, "id" if declared == "json" else key)
        assert result.is_equal == any(stored is same for same in equal), stored


async def test_a_documented_substitute_is_counted_but_no_difference() -> None:
    instant, late = Field("v", Type("timestamp")), NOON.replace(year=1960, microsecond=1999)
    result = await compare_values(instant, late, None, late.replace(microsecond=1000), time_unit="ms")
    assert (result.is_equal, [*result.substitutes.values()]) == (True, [1])
    assert not (await compare_values(instant, late, None, late.replace(microsecond=2000), time_unit="ms")).is_equal
    result = await compare_values(instant, "0000-00-00T00:00:00Z", instant, None, nulled_values=("zero date",))
    assert (result.is_equal, [*result.substitutes.values()]) == (True, [1])
    assert not (await compare_values(instant, "0000-00-00T00:00:00Z", instant, None)).is_equal


@pytest.mark.parametrize("key", ["id", "v"])
@pytest.mark.parametrize("is_arrow", [False, True])
async def test_a_repeated_json_key_is_named_if_the_copy_cannot_hold_it(key: str, is_arrow: bool) -> None:
    field = Field("v", Type("json"))
    for source, stored, named in [
        ('{"a": 1, "a": 2}', '{"a": 2}', ["v"]),
        ('[{"a": 2}]', '[{"a": 3, "a": 2}]', ["v"]),
        ('{"a": 2, "b": {"a": 1}}', '{"b":{"a":1},"a":2}', []),
    ]:
        columns = Columns(pa.table({"id": [1], "v": pa.array([stored], pa.json_())}))
        second = columns if is_arrow else JsonText(stored)
        result = await compare_values(field, JsonText(source), field, second, key, binary_json_columns=("v",))
        assert (result.is_equal, result.duplicate_key_columns) == (True, named)


@pytest.mark.parametrize("key", ["id", "v"])
@pytest.mark.parametrize("kind", ["json", "text"])
@pytest.mark.parametrize("is_arrow", [False, True])
async def test_all_values_of_a_repeated_json_key_are_compared(key: str, kind: Any, is_arrow: bool) -> None:
    source = JsonText('[{"a": 1.50, "b": 0, "a": 2}]')
    for stored, is_equal in [
        (str(source), True),
        ('[{"b":0,"a":1.5,"a":2}]', True),
        ('[{"b": 0, "a": 2}]', False),
        ('[{"a": 3, "b": 0, "a": 2}]', False),
        ('[{"a": 2, "b": 0, "a": 1.50}]', False),
    ]:
        value = JsonText(stored) if kind == "json" else stored
        columns = Columns(pa.table({"id": [1], "v": build_array([value], Type(kind))}))
        second = columns if is_arrow else value
        result = await compare_values(Field("v", Type("json")), source, Field("v", Type(kind)), second, key)
        assert (result.is_equal, result.duplicate_key_columns) == (is_equal, []), stored

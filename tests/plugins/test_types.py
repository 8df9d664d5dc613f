"""The type system: parsing, widening, exact conversion, and the evolution of a destination. pyarrow is the oracle."""

import datetime as dt
from collections.abc import AsyncGenerator
from decimal import Decimal
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from collect_node._data import arrow, values
from collect_node._data.exact_json import from_json, to_json
from collect_node._data.types import widen_type
from collect_node._plugin.evolution import SchemaEvolution
from collect_node._plugin.notices import ADDED_COLUMN, Notice, read_schema_change
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Columns,
    Field,
    Permanent,
    RecordSource,
    RecordsRefused,
    Schema,
    ShardPlan,
    Type,
    build_schema,
    parse_type,
)
from collect_node.plugin.testing import make_context
from tests.plugins.generated_types import FLAT_TYPES, TYPES, generate_values
from tests.support.plugin_contexts import change_context

quick = settings(deadline=None, max_examples=200, database=None)
COLUMNS = TYPES.flatmap(lambda kind: st.tuples(st.just(kind), st.lists(generate_values(kind), max_size=4)))
ODD_TEXTS = (
    st.text("0123456789-+.eEx :TZ", max_size=6)
    | st.from_regex(r"-?[019]{1,3}\.[019]{0,3}0{0,45}", fullmatch=True)
    | st.from_regex(
        r"(0000|1970|2024|9999)-(00|02|12)-(00|28|30)"
        r"([T ](00|23|24):(00|59):(00|60)(\.[019]{1,7})?(Z|\+02|-11:30|\+25:00)?)?",
        fullmatch=True,
    )
    | st.sampled_from(["true", "N", "inf", "NaN", "0.12345678901234567891", "9007199254740993", "-0", "256", "٣"])
)


@pytest.mark.costly
@quick
@given(TYPES)
def test_a_type_survives_its_text_and_arrow(kind: Type) -> None:
    assert parse_type(str(kind)) == kind
    assert arrow.from_arrow_type(arrow.to_arrow_type(kind)) == kind


@pytest.mark.parametrize(
    "text", ["", "int", "decimal(0)", "decimal(2,3)", "text(5", "list<>", "date; DROP", "map<text>"]
)
def test_an_unknown_type_lists_the_known_ones(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a type; the types are boolean, "):
        parse_type(text)


@pytest.mark.costly
@quick
@given(COLUMNS)
def test_values_survive_arrow_and_json(column: tuple[Type, list[Any]]) -> None:
    kind, given_values = column
    converted = [values.convert_value(value, kind) for value in given_values]
    array = arrow.build_array(converted, kind)
    array.validate(full=True)
    assert repr(arrow.list_python_values(array)) == repr(converted)
    if "json" not in str(kind):  # the JSON form of JSON's null is that of SQL's NULL
        assert values.to_json_value(array.to_pylist()) == values.to_json_value(given_values)
        for plain in (values.to_json_value(given_values), arrow.list_json_values(array)):
            decoded = [values.convert_value(value, kind) for value in from_json(to_json(plain))]
            assert values.to_json_value(decoded) == values.to_json_value(converted)


@pytest.mark.costly
@quick
@given(FLAT_TYPES, FLAT_TYPES, st.data())
def test_a_wider_type_holds_the_values_of_both(first: Type, second: Type, data: st.DataObject) -> None:
    wider = widen_type(first, second)
    assert wider == widen_type(second, first)
    if wider is not None:
        value = data.draw(generate_values(first))
        assert repr(values.convert_value(values.convert_value(value, wider), first)) == repr(value)


@pytest.mark.costly
@quick
@given(FLAT_TYPES, FLAT_TYPES, st.data())
def test_a_cast_of_a_column_equals_that_of_its_values(own: Type, target: Type, data: st.DataObject) -> None:
    given_values = data.draw(st.lists(generate_values(own), max_size=2))
    _compare_casts(arrow.build_array(given_values, own), given_values, target)


@pytest.mark.slow
@settings(quick, max_examples=1500)
@given(ODD_TEXTS, FLAT_TYPES)
def test_arrow_parses_no_text_differently(text: str, target: Type) -> None:
    _compare_casts(pa.array([text, None]), [text, None], target)


@pytest.mark.costly
@quick
@given(st.lists(st.none() | st.uuids(), min_size=1, max_size=20))
def test_uuids_are_cast_to_text_and_back_as_columns(given_values: list[Any]) -> None:
    array = arrow.build_array(given_values, Type("uuid"))
    column = pa.chunked_array([array.slice(1), array])
    texts = arrow.cast_column(column, Type("text"))
    assert texts is not None
    assert texts.to_pylist() == [value and str(value) for value in column.to_pylist()]
    assert arrow.cast_column(texts.slice(1) or texts, Type("uuid")) == (column.slice(1) or column)


def _compare_casts(array: pa.Array, given_values: list[Any], target: Type) -> None:
    if (cast := arrow.cast_column(pa.chunked_array([array]), target)) is not None:
        expected = [values.convert_value(value, target) for value in given_values]
        assert values.to_json_value(arrow.list_python_values(cast)) == values.to_json_value(expected)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ("01067", "integer"), (1.5, "integer"), (128, "int8"), ("0x1F", "integer"), (2**53 + 1, "number"),
        (Decimal("0.0049"), "decimal(10,2)"), (1000, "decimal(4,2)"), (0.1234567891, "float32"), ("abc", "text(2)"),
        ("2024-01-31T10:00:00", "date"), ("2024-01-31T10:00:00.0000001Z", "timestamp"),
        (2, "boolean"), ({"b": 1}, "struct<a: integer>"), ([1, "x"], "list<integer>"), ("1e999", "number"),
    ],
)  # fmt: skip
def test_no_value_is_rounded_or_cut(value: Any, kind: str) -> None:
    with pytest.raises(ValueError, match="it "):
        values.convert_value(value, parse_type(kind))


class Destination:
    """A `SchemaEvolution`, and what it has told the user."""

    def __init__(self, stored: Schema, **options: Any) -> None:
        self.changes: list[str] = []
        self.warnings: list[str] = []
        self.changed_values: list[tuple[str, str, int]] = []
        context = change_context(
            make_context(None),
            report_schema_change=self.changes.append,
            warn=self.warnings.append,
            count_changed_values=lambda *count: self.changed_values.append(count),
        )
        self.evolution = SchemaEvolution(context, stored, **options)

    def write(self, *column: Any, declared: str = "") -> list[Any]:
        schema = build_schema(a=declared) if declared else Schema()
        return self.evolution.convert_batch(Batch("", [{"a": value} for value in column], 0, 1, schema=schema))["a"]

    @property
    def type(self) -> str:
        return str(self.evolution.get_column("a").type)


@pytest.mark.parametrize(("earlier", "added"), [("text", []), ("int64", [Notice(ADDED_COLUMN, column="a")])])
def test_a_column_of_the_replaced_rows_is_not_new(earlier: str, added: list[Notice]) -> None:
    destination = Destination(build_schema(b="text"), replaced=build_schema(a=earlier).fields)
    destination.write("x", declared="text")
    assert [read_schema_change(text) for text in destination.changes] == added


def test_all_records_without_room_for_their_fields_are_refused_at_once() -> None:
    wide = dict.fromkeys(map(str, range(5001)), 1)
    records = [wide, {"a": 1}, wide | {"b": 1}, {"b": 1}]
    with pytest.raises(RecordsRefused) as caught:
        Destination(Schema()).evolution.convert_batch(Batch("", records, 0, 1))
    assert [error.record for error in caught.value.errors] == records[::2]
    assert "more than 5,000 fields" in caught.value.errors[0].reason


def test_rows_that_keep_bringing_new_fields_stop_the_run() -> None:
    records = [{f"f{number}": 1} for number in range(50_000)]
    with pytest.raises(Permanent, match="more than 5,000 fields"):
        Destination(Schema()).evolution.convert_batch(Batch("", records, 0, 1))
    converted = Destination(Schema()).evolution.convert_batch(Batch("", records[:2], 0, 1))
    assert converted == {"f0": [1, None], "f1": [None, 1]}


def test_a_declared_type_widens_its_column_and_says_so() -> None:
    table = Destination(build_schema(a="decimal(10,2)"))
    assert table.write(0.0049, declared="decimal(12,4)") == [Decimal("0.0049")]
    assert table.changes == ["column a was widened from decimal(10,2) to decimal(12,4)"]


@pytest.mark.parametrize(
    ("kind", "usual", "other"),
    [
        ("decimal(10,2)", "7.00", "7.0"),
        ("decimal", "70", "70.00"),
        ("decimal", "0", "-0"),
        ("float64", "0.1", "0.10"),
        ("uuid", "0000000a-0000-1000-8000-000000000001", "0000000A-0000-1000-8000-000000000001"),
        ("date", "2024-01-01", "2024-01-01 00:00"),
        ("time", "10:00:00", "10:00"),
        ("datetime", "2024-01-01T00:00:00", "2024-01-01"),
        ("timestamp", "2024-01-01T00:00:00Z", "2024-01-01 00:00:00+00:00"),
        ("duration", "24:00:00", "1 day, 0:00:00"),
        ("boolean", "true", "t"),
        ("binary", "QQ==", "QR=="),
    ],
)
def test_two_text_keys_do_not_become_one_silently(kind: str, usual: str, other: str) -> None:
    table = Destination(build_schema(a=kind), key=["a"], fixed=["a"])
    stored = table.write(usual, declared="text")
    with pytest.raises(RecordsRefused, match="it would be the same key"):
        table.write(usual, other, declared="text")
    assert not table.changed_values
    assert table.write(other, declared="text") == stored
    [(name, reason, count)] = table.changed_values
    assert (name, count) == ("a", 1)
    assert "two keys may have become one" in reason


def test_a_csv_key_is_still_a_text_if_a_fraction_was_inferred_for_it() -> None:
    schema = Schema((Field("a", parse_type("decimal(18,1)"), inferred=True, null_texts=("",)),))
    table = Destination(Schema(), key=["a"])
    for text, counts in (("1.1", []), ("1.10", [1])):
        assert table.evolution.convert_batch(Batch("", [{"a": text}], 0, 1, schema=schema)) == {"a": [Decimal("1.1")]}
        assert [count for _, _, count in table.changed_values] == counts


def test_a_text_key_in_an_interval_column_is_always_counted() -> None:
    table = Destination(build_schema(a="interval"), key=["a"], fixed=["a"])
    table.write("1 day", "24 hours", declared="text")
    assert [count for _, _, count in table.changed_values] == [2]


def build_csv_batch(inferred: str, *texts: str) -> Batch:
    schema = Schema((Field("a", parse_type(inferred), inferred=True, null_texts=("",)),))
    return Batch("", Columns(pa.table({"a": texts})), 0, 1, schema=schema)


@pytest.mark.parametrize(("kind", "text"), [("boolean", "t"), ("uuid", "0000000A-0000-1000-8000-000000000001")])
def test_a_respelled_key_in_a_text_column_of_a_csv_file_is_counted(kind: str, text: str) -> None:
    table = Destination(build_schema(a=kind), key=["a"], fixed=["a"])
    assert table.evolution.cast_table(build_csv_batch("text", text)) is None
    table.evolution.convert_batch(build_csv_batch("text", text))
    assert [count for _, _, count in table.changed_values] == [1]


def test_a_wider_scale_of_a_text_key_stops_at_a_key_that_the_earlier_scale_holds_too() -> None:
    table = Destination(build_schema(a="decimal(18,1)"), key=["a"])
    for text in ("1.1", "2.25"):
        table.evolution.convert_batch(build_csv_batch("decimal(18,2)", text))
    assert not table.warnings
    with pytest.raises(Permanent, match="key-collision"):
        table.evolution.convert_batch(build_csv_batch("decimal(18,2)", "1.10"))


@pytest.mark.parametrize(("inferred", "text"), [("int64", "7.0"), ("int64", "+7"), ("int64", "-0"), ("decimal", "7.0")])
def test_a_csv_key_is_not_respelled_by_an_integer_column(inferred: str, text: str) -> None:
    evolution = Destination(build_schema(a="int64"), key=["a"], fixed=["a"]).evolution
    assert evolution.cast_table(build_csv_batch(inferred, text)) is None
    with pytest.raises(RecordsRefused, match="it would be the same key"):
        evolution.convert_batch(build_csv_batch(inferred, text))


@pytest.mark.parametrize(
    ("inferred", "kind", "text"),
    [
        ("int64", "int64", "-7"),
        ("decimal(18,2)", "decimal(18,2)", "1.50"),
        ("date", "date", "2024-01-01"),
        ("datetime", "datetime", "2024-01-01 10:00:00"),
        ("timestamp", "timestamp", "2024-01-01T10:00:00.000+01:00"),
    ],
)
def test_an_ordinary_csv_key_stays_in_arrow_and_is_not_reported(inferred: str, kind: str, text: str) -> None:
    table = Destination(build_schema(a=kind), key=["a"], fixed=["a"])
    assert table.evolution.cast_table(build_csv_batch(inferred, text)) is not None
    table.evolution.convert_batch(build_csv_batch(inferred, text))
    assert not table.changed_values
    assert not table.warnings


def test_another_declared_type_stops_with_both_remedies() -> None:
    with pytest.raises(
        Permanent, match=r"'a' is now text .* column is int32.*--full-refresh.*types = \{ a = \"int32\""
    ):
        Destination(build_schema(a="int32")).write("01067", declared="text")


@pytest.mark.parametrize(
    ("column", "declared", "misfit"),
    [
        ("int64", "float64", 3.5),
        ("int64", "float64", 2.0**60),
        ("float64", "int64", 2**53 + 1),
        ("decimal(12,2)", "float64", 0.125),
        ("float64", "decimal(30,20)", Decimal("0.12345678901234567891")),
    ],
)
def test_another_type_of_number_stops_only_at_a_value_that_does_not_fit(
    column: str, declared: str, misfit: Any
) -> None:
    table = Destination(build_schema(a=column))
    assert table.write(type(misfit)(3), None, declared=declared) == [3, None]
    assert (table.type, table.changes, table.changed_values) == (column, [], [])
    with pytest.raises(Permanent, match="is now"):
        table.write(misfit, declared=declared)


def test_one_odd_value_is_refused_and_changes_no_type() -> None:
    table = Destination(Schema())
    with pytest.raises(RecordsRefused) as refused:
        table.write(1, "high", 2)
    assert [error.record for error in refused.value.errors] == [{"a": "high"}]
    assert (table.write(1, 2), table.type) == ([1, 2], "int64")


def test_a_value_of_another_kind_that_fits_is_counted() -> None:
    table = Destination(build_schema(a="integer"))
    assert (table.write("11", "12"), table.changed_values) == ([11, 12], [])
    assert table.write(1, True, "12") == [1, 1, 12]
    assert table.changed_values == [("a", "a boolean or a text was stored as a number", 2)]


def test_an_inferred_column_follows_its_values() -> None:
    table = Destination(Schema())
    assert (table.write(None), table.type) == ([None], "null")
    assert (table.write(1), table.type) == ([1], "int64")
    assert (table.write(2, 2.5), table.type) == ([2.0, 2.5], "float64")


@pytest.mark.parametrize("options", [{"fixed": {"a"}}, {"overrides": {"a": Type("int8")}}])
def test_a_column_of_the_user_keeps_its_type(options: dict[str, Any]) -> None:
    table = Destination(build_schema(a="int8"), **options)
    assert table.write("7", declared="text") == [7]
    with pytest.raises(RecordsRefused, match="a: 300 does not fit into int8: it is out of range"):
        table.write(300, declared="integer")
    assert (table.type, table.changes) == ("int8", [])


def test_special_values_are_counted_or_refused() -> None:
    table = Destination(Schema())
    assert table.write("0000-00-00", "2024-01-31", declared="date") == [None, dt.date(2024, 1, 31)]
    assert table.changed_values == [("a", "a zero date was stored as null", 1)]
    with pytest.raises(RecordsRefused, match="'infinity' does not fit into date"):
        table.write("infinity", declared="date")


def test_columns_are_cast_without_rows_unless_a_value_is_doubtful() -> None:
    evolution, schema = Destination(Schema()).evolution, Schema((Field("a", Type("int64"), inferred=True),))
    plain, odd = (Batch("", Columns(pa.table({"a": ["1", text]})), 0, 1, schema=schema) for text in ("2", "0x1F"))
    assert evolution.cast_table(plain) == pa.table({"a": [1, 2]})
    assert evolution.cast_table(odd) is None
    with pytest.raises(RecordsRefused, match="0x1F"):
        evolution.convert_batch(odd)


async def test_nan_of_a_plugin_is_not_lost_in_json() -> None:
    class Readings(RecordSource):
        async def read_records(self) -> AsyncGenerator[dict[str, Any], None]:
            yield {"low": [float("-inf"), None], "mean": float("nan"), "high": 1.5}

    source, counts = Readings(), []
    await source.initialize(
        msgspec.structs.replace(
            make_context(None), count_changed_values=lambda name, _, count: counts.append((name, count))
        )
    )
    context = CollectContext(request=CollectRequest(task="t", run="r"), shard=ShardPlan(key="0"))
    (batch,) = [batch async for batch in source.collect(context)]
    assert batch.records == [{"low": ["-inf", None], "mean": "nan", "high": 1.5}]
    assert counts == [("low", 1), ("mean", 1)]

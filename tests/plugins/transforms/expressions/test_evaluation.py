"""Conditions and computed columns on batches of every form: typed, inferred from text, and without a schema."""

import datetime as dt
import uuid
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from collect_node._data.arrow import from_arrow_schema
from collect_node._data.types import parse_type
from collect_node.plugin import Batch, Columns, Field, JsonText, Permanent, Schema, build_schema
from node.execution.host.letter_masks import mask_reason
from plugins.transforms.expressions import engine, evaluation
from tests.plugins.transforms.expressions.support import (
    START,
    apply_options,
    create_transform,
    list_values,
    to_columns,
)

KEY = uuid.UUID(int=7)


def build_csv_schema(**words: str) -> Schema:
    fields = (Field(name, parse_type(word), inferred=True, null_texts=("", "NA")) for name, word in words.items())
    return Schema(tuple(fields))


@pytest.mark.costly
@pytest.mark.parametrize(
    ("word", "value", "sql", "result_word", "result"),
    [
        ("decimal(10,2)", Decimal("2.99"), "a * 3", "decimal(18,2)", Decimal("8.97")),
        ("decimal", Decimal("0.1234567890123456789012"), "a * 2", "decimal", Decimal("0.2469135780246913578024")),
        ("decimal(60,2)", Decimal("2.50"), "a + 1", "decimal", Decimal("3.50")),
        ("decimal(38,0)", Decimal(3), "a = 2.6 OR a IN (2.6, 1) OR a BETWEEN 2.5 AND 2.6", "boolean", False),
        ("decimal(38,0)", Decimal(3), "a + 0.25", "decimal(38,2)", Decimal("3.25")),
        ("decimal(38,0)", None, "coalesce(a, 0.25)", "decimal(38,2)", Decimal("0.25")),
        ("decimal", Decimal("2.555"), "CAST(a AS DECIMAL(9,2))", "decimal(9,2)", Decimal("2.56")),
        ("int8", 100, "a * 100", "int32", 10_000),
        ("uint32", 1, "a - 2", "int64", -1),
        ("uint64", 2**64 - 1, "a", "decimal(20,0)", Decimal(2**64 - 1)),
        ("text", "1234567.89", "a::float", "float64", 1234567.89),
        ("text", "12.0", "CAST(a AS INTEGER)", "int32", 12),
        ("text", "12.345", "TRY_CAST(a AS INTEGER)", "int32", None),
        ("text", "12.345", "CAST(a AS DECIMAL(10,2))", "decimal(10,2)", Decimal("12.35")),
        ("int64", 3, "a = '2.6'", "boolean", False),
        ("decimal(10,2)", Decimal("2.99"), "a IN ('2.994', '1')", "boolean", False),
        ("uuid", KEY, "a", "uuid", KEY),
        ("json", JsonText('{"b": [1]}'), "a -> 'b'", "json", JsonText("[1]")),
        ("json", JsonText('{"b": {"c": 2}}'), "a.b.c * 2", "int64", 4),
        ("struct<b: date>", {"b": dt.date(2024, 1, 31)}, "a.b + 1", "date", dt.date(2024, 2, 1)),
        ("list<int32>", [1, 2], "[x * 2 FOR x IN a IF x > 1]", "list<int32>", [4]),
        ("interval", "P1Y2M3DT4H5M6.5S", "a * 2", "interval", "P28M6DT29413S"),
        ("duration", dt.timedelta(hours=26), "a > INTERVAL 1 DAY", "boolean", True),
        ("timestamp", START, "a::date", "date", dt.date(2024, 2, 29)),
        ("timestamp", START, "a AT TIME ZONE 'Europe/Berlin'", "datetime", dt.datetime(2024, 3, 1, 0, 30)),  # noqa: DTZ001
        ("date", "infinity", "a > current_date", "boolean", True),
        ("date", None, "now()", "timestamp", START),
        ("date", dt.date(2024, 2, 1), "current_date - a", "int64", 28),
        ("text", "a@b.c", "split_part(a, '@', 2) || nullif(a, 'x') || array_to_string([1], '')", "text", "b.ca@b.c1"),
    ],
)
def test_a_computed_column_has_an_exact_type(word: str, value: Any, sql: str, result_word: str, result: Any) -> None:
    schema = build_schema(a=word)
    for records in ([{"a": value}], to_columns([{"a": value}], schema)):
        batch = apply_options(records, schema, compute={"x": sql})
        assert list_values(batch, "x") == [result]
        assert [str(field.type) for field in batch.schema.fields] == [word, result_word]


def test_untouched_columns_keep_their_arrow_types() -> None:
    table = pa.table({
        "n": [1, 2],
        "N": pa.array([KEY.bytes] * 2, pa.uuid()),
        "json": pa.array(["1.10"] * 2, pa.json_()),
        "wide": pa.array([Decimal(10**50)] * 2, pa.decimal256(60, 0)),
        "nanoseconds": pa.array([1, 2], pa.duration("ns")),
        "seconds": pa.array([1, 2], pa.time32("s")),
    })  # fmt: skip
    schema = from_arrow_schema(table.schema)
    batch = apply_options(Columns(table), schema, where='n > 1 AND "N" IS NOT NULL', compute={"x": "n + 1"})
    assert isinstance(batch.records, Columns)
    assert batch.records.table.drop_columns("x").equals(table.slice(1))
    assert batch.schema.fields[:-1] == schema.fields


@pytest.mark.costly
def test_texts_of_a_csv_file_have_their_inferred_types() -> None:
    schema = build_csv_schema(price="decimal(18,2)", qty="int64")
    pairs = [("2.99", "3"), ("NA", "10"), ("1.00", ""), ("1.00", "2"), ("0.125", "4"), ("1.00", "2.5"), ("1.00", "x")]
    records = [{"price": price, "qty": qty} for price, qty in pairs]
    for count in (4, len(records)):
        for given_records in (records[:count], Columns(pa.Table.from_pylist(records[:count]))):
            batch = apply_options(given_records, schema, where="qty > 2", compute={"total": "price * qty"})
            assert list_values(batch, "total") == [Decimal("8.97"), None, Decimal("0.5"), Decimal("2.5")][: count - 2]
            assert list_values(batch, "price")[:2] == ["2.99", "NA"]
            assert [letter.raw for letter in batch.rejected] == records[6:count]
            assert batch.schema.fields[-1] == Field("total", parse_type("decimal(37,2)"), inferred=True)


VALUES = st.sampled_from([None, 0, 3, 2**70, 2.5, Decimal("1.50"), "3", "x", "\ud800", True, [1], {"c": 1}, START])
EXPRESSIONS = (
    *("a > 2", "a = b", "b <> 0 AND a / b > 1", "a IS NULL OR a / b > 1", "NOT (a / b > 1 AND b <> 0)", "a.c = 1"),
    *("lower(a) = 'x'", "year(a) = 2024", "coalesce(a, b) IS NULL", "TRY_CAST(a AS DOUBLE) > 2"),
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.dictionaries(st.sampled_from("ab"), VALUES), max_size=6), st.sampled_from(EXPRESSIONS), st.booleans()
)
def test_the_result_for_a_row_does_not_depend_on_its_batch(records: list[Any], sql: str, is_condition: bool) -> None:
    transform = create_transform(where=sql) if is_condition else create_transform(compute={"x": sql})
    whole = transform.apply(Batch("", records, None, 1))
    singles = [transform.apply(Batch("", [record], None, 1)) for record in records]
    assert list(whole.records) == [record for single in singles for record in single.records]
    assert list(whole.rejected) == [letter for single in singles for letter in single.rejected]


@pytest.mark.costly
def test_records_without_a_schema_are_compared_by_their_own_types() -> None:
    records: list[dict[str, Any]] = [{"n": 10}, {"n": 9.5}, {"n": 9}, {}, {"n": None}, {"n": "10"}]
    batch = apply_options(records, where="n > 9", compute={"twice": "n * 2"})
    assert batch.records == [{"n": 10, "twice": 20}, {"n": 9.5, "twice": 19.0}]
    assert [(field.name, str(field.type)) for field in batch.schema.fields] == [("n", "null"), ("twice", "float64")]
    [letter] = batch.rejected
    assert letter.raw == {"n": "10"}
    assert "n is text" in letter.reason
    assert len(apply_options(records, where="TRY_CAST(n AS DOUBLE) > 9").records) == 3
    assert list_values(apply_options([{}], compute={"x": "year(day)"}), "x") == [None]
    with pytest.raises(Permanent, match="2024-02-30"):
        apply_options([{"day": "2024-01-01"}], where="CAST(day AS DATE) > DATE '2024-02-30'")


def test_numbers_that_are_inferred_as_text_for_a_mask_are_still_numbers() -> None:
    schema = Schema((Field("pay", parse_type("text"), inferred=True),))
    transform = create_transform(where="pay > 100", mask={"pay": "redact"})
    assert not transform.apply(Batch("", [], None, None, schema=schema)).records
    assert len(transform.apply(Batch("", [{"pay": 150.5}, {"pay": 7}, {}], None, 1, schema=schema)).records) == 1
    with pytest.raises(Permanent, match="pay is text"):
        transform.apply(Batch("", [{"pay": "high"}], None, 1, schema=schema))


@pytest.mark.parametrize(
    ("where", "words"),
    [
        ("name > 5", "name is text"),
        ("name = 5", "mixes text with a number"),
        ("id IN (1, name)", "mixes text with a number"),
        ("id = ''", "IS NULL finds"),
        ("day > 2024-01-31", "day is date"),
        ("day > '31.01.2024'", "a date as '2024-01-31'"),
        ("day > DATE '2024-02-30'", "2024-02-30"),
        ("id", "not true or false"),
        ("lower(name, 1) = 'x'", "lower"),
        ("regexp_matches(name, '(')", "missing"),
        ("now() AT TIME ZONE 'Europe/Berln' > day", "Europe/Berlin"),
        ("len(doc) > 1", "json_array_length"),
        ("(doc -> 'a') = 'x'", "->>"),
    ],
)
def test_a_mistake_stops_the_run_before_a_row_is_read(where: str, words: str) -> None:
    with pytest.raises(Permanent) as refused:
        apply_options([], build_schema(id="integer", name="text", day="date", doc="json"), where=where)
    assert words in str(refused.value)
    assert "_input_" not in str(refused.value)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("sql", "good", "bad"),
    [
        ("6 / CAST(a AS INTEGER)", "2", "0"),
        ("CAST(a AS INTEGER)", "2", "12.345"),
        ("CAST(a AS INTEGER) * 50000", "2", "50000"),
        ("coalesce(CAST(a AS DATE), current_date)", "2024-01-31", "31.01.2024"),
        ("now() AT TIME ZONE a", "UTC", "Atlantis"),
    ],
)
def test_a_row_that_cannot_be_computed_is_a_dead_letter(sql: str, good: str, bad: str) -> None:
    schema = build_schema(id="integer", a="text")
    records = [{"id": index, "a": value} for index, value in enumerate([good, bad, None, good, bad])]
    for given_records in (records, to_columns(records, schema)):
        for options in ({"compute": {"x": sql}}, {"where": f"concat({sql}, '.') <> ''"}):
            batch = apply_options(given_records, schema, **options)
            assert list_values(batch, "id") == [0, 2, 3]
            assert [letter.raw["id"] for letter in batch.rejected] == [1, 4]
            assert "cannot be computed for this row: " in batch.rejected[0].reason
        assert not apply_options(given_records, schema, where=f"a <> '{bad}'", compute={"x": sql}).rejected


@pytest.mark.parametrize("where", ["b <> 0 AND a / b > 1", "a / b > 1 AND b <> 0", ["a / b > 1", "NOT b = 0"]])
def test_a_part_that_fails_does_not_count_if_the_others_decide(where: Any) -> None:
    batch = apply_options([{"a": 4, "b": 0}, {"a": 4, "b": 2}], build_schema(a="integer", b="integer"), where=where)
    assert (batch.records, batch.rejected) == ([{"a": 4, "b": 2}], [])


def test_all_failed_rows_are_found_although_few_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "MAX_EXPLAINED_ROWS", 2)
    batch = apply_options([{"a": index % 2} for index in range(5000)], compute={"x": "1 / a"})
    assert (len(batch.records), len(batch.rejected)) == (2500, 2500)


@pytest.mark.parametrize("sql", ["CAST(upper(a) AS DATE)", "length(a) * 9223372036854775807", "CAST(a[2:] AS UUID)"])
def test_the_reason_of_a_dead_letter_shows_nothing_of_a_hidden_value(sql: str) -> None:
    record = {"a": "o'secret\"value"}
    [letter] = apply_options([record], compute={"x": sql}).rejected
    assert mask_reason(letter.reason, record, ["a"]) == "compute x cannot be computed for this row: '***'"


def test_a_division_by_zero_is_named_although_the_task_hides_values() -> None:
    record = {"email": "ada@example.org", "qty": 0}
    [letter] = apply_options([record], compute={"x": "1 / qty"}).rejected
    assert mask_reason(letter.reason, record, ["email"]).endswith(": division by zero")


@pytest.mark.parametrize(
    ("native", "kept"),
    [
        (("postgresql", "character(4)"), ["ab  "]),
        (("postgresql", "character varying(4)"), []),
        (("sqlite", "CHAR(4)"), []),
    ],
)
def test_the_padding_of_a_char_column_does_not_count(native: tuple[str, str], kept: list[str]) -> None:
    schema = Schema((Field("code", parse_type("text(4)"), native=native),))
    records = [{"code": code} for code in ("ab  ", " ab ", "ab\t ", None)]
    for given_records in (records, to_columns(records, schema)):
        assert list_values(apply_options(given_records, schema, where="code = 'ab'"), "code") == kept


def test_a_list_function_on_json_names_the_cast_that_works() -> None:
    records = [{"tags": ["a", "b"]}, {"tags": ["c"]}]
    schema = build_schema(tags="json")
    with pytest.raises(Permanent, match=r"CAST\(tags AS TEXT\[\]\)"):
        apply_options(records, schema, where="list_contains(tags, 'a')")
    assert apply_options(records, schema, where="list_contains(CAST(tags AS TEXT[]), 'a')").records == records[:1]


def test_expressions_see_values_after_casts_and_before_masks() -> None:
    schema = build_schema(("id",), id="text", email="text", day="text", cents="text")
    records = [
        {"id": "1", "email": " Ada@x.org", "day": "01.02.2024", "cents": "250"},
        {"id": "2", "email": "bob@x.org", "day": "31.01.2023", "cents": "unread"},
    ]
    for given_records in (records, to_columns(records, schema), to_columns(records[:1], schema)):
        batch = apply_options(
            given_records, schema,
            where="day > '2024-01-01' AND email LIKE '%@x.org'",
            compute={"email": "lower(trim(email))", "tax": "price * 0.2", "price": "cents * 0.01"},
            types={"day": "date", "cents": "integer"}, formats={"day": "%d.%m.%Y"},
            mask={"email": "last4"}, keep=["id"], rename={"id": "key"},
        )  # fmt: skip
        assert list(batch.records) == [{"key": "1", "email": "***.org", "tax": Decimal("0.5"), "price": Decimal("2.5")}]
        assert (batch.schema.key, list(batch.rejected)) == (("key",), [])


def test_a_computed_key_is_no_longer_the_key() -> None:
    schema = build_schema(("id",), id="integer")
    transform = create_transform(compute={"id": "id // 10"})
    assert transform.apply(Batch("", [], None, None, schema=schema)).schema.key == ()
    assert transform.options.trace_key("", "id", schema.fields[0].type) == ""


def test_a_name_cannot_mean_both_a_field_and_a_computed_column() -> None:
    with pytest.raises(Permanent, match="both a field of the source and a computed column"):
        apply_options([{"total": 1, "qty": 2}], where="total > 1", compute={"total": "qty * 2"})


@pytest.mark.costly
def test_a_costly_expression_fails_its_own_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "MAX_CPU_SECONDS", 0.0)
    table = pa.table({"a": ["x" * 100] * 400_000})
    with pytest.raises(Permanent, match="where has computed for more than 0 seconds"):
        apply_options(Columns(table), from_arrow_schema(table.schema), where="levenshtein(a, a || a) > 1")
    monkeypatch.undo()
    assert apply_options([{"a": 1}], where="a = 1").records

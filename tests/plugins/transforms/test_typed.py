"""The transforms on typed batches: columns, Python forms and JSON forms all give the same result."""

import asyncio
import datetime as dt
import hashlib
import hmac
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from collect_node._data.arrow import build_array
from collect_node._data.arrow_values import ColumnConverter
from collect_node._data.exact_json import to_json
from collect_node._data.types import TEXT, build_schema, parse_type
from collect_node._data.values import convert_value, to_json_value
from collect_node.plugin import Batch, Columns, Field, JsonText, Permanent, Schema
from collect_node.plugin.testing import make_context
from node.execution.host.records import protect_verbatim_fields
from plugins.transforms.fields import FieldsOptions, FieldsTransform
from plugins.transforms.operations import LAYOUT_WORDS
from tests.plugins.generated_types import FLAT_TYPES, TYPES, generate_values
from tests.plugins.transforms.schema_transform import make_transform

WORDS = (
    *("integer", "number", "boolean", "date", "timestamp", "json", "text", "int8", "uint64", "float32", "float64"),
    *("decimal(6,2)", "decimal", "text(3)", "datetime", "timestamp(ms)", "time", "uuid", "binary", "list<integer>"),
)
TEXTS = (
    *("", " ", "NA", "0", "-0", "1", "007", "+7", " 7", "1_0", "0x1F", "300", "12.50", "1.", "1e3", "1.234,5", "nan"),
    *("9007199254740993", "99999999999999999999", "0.1234567890123456789", "TRUE", "no", "null", "[1]", '{"a": 1}'),
    *("2024-01-31", "2023-02-29", "0000-01-01", "0000-00-00", "2024-01-31 10:00:00", "2024-01-31T10:00:00.5Z"),
    *("2024-01-31T10:00:00+02:00", "2024-01-31T23:59:60Z", "9999-12-31T23:59:59-02", "2024-01-31T10:00:00+24:00"),
    *("10:00:00", "infinity", "6f1e8c2a-0000-4000-8000-000000000000", "Zürich 1234"),
)
CONDITIONS = ("a IS NULL", "a IS NOT NULL", "a > 0", "a = b", "b >= '2000-01-01'", "b < 'm'", "a.a = 1", "absent = 1")
COMPUTED: tuple[dict[str, str], ...] = (
    {},
    {},
    {},
    {},
    {"d": "c"},
    {"d": "CAST(c AS TEXT)", "e": "c IS NULL"},
    {"d": "c * 2"},
)


def apply_typed(options: dict[str, Any], schema: Schema, records: Any) -> Batch:
    transform = FieldsTransform()
    asyncio.run(transform.initialize(make_context(FieldsOptions(**options))))
    return transform.apply(Batch("", records, None, 1, schema=schema))


def build_columns(schema: Schema, records: list[dict[str, Any]]) -> Columns:
    arrays = {field.name: build_array([row[field.name] for row in records], field.type) for field in schema.fields}
    table = pa.table(arrays)
    return Columns(pa.concat_tables([table.slice(0, 1), table.slice(1)]))


@st.composite
def generate_batches(draw: st.DrawFn) -> tuple[Schema, list[dict[str, Any]]]:
    kinds = [draw(st.one_of(st.just(TEXT), FLAT_TYPES, TYPES)) for _ in "abc"]
    native = draw(st.sampled_from([None, ("postgresql", "some")]))
    fields = tuple(Field(name, kind, native=native) for name, kind in zip("abc", kinds, strict=True))
    values = {
        field.name: st.sampled_from([None, *TEXTS]) if field.type == TEXT else generate_values(field.type)
        for field in fields
    }
    rows = draw(st.lists(st.tuples(*values.values()), max_size=3)) * draw(st.integers(1, 2))
    records = [{f.name: convert_value(value, f.type) for f, value in zip(fields, row, strict=True)} for row in rows]
    return Schema(fields, ("a",)), records


@st.composite
def generate_options(draw: st.DrawFn) -> dict[str, Any]:
    names = st.sampled_from("ab")
    casts = draw(st.dictionaries(names, st.sampled_from(WORDS)))
    masks = draw(st.dictionaries(names, st.sampled_from(["hash", "last4", "redact"]), max_size=1))
    with_layout = [name for name, word in casts.items() if parse_type(word).kind in LAYOUT_WORDS]
    return {
        "types": casts,
        "formats": {name: draw(st.sampled_from(["1.234,5", "epoch"])) for name in with_layout if draw(st.booleans())},
        "null": draw(st.sampled_from([[], ["NA", "0"]])),
        "mask": masks,
        "mask_key": "key" if "hash" in masks.values() else "",
        "where": draw(st.lists(st.sampled_from(CONDITIONS), max_size=1)),
        "compute": draw(st.sampled_from(COMPUTED)),
        "rename": draw(st.sampled_from([{}, {"a": "x"}, {"a": "b", "b": "a"}, {"a": "c"}])),
        "set": draw(st.sampled_from([{}, {"n": 1, "list": [1], "none": None}])),
        **draw(st.sampled_from([{}, {"drop": ["c"]}, {"keep": ["b", "a"]}])),
    }


def describe_result(batch: Batch) -> tuple[Schema, list[bytes], list[tuple[bytes, str]]]:
    """Spell out each value as its declared type, so that only the form of a value may differ."""

    def spell_value(value: Any, field: Field) -> Any:
        try:
            return to_json_value(convert_value(value, field.type))
        except ValueError:
            return to_json_value(value)

    declared = batch.schema.index_fields()
    rows = [to_json({name: spell_value(row[name], declared[name]) for name in row}) for row in batch.records]
    return batch.schema, rows, [(to_json(to_json_value(letter.raw)), letter.reason) for letter in batch.rejected]


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(generate_batches(), generate_options())
def test_columns_and_rows_give_the_same_result(batch: tuple[Schema, list[Any]], options: dict[str, Any]) -> None:
    schema, records = batch

    def describe_outcome(given_records: Any) -> object:
        try:
            return describe_result(apply_typed(options, schema, given_records))
        except Permanent as error:
            if error.code != "options":
                raise
            return str(error)

    assert describe_outcome(build_columns(schema, records)) == describe_outcome(records)


@pytest.mark.slow
@pytest.mark.parametrize("word", WORDS)
def test_each_text_is_cast_alike_on_both_paths(word: str) -> None:
    schema, options = build_schema(a="text"), {"types": {"a": word}}
    for text in TEXTS:
        records = [{"a": text}]
        expected = describe_result(apply_typed(options, schema, records))
        assert describe_result(apply_typed(options, schema, build_columns(schema, records))) == expected, text


def test_columns_stay_columns_and_the_schema_follows() -> None:
    schema = build_schema(("id",), id="int32", price="decimal(10,2)", email="text(40)", day="text", note="json")
    schema = replace(schema, fields=tuple(replace(field, native=("postgresql", "x")) for field in schema.fields))
    row = {"id": 1, "price": Decimal("12.50"), "email": "a@b.c", "day": "2024-01-31", "note": JsonText("1.10")}
    options = {"rename": {"id": "key"}, "types": {"day": "date"}, "mask": {"email": "redact"}, "where": "id < 2"}
    columns = build_columns(schema, [row, row | {"id": 2}])
    result = apply_typed(options, schema, columns)
    assert isinstance(result.records, Columns)
    assert columns._records is None
    assert list(result.records) == [
        {"key": 1, "price": Decimal("12.50"), "email": "***", "day": dt.date(2024, 1, 31), "note": "1.10"}
    ]
    key, price, _, _, note = schema.fields
    changed = (Field("email", TEXT), Field("day", parse_type("date")))
    assert result.schema == Schema((replace(key, name="key"), price, *changed, note), ("key",))


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"rename": {"id": "at", "at": "id"}}, ("at", "id")),
        ({"types": {"id": "text"}, "drop": ["name"]}, ("id", "at")),
        ({"drop": ["id"]}, ()),
        ({"keep": ["id"]}, ()),
        ({"mask": {"id": "last4"}}, ()),
        ({"set": {"id": 1}}, ()),
        ({"drop": ["id"], "rename": {"name": "id"}}, ()),
        ({"types": {"at": "date"}}, ()),
    ],
)
def test_the_key_remains_only_if_it_still_identifies_a_row(options: dict[str, Any], key: tuple[str, ...]) -> None:
    schema = build_schema(("id", "at"), id="integer", at="timestamp", name="text")
    assert apply_typed(options, schema, []).schema.key == key


def test_a_column_becomes_nullable_if_a_value_may_become_null() -> None:
    schema = replace(build_schema(("a", "b", "c", "d"), a="text", b="json", c="text", d="integer"), key=())
    options = {"types": {"a": "integer", "d": "text"}, "mask": {"b": "redact", "c": "redact"}}
    assert [field.nullable for field in apply_typed(options, schema, []).schema.fields] == [True, True, False, False]


def test_a_cast_of_an_untyped_source_keeps_the_order_of_the_fields() -> None:
    result = apply_typed({"types": {"b": "decimal(4,1)", "absent": "date"}}, Schema(), [{"a": "x", "b": "01.5"}])
    assert [(field.name, str(field.type)) for field in result.schema.fields] == [("a", "null"), ("b", "decimal(4,1)")]
    assert result.records == [{"a": "x", "b": Decimal("1.5")}]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("word", "value", "text"),
    [
        ("decimal(10,2)", Decimal("12.50"), "12.5"),
        ("decimal(18,0)", Decimal(17), "17"),
        ("decimal(20,9)", Decimal("1E-9"), "0.000000001"),
        ("list<decimal(10,2)>", [Decimal("1.50")], "[1.5]"),
        ("float32", 1.100000023841858, "1.1"),
        ("time", dt.time(10, 0, 0, 500000), "10:00:00.5"),
        ("time(ms)", dt.time(10, 0, 0, 500000), "10:00:00.5"),
        ("duration", dt.timedelta(hours=26), "26:00:00"),
        ("boolean", True, "true"),
        ("timestamp", dt.datetime(2024, 1, 31, 10, tzinfo=dt.UTC), "2024-01-31T10:00:00"),
        ("text", "1.10", "1.10"),
        ("binary", b"\xff", "/w=="),
        ("json", JsonText('{"a": 1.50}'), '{"a":1.5}'),
        ("json", JsonText('"a"'), "a"),
    ],
)
@pytest.mark.parametrize("key", ["k", "k" * 64, "ü" * 33])
@pytest.mark.parametrize("native", [None, ("postgresql", "x"), ("mysql", "x")])
def test_a_value_has_one_hash_from_every_source(word: str, native: Any, value: Any, text: str, key: str) -> None:
    schema = Schema((Field("a", parse_type(word), native=native),))
    expected = [{"a": hmac.new(key.encode(), text.encode(), hashlib.sha256).hexdigest()}]
    columns = build_columns(schema, [{"a": value}])
    from_file = [{"a": form} for form in ColumnConverter().convert_column(columns.table["a"].chunk(0))]
    for records in [[{"a": value}], columns] + [from_file] * (word != "json"):
        assert list(apply_typed({"mask": {"a": "hash"}, "mask_key": key}, schema, records).records) == expected


@pytest.mark.parametrize("value", [12.5, "12.5", "12.50", Decimal("12.5")])
def test_a_decimal_is_hashed_without_trailing_zeros(value: Any) -> None:
    schema = Schema((Field("a", parse_type("decimal(10,2)")),))
    result = apply_typed({"mask": {"a": "hash"}, "mask_key": "k"}, schema, [{"a": value}])
    assert result.records == [{"a": hmac.new(b"k", b"12.5", hashlib.sha256).hexdigest()}]


def test_typed_and_plain_documents_have_one_hash() -> None:
    schema = Schema((Field("a", parse_type("json"), native=("mongodb", "bson"), inferred=True),))
    typed = {"at": dt.datetime(2024, 1, 31, tzinfo=dt.UTC), "prices": [Decimal("1.50")]}
    plain = {"at": "2024-01-31T00:00:00.000Z", "prices": ["1.50"]}
    first, second = apply_typed({"mask": {"a": "hash"}, "mask_key": "k"}, schema, [{"a": typed}, {"a": plain}]).records
    assert first == second


def test_numbers_that_are_hashed_are_not_inferred_as_floats() -> None:
    schema = Schema(tuple(Field(name, parse_type("number"), inferred=True) for name in "abc"))
    options = [FieldsOptions(rename={"a": "x"}), FieldsOptions(mask={"x": "last4"}, types={"b": "text", "c": "number"})]
    protected = protect_verbatim_fields(schema, [(FieldsTransform, step) for step in options])
    assert [field.type.kind for field in protected.fields] == ["text", "text", "float64"]


@pytest.mark.costly
def test_a_boolean_of_mysql_is_also_a_number() -> None:
    schema, records = Schema((Field("a", parse_type("boolean"), native=("mysql", "tinyint(1)")),)), [{"a": True}]
    for batch in (records, build_columns(schema, records)):
        for where in ("a = 1", "a = true", "a > 0"):
            assert len(apply_typed({"where": where}, schema, batch).records) == 1
            assert list(apply_typed({"where": where, "types": {"a": "integer"}}, schema, batch).records) == [{"a": 1}]
        assert not apply_typed({"where": "a != 1"}, schema, batch).records


def test_json_columns_and_structs_are_flattened_and_masked() -> None:
    schema = build_schema(doc="json", home="struct<city: text, since: date>")
    day = dt.date(2024, 1, 31)
    records = [{"doc": JsonText('{"email": "a@b.c"}'), "home": home} for home in ({"city": "Ulm", "since": day}, None)]
    for batch in (records, build_columns(schema, records)):
        result = apply_typed({"flatten": ".", "mask": {"doc.email": "redact"}}, schema, batch)
        assert result.records == [
            {"doc.email": "***", "home.city": "Ulm", "home.since": day},
            {"doc.email": "***", "home.city": None, "home.since": None},
        ]
        assert result.schema == build_schema(**{"home.city": "text", "home.since": "date"})
        assert len(apply_typed({"where": "doc.email = 'a@b.c'"}, schema, batch).records) == 2


@pytest.mark.parametrize("option", [{"mask": {"user.email": "redact"}}, {"drop": ["user.email"]}])
@pytest.mark.parametrize(
    ("word", "value", "flatten"),
    [
        ("json", JsonText(' {"email": "a@b.c"}'), ""),
        ("json", JsonText('{"email": "a@b.c"}'), "_"),
        ("json", JsonText('[1, {"email": "a@b.c"}]'), ""),
        ("json", JsonText('[{"email": "a@b.c"}]'), "."),
        ("text", '{"email": "a@b.c"}', "."),
        ("struct<email: text>", {"email": "a@b.c"}, ""),
        ("map<text, text>", [("email", "a@b.c")], "."),
    ],
)
def test_a_nested_value_is_never_passed_on_unmasked(
    option: dict[str, Any], word: str, value: Any, flatten: str
) -> None:
    schema, records = build_schema(user=word), [{"user": value}]
    for batch in (records, build_columns(schema, records)):
        with pytest.raises(Permanent, match=r"user\.email"):
            apply_typed(option | {"flatten": flatten}, schema, batch)


def test_unreadable_json_is_a_dead_letter() -> None:
    schema, records = build_schema(a="json"), [{"a": JsonText("1e99999")}]
    for options in ({"mask": {"a": "redact"}}, {"flatten": "."}, {"where": "a.b > 1"}):
        result = apply_typed(options, schema, build_columns(schema, records))
        assert (list(result.records), [letter.raw for letter in result.rejected]) == ([], records)


def test_new_columns_are_discarded_from_records_and_schema() -> None:
    schema = build_schema(("id",), id="integer", day="date")
    records = [{"id": 1, "day": dt.date(2024, 1, 31)}]
    transform = make_transform({"": ["id"]}, new_fields="discard")
    for batch in (records, build_columns(schema, records)):
        result = transform.apply(Batch("", batch, None, 1, schema=schema))
        assert (type(result.records), list(result.records)) == (type(batch), [{"id": 1}])
        assert [(dropped.count, dropped.example) for dropped in result.dropped] == [(1, "2024-01-31")]
        assert result.schema == build_schema(("id",), id="integer")
    assert transform.apply(Batch("", [], None, None, schema=schema)).schema == build_schema(("id",), id="integer")


def test_a_mask_may_name_the_fields_of_other_streams() -> None:
    schema, records = build_schema(address1="text", Email="text"), [{"address1": "Ulm", "Email": "ada@example.org"}]
    masks = dict.fromkeys(("address2", "phone", "email", "Email"), "redact")
    assert apply_typed({"mask": masks}, schema, records).records == [{"address1": "Ulm", "Email": "***"}]

"""A batch arrives with the same values in the same classes, and a hostile one is refused."""

import datetime as dt
from decimal import Decimal
from typing import Any

import bson
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from collect_node.plugin import Batch, Columns, JsonText, Permanent, RecordError
from plugins.mongodb.types import TYPED_OPTIONS
from plugins.shared.encoding.batches import decode_batch, encode_batch
from plugins.shared.encoding.encoded import EncodedBatch
from tests.support.packed_tables import pack_table

LIMIT = 1 << 20
scalars = st.one_of(
    st.none(), st.booleans(), st.integers(), st.integers(-(10**40), 10**40), st.floats(), st.binary(), st.decimals(),
    st.text(st.characters(exclude_categories=())), st.dates(), st.times(), st.timedeltas(), st.uuids(),
    st.datetimes(timezones=st.sampled_from([None, dt.UTC])), st.sampled_from(["null", "[1]"]).map(JsonText),
)  # fmt: skip
values = st.recursive(scalars, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=6)


def describe(value: Any) -> Any:
    if isinstance(value, dict):
        return type(value), [(name, describe(item)) for name, item in value.items()], getattr(value, "original", None)
    if isinstance(value, list):
        return list(map(describe, value))
    return type(value), str(value), getattr(value, "original", None)


def send(records: Any) -> Any:
    return decode_batch(encode_batch(Batch("", records, 0, 1)), 1, max_bytes=LIMIT).records


@pytest.mark.slow
@given(st.lists(st.dictionaries(st.text(), values, max_size=4), max_size=4))
def test_records_keep_their_values_and_classes(records: list[dict[str, Any]]) -> None:
    assert describe(send(records)) == describe(records)


def test_values_of_mongodb_keep_their_originals() -> None:
    document = {
        "_id": bson.ObjectId(),
        "long": bson.Int64(7),
        "nested": [{"pattern": bson.Regex("a"), "at": bson.Timestamp(1, 2), "far": bson.DatetimeMS(1 << 60)}],
        "binary": bson.Binary(b"x", 9),
    }
    records = [bson.decode(bson.encode(document), TYPED_OPTIONS)]
    assert describe(send(records)) == describe(records)


def test_columns_stay_columns() -> None:
    table = pa.table({"id": range(9), "price": [Decimal("1.50")] * 9, "tags": [["a", None]] * 9}).slice(2)
    assert send(Columns(table)).table.equals(table)
    coded = pa.table({"name": pa.array(["a", "b", "a"]).dictionary_encode()})
    assert send(Columns(coded)).table.to_pylist() == coded.to_pylist()


def test_a_value_of_an_unknown_class_names_its_record() -> None:
    records: list[dict[str, Any]] = [{"a": 1}, {"a": [object()]}]
    with pytest.raises(RecordError) as caught:
        send(records)
    assert caught.value.record is records[1]


@pytest.mark.parametrize(
    "encoded",
    [
        pack_table(pa.table({"a": pa.repeat(0, 1 << 20)})),
        pack_table(pa.table({"a": pa.repeat(0, 1 << 20)}), compression="zstd"),
        pack_table(pa.table({"a": pa.nulls(20_000_000)})),
        pack_table(pa.table({"a": pa.array(["x"]).dictionary_encode()})),
        pack_table(pa.table([[1], [2]], ["a", "a"])),
        pack_table(pa.table({"a": pa.array([b"\xff"]).view(pa.string())})),
    ],
    ids=["large", "compressed-within", "nulls", "dictionary", "same-name", "not-utf-8"],
)
def test_a_hostile_table_is_refused(encoded: EncodedBatch) -> None:
    with pytest.raises(Permanent) as caught:
        decode_batch(encoded, 1, max_bytes=LIMIT)
    assert caught.value.code == "malformed"


@pytest.mark.costly
@given(st.booleans(), st.lists(st.tuples(st.integers(0, 999), st.integers(0, 255)), min_size=1, max_size=4))
def test_a_damaged_batch_is_decoded_or_refused(is_arrow: bool, flips: list[tuple[int, int]]) -> None:
    records = [{"a": 1, "b": Decimal(2), "c": dt.date(2024, 1, 2), "d": ["x"]}]
    encoded = encode_batch(Batch("", Columns(pa.Table.from_pylist(records)) if is_arrow else records, 0, 1))
    raw = bytearray(pa.decompress(encoded.data, encoded.size, "zstd", asbytes=True))
    for at, byte in flips:
        raw[at % len(raw)] = byte
    try:
        decode_batch(replace(encoded, data=pa.compress(raw, "zstd", asbytes=True)), 1, max_bytes=LIMIT)
    except Permanent as error:
        assert error.code == "malformed"  # noqa: PT017 -- either outcome is right

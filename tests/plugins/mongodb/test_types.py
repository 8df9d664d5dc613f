"""Encoding records as BSON. The driver's decoder is the oracle."""

import bson
import pytest

from collect_node._plugin.duplicate_keys import DUPLICATE_KEY
from collect_node._plugin.evolution import RESPELLED_KEY
from collect_node.plugin import Field, JsonText, Schema, parse_type
from plugins.mongodb.types import DocumentEncoder


def test_a_key_that_a_json_text_repeats_is_counted() -> None:
    record = {"twice": JsonText('{"a": 1, "a": 2}'), "once": JsonText('{"a": {"a": 1}}')}
    encoder = DocumentEncoder(Schema(), [record], {})
    assert bson.decode(encoder.encode_record(record)) == {"twice": {"a": 2}, "once": {"a": {"a": 1}}}
    assert encoder.changed == {("twice", DUPLICATE_KEY): 1}


def build_key_encoder(inferred: str, named: str, text: str) -> DocumentEncoder:
    """`inferred`: the type that a CSV file has for the key. Without one, the key is declared as text."""
    field = Field("id", parse_type(inferred or "text"), inferred=bool(inferred), null_texts=("",) if inferred else ())
    return DocumentEncoder(Schema((field,)), [{"id": text}], {"id": named} if named else {})


@pytest.mark.parametrize(
    ("inferred", "named", "usual", "other"),
    [
        ("decimal(18,2)", "", "1.1", "1.10"),
        ("float64", "", "7", "7.0"),
        ("", "decimal", "1.1", "1.10"),
        ("", "boolean", "true", "t"),
        ("", "date", "2024-01-31T10:00:00Z", "2024-01-31 11:00:00+01:00"),
        ("", "uuid", "0000000a-0000-1000-8000-000000000001", "0000000A-0000-1000-8000-000000000001"),
        ("", "objectid", "65b8f0c2a1b2c3d4e5f60718", "65B8F0C2A1B2C3D4E5F60718"),
    ],
)
def test_a_respelled_key_is_counted(inferred: str, named: str, usual: str, other: str) -> None:
    for text, expected in ((usual, {}), (other, {("id", RESPELLED_KEY): 1})):
        encoder = build_key_encoder(inferred, named, text)
        encoder.check_key({"id": text}, ["id"])
        assert encoder.changed == expected


def test_a_csv_key_is_not_respelled_as_an_integer() -> None:
    build_key_encoder("int64", "", "7").check_key({"id": "7"}, ["id"])
    with pytest.raises(ValueError, match="would be stored like another key"):
        build_key_encoder("int64", "", "7.0").check_key({"id": "7.0"}, ["id"])

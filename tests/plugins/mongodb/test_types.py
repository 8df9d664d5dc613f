"""Encoding records as BSON. The driver's decoder is the oracle."""

import bson

from collect_node.plugin import JsonText, Schema
from plugins.duplicate_keys import DUPLICATE_KEY
from plugins.mongodb.types import DocumentEncoder


def test_a_key_that_a_json_text_repeats_is_counted() -> None:
    record = {"twice": JsonText('{"a": 1, "a": 2}'), "once": JsonText('{"a": {"a": 1}}')}
    encoder = DocumentEncoder(Schema(), [record], {})
    assert bson.decode(encoder.encode_record(record)) == {"twice": {"a": 2}, "once": {"a": {"a": 1}}}
    assert encoder.changed == {("twice", DUPLICATE_KEY): 1}

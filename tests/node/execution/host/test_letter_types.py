"""A dead letter keeps the kinds of its values, although it is stored as plain JSON."""

import datetime as dt
import uuid

import bson
import msgspec

from collect_node.plugin import Batch, Schema
from node.core.protocol.jobs import JobStep
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.letter_types import restore_types
from plugins.mongodb.types import TYPED_OPTIONS, DocumentEncoder


def test_a_replayed_document_is_the_same_bson() -> None:
    values = [bson.ObjectId(), dt.datetime(2024, 1, 31, tzinfo=dt.UTC), bson.Decimal128("1.10"), b"a", "1.10", None]
    values += [bson.Binary.from_uuid(uuid.UUID(int=5)), bson.Timestamp(1, 2), bson.Regex("a", "i")]
    data = bson.encode({"_id": bson.ObjectId(), "inner": {"values": values}})
    letters = DeadLetters("0", secrets=set())
    letters.add(
        Batch("s", [], None, 1), (JobStep("sink"), 1, 0), code="", reason="", record=bson.decode(data, TYPED_OPTIONS)
    )
    (letter,) = letters.uncommitted
    record, _ = restore_types(msgspec.json.decode(msgspec.json.encode(letter.record)), letter.types)
    assert DocumentEncoder(Schema(), [record], {}).encode_record(record) == data

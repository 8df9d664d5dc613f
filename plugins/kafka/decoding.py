"""Turns the values of messages into records.

A batch of JSON objects that have the same fields is decoded at once into an Arrow table. Any doubt sends the batch down
the slower path, which decodes one message at a time.
"""

import base64
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from collect_node._data.types import NULL, Type, widen_type
from collect_node._data.values import infer_type
from collect_node.grouping import group_pairs
from collect_node.plugin import Columns, Field, Permanent, Record, Rejected, Schema
from plugins.kafka.registry import NO_REGISTRY, SchemaRegistry, UnreadableMessage, is_avro, read_avro_record
from plugins.shared.records.messages import decode_message

MIN_AVRO_MESSAGES = 10
"""So many messages in a row do not look like Avro by chance. Without a registry, they would all be dead letters."""
MAX_FIELDS = 1000
"""With more fields in a sample, the names are probably data, and no schema is inferred."""


class Decoded(NamedTuple):
    """The records that were decoded from some messages.

    `rejected`: the index of each unreadable value -> why. `records` has the other values, in order.
    """

    records: Sequence[Record]
    rejected: Mapping[int, Rejected]
    schema: Schema


class MessageDecoder:
    """Decodes the values of messages.

    `schema`: the types that the plan has inferred. `accepts_columns`: as in `CollectContext`.
    """

    def __init__(
        self, message_format: str, schema: Schema, *, accepts_columns: bool, registry: SchemaRegistry | None = None
    ) -> None:
        self._registry = registry
        self._format = message_format
        self._schema = schema
        self._builds_columns = accepts_columns and message_format == "json" and bool(schema.fields)

    async def decode(self, values: Sequence[bytes]) -> Decoded:
        if values and self._builds_columns:
            columns = self._decode_columns(values)
            if columns is not None:
                return Decoded(columns, {}, self._schema)

        items = [decode_message(value, self._format) for value in values]
        schema = self._schema

        # With a schema registry, the format "json" also accepts messages in Avro, which their first byte reveals.
        if self._registry is not None and self._format == "json" and any(map(is_avro, values)):
            schema = await _decode_avro(self._registry, values, items) or schema
        rejected = {index: item for index, item in enumerate(items) if isinstance(item, Rejected)}
        return Decoded([item for item in items if not isinstance(item, Rejected)], rejected, schema)

    def _decode_columns(self, values: Sequence[bytes]) -> Columns | None:
        """Expect the fields of the first message in all messages."""
        from plugins.files.formats.jsonl_columns import parse_records

        first = decode_message(values[0], self._format)
        if isinstance(first, Rejected) or not first or not first.keys() <= self._schema.index_fields().keys():
            return None
        table = parse_records(values, tuple(field for field in self._schema.fields if field.name in first), {})
        return None if table is None else Columns(table)


async def _decode_avro(
    registry: SchemaRegistry, values: Sequence[bytes], items: list[Record | Rejected]
) -> Schema | None:
    """Replace the items of the messages that are Avro. Returns a schema that covers all their versions, if any."""
    if not registry.url and len(values) >= MIN_AVRO_MESSAGES and all(map(is_avro, values)):
        raise Permanent(f"a message cannot be read: {NO_REGISTRY}", code="format")
    schemas = dict[Schema, None]()
    for index, value in enumerate(values):
        if is_avro(value):
            try:
                registered = await registry.find_schema(value)
                items[index] = read_avro_record(registered.reader, value)
                schemas.setdefault(registered.schema)
            except UnreadableMessage as error:
                items[index] = Rejected(base64.b64encode(value).decode(), str(error))
    return _merge_schemas(schemas) if schemas else None


def _merge_schemas(schemas: Iterable[Schema]) -> Schema:
    """Any field may be missing in another version. One whose types do not agree keeps the first."""
    columns: dict[str, Type] = {}
    for schema in schemas:
        for field in schema.fields:
            known = columns.get(field.name, NULL)
            columns[field.name] = widen_type(known, field.type) or known
    return Schema(tuple(Field(name, own) for name, own in columns.items()))


def infer_schema(records: Sequence[Record]) -> Schema:
    """Infer the types of a sample, so that all shards of a run give the same ones."""
    columns = group_pairs(pair for record in records for pair in record.items())
    if len(columns) > MAX_FIELDS:
        return Schema()
    return Schema(tuple(Field(name, infer_type(values), inferred=True) for name, values in columns.items()))

"""Adds the key, the offset and other properties of messages to their records, as the option `metadata` asks."""

import base64
import datetime as dt
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.times import EPOCH
from collect_node._plugin.notices import as_warning
from collect_node.plugin import Columns, Field, PluginContext, Record, Schema, Type

if TYPE_CHECKING:
    from confluent_kafka import Message

Property = Literal["headers", "key", "offset", "partition", "timestamp", "topic"]
_TYPES = {
    "headers": types.JSON,
    "key": types.TEXT,
    "offset": types.INT64,
    "partition": types.INT64,
    "timestamp": Type("timestamp"),
    "topic": types.TEXT,
}
_MAX_TIMESTAMP = 253_402_300_799_999
"""The last millisecond of the year 9999. Some producers send microseconds by mistake."""


@dataclass(eq=False, repr=False)
class MetadataFields:
    """Adds the properties of messages to their records.

    `fields`: the name of each field -> the property that fills it.
    """

    fields: Mapping[str, Property]
    context: PluginContext

    def report_omissions(self, sample: "Sequence[Message]") -> None:
        """Warn if a sample of the messages has headers, or keys that their values lack, and no field takes them."""
        has_keys = any((message.key() or b"") not in (message.value() or b"") for message in sample)
        has_headers = any(message.headers() for message in sample)
        present: dict[Property, bool] = {"key": has_keys, "headers": has_headers}
        for name, is_present in present.items():
            if is_present and name not in self.fields.values():
                plural = "keys" if name == "key" else name
                self.context.report(
                    as_warning(
                        f"the {plural} of the messages are not copied; to keep them in a field, set "
                        f'metadata._{name} = "{name}" in the source. Only a first or full run says this'
                    )
                )

    def extend_schema(self, schema: Schema, records: Sequence[Record]) -> Schema:
        """Declare the fields. If the schema is empty, those of the first record precede them, with open types."""
        if records and not schema.fields:
            schema = replace(schema, fields=tuple(Field(name, types.NULL, inferred=True) for name in records[0]))
        own = {name: Field(name, _TYPES[source]) for name, source in self.fields.items()}
        return replace(schema, fields=tuple((schema.index_fields() | own).values()))

    def extend_records(self, records: Sequence[Record], messages: "Sequence[Message]") -> Sequence[Record]:
        """Return the records with the fields. A value that a record has under such a name is counted as changed."""
        columns = {name: self._list_values(name, messages) for name in self.fields}
        if isinstance(records, Columns) and "headers" not in self.fields.values():
            import pyarrow as pa

            from collect_node._data.arrow import to_arrow_type

            table = records.table
            if columns.keys().isdisjoint(table.column_names):
                for name, values in columns.items():
                    table = table.append_column(name, pa.array(values, to_arrow_type(_TYPES[self.fields[name]])))
                return Columns(table)

        records = list(records)
        for name, values in columns.items():
            if replaced := sum(name in record for record in records):
                self.context.count_changed_values(name, "metadata has replaced a field of that name", replaced)
            for record, value in zip(records, values, strict=True):
                record[name] = value
        return records

    def _list_values(self, name: str, messages: "Sequence[Message]") -> list[Any]:
        getters: dict[str, Callable[[Message], Any]] = {
            "headers": lambda message: self._decode_headers(name, message),
            "key": lambda message: self._decode_text(name, message.key()),
            "offset": lambda message: message.offset(),
            "partition": lambda message: message.partition(),
            "timestamp": lambda message: self._decode_time(name, message.timestamp()[1]),
            "topic": lambda message: message.topic(),
        }
        return list(map(getters[self.fields[name]], messages))

    def _decode_headers(self, name: str, message: "Message") -> list[dict[str, str | None]]:
        """Kafka allows several headers with one key, so they are a list."""
        headers: Any = message.headers() or ()
        return [{"key": key, "value": self._decode_text(name, value)} for key, value in headers]

    def _decode_text(self, name: str, value: bytes | None) -> str | None:
        if value is None:
            return None
        try:
            if b"\0" not in value:  # as in a binary integer, which may happen to be valid UTF-8
                return value.decode()
        except UnicodeDecodeError:
            pass
        self.context.count_changed_values(name, "bytes that are not text were stored in Base64", 1)
        return base64.b64encode(value).decode()

    def _decode_time(self, name: str, milliseconds: int) -> dt.datetime | None:
        if milliseconds > _MAX_TIMESTAMP:
            self.context.count_changed_values(name, "a time after the year 9999 was stored as null", 1)
        return EPOCH + dt.timedelta(milliseconds=milliseconds) if 0 <= milliseconds <= _MAX_TIMESTAMP else None

"""Decodes one message of Debezium: JSON with its schema, or Avro with a schema registry."""

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec
from cachetools import FIFOCache

from collect_node._data import times
from collect_node._data.exact_json import from_json
from collect_node._data.values import convert_value
from collect_node._plugin.changes import CHANGE_FIELDS, SEQUENCE, TABLE, UNCHANGED
from collect_node._plugin.duplicate_keys import DuplicateKey, parse_unique_json
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent, Record, Schema
from plugins.kafka import debezium_names as names
from plugins.kafka.debezium_columns import convert_avro_schema, describe_column, parse_row
from plugins.kafka.registry import HEADER_BYTES, SchemaRegistry, UnreadableMessage, is_avro, read_avro_record
from plugins.shared.records.avro import AvroSchema

Order = tuple[int, int]
"""When the connector has made an event, in nanoseconds, and its position in the log of the database."""
Headers = Sequence[tuple[str, Any]]

MAX_SCHEMAS = 1000
"""Schemas that a decoder remembers."""
LARGE_ARRAY = 16
"""PostgreSQL may store an array with so many items outside of its row, where the log omits it unless it changes."""
ROW_OPERATIONS = ("r", "c", "u", "d")
_ENVELOPE = frozenset({"before", "after", "source", "op"})
_SCHEMA_START = b'{"schema":'
_PAYLOAD_START = b',"payload":'
_VALUE_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError, AttributeError, RecursionError)
NO_SCHEMA = (
    "Debezium has written the topic without schemas, so its values cannot be decoded exactly: the decimal 12.50 is "
    '"BOI=", and a date is a number. Set value.converter.schemas.enable=true in the connector, and let it write a new '
    "snapshot to a new topic. To copy the messages as they are, use the source kafka"
)


class _Source(msgspec.Struct):
    connector: str = ""
    version: str = ""
    ts_ms: int | None = None
    ts_us: int | None = None
    lsn: Any = None
    pos: Any = None


class _Payload(msgspec.Struct):
    op: str
    source: _Source
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None
    ts_ms: int | None = None
    ts_ns: int | None = None


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    schema: msgspec.Raw
    payload: msgspec.Raw


_decode_document = msgspec.json.Decoder(_Document).decode


class EventLayout:
    """The columns of a table between two changes of its definition. `row`: the schema of `after`.

    Attributes:
        defaults: A nullable column -> its default as it is stored. Converters write that in place of NULL.
        filled: The columns that have a value in every row once they are added.
        unmarked: The arrays for which Debezium has no placeholder. It writes NULL if the log omits their value.

    """

    def __init__(self, row: dict[str, Any], key: tuple[str, ...], connector: str, placeholder: str) -> None:
        parts = {part["field"]: part for part in row["fields"]}
        _check_column_names(parts, key)

        self.columns = [describe_column(part, connector) for part in parts.values()]
        self.key_columns = [column for name in key for column in self.columns if column.field.name == name]
        self.schema = Schema(tuple(column.field for column in self.columns), key)

        self.placeholders: dict[str, list[Any]] = {}
        self.defaults: dict[str, Any] = {}
        self.filled: set[str] = set()
        self.unmarked: list[str] = []
        for name, part in parts.items():
            if _has_nullable_default(part):
                self.defaults[name] = part["default"]
            if "default" in part or not part.get("optional"):
                self.filled.add(name)
            if name not in key:
                marks = names.list_placeholders(part, placeholder)

                # Only the log of PostgreSQL omits values: large (TOAST) ones that an update has not changed.
                if marks and connector == "postgresql":
                    self.placeholders[name] = marks
                if not marks and part["type"] == "array":
                    self.unmarked.append(name)

    def parse_image(self, stored: dict[str, Any], exact: Record | None, *, may_omit: bool) -> Record:
        """Parse a row. The columns that have a placeholder are left out, and named in `UNCHANGED`.

        `exact`: the values from `EXACT_HEADER`, which take precedence.
        """
        omitted = [name for name, marks in self.placeholders.items() if stored.get(name) in marks] if may_omit else []
        if exact:
            omitted += exact.pop(UNCHANGED, ())

        row = parse_row(self.columns, stored | dict.fromkeys(omitted) if omitted else stored)
        if exact:
            fields = self.schema.index_fields()
            row |= {name: convert_value(value, fields[name].type) for name, value in exact.items()}
        for name in omitted:
            del row[name]
        return row | {UNCHANGED: omitted} if omitted else row

    def list_suspects(self, after: dict[str, Any], *, may_omit: bool) -> list[tuple[str, str]]:
        """Return `ChangeEvent.suspects` for a stored row. `may_omit`: the log may have left out unchanged values."""
        suspects = [(name, "default") for name, default in self.defaults.items() if after.get(name) == default]
        suspects += [(name, "large") for name in self.unmarked if len(after.get(name) or ()) >= LARGE_ARRAY]
        if may_omit:
            suspects += [(name, "array") for name in self.unmarked if after.get(name) is None]
        return suspects


def _check_column_names(columns: dict[str, Any], key: tuple[str, ...]) -> None:
    """Raise Permanent if the rows lack a field of the key, or have a field with a reserved name."""
    if lacking := [name for name in key if name not in columns]:
        raise Permanent(
            f"the keys of the messages have the field {lacking[0]}, which their rows lack",
            code="key",
            remedy="let the connector write each table to a topic of its own",
        )
    if taken := [name for name in (*CHANGE_FIELDS, TABLE, SEQUENCE) if name in columns]:
        raise Permanent(
            f"the column {taken[0]} has the name of a field that the task adds to each change",
            code="column",
            remedy="add it to column.exclude.list in the connector",
        )


def _has_nullable_default(part: dict[str, Any]) -> bool:
    return bool(part.get("optional")) and part.get("default") is not None


class ChangeEvent(NamedTuple):
    """A decoded message.

    Attributes:
        operation: One of `ROW_OPERATIONS`, "t" for a truncation, or "m" for a message that concerns no table.
        layout: None unless it is one of the `ROW_OPERATIONS`.
        row: The row after the change. For a delete, the key; or the whole row if the table has no key.
        old: The row before an update of a table without a key.
        old_key: For a create that is the second half of a key change.
        suspects: The columns whose value may be wrong, each with the kind of the suspicion: "default" or "array". The
            second matters only if the column has also been "large".

    """

    operation: str
    order: Order
    layout: EventLayout | None = None
    changed_at: str | None = None
    row: Record = {}
    old: Record | None = None
    old_key: Record | None = None
    suspects: Sequence[tuple[str, str]] = ()


class _Format:
    """All messages with one schema. `row`: the schema of `after`; None if they are no change events."""

    def __init__(self, schema: Any, read: Callable[[bytes], Any]) -> None:
        self.schema = schema
        self.read = read
        parts = {part["field"]: part for part in schema.get("fields", ())} if isinstance(schema, dict) else {}
        self.fields = tuple(parts)
        is_envelope = parts.keys() >= _ENVELOPE and parts["after"]["type"] == "struct"
        self.row = parts["after"] if is_envelope else None
        self.layouts: dict[tuple[tuple[str, ...], str], EventLayout] = {}


def is_bare_event(value: bytes) -> bool:
    """Check whether a message is a change event in JSON without a schema."""
    try:
        document = from_json(value)
    except (ValueError, RecursionError):
        return False
    return isinstance(document, dict) and document.keys() >= _ENVELOPE and isinstance(document["source"], dict)


class DebeziumDecoder:
    """Decodes the messages of one topic. `placeholder`: the connector's `unavailable.value.placeholder`.

    Its methods raise UnreadableMessage for one message, and CollectError if the topic cannot be read.
    """

    def __init__(self, registry: SchemaRegistry, placeholder: str = names.UNAVAILABLE) -> None:
        self._registry = registry
        self._placeholder = placeholder
        self._formats = FIFOCache[bytes, _Format](MAX_SCHEMAS)
        """The start of a message, which holds or names its schema -> its format."""
        self._last = dict.fromkeys(("key", "value"), b"\xff")
        """The start of the last key and of the last value. Most messages have the same."""
        self._time: tuple[int | None, str | None] = (None, None)

    async def is_event(self, value: bytes) -> bool:
        """Check whether a message is a change event of a table, with or without a schema."""
        try:
            own, _ = await self._split_message(value, "value")
        except UnreadableMessage:
            return False
        return is_bare_event(value) if own is None else own.row is not None

    async def decode_event(self, key: bytes | None, value: bytes, headers: Headers) -> ChangeEvent:
        own, body = await self._split_value(value)
        if own.row is None:
            raise UnreadableMessage("it is not a change event of a table")

        key_fields: tuple[str, ...] = ()
        if key is not None:
            key_format, key_body = await self._split_message(key, "key")
            key_fields = key_format.fields if key_format else tuple(self._read_key(None, key_body))

        try:
            payload = msgspec.convert(own.read(body), _Payload)
            source = payload.source
            position = source.lsn or source.pos
            order = (payload.ts_ns or (payload.ts_ms or 0) * 10**6, position if type(position) is int else 0)

            # A truncation ("t") and a logical message ("m") have no row.
            if payload.op in ("t", "m"):
                return ChangeEvent(payload.op, order)

            layout = own.layouts.get((key_fields, source.connector))
            if layout is None:
                layout = EventLayout(own.row, key_fields, source.connector, self._placeholder)
                if source.version == names.OWN_VERSION:  # our schemas do not tell which columns have defaults
                    layout.filled = set(layout.schema.index_fields())
                own.layouts[key_fields, source.connector] = layout

            # A delete that lacks the old row is identified by the key of its message.
            if payload.op == "d" and key is not None and payload.before is None:
                payload.before = self._read_key(key_format, key_body)
            return self._build_event(payload, order, layout, dict(headers))
        except _VALUE_ERRORS as error:
            raise UnreadableMessage(f"it does not fit its schema: {error!s:.200}") from None

    async def describe_key(self, key: bytes) -> EventLayout:
        """Return a layout with only the columns of a key, for a topic in which compaction has left only tombstones."""
        own, _ = await self._split_message(key, "key")
        if own is None or not own.fields:
            raise UnreadableMessage("its key has no schema")
        return EventLayout(own.schema, own.fields, "", self._placeholder)

    async def decode_key(self, key: bytes, layout: EventLayout) -> Record:
        """Decode the key of a tombstone."""
        stored = self._read_key(*await self._split_message(key, "key"))
        try:
            if tuple(stored) != layout.schema.key:
                raise ValueError("it has other fields than the key of the table")
            return parse_row(layout.key_columns, stored)
        except _VALUE_ERRORS as error:
            raise UnreadableMessage(f"its key does not fit its schema: {error!s:.200}") from None

    def _build_event(
        self, payload: _Payload, order: Order, layout: EventLayout, headers: dict[str, Any]
    ) -> ChangeEvent:
        """Parse the rows of an event with one of the `ROW_OPERATIONS`. Raises one of `_VALUE_ERRORS`."""
        if payload.op not in ROW_OPERATIONS:
            raise ValueError(f"the operation {payload.op!r} is unknown")
        exact = from_json(headers[names.EXACT_HEADER]) if names.EXACT_HEADER in headers else {}
        changed_at = self._format_time(payload.source)

        # Without a key, only the whole old row tells which row has changed.
        old = None
        if not layout.schema.key and payload.op in ("u", "d"):
            if payload.before is None:
                raise ValueError("it has neither a key nor the old row")
            old = layout.parse_image(payload.before, exact.get("before"), may_omit=False)
        if payload.op == "d":
            row = old or parse_row(layout.key_columns, payload.before)  # type: ignore[arg-type]  # see the caller
            return ChangeEvent("d", order, layout, changed_at, row)

        if payload.after is None:
            raise ValueError("it has no row")

        # A row of a snapshot ("r") is read from the table, so it has all its values.
        row = layout.parse_image(payload.after, exact.get("after"), may_omit=payload.op != "r")

        # After a key change, the omitted values are those of the row with the old key.
        old_key = None
        if UNCHANGED in row and names.OLD_KEY_HEADER in headers:
            stored = from_json(headers[names.OLD_KEY_HEADER])
            old_key = parse_row(
                layout.key_columns, stored["payload"] if set(stored) == {"schema", "payload"} else stored
            )

        suspects = []

        # `suspects` are values that Debezium may have got wrong. Our own sink (`OWN_VERSION`) writes them exactly.
        if (layout.defaults or layout.unmarked) and payload.source.version != names.OWN_VERSION:
            may_omit = (payload.op == "u" and payload.before is None) or names.OLD_KEY_HEADER in headers
            suspects = layout.list_suspects(payload.after, may_omit=may_omit)
        return ChangeEvent(payload.op, order, layout, changed_at, row, old, old_key, suspects)

    def _format_time(self, source: _Source) -> str | None:
        microseconds = source.ts_us or (source.ts_ms and source.ts_ms * 1000)
        if microseconds != self._time[0]:
            self._time = (microseconds, times.format_instant(microseconds * 1000) + "Z" if microseconds else None)
        return self._time[1]

    @staticmethod
    def _read_key(own: _Format | None, body: bytes) -> dict[str, Any]:
        try:
            stored = own.read(body) if own else parse_unique_json(body)
        except DuplicateKey as error:
            raise UnreadableMessage(f"in its key, {error}") from None
        except (ValueError, RecursionError):
            stored = None
        if not isinstance(stored, dict):
            raise UnreadableMessage("its key is neither a JSON object nor an Avro record")
        return stored

    async def _split_value(self, value: bytes) -> tuple[_Format, bytes]:
        own, body = await self._split_message(value, "value")
        if own is None and is_bare_event(value):
            raise Permanent(f"{NO_SCHEMA}: {SetOption('source.format', 'json')}", code="format")
        if own is None:
            raise UnreadableMessage("it is neither JSON with a schema nor Avro")
        return own, body

    async def _split_message(self, message: bytes, side: str) -> tuple[_Format | None, bytes]:
        """Return the format of a key or a value, and what its `read` takes. Without a schema: None and the message."""
        start = self._last[side]
        if message.startswith(start) and start in self._formats:
            return self._formats[start], message if is_avro(start) else message[len(start) : message.rfind(b"}")]

        if is_avro(message):
            start = message[:HEADER_BYTES]
            body = message
        else:
            try:
                document = _decode_document(message)
            except (ValueError, RecursionError):
                return None, message
            start = _SCHEMA_START + bytes(document.schema) + _PAYLOAD_START
            body = bytes(document.payload)

        if start not in self._formats:
            self._formats[start] = await self._create_format(start)
        self._last[side] = start
        return self._formats[start], body

    async def _create_format(self, start: bytes) -> _Format:
        definition = (await self._registry.find_schema(start)).definition if is_avro(start) else None
        try:
            if definition is None:
                return _Format(from_json(start[len(_SCHEMA_START) : -len(_PAYLOAD_START)]), parse_unique_json)
            reader = AvroSchema(json.loads(json.dumps(definition), object_hook=_drop_logical_type))
            return _Format(convert_avro_schema(definition, {}), lambda message: read_avro_record(reader, message))
        except _VALUE_ERRORS as error:
            raise UnreadableMessage(f"its schema is not one of Kafka Connect: {error!s:.200}") from None


def _drop_logical_type(schema: dict[str, Any]) -> dict[str, Any]:
    """Let Avro give the stored values, so that they are parsed like those of JSON."""
    return {part: value for part, value in schema.items() if part != "logicalType"}

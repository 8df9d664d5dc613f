"""Turns the changes of a table into the messages that Debezium would write with JsonConverter.

Each message carries a schema of a few kilobytes. That is rendered once, and the values are spelled by columns.
"""

import functools
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node._data import times
from collect_node._data.exact_json import to_json
from collect_node._data.values import to_json_value
from collect_node._plugin.changes import (
    CHANGE,
    CHANGED_AT,
    LOG_POSITION,
    OLD_ROW,
    SEQUENCE,
    TABLE,
    UNCHANGED,
    TableOrigin,
)
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, count_duplicate_keys, may_hold_json_text
from collect_node.plugin import Batch, Columns, Field, Permanent, PluginContext, Record
from plugins.kafka import debezium_names as names
from plugins.kafka.debezium_keys import choose_key_spelling
from plugins.kafka.debezium_spellings import InexactValue, Spelling, choose_spelling, iter_parsed_texts
from plugins.kafka.messages import Headers, Messages

_MARKS = frozenset({CHANGE, CHANGED_AT, TABLE, SEQUENCE})
_OPERATIONS = {"read": b"r", "insert": b"c", "update": b"u", "delete": b"d"}
_SNAPSHOT_STATES = "true,first,first_in_data_collection,last_in_data_collection,last,false,incremental"
_NULL = b"null"
_ENCODER = msgspec.json.Encoder()
_TAIL = b'"transaction":null,"op":"%b","ts_ms":%d,"ts_us":%d,"ts_ns":%d}%b'


def _list_parts(text: str) -> list[dict[str, Any]]:
    """Build the fields of a struct from words such as `ts_ms:int64`. A question mark makes one optional."""
    words = (word.split(":") for word in text.split())
    return [{"type": kind.rstrip("?"), "optional": kind.endswith("?"), "field": name} for name, kind in words]


_SOURCE_FIELDS = [
    *_list_parts("version:string connector:string name:string ts_ms:int64"),
    {
        "type": "string",
        "optional": True,
        "name": "io.debezium.data.Enum",
        "version": 1,
        "parameters": {"allowed": _SNAPSHOT_STATES},
        "default": "false",
        "field": "snapshot",
    },
    *_list_parts("db:string sequence:string? ts_us:int64? ts_ns:int64? schema:string table:string"),
    *_list_parts("txId:int64? lsn:int64? xmin:int64? origin:string? origin_lsn:int64?"),
]
_LAST_FIELDS = [
    {
        "type": "struct",
        "fields": _list_parts("id:string total_order:int64 data_collection_order:int64"),
        "optional": True,
        "name": "event.block",
        "version": 1,
        "field": "transaction",
    },
    *_list_parts("op:string ts_ms:int64? ts_us:int64? ts_ns:int64?"),
]
_SCHEMA_ORDER = ("type", "fields", "items", "optional", "name", "version", "doc", "parameters", "default", "field")
"""The order in which JsonConverter writes a schema. The bytes of a key decide its partition."""


class EventFormat(NamedTuple):
    """Whether the keys and the values of a topic have their schema. `has_old_keys`: see `StoredPosition`."""

    key_schema: bool = True
    value_schema: bool = True
    has_old_keys: bool = False

    @property
    def truncation_key(self) -> bytes:
        """The key for a compacted topic, which refuses a message without one. JsonConverter reads it as no key."""
        return b'{"schema":null,"payload":null}' if self.key_schema else _NULL


class _Table(NamedTuple):
    """All that decides the schemas of a table's messages. `label`: the start of their names."""

    origin: TableOrigin
    label: str
    prefix: str
    fields: tuple[Field, ...]
    key: tuple[str, ...]
    required: frozenset[str]
    format: EventFormat


class _Layout:
    """The spellings of a table's columns, and the parts that all its messages share."""

    def __init__(self, table: _Table) -> None:
        self.table = table
        self.spellings = {field.name: choose_spelling(field) for field in table.fields}
        for field in table.fields:
            if field.name in table.key and field.name in table.required and not table.format.has_old_keys:
                self.spellings[field.name] = choose_key_spelling(field, table.origin)
        self.placeholders = {
            name: marks[0]
            for name, spelling in self.spellings.items()
            if (marks := names.list_placeholders(spelling.schema, names.UNAVAILABLE))
        }

        self.row_class = _define_row(list(self.spellings))
        self.key_class = _define_row(table.key)
        key = self._describe_struct(table.key, "Key", optional=False)
        self.key_head, self.key_end = _frame_payload(key, has_schema=table.format.key_schema)
        head, self.value_end = _frame_payload(self._describe_envelope(), has_schema=table.format.value_schema)
        self.value_head = head + b'{"before":'

        # The template for `render_source`, with the parts that never change filled in.
        origin = table.origin
        texts = (names.OWN_VERSION, origin.system, table.prefix, origin.database, origin.schema, origin.table)
        self._source = (
            b',"source":{"version":%b,"connector":%b,"name":%b,"ts_ms":%%d,"snapshot":"%%b","db":%b,"sequence":%%b,'
            b'"ts_us":%%d,"ts_ns":%%d,"schema":%b,"table":%b,"txId":%%b,"lsn":%%b,"xmin":null,"origin":null,'
            b'"origin_lsn":null},'
        ) % tuple(_ENCODER.encode(text).replace(b"%", b"%%") for text in texts)

    def _describe_struct(self, columns: Sequence[str], suffix: str, *, optional: bool) -> dict[str, Any]:
        fields = []
        for name in columns:
            is_optional = name not in self.table.required
            schema: dict[str, Any] = self.spellings[name].schema | {"optional": is_optional, "field": name}
            if name in self.table.origin.serial and name in self.table.required and schema["type"].startswith("int"):
                schema["default"] = 0
            fields.append({part: schema[part] for part in _SCHEMA_ORDER if part in schema})
        return {"type": "struct", "fields": fields, "optional": optional, "name": f"{self.table.label}.{suffix}"}

    def _describe_envelope(self) -> dict[str, Any]:
        row = self._describe_struct(list(self.spellings), "Value", optional=True)
        name = f"io.debezium.connector.{self.table.origin.system}.Source"
        source = {"type": "struct", "fields": _SOURCE_FIELDS, "optional": False, "name": name, "version": 1}
        fields = [row | {"field": "before"}, row | {"field": "after"}, source | {"field": "source"}, *_LAST_FIELDS]
        name = f"{self.table.label}.Envelope"
        return {"type": "struct", "fields": fields, "optional": False, "name": name, "version": 2}

    def render_source(self, instant: int, snapshot: bytes, position: Sequence[int] | None) -> bytes:
        """Render the field `source`. `instant`: in nanoseconds. `position`: see `LOG_POSITION`."""
        sequence = transaction = lsn = _NULL
        if position is not None:
            transaction = b"%d" % position[0]
            lsn = b"%d" % position[1]
            sequence = b'"[\\"%d\\",\\"%b\\"]"' % (position[2], lsn)
        return self._source % (instant // 10**6, snapshot, sequence, instant // 1000, instant, transaction, lsn)


_get_layout = functools.lru_cache(maxsize=4096)(_Layout)


def _frame_payload(schema: dict[str, Any], *, has_schema: bool) -> tuple[bytes, bytes]:
    """Return what JsonConverter writes before and after a payload."""
    return (b'{"schema":%b,"payload":' % _ENCODER.encode(schema), b"}") if has_schema else (b"", b"")


def _define_row(columns: Sequence[str]) -> Any:
    """Define a class whose instances are encoded as objects with these fields. That is faster than a dict."""
    if any(not name.isprintable() or '"' in name or "\\" in name for name in columns):  # a Struct cannot have these
        return lambda *values: dict(zip(columns, values, strict=True))
    attributes = {f"field{index}": name for index, name in enumerate(columns)}
    return msgspec.defstruct("Row", list(attributes), rename=attributes, gc=False)


def _encode_rows(row_class: Any, columns: list[list[Any]], count: int) -> list[bytes]:
    if not columns:
        return [b"{}"] * count
    return _ENCODER.encode_lines(list(map(row_class, *columns))).split(b"\n")[:-1]


@functools.lru_cache(maxsize=16)
def _parse_commit_time(changed_at: Any) -> int:
    return times.parse_instant(changed_at) if isinstance(changed_at, str) else times.count_nanoseconds(changed_at)


class _Images(NamedTuple):
    """Encoded rows and their keys. `exact`: the index of a row -> its values that the spelling could not hold."""

    rows: list[bytes]
    keys: list[bytes]
    exact: dict[int, Record]


class DebeziumEncoder:
    """Encodes the batches that have a `ChangeStep.origin`. `prefix`: Debezium's `topic.prefix`; "" for the database."""

    def __init__(self, prefix: str, context: PluginContext) -> None:
        self._prefix = prefix
        self._context = context
        self._layouts: dict[str, _Layout] = {}
        """Stream -> the layout of its last rows, which a truncation needs."""
        self._written_at = 0
        """The last `ts_ns`. It rises with each message, so that readers can order those of different partitions."""

    def name_topic(self, origin: TableOrigin) -> str:
        """Return Debezium's name for the topic of a table. It may have characters that Kafka does not allow."""
        return f"{self._prefix or origin.database}.{origin.schema or origin.database}.{origin.table}"

    def encode_batch(self, batch: Batch, topic: str, event_format: EventFormat) -> Messages:
        """Encode a batch. Raises Permanent if a key cannot be written exactly."""
        assert batch.change is not None
        assert batch.change.origin is not None
        origin = batch.change.origin
        fields = tuple(field for field in batch.schema.fields if field.name not in _MARKS)
        key = batch.change.key
        required = frozenset({*origin.required, *key})
        table = _Table(origin, topic, self._prefix or origin.database, fields, key, required, event_format)

        self._written_at = max(self._written_at + 1, time.time_ns())
        records = batch.records
        if not records:
            return Messages(topic, [], [])
        if not isinstance(records, Columns) and records[0][CHANGE] not in _OPERATIONS:  # "truncate" or "reload"
            return self._encode_truncation(self._layouts.get(batch.stream) or _get_layout(table), topic)

        columns = {field.name: _list_values(records, field.name) for field in fields}
        layout = _get_layout(table._replace(required=_list_required(table, columns, records)))
        self._layouts[batch.stream] = layout
        for field in fields:
            if field.type.children and may_hold_json_text(field):
                self._report_duplicate_keys(f"{batch.stream}.{field.name}", field, columns[field.name])

        images = self._encode_images(layout, columns, records, batch.stream)
        if batch.change.is_page:
            return self._encode_page(layout, images, topic)
        return self._encode_changes(layout, images, batch, topic)

    def _report_duplicate_keys(self, label: str, field: Field, values: list[Any]) -> None:
        if count := count_duplicate_keys(iter_parsed_texts(field.type, values)):
            self._context.count_changed_values(label, DUPLICATE_KEY, count)

    def _report_inexact_values(self, label: str, reasons: Counter[str]) -> None:
        for reason, count in reasons.items():
            text = f"{reason} does not fit Debezium's format; the header {names.EXACT_HEADER} has the value"
            self._context.count_changed_values(label, text, count)

    def _render_tail(self, layout: _Layout, operation: bytes) -> bytes:
        now = self._written_at + 1
        self._written_at = now
        return _TAIL % (operation, now // 10**6, now // 1000, now, layout.value_end)

    def _encode_truncation(self, layout: _Layout, topic: str) -> Messages:
        """Encode a truncation. A new load begins with one too, because it has no deletes for the rows that are gone."""
        source = layout.render_source(self._written_at, b"false", None)
        value = b"".join((layout.value_head, b'null,"after":null', source, self._render_tail(layout, b"t")))
        return Messages(topic, [None], [value], {}, to_all_partitions=True)

    def _encode_page(self, layout: _Layout, images: _Images, topic: str) -> Messages:
        head = layout.value_head + b'null,"after":'
        tail = layout.render_source(self._written_at, b"true", None) + self._render_tail(layout, b"r")
        keys: list[bytes | None] = [layout.key_head + key + layout.key_end for key in images.keys]
        values: list[bytes | None] = [b"".join((head, row, tail)) for row in images.rows]
        headers = {index: [(names.EXACT_HEADER, to_json({"after": exact}))] for index, exact in images.exact.items()}
        return Messages(topic, keys or [None] * len(values), values, headers)

    def _encode_changes(self, layout: _Layout, images: _Images, batch: Batch, topic: str) -> Messages:
        """Encode the inserts, updates and deletes of a batch.

        An update may arrive as a delete and an insert. If it has changed the key, both are sent, and each has the key
        of the other in a header. In a table without a key they become one update again.
        """
        records = batch.records
        olds = self._encode_old_rows(layout, records)
        keys: list[bytes | None] = []
        values: list[bytes | None] = []
        all_headers: dict[int, Headers] = {}
        origins: list[int] = []

        for index, record in enumerate(records):
            kind = record[CHANGE]
            position = record.get(LOG_POSITION)
            before, before_exact = olds.get(index, (_NULL, None))
            after = images.rows[index]
            after_exact = images.exact.get(index)
            headers = []

            if kind == "delete":
                before = after
                before_exact = after_exact
                after = _NULL
                after_exact = None
                if _is_one_update(records, index):
                    if not images.keys:
                        olds[index + 1] = before, before_exact
                        continue
                    headers.append((names.NEW_KEY_HEADER, images.keys[index + 1]))
            elif index and records[index - 1][CHANGE] == "delete" and _is_one_update(records, index - 1):
                if images.keys:
                    headers.append((names.OLD_KEY_HEADER, images.keys[index - 1]))
                else:
                    kind = "update"

            if before_exact or after_exact:
                headers.append(
                    (names.EXACT_HEADER, to_json({"before": before_exact or {}, "after": after_exact or {}}))
                )
            if headers:
                all_headers[len(keys)] = headers

            changed_at = record.get(CHANGED_AT)
            instant = _parse_commit_time(changed_at) if changed_at else self._written_at
            source = layout.render_source(instant, b"false", position)
            tail = self._render_tail(layout, _OPERATIONS[kind])
            key = layout.key_head + images.keys[index] + layout.key_end if images.keys else None
            keys.append(key)
            values.append(b"".join((layout.value_head, before, b',"after":', after, source, tail)))

            # A tombstone follows a delete, so that compaction can remove the key.
            if kind == "delete" and key is not None:
                if headers:
                    all_headers[len(keys)] = [own for own in headers if own[0] == names.NEW_KEY_HEADER]
                keys.append(key)
                values.append(None)
            origins += [index] * (len(keys) - len(origins))
        return Messages(topic, keys, values, all_headers, origins=origins)

    def _encode_old_rows(self, layout: _Layout, records: Sequence[Record]) -> dict[int, tuple[bytes, Record | None]]:
        """Map the index of each update whose old row is known to that row, and to its inexact values."""
        indexes = [index for index, record in enumerate(records) if OLD_ROW in record and record[CHANGE] == "update"]
        if not indexes:
            return {}
        rows = [records[index][OLD_ROW] for index in indexes]
        images = self._encode_images(layout, {name: _list_values(rows, name) for name in layout.spellings}, rows, "")
        return {index: (images.rows[number], images.exact.get(number)) for number, index in enumerate(indexes)}

    def _encode_images(
        self, layout: _Layout, columns: dict[str, list[Any]], records: Sequence[Record], stream: str
    ) -> _Images:
        """Spell and encode rows and their keys.

        `stream`: the table under which inexact values are reported; "" if they have been reported before.
        """
        exact: dict[int, Record] = {}
        spelled = {}
        for name, values in columns.items():
            spelling = layout.spellings[name]
            spelled[name], reasons = _spell_column(name, spelling, values, exact)
            if reasons and name in layout.table.key:
                raise Permanent(
                    f"its key column {name} has {min(reasons)}, which Debezium's format cannot hold, so two keys could "
                    "become one; cast the column to text, or set format to json",
                    code="key",
                )
            if stream:
                self._report_inexact_values(f"{stream}.{name}", reasons)
            if name in layout.table.required and None in spelled[name]:
                # A delete may have only the key, but the schema requires a value. Like Debezium, write the type's zero.
                spelled[name] = [spelling.zero if value is None else value for value in spelled[name]]

        # An omitted value gets its placeholder. If its type has none, our header names the column.
        if not isinstance(records, Columns):
            for index, record in enumerate(records):
                for name in record.get(UNCHANGED, ()):
                    if name in layout.placeholders:
                        spelled[name][index] = layout.placeholders[name]
                    else:
                        exact.setdefault(index, {}).setdefault(UNCHANGED, []).append(name)

        key = [spelled[name] for name in layout.table.key]
        rows = _encode_rows(layout.row_class, list(spelled.values()), len(records))
        return _Images(rows, _encode_rows(layout.key_class, key, 0), exact)


def _list_values(records: Sequence[Record], name: str) -> list[Any]:
    if isinstance(records, Columns):
        return records.list_values(name)
    return [record.get(name) for record in records]


def _list_required(table: _Table, columns: dict[str, list[Any]], records: Sequence[Record]) -> frozenset[str]:
    """Leave out the NOT NULL columns that have nulls, as in older changes or after a transform."""
    old_rows = [] if isinstance(records, Columns) else [record[OLD_ROW] for record in records if OLD_ROW in record]

    def has_nulls(name: str) -> bool:
        # The default "" tells an explicit null from a field that is absent, as in a delete that has only the key.
        if any(row.get(name, "") is None for row in old_rows):
            return True
        if None not in columns[name]:
            return False
        return isinstance(records, Columns) or any(record.get(name, "") is None for record in records)

    return frozenset(name for name in table.required if name in columns and not has_nulls(name))


def _spell_column(
    name: str, spelling: Spelling, values: list[Any], exact: dict[int, Record]
) -> tuple[list[Any], Counter[str]]:
    """Spell the values, and count those that are inexact by the reason. These are added to `exact`."""
    reasons = Counter[str]()
    if (spell := spelling.spell) is None:
        return values, reasons
    try:
        return [None if value is None else spell(value) for value in values], reasons
    except (InexactValue, ValueError):
        spelled = []  # begin again, one value at a time

    for index, value in enumerate(values):
        try:
            spelled.append(None if value is None else spell(value))
        except (InexactValue, ValueError) as error:
            inexact = error if isinstance(error, InexactValue) else InexactValue("a value of another type")
            spelled.append(inexact.spelled)
            reasons[inexact.reason] += 1
            exact.setdefault(index, {})[name] = to_json_value(value)
    return spelled, reasons


def _is_one_update(records: Sequence[Record], index: int) -> bool:
    """Check whether the delete at `index` and the next record are an update that has changed the key, or has none."""
    if index + 1 == len(records) or records[index + 1][CHANGE] != "insert":
        return False
    position = records[index].get(LOG_POSITION)
    return position is not None and position == records[index + 1].get(LOG_POSITION)

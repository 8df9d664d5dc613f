"""One Delta Lake table; see https://github.com/delta-io/delta/blob/master/PROTOCOL.md.

The package deltalake reads the log, and writes checkpoints. A commit is the next file of the log, which is created
here: the package can neither change the columns and the files in one commit, nor sync the file to disk. The marker is
the version of an application transaction, which checkpoints keep.
"""

import contextlib
import datetime as dt
import functools
import math
import re
import uuid
from collections.abc import Callable, Container, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote, unquote, urlsplit

import msgspec

from collect_node._data import types
from collect_node._data.exact_json import to_text
from collect_node._data.times import EPOCH
from collect_node.plugin import Field, Permanent, PluginContext, Retryable, Schema, Type
from plugins.delta.confinement import LOG_FOLDER, LogGuard
from plugins.files.stores.address import is_url, resolve_access
from plugins.files.stores.bucket import S3, build_storage_options, check_network, find_role
from plugins.files.writing.partitions import split_time_unit
from plugins.lakes.table import (
    COLUMNS_PROPERTY,
    DataFile,
    LakeTable,
    Snapshot,
    TableCommit,
    list_required_parts,
    read_parquet,
    read_parquet_schema,
)

if TYPE_CHECKING:
    import pyarrow as pa
    from deltalake import DeltaTable

CHECKPOINT_INTERVAL = 50
"""Commits between two checkpoints. Each load of the table reads the commits after the last one."""
RETENTION = "collect.retentionDays"
REMOVAL_RETENTION = "delta.deletedFileRetentionDuration"
LOG_RETENTION = "delta.logRetentionDuration"
DERIVED = "collect.partition"
"""In the metadata of a column that holds a part of a time, such as `sold_month`: its entry of `partition`."""
_NAMES = {"int8": "byte", "int16": "short", "int32": "integer", "int64": "long", "float32": "float"}
_NAMES |= {"float64": "double", "text": "string", "datetime": "timestamp_ntz", "null": "void"}
_KINDS = {name: kind for kind, name in _NAMES.items()}
_KNOWN_FEATURES = {
    *("appendOnly", "invariants", "checkConstraints", "generatedColumns", "changeDataFeed", "columnMapping"),
    *("timestampNtz", "deletionVectors", "vacuumProtocolCheck", "v2Checkpoint", "domainMetadata"),
}
"""The writer features that need nothing from a commit of whole files, or for whose use `_find_obstacle` looks."""
_READABLE_FEATURES = {
    *("columnMapping", "deletionVectors", "timestampNtz", "vacuumProtocolCheck", "v2Checkpoint"),
    *("typeWidening", "typeWidening-preview", "variantType", "variantType-preview"),
}
"""The reader features that are understood. A column of the type variant is refused all the same."""
_MAPPING_MODE = "delta.columnMapping.mode"
_DECLARED_TEXT = "__CHAR_VARCHAR_TYPE_STRING"
"""In the metadata of a column: its type as Spark has declared it, such as `varchar(10)` or `array<char(2)>`."""


def _format_field(field: Field) -> dict[str, Any]:
    return {"name": field.name, "type": _format_type(field.type), "nullable": field.nullable, "metadata": {}}


def _format_type(source: Type) -> Any:
    parts = [_format_type(child.type) for child in source.children]
    match source.kind:
        case "struct":
            return {"type": "struct", "fields": list(map(_format_field, source.children))}
        case "list":
            return {"type": "array", "elementType": parts[0], "containsNull": True}
        case "map":
            return {"type": "map", "keyType": parts[0], "valueType": parts[1], "valueContainsNull": True}
    return _NAMES.get(source.kind, str(source))


def _parse_type(source: Any) -> Type:
    match source:
        case {"type": "struct", "fields": fields}:
            return Type("struct", children=tuple(Field(field["name"], _parse_type(field["type"])) for field in fields))
        case {"type": "array", "elementType": item}:
            return types.build_list_type(_parse_type(item))
        case {"type": "map", "keyType": key, "valueType": value}:
            return types.build_map_type(_parse_type(key), _parse_type(value))
    return types.parse_type(_KINDS.get(source, source))


def _name_partition_column(text: str) -> str:
    name, unit = split_time_unit(text)
    return f"{name}_{unit}" if unit else name


class _Log(msgspec.Struct):
    """What was read from the log of a table.

    `fields`: the columns as the log has them. `paths`: the name of each file -> its spelling in the log.
    """

    table: "DeltaTable"
    fields: dict[str, dict[str, Any]]
    paths: dict[str, str]
    masked: set[str]
    """The files that have a deletion vector."""
    storage: dict[str, str] | None
    """The options with which `table` was opened."""
    masks: "dict[str, pa.Array] | None" = None


class DeltaLakeTable(LakeTable[Any]):
    metadata_folder = LOG_FOLDER
    partitions_empty_text = False
    uri: str
    guard: LogGuard
    build_storage: Callable[[], dict[str, str]] | None = None

    @classmethod
    async def open(cls, context: PluginContext, writer: str = "") -> Self:
        table = await super().open(context, writer)
        path = context.options.path
        if is_url(path):
            access = resolve_access(context.options)
            authority, _, folder = path.partition("://")[2].partition("/")
            table.uri = f"{'s3' if isinstance(access, S3) else 'az'}://{authority.partition('@')[0]}/{quote(folder)}"
            gateway = await check_network(context, access)
            role = await find_role(context, access)
            table.build_storage = functools.partial(build_storage_options, access, gateway, role)
        else:
            context.roots.resolve(f"{path}/{LOG_FOLDER}")  # the package would follow a link
            table.uri = context.roots.resolve(path).as_uri()

        if misread := re.search(r"%[0-9A-Fa-f]{2}|\\", unquote(table.uri)):  # it would open another folder
            raise Permanent(
                f"{path}: the package deltalake cannot open a folder whose path contains {misread[0]}; "
                "choose another name",
                code="path",
            )
        table.guard = LogGuard(table.store, path, table.uri)
        return table

    @property
    def storage(self) -> dict[str, str] | None:
        """The options for the package, with the keys that are valid now. It cannot renew them."""
        return self.build_storage() if self.build_storage else None

    def _reopen_log(self, log: _Log) -> "DeltaTable":
        """Return the table of a log for further requests. It is opened again if its keys have been renewed."""
        from deltalake import DeltaTable

        if (storage := self.storage) == log.storage:
            return log.table
        self._check_log(self.store.list_files(LOG_FOLDER), log.table.version())
        return DeltaTable(self.uri, log.table.version(), storage)

    def _check_log(self, names: list[str], version: int | None = None) -> None:
        """Call it before the package reads the log. `names`: the files of the log."""
        if not is_url(self.options.path):
            self.guard.check_links(self.context.roots.resolve(f"{self.options.path}/{LOG_FOLDER}"))
        self.guard.check_checkpoints(names, version)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from deltalake.exceptions import DeltaError

        try:
            yield
        except (DeltaError, OSError, ValueError) as error:
            text = f"{self.options.path}: the Delta table cannot be read: {str(error).splitlines()[0]}"
            if isinstance(error, OSError) or "object store" in text.lower() or "objectstore" in text.lower():
                raise Retryable(text, code="store") from None
            raise Permanent(text, code="table") from None

    def load(self, version: int | None = None) -> Snapshot | None:
        import pyarrow as pa
        from deltalake import DeltaTable

        log_files = self.store.list_files(LOG_FOLDER)

        # Only the files of commits and checkpoints begin with a digit, so without one the table does not exist yet.
        if not any(name[0].isdigit() for name in log_files):
            return None

        with self._translate_errors():
            self._check_log(log_files, version)
            storage = self.storage
            table = DeltaTable(self.uri, version, storage)
            fields = {field["name"]: field for field in msgspec.json.decode(table.schema().to_json())["fields"]}
            self._require_readable(table, fields)
            columns = table.metadata().partition_columns
            partition = [fields[name]["metadata"].get(DERIVED, name) for name in columns]

            # A sink (`writer`) hides the derived partition columns, because each commit adds them again. A source reads
            # them.
            own = (field for field in fields.values() if not (self.writer and DERIVED in field["metadata"]))
            schema = Schema(tuple(Field(field["name"], _parse_type(field["type"]), field["nullable"]) for field in own))
            actions = pa.table(table.get_add_actions())
            marker = table.transaction_version(self.writer) if self.writer else None

        log = _Log(table, fields, {}, set(), storage)
        return Snapshot(
            version=table.version(),
            schema=schema,
            partition=partition,
            files=list(self._list_files(log, actions, dict(zip(partition, columns, strict=True)))),
            marker=marker or 0,
            own_columns=_get_settings(log).get(COLUMNS_PROPERTY, ""),
            obstacle=_find_obstacle(log),
            required_parts=list(list_required_parts({"fields": fields.values()})),
            max_lengths={name: length for name, field in fields.items() if (length := _read_max_length(field))},
            handle=log,
        )

    def _require_readable(self, table: "DeltaTable", fields: dict[str, dict[str, Any]]) -> None:
        """Raise Permanent for a feature or a type that is unknown here, even if the package knows it."""
        features = sorted(set(table.protocol().reader_features or ()) - _READABLE_FEATURES)
        unknown = [f"the feature {feature}" for feature in features]
        for name, field in fields.items():
            try:
                _parse_type(field["type"])
            except ValueError:
                unknown.insert(0, f"the column {name} of the type {to_text(field['type']):.200}")
        if unknown:
            raise Permanent(
                f"{self.options.path}: the Delta table has {unknown[0]}, which is not supported; "
                "copy it into a table without that",
                code="table",
            )

    def _list_files(self, log: _Log, actions: "pa.Table", partition: dict[str, str]) -> Iterator[DataFile]:
        """Describe the files of the `add` actions, and note them in `log`. `partition`: each entry -> its column."""
        from collect_node._data.arrow import list_json_values

        flat = actions.flatten()
        names = set(flat.column_names)
        self.guard.check_deletion_vectors(flat)

        def list_values(name: str) -> list[Any]:
            return list_json_values(flat[name]) if name in names else [None] * len(flat)

        integers = (name for name, field in log.fields.items() if field["type"] in ("byte", "short", "integer", "long"))
        limits = {name: [list_values(f"{part}.{name}") for part in ("min", "max", "null_count")] for name in integers}
        values = {text: list_values(f"partition.{column}") for text, column in partition.items()}
        columns = map(list_values, ("path", "size_bytes", "num_records", "deletion_vector.cardinality"))

        for index, (path, size, counted, deleted) in enumerate(zip(*columns, strict=True)):
            name = self._locate_file(path)
            log.paths[name] = path

            # `deleted` counts the rows in the file's deletion vector. `counted` is None if the log has no statistics.
            if deleted is not None:
                log.masked.add(name)
            rows = sum(map(len, read_parquet(self.store, name, []))) if counted is None else counted
            bounds = {name: (low[index], high[index], nulls[index]) for name, (low, high, nulls) in limits.items()}
            known = {name: limit for name, limit in bounds.items() if None not in limit}
            yield DataFile(name, rows - (deleted or 0), size, {name: row[index] for name, row in values.items()}, known)

    def _locate_file(self, path: str) -> str:
        """Return the name of a file within the folder. A path in the log is a URI, which may be absolute."""
        name = unquote(path).removeprefix(f"{unquote(self.uri).rstrip('/')}/")
        if name.startswith(("/", "file:")) or is_url(name) or ".." in name.split("/"):
            raise Permanent(
                f"{self.options.path}: "
                f"the table has a file outside of its folder, as a shallow clone does: {urlsplit(name).path}; "
                "use the original table",
                code="table",
            )
        return name

    def read_file(
        self, snapshot: Snapshot, file: DataFile, columns: Sequence[str] | None = None
    ) -> Iterator["pa.Table"]:
        import pyarrow as pa

        from collect_node._data import arrow
        from collect_node._data.values import convert_value

        log: _Log = snapshot.handle

        # The values of the partition columns are in the log, and need not be in the file.
        constants = {
            _name_partition_column(name) if name not in log.fields else name: v for name, v in file.partition.items()
        }
        wanted = set(log.fields if columns is None else columns) - set(constants)
        mask = self._read_mask(log, file.name) if file.name in log.masked else None

        start = 0
        for stored in self._read_mapped_columns(log, file.name, wanted):
            rows = stored
            for name, value in constants.items():
                kind = _parse_type(log.fields[name]["type"])
                constant = arrow.build_array([None if value is None else convert_value(value, kind)], kind)
                rows = rows.append_column(name, pa.repeat(constant[0], len(stored)))
            if mask is not None:  # it may end at the last deleted row
                kept = mask.slice(min(start, len(mask)), len(rows))
                rows = rows.filter(pa.concat_arrays([kept, pa.repeat(True, len(rows) - len(kept))]))
            start += len(stored)
            yield rows

    def _read_mapped_columns(self, log: _Log, name: str, columns: Container[str]) -> Iterator["pa.Table"]:
        """Yield the rows of a data file with each of these columns that it has, under their names in the table."""
        from plugins.delta.mapping import MissingFieldIds, match_fields, rename_parts

        mode = _get_settings(log).get(_MAPPING_MODE, "none")
        try:
            names = match_fields(list(read_parquet_schema(self.store, name)), log.fields.values(), mode)
            names = {stored: column for stored, column in names.items() if column in columns}
            for stored_rows in read_parquet(self.store, name, list(names)):
                rows = stored_rows.select([])
                for stored, column in names.items():
                    values = stored_rows[stored].chunk(0)
                    kind = log.fields[column]["type"]
                    rows = rows.append_column(column, values if mode == "none" else rename_parts(values, kind, mode))
                yield rows
        except MissingFieldIds:
            raise Permanent(
                f"{self.options.path}: the table maps its columns by id, but its file {name} has no field ids; "
                "rewrite it with the engine that made it",
                code="table",
            ) from None

    def _read_mask(self, log: _Log, name: str) -> "pa.Array":
        """Return for each row of a file whether it is still part of the table."""
        import pyarrow as pa

        if log.masks is None:
            with self._translate_errors():
                vectors = pa.table(self._reopen_log(log).deletion_vectors())
            pairs = zip(vectors["filepath"].to_pylist(), vectors["selection_vector"], strict=True)
            log.masks = {self._locate_file(path): vector.values for path, vector in pairs}
        return log.masks[name]

    def commit(self, base: Snapshot | None, change: TableCommit) -> bool:
        now = int(self.context.clock() * 1000)
        log = base.handle if base else None
        changes_rows = change.removed and not change.is_compaction
        if log and changes_rows and _get_settings(log).get("delta.appendOnly") == "true":
            raise Permanent(
                f"{self.options.path}: "
                "rows would change, but the table has delta.appendOnly; unset it, or use another mode",
                code="sink-unwritable",
            )

        actions = self._build_actions(base, change, now)
        version = base.version + 1 if base else 0
        if base is None and not is_url(self.options.path):
            self.store.make_folder(LOG_FOLDER)
        if not self._is_latest(base):
            return False
        lines = b"".join(msgspec.json.encode(action) + b"\n" for action in actions)
        if not self.store.create_exclusive(f"{LOG_FOLDER}/{version:020d}.json", lines):
            return False

        if log and version % CHECKPOINT_INTERVAL == 0:
            with contextlib.suppress(Permanent, Retryable), self._translate_errors():  # it only makes loads faster
                self._check_log(self.store.list_files(LOG_FOLDER))
                table = self._reopen_log(log)
                table.update_incremental()
                table.create_checkpoint()
        return True

    def _build_actions(self, base: Snapshot | None, change: TableCommit, now: int) -> list[dict[str, Any]]:
        """Return the lines of the log for a commit. `now`: its time in milliseconds."""
        log = base.handle if base else None
        operation = "OPTIMIZE" if change.is_compaction else "WRITE"
        info = {"timestamp": now, "operation": operation, "operationParameters": {}, "engineInfo": "collect-node"}
        actions: list[dict[str, Any]] = [{"commitInfo": {**info, "txnId": str(uuid.uuid4())}}]

        layout = base and (base.schema.fields, list(base.partition), _get_settings(base.handle))
        if layout != (change.schema.fields, list(change.partition), self._choose_settings(log, change)):
            actions += self._describe_table(log, change, now)
        if change.marker is not None:  # without a time, it never expires
            actions.append({"txn": {"appId": self.writer, "version": change.marker}})

        for file in change.removed:
            removal = {**_describe_file(file, change), "path": log and log.paths[file.name], "deletionTimestamp": now}
            actions.append({"remove": removal})
        for file in change.added:
            statistics = _format_statistics(file, change.schema)
            actions.append({"add": {**_describe_file(file, change), "modificationTime": now, "stats": statistics}})
        return actions

    def _is_latest(self, base: Snapshot | None) -> bool:
        """Check the log again. While this node was frozen, the next version may have come and expired."""
        versions = [int(name[:20]) for name in self.store.list_files(LOG_FOLDER) if name[:20].isdecimal()]
        return max(versions, default=None) == (base and base.version)

    def _describe_table(self, log: _Log | None, change: TableCommit, now: int) -> list[dict[str, Any]]:
        """Return the actions that give the table its columns, and the features that they need."""
        fields = []
        old = log.fields if log else {}
        for field in change.schema.fields:
            is_same = field.name in old and _parse_type(old[field.name]["type"]) == field.type
            fields.append({**old[field.name], "nullable": field.nullable} if is_same else _format_field(field))

        # Delta partitions only by columns, so a part of a time gets a column of its own.
        names = {field.name.lower() for field in change.schema.fields}
        for text in (text for text in change.partition if split_time_unit(text)[1]):
            name = _name_partition_column(text)
            if name.lower() in names:
                raise Permanent(
                    f"partition: {text!r} needs the column {name}, which the rows have too; "
                    "rename that field, or partition by it",
                    code="partition",
                )
            fields.append({**_format_field(Field(name, types.TEXT)), "metadata": {DERIVED: text}})

        schema = to_text({"type": "struct", "fields": fields})
        known = log.table.metadata() if log else None
        table_id, created_at = (known.id, known.created_time) if known else (uuid.uuid4(), now)
        metadata = {
            "id": str(table_id),
            "name": known and known.name,
            "description": known and known.description,
            "format": {"provider": "parquet", "options": {}},
            "schemaString": schema,
            "partitionColumns": list(map(_name_partition_column, change.partition)),
            "configuration": self._choose_settings(log, change),
            "createdTime": created_at,
        }
        needs_datetimes = _has_datetimes(msgspec.json.decode(schema))
        return [*_upgrade_protocol(log, needs_datetimes=needs_datetimes), {"metaData": metadata}]

    def _choose_settings(self, log: _Log | None, change: TableCommit) -> dict[str, str]:
        """Return the properties of the table after a commit.

        In a table of our making, the log must remember snapshots and removed files until `expire` has seen them.
        """
        settings = _get_settings(log) if log else {RETENTION: ""}
        retention = self.options.retention_days
        if change.own_columns:
            settings = {**settings, COLUMNS_PROPERTY: change.own_columns}
        if settings.get(RETENTION, str(retention)) == str(retention):  # the table is not ours, or nothing changes
            return settings

        days = 36500 if retention == "forever" else math.ceil(retention) + 7
        intervals = {REMOVAL_RETENTION: f"interval {days} days", LOG_RETENTION: f"interval {days} days"}
        return {**settings, RETENTION: str(retention), **intervals}

    def expire(self, seconds: float) -> None:
        from deltalake import DeltaTable

        with self._translate_errors():
            self._check_log(self.store.list_files(LOG_FOLDER))
            table = DeltaTable(self.uri, storage_options=self.storage)
            hours = math.ceil(seconds / 3600)

            # A retention that the user has set in the table takes precedence over ours.
            is_set = {REMOVAL_RETENTION, RETENTION} & set(table.metadata().configuration) == {REMOVAL_RETENTION}
            expired = table.vacuum(None if is_set else hours, dry_run=True, enforce_retention_duration=False)
            table.cleanup_metadata()
        self.store.remove_files(map(self._locate_file, expired))


def _get_settings(log: _Log) -> dict[str, str]:
    return log.table.metadata().configuration


def _read_max_length(field: dict[str, Any]) -> int | None:
    match = re.fullmatch(r"(?:var)?char\((\d+)\)", str(field["metadata"].get(_DECLARED_TEXT)), re.IGNORECASE)
    return int(match[1]) if match else None


def _find_obstacle(log: _Log) -> str:
    """Say why the table cannot be written; "" if it can."""
    protocol = log.table.protocol()
    settings = _get_settings(log)
    if unknown := sorted(set(protocol.writer_features or ()) - _KNOWN_FEATURES):
        return f"it has the feature {unknown[0]}"
    if settings.get(_MAPPING_MODE, "none") != "none":
        return "it uses column mapping"
    if any(name.startswith("delta.constraints.") for name in settings):
        return "it has constraints"

    # The log stores these rules as metadata of a column, such as `delta.generationExpression`.
    if any(name.startswith("delta.") for field in log.fields.values() for name in field["metadata"]):
        return "it has generated columns, identity columns or invariants"
    for name, field in log.fields.items():
        # Only the length of a whole column is checked on writing, not that of a text within a nested type.
        if _DECLARED_TEXT in to_text(field) and not _read_max_length(field):
            return f"its column {name} has a char or varchar inside"
    return "it has deletion vectors" if log.masked else ""


def _has_datetimes(delta_type: str | dict[str, Any]) -> bool:
    """Check whether a type in a Delta schema is a timestamp without a time zone, or has one nested in it."""
    if isinstance(delta_type, str):
        return delta_type == "timestamp_ntz"
    nested = [field["type"] for field in delta_type.get("fields", ())]
    nested += [delta_type[part] for part in ("elementType", "keyType", "valueType") if part in delta_type]
    return any(map(_has_datetimes, nested))


def _upgrade_protocol(log: _Log | None, *, needs_datetimes: bool) -> list[dict[str, Any]]:
    """Return the action that sets the lowest protocol for the columns, unless the table has it."""
    old = log and log.table.protocol()
    if old and (not needs_datetimes or "timestampNtz" in (old.reader_features or ())):
        return []
    if not needs_datetimes:
        return [{"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}]

    readers, writers = (old.reader_features or [], old.writer_features or []) if old else ([], [])
    if old and old.min_writer_version < 7:  # such a version implies its features
        writers = ["appendOnly", "invariants"]
        if old.min_writer_version >= 4:
            writers.append("changeDataFeed")
    features = {"readerFeatures": [*readers, "timestampNtz"], "writerFeatures": [*writers, "timestampNtz"]}
    return [{"protocol": {"minReaderVersion": 3, "minWriterVersion": 7, **features}}]


def _describe_file(file: DataFile, change: TableCommit) -> dict[str, Any]:
    values = {_name_partition_column(name): None if v is None else to_text(v) for name, v in file.partition.items()}
    return {"path": file.name, "size": file.size, "partitionValues": values, "dataChange": not change.is_compaction}


def _format_statistics(file: DataFile, schema: Schema) -> str:
    lows = {}
    highs = {}
    nulls = {}
    fields = schema.index_fields()
    for name, (low, high, count) in file.bounds.items():
        if name not in file.partition:
            with contextlib.suppress(OverflowError):  # a year after 9999
                kind = fields[name].type.kind
                lows[name] = _format_bound(low, kind)
                highs[name] = _format_bound(high, kind, up=True)
            nulls[name] = count
    return to_text({"numRecords": file.rows, "minValues": lows, "maxValues": highs, "nullCount": nulls})


def _format_bound(ticks: int, kind: str, *, up: bool = False) -> int | str:
    if kind == "date":
        return (EPOCH + dt.timedelta(days=ticks)).date().isoformat()
    if kind in ("datetime", "timestamp"):  # statistics have milliseconds
        rounding = 999 if up else 0
        text = (EPOCH + dt.timedelta(microseconds=ticks + rounding)).isoformat(timespec="milliseconds")
        return text.replace("+00:00", "Z" if kind == "timestamp" else "")
    return ticks

"""Singer taps and targets (the Singer specification, version 0.3)."""

from collections import defaultdict
from collections.abc import Iterator
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec

from collect_node.plugin import Batch, Permanent, PluginContext, Record, RecordError, Rejected, Stream
from collect_node.plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from plugins.bridges.process import Invocation, ProgramProcess
from plugins.bridges.sink import ProgramSink, ProgramSinkOptions
from plugins.bridges.source import (
    CatalogOptions,
    CatalogSource,
    RecordMessage,
    StateMessage,
    handle_stray_line,
    parse_field_kinds,
    parse_message,
)

_CONFIG = ("--config", "config.json")
_SCHEMA_TYPE_BY_CLASS = {
    bool: "boolean",
    int: "integer",
    float: "number",
    Decimal: "number",
    list: "array",
    dict: "object",
}


class TapOptions(CatalogOptions, kw_only=True):
    metadata: Annotated[
        dict[str, dict[str, Any]],
        about("Singer metadata by stream. `*` matches any text.", {"orders": {"replication-method": "LOG_BASED"}}),
    ] = msgspec.field(default_factory=dict)
    catalog: Annotated[
        Literal["--catalog", "--properties", "none"],
        about("How the tap takes its catalog. Old taps need `--properties`. `none`: it has no `--discover`.", "none"),
    ] = "--catalog"

    def __post_init__(self) -> None:
        if self.catalog == "none" and (self.streams or self.metadata):
            raise InvalidOption("catalog", "is none, so no streams can be chosen", remedy="remove streams and metadata")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.catalog == "none" and self.catalog_ttl:
            yield report_ignored("catalog_ttl", 'with catalog = "none"')


class TapSource(CatalogSource[TapOptions]):
    """The streams of a Singer tap."""

    def build_discovery_invocation(self) -> Invocation:
        return Invocation([*_CONFIG, "--discover"], {"config.json": self.options.config})

    async def read_catalog(self, process: ProgramProcess) -> list[Record]:
        text = b"\n".join([line async for lines in process.read_lines() for line in lines])
        catalog = parse_message(text[text.find(b"{") :])
        return [] if isinstance(catalog, Rejected) else list(catalog["streams"])

    def parse_catalog_stream(self, entry: Record) -> Stream:
        key = _get_stream_metadata(entry).get("table-key-properties") or entry.get("key_properties") or ()
        name = entry.get("tap_stream_id") or entry["stream"]
        return Stream(name=name, fields=parse_field_kinds(entry.get("schema", {})), key=tuple(key))

    async def warm_up(self) -> None:
        if self.options.catalog != "none":
            await super().warm_up()

    async def build_invocation(self, state: Any) -> Invocation:
        self._got_message = False
        arguments, files = [*_CONFIG], {"config.json": self.options.config}
        if self.options.catalog != "none":
            arguments += [self.options.catalog, "catalog.json"]
            files["catalog.json"] = {"streams": self._select_streams(await self.load_catalog())}
        if state is not None:
            arguments += ["--state", "state.json"]
            files["state.json"] = state
        return Invocation(arguments, files)

    def _select_streams(self, entries: list[Record]) -> list[Record]:
        for entry in entries:
            _get_stream_metadata(entry)["selected"] = False
        for entry in self.match_streams(entries, "streams", self.options.streams or ["*"]):
            _select_stream(entry)
        for pattern, metadata in self.options.metadata.items():
            for entry in self.match_streams(entries, "metadata", [pattern]):
                _get_stream_metadata(entry).update(metadata)
                for name in metadata.keys() & {"replication-method", "replication-key"}:
                    entry[name.replace("-", "_")] = metadata[name]  # Meltano's SDK looks here
        return entries

    def interpret_message(
        self, message: Record | Rejected, process: ProgramProcess
    ) -> RecordMessage | StateMessage | None:
        if isinstance(message, Rejected):
            return handle_stray_line(message, process)
        self._got_message |= "type" in message
        message["type"] = str(message.get("type")).upper()
        match message:
            case {"type": "RECORD", "stream": str(stream), "record": dict(record)}:
                return RecordMessage(stream, record)
            case {"type": "RECORD"}:
                return RecordMessage("", Rejected(str(message), "a RECORD message without a stream or a record"))
            case {"type": "STATE", "value": value}:
                return StateMessage(value)
            case {"type": "SCHEMA", "stream": str(stream), "schema": dict(schema)}:
                self.fields[stream] = parse_field_kinds(schema)
            case {"type": "BATCH"}:
                raise Permanent(
                    f"{process.name} sends files, not records; remove batch_config from config", code="program"
                )
        return None

    def check_output_complete(self) -> None:
        if not self._got_message and self.options.catalog == "--catalog":
            raise Permanent(
                f'{self.options.program} has printed no Singer message; an old tap needs catalog = "--properties"',
                code="program",
            )


def _get_stream_metadata(entry: Record) -> Record:
    """Return the metadata of the stream itself. It is added to the entry if it is missing."""
    entry["metadata"] = entry.get("metadata") or []
    if (item := next((part for part in entry["metadata"] if not part["breadcrumb"]), None)) is None:
        entry["metadata"].append(item := {"breadcrumb": [], "metadata": {}})
    metadata: Record = item["metadata"]
    return metadata


def _select_stream(entry: Record) -> None:
    """Select a stream with all its fields."""
    own = _get_stream_metadata(entry)
    method = own.get("forced-replication-method") or entry.get("replication_method") or "FULL_TABLE"
    own.setdefault("replication-method", method)
    entry.setdefault("schema", {})["selected"] = True  # old taps look here
    for item in entry["metadata"]:
        item["metadata"]["selected"] = item["metadata"].get("inclusion") != "unsupported"


class TargetOptions(ProgramSinkOptions, kw_only=True):
    stream: Annotated[
        str, about("The name of the stream. By default the source's name for it, or `records`.", "orders")
    ] = ""
    properties: Annotated[
        dict[str, dict[str, Any]],
        about("The JSON Schema of fields, in place of the inferred one.", {"price": {"type": ["number", "null"]}}),
    ] = msgspec.field(default_factory=dict)


class TargetSink(ProgramSink[TargetOptions]):
    """Gives the records to a Singer target."""

    modes = frozenset({"append", "upsert"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._types: defaultdict[str, defaultdict[str, set[type]]] = defaultdict(lambda: defaultdict(set))
        """Stream -> field -> the types of its values so far."""
        self._kinds: defaultdict[str, dict[str, str]] = defaultdict(dict)
        """Stream -> field -> the type that the source reported."""

    async def write(self, batch: Batch) -> None:
        stream = self.options.stream or batch.stream or "records"
        for record in batch.records:
            if missing := [name for name in self.shard.key if record.get(name) is None]:
                raise RecordError(record, f"no value in the key field {missing[0]!r}", code="key")
            types = self._types[stream]
            for name, value in record.items():
                types[name].add(type(value))
        self._kinds[stream].update(batch.fields)
        self.spool_messages([{"type": "RECORD", "stream": stream, "record": record} for record in batch.records])

    def list_preamble(self) -> Iterator[Record]:
        for stream, fields in self._types.items():
            inferred = {name: _infer_schema(types, self._kinds[stream].get(name, "")) for name, types in fields.items()}
            schema = {"type": "object", "properties": inferred | self.options.properties}
            yield {"type": "SCHEMA", "stream": stream, "schema": schema, "key_properties": self.shard.key}

    def build_invocation(self, config: bytes) -> Invocation:
        return Invocation(_CONFIG, {"config.json": config})


def _infer_schema(types: set[type], kind: str) -> Record:
    """Infer the JSON Schema of a field with values of these types. `kind`: its type according to the source."""
    names = {_SCHEMA_TYPE_BY_CLASS.get(value_type, "string") for value_type in types - {type(None)}}
    names = names or {kind if kind in ("boolean", "integer", "number") else "string"}
    if "integer" in names and ("number" in names or kind == "number"):
        names = names - {"integer"} | {"number"}
    schema: Record = {"type": [*sorted(names), "null"]}
    if kind == "timestamp" and names == {"string"}:
        schema["format"] = "date-time"
    return schema

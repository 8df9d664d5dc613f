"""Singer taps and targets (the Singer specification, version 0.3)."""

from collections import defaultdict
from collections.abc import Iterator
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec

from collect_node.plugin import Batch, Permanent, PluginContext, Record, RecordError, Rejected, Stream
from collect_node.plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from plugins.bridges.process import Call, Process
from plugins.bridges.sink import ProgramSink, ProgramSinkOptions
from plugins.bridges.source import CatalogOptions, CatalogSource, Row, State, kinds, read, stray

_CONFIG = ("--config", "config.json")
_OF_VALUE = {
    bool: "boolean",
    int: "integer",
    float: "number",
    Decimal: "number",
    list: "array",
    dict: "object",
}
_OF_KIND = {"boolean": "boolean", "integer": "integer", "number": "number"}


class TapOptions(CatalogOptions, kw_only=True):
    metadata: Annotated[
        dict[str, dict[str, Any]],
        about(
            "Singer metadata by stream. `*` matches any text.",
            {"orders": {"replication-method": "LOG_BASED"}},
        ),
    ] = msgspec.field(default_factory=dict)
    catalog: Annotated[
        Literal["--catalog", "--properties", "none"],
        about(
            "How the tap takes its catalog. Old taps need `--properties`. `none`: it has no `--discover`.",
            "none",
        ),
    ] = "--catalog"

    def __post_init__(self) -> None:
        if self.catalog == "none" and (self.streams or self.metadata):
            raise InvalidOption("catalog", "is none, so no streams can be chosen", remedy="remove streams and metadata")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.catalog == "none" and self.catalog_ttl:
            yield report_ignored("catalog_ttl", 'with catalog = "none"')


class TapSource(CatalogSource):
    """The streams of a Singer tap."""

    Options = TapOptions

    def discovery(self) -> Call:
        return Call([*_CONFIG, "--discover"], {"config.json": self.options.config})

    async def read_catalog(self, process: Process) -> list[Record]:
        text = b"\n".join([line async for lines in process.lines() for line in lines])
        catalog = read(text[text.find(b"{") :])
        return [] if isinstance(catalog, Rejected) else list(catalog["streams"])

    def describe(self, entry: Record) -> Stream:
        key = _metadata(entry).get("table-key-properties") or entry.get("key_properties") or ()
        name = entry.get("tap_stream_id") or entry["stream"]
        return Stream(name=name, fields=kinds(entry.get("schema", {})), key=tuple(key))

    async def warm_up(self) -> None:
        if self.options.catalog != "none":
            await super().warm_up()

    async def call(self, state: Any) -> Call:
        self._spoke = False
        arguments, files = [*_CONFIG], {"config.json": self.options.config}
        if self.options.catalog != "none":
            arguments += [self.options.catalog, "catalog.json"]
            files["catalog.json"] = {"streams": self._select(await self.catalog())}
        if state is not None:
            arguments += ["--state", "state.json"]
            files["state.json"] = state
        return Call(arguments, files)

    def _select(self, entries: list[Record]) -> list[Record]:
        for entry in entries:
            _metadata(entry)["selected"] = False
        for entry in self.matching(entries, "streams", self.options.streams or ["*"]):
            _select(entry)
        for pattern, metadata in self.options.metadata.items():
            for entry in self.matching(entries, "metadata", [pattern]):
                _metadata(entry).update(metadata)
                for name in metadata.keys() & {"replication-method", "replication-key"}:
                    entry[name.replace("-", "_")] = metadata[name]  # Meltano's SDK looks here
        return entries

    def understand(self, message: Record | Rejected, process: Process) -> Row | State | None:
        if isinstance(message, Rejected):
            return stray(message, process)
        self._spoke |= "type" in message
        message["type"] = str(message.get("type")).upper()
        match message:
            case {"type": "RECORD", "stream": str(stream), "record": dict(record)}:
                return Row(stream, record)
            case {"type": "RECORD"}:
                return Row("", Rejected(str(message), "a RECORD message without a stream or a record"))
            case {"type": "STATE", "value": value}:
                return State(value)
            case {"type": "SCHEMA", "stream": str(stream), "schema": dict(schema)}:
                self.fields[stream] = kinds(schema)
            case {"type": "BATCH"}:
                raise Permanent(
                    f"{process.name} sends files, not records; remove batch_config from config",
                    code="program",
                )
        return None

    def ended(self) -> None:
        if not self._spoke and self.options.catalog == "--catalog":
            raise Permanent(
                f'{self.options.program} has printed no Singer message; an old tap needs catalog = "--properties"',
                code="program",
            )


def _metadata(entry: Record) -> Record:
    """The metadata of the stream itself. It is added to the entry if it is missing."""
    entry["metadata"] = entry.get("metadata") or []
    for item in entry["metadata"]:
        if not item["breadcrumb"]:
            break
    else:
        entry["metadata"].append(item := {"breadcrumb": [], "metadata": {}})
    found: Record = item["metadata"]
    return found


def _select(entry: Record) -> None:
    """Select a stream with all its fields."""
    own = _metadata(entry)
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
        about(
            "The JSON Schema of fields, in place of the inferred one.",
            {"price": {"type": ["number", "null"]}},
        ),
    ] = msgspec.field(default_factory=dict)


class TargetSink(ProgramSink):
    """Gives the records to a Singer target."""

    Options = TargetOptions
    modes = frozenset({"append", "upsert"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._types: defaultdict[str, defaultdict[str, set[type]]] = defaultdict(lambda: defaultdict(set))
        """Stream -> field -> the types of its values so far."""
        self._kinds: defaultdict[str, dict[str, str]] = defaultdict(dict)
        """Stream -> field -> the type that the source reported."""

    async def write(self, batch: Batch) -> None:
        stream = self.context.options.stream or batch.stream or "records"
        for record in batch.records:
            if missing := [name for name in self.shard.key if record.get(name) is None]:
                raise RecordError(record, f"no value in the key field {missing[0]!r}", code="key")
            types = self._types[stream]
            for name, value in record.items():
                types[name].add(type(value))
        self._kinds[stream].update(batch.fields)
        self.add([{"type": "RECORD", "stream": stream, "record": record} for record in batch.records])

    def head(self) -> Iterator[Record]:
        for stream, fields in self._types.items():
            inferred = {name: _schema(types, self._kinds[stream].get(name, "")) for name, types in fields.items()}
            schema = {"type": "object", "properties": inferred | self.context.options.properties}
            yield {"type": "SCHEMA", "stream": stream, "schema": schema, "key_properties": self.shard.key}

    def call(self, config: bytes) -> Call:
        return Call(_CONFIG, {"config.json": config})


def _schema(types: set[type], kind: str) -> Record:
    """The JSON Schema of a field with values of these types. `kind`: its type according to the source."""
    names = {_OF_VALUE.get(one, "string") for one in types - {type(None)}} or {_OF_KIND.get(kind, "string")}
    if "integer" in names and ("number" in names or kind == "number"):
        names = names - {"integer"} | {"number"}
    schema: Record = {"type": [*sorted(names), "null"]}
    if kind == "timestamp" and names == {"string"}:
        schema["format"] = "date-time"
    return schema

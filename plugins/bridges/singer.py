"""Singer taps and targets (the Singer specification, version 0.3)."""

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Annotated, Any, Literal

import msgspec

from collect_node._data.types import Type
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node.plugin import Batch, Permanent, PluginContext, Record, RecordError, Rejected, Stream
from plugins.bridges.json_schema import build_property, parse_json_schema
from plugins.bridges.process import CheckConfig, Invocation, ProgramProcess
from plugins.bridges.sink import ProgramSink, ProgramSinkOptions
from plugins.bridges.source import (
    COMBINE_REMEDY,
    CatalogOptions,
    CatalogSource,
    RecordMessage,
    StateMessage,
    handle_stray_line,
    parse_message,
)

_CONFIG = ("--config", "config.json")


class TapOptions(CatalogOptions, kw_only=True):
    metadata: Annotated[
        dict[str, dict[str, Any]],
        about(
            "Metadata for each Singer stream. `*` matches any text.", {"orders": {"replication-method": "LOG_BASED"}}
        ),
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

    defining_options = frozenset({"program", "config", "streams", "metadata", "catalog"})

    def build_discovery_invocation(self) -> Invocation:
        return Invocation([*_CONFIG, "--discover"], {"config.json": self.options.config})

    async def read_catalog(self, process: ProgramProcess) -> list[Record]:
        text = b"\n".join([line async for lines in process.read_lines() for line in lines])
        catalog = parse_message(text[text.find(b"{") :])
        return [] if isinstance(catalog, Rejected) else list(catalog["streams"])

    def parse_catalog_stream(self, entry: Record) -> Stream:
        key = _get_stream_metadata(entry).get("table-key-properties") or entry.get("key_properties") or ()
        return Stream(
            name=entry.get("tap_stream_id") or entry["stream"],
            schema=parse_json_schema(entry.get("schema"), key),
        )

    def has_cursor(self, entry: Record) -> bool:
        return str(_get_stream_metadata(entry).get("replication-method")).upper() == "INCREMENTAL"

    def reads_log(self, entry: Record) -> bool:
        return str(_get_stream_metadata(entry).get("replication-method")).upper() == "LOG_BASED"

    async def load_catalog(self) -> list[Record]:
        if self.options.catalog == "none":
            raise self.build_shared_state_error("has no catalog")
        return await super().load_catalog()

    async def describe_stream(self, name: str) -> Stream:
        return Stream(name=name) if self.options.catalog == "none" else await super().describe_stream(name)

    async def warm_up(self) -> None:
        if self.options.catalog != "none":
            await super().warm_up()

    async def build_invocation(self, state: Any) -> Invocation:
        self._got_message = self._got_stream = False
        self._is_wanted: dict[str, bool] = {}
        """By the names that the tap may use for its streams. Empty if all are wanted."""
        arguments = list(_CONFIG)
        files = {"config.json": self.options.config}
        if self.options.catalog != "none":
            arguments += [self.options.catalog, "catalog.json"]
            catalog, _ = await self.load_selection()
            files["catalog.json"] = {"streams": self._narrow_catalog(catalog) if self.request.stream else catalog}
        if state is not None:
            arguments += ["--state", "state.json"]
            files["state.json"] = state
        return Invocation(arguments, files)

    def select_entries(self, catalog: list[Record]) -> dict[str, Record]:
        for entry in catalog:
            _get_stream_metadata(entry)["selected"] = False
        for entry in super().select_entries(catalog).values():
            _select_stream(entry)
        for pattern, metadata in self.options.metadata.items():
            for entry in self.match_streams(catalog, "metadata", [pattern]).values():
                _get_stream_metadata(entry).update(metadata)
                for name in metadata.keys() & {"replication-method", "replication-key"}:
                    entry[name.replace("-", "_")] = metadata[name]  # Meltano's SDK looks here
        named = self.match_streams(catalog, "streams", ["*"])
        return {name: entry for name, entry in named.items() if _get_stream_metadata(entry)["selected"]}

    def _narrow_catalog(self, catalog: list[Record]) -> list[Record]:
        """Select only the requested stream and its parents, without which some taps skip it."""
        named = self.match_streams(catalog, "streams", ["*"])
        name = self.request.stream
        for other, entry in sorted(named.items(), key=lambda item: item[0] == name):
            _get_stream_metadata(entry)["selected"] = entry.setdefault("schema", {})["selected"] = False
            aliases = (other, entry.get("stream"), entry.get("stream_alias"))
            self._is_wanted |= {alias: other == name for alias in aliases if alias}
        while name in named:
            entry = named.pop(name)
            _select_stream(entry)
            name = _get_stream_metadata(entry).get("parent-tap-stream-id", "")
        return catalog

    def _accepts_stream(self, stream: str) -> bool:
        if self._is_wanted and stream not in self._is_wanted:
            raise self.build_shared_state_error(f"prints the stream {stream!r}, which is not in its catalog")
        wanted = self._is_wanted.get(stream, True)
        if wanted:
            self._got_stream = True
        return wanted

    def interpret_message(
        self, message: Record | Rejected, process: ProgramProcess
    ) -> RecordMessage | StateMessage | None:
        if isinstance(message, Rejected):
            return handle_stray_line(message, process)
        if "type" in message:
            self._got_message = True
        message["type"] = str(message.get("type")).upper()

        match message:
            case {"type": "RECORD", "stream": str(stream), "record": dict(record)}:
                return RecordMessage(stream, record) if self._accepts_stream(stream) else None
            case {"type": "RECORD"}:
                return RecordMessage("", Rejected(str(message), "a RECORD message without a stream or a record"))
            case {"type": "STATE", "value": value}:
                return StateMessage(value)
            case {"type": "SCHEMA", "stream": str(stream), "schema": dict(schema)} if self._accepts_stream(stream):
                # The key of the catalog has priority over the one in the message.
                name = self.request.stream or stream
                key = self.schemas[name].key if name in self.schemas else message.get("key_properties")
                self.schemas[name] = parse_json_schema(schema, key)
            case {"type": "BATCH"}:
                raise Permanent(
                    f"{process.name} sends files, not rows; remove batch_config from config", code="program"
                )
        return None

    async def check_output_complete(self) -> None:
        if not self._got_message and self.options.catalog == "--catalog":
            raise Permanent(
                f'{self.options.program} has printed no Singer message; an old tap needs catalog = "--properties"',
                code="program",
            )
        has_state = self.request.since and self.request.since.value
        if self.request.stream and not self._got_stream and not has_state:
            await self.context.alert(
                f"{self.options.program} has printed neither a schema nor a row of {self.request.stream!r}. If it "
                f"reads this stream only together with another, {COMBINE_REMEDY}"
            )


def _get_stream_metadata(entry: Record) -> Record:
    """Return the metadata of the stream itself. It is added to the entry if it is missing."""
    entry["metadata"] = entry.get("metadata") or []
    item = next((part for part in entry["metadata"] if not part["breadcrumb"]), None)
    if item is None:
        item = {"breadcrumb": [], "metadata": {}}
        entry["metadata"].append(item)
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
        str, about("The name of the Singer stream. By default the source's name for it, or `records`.", "orders")
    ] = ""
    properties: Annotated[
        dict[str, dict[str, Any]],
        about(
            "The JSON Schema of fields, in place of the one from the source.", {"price": {"type": ["number", "null"]}}
        ),
    ] = msgspec.field(default_factory=dict)
    check_config: CheckConfig = True


class TargetSink(ProgramSink[TargetOptions]):
    """Gives the rows to a Singer target."""

    defining_options = frozenset({"program", "config", "stream", "properties"})
    modes = frozenset({"append", "upsert"})

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._types: defaultdict[str, defaultdict[str, set[type]]] = defaultdict(lambda: defaultdict(set))
        """Stream -> field -> the types of its values so far."""
        self._declared: defaultdict[str, dict[str, Type]] = defaultdict(dict)
        """Stream -> field -> the type that the source reported."""

    async def write(self, batch: Batch) -> None:
        stream = self.options.stream or batch.stream or "records"
        # With a scope, the records come from another site or target, so their stream name is not trusted.
        if self.context.scope and not (self.options.stream or re.fullmatch(r"\w[\w .$-]*", stream)):
            raise Permanent(
                f"a target may take the stream name {stream!r} for a path or for SQL; set the sink's option stream",
                code="options",
            )
        for record in batch.records:
            if missing := [name for name in self.shard.key if record.get(name) is None]:
                raise RecordError(record, f"no value in the key field {missing[0]!r}", code="key")
            types = self._types[stream]
            for name, value in record.items():
                types[name].add(type(value))
        self._declared[stream].update((field.name, field.type) for field in batch.schema.fields)
        self.spool_messages([{"type": "RECORD", "stream": stream, "record": record} for record in batch.records])

    def list_preamble(self) -> Iterator[Record]:
        for stream, fields in self._types.items():
            declared = self._declared[stream]
            names = [*declared, *fields]
            properties = {name: build_property(declared.get(name), fields[name]) for name in names}
            schema = {"type": "object", "properties": properties | self.options.properties}
            yield {"type": "SCHEMA", "stream": stream, "schema": schema, "key_properties": self.shard.key}

    def build_invocation(self, config: bytes) -> Invocation:
        return Invocation(_CONFIG, {"config.json": config})

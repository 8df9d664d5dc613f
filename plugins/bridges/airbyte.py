"""Airbyte sources: a manifest that airbyte-cdk runs, or any other program that speaks the Airbyte protocol.

Airbyte has a state for each stream. The shard's state holds the latest state of each stream. Streams without a cursor
are left out, or the next run would treat them as finished.
"""

from typing import Annotated, Any

from collect_node.plugin import Permanent, Record, Rejected, Retryable, Stream
from collect_node.plugin.options import InvalidOption, about
from plugins.bridges.process import Call, Process
from plugins.bridges.source import CatalogOptions, CatalogSource, Row, State, kinds, read, stray


class AirbyteOptions(CatalogOptions, kw_only=True):
    manifest: Annotated[
        str,
        about("The manifest, below a root. A standalone connector needs none.", "connectors/shop.yaml"),
    ] = ""

    def __post_init__(self) -> None:
        if any(name.startswith("__injected") for name in self.config):
            raise InvalidOption("config", "must not inject a manifest or code", remedy="name a file in manifest")


class AirbyteSource(CatalogSource):
    """The streams of an Airbyte connector."""

    Options = AirbyteOptions

    @staticmethod
    def list_paths(options: AirbyteOptions) -> tuple[str, ...]:
        return (options.manifest,) if options.manifest else ()

    def discovery(self) -> Call:
        return self._call("discover", {})

    async def read_catalog(self, process: Process) -> list[Record]:
        entries: list[Record] = []
        async for lines in process.lines():
            for message in map(read, lines):
                match message:
                    case {"type": "CATALOG", "catalog": {"streams": list(entries)}}:
                        pass
                    case dict():
                        _report(message, process)
        return entries

    def describe(self, entry: Record) -> Stream:
        key = tuple(".".join(path) for path in entry.get("source_defined_primary_key") or ())
        return Stream(name=entry["name"], fields=kinds(entry.get("json_schema", {})), key=key)

    async def call(self, state: Any) -> Call:
        entries = self.matching(await self.catalog(), "streams", self.options.streams or ["*"])
        self.fields = {stream.name: stream.fields for stream in map(self.describe, entries)}
        self._whole = {entry["name"] for entry in entries if _sync_mode(entry) == "full_refresh"}
        self._incomplete: list[str] = []
        self._states: dict[str, Record] = state or {}
        files: Record = {"catalog": {"streams": list(map(_configured, entries))}}
        return self._call("read", files | ({"state": list(state.values())} if state else {}))

    def _call(self, command: str, inputs: Record) -> Call:
        """`inputs`: flag -> the content of its file."""
        files = {f"{flag}.json": value for flag, value in {"config": self.options.config, **inputs}.items()}
        if self.options.manifest:
            files["manifest-path.yaml"] = self._manifest()
        return Call([command, *(word for name in files for word in (f"--{name.partition('.')[0]}", name))], files)

    def _manifest(self) -> bytes:
        tree, path = self.context.roots.open_tree(self.options.manifest)
        try:
            with tree.open(path) as file:
                return file.read()
        except OSError as error:
            raise Permanent(f"manifest {path!r}: {error.strerror}; check the path", code="path") from None

    def understand(self, message: Record | Rejected, process: Process) -> Row | State | None:
        if isinstance(message, Rejected):
            return stray(message, process)
        match message:
            case {"type": "RECORD", "record": {"stream": str(stream), "data": dict(record)}}:
                return Row(stream, record)
            case {"type": "RECORD"}:
                return Row("", Rejected(str(message), "a RECORD message without a stream or data"))
            case {"type": "STATE", "state": dict(state)}:
                name = (state.get("stream") or {}).get("stream_descriptor", {}).get("name", "")
                if name not in self._whole:
                    self._states[name] = {key: value for key, value in state.items() if key != "sourceStats"}
                    return State(self._states)
            case {"type": "TRACE", "trace": {"stream_status": {"status": "INCOMPLETE"} as status}}:
                self._incomplete.append(str((status.get("stream_descriptor") or {}).get("name")))
        _report(message, process)
        return None

    def ended(self) -> None:
        if self._incomplete:
            raise Retryable(
                f"{self.options.program} could not read all of the stream {self._incomplete[0]!r}; see the node's log, "
                "or leave it out of streams",
                code="program",
            )


def _report(message: Record, process: Process) -> None:
    """Handle a log line or an error from the connector. Keeps the first error, because the last is only a summary."""
    match message:
        case {"type": "LOG", "log": {"level": level, "message": text}}:
            process.note(f"{level} {text}")
        case {"type": "TRACE", "trace": {"type": "ERROR", "error": dict(error)}} if process.failure is None:
            kind = Permanent if error.get("failure_type") == "config_error" else Retryable
            texts = dict.fromkeys(filter(None, (error.get("message"), error.get("internal_message"))))
            process.failure = kind(f"{process.name}: {' '.join(texts)}", code="program")


def _sync_mode(entry: Record) -> str:
    return "incremental" if "incremental" in entry.get("supported_sync_modes", ()) else "full_refresh"


def _configured(entry: Record) -> Record:
    return {
        "stream": entry,
        "sync_mode": _sync_mode(entry),
        "destination_sync_mode": "append",
        "cursor_field": entry.get("default_cursor_field") or [],
    }

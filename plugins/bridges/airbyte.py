"""Airbyte sources: a manifest that airbyte-cdk runs, or any other program that speaks the Airbyte protocol.

Airbyte has a state for each stream. The shard's state holds the latest state of each stream. Streams without a cursor
are left out, or the next run would treat them as finished.
"""

from typing import Annotated, Any

from collect_node._plugin.options import InvalidOption, about
from collect_node.plugin import Permanent, Record, Rejected, Retryable, Stream
from collect_node.schema.embedded import extract_file, is_embedded
from plugins.bridges.json_schema import parse_json_schema
from plugins.bridges.process import Invocation, ProgramProcess
from plugins.bridges.source import (
    CatalogOptions,
    CatalogSource,
    RecordMessage,
    StateMessage,
    handle_stray_line,
    parse_message,
)


class AirbyteOptions(CatalogOptions, kw_only=True):
    manifest: Annotated[
        str,
        about(
            "The path of the manifest, relative to the task file, or its text. A standalone connector needs none.",
            "shop/manifest.yaml",
        ),
    ] = ""
    components: Annotated[
        str,
        about("The Python code of the manifest. By default the `components.py` next to it.", "shop/components.py"),
    ] = ""

    def __post_init__(self) -> None:
        if any(name.startswith("__injected") for name in self.config):
            raise InvalidOption("config", "must not inject a manifest or code", remedy="name a file in manifest")
        for option, value in (("manifest", self.manifest), ("components", self.components)):
            try:
                extract_file(value)
            except ValueError as error:
                raise InvalidOption(option, str(error), remedy="submit the task with the path of the file") from None
        if self.components and not self.manifest:
            raise InvalidOption("components", "needs a manifest", remedy="name a file in manifest")


class AirbyteSource(CatalogSource[AirbyteOptions]):
    """The streams of an Airbyte connector."""

    operational_options = CatalogSource.operational_options | {"manifest", "components"}
    defining_options = frozenset({"program", "config", "streams"})

    @staticmethod
    def list_paths(options: AirbyteOptions) -> tuple[str, ...]:
        return tuple(value for value in (options.manifest, options.components) if value and not is_embedded(value))

    def build_discovery_invocation(self) -> Invocation:
        return self._build_command("discover", {})

    async def read_catalog(self, process: ProgramProcess) -> list[Record]:
        entries: list[Record] = []
        async for lines in process.read_lines():
            for message in map(parse_message, lines):
                match message:
                    case {"type": "CATALOG", "catalog": {"streams": list(entries)}}:
                        pass
                    case dict():
                        _handle_log_or_trace(message, process)
        return entries

    def parse_catalog_stream(self, entry: Record) -> Stream:
        paths = entry.get("source_defined_primary_key") or ()
        is_flat = all(len(path) == 1 for path in paths)  # a nested field is no column
        key = [path[0] for path in paths] if is_flat else ()
        return Stream(name=entry["name"], schema=parse_json_schema(entry.get("json_schema"), key))

    def has_cursor(self, entry: Record) -> bool:
        return _choose_sync_mode(entry) == "incremental"

    def reads_log(self, entry: Record) -> bool:
        return any(field.name.startswith("_ab_cdc_") for field in self.parse_catalog_stream(entry).schema.fields)

    async def build_invocation(self, state: Any) -> Invocation:
        entries = (await self.load_selection())[1].values()
        self._full_refresh = {entry["name"] for entry in entries if not self.has_cursor(entry)}
        self._incomplete: list[str] = []
        self._states: dict[str, Record] = state or {}
        files: Record = {"catalog": {"streams": list(map(_configure_stream, entries))}}
        return self._build_command("read", files | ({"state": list(state.values())} if state else {}))

    def _build_command(self, command: str, inputs: Record) -> Invocation:
        """Build a call of the connector. `inputs`: flag -> the content of its file."""
        files = {f"{flag}.json": value for flag, value in {"config": self.options.config, **inputs}.items()}
        if self.options.manifest:
            files["manifest-path.yaml"] = self._read_file(self.options.manifest)
        program = self.context.internal.programs.get(self.options.program)
        runs_code = program is not None and program.allows_components
        if self.options.components:
            if program is not None and not runs_code:
                raise Permanent("this node does not run components.py; see exec.allow_components", code="program")
            files["components-path.py"] = self._read_file(self.options.components)
        arguments = [command, *(word for name in files for word in (f"--{name.partition('.')[0]}", name))]
        return Invocation(arguments, files, {"AIRBYTE_ENABLE_UNSAFE_CODE": "true"} if runs_code else {})

    def _read_file(self, value: str) -> bytes:
        if is_embedded(value):
            return extract_file(value)
        tree, path = self.context.roots.open_tree(value)
        try:
            with tree.open(path) as file:
                return file.read()
        except OSError as error:
            raise Permanent(f"manifest {path!r}: {error.strerror}; check the path", code="path") from None

    def interpret_message(
        self, message: Record | Rejected, process: ProgramProcess
    ) -> RecordMessage | StateMessage | None:
        if isinstance(message, Rejected):
            return handle_stray_line(message, process)
        match message:
            case {"type": "RECORD", "record": {"stream": str(stream), "data": dict(record)}}:
                return RecordMessage(stream, record) if self.request.stream in ("", stream) else None
            case {"type": "RECORD"}:
                return RecordMessage("", Rejected(str(message), "a RECORD message without a stream or data"))
            case {"type": "STATE", "state": dict(state)}:
                name = (state.get("stream") or {}).get("stream_descriptor", {}).get("name", "")
                # `request.stream` is set if the program is started once for each stream.
                if self.request.stream and state.get("type") == "GLOBAL":
                    raise self.build_shared_state_error("has one state for all streams")
                if (name or self.request.stream) not in self._full_refresh:
                    # `sourceStats` counts the records of this run, so it would make an unchanged state look new.
                    self._states[name] = {key: value for key, value in state.items() if key != "sourceStats"}
                    return StateMessage(self._states)
            case {"type": "TRACE", "trace": {"stream_status": {"status": "INCOMPLETE"} as status}}:
                self._incomplete.append(str((status.get("stream_descriptor") or {}).get("name")))
        _handle_log_or_trace(message, process)
        return None

    async def check_output_complete(self) -> None:
        if self._incomplete:
            raise Retryable(
                f"{self.options.program} could not read all of the stream {self._incomplete[0]!r}; see the node's log, "
                "or leave it out of streams",
                code="program",
            )


def _handle_log_or_trace(message: Record, process: ProgramProcess) -> None:
    """Handle a log line or an error from the connector. Keeps the first error, because the last is only a summary."""
    match message:
        case {"type": "LOG", "log": {"level": level, "message": text}}:
            process.handle_log_line(f"{level} {text}")
        case {"type": "TRACE", "trace": {"type": "ERROR", "error": dict(error)}} if process.failure is None:
            kind = Permanent if error.get("failure_type") == "config_error" else Retryable
            texts = dict.fromkeys(filter(None, (error.get("message"), error.get("internal_message"))))
            process.failure = kind(f"{process.name}: {' '.join(texts)}", code="program")


def _choose_sync_mode(entry: Record) -> str:
    return "incremental" if "incremental" in entry.get("supported_sync_modes", ()) else "full_refresh"


def _configure_stream(entry: Record) -> Record:
    return {
        "stream": entry,
        "sync_mode": _choose_sync_mode(entry),
        "destination_sync_mode": "append",
        "cursor_field": entry.get("default_cursor_field") or [],
    }

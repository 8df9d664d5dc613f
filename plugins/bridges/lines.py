"""Any program that prints or reads one JSON object per line."""

from typing import Annotated, Any

from collect_node._data.exact_json import to_json
from collect_node._plugin.options import about
from collect_node.plugin import Batch, Permanent, Record, Rejected
from plugins.bridges.process import Invocation, ProgramOptions, ProgramProcess
from plugins.bridges.sink import ProgramSink, ProgramSinkOptions
from plugins.bridges.source import ProgramSource, RecordMessage, StateMessage

CONFIG_VARIABLES = {"COLLECT_CONFIG_FILE": "config.json"}
MAX_CURSOR_BYTES = 127 << 10
"""Bytes. Linux refuses to start a program with an environment variable of 128 KiB."""


class ExecOptions(ProgramOptions, kw_only=True):
    stream: Annotated[str, about("A label for the rows.", "orders")] = "records"


class ExecSource(ProgramSource[ExecOptions]):
    """The JSON lines that a program prints."""

    defining_options = frozenset({"program", "config", "stream"})

    async def build_invocation(self, state: Any) -> Invocation:
        cursor = {} if state is None else {"COLLECT_CURSOR": to_json(state).decode()}
        return Invocation(files={"config.json": self.options.config}, variables=CONFIG_VARIABLES | cursor)

    def interpret_message(self, message: Record | Rejected, process: ProgramProcess) -> RecordMessage | StateMessage:
        if isinstance(message, dict) and len(message) == 1 and "cursor" in message:
            if len(to_json(message["cursor"])) > MAX_CURSOR_BYTES:
                raise Permanent(
                    f"{process.name} prints a cursor of more than {MAX_CURSOR_BYTES >> 10} KiB; make it shorter",
                    code="program",
                )
            return StateMessage(message["cursor"])
        return RecordMessage(self.options.stream, message)


class ExecSink(ProgramSink[ProgramSinkOptions]):
    """Gives the rows to a program as JSON lines."""

    defining_options = frozenset({"program", "config"})

    async def write(self, batch: Batch) -> None:
        self.spool_messages(batch.records)

    def build_invocation(self, config: bytes) -> Invocation:
        return Invocation(files={"config.json": config}, variables=CONFIG_VARIABLES)

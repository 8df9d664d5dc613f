"""Any program that prints or reads one JSON object per line."""

from typing import Annotated, Any

from collect_node.plugin import Batch, Permanent, Record, Rejected
from collect_node.plugin.exact_json import to_json
from collect_node.plugin.options import about
from plugins.bridges.process import Call, Process, ProgramOptions
from plugins.bridges.sink import ProgramSink, ProgramSinkOptions
from plugins.bridges.source import ProgramSource, Row, State

CONFIG = {"COLLECT_CONFIG_FILE": "config.json"}
LARGEST_CURSOR = 127 << 10
"""Bytes. Linux refuses to start a program with an environment variable of 128 KiB."""


class ExecOptions(ProgramOptions, kw_only=True):
    stream: Annotated[str, about("A label for the records.", "orders")] = "records"


class ExecSource(ProgramSource):
    """The JSON lines that a program prints."""

    Options = ExecOptions

    async def call(self, state: Any) -> Call:
        cursor = {} if state is None else {"COLLECT_CURSOR": to_json(state).decode()}
        return Call(files={"config.json": self.options.config}, variables=CONFIG | cursor)

    def understand(self, message: Record | Rejected, process: Process) -> Row | State:
        if isinstance(message, dict) and len(message) == 1 and "cursor" in message:
            if len(to_json(message["cursor"])) > LARGEST_CURSOR:
                raise Permanent(
                    f"{process.name} prints a cursor of more than {LARGEST_CURSOR >> 10} KiB; make it shorter",
                    code="program",
                )
            return State(message["cursor"])
        return Row(self.options.stream, message)


class ExecSink(ProgramSink):
    """Gives the records to a program as JSON lines."""

    Options = ProgramSinkOptions

    async def write(self, batch: Batch) -> None:
        self.add(batch.records)

    def call(self, config: bytes) -> Call:
        return Call(files={"config.json": config}, variables=CONFIG)

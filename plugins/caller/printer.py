"""Passes the messages of a queue to the standard output of `collect copy`.

A worker has no standard output. So the sink puts each batch into a folder, and waits until the command has printed and
deleted it. Only then can the source acknowledge these messages.
"""

import asyncio
import uuid
from pathlib import Path
from typing import Annotated

from collect_node._data.exact_json import to_json
from collect_node._plugin.options import about
from collect_node.plugin import AppendSink, Batch, Permanent, PluginOptions

PRINTING = "printing"
"""The file that exists while the command prints the batches."""
POLL_INTERVAL = 0.005
"""Seconds between two looks into the folder."""


class PrinterOptions(PluginOptions, kw_only=True):
    folder: Annotated[str, about("The folder for the batches.", "/tmp/rows")]  # noqa: S108 -- an example


class PrinterSink(AppendSink[PrinterOptions]):
    """JSON Lines on the standard output of the command."""

    operational_options = frozenset({"folder"})

    async def write(self, batch: Batch) -> None:
        """Return when the records have been printed. Raises Permanent if the command has stopped printing."""
        if not batch.records:
            return

        folder = Path(self.options.folder)
        draft = folder / uuid.uuid4().hex
        draft.write_bytes(b"".join(to_json(record) + b"\n" for record in batch.records))
        waiting = draft.rename(draft.with_suffix(".jsonl"))

        while waiting.exists():
            if not (folder / PRINTING).exists():
                raise Permanent("standard output is closed", code="sink-io")
            await asyncio.sleep(POLL_INTERVAL)

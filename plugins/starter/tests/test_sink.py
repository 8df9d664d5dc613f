"""The suite writes to the sink as a node does, including crashes and two nodes writing at once."""

import asyncio
import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from collect_node.plugin.testing import FolderRoots, SinkTarget, check_sink
from plugins.starter.sink import SinkOptions, StarterSink


def test_sink(tmp_path: Path) -> None:
    def make_target(name: str) -> SinkTarget:
        """Make an empty file for each check."""
        path = f"{name}.db"
        return SinkTarget(
            options=SinkOptions(path=path),
            stored=lambda: read_stored(tmp_path / path),
            roots=FolderRoots(tmp_path),
        )

    asyncio.run(check_sink(StarterSink, make_target))


def read_stored(file: Path) -> list[dict[str, Any]]:
    with closing(sqlite3.connect(file)) as db:
        return [json.loads(record) for (record,) in db.execute("SELECT record FROM records")]

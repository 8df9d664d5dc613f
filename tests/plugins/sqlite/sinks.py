"""Creates a sink that writes to a SQLite file."""

from pathlib import Path

from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.writing.sink import SqlSink


async def make_sink(base: Path, table: str = "rows") -> SqlSink:
    sink = SqlSink()
    options = SqlSink.Options(path="out/x.db", table=table)
    await sink.initialize(make_context(options, roots=FolderRoots(base)))
    return sink

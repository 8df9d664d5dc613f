"""Reads the one result that a list of targets has filled."""

from pathlib import Path

from tests.node.commands.copy.url_lists import select_rows
from tests.plugins.databases import query_sqlite


def read_names(sink: str) -> list[str]:
    if sink == "out.db":
        return [name for (name,) in query_sqlite(Path(sink), "SELECT name FROM t ORDER BY 1")]
    return [name for (name,) in select_rows("name", "lake/t/*.parquet" if sink == "lake/" else sink)]

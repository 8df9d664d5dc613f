"""A database of each SQL dialect, into which several sites write."""

import contextlib
import functools
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Sink
from collect_node.plugin.testing import FolderRoots
from plugins.sql.writing.sink import SqlSink
from plugins.sqlalchemy.sink import SqlAlchemySink
from tests.plugins.databases import ScratchDatabase, open_session, query_file
from tests.support.sqlalchemy_databases import URL, Database

DIALECTS = ["sqlite", "duckdb", "postgresql", "mariadb"]


def run_on_firebird(database: Database, statement: str) -> list[list[Any]]:
    return [[*row.values()] for row in database.execute(re.sub(r"\b_site\b", '"_site"', statement))]


class Warehouse:
    def __init__(self, request: pytest.FixtureRequest, folder: Path, stack: contextlib.ExitStack) -> None:
        self.dialect, self.roots = request.param, FolderRoots(folder)
        self.plugin: type[Sink[Any]] = SqlAlchemySink if self.dialect == "firebird" else SqlSink
        self.run: Any
        if self.dialect == "duckdb":
            self.options, self.run = {"path": "a.duckdb"}, lambda text: query_file(folder / "a.duckdb", text)
        elif self.dialect == "sqlite":
            session = stack.enter_context(open_session(request, "sqlite", folder))
            self.options, self.run = {"url": session.url}, session.run
        elif self.dialect == "firebird":
            self.options, self.run = {"url": URL}, functools.partial(run_on_firebird, database := Database(folder))
            stack.callback(database.connection.close)
        else:
            base = ScratchDatabase(request.getfixturevalue(self.dialect))
            self.options, self.run = {"url": base.url}, lambda text: [[*row.values()] for row in base.fetch_rows(text)]

    def select_rows(self, columns: str = "_site, id, v", rest: str = "") -> Counter[tuple[Any, ...]]:
        return Counter(map(tuple, self.run(f"SELECT {columns} FROM t {rest}")))

    def count_internal_tables(self) -> int:
        if self.dialect == "firebird":
            return 0
        if self.dialect == "sqlite":
            names = self.run("SELECT name FROM sqlite_master WHERE type = 'table'")
        else:
            where = "WHERE table_schema = DATABASE()" * (self.dialect == "mariadb")
            names = self.run(f"SELECT table_name FROM information_schema.tables {where}")
        return sum(name.startswith("_collect_") and len(name) == 25 for (name,) in names)

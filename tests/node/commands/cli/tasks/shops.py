"""The SQLite databases of one shop and of a chain of shops, with the tasks that copy them."""

import contextlib
import json
import shlex
import sqlite3
import uuid
from pathlib import Path
from typing import Any

import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import OK
from tests.node.running import RunningNode
from tests.plugins.sample_data import read_published_jsonl

SHOP = """
CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL, at INTEGER);
CREATE TABLE items (order_id INTEGER, line INTEGER, qty INTEGER, at INTEGER, PRIMARY KEY (order_id, line));
CREATE TABLE countries (code TEXT PRIMARY KEY, name TEXT);
INSERT INTO orders VALUES (1, 9.5, 100), (2, 20.5, 200);
INSERT INTO items VALUES (1, 1, 2, 5), (1, 2, 1, 6);
INSERT INTO countries VALUES ('DE', 'Germany'), ('FR', 'France');
"""
INCREMENTAL = 'mode = "incremental"\nincremental.field = "at"\n'
TO_TABLES = 'sink = {plugin = "sql", path = "NAME/copy.db", table = "{stream}"}\n'
TO_FOLDER = 'sink = {plugin = "jsonl", path = "NAME/out"}\n'


class Shop:
    """A source database and one task that copies it."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.name, self._capsys = f"shop-{uuid.uuid4().hex[:8]}", capsys
        self.folder = root / self.name
        self.folder.mkdir()
        self.execute(SHOP)

    def execute(self, script: str, file: str = "shop.db") -> None:
        with contextlib.closing(sqlite3.connect(self.folder / file)) as db:
            db.executescript(script)

    def select(self, table: str, file: str = "copy.db") -> list[dict[str, Any]]:
        with contextlib.closing(sqlite3.connect(self.folder / file)) as db:
            db.row_factory = sqlite3.Row
            return sorted(map(dict, db.execute(f'SELECT * FROM "{table}"')), key=repr)

    def check_tables(self, *tables: str) -> None:
        for table in tables:
            assert self.select(table) == self.select(table, "shop.db")

    def check_folders(self, *tables: str) -> None:
        for table in tables:
            assert sorted(read_published_jsonl(self.folder / "out" / table), key=repr) == self.select(table, "shop.db")

    def collect(self, line: str, code: int = OK) -> str:
        result = run_command(shlex.split(line.replace("NAME", self.name)))
        output = "".join(self._capsys.readouterr())
        assert result == code, (output, run_command(["task", "errors", self.name]), self._capsys.readouterr().out)
        return output

    def write_task(self, text: str, source: str = 'schema = "main"') -> None:
        head = f'name = "NAME"\nsource = {{plugin = "sql", path = "NAME/shop.db", {source}}}\n'
        Path("task.toml").write_text((head + text).replace("NAME", self.name))

    def submit(self, text: str, code: int = OK, source: str = 'schema = "main"') -> str:
        self.write_task(text, source)
        return self.collect("submit task.toml --wait", code)

    def run(self, options: str = "", code: int = OK) -> dict[str, Any]:
        self.collect(f"run NAME {options}")
        self.collect("task watch NAME", code)
        return self.read_streams()

    def read_streams(self) -> dict[str, Any]:
        return {stream["name"]: stream for stream in json.loads(self.collect("show NAME -o json"))["streams"]}


@pytest.fixture
def shop(mesh: RunningNode, capsys: pytest.CaptureFixture[str]) -> Shop:
    return Shop(mesh.root, capsys)


class Chain(Shop):
    """The shops `acme` and `birch`, and a list in a file."""

    def list_shops(self, *ids: str) -> None:
        (self.folder / "list.csv").write_text("\n".join(["id", *ids, ""]))

    def start(self, text: str, code: int = OK, source: str = 'table = "orders"') -> None:
        head = f"""name = "NAME"
            schedule = "every 365d"
            retry.attempts = 1
            targets.source = {{plugin = "csv", path = "NAME/list.csv"}}
            source = {{plugin = "sql", path = "NAME/{{target.id}}.db", {source}}}
        """
        Path("task.toml").write_text((head + text).replace("NAME", self.name))
        assert "targets" not in self.collect("submit task.toml")
        assert "the first run has not ended" in self.collect("show NAME --targets")
        self.collect("run NAME --wait", code)

    def read_targets(self) -> dict[str, Any]:
        return {target["id"]: target for target in json.loads(self.collect("show NAME --targets -o json"))}

    def read_orders(self) -> list[tuple[str, int]]:
        if (self.folder / "copy.db").exists():
            rows = self.select("orders")
        else:
            files = (self.folder / "out").rglob("*.jsonl")
            visible = [file for file in files if file.is_file() and not file.parent.name.startswith(".")]
            rows = [json.loads(line) for file in visible for line in file.read_text().splitlines()]
        return sorted((row["_target"], row["id"]) for row in rows if "total" in row)

    def dump_sink(self) -> str:
        if (self.folder / "copy.db").exists():
            return str([self.select(row["name"]) for row in self.select("sqlite_master") if row["type"] == "table"])
        return "".join(f"{file} {file.read_text()}" for file in (self.folder / "out").rglob("*") if file.is_file())


@pytest.fixture
def chain(mesh: RunningNode, capsys: pytest.CaptureFixture[str]) -> Chain:
    chain = Chain(mesh.root, capsys)
    for name in ("acme", "birch"):
        chain.execute(SHOP, f"{name}.db")
    chain.list_shops("acme", "birch")
    return chain

"""A node, and the tables of each kind of sink, for tests that fill them with small tasks."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node.plugin import Record
from collect_node.plugin.table_suite import TableTarget
from tests.combinations.cases import GROUP_SINKS
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.shared.tables.stores import STORES, MongoStore, ServerStore, SqlStore

Spec = dict[str, Any]
FOLDER_READERS = {
    "parquet": "read_parquet('{}/*.parquet', union_by_name = true)",
    "csv": "read_csv('{}/*.csv', union_by_name = true, header = true, all_varchar = true)",
    "jsonl": "read_json('{}/*.jsonl', union_by_name = true)",
}
SQL_SINKS = (*GROUP_SINKS, "mariadb")


class Destination:
    """The tables of one sink. `folder`: one for this test, directly below the node's root."""

    def __init__(self, sink: str, folder: Path, servers: Callable[[str], Any]) -> None:
        self._sink = sink
        self._folder = folder
        self._store: TableTarget | None = None
        if sink == "mariadb":
            self._store = ServerStore(servers(sink))
        elif sink in STORES:
            self._store = STORES[sink](lambda name: folder if name == "tmp_path" else servers(name))

    def locate_table(self, table: str) -> Spec:
        options = {"path": table} if self._store is None else dict(self._store.locate_table(table))
        if "path" in options:
            options["path"] = f"{self._folder.name}/{options['path']}"
        return {"plugin": "sql" if self._sink in SQL_SINKS else self._sink, **options}

    def drop_table(self, table: str) -> None:
        if isinstance(self._store, MongoStore):
            with self._store.open_collection(table) as collection:
                collection.drop()
        elif isinstance(self._store, SqlStore):
            self._store.fetch_rows(f"DROP TABLE {table}")
        else:
            shutil.rmtree(self._folder.parent / self.locate_table(table)["path"])

    def read_rows(self, table: str) -> list[Record]:
        if self._store is not None:
            return list(self._store.read_table(table))
        files = FOLDER_READERS[self._sink].format(self._folder / table)
        with duckdb.connect() as db:
            return list(db.sql(f"FROM {files}").to_arrow_table().to_pylist())


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.getbasetemp()  # the folder of each test lies in it
    settings = {"network.allow": "127.0.0.0/8", "node.data_dir": str(tmp_path_factory.mktemp("node"))}
    with closing(RunningNode(root, "main", settings=settings)) as running:
        running.run(wait_until_ready(running.app))
        yield running


@pytest.fixture
def destination(sink: str, tmp_path: Path, request: pytest.FixtureRequest) -> Destination:
    return Destination(sink, tmp_path, request.getfixturevalue)

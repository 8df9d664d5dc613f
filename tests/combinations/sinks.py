"""Prepares and reads the sink of a case through its own client. `STORES` of the table suite lists the sinks."""

from collections.abc import Callable, Mapping
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from collect_node._data.types import INT64, TEXT
from collect_node.plugin import Field, Record, Schema
from tests.combinations.cases import Case
from tests.combinations.sources import SOURCES, TABLE
from tests.plugins.shared.tables.stores import STORES, MongoStore, SqlStore

SITE = "berlin"
TARGET = "acme"
TWIN = "Twin/ü"
"""The target that never changes."""
_OWN_COLUMNS = frozenset({"_id", "_source_id", "_site", "_target", "_change", "_changed_at", "_deleted_at"})
_SINK_ENTRY_POINTS = entry_points(group="collect_node.sinks")


class SinkTable:
    """`servers`: returns the value of a server's fixture. `folder`: one for this case, directly below the root."""

    def __init__(self, case: Case, servers: Callable[[str], Any], folder: Path) -> None:
        self._case = case
        self._folder = folder
        self._store = STORES[case.sink](lambda name: folder if name == "tmp_path" else servers(name))
        self._definition: Mapping[str, str] = {}

    def locate_table(self) -> dict[str, Any]:
        """Return the `[sink]` of the task."""
        options = dict(self._store.locate_table(TABLE if self._case.scope == "one-table" else "{stream}"))
        if "path" in options:
            options["path"] = f"{self._folder.name}/{options['path']}"
        elif "url" in options:
            options["url"] = options["url"].replace("sqlite:///", f"sqlite:///{self._folder.name}/")
        if not self._definition:
            options["types"] = {"price": "int64"}
        sink = self._store.sink
        entries = _SINK_ENTRY_POINTS.select(module=sink.__module__, attr=sink.__name__)
        return {"plugin": min(entries.names), **options}

    def create_table(self, sample: Record, key: str) -> None:
        """Create the user's table. It has the columns of `sample`, and one that the task does not write."""
        values = {"_site": SITE} if self._case.route == "site" else {}
        if self._case.has_targets:
            values["_target"] = TARGET
        keys = (*values, key) if key else ()
        ids = {"_id": 0} if SOURCES[self._case.source].key_column == "_id" else {}
        row: Record = {**values, **ids, **sample, "memo": ""}
        del row["is_deleted"]
        fields = [Field(name, INT64 if isinstance(row[name], int) else TEXT, name not in keys) for name in row]
        self._store.create_table(TABLE, Schema(tuple(fields), keys), [])
        self._definition = self._store.describe_table(TABLE)

    def check_definition(self) -> None:
        """A table that we did not create keeps its columns and their types. It may get more."""
        if self._definition:
            definition = self._store.describe_table(TABLE)
            assert self._definition.items() <= definition.items(), f"{self._definition} has become {definition}"

    def read_rows(self, name: str = TABLE, target: str = TARGET) -> list[Record]:
        """Return the rows as the model has them."""
        rows = []
        for row in self._store.read_table(name):
            assert row.get("_site") == (SITE if self._case.route == "site" else None), row
            assert row.get("_target") in ((TARGET, TWIN) if self._case.has_targets else (None,)), row
            if row.get("_target", target) != target:
                continue
            is_deleted = row.get("_deleted_at") is not None or row.get("_change") == "delete"
            values = {name: value for name, value in row.items() if name not in _OWN_COLUMNS and value is not None}
            rows.append({**values, "is_deleted": is_deleted})
        return _cancel_deleted_rows(rows) if not self._case.has_key and self._case.deleted_rows != "delete" else rows

    def add_unique_index(self, column: str) -> None:
        assert isinstance(self._store, SqlStore)
        self._store.fetch_rows(f"CREATE UNIQUE INDEX added ON {TABLE} ({column})")

    def damage_row(self, price: int) -> bool:
        """Change the price of the row that has this one. Returns False if the system's client cannot do that."""
        if isinstance(self._store, MongoStore):
            with self._store.open_collection(TABLE) as collection:
                collection.update_many({"price": price}, {"$set": {"price": -1}})
        elif isinstance(self._store, SqlStore) and "user_upsert" not in self._store.refuses:
            scope = f" AND _target = '{TARGET}'" * self._case.has_targets
            self._store.fetch_rows(f"UPDATE {TABLE} SET price = -1 WHERE price = {price}{scope}")
        else:
            return False
        return True

    def delete_rows(self) -> None:
        if isinstance(self._store, MongoStore):
            with self._store.open_collection(TABLE) as collection:
                collection.delete_many({})
        else:
            assert isinstance(self._store, SqlStore)
            self._store.fetch_rows(f"DELETE FROM {TABLE}")


def _cancel_deleted_rows(rows: list[Record]) -> list[Record]:
    """Without a key, a mirror that keeps deleted rows adds each delete as a row."""
    present = [row for row in rows if not row["is_deleted"]]
    for row in rows:
        if row["is_deleted"] and (deleted := {**row, "is_deleted": False}) in present:
            present.remove(deleted)
    return present

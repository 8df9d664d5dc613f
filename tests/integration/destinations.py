"""Destinations of every sink that stores positions. They are read, backed up and damaged with their own clients."""

import contextlib
import json
import re
import shutil
import sqlite3
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pymongo import MongoClient
from redis import Redis

from tests.plugins.databases import ScratchDatabase, name_state_table
from tests.support.servers import open_bucket


class Destination:
    """`sink`: the table for a task. Records have a whole number in `id`."""

    sink: dict[str, Any]

    def read_ids(self) -> list[int]:
        """Return the sorted ids of the visible records."""
        raise NotImplementedError

    def take_backup(self) -> Any:
        raise NotImplementedError

    def restore(self, backup: Any) -> None:
        """Take everything back, including the sink's own state. `{}` removes everything."""
        raise NotImplementedError

    def delete_published(self) -> None:
        """Delete visible records, but leave the sink's own state."""
        raise NotImplementedError

    def delete_staged(self) -> None:
        """Delete records that wait to be published, but leave the sink's own state."""
        raise NotImplementedError

    def count_staged(self) -> int:
        """Count the staging tables, or the hidden parts."""
        raise NotImplementedError


class FileDestination(Destination):
    def read_ids(self) -> list[int]:
        parts = [data for name, data in self.take_backup().items() if name.endswith(".jsonl")]
        return sorted(json.loads(line)["id"] for data in parts for line in data.splitlines())

    def delete_published(self) -> None:
        self._delete_first(".jsonl")

    def delete_staged(self) -> None:
        self._delete_first(".tmp")

    def _delete_first(self, suffix: str) -> None:
        files = self.take_backup()
        del files[min(name for name in files if name.endswith(suffix))]
        self.restore(files)


class FolderDestination(FileDestination):
    def __init__(self, root: Path) -> None:
        self.path = root / uuid.uuid4().hex
        self.sink = {"plugin": "jsonl", "path": self.path.name}

    def take_backup(self) -> dict[str, bytes]:
        files = (file for file in self.path.rglob("*") if file.is_file())
        return {str(file.relative_to(self.path)): file.read_bytes() for file in files}

    def restore(self, backup: dict[str, bytes]) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        for name, data in backup.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_bytes(data)

    def count_staged(self) -> int:
        return len(list(self.path.glob("_commits/@parts/*.tmp")))


class BucketDestination(FileDestination):
    def __init__(self, url: str) -> None:
        self._store, self._prefix = open_bucket(url), uuid.uuid4().hex
        access = {"endpoint": url, "access_key": "me", "secret_key": {"secret": "S3_KEY"}}
        self.sink = {"plugin": "jsonl", "path": f"s3://files/{self._prefix}", "s3": access}

    def take_backup(self) -> dict[str, bytes]:
        names = [meta["path"] for meta in self._store.list(self._prefix).collect()]
        return {name: bytes(self._store.get(name).bytes()) for name in names}

    def restore(self, backup: dict[str, bytes]) -> None:
        present = self.take_backup()
        self._store.delete(sorted(present.keys() - backup.keys()))
        for name, data in backup.items() - present.items():
            self._store.put(name, data)


class SqlDestination(Destination):
    def _run_statement(self, statement: str) -> list[Any]:
        """Return the first column of the result."""
        raise NotImplementedError

    def _list_tables(self) -> list[str]:
        raise NotImplementedError

    def read_ids(self) -> list[int]:
        return sorted(self._run_statement("SELECT id FROM orders")) if "orders" in self._list_tables() else []

    def take_backup(self) -> dict[str, str]:
        copies = {name: f"backup_{uuid.uuid4().hex}" for name in self._list_tables()}
        for name, copy in copies.items():
            self._run_statement(f"CREATE TABLE {copy} AS SELECT * FROM {name}")
        return copies

    def restore(self, backup: dict[str, str]) -> None:
        for name in self._list_tables():
            self._run_statement(f"DELETE FROM {name}" if name in backup else f"DROP TABLE {name}")
        for name, copy in backup.items():
            self._run_statement(f"INSERT INTO {name} SELECT * FROM {copy}")

    def delete_published(self) -> None:
        self._run_statement("DELETE FROM orders")

    def delete_staged(self) -> None:
        for name in self._run_statement(f"SELECT staging FROM {name_state_table(self.sink.get('url', ''), 'tables')}"):
            self._run_statement(f"DROP TABLE {name or 'orders'}")

    def count_staged(self) -> int:
        return sum(bool(re.search("_collect_[0-9a-f]{16}$", name)) for name in self._list_tables())


class SqliteDestination(SqlDestination):
    def __init__(self, root: Path) -> None:
        self.path = root / f"{uuid.uuid4().hex}.db"
        self.sink = {"plugin": "sql", "path": self.path.name, "table": "orders"}

    def _run_statement(self, statement: str) -> list[Any]:
        with contextlib.closing(sqlite3.connect(self.path, isolation_level=None, timeout=60)) as db:
            return [row[0] for row in db.execute(statement)]

    def _list_tables(self) -> list[str]:
        return self._run_statement("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'backup%'")


class DatabaseServerDestination(SqlDestination):
    def __init__(self, url: str) -> None:
        self._base = ScratchDatabase(url)
        self.sink = {"plugin": "sql", "url": self._base.url, "table": "orders"}

    def _run_statement(self, statement: str) -> list[Any]:
        return [next(iter(row.values())) for row in self._base.fetch_rows(statement)]

    def _list_tables(self) -> list[str]:
        schemas = f"table_schema IN ('public', '_collect', '{self._base.name}')"
        name = "concat(CASE table_schema WHEN '_collect' THEN '_collect.' ELSE '' END, table_name)"
        names = self._run_statement(f"SELECT {name} FROM information_schema.tables WHERE {schemas}")
        return [name for name in names if not name.startswith("backup")]


class MongoDestination(Destination):
    def __init__(self, url: str) -> None:
        self._url = f"{url}/{uuid.uuid4().hex}?directConnection=true"
        self.sink = {"plugin": "mongodb", "url": self._url, "collection": "orders"}

    @contextlib.contextmanager
    def _open_database(self) -> Iterator[Any]:
        with MongoClient[dict[str, Any]](self._url) as client:
            yield client.get_default_database()

    def read_ids(self) -> list[int]:
        return sorted(document["id"] for document in self.take_backup().get("orders", ()))

    def take_backup(self) -> dict[str, list[Any]]:
        with self._open_database() as db:
            return {name: list(db[name].find()) for name in db.list_collection_names()}

    def restore(self, backup: dict[str, list[Any]]) -> None:
        with self._open_database() as db:
            db.client.drop_database(db.name)
            for name, documents in backup.items():
                if documents:
                    db[name].insert_many(documents)

    def delete_published(self) -> None:
        with self._open_database() as db:
            db.orders.drop()

    def delete_staged(self) -> None:
        with self._open_database() as db:
            for name in db.list_collection_names():
                if name == "orders" or "staged" in name:
                    db[name].drop()

    def count_staged(self) -> int:
        with self._open_database() as db:
            return sum("staged" in name for name in db.list_collection_names())


class RedisListDestination(Destination):
    def __init__(self, url: str) -> None:
        self._url, self._list = url, uuid.uuid4().hex
        self.sink = {"plugin": "redis", "url": url, "list": self._list}

    def _run_command(self, *command: Any) -> Any:
        with Redis.from_url(self._url) as redis:
            return redis.execute_command(*command)

    def read_ids(self) -> list[int]:
        return sorted(json.loads(element)["id"] for element in self._run_command("LRANGE", self._list, 0, -1))

    def take_backup(self) -> dict[bytes, bytes]:
        return {key: self._run_command("DUMP", key) for key in self._run_command("KEYS", f"*{self._list}")}

    def restore(self, backup: dict[bytes, bytes]) -> None:
        self._run_command("DEL", self._list, *self.take_backup())
        for key, data in backup.items():
            self._run_command("RESTORE", key, 0, data)

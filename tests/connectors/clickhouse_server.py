"""Reads from ClickHouse without the plugin's code."""

import json
import urllib.error
import urllib.request
import uuid
from typing import Any

import pytest


class Database:
    """A new, empty database."""

    def __init__(self, port: int) -> None:
        self._port, self._name = port, "default"
        self.execute(f"CREATE DATABASE {(name := f'test_{uuid.uuid4().hex}')}")
        self._name, self.url = name, f"clickhouse://127.0.0.1:{port}/{name}"

    def execute(self, statement: str) -> bytes:
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.1:{self._port}/?database={self._name}", statement.encode()
            ) as answer:
                return bytes(answer.read())
        except urllib.error.HTTPError as error:
            with error:
                raise LookupError(error.read().decode()) from None

    def fetch_rows(self, query: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.execute(f"{query} FORMAT JSONEachRow").splitlines()]

    def list_tables(self) -> list[str]:
        return [row["name"] for row in self.fetch_rows("SHOW TABLES")]

    def read_table(self, name: str = "t") -> list[dict[str, Any]]:
        return self.fetch_rows(f"SELECT * FROM {name} ORDER BY 1") if name in self.list_tables() else []


@pytest.fixture(scope="session")
def port(clickhouse: int) -> int:
    return clickhouse


@pytest.fixture
def db(port: int) -> Database:
    return Database(port)

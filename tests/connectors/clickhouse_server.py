"""Starts ClickHouse's engine behind `clickhouse_front.py`, and reads from it without the plugin's code."""

import contextlib
import json
import socket
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.ports import reserve_ports
from tests.servers import run_server

PYTHON = Path(__file__).parents[2] / ".venv-clickhouse/bin/python"


@contextlib.contextmanager
def run_clickhouse(folder: Path, *pem: Path) -> Iterator[int]:
    """Yield the port. With `pem`, a certificate and its key, the server uses TLS."""
    if not PYTHON.exists():
        pytest.skip("chdb is not installed: make .venv-clickhouse/ready")
    port = reserve_ports(1)
    command = [PYTHON, Path(__file__).with_name("clickhouse_front.py"), folder / "data", port, *pem]
    with run_server([*map(str, command)], folder, lambda: socket.create_connection(("127.0.0.1", port)).close()):
        yield port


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


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with run_clickhouse(tmp_path_factory.mktemp("clickhouse")) as port:
        yield port


@pytest.fixture
def db(port: int) -> Database:
    return Database(port)

"""A real FTP server for the example package `examples/ftp`, its task, and DuckDB as the judge of what it has copied."""

import contextlib
import csv
import json
import os
import socket
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import duckdb

from tests.support.ports import reserve_ports
from tests.support.servers import ROOT, run_server

PACKAGE = ROOT / "examples" / "ftp"
PASSWORD = "open-sesame-4711"
WITH_SECRET = ("env", f"COLLECT_SECRET_FTP_PASSWORD={PASSWORD}")
"""Starts a node that has the secret of the task."""
ALLOW_LOOPBACK = '[network]\nallow = ["127.0.0.1"]\n'
"""The part of node.toml that lets a node reach the server."""
_TEXTS = ("Zoë", "東京", 'a "quoted", text', "two\nlines", " padded ", "007")


class FtpFolder:
    """The folder that the example's task reads, on a running server."""

    def __init__(self, home: Path, port: int) -> None:
        self.home = home
        self.port = port
        self._next_id = 0

    def build_task(self, **options: Any) -> dict[str, Any]:
        """Return the example's task.toml, with this server and other options of the source."""
        task = tomllib.loads((PACKAGE / "task.toml").read_text())
        task["source"] |= {"host": "127.0.0.1", "port": self.port, **options}
        return task

    def upload(self, name: str, rows: int, modified: int = 1_700_000_000) -> Path:
        """Put a file with new ids into the folder, in one step. By default, all files have the same time."""
        draft = self.home / "draft"
        with draft.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            writer.writerow(["id", "text"])
            for number in range(self._next_id, self._next_id + rows):
                writer.writerow([number, _TEXTS[number % len(_TEXTS)]])
        self._next_id += rows
        os.utime(draft, (modified, modified))

        target = self.home / "outbox" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        return draft.replace(target)

    def read_rows(self) -> list[tuple[str, str, str]]:
        """Return the path on the server, the id and the text of each row in the folder, sorted."""
        query = "SELECT filename, id, text FROM read_csv(?, all_varchar = true, header = true, filename = true)"
        with duckdb.connect() as db:
            rows = db.execute(query, [f"{self.home}/outbox/**/*.csv"]).fetchall()
        return sorted((file.removeprefix(str(self.home)), number, text) for file, number, text in rows)


@contextlib.contextmanager
def serve_ftp(folder: Path) -> Iterator[FtpFolder]:
    home = folder / "ftp"
    (home / "outbox").mkdir(parents=True)
    port = reserve_ports(1)
    flags = ["-i", "127.0.0.1", "-p", str(port), "-d", str(home), "-u", "reader", "-P", PASSWORD]

    def probe() -> None:
        socket.create_connection(("127.0.0.1", port)).close()

    with run_server([sys.executable, "-m", "pyftpdlib", *flags], folder, probe):
        yield FtpFolder(home, port)


def read_stored_records(root: Path) -> list[dict[str, Any]]:
    """Return the records that the example's task has published below the root of a node."""
    files = (root / "out" / "deliveries").glob("[!._]*.jsonl")
    return [json.loads(line) for file in files for line in file.read_bytes().splitlines()]


def list_rows(records: list[dict[str, Any]]) -> list[tuple[str, str, str]]:
    """Return stored records in the form of `FtpFolder.read_rows`."""
    return sorted((record["_file"], record["id"], record["text"]) for record in records)

"""The warehouse. `POST /DATABASE` runs SQL statements in one transaction on the file DATABASE.db.

A request with a `version` is a write. It is refused with 409 if another write has come since that version was read.
"""

import contextlib
import json
import sqlite3
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any


def run_transaction(file: Path, request: dict[str, Any]) -> tuple[int, Any]:
    with contextlib.closing(sqlite3.connect(file, timeout=60)) as db, db:
        db.execute("BEGIN IMMEDIATE")
        (version,) = db.execute("PRAGMA user_version").fetchone()
        if request["version"] not in (None, version):
            return 409, "the database has changed"
        results = [db.execute(sql, values).fetchall() for sql, values in request["statements"]]
        if request["version"] is not None:
            db.execute(f"PRAGMA user_version = {version + 1}")
        return 200, {"version": version, "results": results}


@contextlib.contextmanager
def serve_folder(folder: Path, password: str, port: int = 0) -> Iterator[int]:
    """Serve the databases in a folder on the loopback address. Yields the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, answer = 401, "the password is wrong"
            if request["password"] == password:
                try:
                    status, answer = run_transaction(folder / f"{Path(self.path).name}.db", request)
                except sqlite3.Error as error:
                    status, answer = 400, str(error)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()

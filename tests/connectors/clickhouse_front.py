"""Passes the requests of ClickHouse's HTTP interface to one chdb engine: `clickhouse_front.py FOLDER PORT [PEM]`.

It runs in the environment `.venv-clickhouse`, which has chdb and nothing of this project. Statements run in parallel.
Besides the transport it imitates two things: the login, and the refusal of a `query_id` that is already running.
"""

import base64
import contextlib
import re
import ssl
import sys
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import chdb

LOGINS = (b"default:", b"collect:guest")
TRANSPORT = {
    "query", "database", "query_id", "wait_end_of_query", "client_protocol_version", "enable_http_compression",
    "send_progress_in_http_headers", "http_headers_progress_interval_ms", "session_id",
}  # fmt: skip
RUNNING: dict[str, object] = {}
IDLE: list[tuple[Any, dict[str, str]]] = []
"""Sessions, each with the settings that it has."""
CONNECTING = threading.Lock()


@contextlib.contextmanager
def open_session(parameters: dict[str, str]) -> Iterator[Any]:
    with CONNECTING:
        session, old = IDLE.pop() if IDLE else (chdb.connect(sys.argv[1]), {})
    new = {name: "'{}'".format(parameters[name].replace("'", "\\'")) for name in parameters.keys() - TRANSPORT}
    if changed := [f"{name} = {new.get(name, 'DEFAULT')}" for name in old | new if old.get(name) != new.get(name)]:
        session.query(f"SET {', '.join(changed)}")
    try:
        session.query(f"USE `{parameters.get('database', 'default')}`")
        yield session
    finally:
        IDLE.append((session, new))


def run_statement(parameters: dict[str, str], body: bytes) -> bytes:
    with open_session(parameters) as session, tempfile.NamedTemporaryFile() as data:
        text = parameters["query"].encode() + b"\n" + body if "query" in parameters else body
        if insert := re.match(rb"(INSERT INTO \S+\s*(?:\([^\n]*\))?)\s*FORMAT (\w+)\n", text):
            data.write(text[insert.end() :])
            data.flush()
            text = b"%b FROM INFILE '%b' FORMAT %b" % (insert[1], data.name.encode(), insert[2])
        output = None if insert else re.search(rb"\sFORMAT (\w+)\s*$", text)
        statement = (text[: output.start()] if output else text).decode()
        return bytes(session.query(statement, output[1].decode() if output else "TabSeparated").bytes())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        parameters, body = dict(parse_qsl(urlsplit(self.path).query)), self._read_body()
        query_id, code = parameters.get("query_id", str(id(self))), None
        try:
            if base64.b64decode(self.headers.get("Authorization", "Basic ZGVmYXVsdDo=")[6:]) not in LOGINS:
                raise RuntimeError("Code: 516. DB::Exception: Authentication failed. (AUTHENTICATION_FAILED)")
            if RUNNING.setdefault(query_id, self) is not self:
                raise RuntimeError("Code: 216. DB::Exception: Query is already running.")
            answer = run_statement(parameters, body)
        except Exception as error:  # noqa: BLE001 -- the client gets it
            answer, code = str(error).encode(), re.search(r"\d+|$", str(error))
        if RUNNING.get(query_id) is self:
            del RUNNING[query_id]
        self.send_response(500 if code else 200)
        if code:
            self.send_header("X-ClickHouse-Exception-Code", code[0])
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def _read_body(self) -> bytes:
        body = self.rfile.read(size := int(self.headers.get("Content-Length", 0)))
        if len(body) < size:
            raise ConnectionError
        return body

    def log_message(self, *_: Any) -> None:
        pass


if __name__ == "__main__":
    engine = chdb.connect(sys.argv[1])  # it stops with its last connection
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler)
    if sys.argv[3:]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(sys.argv[3])
        server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()

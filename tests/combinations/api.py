"""A paginated REST API whose endpoints are JSON files, so that one server does for all cases."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

from collect_node.plugin import Record

PAGE_SIZE = 5
SUFFIX = ".endpoint"
OUTAGE_MARK = "down"
"""While a file of this name exists, the endpoints in its folder answer with 503."""
BAD_ID = "bad-id"
"""The endpoints whose name begins so answer with 500."""
_TOKEN_PREFIX = "cGFnZQ-"


class _Handler(BaseHTTPRequestHandler):
    """The path of a request is that of a file, without its `SUFFIX`. `since` is the lowest `version` to return."""

    def do_GET(self) -> None:
        """Link to the next page in a header."""
        if (rows := self._read_rows()) is None:
            return
        path, query = self._parse_url()
        start = int(query.get("at", 0))
        end = start + PAGE_SIZE
        link = f'<{path}?{urlencode(query | {"at": end})}>; rel="next"' if end < len(rows) else ""
        self._send_json(rows[start:end], link)

    def do_POST(self) -> None:
        """Return the token of the next page, which only the body of a request can pass back."""
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if (rows := self._read_rows()) is None:
            return
        start = int(body.get("start_cursor", "").removeprefix(_TOKEN_PREFIX) or 0)
        end = start + PAGE_SIZE
        token = f"{_TOKEN_PREFIX}{end}" if end < len(rows) else None
        self._send_json({"results": rows[start:end], "next_cursor": token, "has_more": bool(token)})

    def _parse_url(self) -> tuple[str, dict[str, str]]:
        path, _, query = self.path.partition("?")
        return path, dict(parse_qsl(query))

    def _read_rows(self) -> list[Record] | None:
        """Return the rows of all pages, or answer with an error. A row without a `version` passes any `since`."""
        path, query = self._parse_url()
        if (Path(path).parent / OUTAGE_MARK).exists():
            self.send_error(503)
            return None
        if Path(path).name.startswith(BAD_ID):
            self.send_error(500)
            return None
        try:
            rows = json.loads(Path(path + SUFFIX).read_text())
        except FileNotFoundError:
            self.send_error(404)
            return None
        since = int(query.get("since", 0))
        return [row for row in rows if row.get("version", since) >= since]

    def _send_json(self, document: Any, link: str = "") -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        if link:
            self.send_header("Link", link)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def serve_endpoint_files() -> Iterator[str]:
    """Run the server, and yield its URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

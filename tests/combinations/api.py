"""A paginated REST API whose endpoints are JSON files, so that one server does for all cases."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

PAGE_SIZE = 5
SUFFIX = ".endpoint"


class _Handler(BaseHTTPRequestHandler):
    """The path of a request is that of a file, without its `SUFFIX`. `since` is the lowest `version` to return."""

    def do_GET(self) -> None:
        path, _, text = self.path.partition("?")
        query = dict(parse_qsl(text))
        try:
            rows = json.loads(Path(path + SUFFIX).read_text())
        except FileNotFoundError:
            self.send_error(404)
            return

        rows = [row for row in rows if row["version"] >= int(query.get("since", 0))]
        start = int(query.get("at", 0))
        end = start + PAGE_SIZE

        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        if end < len(rows):
            self.send_header("Link", f'<{path}?{urlencode(query | {"at": end})}>; rel="next"')
        self.end_headers()
        self.wfile.write(json.dumps(rows[start:end]).encode())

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

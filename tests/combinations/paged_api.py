"""An API with one list, which pages in several ways, and whose pages can go wrong in several ways."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlencode

from collect_node.plugin import Record

SIZE = 10
PAGINGS: dict[str, dict[str, Any]] = {
    "page": {"params": {"page": "{page}"}},
    "offset": {"params": {"offset": "{offset}"}},
    "link": {},
}
"""A way of paging -> the options of the source."""
FAULTS = ("none", "hidden-rows", "insert", "delete", "update", "overlap", "short", "refused", "short-once")
"""What happens from the third page on.

    hidden-rows             the total counts two rows that no page has
    insert, delete, update  the first page gets a new row, loses one, or gets the last row in a new version
    overlap                 each page begins with the last row of the one before
    short, short-once       the pages end; with "short-once", only until the first page is requested again
    refused                 an error with the status 200 stands for the page
"""


class PagedApi:
    """Set `rows` and `fault` before a run. `requests` counts the requests, and `posted` has the rows of a webhook."""

    def __init__(self) -> None:
        self.url = ""
        self.rows: list[Record] = []
        self.fault = "none"
        self.requests = 0
        self.posted: list[Record] = []

    def locate_list(self, paging: str = "link") -> dict[str, Any]:
        return {"plugin": "http", "url": f"{self.url}/{paging}", **PAGINGS[paging]}

    def answer(self, path: str, query: dict[str, str]) -> Any:
        self.requests += 1
        number = int(query.get("page", int(query.get("offset", 0)) // SIZE + 1))
        start = int(query.get("offset", (number - 1) * SIZE))
        fault = self.fault if number >= 3 or self.fault == "hidden-rows" else "none"
        if fault == "refused":
            return {"code": 500, "message": "no database connection"}
        self._change_rows(fault)

        rows = [row for row in self.rows if row["version"] >= int(query.get("since", 0))]
        start -= fault == "overlap"
        is_cut = fault.startswith("short")
        items = [] if is_cut else rows[start : start + SIZE]
        page = {"code": 0, "total": len(rows) + 2 * (fault == "hidden-rows"), "items": items}
        if path.endswith("link"):
            has_more = start + SIZE < len(rows) and not is_cut
            page["next"] = f"{path}?{urlencode(query | {'page': number + 1})}" if has_more else None
        return page

    def _change_rows(self, fault: str) -> None:
        newest = max(row["version"] for row in self.rows)
        if fault == "insert":
            self.rows.insert(0, {"id": 1000 + newest, "version": newest + 1})
        elif fault == "delete":
            del self.rows[0]
        elif fault == "update":
            self.rows.insert(0, self.rows.pop() | {"version": newest + 1})
        if fault in ("insert", "delete", "update", "short-once"):
            self.fault = "none"


@contextmanager
def serve_paged_api() -> Iterator[PagedApi]:
    api = PagedApi()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            self._send_json(api.answer(path, dict(parse_qsl(query))))

        def do_POST(self) -> None:
            api.posted += json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self._send_json({})

        def _send_json(self, document: Any) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        api.url = f"http://127.0.0.1:{server.server_port}"
        try:
            yield api
        finally:
            server.shutdown()

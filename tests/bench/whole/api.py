"""A REST API with nested orders. It runs in the benchmark's own process, so its CPU time counts for no command."""

import contextlib
import json
import random
import threading
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

PAGE_ROWS = 100
"""The largest page of many public APIs."""


def generate_orders(count: int) -> Iterator[dict[str, Any]]:
    choices = random.Random(0)
    for number in range(count):
        created = datetime(2024, 1, 1, tzinfo=UTC) + timedelta(seconds=number * 97)
        customer = choices.randrange(5000)
        address = {"city": choices.choice(["Köln", "Lyon", "Leeds"]), "zip": f"{customer:05}"}
        yield {
            "id": number,
            "status": choices.choice(["open", "paid", "sent"]),
            "total": choices.randrange(100_000) / 100,
            "is_gift": number % 9 == 0,
            "note": None if number % 3 else f'Ring twice: "door {customer}"',
            "created_at": f"{created:%Y-%m-%dT%H:%M:%SZ}",
            "updated_at": (created + timedelta(seconds=choices.uniform(0, 86_400))).isoformat(),
            "customer": {"id": customer, "url": f"https://example.org/customers/{customer}", "address": address},
            "lines": [{"sku": f"s{choices.randrange(999)}", "quantity": line + 1} for line in range(number % 4)],
        }


@contextlib.contextmanager
def serve_rows(rows: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Serve the rows in pages, of which each links to the next one. Yields the base URL."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            start = int(self.path.partition("?offset=")[2] or 0)
            end = start + PAGE_ROWS
            link = f"{url}/orders?offset={end}" if end < len(rows) else None
            body = json.dumps({"count": len(rows), "next": link, "results": rows[start:end]}).encode()

            self.send_response_only(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield url
        finally:
            server.shutdown()

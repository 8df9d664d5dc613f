"""Sites on several loopback addresses, whose answers follow from the path. They count their requests."""

import contextlib
import json
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

FEED = '<rss version="2.0"><channel><title>News</title><item><guid>{0}</guid><title>{0}</title></item></channel></rss>'


def build_product(name: str) -> dict[str, Any]:
    return {"name": name, "price": sum(name.encode())}


def build_image(name: str) -> bytes:
    return b"\xff\xd8" + name.encode() * 100


class Sites:
    """`urls`: the address of each. Names in `broken` get a 500, and those in `held` wait until they are removed.

    `find_status`: returns an error status for the next request, or None. It gets the last part of the path.
    """

    def __init__(self) -> None:
        self.urls: list[str] = []
        self.requests: list[str] = []
        self.broken: set[str] = set()
        self.held: set[str] = set()
        self.find_status: Callable[[str], int | None] = lambda _: None
        self.documents: dict[str, Any] = {}
        """What the API answers for these names, in place of a product."""

    def count_requests(self) -> Counter[str]:
        """Return the requests since the last call by the last part of their path, without those for robots.txt."""
        requests, self.requests = self.requests, []
        return Counter(name for name in requests if name != "robots.txt")

    def build_answer(self, path: str) -> tuple[int, dict[str, str], bytes]:
        kind, _, name = path.partition("?")[0].removeprefix("/").rpartition("/")
        self.requests.append(name)
        while name in self.held:
            threading.Event().wait(0.05)

        if name == "robots.txt":
            return 200, {"Content-Type": "text/plain"}, b"User-agent: *\nDisallow: /private/\n"
        if name in self.broken:
            return 500, {}, b""
        if status := self.find_status(name):
            return status, {}, b""
        match kind:
            case "api":
                document = self.documents.get(name) or build_product(name)
                return 200, {"Content-Type": "application/json"}, json.dumps(document).encode()
            case "paged":  # three pages of one row, each with a link to the next
                page = int(path.rpartition("page=")[2])
                link = f"{self.urls[0]}/paged/{name}?page={page + 1}" if page < 3 else None
                body = {"next": link, "results": [build_product(f"{name}{page}")]}
                return 200, {"Content-Type": "application/json"}, json.dumps(body).encode()
            case "page":
                return 200, {"Content-Type": "text/html"}, f"<!doctype html><h1>{name}</h1><a href=more>a</a>".encode()
            case "image":
                return 200, {"Content-Type": "image/jpeg"}, build_image(name)
            case "feed":
                return 200, {"Content-Type": "application/rss+xml"}, FEED.format(name).encode()
            case "moved":
                return 301, {"Location": f"{self.urls[-1]}/page/{name}"}, b""
        return 404, {}, b""


@pytest.fixture
def sites() -> Iterator[Sites]:
    sites = Sites()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, headers, body = sites.build_answer(self.path)
            with contextlib.suppress(ConnectionError):  # the client may have been killed
                self.send_response(status)
                for name, value in (headers | {"Content-Length": str(len(body))}).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 256

    with contextlib.ExitStack() as stack:
        for host in ("127.0.0.1", "127.0.0.2", "127.0.0.3"):
            try:
                server = stack.enter_context(Server((host, 0), Handler))
            except OSError:
                pytest.skip(f"this host has no address {host}")
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(server.shutdown)
            sites.urls.append(f"http://{host}:{server.server_port}")
        stack.callback(sites.held.clear)
        yield sites

"""Which requests examples/deploy/haproxy.cfg repeats. tests/scenarios/test_balancer.py runs it with whole nodes."""

import asyncio
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as HttpServer

from tests.support.haproxy import needs_haproxy, run_haproxy
from tests.support.waiting import HANG_TIMEOUT

REPEATED = [
    ("GET", "/v1/tasks/orders", None),
    ("GET", "/v1/tasks/orders/wait", None),
    ("POST", "/v1/tasks", "key"),
    ("POST", "/v1/tasks?durability=2", "key"),
    ("POST", "/v1/tasks/bulk", "key"),
]
SENT_ONCE = [
    ("POST", "/v1/tasks", None),
    ("POST", "/v1/tasks", ""),
    ("POST", "/v1/tasks/bulk", None),
    ("POST", "/v1/tasks/orders/run", None),
    ("PUT", "/v1/tasks/orders", None),
    ("PATCH", "/v1/tasks/orders", None),
    ("DELETE", "/v1/tasks/orders", None),
    ("POST", "/v1/join-key/rotate", "key"),
]

pytestmark = [pytest.mark.costly, needs_haproxy]


async def answer_probe(_: web.Request) -> web.Response:
    return web.Response()


def is_served(url: str, connection: str, method: str, path: str, key: str | None) -> bool:
    """Send a request as large as the largest task. Unlike aiohttp, this client never repeats one."""
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=HANG_TIMEOUT)) as client:
        if connection == "reused":
            for _ in range(3):
                client.request("GET", "/readyz")
                client.getresponse().read()

        client.request(method, path, bytes(64 * 1024), {} if key is None else {"Idempotency-Key": key})
        try:
            with client.getresponse() as answer:
                return answer.status == 200
        except ConnectionError:
            return False


@pytest.mark.parametrize("fault", ["disconnect", "503"])
@pytest.mark.parametrize("connection", ["new", "reused"])
async def test_only_reads_and_submits_with_a_key_are_repeated(fault: str, connection: str) -> None:
    arrivals = Counter[tuple[str, str, str | None]]()

    async def fail_first_attempt(request: web.Request) -> web.Response:
        await request.read()
        case = (request.method, request.path_qs, request.headers.get("Idempotency-Key"))
        arrivals[case] += 1
        if arrivals[case] > 1:
            return web.Response()
        if fault == "disconnect" and request.transport is not None:
            request.transport.abort()
        return web.Response(status=503)

    app = web.Application()
    app.router.add_get("/readyz", answer_probe)
    app.router.add_route("*", "/v1/{path:.*}", fail_first_attempt)
    async with HttpServer(app) as server:
        with run_haproxy([str(server.make_url(""))] * 3) as url:
            served = [
                case for case in REPEATED + SENT_ONCE if await asyncio.to_thread(is_served, url, connection, *case)
            ]

    assert served == REPEATED
    assert [arrivals[case] for case in SENT_ONCE] == [1] * len(SENT_ONCE)

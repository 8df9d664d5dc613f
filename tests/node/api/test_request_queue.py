"""More requests arrive at once than a node can answer."""

import asyncio
import contextlib
import json
import socket
from collections.abc import Sequence
from http.client import HTTPConnection

import pytest

from collect_node import AsyncClient
from collect_node.platform.loops import run_loop
from node.api import request_queue
from node.api.acceptor import Acceptor
from tests.node.running import RunningNode
from tests.node.services.tenants.conftest import SMALL_TASK, create_tenant
from tests.support.waiting import HANG_TIMEOUT, NEVER

Request = tuple[str, dict[str, str]]
"""The method with the path, and the headers."""
CROWD = 12


@pytest.fixture(autouse=True)
def slow_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """A turn has time for one request, and any wait is too long."""
    monkeypatch.setattr(request_queue, "TURN_SECONDS", 0)
    monkeypatch.setattr(request_queue, "MAX_WAIT", -1)
    monkeypatch.setattr(request_queue, "SHORT_QUEUE", 3)


def send_together(node: RunningNode, requests: Sequence[Request]) -> list[int]:
    """Send the requests while the loop of the node stands still, and return their statuses."""
    clients = [HTTPConnection(node.url.removeprefix("http://"), timeout=HANG_TIMEOUT) for _ in requests]

    async def send_requests() -> None:
        for client, (line, headers) in zip(clients, requests, strict=True):
            method, path = line.split()
            body = json.dumps(SMALL_TASK) if line == "POST /v1/tasks" else None
            client.request(method, path, body, {**headers, "Content-Type": "application/json"})

    node.run(send_requests())
    statuses = []
    for client in clients:
        with contextlib.closing(client), client.getresponse() as answer:
            assert ("Retry-After" in answer.headers) == (answer.status == 429)
            statuses.append(answer.status)
    return statuses


@pytest.mark.costly
async def test_a_crowd_gets_429_while_others_are_served(node: RunningNode) -> None:
    async with AsyncClient([node.url]) as owner:
        token = await create_tenant(owner, "crowd")
    headers = {"Authorization": f"Bearer {token}"}
    crowd = [("POST /v1/tasks", headers)] * CROWD
    others = [("GET /readyz", headers), ("POST /v1/tasks/missing/pause", headers), ("GET /v1/systems", node.headers)]

    statuses = send_together(node, crowd + others * 2 + crowd)

    assert statuses[CROWD:-CROWD] == [200, 404, 200] * 2
    assert set(statuses[:CROWD] + statuses[-CROWD:]) == {201, 429}
    async with AsyncClient([node.url], token) as client:
        assert len([task async for task in client.iter_tasks()]) == statuses.count(201)


@pytest.mark.parametrize(("setting", "value"), [("MAX_WAIT", NEVER), ("SHORT_QUEUE", CROWD)])
def test_a_refusal_needs_both_a_long_wait_and_a_long_queue(
    node: RunningNode, monkeypatch: pytest.MonkeyPatch, setting: str, value: float
) -> None:
    reads = [("GET /v1/systems", node.headers)] * CROWD
    assert set(send_together(node, reads)) == {200, 429}
    monkeypatch.setattr(request_queue, setting, value)
    assert set(send_together(node, reads)) == {200}


def test_waiting_connections_do_not_need_a_turn_each() -> None:
    accepted: list[asyncio.BaseTransport] = []

    class HangUp(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            accepted.append(transport)
            transport.close()

    async def count_turns() -> int:
        acceptor = await Acceptor.bind("127.0.0.1", 0, None)
        acceptor.start(HangUp)
        for _ in range(50):
            socket.create_connection(acceptor.address).close()
        turns = 0
        while len(accepted) < 25:
            await asyncio.sleep(0)
            turns += 1
        await acceptor.close()
        return turns

    assert run_loop(count_turns()) < 10

"""Requests through examples/deploy/haproxy.cfg, while three nodes restart, die and freeze. Add `-s` for the figures.

FAULT_SECONDS: how long a node stays dead or frozen. The pause between two faults is half as long.
"""

import asyncio
import itertools
import os
import signal
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.plugins.databases import ScratchDatabase, postgres
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import LAN_SETUP, Mesh, Node, wait_until
from tests.scenarios.shop_api import (
    ShopApi,
    check_each_row_is_stored_once,
    make_task,
    open_session,
    open_shop,
    wait_for_ends,
)
from tests.support.haproxy import needs_haproxy, run_haproxy

__all__ = ["postgres"]

FAULT_SECONDS = float(os.environ.get("FAULT_SECONDS", "15"))
SUBMITS_PER_SECOND = 20

pytestmark = [pytest.mark.processes, pytest.mark.campaign, needs_haproxy]


class Clients:
    """Submit tasks at a steady pace, and read each one at once. The counters have the requests by `phase`."""

    def __init__(self, http: aiohttp.ClientSession) -> None:
        self.phase = "restart"
        self.is_ending = False
        self.sent = Counter[str]()
        self.failed = Counter[str]()
        self.slow = Counter[str]()
        self._http = http

    async def submit_tasks(self) -> int:
        """Submit until `is_ending` is set, and return the number of tasks."""
        began = time.monotonic()
        count = 0
        async with asyncio.TaskGroup() as group:
            while not self.is_ending:
                group.create_task(self._submit_and_read(count))
                count += 1
                await asyncio.sleep(began + count / SUBMITS_PER_SECOND - time.monotonic())
        return count

    async def _submit_and_read(self, number: int) -> None:
        headers = {"Idempotency-Key": f"task-{number}"}
        submit = partial(self._send_request, "POST", "/v1/tasks", json=make_task(number), headers=headers)
        task = await wait_until(submit, f"task {number} is accepted", every=3)
        await self._send_request("GET", f"/v1/tasks/{task['id']}")

    async def _send_request(self, method: str, path: str, **options: Any) -> Any:
        """Return the answer, or None if the request has failed."""
        phase = self.phase
        began = time.monotonic()
        self.sent[phase] += 1
        try:
            async with self._http.request(method, path, **options) as answer:
                if answer.ok:
                    return await answer.json()
                failure = await answer.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            failure = repr(error)
        finally:
            if time.monotonic() - began > 1:
                self.slow[phase] += 1
        self.failed[phase] += 1
        print(time.strftime("%T"), phase, method, failure)
        return None


async def cause_fault(node: Node, fault: str) -> None:
    if fault == "restart":
        node.send_signal(signal.SIGTERM)
        await node.wait_for_exit()
        await node.start()
    elif fault == "kill":
        await node.kill()
        await asyncio.sleep(FAULT_SECONDS)
        await node.start()
    else:
        node.send_signal(signal.SIGSTOP, workers=True)
        await asyncio.sleep(FAULT_SECONDS)
        node.send_signal(signal.SIGCONT, workers=True)


async def test_requests_are_answered_through_nine_faults(postgres: ScratchDatabase, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    async with open_shop(mesh, ShopApi(), postgres, "200/s") as client:
        await wait_until_voting(*mesh.nodes)
        with run_haproxy([node.url for node in mesh.nodes]) as url:
            async with open_session(url, client, timeout=10) as http, asyncio.TaskGroup() as group:
                clients = Clients(http)
                submits = group.create_task(clients.submit_tasks())
                for fault, node in itertools.product(("restart", "kill", "freeze"), mesh.nodes):
                    print(time.strftime("%T"), fault, node.name)
                    clients.phase = fault
                    await cause_fault(node, fault)
                    await mesh.wait_until_ready()
                    await asyncio.sleep(FAULT_SECONDS / 2)
                clients.is_ending = True

        for phase, sent in clients.sent.items():
            print(f"{phase}: {clients.failed[phase]} of {sent} failed, {clients.slow[phase] / sent:.1%} took over 1 s")
        count = submits.result()
        assert await wait_for_ends(client, count) == {"succeeded": count}

    check_each_row_is_stored_once(postgres, count)
    assert clients.failed["restart"] == clients.failed["kill"] == 0
    assert clients.failed["freeze"] < clients.sent["freeze"] / 100

"""A tenant's backlog of small tasks under a shared rate, with the log of their API as outside evidence."""

import asyncio
import bisect
import contextlib
import json
import os
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence

import aiohttp
import psutil
from aiohttp import web

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from gossip.identity import NodeId
from node.services.resources.key_locks import GRANT_AHEAD
from sharding.placement import rank_nodes
from tests.node.services.tenants.conftest import create_tenant
from tests.plugins.databases import ScratchDatabase
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import Mesh, Node, wait_until

TOKEN = "made-up-token"
TASKS_PER_SUBMIT = 25
"""Few enough that each node stewards some of the backlog."""
MIN_WAITING_TASKS = 200
MIN_REQUESTS_PER_NODE = 15


class Backlog:
    """Each task fetches one item from an API of its own, and appends it to a table.

    Attributes:
        size: The number of submitted tasks.
        arrivals: The time of each request, in monotonic seconds.
        regions: The regions that the tasks are pinned to in reservation, if any.

    """

    def __init__(self, mesh: Mesh, tenant: str, postgresql: str, regions: Sequence[str] = ()) -> None:
        self.tenant = tenant
        self.regions = regions
        self.size = 0
        self.arrivals: list[float] = []
        self._mesh = mesh
        self._key = f"{tenant}:api"
        self._database = ScratchDatabase(postgresql)
        self._token = self._monitor_token = ""
        self._sender_by_connection: dict[object, str] = {}
        self._sender_by_request: dict[int, str] = {}

    @contextlib.asynccontextmanager
    async def serve(self, rate: str) -> AsyncIterator[None]:
        """Start the API, and create the tenant with its rate and its connections."""
        async with serve_api() as api:
            api.handler = self._answer_request
            async with self._mesh.nodes[0].open_client() as owner:
                self._token = await create_tenant(owner, self.tenant, networks=["127.0.0.0/8"])
                self._monitor_token = (await owner.create_access_token(f"{self.tenant}-monitor", role="viewer")).token
            await self.set_rate(rate)
            async with self._open_client() as client:
                await client.add_connection("api", ConnectionSpec(url=api.build_url("/"), password=TOKEN))
                await client.add_connection("db", self._database.url)
            yield

    def _open_client(self) -> AsyncClient:
        return AsyncClient([self._mesh.nodes[0].url], self._token)

    async def _answer_request(self, request: web.Request) -> web.Response:
        index = len(self.arrivals)
        self.arrivals.append(time.monotonic())
        assert request.headers["Authorization"] == f"Bearer {TOKEN}"

        if (connection := request.transport) is not None:
            if connection not in self._sender_by_connection:
                port = connection.get_extra_info("peername")[1]
                self._sender_by_connection[connection] = await asyncio.to_thread(self._find_sender, port)
            self._sender_by_request[index] = self._sender_by_connection[connection]
        return web.json_response([{"id": int(request.path.rpartition("/")[2])}])

    def _find_sender(self, port: int) -> str:
        """Return the name of the node whose process group uses this local port; "" if the process has ended."""
        names = {node.pid: node.name for node in self._mesh.nodes}
        for socket in psutil.net_connections("tcp4"):
            if socket.pid and socket.laddr and socket.laddr.port == port:
                with contextlib.suppress(ProcessLookupError, KeyError):
                    return names[os.getpgid(socket.pid)]
        return ""

    def _count_senders(self, first_request: int) -> Counter[str]:
        return Counter(name for index, name in self._sender_by_request.items() if index >= first_request)

    async def set_rate(self, rate: str) -> None:
        async with self._mesh.nodes[0].open_client() as owner:
            await owner.change_settings({f"rates.{self._key}": rate})

    async def fill(self) -> None:
        """Submit tasks until enough of them wait. So a backlog remains, however long the steps of a test take."""
        async with self._open_client() as client:
            while self.size - len(self.arrivals) < MIN_WAITING_TASKS:
                lines = map(self._encode_task, range(self.size, self.size + TASKS_PER_SUBMIT))
                assert not (await client.submit_bulk(b"\n".join(lines))).rejected
                self.size += TASKS_PER_SUBMIT

    def _encode_task(self, number: int) -> bytes:
        task = {
            "source": {"connection": "api", "url": f"items/{number}"},
            "sink": {"connection": "db", "table": "items", "mode": "append"},
            "limits": {"rate_key": "api"},
        }
        if self.regions:
            task["placement"] = {"region": self.regions[number % len(self.regions)]}
        return json.dumps(task).encode()

    async def wait_for_requests(self, *nodes: Node, fills: bool = True) -> None:
        """Wait until each of these nodes has sent more requests. `fills`: submit tasks meanwhile."""
        first_request = len(self.arrivals)

        async def have_all_sent() -> bool:
            if fills:
                await self.fill()
            senders = self._count_senders(first_request)
            return all(senders[node.name] >= MIN_REQUESTS_PER_NODE for node in nodes)

        await wait_until(have_all_sent, f"{[node.name for node in nodes]} have sent requests", every=0.5)

    def rank_nodes(self) -> list[Node]:
        """Return the nodes in the order in which they get the key while nobody holds its lock."""
        ranking = rank_nodes(self._key, [NodeId(node.id) for node in self._mesh.nodes])
        return list(map(self._mesh.get_node, ranking))

    async def _count_reservations(self, node: Node) -> float:
        headers = {"Authorization": f"Bearer {self._monitor_token}"}
        async with aiohttp.request("GET", f"{node.url}/metrics", headers=headers, raise_for_status=True) as reply:
            metrics = await reply.text()
        metric = re.search(rf'^collect_rate_turns_total{{.*"{self._key}".*}} (\S+)', metrics, re.MULTILINE)
        return float(metric[1]) if metric else 0

    async def check_progress(self) -> Node:
        """Wait until each node has sent requests. Check that one node has granted them, and return that node."""
        reservations_before = {node: await self._count_reservations(node) for node in self._mesh.nodes}
        first_request = len(self.arrivals)
        started_at = time.monotonic()

        await self.wait_for_requests(*self._mesh.nodes)
        sent = len(self.arrivals) - first_request
        reservations = {
            node: await self._count_reservations(node) - before for node, before in reservations_before.items()
        }
        coordinator = max(reservations, key=reservations.__getitem__)
        granted = reservations[coordinator]
        senders = dict(self._count_senders(first_request))
        seconds = time.monotonic() - started_at
        print(f"{sent} requests in {seconds:.0f} s, {senders}; {granted:g} turns of {coordinator.name}")
        # The first requests may have had their reservations already, but these are fewer than those of a single node.
        assert granted > sent - MIN_REQUESTS_PER_NODE
        return coordinator

    async def wait_for_states(self, *states: str) -> None:
        async def have_states() -> bool:
            async with self._open_client() as client:
                found = [task.state async for task in client.iter_tasks()]
            return len(found) == self.size and set(found) <= set(states)

        await wait_until(have_states, f"the tasks of {self.tenant} are {' or '.join(states)}", every=1)

    def check_rate(self, per_second: int) -> None:
        """Check each period of five seconds. A busy host may hold up requests that have their reservation."""
        peak = count_peak(self.arrivals, 5)
        print(f"{len(self.arrivals)} requests for {self.size} tasks; at most {peak} in 5 s")
        assert peak <= per_second * (5 + GRANT_AHEAD)

    async def check_rows(self) -> None:
        """Wait for the end of all tasks, and check that each has stored its row once."""
        await self.wait_for_states("succeeded")
        assert self._database.fetch_rows("SELECT id FROM items ORDER BY id") == [{"id": n} for n in range(self.size)]


def count_peak(arrivals: Sequence[float], seconds: float) -> int:
    """Count the requests in the busiest period of this length."""
    return max(bisect.bisect(arrivals, start + seconds) - index for index, start in enumerate(arrivals))


async def wait_for_limits(node: Node, limits: Mapping[str, float]) -> None:
    """Wait until the node shows these limits for the rate keys. `limits`: by resource, "rate" or "permits"."""

    async def has_limits() -> bool:
        async with node.open_client() as client:
            return {use.resource: use.limit for use in await client.list_resources() if use.scope == "target"} == limits

    await wait_until(has_limits, f"{node.name} shows the limits {limits}", every=0.5)

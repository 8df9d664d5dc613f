"""Two regions share the limits of an API through a partition. The log of that API is the evidence.

REGION_CUT_SECONDS sets the length of the partition in the campaign.
With PICTURES=FOLDER, it saves pictures of the page.
"""

import asyncio
import contextlib
import itertools
import json
import os
import re
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from gossip.identity import NodeId
from node.services.resources.key_locks import GRANT_AHEAD, LOCK_TTL
from sharding.placement import choose_node
from tests.page.browser import NEEDS_BROWSER, launch_chromium, new_tab
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.backlog import count_peak, wait_for_limits
from tests.scenarios.locks import wait_until_voting
from tests.scenarios.mesh import Node, submit_task, wait_until
from tests.scenarios.opposing_changes import EXPECTED, OpposingChanges
from tests.scenarios.rights import needs_networks
from tests.support.regions import RegionMesh
from tests.support.servers import run_postgresql

CUT_SECONDS = float(os.environ.get("REGION_CUT_SECONDS", "180"))
RATE = 6
WINDOW = 10
"""Seconds over which the rate is measured."""

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


class Arrival(NamedTuple):
    at: float
    region: str


class LoggingApi:
    """An API on the host, which both sides of a partition reach. `/N` returns the item N.

    Attributes:
        arrivals: All requests so far.
        peak_open: The most requests that were open at once.

    """

    def __init__(self, mesh: RegionMesh, latency: float) -> None:
        self.url = ""
        self.arrivals: list[Arrival] = []
        self.peak_open = 0
        self._open = 0
        self._latency = latency
        self._regions = {mesh.net.get_address(name): region for name, region in mesh.regions.items()}

    async def answer_request(self, request: web.BaseRequest) -> web.Response:
        self.arrivals.append(Arrival(time.monotonic(), self._regions[str(request.remote)]))
        self._open += 1
        self.peak_open = max(self.peak_open, self._open)
        try:
            await asyncio.sleep(self._latency)
        finally:
            self._open -= 1
        return web.json_response([{"id": int(request.path[1:]), "page": request.query.get("page")}])

    def count_by_region(self, since: float) -> Counter[str]:
        return Counter(arrival.region for arrival in self.arrivals if arrival.at >= since)

    async def wait_for_requests(self, *regions: str) -> None:
        since = time.monotonic()

        async def have_all_sent() -> bool:
            return all(self.count_by_region(since)[region] >= 5 for region in regions)

        await wait_until(have_all_sent, f"requests from {regions}")

    async def wait_for_rate(self, rate: float, seconds: float) -> None:
        since = time.monotonic()

        async def has_rate() -> bool:
            return self.count_by_region(max(since, time.monotonic() - seconds)).total() >= rate * seconds

        await wait_until(has_rate, f"{rate} requests a second")

    def check_rate(self) -> None:
        """Check every window. A busy host may hold up requests that have their reservation."""
        peak = count_peak([arrival.at for arrival in self.arrivals], WINDOW)
        print(f"{len(self.arrivals)} requests; at most {peak} in {WINDOW} s")
        assert peak <= RATE * (WINDOW + GRANT_AHEAD)


@contextlib.asynccontextmanager
async def serve_api(mesh: RegionMesh, latency: float = 0.0) -> AsyncIterator[LoggingApi]:
    api = LoggingApi(mesh, latency)
    async with RawTestServer(api.answer_request, host=mesh.net.hub) as server:
        api.url = f"http://{mesh.net.hub}:{server.port}"
        yield api


@contextlib.contextmanager
def serve_database(mesh: RegionMesh) -> Iterator[ScratchDatabase]:
    """Start a PostgreSQL server that the nodes reach."""
    with tempfile.TemporaryDirectory() as folder:
        rules = Path(folder) / "rules"
        rules.write_text("host all all 127.0.0.1/32 trust\nhost all all 10.0.0.0/8 trust\n")
        flags = ("-c", f"listen_addresses=127.0.0.1,{mesh.net.hub}", "-c", f"hba_file={rules}")
        with run_postgresql(Path(folder), *flags) as url:
            yield ScratchDatabase(url.replace("127.0.0.1", mesh.net.hub))


async def change_settings(node: Node, values: dict[str, object]) -> None:
    async with node.open_client() as client:
        await client.change_settings(values)


async def test_each_region_keeps_a_share_of_the_rate_and_of_the_concurrency(tmp_path: Path) -> None:
    mesh = RegionMesh(tmp_path, {"e": "eu", "u": "us"}, takeover="1h")
    eu, us = mesh.nodes

    async def start_endless_tasks(node: Node) -> None:
        for (key, api), number in itertools.product([("paced", paced), ("narrow", narrow)], range(3)):
            source = {"plugin": "http", "url": f"{api.url}/{number}", "params": {"page": "{page}"}}
            limits, placement = {"rate_key": key}, {"region": mesh.regions[node.name]}
            spec = {"source": source, "sink": {"plugin": "discard"}, "limits": limits, "placement": placement}
            await submit_task(node, spec)

    async with mesh, serve_api(mesh) as paced, serve_api(mesh, latency=0.5) as narrow:
        await change_settings(eu, {"rates.paced": f"{RATE}/s", "concurrency.narrow": {"max": 3}})
        await start_endless_tasks(eu)
        await narrow.wait_for_requests("eu")
        await paced.wait_for_rate(0.7 * RATE, 3)
        await start_endless_tasks(us)
        await narrow.wait_for_requests("us")

        mesh.isolate_region("eu")
        await wait_for_limits(eu, {"rate": RATE / 2, "permits": 2})
        await wait_for_limits(us, {"rate": RATE / 2, "permits": 1})
        await eu.kill()
        await mesh.start_node(eu)
        await asyncio.gather(paced.wait_for_requests("eu", "us"), narrow.wait_for_requests("eu", "us"))
        await wait_for_limits(eu, {"rate": RATE / 2, "permits": 2})

        mesh.net.heal()
        for node in mesh.nodes:
            await wait_for_limits(node, {"rate": RATE, "permits": 3})
        await asyncio.gather(paced.wait_for_requests("eu", "us"), narrow.wait_for_requests("eu", "us"))
        paced.check_rate()
        assert narrow.peak_open == 3


async def test_a_rate_goes_on_if_only_two_of_three_regions_are_cut_apart(tmp_path: Path) -> None:
    """The region ap reaches both others, so gossip keeps all nodes alive. It has the first lock of every key."""
    mesh = RegionMesh(tmp_path, {"a": "ap", "e1": "eu", "e2": "eu", "u1": "us", "u2": "us"}, profile="lan")
    eu, us = mesh.get_node("e1"), mesh.get_node("u1")

    async with mesh, serve_api(mesh) as api:
        await wait_until_voting(*mesh.nodes)
        nodes = {NodeId(node.id): 0.0 for node in mesh.nodes}
        keys = (f"key{number}" for number in itertools.count())
        key = next(key for key in keys if choose_node(key, nodes) == eu.id)
        await change_settings(eu, {f"rates.{key}": f"{RATE}/s"})
        await wait_for_limits(us, {"rate": RATE})
        for region in ("eu", "us"):
            source = {"plugin": "http", "url": f"{api.url}/1", "params": {"page": "{page}"}}
            spec = {"source": source, "sink": {"plugin": "discard"}, "limits": {"rate_key": key}}
            await submit_task(eu, spec | {"placement": {"region": region}})
        await api.wait_for_requests("eu", "us")

        mesh.net.cut(["e1", "e2"], ["u1", "u2"])
        await asyncio.sleep(LOCK_TTL)  # the reservations from before the cut have been used
        for _ in range(3):
            await api.wait_for_requests("eu", "us")
        async with us.open_client() as client:
            findings = [each for each in await client.diagnose_nodes() if each.check in ("regions", "nodes", "ports")]
        assert [each.check for each in findings if each.state != "good"] == ["regions"]

        mesh.net.heal()
        await api.wait_for_rate(0.85 * RATE, 5)
        api.check_rate()


async def submit_batch(node: Node, region: str, numbers: range, api: LoggingApi, database: ScratchDatabase) -> None:
    sink = {"plugin": "sql", "url": database.url, "table": "items", "mode": "append"}
    common = {"sink": sink, "limits": {"rate_key": "shop"}, "placement": {"region": region}}
    tasks = ({"source": {"plugin": "http", "url": f"{api.url}/{number}"}, **common} for number in numbers)
    async with node.open_client() as client:
        assert not (await client.submit_bulk("\n".join(map(json.dumps, tasks)).encode())).rejected


async def check_pages(nodes: Sequence[Node], text: str, picture: str) -> None:
    """Check that the overview of each node shows a text, and that no view advises to destroy anything."""
    async with launch_chromium() as browser:
        for node in nodes:
            async with new_tab(browser) as tab, node.open_client() as client:
                await tab.sign_in(node.url, client)
                await tab.wait_for_text(text)
                for view, address in (("mesh", "#/mesh"), ("overview", "#/")):
                    await tab.visit(address)
                    await tab.take_picture(f"{picture}-{node.name}-{view}")
                    assert not re.search("(?i)forget|found-mesh|full-refresh", await tab.read_text())


@NEEDS_BROWSER
@pytest.mark.campaign
async def test_a_batch_goes_on_in_two_far_regions_through_a_long_cut(tmp_path: Path) -> None:
    regions = {f"{region}{number}": region for region in ("eu", "us") for number in (1, 2, 3)}
    mesh = RegionMesh(tmp_path, regions, delay=0.08, profile="lan", takeover="60s")
    eu, us = mesh.get_node("eu1"), mesh.get_node("us1")
    size = round(RATE * (CUT_SECONDS + 100))  # enough for the time before and after the cut
    changes = OpposingChanges(eu, us)

    async with mesh, serve_api(mesh) as api:
        with serve_database(mesh) as database:
            await changes.prepare()
            await change_settings(eu, {"rates.shop": f"{RATE}/s"})
            await wait_for_limits(us, {"rate": RATE})
            await submit_batch(eu, "eu", range(0, size, 2), api, database)
            await submit_batch(us, "us", range(1, size, 2), api, database)
            await api.wait_for_requests("eu", "us")
            await api.wait_for_rate(0.85 * RATE, WINDOW)

            mesh.isolate_region("eu")
            cut_at = time.monotonic()
            for node in (eu, us):
                await mesh.wait_for_view(node, mesh.nodes_in(regions[node.name]))
                await wait_for_limits(node, {"rate": RATE / 2})

            await changes.make_changes()
            await asyncio.sleep(cut_at + CUT_SECONDS - time.monotonic())
            await check_pages([eu, us], "it is down or cut off", "cut")
            await api.wait_for_requests("eu", "us")
            print(f"requests in a cut of {time.monotonic() - cut_at:.0f} s: {dict(api.count_by_region(cut_at))}")

            mesh.net.heal()
            for node in (eu, us):
                await mesh.wait_for_view(node, mesh.nodes)
                await wait_for_limits(node, {"rate": RATE})
            await api.wait_for_rate(0.85 * RATE, WINDOW)

            await check_pages([eu, us], f"{len(EXPECTED)} conflicts", "merged")
            await changes.check_merge(mesh.nodes)

            async def have_all_succeeded() -> bool:
                async with eu.open_client() as client:
                    return [task.state async for task in client.iter_tasks(state="succeeded")] == ["succeeded"] * size

            await wait_until(have_all_succeeded, "all tasks have succeeded", within=2 * size / RATE, every=2)
            assert database.fetch_rows("SELECT id FROM items ORDER BY id") == [{"id": n} for n in range(size)]
            api.check_rate()

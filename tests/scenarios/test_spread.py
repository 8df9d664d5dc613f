"""Hosts share slow URLs, and fetch each of them once."""

from pathlib import Path

import pytest

from tests.scenarios.rights import needs_networks
from tests.scenarios.slow_urls import build_hosts, serve_slowly
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.root, needs_networks]


async def test_slow_urls_after_quick_ones_reach_all_hosts_and_a_new_one(tmp_path: Path) -> None:
    async with build_hosts(tmp_path, 2, late=("late",)) as mesh, serve_slowly(mesh) as server:
        first = mesh.nodes[0]
        await server.submit_urls(first, 10)
        await server.finish_urls(first)
        server.by_host.clear()

        await server.submit_urls(first, 240)
        for _ in range(10):
            await server.submit_urls(first, 1)
        await wait_until(lambda: [*server.by_host.values()] == [16] * 2, "both hosts use all their connections")
        await mesh.start_node(mesh.add("late"))
        await wait_until(lambda: [*server.by_host.values()] == [16] * 3, "the new host does so too")
        async with serve_slowly(mesh) as other:
            other.gate.set()
            for count in (1, 20):
                await other.submit_urls(first, count)
            await wait_until(lambda: len(other.by_path) == 21, "the full hosts fetch the URLs of another server")
            await server.finish_urls(first, other_tasks=21)

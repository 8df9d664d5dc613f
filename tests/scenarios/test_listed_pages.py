"""Three nodes collect a list of 20,000 pages on 200 hosts, and one node is killed. The log of nginx judges the delay.

It needs the Debian packages `nginx-light` and `postgresql-doc`, whose manual each host serves.
"""

import asyncio
import html
import itertools
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pytest

from collect_node.grouping import group_pairs
from node.core.scheduling.executor import HOLDING_INTERVAL
from tests.scenarios.mesh import LAN_SETUP, Mesh, fetch_shards, fetch_task, submit_task, wait_for_end
from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_server

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.campaign]

HOSTS = [f"127.0.2.{number}" for number in range(1, 201)]
DEAD_HOSTS = HOSTS[::40]
PAGES = 100
DELAY = 1.0
LOG_JITTER = 0.5
"""Seconds by which a request may leave its busy node later than it was due. The next one then seems early."""
NGINX = """
daemon off; pid nginx.pid; error_log error.log; events {{ worker_connections 4096; }}
http {{
    types {{ text/html html; }}
    log_format times '$server_addr $msec $uri';
    access_log access.log times;
    server {{
        {listeners}
        root {manual};
        location = /robots.txt {{ return 200 'User-agent: *\\nDisallow: /{forbidden}\\n'; }}
    }}
}}
"""


@pytest.fixture
def pages() -> list[Path]:
    manual = next(Path("/usr/share/doc").glob("postgresql-doc-*/html"), None)
    if manual is None:
        pytest.skip("the package postgresql-doc is not installed")
    return sorted(manual.glob("sql-*.html"))[:PAGES]


@pytest.fixture
def port(pages: list[Path], tmp_path: Path) -> Iterator[int]:
    """The port of nginx on each host that is not dead. robots.txt forbids the first page."""
    port = reserve_ports(1)
    listeners = " ".join(f"listen {host}:{port};" for host in HOSTS if host not in DEAD_HOSTS)
    config = NGINX.format(listeners=listeners, manual=pages[0].parent, forbidden=pages[0].name)
    (tmp_path / "nginx.conf").write_text(config)
    command = [find_program("nginx", "/usr/sbin"), "-p", str(tmp_path), "-c", "nginx.conf"]
    with run_server(command, tmp_path, lambda: socket.create_connection((HOSTS[1], port)).close()):
        yield port


def read_title(page: Path) -> str:
    (title,) = re.findall("<title>(.*?)</title>", page.read_text())
    return html.unescape(title)


async def test_each_page_arrives_once_and_the_delay_holds(pages: list[Path], port: int, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    mesh = Mesh(tmp_path, place=lambda _: LAN_SETUP)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.2.0/24"]\n[resources]\nworkers = 1\n')
    urls = {f"http://{host}:{port}/{page.name}": (host, page) for host in HOSTS for page in pages}
    (mesh.root / "list.txt").write_text("\n".join(urls))
    spec = {
        "name": "manual",
        "targets": {"source": {"plugin": "lines", "path": "list.txt"}},
        "source": {"plugin": "crawl", "urls": ["{target.url}"], "fields": {"title": "title"}, "delay": DELAY},
        "sink": {"plugin": "parquet", "path": "out"},
    }

    async with mesh:
        # A new node gets no jobs before its first periodic report, and leased shards do not move to it later.
        await asyncio.sleep(3 * HOLDING_INTERVAL)
        await submit_task(mesh.nodes[0], spec)
        while log.read_bytes().count(b"\n") < len(urls) // 4:
            await asyncio.sleep(0.5)
        executors = [shard.node for shard in await fetch_shards(mesh.nodes[0], "manual") if shard.node]
        assert len(set(executors)) == len(mesh.nodes)
        await mesh.get_node((await fetch_task(mesh.nodes[0], "manual")).steward or "").kill()
        survivor = next(node for node in mesh.nodes if node.running)
        ended = await wait_for_end(survivor, "manual", 900)
        async with survivor.open_client() as client:
            failed = await client.list_targets("manual", state="failed")

    good = {url: page for url, (host, page) in urls.items() if host not in DEAD_HOSTS and page != pages[0]}
    titles = {page: read_title(page) for page in pages}
    stored = duckdb.execute(f"SELECT url, title FROM '{mesh.root}/out/*.parquet' ORDER BY 1").fetchall()
    assert stored == sorted((url, titles[page]) for url, page in good.items())
    assert failed.states == {"failed": len(urls) - len(good)}
    assert ended.run is not None
    assert ended.run.records.dead == len(urls) - len(good)

    requests = [line.split() for line in log.read_text().splitlines()]
    assert not any(path == f"/{pages[0].name}" for _, _, path in requests)
    times = group_pairs((host, float(time)) for host, time, path in requests if path != "/robots.txt")
    gaps = sorted(later - earlier for seen in times.values() for earlier, later in itertools.pairwise(seen))
    seconds = float(requests[-1][1]) - float(requests[0][1])
    print(f"{len(requests):,} requests in {seconds:.0f} s; the least gap has {gaps[0]:.3f} s")
    assert gaps[0] >= DELAY - LOG_JITTER

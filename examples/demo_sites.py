"""`make demo-sites`: three shops deliver their sales to one warehouse, and the link of one goes down and comes back.

Each shop is a site with an SQLite database, in which a till records sales all the time. It reaches the main mesh only
through a proxy, which stands for its link. At the end the warehouse is compared with the shops, row by row.
"""

import asyncio
import contextlib
import os
import sqlite3
import sys
import tempfile
import textwrap
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from rich.console import Console

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.sites import Site
from examples.demo import run_to_end
from examples.nodes import COMMAND, DemoError, Node

SHOPS = ("berlin", "paris", "rome")
TIMEOUT = 400.0
"""Seconds after which the demo has failed. On an idle host it needs less than a minute."""
SLOW_LINK = 2000
"""Bytes per second for each connection: enough for the reports of a site, but not for its sales."""
TASK = {
    "name": "sales",
    "sites": {"kind": "shop"},
    "schedule": "every 2s",
    "mode": "incremental",
    "incremental": {"field": "id"},
    "expect": {"anomalies": False},
    "source": {"plugin": "sql", "connection": "till", "table": "sales"},
    "sink": {"plugin": "sql", "path": "warehouse.db", "table": "sales", "mode": "append"},
}
"""The sink appends, so a row that was delivered twice would be in the warehouse twice."""
CREATE_SALES = "CREATE TABLE sales (id INTEGER PRIMARY KEY, receipt TEXT, cents INTEGER)"
SELL = """
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 40)
INSERT INTO sales (receipt, cents) SELECT hex(randomblob(24)), abs(random() % 10000) FROM numbers
"""


def run_sql(file: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file, timeout=30)) as database, database:
        return database.execute(statement).fetchall()


class Link:
    """An HTTP proxy. `rate`: the bytes per second of each connection; 0 while the link is down."""

    def __init__(self) -> None:
        self.rate = float("inf")
        self._writers: list[asyncio.StreamWriter] = []

    def cut(self) -> None:
        self.rate = 0
        while self._writers:
            self._writers.pop().close()

    async def serve_tunnel(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(writer):
            request = await reader.readuntil(b"\r\n\r\n")
            if self.rate:
                host, port = request.decode().split()[1].split(":")
                far_reader, far_writer = await asyncio.open_connection(host, int(port))
                self._writers += [writer, far_writer]
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                await asyncio.gather(self._copy_bytes(reader, far_writer), self._copy_bytes(far_reader, writer))

    async def _copy_bytes(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while (data := await reader.read(SLOW_LINK)) and self.rate and not writer.is_closing():
                writer.write(data)
                await asyncio.sleep(len(data) / self.rate)


class Demo:
    """The steps, in order. `stack`: ends the nodes and the links."""

    def __init__(self, console: Console, folder: Path, stack: contextlib.AsyncExitStack) -> None:
        self.console, self.folder, self.stack = console, folder, stack
        self.links = {name: Link() for name in SHOPS}
        self.nodes: list[Node] = []
        stack.callback(self.stop_nodes)

    async def run(self) -> None:
        self.print_heading("Starting the main mesh, and three shops that only dial out")
        self.main = await self.start_node("main")
        self.client = await self.stack.enter_async_context(AsyncClient([self.main.url]))
        await self.client.change_settings({"sites.interval": 0.5, "sites.offline_after": 4})
        await asyncio.gather(*map(self.open_shop, SHOPS))
        self.print_heading("Submitting one task for all shops, and opening their tills")
        await self.client.submit_task(TASK)
        await self.wait_for_sites(SHOPS, lambda site: site.tasks and site.tasks[0].delivered_records)
        tills = asyncio.create_task(self.run_tills())
        self.stack.callback(tills.cancel)
        await self.show_sites()
        await self.interrupt_link("rome")
        tills.cancel()
        self.print_heading("The tills close, and the last sales arrive")
        sales = Counter((name, *row) for name in SHOPS for row in run_sql(self.find_till(name), "SELECT * FROM sales"))
        sold = Counter(name for name, *_ in sales)
        await self.wait_for_sites(SHOPS, lambda site: site.tasks[0].delivered_records >= sold[site.name])
        await self.show_sites()
        self.compare_rows(sales)

    def print_heading(self, text: str) -> None:
        self.console.print(f"\n[bold]{text}[/bold]")

    async def start_node(self, name: str, *flags: str) -> Node:
        (work := self.folder / "work" / name).mkdir(parents=True)
        self.nodes.append(node := Node(name, self.folder, work))
        await node.start(*flags)
        return node

    def stop_nodes(self) -> None:
        for node in self.nodes:
            node.stop()
        for node in self.nodes:
            node.end()

    async def open_shop(self, name: str) -> None:
        """Do what `collect sites add`, `collect-node --upstream` and `collect connections add` do."""
        invitation = await self.client.add_site(name, labels={"kind": "shop"})
        proxy = await asyncio.start_server(self.links[name].serve_tunnel, "127.0.0.1", 0)
        self.stack.callback(proxy.close)
        url, config = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}", self.folder / f"{name}.toml"
        config.write_text(f'[resources]\nworkers = 1\n[upstream]\nconnections = ["till"]\nproxy = "{url}"\n')
        node = await self.start_node(name, "--config", str(config), "--upstream", invitation.token)
        run_sql(self.find_till(name), CREATE_SALES)
        run_sql(self.find_till(name), SELL)
        async with AsyncClient([node.url]) as client:
            await client.add_connection("till", ConnectionSpec(url="sqlite:till.db"))
        self.console.print(f"  site {name:7} pid {node.pid}, dials {invitation.urls[0]} through {url}")

    def find_till(self, name: str) -> Path:
        return self.folder / "work" / name / "till.db"

    async def run_tills(self) -> None:
        while True:
            for name in SHOPS:
                run_sql(self.find_till(name), SELL)
            await asyncio.sleep(0.2)

    async def interrupt_link(self, name: str) -> None:
        link = self.links[name]
        self.print_heading(f"The link of {name} becomes too slow for its sales, so its backlog grows")
        link.rate = SLOW_LINK
        for records in (500, 1200):
            await self.wait_for_sites([name], lambda site, least=records: site.backlog_records >= least)  # type: ignore[misc]
            await self.show_sites()
        self.print_heading(f"The link goes down in the middle of a delivery; {name} keeps collecting")
        link.cut()
        await self.wait_for_sites([name], lambda site: site.state == "offline")
        await self.show_sites()
        self.print_heading(f"The link comes back, still slow, and {name} reports what it has buffered")
        link.rate = SLOW_LINK
        await self.wait_for_sites([name], lambda site: site.state == "online")
        await self.show_sites()
        self.print_heading("The link is fast again, and the backlog drains")
        link.rate = float("inf")
        [(sold,)] = run_sql(self.find_till(name), "SELECT count(*) FROM sales")
        await self.wait_for_sites([name], lambda site: site.tasks[0].delivered_records >= sold)
        await self.show_sites()

    async def wait_for_sites(self, names: Collection[str], is_reached: Callable[[Site], object]) -> None:
        while not all(is_reached(site) for site in await self.client.list_sites() if site.name in names):
            await asyncio.sleep(0.2)

    async def show_sites(self) -> None:
        command = await asyncio.create_subprocess_exec(
            COMMAND.with_name("collect"),
            *("sites", "list", "--url", self.main.url),
            stdout=asyncio.subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if not name.startswith("COLLECT_")},
        )
        output, _ = await command.communicate()
        if command.returncode:
            raise DemoError(f"`collect sites` has ended with {command.returncode}")
        self.console.print(textwrap.indent(f"$ collect sites\n{output.decode()}", "  "), markup=False)

    def compare_rows(self, sales: Counter[Any]) -> None:
        self.print_heading("Comparing the warehouse with the shops")
        warehouse = self.folder / "work" / "main" / "warehouse.db"
        stored = Counter(run_sql(warehouse, "SELECT _site, id, receipt, cents FROM sales"))
        if stored != sales:
            missing, extra = (sales - stored).total(), (stored - sales).total()
            raise DemoError(f"{missing:,} rows are missing, {extra:,} are too many")
        for name, rows in sorted(Counter(name for name, *_ in stored).items()):
            self.console.print(f"  [green]equal[/green]: {name:7} {rows:6,} rows, none lost, none twice")


async def run_demo(console: Console) -> None:
    with tempfile.TemporaryDirectory(prefix="collect-demo-") as name:
        async with contextlib.AsyncExitStack() as stack:
            await Demo(console, Path(name), stack).run()


if __name__ == "__main__":
    sys.exit(run_to_end(run_demo, TIMEOUT))

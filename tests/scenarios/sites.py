"""A main mesh and its sites, as processes of their own. Each site dials through a link that a test can cut."""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from collect_node import AsyncClient
from collect_node.schema.connections import ConnectionSpec
from collect_node.schema.sites import Site, SiteTask
from tests.scenarios.mesh import Mesh, Node, NodeSetup, wait_until
from tests.support.relay import Relay

MAIN_SETUP = NodeSetup(flags=("--profile", "local", "--sites", "127.0.0.1:0"))


def run_sql(file: Path, statement: str, *values: Any) -> list[tuple[Any, ...]]:
    """Run one statement in an SQLite file, and return its rows. A table that does not exist yet has none."""
    with contextlib.closing(sqlite3.connect(file, timeout=30)) as db, db:
        try:
            return db.execute(statement, values).fetchall()
        except sqlite3.OperationalError as error:
            if statement.startswith("SELECT") and "no such table" in str(error):
                return []
            raise


class SiteNode(Node):
    """A site. `root`: its default root. `link`: the way to the main mesh. `upstream_token`: for `--upstream`."""

    link: Relay
    upstream_token = ""

    def __init__(self, name: str, folder: Path) -> None:
        super().__init__(name, folder, folder / f"{name}.toml")
        self.root = folder / f"{name}-root"
        self.root.mkdir(exist_ok=True)

    def configure(self, upstream: Mapping[str, Any], more: str = "") -> None:
        """Write its node.toml for the next start. `upstream`: the keys of that section. `more`: other sections."""
        keys = "".join(f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in upstream.items())
        self.config.write_text(
            f'[resources]\nworkers = 1\n[roots.default]\npath = "{self.root}"\n{more}\n[upstream]\n{keys}'
        )

    def _build_environ(self) -> dict[str, str]:
        environ = super()._build_environ() or os.environ
        return {name: value for name, value in environ.items() if name.lower() != "https_proxy"}

    async def add_connection(self, name: str, url: str) -> None:
        async with self.open_client() as client:
            await wait_until(lambda: client.add_connection(name, ConnectionSpec(url=url)), f"{name} is added")

    async def wait_for_log(self, text: str) -> None:
        async def has_logged() -> bool:
            return text in self.log.read_text(errors="replace")

        await wait_until(has_logged, f"{self.name} logs {text!r}")

    def cut_link(self) -> None:
        self.link.cut()

    def restore_link(self) -> None:
        self.link.open = True


class SiteMesh:
    """`main`: the main mesh. `node`: its first node, which the sites dial, and `client` asks."""

    def __init__(self, main: Mesh, client: AsyncClient, stack: contextlib.AsyncExitStack) -> None:
        self.main, self.node, self.client, self._stack = main, main.nodes[0], client, stack
        self.sites: list[SiteNode] = []

    async def prepare_site(self, name: str, labels: Mapping[str, str] | None = None, **upstream: Any) -> SiteNode:
        """Invite a site and configure it, without starting it. `upstream`: keys of that section of its node.toml."""
        invitation, site = await self.client.add_site(name, labels=labels or {}), SiteNode(name, self.main.folder)
        port = invitation.urls[0].rpartition(":")[2]
        site.link = await self._stack.enter_async_context(Relay(f"https://127.0.0.1:{port}"))
        site.upstream_token = invitation.token
        site.configure({"urls": [site.link.url.rstrip("/")], **upstream})
        self.sites.append(site)
        return site

    async def start_site(
        self,
        name: str,
        labels: Mapping[str, str] | None = None,
        connections: Mapping[str, str] | None = None,
        **upstream: Any,
    ) -> SiteNode:
        """Start a new site, and wait until it is online. `connections`: name -> URL; they are added and allowed."""
        site = await self.prepare_site(name, labels, connections=list(connections or ()), **upstream)
        await site.start("--upstream", site.upstream_token)
        for connection, url in (connections or {}).items():
            await site.add_connection(connection, url)
        await self.wait_for_site(name, lambda seen: seen.state == "online")
        return site

    async def wait_for_site(self, name: str, is_reached: Callable[[Site], object]) -> Site:
        """Wait until the main mesh sees the site in a certain state."""

        async def fetch_if_reached() -> Site | None:
            site = seen[0] = await self.client.get_site(name)
            return site if is_reached(site) else None

        seen: list[Site | None] = [None]
        try:
            return await wait_until(fetch_if_reached, f"a state of the site {name}", every=0.1)
        except AssertionError as error:
            raise AssertionError(f"{error}; last seen: {seen[0]}") from None

    async def wait_for_report(self, name: str, task: str, is_reached: Callable[[SiteTask], object]) -> SiteTask:
        """Wait until the site has reported a certain state of the task with this name."""
        site = await self.wait_for_site(name, lambda seen: any(at.name == task and is_reached(at) for at in seen.tasks))
        return next(at for at in site.tasks if at.name == task)


@contextlib.asynccontextmanager
async def start_site_mesh(
    folder: Path, names: Sequence[str] = ("main",), *, port: int = 0, more: str = ""
) -> AsyncIterator[SiteMesh]:
    """Start a main mesh with these nodes. At the end, it and all its sites are killed; a failure prints their logs.

    `port`: for the sites of a single node. `more`: sections of its node.toml.
    """
    setup = NodeSetup(flags=(*MAIN_SETUP.flags[:-1], f"127.0.0.1:{port}"))
    main = Mesh(folder, names, place=lambda _: setup)
    main.config.write_text(main.config.read_text() + more)
    async with contextlib.AsyncExitStack() as stack, main:
        mesh = SiteMesh(main, await stack.enter_async_context(main.nodes[0].open_client()), stack)
        try:
            await mesh.client.change_settings({"sites.interval": 0.25})
            yield mesh
        finally:
            main.nodes += mesh.sites
    await asyncio.sleep(0)  # the connections of the relays end

"""A place for one table with each kind of catalog, and pyiceberg's own catalogs and file systems to judge it."""

import contextlib
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import NoSuchTableError
from pyiceberg.table import StaticTable, Table
from yarl import URL

from collect_node.plugin import PluginContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.iceberg.plugin import IcebergSinkOptions
from plugins.iceberg.table import IcebergTable
from tests.plugins.databases import ScratchDatabase

SLOW_KINDS = ("s3", "rest", "postgresql", "mariadb")
KINDS = ["folder", "sqlite", *(pytest.param(kind, marks=pytest.mark.slow) for kind in SLOW_KINDS)]


@dataclass
class Place:
    """A catalog, described by the `options` of a plugin and by the `properties` of pyiceberg."""

    folder: Path
    session: aiohttp.ClientSession
    options: dict[str, Any]
    properties: dict[str, Any]
    database: ScratchDatabase | None = None
    catalogs: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    """Closes the catalogs after the test. A table connects its catalog again, even if that was closed."""

    def make_context(self, kind: type[Any] = IcebergSinkOptions, /, **more: Any) -> PluginContext:
        options = msgspec.convert(self.options | more, kind)
        return make_context(options, roots=FolderRoots(self.folder), http=lambda: self.session)

    async def open_table(self, **more: Any) -> IcebergTable:
        return await IcebergTable.open(self.make_context(**more), "task")

    def load_table(self) -> Table:
        """Load the table without our code."""
        path, catalog = self.options["path"], self.options.get("catalog")
        if catalog is None:
            return StaticTable.from_metadata(path if "://" in path else str(self.folder / path), self.properties)
        if self.database:  # pyiceberg has no driver for it here
            [row] = self.database.read_table("iceberg_tables")
            return StaticTable.from_metadata(row["metadata_location"])
        with contextlib.closing(self.open_catalog()) as opened:
            return opened.load_table(catalog["table"])

    def open_catalog(self) -> RestCatalog | SqlCatalog:
        url = self.options["catalog"]["url"]
        if url.startswith("http"):
            return RestCatalog("default", uri=url, **self.properties)
        catalog = SqlCatalog("default", uri=f"sqlite:///{self.folder}/catalog.db")
        self.catalogs.callback(catalog.close)
        return catalog

    def read_rows(self) -> list[dict[str, Any]]:
        try:
            table = self.load_table()
        except (NoSuchTableError, FileNotFoundError):
            return []
        return sorted(table.scan().to_arrow().to_pylist(), key=lambda row: row["id"])


@pytest.fixture
async def place(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Place]:
    """Parametrize it indirectly with some of `KINDS`. Default: a folder without a catalog."""
    kind, name = getattr(request, "param", "folder"), f"t{uuid.uuid4().hex}"
    async with aiohttp.ClientSession() as session:
        place = Place(tmp_path, session, {"path": "lake/orders"}, {})
        if kind in ("s3", "rest"):
            url = URL(request.getfixturevalue("s3"))
            access = {"endpoint": str(url), "access_key": "me", "secret_key": "secret"}
            place.options = {"path": f"s3://files/{name}", "s3": access}
            place.properties = {"s3.endpoint": str(url), "s3.region": "us-east-1", "auth": {"type": "noop"}}
            place.properties |= {"s3.access-key-id": "me", "s3.secret-access-key": "secret"}
        if kind == "rest":
            async with session.put(url / "buckets", json={"name": "warehouse"}) as response:
                assert response.status in (200, 409), await response.text()
            place.options["catalog"] = {"url": str(url.with_port((url.port or 0) + 4)), "table": f"sales.{name}"}
        elif kind == "sqlite":
            place.options["catalog"] = {"url": "sqlite:catalog.db", "table": "sales.orders"}
        elif kind in ("postgresql", "mariadb"):
            place.database = ScratchDatabase(request.getfixturevalue(kind))
            place.options["catalog"] = {"url": place.database.url, "table": "sales.orders"}
        with place.catalogs:
            yield place

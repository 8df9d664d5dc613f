"""An OData service of SAP's Cloud Application Programming Model, which sends pages of 1,000 rows."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.interop.applications import JsonApi, serve
from tests.interop.downloads import install_npm_packages
from tests.support.ports import reserve_ports
from tests.support.servers import find_program

MODEL = """
service Shop {
  entity Books {
    key ID : Integer; title : String; weight : Double; published : Date;
    modifiedAt : Timestamp @cds.on.insert: $now @cds.on.update: $now;
  }
}
"""
SERVER = """
const cds = require('@sap/cds'), express = require('express');
(async () => {
  const app = express(), model = await cds.load('shop.cds');
  const database = {kind: 'sqlite', impl: '@cap-js/sqlite', driver: 'sql.js', credentials: {url: ':memory:'}};
  cds.model = cds.compile.for.nodejs(model);
  cds.db = await cds.connect.to('db', database);
  await cds.deploy(model).to(cds.db);
  await cds.serve('all').from(model).in(app);
  app.post('/sql', express.json(), async (request, response) => response.json(await cds.db.run(request.body.sql)));
  app.listen(Number(process.argv[2]), '127.0.0.1');
})()
"""


@contextlib.contextmanager
def serve_odata(folder: Path) -> Iterator[JsonApi]:
    """Serve the empty entity set `/odata/v4/shop/Books`. Its database is in memory, so `/sql` gives access to it."""
    modules = install_npm_packages("odata", "@sap/cds@9", "@cap-js/sqlite@2", "express@4", "sql.js@1")
    (folder / "node_modules").symlink_to(modules)
    (folder / "shop.cds").write_text(MODEL)
    (folder / "serve.js").write_text(SERVER)
    port = reserve_ports(1)
    address = f"http://127.0.0.1:{port}"
    with serve([find_program("node"), "serve.js", str(port)], f"{address}/odata/v4/shop/", folder / "odata.log"):
        yield JsonApi(address)


def select_rows(api: JsonApi, query: str) -> list[Any]:
    return [list(row.values()) for row in api.call("POST", "/sql", sql=query)]

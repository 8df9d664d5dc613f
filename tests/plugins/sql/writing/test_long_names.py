"""The longest names that each server allows arrive whole, and one more character is refused."""

import pytest

from collect_node.plugin import Permanent, build_schema
from collect_node.plugin.table_suite import SinkDriver
from tests.plugins.shared.tables.stores import ServerStore


@pytest.mark.parametrize(
    ("server", "encoding", "longest"),
    [("mariadb", "", "满é" * 32), ("postgresql", "UTF8", "满" * 21), ("postgresql", "WIN1251", "ж" * 63)],
    ids=["mariadb", "utf8", "win1251"],
)
async def test_a_name_is_measured_as_by_the_server(
    server: str, encoding: str, longest: str, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(server)
    store = ServerStore(url)
    table = longest[:20] + longest[-1] * (len(longest) - 20)  # MySQL needs 5 bytes of a file's name for Chinese
    driver = SinkDriver(store)
    driver.options = {"table": table, "on_delete": "delete"}
    db = store.db
    if encoding:
        db.url = url
        db.run(
            f"DROP DATABASE {db.name}", f"CREATE DATABASE {db.name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0"
        )
        db.url = f"{url}/{db.name}"

    for value in (1, 2):
        rows = [{longest: value}]
        await driver.load(rows, schema=build_schema(**{longest: "int64"}), key=(longest,), replaces=True)
        assert db.read_table(table) == rows

    with pytest.raises(Permanent, match=r"is longer than 6.*; rename it"):
        await driver.load([{longest: 3, f"{longest}x": 3}], schema=build_schema(), key=(longest,))
    driver.options = {"table": f"{table}x"}
    with pytest.raises(Permanent, match=r"is longer than 6.*; give the sink a shorter `table`"):
        await driver.load([{"id": 1}])

"""Many tables are described from `information_schema` as one is from SHOW COLUMNS and SHOW INDEX."""

import pytest
from msgspec.structs import replace

from collect_node.plugin.testing import make_context
from plugins.sql.connection import SqlOptions, connect_database
from plugins.sql.database import TableSchema
from tests.plugins.databases import ScratchDatabase

TABLES = {
    "kinds": "id int unsigned PRIMARY KEY, flag bool, doc json, mood enum('a', 'b''c'), price decimal(30, 2), b blob, "
    "day date NOT NULL DEFAULT '0000-00-00', name varchar(9) COLLATE latin1_bin, bits bit(3), f float, at time(3)",
    "Kinds": "b int, a int, note text, PRIMARY KEY (a, b DESC), UNIQUE (note(5)), UNIQUE (b), INDEX (b, a)",
    "hidden": "id int INVISIBLE AUTO_INCREMENT PRIMARY KEY, secret int INVISIBLE, shown int",
    "keyless": "z int NOT NULL UNIQUE, a int NOT NULL UNIQUE",
}


def normalize_table(table: TableSchema) -> object:
    columns = [(replace(column, to_json=None), column.to_json is None) for column in table.columns.values()]
    return columns, replace(table, columns={}, indexes=sorted(table.indexes))


@pytest.mark.parametrize("server", ["mariadb", "mysql8"])
async def test_a_group_is_described_like_its_tables(request: pytest.FixtureRequest, server: str) -> None:
    base = ScratchDatabase(request.getfixturevalue(server))
    base.run("SET sql_mode = ''", *(f"CREATE TABLE {name} ({columns})" for name, columns in TABLES.items()))
    db = await connect_database(make_context(SqlOptions(url=base.url)), pooled=False)
    try:
        group = await db.catalog.describe_tables(None, [*TABLES, "missing"])
        assert group.keys() == TABLES.keys()
        for name, table in group.items():
            alone = await db.catalog.describe_table(None, name)
            assert alone is not None
            assert normalize_table(table) == normalize_table(alone)
    finally:
        await db.close()

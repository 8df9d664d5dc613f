"""The digest of a table changes with each of its values."""

from collect_node.plugin.testing import make_context
from plugins.sql.connection import SqlOptions, connect_database
from tests.plugins.databases import ScratchDatabase


async def test_a_change_in_the_last_digit_of_a_float_is_noticed(mariadb: str) -> None:
    """The server's own text of a FLOAT has only six digits."""
    base = ScratchDatabase(mariadb)
    base.run("CREATE TABLE t (n float)", "INSERT INTO t VALUES (1234567)")
    db = await connect_database(make_context(SqlOptions(url=base.url)), pooled=False)
    try:
        columns = await db.catalog.describe_columns("t")
        before = await db.reader.digest_table("t", columns)
        base.run("UPDATE t SET n = 1234568")
        assert await db.reader.digest_table("t", columns) != before
    finally:
        await db.close()

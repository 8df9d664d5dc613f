"""Creates the tables that last for one transaction, such as the one through which COPY upserts.

They are temporary tables. A role without the privilege TEMPORARY gets unlogged ones instead. These are dropped before
the commit, so no other session sees them, and a crash leaves none behind.
"""

import hashlib
import secrets

from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.sql.database import PLACEHOLDER, STATE_SCHEMA, Database, TableName

_TEMPORARY_SCHEMA = "pg_temp"
_CHOOSE_SCHEMA = f"""
SELECT CASE WHEN has_database_privilege(current_database(), 'TEMPORARY') THEN '{_TEMPORARY_SCHEMA}'
            WHEN has_schema_privilege(to_regnamespace('{STATE_SCHEMA}')::oid, 'CREATE') THEN '{STATE_SCHEMA}'
            ELSE coalesce({PLACEHOLDER}::text, current_schema()::text) END"""


class ScratchTables:
    """The scratch tables of one connection."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._schema = ""
        self._salt = secrets.token_bytes(8)
        """Two transactions that create an unlogged table of the same name would wait for each other."""
        self._unlogged: set[str] = set()

    async def ensure_table(self, schema: str | None, query: str) -> TableName:
        """Create a table with the columns of a query, unless the transaction has it.

        `schema`: the schema of the sink.
        """
        if not self._schema:
            [[self._schema]] = await self._db.fetch_rows(_CHOOSE_SCHEMA, schema)
        name = INTERNAL_PREFIX + hashlib.blake2b(query.encode(), digest_size=8, salt=self._salt).hexdigest()
        quoted = self._db.quote_table(self._schema, name)

        if self._schema == _TEMPORARY_SCHEMA:
            await self._db.execute(f"CREATE TEMP TABLE IF NOT EXISTS {quoted} ON COMMIT DROP AS {query} LIMIT 0")
        else:
            await self._db.execute(f"CREATE UNLOGGED TABLE IF NOT EXISTS {quoted} AS {query} LIMIT 0")
            self._unlogged.add(quoted)
        return self._schema, name

    def take_drop_statements(self) -> list[str]:
        """Return the statements that precede the commit, and forget the tables. A savepoint may have undone one."""
        statements = [f"DROP TABLE IF EXISTS {table}" for table in self._unlogged]
        self._unlogged.clear()
        return statements

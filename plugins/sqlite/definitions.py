"""Reads the columns and the other objects of all tables with three statements."""

import re

from plugins.shared.tables.definitions import Definitions
from plugins.sql.catalog import build_definitions
from plugins.sql.database import PLACEHOLDER, Database
from plugins.sqlite import types
from plugins.sqlite.virtual_tables import parse_virtual_table

_CHECK_OR_TEXT = re.compile(
    r"""'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*]|--[^\n]*|/\*.*?\*/|\b(CHECK)\b""", re.IGNORECASE | re.DOTALL
)
"""Only the text of a table's definition has its checks."""


async def read_definitions(db: Database, table: str | None) -> Definitions:
    """See `DatabaseCatalog.read_definitions`."""
    rows = list(await db.fetch_rows(_OBJECTS, table))
    for name, text in await db.fetch_rows(f"{_LISTED} SELECT name, sql FROM tables WHERE sql LIKE '%check%'", table):  # noqa: S608
        rows += [("check constraint", name, "", "") for word in _CHECK_OR_TEXT.findall(text) if word]
    for name, text in await db.fetch_rows(f"{_LISTED} SELECT name, sql FROM listed WHERE rootpage = 0", table):  # noqa: S608
        virtual = parse_virtual_table(name, text)
        if virtual and virtual.module.startswith("fts"):  # applications join on the rowid, but it is not a column
            rows.append(("full-text rowid", name, "", ""))
    return build_definitions(rows, types.SYSTEM, types.from_native_type)


_LISTED = f"""
WITH listed AS (SELECT * FROM sqlite_master WHERE tbl_name = coalesce({PLACEHOLDER}, tbl_name) COLLATE NOCASE),
tables AS (SELECT name, sql FROM listed WHERE type = 'table' AND rootpage > 0 LIMIT -1)"""  # noqa: S608
"""The limit keeps the pragmas from being called for virtual tables, whose extension may be missing."""
_OBJECTS = f"""{_LISTED},
columns AS (SELECT tables.name AS title, info.* FROM tables, pragma_table_xinfo(tables.name) AS info)
SELECT 'column', title, name, type FROM columns
UNION ALL
SELECT iif(hidden, 'generation expression', 'default'), title, name, '' FROM columns
WHERE hidden OR upper(dflt_value) <> 'NULL'
  OR pk AND NOT EXISTS (SELECT 1 FROM pragma_index_list(title) WHERE origin = 'pk') -- the rowid fills it
UNION ALL
SELECT 'primary key', title, group_concat(name, ', '), '' FROM (SELECT * FROM columns WHERE pk ORDER BY title, pk)
GROUP BY title
UNION ALL
SELECT iif(list."unique", 'unique index', 'index'), tables.name,
       (SELECT group_concat(coalesce(name, '...'), ', ') FROM pragma_index_xinfo(list.name) WHERE key), ''
FROM tables, pragma_index_list(tables.name) AS list WHERE origin <> 'pk'
UNION ALL
SELECT 'foreign key', tables.name, group_concat("from", ', '), ''
FROM tables, pragma_foreign_key_list(tables.name) AS list GROUP BY tables.name, list.id
UNION ALL
SELECT iif(type = 'table', 'index', type), tbl_name, '', '' FROM listed WHERE NOT coalesce(rootpage, 0)"""  # noqa: S608
"""A virtual table is copied as an ordinary one, so its index is left out."""

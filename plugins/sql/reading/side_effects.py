"""Refuses a query that could change something although it runs in a read-only transaction.

Such a transaction stops writes to tables, but not functions that end sessions, drop replication slots, take locks or
use files. SQLite and DuckDB need no check, because their connections allow none of this. The text is not parsed, so a
name in a string or a comment is refused too.
"""

import re

from collect_node.plugin import Permanent
from plugins.sql.database import Database

_VOLATILE_FUNCTIONS = """
SELECT DISTINCT proname::text FROM pg_catalog.pg_proc
WHERE provolatile = 'v' AND prorettype <> 'trigger'::regtype AND NOT 'internal'::regtype::oid = ANY (proargtypes)
  AND NOT (pronamespace = 'pg_catalog'::regnamespace AND proname ~
           '^(random.*|clock_timestamp|timeofday|gen_random_uuid|uuidv.|pg_sleep|pg_[a-z_]+_size)$')
  OR proname ~ '^(crosstab.?|connectby|xpath_table)$'"""
"""PostgreSQL requires a function with side effects to be volatile. Some extensions run any text as SQL, but are not."""
_MYSQL_WORDS = re.compile(
    r"(outfile|dumpfile|load_file|get_lock|sys_exec|sys_eval|direct_sql|service_get_\w+_locks)\b"
    r"|(group_replication|asynchronous_connection_failover|keyring|version_tokens|audit_log)_\w+(?=`?\s*[(/#-])"
    r"|(in|for)\s+share\b",
    re.IGNORECASE,
)
"""Files, locks, and the functions with which plugins of the server are administered."""
_MYSQL_HIDDEN_LOCK = re.compile(r"(\*/|(#|--).*\n|/\*M?!\d*)\s*share\b", re.IGNORECASE)
_REASON = "the connections of a site are read-only for the main mesh"


async def require_harmless_query(db: Database, query: str) -> None:
    """Raise Permanent if the query may have side effects."""
    if db.name == "MySQL":
        if word := _MYSQL_WORDS.search(_MYSQL_HIDDEN_LOCK.sub(r"\1 for share", query)):
            raise Permanent(f"the query uses {word[0]}, but {_REASON}; remove it", code="permission")
    elif db.name == "PostgreSQL":
        await _refuse_volatile_functions(db, query)


async def _refuse_volatile_functions(db: Database, query: str) -> None:
    text = query.lower().replace('""', '"')
    if 'u&"' in text:
        raise Permanent(f'the query has a name of the form U&"...", but {_REASON}; spell it out', code="permission")

    async with db.transaction(read_only=True):
        names = [name.lower() for (name,) in await db.fetch_rows(_VOLATILE_FUNCTIONS)]
    if called := next((name for name in names if name in text and _may_call(text, name)), None):
        raise Permanent(
            f"the function {called} may have side effects, and {_REASON}; "
            "if it has none, the owner of the site can declare it STABLE",
            code="permission",
        )


def _may_call(text: str, name: str) -> bool:
    """Look for `name(argument)` and `(argument).name`, also with quotes, and with comments in between."""
    word = re.escape(name)
    has_comments = "--" in text or "/*" in text
    call = rf"(?<![a-z_]){word}\b" if has_comments else rf'(?<![a-z_]){word}"?\s*\(|\.\s*"?{word}\b'
    return re.search(call, text) is not None

"""Decides whether a statement needs a transaction around it, which costs two more round trips.

Every statement needs our settings, such as the timeouts and the format of dates. Each transaction sets them for itself,
because a pooler may give the next one another server process. A connection that has a server process for itself also
sets them once for its session. A single statement can then run without a transaction, and frequent ones stay
prepared.

The server names its process at the login. A pooler has none at that time and makes a number up, which gives it away.
"""

import contextlib
import dataclasses
import re
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

from cachetools import FIFOCache

from collect_node._plugin.time_zones import OFFSET, normalize_zone
from collect_node.plugin import Permanent
from plugins.sql.database import Row

PRIMARY_HINT = "/*NO LOAD BALANCE*/"
"""Keeps Pgpool-II from sending a statement outside of transactions to a standby."""
READ_COMMITTED = "ISOLATION LEVEL READ COMMITTED"
"""A statement that has waited for a lock must see what its holder has stored, whatever the server's default is."""
IMPLICIT_READ_COMMITTED = f"SET TRANSACTION {READ_COMMITTED}"
"""Precedes a query in a session that lacks our settings. A standby refuses each serializable query."""
MAX_PREPARED_STATEMENTS = 100
_LIFTED_TIMEOUTS = {"idle_session_timeout": 14, "transaction_timeout": 17}
"""The timeouts that we turn off, each with the first version that has it. A source idles while its sinks work, and a
snapshot lasts as long as its run."""
_POSIX_OFFSET = re.compile(r"(?:<[^>]*>|[A-Za-z]*)([+-]?)(\d\d?)(?::(\d\d))?")
"""A zone with a fixed offset, such as `<+08>-08` or `UTC-8`. It counts the hours west of Greenwich."""
_ZONE_NAME = re.compile(r"[\w/+\-:<>,.]+", re.ASCII)

Variables = Mapping[str, object]
"""Settings of the server, by name."""


@dataclasses.dataclass
class ServerSession:
    """What is known of the server's side of one connection. It moves through the pool with that connection."""

    is_configured: bool = False
    lifted_timeouts: Variables = dataclasses.field(default_factory=dict)
    """The result of `choose_lifted_timeouts` for the server."""
    variables: Variables | None = None
    """The settings that apply outside of transactions. None behind a pooler, and before `configure`."""
    _prepared: FIFOCache[str, Any] = dataclasses.field(default_factory=lambda: FIFOCache(MAX_PREPARED_STATEMENTS))
    """The driver closes an evicted statement on the server."""

    async def configure(self, connection: Any, variables: Variables) -> None:
        """Apply the settings to the session, unless a pooler shares it with other clients."""
        is_own_process = f"pg_backend_pid() = {connection.get_server_pid():d}"
        calls = f"{format_settings(variables, is_local=False)}, {format_durable_commit(is_local=False)}"
        status = await connection.execute(f"{IMPLICIT_READ_COMMITTED}; SELECT {calls} WHERE {is_own_process}")
        self.is_configured = True
        if status == "SELECT 1":
            self.variables = variables

    async def fetch_prepared(self, connection: Any, text: str, values: Sequence[Any]) -> Sequence[Row]:
        """Run a `StableStatement`, and keep it prepared if the session is our own."""
        if self.variables is None:
            return list(await connection.fetch(text, *values))

        if text not in self._prepared:
            self._prepared[text] = await connection.prepare(text, name=f"collect_{secrets.token_hex(8)}")
        return list(await self._prepared[text].fetch(*values))


def format_settings(variables: Variables, *, is_local: bool) -> str:
    """Build the calls that apply the settings, for a SELECT. `is_local`: only until the transaction ends."""
    return ", ".join(f"set_config('{name}', '{value}', {is_local})" for name, value in variables.items())


def format_durable_commit(*, is_local: bool) -> str:
    """Build the call that makes a commit wait for the disk, for a SELECT. A stricter setting stays.

    After a commit, a source may acknowledge its messages or release its log. A crash must not undo it then.
    """
    call = format_settings({"synchronous_commit": "local"}, is_local=is_local)
    return f"CASE current_setting('synchronous_commit') WHEN 'off' THEN {call} END"


def choose_lifted_timeouts(version: str) -> Variables:
    """Return the settings that turn off the timeouts which a server with this `server_version` has."""
    match = re.match(r"\d+", version)
    major = int(match[0]) if match else 0
    return {name: 0 for name, first in _LIFTED_TIMEOUTS.items() if major >= first}


def parse_zone(setting: str) -> str:
    """Name the zone of the setting `TimeZone` as `collect_node._plugin.time_zones` does."""
    if offset := _POSIX_OFFSET.fullmatch(setting):
        sign = "+" if offset[1] == "-" else "-"
        return normalize_zone(f"{sign}{int(offset[2]):02}:{offset[3] or '00'}")
    return normalize_zone(setting)


def format_zone(zone: str) -> str:
    """Return the setting `TimeZone` for a zone. Raises Permanent for a name that could not be put into quotes."""
    if offset := OFFSET.fullmatch(zone):
        sign = "+" if offset[1] == "-" else "-"
        return f"<{offset[1]}{offset[2]}{offset[3]}>{sign}{offset[2]}:{offset[3]}"
    if not _ZONE_NAME.fullmatch(zone):
        raise Permanent(f"{zone!r} is not a time zone; state one with data_timezone", code="options")
    return zone


@contextlib.asynccontextmanager
async def release_parse_locks(connection: Any) -> AsyncIterator[None]:
    """Surround a statement outside of transactions.

    The driver checks the parameters after the server has parsed the statement. If it refuses one, the server keeps the
    locks of that statement until it gets another.
    """
    import asyncpg

    try:
        yield
    except asyncpg.DataError:
        await connection.execute("SELECT")
        raise

"""Decides whether a statement needs a transaction around it, which costs two more round trips.

Every statement needs our settings, such as the timeouts and the format of dates. Each transaction sets them for itself,
because a pooler may give the next one another server process. A connection that has a server process for itself also
sets them once for its session. A single statement can then run without a transaction.

The server names its process at the login. A pooler has none at that time and makes a number up, which gives it away.
"""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Mapping
from typing import Any

Variables = Mapping[str, object]
"""Settings of the server, by name."""


@dataclasses.dataclass
class Session:
    """What is known of the server's side of one connection. It moves through the pool with that connection."""

    is_configured: bool = False
    variables: Variables | None = None
    """The settings that apply outside of transactions. None behind a pooler, and before `configure`."""

    async def configure(self, connection: Any, variables: Variables) -> None:
        """Apply the settings to the session, unless a pooler shares it with other clients."""
        is_own_process = f"pg_backend_pid() = {connection.get_server_pid():d}"
        status = await connection.execute(f"SELECT {format_settings(variables, is_local=False)} WHERE {is_own_process}")
        self.is_configured = True
        if status == "SELECT 1":
            self.variables = variables


def format_settings(variables: Variables, *, is_local: bool) -> str:
    """Build the calls that apply the settings, for a SELECT. `is_local`: only until the transaction ends."""
    return ", ".join(f"set_config('{name}', '{value}', {is_local})" for name, value in variables.items())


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

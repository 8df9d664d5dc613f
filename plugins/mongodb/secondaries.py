"""Keeps a source right if its URL lets it read from secondaries, which may lag by different amounts.

The driver chooses a member for each request. A shard that reads an older state than its plan would miss documents below
the new cursor. So a source reads in a causally consistent session, in which a member waits until it has reached the
cluster time of the reads before. A plan passes that time on to its shards, and to the plan of the next run.
"""

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, NamedTuple

from plugins.mongodb.connection import Collection
from plugins.mongodb.snapshot import format_cluster_time, parse_cluster_time, read_cluster_time

if TYPE_CHECKING:
    from pymongo.asynchronous.client_session import AsyncClientSession

CURRENT = "current"
"""Stands for the newest cluster time. A comparison needs it, or it would take the newest documents for deleted."""
CATCH_UP_MS = 5000
"""Milliseconds that a secondary gets to reach `CURRENT`, before the primary is read in its place."""


class Reader(NamedTuple):
    """A collection, and the session to pass to each of its reads. Reads from the primary need none."""

    collection: Collection
    session: "AsyncClientSession | None" = None

    @property
    def cluster_time(self) -> str:
        """The time of the newest state that was read; "" without a session."""
        return format_cluster_time(self.session.operation_time if self.session else None)


def may_read_secondary(collection: Collection) -> bool:
    return collection.read_preference.mongos_mode != "primary"


async def choose_start_time(collection: Collection, last_read: str | None) -> str:
    """Return the cluster time that the plan of a later run must see; "" if it reads the primary.

    `last_read`: `Reader.cluster_time` of the last run. It may be unknown, or come from a server that was replaced.
    """
    now = await read_cluster_time(collection) if may_read_secondary(collection) else ""
    return min(now, last_read, key=parse_cluster_time) if now and last_read else now


@contextlib.asynccontextmanager
async def open_reader(collection: Collection, after: str) -> AsyncIterator[Reader]:
    """Yield a reader that never goes back in time.

    `after`: it sees all writes up to this cluster time, or up to now for `CURRENT`. With "" it begins at any state.
    """
    from pymongo import ReadPreference

    if not may_read_secondary(collection):
        yield Reader(collection)
        return

    cluster_time = after
    if after:
        # A member refuses to wait for a time that it has not heard of. The driver passes on that of this answer.
        answer = await collection.database.command("ping", read_preference=ReadPreference.PRIMARY_PREFERRED)
        if after == CURRENT:
            cluster_time = format_cluster_time(answer.get("operationTime"))

    async with collection.database.client.start_session(causal_consistency=True) as session:
        if cluster_time:
            session.advance_operation_time(parse_cluster_time(cluster_time))
        reader = Reader(collection, session)
        if after == CURRENT and not await _catches_up(reader):
            reader = Reader(collection.with_options(read_preference=ReadPreference.PRIMARY))
        yield reader


async def _catches_up(reader: Reader) -> bool:
    from pymongo.errors import ExecutionTimeout

    try:
        await reader.collection.find_one({}, {"_id": 1}, session=reader.session, max_time_ms=CATCH_UP_MS)
    except ExecutionTimeout:
        return False
    return True

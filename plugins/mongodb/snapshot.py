"""Reads all collections of a full run at one cluster time.

Nothing is held on the server: a replica set keeps the history of the last `minSnapshotHistoryWindowInSeconds`, and any
client can read from it. A standalone server keeps none. There, the number of writes shows that a collection was idle.
"""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from bson import Timestamp

from plugins.mongodb.connection import Collection
from plugins.shared.reading.snapshots import ShardSnapshot, SnapshotLost

MAJORITY_WAIT_MS = 5000
"""Milliseconds to wait until a majority of the replica set has reached the cluster time."""
SNAPSHOT_TOO_OLD = 239
UNAVAILABLE_CODES = (50, 72, 148, 246, 263)
"""No majority in time, a server or a collection without snapshot reads, or a collection that has changed since."""


async def read_cluster_time(collection: Collection) -> str:
    """Return the time of the newest write; "" on a standalone server."""
    return format_cluster_time((await collection.database.command("ping")).get("operationTime"))


def format_cluster_time(time: Timestamp | None) -> str:
    return "" if time is None else f"{time.time}.{time.inc}"


def parse_cluster_time(text: str) -> Timestamp:
    return Timestamp(*map(int, text.split(".")))


async def plan_snapshot(collection: Collection, cluster_time: str) -> ShardSnapshot:
    """Check that the collection can be read at this time."""
    from pymongo.errors import OperationFailure

    if not cluster_time:
        return ShardSnapshot(
            missing="a standalone MongoDB server has no snapshots; make it a replica set of one",
            version=await read_version(collection),
        )
    try:
        async with open_session(collection, cluster_time) as session:
            await collection.find_one({}, {"_id": 1}, session=session, max_time_ms=MAJORITY_WAIT_MS)
    except SnapshotLost as lost:
        return ShardSnapshot(missing=str(lost))
    except OperationFailure as error:  # compatible servers have codes of their own
        return ShardSnapshot(missing=_describe_refusal(collection, error))
    return ShardSnapshot(cluster_time)


async def read_version(collection: Collection) -> str:
    """Count the write operations on the collection, and its documents. Returns "" if the server does not tell."""
    from pymongo.errors import OperationFailure

    with contextlib.suppress(OperationFailure, LookupError):
        async with await collection.aggregate([{"$collStats": {"latencyStats": {}, "count": {}}}]) as cursor:
            stats = (await cursor.to_list())[0]
            return "{ops} {latency} {count}".format(**stats["latencyStats"]["writes"], count=stats["count"])
    return ""


@contextlib.asynccontextmanager
async def open_session(collection: Collection, cluster_time: str) -> AsyncIterator[Any]:
    """Yield a session that reads at this time. Raises SnapshotLost."""
    from pymongo.errors import ConfigurationError, OperationFailure

    try:
        session: Any = collection.database.client.start_session(snapshot=True)
        async with session:
            session._snapshot_time = parse_cluster_time(cluster_time)  # noqa: SLF001 -- it has no option
            yield session
    except ConfigurationError:
        raise SnapshotLost("MongoDB has snapshot reads only since version 5.0") from None
    except OperationFailure as error:
        if error.code == SNAPSHOT_TOO_OLD:
            raise SnapshotLost(
                "the run took longer than the server keeps its history; raise minSnapshotHistoryWindowInSeconds"
            ) from None
        if error.code in UNAVAILABLE_CODES:
            raise SnapshotLost(_describe_refusal(collection, error)) from None
        raise


def _describe_refusal(collection: Collection, error: Any) -> str:
    cause = (error.details or {}).get("codeName", error.code)
    return f"the server cannot read {collection.name} from a snapshot ({cause})"

"""Checks that a MongoDB server and its collections can be followed, and that its history is still the same."""

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from bson.timestamp import Timestamp

from collect_node._plugin.changes import ChangeContext, ChangePosition
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Permanent
from plugins.changes.log import build_gap_error
from plugins.mongodb.connection import UNAUTHORIZED, Database

WIRE_VERSION_5 = 13
WIRE_VERSION_6 = 17
"""Version 5.0 reads at a cluster time, and logs the deletes of capped collections. Version 6.0 has post-images."""


class ServerInfo(NamedTuple):
    """The replica set and the version of a MongoDB server.

    `replica_set`: the name of the replica set, and its id if the user may read that. Empty for a sharded cluster.
    """

    replica_set: dict[str, str]
    wire_version: int

    @property
    def has_post_images(self) -> bool:
        return self.wire_version >= WIRE_VERSION_6


@contextlib.contextmanager
def _skip_if_refused() -> Iterator[None]:
    """Leave out a check that needs more than the role `read`. Hosted servers refuse with codes of their own."""
    from pymongo.errors import OperationFailure

    with contextlib.suppress(OperationFailure):
        yield


async def describe_server(database: Database) -> ServerInfo:
    """Raise Permanent if the server has no change streams."""
    hello = await database.command("hello")
    replica_set = {}
    if "setName" in hello:
        replica_set["replica_set"] = hello["setName"]
        with _skip_if_refused():
            config = (await database.client.admin.command("replSetGetConfig"))["config"]
            replica_set["replica_set_id"] = str(config["settings"]["replicaSetId"])
    elif hello.get("msg") != "isdbgrid":
        raise Permanent(
            "this is a single server, which has no change streams; make it a replica set of one: start mongod with "
            "`--replSet rs0`, and run `rs.initiate()` in mongosh",
            code="server",
        )
    return ServerInfo(replica_set, hello["maxWireVersion"])


async def read_cluster_time(database: Database) -> int:
    """Return the time of the primary's last write, as a number."""
    cluster_time = (await database.command("ping"))["operationTime"]
    return int(cluster_time.time << 32 | cluster_time.inc)


async def require_same_history(database: Database, info: ServerInfo, position: ChangePosition, refresh: Rerun) -> None:
    """Raise Permanent for another replica set, or one that has lost changes. It would accept the resume token."""
    from pymongo import ReadPreference

    if any(position.origin.get(name, value) != value for name, value in info.replica_set.items()):
        raise build_gap_error("this is another replica set than the task has followed", refresh, "collection")

    if not (position.log["event"] and info.replica_set):  # nothing was read yet, or it is a sharded cluster
        return
    # A secondary may still lack a change that the task has read from another member.
    oplog = database.client.local.get_collection("oplog.rs", read_preference=ReadPreference.PRIMARY)
    timestamp = Timestamp(*divmod(position.log["event"], 1 << 32))
    with _skip_if_refused():
        if await oplog.find_one({"ts": timestamp}, {"ts": 1}):
            return
        first = await oplog.find_one({}, {"ts": 1})
        if first and first["ts"] < timestamp:  # otherwise the entry may just have expired
            raise build_gap_error(
                "the server lacks a change that the task has read, as after a restore from a backup",
                refresh,
                "collection",
            )


async def list_collections(database: Database) -> list[dict[str, Any]]:
    """Describe all collections. A user with privileges on single collections gets only their names and types."""
    from pymongo.errors import OperationFailure

    try:
        cursor = await database.list_collections()
    except OperationFailure as error:
        if error.code != UNAUTHORIZED:
            raise
        cursor = await database.list_collections(nameOnly=True, authorizedCollections=True)
    entries: list[Any] = await cursor.to_list()
    return sorted(entries, key=lambda entry: entry["name"])


def explain_unfollowed(entry: Mapping[str, Any]) -> str:
    """Return why a collection of `list_collections` cannot be followed, or "" if it can."""
    if (kind := entry.get("type", "collection")) == "collection":
        return ""
    return (
        f"MongoDB has no change stream for a {'time series' if kind == 'timeseries' else kind}; leave it out with "
        f"exclude = {json.dumps([entry['name']])}, and copy it with the source mongodb"
    )


def stores_images(entry: Mapping[str, Any]) -> bool:
    """Check whether the events of a collection have its documents from before and after each change."""
    return bool(entry.get("options", {}).get("changeStreamPreAndPostImages", {}).get("enabled"))


def format_post_images(name: str) -> str:
    return f"`db.runCommand({{collMod: {json.dumps(name)}, changeStreamPreAndPostImages: {{enabled: true}}}})`"


async def _can_read_oplog(database: Database) -> bool:
    with _skip_if_refused():
        await database.client.local["oplog.rs"].find_one({}, {"ts": 1})
        return True
    return False


async def list_warnings(
    database: Database, entries: Mapping[str, Mapping[str, Any]], changes: ChangeContext
) -> list[str]:
    """Name what cannot be guaranteed for the followed collections."""
    info = await describe_server(database)
    warnings = []
    options = {name: entry.get("options", {}) for name, entry in entries.items()}

    # `whole_transactions`: the sink is a mirror that otherwise shows each transaction as a whole.
    if not info.replica_set and changes.whole_transactions:
        warnings.append("this is a sharded cluster, so the mirror may briefly show a part of a transaction")
    if info.replica_set and not await _can_read_oplog(database):
        warnings.append(
            "the user may not read the oplog, so the task cannot notice that the server was restored from a backup; "
            "give the user the role `clusterMonitor`, and `read` on the database `local`"
        )

    if info.wire_version < WIRE_VERSION_5:
        warnings += [
            f"collection {name} is capped, and a server before 5.0 does not log which documents it removes there"
            for name in entries
            if options[name].get("capped")
        ]

    plain = [name for name, entry in entries.items() if not stores_images(entry)]
    if plain and not changes.mirrors and info.has_post_images:
        warnings.append(
            f"no post-images are stored for {', '.join(plain)}, so an update that is read more than five minutes late "
            f"may have later values; to prevent that, run {format_post_images(plain[0])} for each"
        )
    return warnings

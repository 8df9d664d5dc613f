"""A MongoDB replica set whose secondary lags for as long as a test wants."""

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pymongo import MongoClient

from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_mongodb, run_server
from tests.support.waiting import block_until

Client = MongoClient[dict[str, Any]]


class ReplicaSet:
    """A primary and a secondary, with the tags `name:primary` and `name:secondary`.

    The secondary has no vote. So it is like the third member of a set, for which a majority does not wait.
    """

    def __init__(self, url: str, primary: Client, secondary: Client) -> None:
        self._url = url
        self.primary = primary
        self.secondary = secondary

    def create_database(self) -> Any:
        """Return an empty database on the primary."""
        return self.primary[f"t{uuid.uuid4().hex}"]

    def build_url(self, database: Any, options: str) -> str:
        return f"{self._url}/{database.name}?replicaSet=rs&{options}"

    def catch_up(self) -> None:
        """Wait until the secondary shows all writes so far."""
        with self.primary.start_session() as written, self.secondary.start_session() as reading:
            self.primary.sync.marks.insert_one({}, session=written)
            assert written.cluster_time is not None
            assert written.operation_time is not None
            reading.advance_cluster_time(written.cluster_time)
            reading.advance_operation_time(written.operation_time)
            self.secondary.sync.marks.find_one(session=reading)

    @contextlib.contextmanager
    def hold_back(self) -> Iterator[None]:
        """Let the secondary answer reads, but apply no further write, until the block ends."""
        self.catch_up()
        self.secondary.admin.command("fsync", lock=True)
        try:
            yield
        finally:
            self.secondary.admin.command("fsyncUnlock")

    def count_waiting_reads(self, database: Any) -> int:
        """Count the reads that wait for the secondary to reach a cluster time."""
        waiting = {"command.$db": database.name, "command.readConcern.afterClusterTime": {"$exists": True}}
        steps: list[dict[str, Any]] = [
            {"$currentOp": {}},
            {"$match": waiting | {"microsecs_running": {"$gt": 200_000}}},
        ]
        return len(list(self.secondary.admin.aggregate(steps)))


@contextlib.contextmanager
def run_replica_set(folder: Path) -> Iterator[ReplicaSet]:
    port = reserve_ports(1)
    for name in ("primary", "secondary"):
        (folder / name).mkdir()
    command = [
        *(find_program("mongod"), "--dbpath=.", f"--port={port}", "--bind_ip=127.0.0.1", "--nounixsocket"),
        *("--replSet=rs", "--wiredTigerCacheSizeGB=0.25", "--setParameter=diagnosticDataCollectionEnabled=false"),
    ]
    with (
        run_mongodb(folder / "primary") as url,
        Client(url, directConnection=True) as primary,
        Client("127.0.0.1", port, directConnection=True) as starting,
        run_server(command, folder / "secondary", lambda: starting.admin.command("ping"), grace=0),
    ):
        config = primary.admin.command("replSetGetConfig")["config"]
        config["version"] += 1
        config["members"][0]["tags"] = {"name": "primary"}
        member = {"_id": 1, "host": f"127.0.0.1:{port}", "priority": 0, "votes": 0, "tags": {"name": "secondary"}}
        config["members"].append(member)
        primary.admin.command("replSetReconfig", config)
        block_until(lambda: starting.admin.command("hello")["secondary"])
        with Client("127.0.0.1", port, directConnection=True) as secondary:  # earlier connections have no sessions
            yield ReplicaSet(url, primary, secondary)

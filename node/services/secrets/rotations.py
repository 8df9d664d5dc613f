"""Keeps the successors of rotated credentials for the jobs of this node; see `node.security.rotations`."""

import asyncio
import contextlib
import time

from node.base.calls import Call, handles
from node.base.problems import Refused, build_refusal
from node.execution.host.plugin_calls import ReadRotation, StoreRotation
from node.security.roster import BadRoster
from node.security.rotations import RotationFile, RotationRecord, list_rotation_files, pick_newest
from node.security.shared_records import SharedRecords
from node.service import ServiceHost
from node.services.secrets.distribution import SYNC_INTERVAL, TIMEOUT

MAX_BYTES_PER_TENANT = 16 << 20
"""Every node holds all records. This is enough for thousands of accounts."""


class RotationRecords(SharedRecords[RotationRecord]):
    name = "rotations"
    label = "rotated tokens"
    file = "rotated-tokens"
    record_type = RotationRecord
    max_records = 1 << 20


class FetchRotation(Call[RotationRecord | None], name="rotation-fetch"):
    """Any node -> all live nodes: the newest record that the node or a command on its host has."""

    key: bytes


class RotationKeeper:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._records = host.get_shared_records(RotationRecords)

    @handles
    async def _read_newest(self, call: ReadRotation) -> RotationRecord | None:
        """Ask all nodes, because the last holder's record may still be on its way here."""
        outcomes = await self._host.collect_outcomes(FetchRotation(call.key), within=TIMEOUT)
        known = self._records.get(call.key)
        newest = pick_newest([known, *(answer for _, answer in outcomes if isinstance(answer, RotationRecord))])
        if newest is not None and newest != known:
            with contextlib.suppress(Refused):  # it stays where it was found
                await self._store_record(StoreRotation(newest))
        return newest

    @handles
    async def _read_here(self, call: FetchRotation) -> RotationRecord | None:
        files = list_rotation_files(call.key, self._host.data)
        return pick_newest([self._records.get(call.key), *(file.read() for file in files)])

    @handles
    async def _store_record(self, call: StoreRotation) -> None:
        record = call.record
        others = (other for other in self._records.list_records(time.time()) if other.key != record.key)
        if sum(len(other.sealed) for other in others if other.tenant == record.tenant) > MAX_BYTES_PER_TENANT:
            raise build_refusal(403, "too-many-secrets", f"the tenant {record.tenant} has too many rotated tokens")
        try:
            await self._host.share_records(self._records, record)
        except BadRoster as error:
            raise build_refusal(507, "not-durable", str(error)) from None

    async def update_files_forever(self) -> None:
        """Pass the rotations of other nodes on to the commands on this host, such as `collect try`."""
        written: set[RotationRecord] = set()
        while True:
            records = set(self._records.list_records(time.time()))
            written &= records
            for record in records - written:
                files = list_rotation_files(record.key, self._host.data)
                updated = [await asyncio.to_thread(_update_file, file, record) for file in files]
                if all(updated):
                    written.add(record)
            await asyncio.sleep(SYNC_INTERVAL)


def _update_file(file: RotationFile, record: RotationRecord) -> bool:
    """Write the record to the file. Returns False if that must be tried again."""
    try:
        with file.lock():
            file.write(record)
    except BlockingIOError:
        return False
    except OSError:
        pass  # a service may have no state folder, and the mesh does not need one
    return True

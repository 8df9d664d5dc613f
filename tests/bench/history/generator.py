"""Writes a long history into the archives of stopped nodes, by copying the rows of two tasks that have really run.

Each copy has its own id, slot, idempotency key, URL and times. A node indexes the new rows at its next start.
"""

import contextlib
import re
import sqlite3
import zlib
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from sharding.ids import derive_submission_id
from sharding.slots import SLOTS, digest_to_slot, hash_submission
from state.facts import decode_fact
from state.snapshot import decode_snapshot, encode_snapshot
from state.storage.archive import ArchiveRow, checksum_row, checksum_snapshot, columns_to_row, decompress_facts
from tests.bench.history.tasks import format_url, query_archive
from tests.bench.small_tasks.api import DEAD_URL_STEP
from tests.scenarios.mesh import Node

SUBMIT_INTERVAL_MS = 50
_URL = re.compile(rb"faulty/\d{9}")
_TIMESTAMP = re.compile(rb"(?<=\xcf\x00\x00)[\x01\x02].{5}", re.DOTALL)
"""The last six bytes of a time in Unix milliseconds, as MessagePack encodes it."""


class Prototype:
    """The last archived single submit that has ended in `state`."""

    def __init__(self, node: Node, state: str) -> None:
        query = "select slot, batch, ended_ms, lasting, tenant, name, states, data from archived order by ended_ms desc"
        rows = ((slot, columns_to_row(columns)) for slot, *columns in query_archive(node, query))
        self.slot, self._row = next((slot, row) for slot, row in rows if row.states == {state: 1})
        [submit] = (fact for fact in decompress_facts(self._row.data) if fact.key.startswith("b|"))
        self._key: str = decode_fact(submit.key, submit.value).key
        self._facts = zlib.decompress(self._row.data)

    def build_copy(self, number: int, age_ms: int) -> tuple[int, ArchiveRow]:
        """Return the slot and the row of a task that has run `age_ms` before this one."""
        key = str(number).zfill(len(self._key))
        digest = hash_submission(self._row.tenant, key, 0)
        submission = derive_submission_id(digest)

        # Each replacement keeps its length, so the facts need not be decoded.
        facts = self._facts.replace(self._row.submission.encode(), submission.encode())
        facts = facts.replace(self._key.encode(), key.encode())
        facts = _URL.sub(format_url(number).encode(), facts)
        facts = _TIMESTAMP.sub(lambda match: (int.from_bytes(match[0]) - age_ms).to_bytes(6), facts)

        ended_ms = self._row.ended_ms - age_ms
        row = replace(self._row, submission=submission, ended_ms=ended_ms, data=zlib.compress(facts, 1))
        return digest_to_slot(digest), row


def write_history(nodes: Sequence[Node], count: int) -> None:
    """Give all nodes the same ended single submits, and a snapshot of each slot that has none."""
    succeeded = Prototype(nodes[0], "succeeded")
    failed = Prototype(nodes[0], "failed")
    snapshot = decode_snapshot(dict(query_archive(nodes[0], "select slot, data from base"))[succeeded.slot])

    def iter_rows() -> Iterator[tuple[object, ...]]:
        for number in range(count):
            prototype = succeeded if number % DEAD_URL_STEP else failed
            slot, row = prototype.build_copy(number, (count - number) * SUBMIT_INTERVAL_MS)
            states = msgspec.msgpack.encode(row.states)
            yield slot, row.submission, row.ended_ms, row.tenant, states, row.data, checksum_row(slot, row)

    def iter_snapshots() -> Iterator[tuple[object, ...]]:
        for slot in range(SLOTS):
            data = encode_snapshot(replace(snapshot, slot=slot))
            yield slot, data, checksum_snapshot(slot, data)

    for node in nodes:
        with contextlib.closing(sqlite3.connect(node.data / "archive.sqlite")) as archive, archive:
            archive.execute("pragma cache_size = -500000")
            archive.executemany("insert into archived values (?, ?, ?, 0, ?, null, ?, ?, ?)", iter_rows())
            archive.executemany("insert or ignore into base values (?, ?, ?)", iter_snapshots())

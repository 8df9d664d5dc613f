"""Tells which transactions of the log a query sees, and waits for those that are still open.

A standby shows neither the locks nor the list of the transactions that are open on its primary. It does replay commits
in the order of the log, so positions take the place of that list.
"""
# ruff: noqa: S608 -- values are parameters

import asyncio
import re
from collections.abc import Sequence
from typing import NamedTuple, Self

from plugins.sql.database import PLACEHOLDER, Database

WAIT_SECONDS = 0.05
"""The time between two looks at transactions that must end first."""


class TransactionSnapshot(NamedTuple):
    """Which transactions a query sees. Their ids have 32 bits, as in the log. On a standby, `running` is empty."""

    oldest_id: int
    next_id: int
    running: frozenset[int]

    @classmethod
    async def read(cls, db: Database) -> Self:
        [[text]] = await db.fetch_rows("SELECT pg_current_snapshot()::text")
        oldest_id, next_id, *running = (int(number) & 0xFFFF_FFFF for number in re.findall(r"\d+", text))
        return cls(oldest_id, next_id, frozenset(running))

    def sees(self, xid: int) -> bool:
        return _is_older(xid, self.next_id) and xid not in self.running


class LoadSnapshot(NamedTuple):
    """The snapshot from which a table without a key is loaded. `end`: a position after all transactions in it.

    `replayed`: how far a standby had replayed its log just before the snapshot; None on a primary.
    """

    snapshot: TransactionSnapshot
    end: int
    replayed: int | None

    def contains(self, lsn: int, xid: int) -> bool | None:
        """Check whether it has the transaction `xid`, whose commit is at `lsn`. None: a standby cannot tell."""
        if lsn > self.end or not self.snapshot.sees(xid):
            return False
        if self.replayed is None or lsn < self.replayed or _is_older(xid, self.snapshot.oldest_id):
            return True
        return None


def _is_older(xid: int, other: int) -> bool:
    return (xid - other) & 0x8000_0000 != 0


async def wait_for_writers(db: Database, oids: Sequence[int]) -> bool:
    """Wait until the transactions have ended that are changing these tables now. Returns whether there were any."""
    writers = first = {writer for (writer,) in await db.fetch_rows(_WRITERS, oids)}
    while writers:
        await asyncio.sleep(WAIT_SECONDS)
        writers = writers & {writer for (writer,) in await db.fetch_rows(_WRITERS, oids)}
    return bool(first)


async def wait_for_primary(db: Database) -> None:
    """On a standby, wait until all transactions have ended that are writing on its primary now."""
    [[next_id]] = await db.fetch_rows(_NEXT_ID)
    while _is_older((await TransactionSnapshot.read(db)).oldest_id, next_id):
        await asyncio.sleep(WAIT_SECONDS)


_WRITERS = f"""
SELECT virtualtransaction FROM pg_locks
WHERE relation = ANY({PLACEHOLDER}::oid[]) AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock') AND granted
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"""
_NEXT_ID = "SELECT known::text::int8 + age(known::xid) FROM pg_snapshot_xmax(pg_current_snapshot()) AS known"
"""Selects the id that the next transaction will get. A snapshot's `xmax` only follows the last one that has ended."""

"""Keeps the cursor of an incremental task below the values that open transactions may still commit.

A transaction takes its timestamp or its sequence number when it writes a row, but the row only becomes visible at the
commit. A run in between would move the cursor past that row. Only PostgreSQL shows enough to prevent this.

The plan first waits a moment for the open transactions to end. For those that remain, the horizon is the highest cursor
value that is still safe:

- If the cursor is a time and the server shows when the transaction began, that time is the horizon.
- Otherwise only transactions that have written to the source count, and their values are unknown. So the run notes its
  own upper bound together with these transactions. Once they have ended, a later run uses that bound as its horizon.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node._data import ordering
from collect_node._data.times import DAY
from plugins.sql.database import Database, OpenTransaction

POLL_DELAYS = (0.02, 0.03, 0.05, 0.1, 0.3, 0.5)
"""Seconds between the checks whether the open transactions have ended."""
SECOND = 10**9


class PendingBound(msgspec.Struct, array_like=True):
    """A cursor value that is safe as soon as these transactions have ended."""

    value: Any
    transactions: list[str]


class Horizon(NamedTuple):
    """The limit that open transactions set to an incremental run.

    `value`: the highest safe cursor value; None if none is known. `processes`: the ids of the sessions to blame.
    """

    value: Any
    processes: Sequence[int]
    pending: PendingBound | None


class OpenWriters:
    """The open transactions that may still commit rows below the bounds of one or more streams.

    `sources`: the SQL after FROM of each relation that the streams read.
    """

    def __init__(self, db: Database, sources: Sequence[str]) -> None:
        self._db = db
        self._sources = sources
        self._blocking: list[OpenTransaction] = []

    async def wait(self, bounds: Sequence[Any]) -> None:
        """Wait a moment for them to end. `bounds`: the highest cursor values, which were read before this call."""
        times = {_to_time(bound) for bound in bounds if bound is not None}
        transactions = await self._db.reader.find_open_transactions(self._sources) if times else ()
        blocking = [
            transaction
            for transaction in transactions
            if any(_may_commit_below_time(transaction, time) for time in times)
        ]

        for pause in POLL_DELAYS:
            if blocking:
                await asyncio.sleep(pause)
                still_open = {other.id for other in await self._db.reader.find_open_transactions(self._sources)}
                blocking = [transaction for transaction in blocking if transaction.id in still_open]
        self._blocking = blocking

    async def find_horizon(self, sources: Sequence[str], bound: Any, pending: PendingBound | None) -> Horizon | None:
        """Return the horizon of one stream after `wait`, or None if no transaction can commit a value below `bound`.

        `pending`: what an earlier run has noted.
        """
        blocking = self._blocking
        if sources != self._sources and any(transaction.writes for transaction in blocking):  # perhaps other tables
            ids = {transaction.id for transaction in blocking}
            blocking = [other for other in await self._db.reader.find_open_transactions(sources) if other.id in ids]
        blocking = [transaction for transaction in blocking if _may_commit_below_time(transaction, _to_time(bound))]
        return _compute_horizon(blocking, bound, pending) if blocking else None


def _to_time(bound: Any) -> int | None:
    key = ordering.to_sort_key(bound)
    return key[1] if key is not None and key[0] == ordering.INSTANT else None


def _compute_horizon(blocking: Sequence[OpenTransaction], bound: Any, pending: PendingBound | None) -> Horizon:
    """Compute the limit that the `blocking` transactions set; see the module's docstring."""
    time = _to_time(bound)
    processes = [transaction.process for transaction in blocking if transaction.process]  # a prepared one has none
    starts = [_estimate_transaction_start(transaction, time) for transaction in blocking]
    unit = DAY if len(str(bound)) == len("2024-01-31") else SECOND  # the column may round its times
    limits = [ordering.from_sort_key((ordering.INSTANT, start - start % unit)) for start in starts if start is not None]

    # The transactions whose start is unknown may commit any value.
    writers = [transaction.id for transaction, start in zip(blocking, starts, strict=True) if start is None]
    if not writers:
        return Horizon(min(limits), processes, None)
    if pending is None:
        return Horizon(None, processes, PendingBound(bound, writers))
    if set(pending.transactions) & set(writers):  # the noted bound is not safe yet
        return Horizon(None, processes, pending)
    value = min([pending.value, *limits], key=lambda limit: ordering.to_sort_key(limit) or ())
    return Horizon(value, processes, PendingBound(bound, writers))


def _may_commit_below_time(transaction: OpenTransaction, time: int | None) -> bool:
    """Check whether a transaction may commit a cursor value below `time`, which is None if the cursor is no time.

    One that has not written yet counts too if its start is known, because `now()` stays at that time.
    """
    start = _estimate_transaction_start(transaction, time)
    return transaction.writes if start is None or time is None else start < time


def _estimate_transaction_start(transaction: OpenTransaction, time: int | None) -> int | None:
    """Return when the transaction began, by the clock of the cursor column, whose highest value is `time`.

    A column without a time zone may hold UTC or the server's local time. This takes the earlier of the two readings,
    unless that would put `time` in the future.
    """
    if time is None or transaction.began is None:
        return None
    earlier, later = sorted([0, transaction.utc_offset])
    return transaction.began + (earlier if time <= transaction.now + earlier + SECOND else later)

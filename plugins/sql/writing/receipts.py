"""The single row of state that a task leaves if its first run was stored by `plugins.sql.writing.group_commit`.

A receipt takes the place of the task's identity in `_collect_identities`, and stands for a dozen rows in the other
state tables. Most small tasks never run again, so these rows are written only when the task returns: to repeat a run
whose report was lost, to run again, or to erase records. The primary key of that table decides between two executors
of the same run, because neither can commit records without having written this row.

A receipt is never deleted. The database cannot know that the mesh has recorded the run, and will not repeat it.
"""

from typing import Any

import msgspec

from collect_node.plugin import Checkpoint
from plugins.sql.writing.ownership import TableClaim, TableOwnership
from plugins.sql.writing.state import IDENTITIES, PUBLISHED, TABLES, TARGETS

PREFIX = "receipt:"


class Receipt(msgspec.Struct, frozen=True, array_like=True):
    """A published upsert. `shards`: the position and the records of each. `fields`: the columns that it has written."""

    identity: str
    generation: int
    run: str
    shards: dict[str, tuple[Any, int]]
    fields: list[str]

    def encode_row(self) -> str:
        return PREFIX + msgspec.json.encode(self, order="deterministic").decode()


def is_receipt(identity: str | None) -> bool:
    return (identity or "").startswith(PREFIX)


async def expand_receipt(ownership: TableOwnership, table: str) -> None:
    """Replace the task's receipt, if it has one, by ordinary state. Its row stays locked until the transaction ends."""
    async with ownership.db.transaction():
        for (identity,) in await ownership.state.select_rows(IDENTITIES, "identity", ownership.db.for_update):
            if is_receipt(identity):
                await _write_state(ownership, table, msgspec.json.decode(identity.removeprefix(PREFIX), type=Receipt))
                await ownership.refresh_claims()


async def _write_state(ownership: TableOwnership, table: str, receipt: Receipt) -> None:
    state = ownership.state
    run = receipt.run
    generation = receipt.generation
    published = {"generation": generation, "run": run, "published_generation": generation, "published": run}
    await state.upsert_row(TARGETS, published)
    for shard, (position, records) in receipt.shards.items():
        await state.write_checkpoint(run, shard, Checkpoint(position, records), PUBLISHED)
    for claim in (TableClaim.OPENED, TableClaim.JOINED, TableClaim.PUBLISHED):
        await ownership.add_claim(table, claim)
    await ownership.add_claim(table, TableClaim.WROTE, receipt.fields)
    await state.upsert_row(TABLES, {"run": run, "name": table, "staging": ""}, "run", "name")
    await state.upsert_row(IDENTITIES, {"identity": receipt.identity})

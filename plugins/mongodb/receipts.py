"""Keeps the state of the small tasks of a bulk submit in the `Receipts` of their submission.

Towards other tasks, a submission looks like one task that has written the collection. Its document in `TASKS` also has
the receipts. A task that returns gets its own state from there, and loses its receipt.

A group changes that document first in its transaction, and then leaves out the tasks that have any state. The steps of
a large run store the task's identity, then change that document too, and then look for a receipt. So one of them always
notices the other. A single server has no transactions, and there each task keeps its own state.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from collect_node.plugin import Checkpoint, SinkContext
from plugins.mongodb import staging, upserts, verify
from plugins.mongodb.connection import Collection, has_transactions
from plugins.mongodb.scopes import TASKS
from plugins.shared.tables.receipts import Receipts, locate_receipt


class FirstRun(msgspec.Struct, frozen=True, array_like=True):
    """The state of a task in `Receipts`, apart from its fields. Its generation is 0."""

    identity: str
    mode: str
    run: str
    shard: str
    position: Any
    records: int

    def build_context(self, task: str) -> SinkContext:
        return SinkContext(task=task, run=self.run, shard=self.shard, mode=self.mode)


def has_receipt(receipts: Mapping[str, Receipts], task: str) -> bool:
    place = locate_receipt(task)
    if place is None or place.submission not in receipts:
        return False
    return receipts[place.submission].find_state(place.number) is not None


async def read_receipts(collection: Collection, tasks: Iterable[str], session: Any = None) -> dict[str, Receipts]:
    """Read the receipts of the submissions of these tasks, by the name that `locate_receipt` gives them."""
    ids = _list_submission_ids(collection, tasks)
    if not ids:
        return {}
    states = collection.database[TASKS].find({"_id": {"$in": ids}, "receipts": {"$exists": True}}, session=session)
    return {state["task"]: Receipts.decode(state["receipts"]) async for state in states}


async def lock_receipts(collection: Collection, tasks: Iterable[str], session: Any = None) -> None:
    """Conflict with the groups that are storing tasks of the same submissions. Without a session, wait for them.

    A document that this creates names no collection, and so does not count as a writer.
    """
    from pymongo import UpdateOne

    if ids := _list_submission_ids(collection, tasks):
        changes = [UpdateOne({"_id": state_id}, {"$inc": {"locks": 1}}, upsert=True) for state_id in ids]
        await collection.database[TASKS].bulk_write(changes, session=session)


def _list_submission_ids(collection: Collection, tasks: Iterable[str]) -> list[str]:
    places = filter(None, map(locate_receipt, tasks))
    return sorted({verify.format_state_id(collection, place.submission) for place in places})


async def store_writer(
    collection: Collection, name: str, first: FirstRun, fields: Iterable[str], *, state: dict[str, Any], session: Any
) -> None:
    """Store that a task or a submission has joined the collection with a run. `state`: more values for `TASKS`."""
    from pymongo import ReplaceOne

    database = collection.database
    state = {"task": name, "collection": collection.name, **state}
    if first.mode == "upsert":
        published = {"generation": 0, "run": first.run}
        state |= {"opened": [0, first.run], "upserted": published, "joined": True, "on_delete": "keep"}
    else:
        run = staging.build_run(collection, first.build_context(name), "complete")
        await database[staging.RUNS].replace_one({"_id": run["_id"]}, run, upsert=True, session=session)

    own = {"_id": verify.format_state_id(collection, name)}
    await database[TASKS].update_one(own, {"$set": state}, upsert=True, session=session)
    claims: list[Any] = [
        ReplaceOne({"_id": upserts.identify_field(collection, name, field)}, {}, upsert=True) for field in fields
    ]
    if claims:
        await database[upserts.FIELDS].bulk_write(claims, session=session)


async def fence_groups(collection: Collection, task: str) -> None:
    """Make sure that no group stores the task's first run unnoticed. Its identity must be stored already."""
    if locate_receipt(task) and await has_transactions(collection.database):
        await lock_receipts(collection, [task])
    await expand_receipt(collection, task)


async def expand_receipt(collection: Collection, task: str) -> None:
    """Replace the task's receipt, if it has one, by the state that the steps of a large run would have left."""
    if not has_receipt(await read_receipts(collection, [task]), task):
        return
    if await has_transactions(collection.database):
        async with collection.database.client.start_session() as session:
            await session.with_transaction(lambda _: _move_receipt(collection, task, session))
    else:  # the database was restored on a single server
        await _move_receipt(collection, task, None)


async def _move_receipt(collection: Collection, task: str, session: Any) -> None:
    tasks = collection.database[TASKS]
    place = locate_receipt(task)
    assert place is not None
    of_submission = {"_id": verify.format_state_id(collection, place.submission)}
    shared = await tasks.find_one(of_submission, session=session) or {}
    receipts = Receipts.decode(shared["receipts"]) if "receipts" in shared else Receipts()
    receipt = receipts.pop_receipt(place.number)
    if receipt is None:  # another job of the task was faster
        return

    text, fields = receipt
    first = msgspec.json.decode(text, type=FirstRun)
    own = await tasks.find_one({"_id": verify.format_state_id(collection, task)}, session=session) or {}
    state = {"identity": own.get("identity", first.identity), "min_documents": shared["min_documents"]}
    await store_writer(collection, task, first, fields, state=state, session=session)

    position = staging.build_position(collection, first.build_context(task), Checkpoint(first.position), first.records)
    if first.mode == "append":
        position |= {"unstaged": first.records, "held": []}
    positions = collection.database[staging.POSITIONS]
    await positions.replace_one({"_id": position["_id"]}, position, upsert=True, session=session)
    await tasks.update_one(of_submission, {"$set": {"receipts": receipts.encode()}}, session=session)

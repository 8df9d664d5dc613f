"""The staging collection of a MongoDB sink: it holds the records of a run until the run is published.

Each commit has an id, which its records carry in the field `mark`. The id is stored together with the position, after
the records. So records whose id is not stored were never committed, and publishing leaves them out. This needs no
transaction.

`_collect_runs` has one document for each run and collection. `state`:

    open       nothing is published yet
    begun      publishing has begun; afterwards shards may still be missing
    complete   published; the staging collection is gone
    dropped    a newer run was published first, or the task is gone; the records of this run were discarded

Publishing is one aggregation, which MongoDB applies atomically. Its last step fails if the run may no longer be
published, so a node that was paused midway cannot overwrite a newer result.

A run that `group_commit` has stored has no staging collection. Its position holds the documents until they are written.
"""

import hashlib
from collections.abc import Sequence
from typing import Any

import bson
from bson.objectid import ObjectId
from bson.raw_bson import RawBSONDocument

from collect_node._plugin.context import Scope
from collect_node._plugin.remedies import Phrase
from collect_node._plugin.runs import (
    Publication,
    build_superseded_error,
    decide_publication,
    encode_position,
    rank_run,
)
from collect_node._plugin.tables import build_foreign_rows_error, build_taken_error, explain_lost_values
from collect_node.plugin import Checkpoint, PluginContext, Retryable, RunSummary, SinkContext
from plugins.mongodb.bookmarks import BookmarkStore
from plugins.mongodb.connection import Collection, has_transactions
from plugins.mongodb.scopes import TASKS, find_replaced, match_scope
from plugins.mongodb.upserts import FIELDS, UpsertCollection, build_operation, build_upsert, match_filled, select_fields
from plugins.shared.tables.names import INTERNAL_PREFIX

POSITIONS = f"{INTERNAL_PREFIX}positions"
RUNS = f"{INTERNAL_PREFIX}runs"
PUBLISHED_STATES = ["begun", "complete"]
CONVERSION_FAILURE = 241


class StagingCollection:
    """The staged records of one shard."""

    def __init__(self, collection: Collection, context: SinkContext) -> None:
        self._collection = collection
        self._context = context
        self._staged = get_staging_collection(collection, context.task, context.run)
        self._commit_id = ObjectId()
        self._count = 0

    async def open(self, *, is_shared: bool) -> None:
        """Note the run. Raises Permanent if the collection belongs to another task, or if the run came too late."""
        from pymongo import ReturnDocument

        context = self._context
        runs = self._collection.database[RUNS]
        if context.mode == "replace" and not is_shared:
            other = await _find_other_task(self._collection, context.task)
            if other:
                raise build_taken_error(f"the collection {self._collection.name!r}", other)

        run = build_run(self._collection, context, "open")
        stored: Any = await runs.find_one_and_update(
            {"_id": run.pop("_id")}, {"$setOnInsert": run}, upsert=True, return_document=ReturnDocument.AFTER
        )
        if stored["state"] == "dropped":
            raise build_superseded_error(context.run)

    async def write(self, documents: Sequence[bytes]) -> None:
        """Store each as `{shard, mark, record}`. The server adds the `_id`, which would take the driver longer."""
        if documents:
            empty = bson.encode({"shard": self._context.shard, "mark": self._commit_id, "record": {}})
            # BSON: 4 bytes of length, the fields, a zero. So the empty record has 5 bytes.
            fields = empty[4:-6]
            size = len(empty) - 5
            staged = [b"%b%b%b\0" % ((size + len(data)).to_bytes(4, "little"), fields, data) for data in documents]
            await self._staged.insert_many(list(map(RawBSONDocument, staged)), ordered=False)
            self._count += len(documents)

    def seal_commit(self) -> tuple[int, ObjectId | None]:
        """Return the number of records since the last call, and their commit id."""
        count = self._count
        commit_id = self._commit_id
        self._commit_id = ObjectId()
        self._count = 0
        return count, commit_id if count else None


def open_bookmarks(collection: Collection, task: str, plugin: PluginContext) -> BookmarkStore:
    return BookmarkStore(collection, task, lambda run: publish_run(collection, run, plugin, None))


async def publish_run(
    collection: Collection, run: RunSummary, plugin: PluginContext, bookmarks: BookmarkStore | None
) -> None:
    """Add the finished shards of a run to the collection, or replace its documents by them.

    `bookmarks`: None if they have the run already.
    """
    runs = collection.database[RUNS]
    run_document = await runs.find_one({"_id": _format_run_id(collection, run.task, run.run)})
    if run_document is not None and run_document["state"] != "complete":
        await _publish_staged_records(collection, run, run_document, plugin, bookmarks)
    elif run_document is None and bookmarks:
        await bookmarks.commit_run(run, is_staged=False)
    if run.complete:
        await collection.database[POSITIONS].delete_many(match_run(collection, run.task, {"$lt": run.run}))


async def _publish_staged_records(
    collection: Collection,
    run: RunSummary,
    run_document: dict[str, Any],
    plugin: PluginContext,
    bookmarks: BookmarkStore | None,
) -> None:
    """Take a run through the states that the module describes, and then discard the older runs."""
    scope = plugin.scope
    runs = collection.database[RUNS]
    if run_document["state"] == "dropped":
        if run.replaces:
            return
        raise build_superseded_error(run.run)

    others = match_run(collection, run.task, {"$ne": run.run})
    before = await runs.find_one({**others, "state": {"$in": PUBLISHED_STATES}}, sort=[("generation", -1), ("run", -1)])
    publication = decide_publication(run, None if before is None else (before["generation"], before["run"]))
    # DEFER: the run would replace the published result, so it stays hidden until it is complete.
    if publication is Publication.DEFER or (publication is Publication.LATE and run.replaces):
        return  # a late run that only appends can still be added

    replaces = publication is Publication.REPLACE
    is_first = before is None and run_document["state"] == "open"
    if replaces and not scope and await _has_foreign_documents(collection, run.task, is_first=is_first):
        raise build_foreign_rows_error(f"the collection {collection.name!r}")

    has_own_documents = before is not None and before["run"] != "0"  # that run stands for a collection taken over
    kept = await _plan_kept_values(collection, run, plugin) if replaces and has_own_documents else []

    if bookmarks:
        await bookmarks.commit_run(run, is_staged=True, replaces=replaces and not scope)
    await runs.update_one({"_id": run_document["_id"], "state": "open"}, {"$set": {"state": "begun"}})
    is_moved = await _move_staged_records(collection, run, run_document, scope, replaces=replaces, kept=kept)
    if not (is_moved and run.complete):
        return

    await runs.update_one({"_id": run_document["_id"]}, {"$set": {"state": "complete"}})
    await get_staging_collection(collection, run.task, run.run).drop()
    async for older in runs.find(others):
        if rank_run(older["generation"], older["run"]) < rank_run(run_document["generation"], run_document["run"]):
            await _drop_old_run(collection, older, replaces=replaces)


async def _find_other_task(collection: Collection, task: str) -> str:
    """Return another task that has staged or upserted documents; "" if there is none."""
    others = {"collection": collection.name, "task": {"$ne": task}}
    other = await collection.database[RUNS].find_one(others)
    other = other or await collection.database[TASKS].find_one({**others, "opened": {"$exists": True}})
    return str(other["task"]) if other else ""


async def _has_foreign_documents(collection: Collection, task: str, *, is_first: bool) -> bool:
    """Check for documents that the task has not written. Before its first staged run, only its upserts count."""
    if not (is_first or await _find_other_task(collection, task)):
        return False
    states = await collection.database[TASKS].find({"collection": collection.name}).to_list()
    upserted = [state for state in states if state["task"] == task and "upserted" in state]
    is_own = len(states) == 1 and any(state.get("joined") is False for state in upserted)
    return not is_own and await collection.find_one({}, {"_id": 1}) is not None


async def _plan_kept_values(collection: Collection, run: RunSummary, plugin: PluginContext) -> list[dict[str, Any]]:
    """Return the steps that give each record the user's fields of the document that it replaces, or raise Doubt."""
    others = await UpsertCollection(collection, run.task, plugin).find_other_fields(match_scope(plugin.scope))
    if not others:
        return []
    written = await collection.database[FIELDS].distinct(
        "_id.field", {"_id.collection": collection.name}
    )  # by any task
    others = [name for name in others if name not in written]
    sample = await get_staging_collection(collection, run.task, run.run).find_one()
    if not (others and sample):
        return []

    indexes = (await collection.index_information()).values()
    unique = [index["key"][0][0] for index in indexes if index.get("unique") and len(index["key"]) == 1]
    key = next((name for name in (*unique, "_id") if name in sample["record"]), None)

    # Values are carried over only by a unique field that the new records have, and not in a collection that scopes
    # (such as sites) share.
    if key is None or plugin.scope:
        own = match_scope(plugin.scope)
        if filled := [name for name in others if await collection.find_one({"$and": [own, match_filled(name)]})]:
            plugin.report(explain_lost_values(f"the collection {collection.name!r}", filled))
        return []
    old_values = {"$ifNull": [select_fields(others, {"$arrayElemAt": ["$old", 0]}), {}]}
    return [
        {"$lookup": {"from": collection.name, "localField": f"record.{key}", "foreignField": key, "as": "old"}},
        {"$set": {"record": {"$mergeObjects": ["$record", old_values]}}},
    ]


async def _move_staged_records(
    collection: Collection,
    run: RunSummary,
    run_document: dict[str, Any],
    scope: Scope,
    *,
    replaces: bool,
    kept: Sequence[dict[str, Any]],
) -> bool:
    """Publish the committed records with one aggregation. `kept`: see `_plan_kept_values`.

    Returns False if another node has published this run, or a newer one.
    """
    from pymongo.errors import OperationFailure

    query = {**match_run(collection, run.task, run.run), "shard": {"$in": list(run.shards)}}
    shards = await collection.database[POSITIONS].find(query).to_list()
    commit_ids = await _list_commit_ids(collection, run, shards)
    for shard in shards:
        await _write_held_documents(collection, shard)
    staged = get_staging_collection(collection, run.task, run.run)

    # If a run matches `late`, converting its `_id` to a number fails, and so does the whole aggregation.
    newer = {
        "state": {"$in": PUBLISHED_STATES},
        "$expr": {"$gt": [["$generation", "$run"], [run_document["generation"], run.run]]},
    }
    over = {"_id": run_document["_id"], "state": {"$nin": ["begun"]}}
    late = {"task": run.task, "collection": collection.name, "$or": [newer, over] if replaces else [over]}
    fails = {"$project": {"late": {"$toInt": "$_id"}}}
    merge = {"$merge": {"into": collection.name, "whenMatched": "replace"}}
    steps: list[dict[str, Any]] = [
        {"$match": {"mark": {"$in": commit_ids}}},
        *kept,
        {"$replaceWith": {"$mergeObjects": [{"_id": "$_id"}, "$record"]}},
        {"$unionWith": {"coll": RUNS, "pipeline": [{"$match": late}, fails]}},
        {"$out": collection.name} if replaces and not scope else merge,
    ]
    try:
        await staged.aggregate(steps)
    except OperationFailure as error:
        if error.code == CONVERSION_FAILURE:
            return False
        raise

    if scope and replaces:
        await staged.create_index("record._id")
        async for query in find_replaced(collection, scope, staged, "record._id", {"found.mark": {"$nin": commit_ids}}):
            if not await _delete_unless_late(collection, query, run_document["_id"], late):
                return False
    return True


async def _delete_unless_late(collection: Collection, query: dict[str, Any], run_id: str, late: dict[str, Any]) -> bool:
    """Delete documents, unless the run is `late`; return whether it was not.

    The update of the run makes the transaction conflict with a node that completes it.
    """
    runs = collection.database[RUNS]

    async def delete(session: Any) -> bool:
        touched = await runs.update_one({"_id": run_id}, {"$inc": {"deletes": 1}}, session=session)
        if not touched.matched_count or await runs.find_one(late, session=session):
            return False
        await collection.delete_many(query, session=session)
        return True

    if not await has_transactions(collection.database):
        return await delete(None)
    async with collection.database.client.start_session() as session:
        return await session.with_transaction(delete)


async def _write_held_documents(collection: Collection, shard: dict[str, Any]) -> None:
    """Write the documents that a group has committed with this position. It may have written some of them."""
    if shard.get("held"):
        await collection.bulk_write([build_operation(build_upsert(data, ["_id"])) for data in shard["held"]])
        await collection.database[POSITIONS].update_one({"_id": shard["_id"]}, {"$set": {"held": []}})


async def _list_commit_ids(collection: Collection, run: RunSummary, shards: Sequence[dict[str, Any]]) -> list[ObjectId]:
    """List the ids of all commits in the positions `shards`. Raises Retryable if committed records are missing."""
    commit_ids = [commit_id for shard in shards for commit_id in shard["marks"]]
    records = sum(shard["records"] for shard in shards)
    staging = get_staging_collection(collection, run.task, run.run)
    staged_count = await staging.count_documents({"mark": {"$in": commit_ids}})
    never_staged = sum(shard.get("unstaged", 0) for shard in shards)
    if staged_count + never_staged < records or (len(shards) < len(run.shards) and records < run.records):
        raise Retryable(
            f"rows that this run committed are missing: somebody has emptied a collection {INTERNAL_PREFIX}…; "
            f"{Phrase('resubmit')}",
            code="sink-lost",
        )
    return commit_ids


async def _drop_old_run(collection: Collection, run: dict[str, Any], *, replaces: bool) -> None:
    """Discard the leftovers of an older run. If the result then lacks its records, mark the run as dropped."""
    await get_staging_collection(collection, run["task"], run["run"]).drop()
    runs = collection.database[RUNS]
    query = {"_id": run["_id"]}
    if replaces or run["state"] == "complete":
        await runs.delete_one(query)
    else:
        await runs.update_one(query, {"$set": {"state": "dropped"}})


async def discard_run(collection: Collection, task: str, run: str) -> None:
    """Drop the staging collection of a run, unless its publish has begun. The new state keeps it from beginning."""
    unpublished = {"_id": _format_run_id(collection, task, run), "state": {"$nin": PUBLISHED_STATES}}
    update = await collection.database[RUNS].update_one(unpublished, {"$set": {"state": "dropped"}})
    if update.matched_count:
        await get_staging_collection(collection, task, run).drop()


def match_run(collection: Collection, task: str, run: Any) -> dict[str, Any]:
    """Match the documents of a run in `RUNS` or `POSITIONS`. `run`: its id, or a condition on it."""
    return {"task": task, "collection": collection.name, "run": run}


def build_run(collection: Collection, shard: SinkContext, state: str) -> dict[str, Any]:
    """Build the document of a shard's run in `RUNS`."""
    run = match_run(collection, shard.task, shard.run)
    return {
        "_id": _format_run_id(collection, shard.task, shard.run),
        **run,
        "generation": shard.generation,
        "state": state,
    }


def build_position(collection: Collection, shard: SinkContext, at: Checkpoint, records: int) -> dict[str, Any]:
    """Build the document of a shard in `POSITIONS`, without staged records."""
    return {
        "_id": format_position_id(collection, shard),
        **match_run(collection, shard.task, shard.run),
        "shard": shard.shard,
        "generation": shard.generation,
        "position": encode_position(at.position),
        "high": encode_position(at.max_cursor),
        "records": records,
        "marks": [],
    }


def format_position_id(collection: Collection, shard: SinkContext) -> str:
    return f"{shard.task} {collection.name} {shard.run} {shard.shard}"


def _format_run_id(collection: Collection, task: str, run: str) -> str:
    return f"{task} {run} {collection.name}"


def get_staging_collection(collection: Collection, task: str, run: str) -> Collection:
    digest = hashlib.blake2b(_format_run_id(collection, task, run).encode(), digest_size=8).hexdigest()
    return collection.database[f"{INTERNAL_PREFIX}staged_{digest}"]

"""Reports what the database still has of a task's runs; see `collect_node.plugin.Sink`.

`_collect_tasks` has one document for each task and collection: the task's identity, its last upsert run, and how many
documents the collection must at least have. That number reveals a collection that was dropped, emptied or restored
alone. Counting stops at `MAX_VERIFIED_ROWS`, so that it costs the same for any larger collection.
"""

import re
from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node._plugin.context import NO_SCOPE, Scope
from collect_node._plugin.data import MAX_VERIFIED_ROWS, SinkContent
from collect_node._plugin.tables import MAX_LISTED_WRITERS
from collect_node.plugin import Permanent, Position, RunSummary, SinkContext, SinkHistory
from collect_node.plurals import format_count
from plugins.mongodb.connection import Collection
from plugins.mongodb.scopes import TASKS, match_scope
from plugins.mongodb.staging import POSITIONS, PUBLISHED_STATES, RUNS, get_staging_collection, match_run


async def read_history(collection: Collection, task: str) -> SinkHistory:
    state = await read_state(collection, task)
    staged = await collection.database[RUNS].find_one(
        {"task": task, "collection": collection.name, "state": {"$in": PUBLISHED_STATES}},
        sort=[("generation", -1), ("run", -1)],
    )
    runs = [(last["generation"], last["run"]) for last in (staged, state.get("upserted")) if last]
    generation, run = max([*runs, tuple(state.get("bookmarked", (0, "")))])
    return SinkHistory(
        identity=state.get("identity", ""),
        generation=generation,
        run=run,
        bookmarks=state.get("bookmarks", ""),
    )


async def list_other_writers(collection: Collection, task: str) -> dict[str, str]:
    """Return `SinkHistory.others`. A task that has stored nothing but its identity has not written yet."""
    has_written = [{"min_documents": {"$gt": 0}}, {"shared": {"$exists": True}}]
    query = {"collection": collection.name, "task": {"$ne": task}, "$or": has_written}
    states = await collection.database[TASKS].find(query, limit=MAX_LISTED_WRITERS).to_list()
    if not (states and await collection.find_one({}, {"_id": 1})):
        return {}
    # One member stands for the tasks of a submission; see `receipts`.
    return {state.get("member") or state["task"]: state.get("identity", "") for state in states}


async def read_content(collection: Collection, task: str, scope: Scope = NO_SCOPE) -> SinkContent:
    documents = await _count_documents(collection, scope)
    state = await read_state(collection, task)
    known = documents if state.get("shared") is False else state.get("min_documents", 0)
    other = await collection.database[RUNS].find_one({"collection": collection.name, "task": {"$ne": task}})
    history = await read_history(collection, task)
    is_foreign = other is not None or documents > known or bool(documents and state.get("joined"))
    return SinkContent(history=history, has_records=bool(documents or state.get("pending")), is_foreign=is_foreign)


async def is_collection_shared(collection: Collection, task: str) -> bool:
    """Tell whether the collection may have documents from before this task, or from another task."""
    state = await read_state(collection, task)
    return bool(state.get("joined") or state.get("shared")) or await has_other_writer(collection, task)


async def has_other_writer(collection: Collection, task: str) -> bool:
    return await collection.database[TASKS].find_one({"collection": collection.name, "task": {"$ne": task}}) is not None


async def has_joined_collection(collection: Collection, task: str) -> bool:
    """Tell whether the collection had documents before the task's first run, and has not been emptied since."""
    stored = (await read_state(collection, task)).get("joined")
    has_documents = await collection.find_one({}, {"_id": 1}) is not None
    if not has_documents:
        is_joined = False
    elif stored is None:
        is_joined = not (await read_history(collection, task)).run
    else:
        is_joined = stored
    if is_joined != stored:
        await update_state(collection, task, {"$set": {"joined": is_joined}})
    return bool(is_joined)


async def refuse_case_twin(collection: Collection) -> None:
    """Raise Permanent if the collection is missing, and the user has one whose name differs only in case."""
    pattern = {"$regex": f"^{re.escape(collection.name)}$", "$options": "i"}
    names = await collection.database.list_collection_names(filter={"name": pattern})
    if collection.name in names:
        return
    for name in names:
        if not any([await collection.database[state].find_one({"collection": name}) for state in (TASKS, RUNS)]):
            raise Permanent(
                f"the collection {collection.name!r} would be created beside {name!r}, which differs only in case; "
                f"set collection = {name!r}, or create {collection.name!r} yourself if you want both",
                code="case-twin",
            )


async def take_over_collection(collection: Collection, task: str) -> None:
    """Forget the other tasks, and let the documents count as a run that is older than any other."""
    for name in (RUNS, TASKS):
        await collection.database[name].delete_many({"collection": collection.name, "task": {"$ne": task}})
    run = {**match_run(collection, task, "0"), "generation": 0, "state": "complete"}
    await collection.database[RUNS].replace_one({"_id": f"{task} 0 {collection.name}"}, run, upsert=True)
    await update_state(collection, task, {"$set": {"joined": False}})


async def write_identity(collection: Collection, task: str, identity: str) -> None:
    await update_state(collection, task, {"$set": {"identity": identity}})


async def record_published_count(collection: Collection, run: RunSummary, scope: Scope) -> None:
    """Record the present size of the collection. Also record an upsert, which has no document in `RUNS`."""
    change: dict[str, Any] = {"$set": {"min_documents": await _count_documents(collection, scope)}}
    if not await collection.database[RUNS].find_one(match_run(collection, run.task, run.run)):
        change["$max"] = {"upserted": {"generation": run.generation, "run": run.run}}
    await update_state(collection, run.task, change)


async def record_erasure(collection: Collection, task: str, scope: Scope, deleted: int) -> None:
    """Record whether an erasure has deleted most documents; see `Comparable.was_erased`."""
    if deleted and await _count_documents(collection, scope) <= deleted:
        await update_state(collection, task, {"$set": {"erased": True}})


async def was_erased(collection: Collection, task: str) -> bool:
    return bool((await read_state(collection, task)).get("erased"))


async def record_deletions(collection: Collection, documents: int) -> None:
    """Record that the sink deletes this many documents, so that no task takes them for lost."""
    await collection.database[TASKS].update_many(
        {"collection": collection.name}, {"$inc": {"min_documents": -documents}}
    )


async def verify_published(collection: Collection, task: str, scope: Scope, *, accept: bool) -> str:
    documents = await _count_documents(collection, scope)
    if accept:
        await update_state(collection, task, {"$set": {"min_documents": documents}})
        return ""
    expected = (await read_state(collection, task)).get("min_documents", 0)
    if documents < expected:
        count = format_count(documents, "document")
        if scope:
            count += f" of this {scope.noun}"
        return f"the collection {collection.name!r} has {count}, but had at least {expected:,}"
    return ""


async def restart_emptied_upsert(collection: Collection, context: SinkContext, scope: Scope) -> None:
    """Forget the positions of an upsert whose collection was dropped or emptied since it committed records.

    Call it before each shard, because the next commit fills the collection again and hides the loss. A wrong alarm only
    repeats upserts.
    """
    if context.mode != "upsert" or context.consumed or context.changes:
        return
    if not await collection.find_one(match_scope(scope), {"_id": 1}):
        committed = {**match_run(collection, context.task, context.run), "records": {"$gt": 0}}
        await collection.database[POSITIONS].delete_many(committed)


async def verify_shards(
    collection: Collection, context: SinkContext, shards: Sequence[str], *, discard: bool
) -> dict[str, Position]:
    """Return the positions of the shards that still have all their staged records."""
    run = match_run(collection, context.task, context.run)
    positions = collection.database[POSITIONS]
    stored = await positions.find({**run, "shard": {"$in": list(shards)}}).to_list()

    damaged = []
    if marks := [mark for shard in stored for mark in shard["marks"]]:
        steps: list[dict[str, Any]] = [
            {"$match": {"mark": {"$in": marks}}},
            {"$group": {"_id": "$shard", "count": {"$sum": 1}}},
        ]
        groups = await get_staging_collection(collection, context.task, context.run).aggregate(steps)
        staged = {group["_id"]: group["count"] async for group in groups}
        # Look at the run afterwards: a publish that is complete has dropped the staging collection.
        if not await collection.database[RUNS].find_one({**run, "state": "complete"}):
            damaged = [shard["shard"] for shard in stored if staged.get(shard["shard"], 0) < shard["records"]]

    if damaged and discard:  # their staged records lose their marks, and are never published
        await positions.delete_many({**run, "shard": {"$in": damaged}})
    return {shard["shard"]: msgspec.json.decode(shard["position"]) for shard in stored if shard["shard"] not in damaged}


async def _count_documents(collection: Collection, scope: Scope = NO_SCOPE) -> int:
    return await collection.count_documents(match_scope(scope), limit=MAX_VERIFIED_ROWS)


def format_state_id(collection: Collection, task: str) -> str:
    return f"{task} {collection.name}"


async def read_state(collection: Collection, task: str) -> dict[str, Any]:
    return await collection.database[TASKS].find_one({"_id": format_state_id(collection, task)}) or {}


async def update_state(collection: Collection, task: str, change: dict[str, Any]) -> None:
    change = {**change, "$setOnInsert": {"task": task, "collection": collection.name}}
    await collection.database[TASKS].update_one({"_id": format_state_id(collection, task)}, change, upsert=True)

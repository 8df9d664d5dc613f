"""Orders the runs that upsert into a collection, and finds the documents that a full run has not seen.

A run notes itself in `_collect_tasks`, and then marks the positions of older runs as superseded. Each commit updates
its own position, so an older run cannot commit any more, and the shards of one run do not wait for each other.

With `on_delete`, `_collect_keys` has each key that the task has written, with the last run that had it. A full run
deletes or marks the documents of the other runs' keys. So documents from elsewhere stay, and none gets a version field.
Another task that overwrites a document marks its key, so that the document stays.
A run that starts over records its keys in any case, to delete all other documents. In a collection that
has documents from elsewhere, it can only count them.
"""

import datetime as dt
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from collect_node._plugin.context import Scope
from collect_node._plugin.outcomes import STALE_ROWS
from collect_node._plugin.runs import rank_run, require_current_run
from collect_node._plugin.tables import (
    DELETED_AT,
    OnDelete,
    explain_missed_deletes,
    explain_overwritten_rows,
    explain_untracked_rows,
)
from collect_node.plugin import PluginContext, RunSummary, SinkContext
from collect_node.plurals import format_count
from plugins.mongodb.connection import Collection, has_transactions
from plugins.mongodb.indexes import ensure_index
from plugins.mongodb.scopes import DELETE_CHUNK, TASKS, match_scope
from plugins.mongodb.staging import POSITIONS, RUNS, match_run
from plugins.mongodb.upserts import Upsert, build_upsert, match_key
from plugins.mongodb.values import RAW_OPTIONS
from plugins.mongodb.verify import is_collection_shared, read_content, read_history, record_deletions
from plugins.shared.tables.names import INTERNAL_PREFIX

KEYS = f"{INTERNAL_PREFIX}keys"


def _match_task(collection: Collection, task: str) -> dict[str, Any]:
    return {"_id": f"{task} {collection.name}"}


async def require_newest_run(collection: Collection, context: SinkContext) -> Any:
    """Return the generation and id of the last run that has opened the collection. Raises Permanent if it is newer."""
    state = await collection.database[TASKS].find_one(_match_task(collection, context.task)) or {}
    opened = state.get("opened")
    require_current_run((context.generation, context.run), opened)
    return opened


async def fence_older_runs(collection: Collection, context: SinkContext) -> None:
    """Shut out older runs. Call it after the position of the shard exists, so that a newer run finds that."""
    tasks = collection.database[TASKS]
    task = _match_task(collection, context.task)
    own = [context.generation, context.run]
    await tasks.update_one(task, {"$setOnInsert": {"task": context.task, "collection": collection.name}}, upsert=True)
    while (opened := await require_newest_run(collection, context)) != own:
        await tasks.update_one({**task, "opened": opened}, {"$set": {"opened": own}})

    positions = collection.database[POSITIONS]
    others = positions.find({**match_run(collection, context.task, {"$ne": context.run}), "superseded": None})
    rank = rank_run(context.generation, context.run)
    if older := [shard["_id"] async for shard in others if rank_run(shard.get("generation", 0), shard["run"]) < rank]:
        await positions.update_many({"_id": {"$in": older}}, {"$set": {"superseded": True}})


async def lower_fence(collection: Collection, task: str) -> None:
    """Undo `fence_older_runs` for a generation that was never published."""
    history = await read_history(collection, task)
    unpublished = {**_match_task(collection, task), "opened.0": {"$gt": history.generation}}
    change = {"$set": {"opened": [history.generation, history.run]}, "$unset": {"refresh": ""}}
    await collection.database[TASKS].update_one(unpublished, change)


async def track_refresh(collection: Collection, context: SinkContext) -> bool:
    """Return whether the task is starting over. That is noted, because it lasts until a run is published completely."""
    tasks = collection.database[TASKS]
    task = _match_task(collection, context.task)
    if context.generation > (await read_history(collection, context.task)).generation:
        # Only the first shard can tell whether somebody else has added documents, because the run adds some too.
        is_foreign = (await read_content(collection, context.task)).is_foreign
        change = {"$set": {"refresh": context.generation, "refreshes_foreign": is_foreign}}
        await tasks.update_one({**task, "refresh": {"$ne": context.generation}}, change)
    return await tasks.find_one({**task, "refresh": context.generation}) is not None


async def forget_lost_writers(collection: Collection, task: str) -> None:
    """If a collection was dropped or emptied, forget its other tasks. New documents would hide the loss from them."""
    if await collection.find_one({}, {"_id": 1}):
        return

    database = collection.database
    others = {"collection": collection.name, "task": {"$ne": task}, "min_documents": {"$gt": 0}}
    tasks = await database[TASKS].distinct("task", others)
    # Look again: one of these tasks may have just written its first documents.
    if tasks and not await collection.find_one({}, {"_id": 1}):
        for name in (POSITIONS, KEYS, RUNS, TASKS):
            await database[name].delete_many(
                {"collection": collection.name, "task": {"$in": tasks}, "state": {"$ne": "open"}}
            )


async def mark_overwritten_keys(
    collection: Collection, run: SinkContext, upserts: Sequence[Upsert], session: Any
) -> None:
    """Tell the other tasks that they have not written these documents last. With another key, that holds for all."""
    keys = collection.database[KEYS]
    fields = " ".join(run.key)
    for task in await keys.distinct("task", {"collection": collection.name, "task": {"$ne": run.task}}):
        owner = {"collection": collection.name, "task": task}
        ids = [{**owner, "fields": fields, "key": upsert.key} for upsert in upserts]
        query = {"$or": [{"_id": {"$in": ids}}, {**owner, "fields": {"$ne": fields}}]}
        await keys.update_many(query, {"$set": {"overwritten": True}}, session=session)


class SeenKeys:
    """The keys that a task has written into a collection. `key`: their fields."""

    def __init__(self, collection: Collection, task: str, key: Sequence[str]) -> None:
        self._collection = collection
        self._key = key
        self._keys: Any = collection.database[KEYS].with_options(codec_options=RAW_OPTIONS)
        self._owner = {"collection": collection.name, "task": task, "fields": " ".join(key)}

    async def create_index(self) -> None:
        await ensure_index(self._keys, [*self._owner, "run"])

    async def record_keys(self, upserts: Sequence[Upsert], run: str, session: Any) -> None:
        from pymongo import ReplaceOne

        seen = {**self._owner, "run": run}
        ids = ({**self._owner, "key": upsert.key} for upsert in upserts)
        await self._keys.bulk_write([ReplaceOne({"_id": key}, seen, upsert=True) for key in ids], session=session)

    async def adopt_keys(self, upserts: Sequence[Upsert]) -> None:
        """Record the keys that a repair writes. A known key keeps its run, which may be in progress."""
        from pymongo import UpdateOne

        new = {"$setOnInsert": {**self._owner, "run": ""}}
        ids = ({**self._owner, "key": upsert.key} for upsert in upserts)
        await self._keys.bulk_write([UpdateOne({"_id": key}, new, upsert=True) for key in ids])

    async def is_always_tracked(self) -> bool:
        """Tell whether runs without `on_delete` record their keys too."""
        task = _match_task(self._collection, self._owner["task"])
        return await self._collection.database[TASKS].find_one({**task, "always_tracks": True}) is not None

    async def track_all_runs(self, context: PluginContext, *, has_untracked_rows: bool) -> None:
        """See `DeletesByKey.track_keys`."""
        if await self.is_always_tracked():
            return
        task = self._owner["task"]
        tasks = self._collection.database[TASKS]
        state = await tasks.find_one({**_match_task(self._collection, task), "opened": {"$exists": True}})
        is_incomplete = has_untracked_rows or not await self._keys.find_one(self._owner)
        if state and is_incomplete:
            if context.scope or not await is_collection_shared(self._collection, task):
                await self.adopt_documents(context.scope)
            elif "min_documents" in state:  # it has published a run
                context.report(explain_untracked_rows(f"the collection {self._collection.name!r}"))
        await tasks.update_one(_match_task(self._collection, task), {"$set": {"always_tracks": True}})

    async def adopt_documents(self, scope: Scope) -> None:
        raw: Any = self._collection.with_options(codec_options=RAW_OPTIONS)
        has_key = {field: {"$exists": True} for field in self._key}
        async with raw.find({"$and": [has_key, match_scope(scope), {DELETED_AT: None}]}, list(self._key)) as cursor:
            while documents := await cursor.to_list(DELETE_CHUNK):
                await self.adopt_keys([build_upsert(document.raw, self._key) for document in documents])

    async def build_own_filters(self, unseen_by: str) -> AsyncGenerator[dict[str, Any], None]:
        """Yield filters that together find the documents of `DeletesByKey.read_own_keys`."""
        is_collated = "collation" in await self._collection.options()
        own: dict[str, Any] = {**self._owner, "overwritten": None}
        if unseen_by:
            own["run"] = {"$ne": unseen_by}
        async with self._keys.find(own) as cursor:
            while keys := await cursor.to_list(DELETE_CHUNK):
                yield {"$or": [match_key(key["_id"]["key"], is_collated=is_collated) for key in keys]}

    async def delete_documents(self, run: SinkContext, documents: Sequence[Any], *, is_soft: bool) -> int:
        """Delete or mark each of these raw documents that the task has written last, and count them."""
        await require_newest_run(self._collection, run)
        keyed = [document for document in documents if all(field in document for field in self._key)]
        ids = [{**self._owner, "key": build_upsert(document.raw, self._key).key} for document in keyed]
        own = {"_id": {"$in": ids}, "overwritten": None}
        count: int = await self._keys.count_documents(own)
        await self._sweep_documents(run, own, is_soft=is_soft)
        return count

    async def apply_on_delete(self, run: RunSummary, on_delete: OnDelete, context: PluginContext) -> None:
        """Sweep after a complete full run. If `on_delete` is new to the task, report the documents that it misses."""
        tasks = self._collection.database[TASKS]
        task = _match_task(self._collection, run.task)
        if on_delete != "keep":
            if not (run.replaces and run.complete):
                return
            overwritten = {**self._owner, "run": {"$ne": run.run}, "overwritten": True}
            if (await self._keys.delete_many(overwritten)).deleted_count:
                context.report(explain_overwritten_rows(f"the collection {self._collection.name!r}"))

            unseen = {**self._owner, "run": {"$ne": run.run}}
            await self._sweep_documents(run, unseen, is_soft=on_delete == "soft_delete")
            state = await tasks.find_one(task) or {}
            has_published = "min_documents" in state
            if has_published and state.get("on_delete") != on_delete and "refresh" not in state:
                await self._report_missed_deletes(run, on_delete, context)
        await tasks.update_one(task, {"$set": {"on_delete": on_delete}})

    async def ends_refresh(self, run: RunSummary) -> bool:
        """Tell whether this is the first complete run since the task has started over."""
        task = {**_match_task(self._collection, run.task), "refresh": run.generation}
        return run.complete and await self._collection.database[TASKS].find_one(task) is not None

    async def finish_refresh(self, run: RunSummary, on_delete: OnDelete, context: PluginContext) -> None:
        """Delete or mark the documents that a run which `ends_refresh` has not written, or else report them."""
        tasks = self._collection.database[TASKS]
        task = {**_match_task(self._collection, run.task), "refresh": run.generation}
        state = await tasks.find_one(task) or {}
        is_shared = not context.scope and (
            state.get("refreshes_foreign", True) or await is_collection_shared(self._collection, run.task)
        )
        kept = await self._count_unseen(run, on_delete, context.scope)

        # In a shared collection, the documents are the others' unless this task has left some there unswept.
        may_have_own = "upserted" in state and on_delete == "keep"
        if kept > 0 and run.replaces and not is_shared:
            await self.adopt_documents(context.scope)
            unseen = {**self._owner, "run": {"$lt": run.run}}
            await self._sweep_documents(run, unseen, is_soft=on_delete == "soft_delete")
        elif kept > 0 and may_have_own:
            problem = (
                f"the collection {self._collection.name!r} keeps {format_count(kept, 'document')} that this run did "
                "not copy, because documents from elsewhere cannot be told from those that the source has deleted. "
                "Only a refresh reports them"
            )
            remedy = ("delete the latter, or if nothing else writes there, empty the collection and ", context.refresh)
            context.report(STALE_ROWS.attach(problem, remedy))

        await tasks.update_one(task, {"$unset": {"refresh": "", "refreshes_foreign": ""}})
        if on_delete == "keep" and not await self.is_always_tracked():
            await self._keys.delete_many(self._owner)

    async def _count_unseen(self, run: RunSummary, on_delete: OnDelete, scope: Scope) -> int:
        live = {DELETED_AT: None} if on_delete == "soft_delete" else {}
        documents = await self._collection.count_documents({**live, **match_scope(scope)})
        seen: int = await self._keys.count_documents({**self._owner, "run": {"$gte": run.run}})
        return documents - seen

    async def _report_missed_deletes(self, run: RunSummary, on_delete: OnDelete, context: PluginContext) -> None:
        if (missed := await self._count_unseen(run, on_delete, context.scope)) > 0:
            has_all_keys = await self.is_always_tracked()
            is_shared = await is_collection_shared(self._collection, run.task)
            remedy = "" if is_shared else f"empty the collection and {context.refresh}"
            place = f"the collection {self._collection.name!r}"
            context.report(explain_missed_deletes(place, missed, remedy, has_all_keys=has_all_keys))

    async def _sweep_documents(self, run: RunSummary | SinkContext, unseen: dict[str, Any], *, is_soft: bool) -> None:
        """Delete or mark the documents whose keys match `unseen`. If a newer run has begun, it is left to that run."""
        from pymongo import DeleteOne, UpdateOne

        database = self._collection.database
        is_collated = "collation" in await self._collection.options()
        newest = {**_match_task(self._collection, run.task), "opened": [run.generation, run.run]}
        mark = {"$set": {DELETED_AT: dt.datetime.now(dt.UTC)}}

        async def sweep_chunk(session: Any) -> bool:
            ids = [key["_id"] async for key in self._keys.find(unseen, limit=DELETE_CHUNK, session=session)]
            if not (ids and await database[TASKS].find_one(newest, session=session)):
                return False
            queries = [match_key(key["key"], is_collated=is_collated) for key in ids]
            writes: list[Any] = [UpdateOne(query, mark) if is_soft else DeleteOne(query) for query in queries]
            await record_deletions(self._collection, 0 if is_soft else len(writes))
            await self._collection.bulk_write(writes, session=session)
            await self._keys.delete_many({"_id": {"$in": ids}}, session=session)
            return True

        is_atomic = await has_transactions(database)
        async with database.client.start_session() as session:
            has_more = True
            while has_more:
                if is_atomic:
                    has_more = await session.with_transaction(sweep_chunk)
                else:
                    has_more = await sweep_chunk(None)


async def erase_keys(collection: Collection, field: str, conditions: Sequence[dict[str, Any]], task: str) -> None:
    """Forget the keys that have an erased value. A scope has its key inside `_id`."""
    paths = (f"_id.key.{field}", f"_id.key._id.{field}")
    erased = [{path: condition} for path in paths for condition in conditions]
    await collection.database[KEYS].delete_many({"collection": collection.name, "task": task, "$or": erased})

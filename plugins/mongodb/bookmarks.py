"""Stores the bookmarks of a task in its document of `_collect_tasks`, with a compare-and-set.

The aggregation that publishes staged records cannot be part of a transaction. So the update of the bookmarks is the
commit: it also names the run as `pending`, and any later writer of the task publishes that run before it goes on.
An upsert stores its bookmark after its documents, so a crash in between only repeats upserts.
"""

from collections.abc import Awaitable, Callable

import msgspec
from msgspec.structs import replace

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.runs import require_current_run
from collect_node.plugin import RunSummary
from plugins.mongodb.connection import Collection
from plugins.mongodb.scopes import TASKS


class BookmarkStore:
    """The bookmarks of one task in one collection. `publish`: moves the staged records of a run; idempotent."""

    def __init__(self, collection: Collection, task: str, publish: Callable[[RunSummary], Awaitable[None]]) -> None:
        self._tasks = collection.database[TASKS]
        self._own = {"_id": f"{task} {collection.name}"}
        self._fields = {"task": task, "collection": collection.name}
        self._publish = publish

    async def commit_run(self, run: RunSummary, *, is_staged: bool, replaces: bool = False) -> None:
        """Store the bookmarks after a run. `replaces`: it also removes those of the collection's other tasks.

        Raises Permanent if the cursor has moved, or if a newer run may have discarded the staged records.
        """
        has_cursor = run.bookmark is not None and run.bookmark.after is not None
        pending = msgspec.json.encode(replace(run, bookmark=None)).decode() if is_staged and has_cursor else None

        while True:
            state = await self._tasks.find_one(self._own) or {}
            stored = state.get("bookmarks")
            bookmarks = advance_bookmarks(stored or "", run)
            if bookmarks == (stored or ""):
                break

            require_current_run((run.generation, run.run), state.get("bookmarked"))
            if not state:
                await self._tasks.update_one(self._own, {"$setOnInsert": self._fields}, upsert=True)
            # Publish the pending run before its note is overwritten, unless this run replaces its documents: with the
            # whole collection (`replaces`), or with the earlier runs of this task (`run.replaces`).
            if state.get("pending") and not (replaces or run.replaces):
                await self.finish_pending_run()
            change = {"$set": {"bookmarks": bookmarks, "bookmarked": [run.generation, run.run], "pending": pending}}
            if (await self._tasks.update_one({**self._own, "bookmarks": stored}, change)).matched_count:
                break

        if replaces:
            others = {**self._fields, "task": {"$ne": run.task}}
            await self._tasks.update_many(others, {"$unset": {"bookmarks": "", "pending": ""}})

    async def finish_pending_run(self) -> None:
        if pending := (await self._tasks.find_one(self._own, {"pending": 1}) or {}).get("pending"):
            await self._publish(msgspec.json.decode(pending, type=RunSummary))
            await self._tasks.update_one({**self._own, "pending": pending}, {"$unset": {"pending": ""}})

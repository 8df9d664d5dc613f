"""Stores and looks up the marks of a collection; see `plugins.shared.tables.row_marks`.

They are in the task's document of `_collect_tasks`: in `marks`, and by shard in `candidates`.
"""

import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any

from collect_node._plugin.context import NO_SCOPE
from collect_node._plugin.data import MAX_VERIFIED_ROWS
from collect_node.plugin import RunSummary
from plugins.mongodb import verify
from plugins.mongodb.connection import Collection
from plugins.mongodb.copies import list_bson_forms
from plugins.mongodb.incremental import find_present_maximum
from plugins.mongodb.scopes import TASKS
from plugins.mongodb.secondaries import Reader
from plugins.shared.tables.row_marks import (
    PUBLISHED_MARKS,
    RowCheck,
    RowMark,
    RowState,
    confirm_marks,
    decode_marks,
    drop_touched_marks,
    encode_marks,
    list_candidates,
)


@dataclasses.dataclass
class CollectionMarks:
    """The marks of one task in one collection. The rows of sites have none."""

    collection: Collection
    task: str

    async def write_candidates(self, shard: str, marks: Sequence[RowMark]) -> None:
        field = f"candidates.{shard.encode().hex()}"  # the key of a shard may have a dot
        await verify.update_state(self.collection, self.task, {"$set": {field: encode_marks(marks)}})

    async def publish_marks(self, run: RunSummary) -> None:
        """Replace the candidates of the shards by the marks of the collection. Its count must be recorded already."""
        state = await verify.read_state(self.collection, self.task)
        texts = {**state.get("candidates", {}), PUBLISHED_MARKS: state.get("marks", "")}
        if not any(texts.values()):
            return

        candidates = list_candidates({shard: decode_marks(text) for shard, text in texts.items()}, run.generation)
        if not run.key and state["min_documents"] >= MAX_VERIFIED_ROWS:  # an upsert always has an index
            indexed = await self._list_indexed_fields()
            candidates = [mark for mark in candidates if not indexed.isdisjoint(mark.key)]
        marks = encode_marks(confirm_marks(candidates, await self._look_up(candidates)))
        await verify.update_state(self.collection, self.task, {"$set": {"marks": marks}, "$unset": {"candidates": ""}})

    async def check_rows(self, generation: int) -> RowCheck:
        collection = self.collection
        state = await verify.read_state(collection, self.task)
        marks = [mark for mark in decode_marks(state.get("marks", "")) if mark.generation == generation]
        states = await self._look_up(marks)
        stored_value = None
        if states[:1] == ["changed"]:
            stored_value = await find_present_maximum(
                Reader(collection), self._match_key(marks[0]), marks[0].field, time.time()
            )

        has_other_writer = await verify.has_other_writer(collection, self.task)
        counted = state.get("min_documents", MAX_VERIFIED_ROWS)
        has_added_rows = counted < MAX_VERIFIED_ROWS and await collection.estimated_document_count() > counted
        return RowCheck(
            loss=await verify.verify_published(collection, self.task, NO_SCOPE, accept=False),
            has_rows=await collection.find_one({}, {"_id": 1}) is not None,
            has_added_rows=has_added_rows,
            is_uncounted=counted >= MAX_VERIFIED_ROWS,
            marks=tuple(states),
            marked_value=marks[0].value if marks else None,
            stored_value=stored_value,
            is_shared=await verify.is_collection_shared(collection, self.task),
            has_other_writer=has_other_writer,
        )

    @contextlib.asynccontextmanager
    async def track_marked_rows(self, *, may_delete: bool = True) -> AsyncIterator[None]:
        """Drop the marks of the documents that the block deletes or changes, also those of other tasks."""
        tasks = self.collection.database[TASKS]
        query: dict[str, Any] = {"collection": self.collection.name, "marks": {"$exists": True}}
        states = await tasks.find(query, {"marks": 1}).to_list() if may_delete else []
        before = [await self._look_up(decode_marks(state["marks"])) for state in states]
        yield
        for state, old in zip(states, before, strict=True):
            marks = decode_marks(state["marks"])
            kept = drop_touched_marks(marks, old, await self._look_up(marks))
            if kept != marks:
                await tasks.update_one(state, {"$set": {"marks": encode_marks(kept)}})

    async def _look_up(self, marks: Sequence[RowMark]) -> list[RowState]:
        return [await self._look_up_mark(mark) for mark in marks]

    async def _look_up_mark(self, mark: RowMark) -> RowState:
        key = self._match_key(mark)
        is_in_key = mark.value is None or mark.field in mark.key
        has_value = {} if is_in_key else {mark.field: {"$in": list_bson_forms(mark.value, numbers=True)}}
        if await self.collection.find_one(key | has_value, {"_id": 1}):
            return "present"
        return "changed" if await self.collection.find_one(key, {"_id": 1}) else "missing"

    def _match_key(self, mark: RowMark) -> dict[str, Any]:
        return {field: {"$in": list_bson_forms(value, numbers=True)} for field, value in mark.key.items()}

    async def _list_indexed_fields(self) -> set[str]:
        """List the fields with which an index begins."""
        return {index["key"][0][0] for index in (await self.collection.index_information()).values()}

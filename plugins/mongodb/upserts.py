"""Writes documents by key. The later version wins, and the fields that the task has never written keep their values.

`_collect_fields` lists the top-level fields that each task has written into each collection. A name is stored before
the first document that has it. If a record lacks such a field, its document loses it.
"""

import dataclasses
import datetime as dt
import re
from collections.abc import Collection as Names
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import bson
from bson.raw_bson import RawBSONDocument

from collect_node._data import ordering
from collect_node._plugin.changes import CHANGE, CHANGED_AT
from collect_node._plugin.evolution import build_twin_error
from collect_node._plugin.tables import DELETED_AT, check_added_values
from collect_node.plugin import PluginContext, Record
from plugins.mongodb.connection import Collection
from plugins.mongodb.scopes import SOURCE_ID, TASKS, match_scope
from plugins.mongodb.values import JSON_OPTIONS, RAW_OPTIONS
from plugins.shared.tables.names import INTERNAL_PREFIX

FIELDS = f"{INTERNAL_PREFIX}fields"
KEYS_PER_QUERY = 2000
SAMPLED_DOCUMENTS = 100
"""How many documents are searched for a field whose name differs only in case from a new one."""
ADDED_FIELDS = frozenset({"_id", SOURCE_ID, DELETED_AT, CHANGE, CHANGED_AT})


class Upsert(NamedTuple):
    """A `document`, and the values of its `key` by field."""

    key: dict[str, Any]
    document: RawBSONDocument


def build_upsert(data: bytes, key: Sequence[str]) -> Upsert:
    document = RawBSONDocument(data, RAW_OPTIONS)
    return Upsert({field: document[field] for field in key}, document)


def match_key(key: Mapping[str, Any], *, is_collated: bool = False) -> dict[str, Any]:
    """Match a key with `$eq`: an object in a record is a value, never an operator.

    `is_collated`: the collection may take "a" for "A". A regular expression ignores its collation.
    """
    query = {field: {"$eq": value} for field, value in key.items()}
    for field, value in key.items():
        if is_collated and isinstance(value, str):
            query[field]["$regex"] = r"\A" + re.escape(value).replace("\0", r"\x00") + r"\z"
    return query


def match_upserts(upserts: Sequence[Upsert]) -> Iterator[dict[str, Any]]:
    """Yield filters that together match at least the documents with these keys."""
    for start in range(0, len(upserts), KEYS_PER_QUERY):
        keys = [upsert.key for upsert in upserts[start : start + KEYS_PER_QUERY]]
        if any(isinstance(value, RawBSONDocument | bson.Regex) for key in keys for value in key.values()):
            yield {"$or": list(map(match_key, keys))}  # `$in` could take them for operators
        else:
            yield {field: {"$in": [key[field] for key in keys]} for field in keys[0]}


def match_filled(name: str) -> dict[str, Any]:
    """Match the documents with a value in a top-level field. A plain filter would take a dot for a path."""
    if name and "." not in name:
        return {"$or": [{name: {"$ne": None}}, {name: {"$type": "array"}}]}
    values = {"$map": {"input": {"$objectToArray": select_fields([name])}, "in": {"$ne": ["$$this.v", None]}}}
    return {"$expr": {"$anyElementTrue": [values]}}


def select_fields(names: Sequence[str], document: Any = "$$ROOT") -> dict[str, Any]:
    """Build the expression for a document with only these fields. Their names may have dots."""
    is_listed = {"$in": ["$$this.k", {"$literal": list(names)}]}
    return {"$arrayToObject": {"$filter": {"input": {"$objectToArray": document}, "cond": is_listed}}}


def identify_field(collection: Collection, task: str, name: str) -> dict[str, str]:
    """Return the `_id` in `FIELDS` which says that a task writes a field."""
    return {"task": task, "collection": collection.name, "field": name}


async def list_stored_fields(collection: Collection, selection: Mapping[str, Any], session: Any = None) -> set[str]:
    """List the top-level fields of the documents that pass `selection`, a step of an aggregation."""
    shape = {"$map": {"input": {"$objectToArray": "$$ROOT"}, "in": "$$this.k"}}
    shapes = await collection.aggregate([selection, {"$group": {"_id": shape}}], session=session, allowDiskUse=True)
    return {name async for shape in shapes for name in shape["_id"]}


@dataclasses.dataclass(eq=False)
class UpsertCollection:
    """A collection into which a task writes."""

    collection: Collection
    task: str
    context: PluginContext

    def __post_init__(self) -> None:
        self._written = set(ADDED_FIELDS)
        self._is_collated: bool | None = None

    def _identify_field(self, name: str) -> dict[str, str]:
        return identify_field(self.collection, self.task, name)

    async def read_written_fields(self) -> set[str] | None:
        """Return the fields that the task has ever written, or None if it has never written to the collection."""
        own = {"_id.task": self.task, "_id.collection": self.collection.name}
        names = {claim["_id"]["field"] async for claim in self.collection.database[FIELDS].find(own)}
        return {*names, *ADDED_FIELDS} if names else None

    async def refuse_case_twin_fields(self, names: Names[str]) -> None:
        """Raise Permanent if the documents of the user spell one of these fields in another case."""
        stored = await list_stored_fields(self.collection, {"$limit": SAMPLED_DOCUMENTS})
        new = {name.casefold(): name for name in names if name not in stored}
        twins = {name for name in stored if name.casefold() in new and name not in names}
        if twins:
            # A spelling that the task itself has written earlier is not the user's.
            twins -= await self.read_written_fields() or set()
        if twins:
            raise build_twin_error("field", new[min(twins).casefold()], min(twins))

    async def _protect_added_values(self, names: Names[str]) -> None:
        """Apply `check_added_values`. It reads the collection once for each batch that has a new field."""
        # `is_own`: the task has written all documents. A scope (such as a site) looks only at its own.
        is_own = bool(self.context.scope)
        if not is_own:
            tasks = self.collection.database[TASKS]
            own = await tasks.find_one({"_id": f"{self.task} {self.collection.name}"}) or {}
            if not (own.get("min_documents") or own.get("mirrored")):  # the task has not written here before
                return

            # `joined` and `shared` both say that the collection had documents from elsewhere when the task came.
            is_only_writer = await tasks.count_documents({"collection": self.collection.name}, limit=2) == 1
            has_joined = own.get("joined") or own.get("shared")
            # A mirror protects the user's fields even then.
            is_own = is_only_writer and bool(own.get("mirrored") or not has_joined)

        written = await self.read_written_fields()
        if written is None and (self.context.scope or not is_own):
            return

        new = set(names) - (written or set())
        documents = self.collection.with_options(codec_options=RAW_OPTIONS)
        scope = match_scope(self.context.scope)
        while new:
            document = await documents.find_one({**scope, "$or": list(map(match_filled, new))})
            if document is None:
                return
            written = await self.read_written_fields() or set()  # another shard may have begun to write them
            filled = {name for name in new - written if name in document and document[name] is not None}
            check_added_values(f"the collection {self.collection.name!r}", filled, self.context.report, is_own=is_own)
            if new.isdisjoint(written | filled):
                return
            new -= written | filled

    async def claim_fields(self, records: Sequence[Record], *, replaces: bool = False, appends: bool = False) -> None:
        """Store that the task writes the fields of these records. Call it outside of transactions.

        Raises Permanent as `refuse_case_twin_fields` does, unless the run `replaces` the stored documents. Also raises
        it as `check_added_values` does, unless the run only `appends` to them.
        """
        from pymongo import ReplaceOne

        if self._is_collated is None:
            self._is_collated = "collation" in await self.collection.options()
        if names := set[str]().union(*records) - self._written:
            if not (replaces or self.context.scope):  # the fields of one scope must not stop the others
                await self.refuse_case_twin_fields(names)
            if not appends:
                await self._protect_added_values(names)
            claims: list[Any] = [ReplaceOne({"_id": self._identify_field(name)}, {}, upsert=True) for name in names]
            await self.collection.database[FIELDS].bulk_write(claims, ordered=False)
            self._written |= names

    async def find_other_fields(self, query: Mapping[str, Any], session: Any = None) -> list[str]:
        """List the fields of the matching documents that the task has never written."""
        names = await list_stored_fields(self.collection, {"$match": query}, session) - self._written
        if names:
            stored = self.collection.database[FIELDS].find({"_id": {"$in": list(map(self._identify_field, names))}})
            self._written |= {claim["_id"]["field"] async for claim in stored}
        return sorted(names - self._written)

    async def build_operations(self, writes: Sequence[Any], session: Any) -> list[Any]:
        """Turn each `Upsert` among some writes into an operation for `bulk_write`."""
        kept: set[str] = set()
        for query in match_upserts([write for write in writes if isinstance(write, Upsert)]):
            kept.update(await self.find_other_fields(query, session))
        is_collated = bool(self._is_collated)
        return [
            build_operation(write, kept, is_collated=is_collated) if isinstance(write, Upsert) else write
            for write in writes
        ]

    async def build_removals(self, keys: Sequence[Mapping[str, Any]], *, is_soft: bool) -> list[Any]:
        """Return the operations that delete the documents with these keys, or that mark them."""
        from pymongo import DeleteOne, UpdateOne

        await self.claim_fields([])
        queries = [match_key(key, is_collated=bool(self._is_collated)) for key in keys]
        mark = {"$set": {DELETED_AT: dt.datetime.now(dt.UTC)}}
        return [UpdateOne(query | {DELETED_AT: None}, mark) if is_soft else DeleteOne(query) for query in queries]

    async def may_have_keys(self, upserts: Sequence[Upsert]) -> bool:
        return any([await self.collection.count_documents(query, limit=1) for query in match_upserts(upserts)])

    async def find_outdated(self, upserts: Sequence[Upsert], version_field: str) -> list[int]:
        """Return the indexes of the upserts whose stored document has a higher value in `version_field`."""
        stored: dict[tuple[Any, ...], Any] = {}
        documents: Any = self.collection.with_options(codec_options=JSON_OPTIONS)
        for query in match_upserts(upserts):
            async for document in documents.find(query):
                stored[_freeze_key(document, upserts[0].key)] = ordering.get_field(document, version_field)
        outdated = []
        for index, upsert in enumerate(upserts):
            document = bson.decode(upsert.document.raw, JSON_OPTIONS)
            new = ordering.to_sort_key(ordering.get_field(document, version_field))
            old = ordering.to_sort_key(stored.get(_freeze_key(document, upsert.key)))
            if new is not None and old is not None and new < old:
                outdated.append(index)
        return outdated


async def find_existing(collection: Collection, upserts: Mapping[int, Upsert]) -> list[int]:
    """Return the numbers of the documents whose `_id`, which is their key, the collection has."""
    documents: Any = collection.with_options(codec_options=JSON_OPTIONS)
    stored = set()
    for query in match_upserts(list(upserts.values())):
        stored |= {_freeze_key(document, ["_id"]) async for document in documents.find(query, {"_id": 1})}
    keys = {number: bson.decode(bson.encode(upsert.key), JSON_OPTIONS) for number, upsert in upserts.items()}
    return [number for number, key in keys.items() if _freeze_key(key, ["_id"]) in stored]


def build_operation(upsert: Upsert, kept: Names[str] = (), *, is_collated: bool = False) -> Any:
    """Build the operation that replaces a document, except for the fields `kept`. `$set` would sort the fields."""
    from pymongo import ReplaceOne, UpdateOne

    query = match_key(upsert.key, is_collated=is_collated)
    if not kept:
        return ReplaceOne(query, upsert.document, upsert=True)
    parts = [{"_id": "$_id"}, {"$literal": upsert.document}, select_fields(list(kept))]
    return UpdateOne(query, [{"$replaceWith": {"$mergeObjects": parts}}], upsert=True)


def _freeze_key(document: Mapping[str, Any], key: Names[str]) -> tuple[Any, ...]:
    values = map(document.get, key)
    return tuple(repr(value) if isinstance(value, dict | list) else value for value in values)

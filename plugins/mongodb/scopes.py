"""A collection that the scopes of a task share. Every document has the scope's field, which has an index.

An `_id` is an object that begins with the scope, such as `{_site: "berlin", id: 7}`. In an upsert, the rest is the
key. So no scope can name a document of another one, or needs a unique index that the other scopes would have to obey.

The collection is never renamed or replaced. To replace the documents of a scope, the new ones are merged into it, and
the scope's other documents are deleted afterwards.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

from collect_node._plugin.context import Scope
from collect_node.plugin import Permanent
from plugins.mongodb.connection import Collection
from plugins.mongodb.indexes import ensure_index
from plugins.mongodb.values import RAW_OPTIONS
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.shared.tables.scopes import name_main_task, name_shared_owner

TASKS = f"{INTERNAL_PREFIX}tasks"
SOURCE_ID = "_source_id"
DELETE_CHUNK = 1000


def match_scope(scope: Scope) -> dict[str, Any]:
    """Match the documents of a scope; all documents if there is none."""
    return {scope.column: scope.value} if scope else {}


def qualify_id(document: dict[str, Any], scope: Scope, key: Sequence[str]) -> dict[str, Any]:
    """Return the document with the scope and the key in its `_id`. Without a key, its own `_id` is the key."""
    if not (key or "_id" in document):
        return document
    document_id = {scope.column: scope.value} | {
        name: document[name] for name in key or ["_id"] if name != scope.column
    }
    if "_id" in document and "_id" not in document_id:
        document = {**document, SOURCE_ID: document["_id"]}
    return {**document, "_id": document_id}


def restore_id(document: dict[str, Any]) -> dict[str, Any]:
    """Give a stored document the `_id` that it has in the source, if it has one there."""
    if SOURCE_ID in document:
        document["_id"] = document.pop(SOURCE_ID)
    elif isinstance(document["_id"], dict):
        document["_id"] = document["_id"].get("_id", document["_id"])
    return document


async def claim_collection(collection: Collection, task: str, scope: Scope) -> None:
    """Reserve a collection for the scopes of a task. Raises Permanent if anybody else uses it."""
    tasks = collection.database[TASKS]
    owner = name_shared_owner(task)
    claim = {"_id": f"{owner} {collection.name}"}
    if await tasks.find_one(claim):
        return
    others = {"collection": collection.name, "task": {"$ne": name_main_task(task)}}
    is_used = await read_collection_id(collection) and (await collection.find_one({}) or await tasks.find_one(others))
    # Read the claim again: another scope may have begun meanwhile.
    if collection.name.startswith((INTERNAL_PREFIX, "system.")) or (is_used and not await tasks.find_one(claim)):
        raise Permanent(
            f"the collection {collection.name!r} was not created by the {scope.noun}s of this task; "
            "choose another collection, or drop it",
            code="table-taken",
        )
    await tasks.update_one(claim, {"$set": {"task": owner, "collection": collection.name}}, upsert=True)


async def open_collection(collection: Collection, task: str, scope: Scope) -> None:
    """Claim a collection, and create it with its index."""
    await claim_collection(collection, task, scope)
    await ensure_index(collection, [scope.column])


async def read_collection_id(collection: Collection) -> Any:
    """Return a value that changes when the collection is dropped and created again; None if it does not exist."""
    entries = await (await collection.database.list_collections(filter={"name": collection.name})).to_list()
    return entries[0]["info"].get("uuid", "view") if entries else None


async def find_replaced(
    collection: Collection, scope: Scope, source: Collection, id_field: str, absent: Mapping[str, Any]
) -> AsyncIterator[dict[str, Any]]:
    """Yield filters for the documents of a scope that `source` lacks.

    `id_field`: where `source` has their `_id`. `absent`: the condition on `found`, the documents with that id.
    """
    steps: list[dict[str, Any]] = [
        {"$match": {scope.column: scope.value}},
        {"$project": {"_id": 1}},
        {"$lookup": {"from": source.name, "localField": "_id", "foreignField": id_field, "as": "found"}},
        {"$match": absent},
        {"$project": {"_id": 1}},
    ]
    async with await collection.with_options(codec_options=RAW_OPTIONS).aggregate(steps) as cursor:
        while documents := await cursor.to_list(DELETE_CHUNK):
            yield {"_id": {"$in": [document["_id"] for document in documents]}}

"""A collection that the sites of a task share. Every document has the field `_site`, which has an index.

A site's `_id` is an object that begins with the site, such as `{_site: "berlin", id: 7}`. In an upsert, the rest is the
key. So no site can name a document of another one, or needs a unique index that the other sites would have to obey.

The collection is never renamed or replaced. To replace the documents of a site, the new ones are merged into it, and
the site's other documents are deleted afterwards.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

from collect_node.plugin import Permanent
from collect_node.plugin.context import SITE
from plugins.mongodb.connection import Collection
from plugins.mongodb.values import RAW_OPTIONS
from plugins.tables.names import INTERNAL_PREFIX
from plugins.tables.sites import name_main_task, name_sites_owner

TASKS = f"{INTERNAL_PREFIX}tasks"
SOURCE_ID = "_source_id"
DELETE_CHUNK = 1000


def match_site(site: str) -> dict[str, Any]:
    """Match the documents of a site; all documents if there is none."""
    return {SITE: site} if site else {}


def qualify_id(document: dict[str, Any], site: str, key: Sequence[str]) -> dict[str, Any]:
    """Return the document with the site and the key in its `_id`. Without a key, its own `_id` is the key."""
    if not (key or "_id" in document):
        return document
    identity = {SITE: site} | {name: document[name] for name in key or ["_id"] if name != SITE}
    if "_id" in document and "_id" not in identity:
        document = {**document, SOURCE_ID: document["_id"]}
    return {**document, "_id": identity}


def restore_id(document: dict[str, Any]) -> dict[str, Any]:
    """Give a stored document the `_id` that it has in the source, if it has one there."""
    if SOURCE_ID in document:
        document["_id"] = document.pop(SOURCE_ID)
    elif isinstance(document["_id"], dict):
        document["_id"] = document["_id"].get("_id", document["_id"])
    return document


async def claim_collection(target: Collection, task: str) -> None:
    """Reserve a collection for the sites of a task. Raises Permanent if anybody else uses it."""
    tasks = target.database[TASKS]
    owner = name_sites_owner(task)
    claim = {"_id": f"{owner} {target.name}"}
    if await tasks.find_one(claim):
        return
    others = {"collection": target.name, "task": {"$ne": name_main_task(task)}}
    is_used = await read_collection_id(target) and (await target.find_one({}) or await tasks.find_one(others))
    # Read the claim again: another site may have begun meanwhile.
    if target.name.startswith((INTERNAL_PREFIX, "system.")) or (is_used and not await tasks.find_one(claim)):
        reason = f"the collection {target.name!r} was not created by the sites of this task"
        raise Permanent(f"{reason}; choose another collection, or drop it", code="table-taken")
    await tasks.update_one(claim, {"$set": {"task": owner, "collection": target.name}}, upsert=True)


async def open_collection(target: Collection, task: str) -> None:
    """Claim a collection, and create it with its index."""
    await claim_collection(target, task)
    await target.create_index(SITE)


async def read_collection_id(target: Collection) -> Any:
    """Return a value that changes when the collection is dropped and created again; None if it does not exist."""
    entries = await (await target.database.list_collections(filter={"name": target.name})).to_list()
    return entries[0]["info"].get("uuid", "view") if entries else None


async def find_replaced(
    target: Collection, site: str, source: Collection, id_field: str, absent: Mapping[str, Any]
) -> AsyncIterator[dict[str, Any]]:
    """Yield filters for the documents of a site that `source` lacks.

    `id_field`: where `source` has their `_id`. `absent`: the condition on `found`, the documents with that id.
    """
    steps: list[dict[str, Any]] = [
        {"$match": {SITE: site}},
        {"$project": {"_id": 1}},
        {"$lookup": {"from": source.name, "localField": "_id", "foreignField": id_field, "as": "found"}},
        {"$match": absent},
        {"$project": {"_id": 1}},
    ]
    async with await target.with_options(codec_options=RAW_OPTIONS).aggregate(steps) as cursor:
        while documents := await cursor.to_list(DELETE_CHUNK):
            yield {"_id": {"$in": [document["_id"] for document in documents]}}

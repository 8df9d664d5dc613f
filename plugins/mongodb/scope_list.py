"""Stores the list of a task's scopes in `_collect_scopes`, with a document for each, and erases a scope."""

import re
from collections.abc import Mapping

from collect_node._plugin.context import Scope
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from plugins.catalog.capabilities import ScopePart
from plugins.mongodb.connection import Collection
from plugins.mongodb.runs import KEYS
from plugins.mongodb.scopes import TASKS, match_scope
from plugins.mongodb.staging import POSITIONS, RUNS, get_staging_collection
from plugins.mongodb.upserts import FIELDS
from plugins.shared.tables.names import INTERNAL_PREFIX

SCOPES = f"{INTERNAL_PREFIX}scopes"


def _format_id(collection: Collection, task: str, digest: int) -> str:
    """The ids sort by digest. It has one digit more than it needs, for the end of the last range."""
    return f"{task} {collection.name} {digest:013x}"


async def read_scope_documents(collection: Collection, task: str, digests: range) -> list[tuple[str, str]]:
    """See `KeepsScopes.read_scopes`. The name of `collection` may have `{stream}`."""
    low, high = (_format_id(collection, task, digest) for digest in (digests.start, digests.stop))
    query = {"_id": {"$gte": low, "$lt": high}, "listing": {"$gt": ""}}
    documents = await collection.database[SCOPES].find(query, sort=[("_id", 1)]).to_list()
    return [(document["listing"], document.get("status", "")) for document in documents]


async def write_scope_documents(collection: Collection, task: str, part: ScopePart, texts: Mapping[int, str]) -> None:
    """See `KeepsScopes.write_scopes`."""
    from pymongo import UpdateOne

    changes = [
        UpdateOne({"_id": _format_id(collection, task, digest)}, {"$set": {part: text}}, upsert=bool(text))
        for digest, text in texts.items()
    ]
    await collection.database[SCOPES].bulk_write(changes, ordered=False)


async def erase_scope_documents(collection: Collection, task: str, scope: Scope, *, plan: bool) -> dict[str, int]:
    """See `KeepsScopes.erase_scope`. The state of a collection goes last, so that a failed erasure can be repeated."""
    database = collection.database
    pattern = ".+".join(map(re.escape, collection.name.split(STREAM_PLACEHOLDER)))
    written = await database[TASKS].distinct("collection", {"task": task})
    names = sorted(name for name in written if re.fullmatch(pattern, name))  # not the sinks before an edit
    counts = {name: await database[name].count_documents(match_scope(scope)) for name in names}
    if plan:
        return counts

    for name in names:
        own = {"task": task, "collection": name}
        for run in await database[RUNS].distinct("run", own):
            await get_staging_collection(database[name], task, run).drop()
        await database[name].delete_many(match_scope(scope))
        await database[FIELDS].delete_many({"_id.task": task, "_id.collection": name})
        for state in (KEYS, POSITIONS, RUNS, TASKS):
            await database[state].delete_many(own)
    return counts

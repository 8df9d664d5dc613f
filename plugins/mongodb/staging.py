"""The staging collection of a MongoDB sink: it holds the records of a run until the run is published.

Each commit has a mark, which its records carry. The mark is stored together with the position, after the records. So
records whose mark is not stored were never committed, and publishing leaves them out. This needs no transaction.

`_collect_runs` has one document for each run and collection. `state`:

    open       nothing is published yet
    begun      publishing has begun; afterwards shards may still be missing
    complete   published; the staging collection is gone
    dropped    a newer run was published first; the records of this run were discarded

Publishing is one aggregation, which MongoDB applies as a whole. Its last step fails if the run may no longer be
published, so a node that was paused midway cannot overwrite a newer result.
"""

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import bson
from bson.objectid import ObjectId
from bson.raw_bson import RawBSONDocument

from collect_node.plugin import Permanent, Retryable, RunSummary, SinkContext
from plugins.mongodb.connection import INTERNAL
from plugins.runs import Publication, decide_publication, rank_run

if TYPE_CHECKING:
    from plugins.mongodb.connection import Collection

POSITIONS = f"{INTERNAL}positions"
RUNS = f"{INTERNAL}runs"
PUBLISHED = ["begun", "complete"]
CONVERSION_FAILURE = 241


class Staging:
    """The staged records of one shard."""

    def __init__(self, target: "Collection", context: SinkContext) -> None:
        self._target = target
        self._context = context
        self._staged = staging_collection(target, context.task, context.run)
        self._mark = ObjectId()
        self._count = 0

    async def open(self) -> None:
        """Note the run. Raises Permanent if the collection belongs to another task, or if the run came too late."""
        from pymongo import ReturnDocument

        context, runs = self._context, self._target.database[RUNS]
        other = await runs.find_one({"collection": self._target.name, "task": {"$ne": context.task}})
        if other is not None:
            raise Permanent(
                f"the collection {self._target.name!r} belongs to task {other['task']}, so task {context.task} cannot "
                "write there; choose another collection, or use mode upsert with a key",
                code="table-taken",
            )
        run = _run(self._target, context.task, context.run)
        found: Any = await runs.find_one_and_update(
            {"_id": run.pop("_id")},
            {"$setOnInsert": {**run, "generation": context.generation, "state": "open"}},
            upsert=True,
            return_document=ReturnDocument.AFTER,
        )
        if found["state"] == "dropped":
            raise _superseded(context.run)

    async def write(self, documents: Sequence[bytes]) -> None:
        """Store each as `{shard, mark, record}`. The server adds the `_id`; the driver would take longer for it."""
        if documents:
            empty = bson.encode({"shard": self._context.shard, "mark": self._mark, "record": {}})
            # BSON: 4 bytes of length, the fields, a zero. So the empty record has 5 bytes.
            fields, size = empty[4:-6], len(empty) - 5
            staged = [b"%b%b%b\0" % ((size + len(data)).to_bytes(4, "little"), fields, data) for data in documents]
            await self._staged.insert_many([*map(RawBSONDocument, staged)], ordered=False)
            self._count += len(documents)

    def seal(self) -> tuple[int, ObjectId | None]:
        """The number of records since the last call, and their mark."""
        count, mark = self._count, self._mark
        self._count, self._mark = 0, ObjectId()
        return count, mark if count else None


async def publish(target: "Collection", run: RunSummary) -> None:
    """Add the finished shards of a run to the target, or replace the target's documents by them."""
    runs = target.database[RUNS]
    own = await runs.find_one({"_id": _run(target, run.task, run.run)["_id"]})
    if own is not None and own["state"] != "complete":
        await _publish(target, runs, run, own)
    if run.complete:
        older = {"task": run.task, "collection": target.name, "run": {"$lt": run.run}}
        await target.database[POSITIONS].delete_many(older)


async def _publish(target: "Collection", runs: "Collection", run: RunSummary, own: dict[str, Any]) -> None:
    if own["state"] == "dropped":
        if run.replaces:
            return
        raise _superseded(run.run)
    others = {"task": run.task, "collection": target.name, "run": {"$ne": run.run}}
    before = await runs.find_one({**others, "state": {"$in": PUBLISHED}}, sort=[("generation", -1), ("run", -1)])
    publication = decide_publication(run, None if before is None else (before["generation"], before["run"]))
    if publication is Publication.DEFER or (publication is Publication.LATE and run.replaces):
        return  # a late run that only appends can still be added
    replaces = publication is Publication.REPLACE
    if replaces and before is None and own["state"] == "open" and await target.find_one({}, {"_id": 1}):
        raise Permanent(
            f"the collection {target.name!r} has documents from elsewhere, which a full run would delete; choose "
            "another collection, or empty this one and retry",
            code="table-taken",
        )
    await runs.update_one({"_id": own["_id"], "state": "open"}, {"$set": {"state": "begun"}})
    if not await _move(target, run, own, replaces=replaces) or not run.complete:
        return
    await runs.update_one({"_id": own["_id"]}, {"$set": {"state": "complete"}})
    await staging_collection(target, run.task, run.run).drop()
    async for older in runs.find(others):
        if rank_run(older["generation"], older["run"]) < rank_run(own["generation"], own["run"]):
            await _drop(target, older, replaces=replaces)


async def _move(target: "Collection", run: RunSummary, own: dict[str, Any], *, replaces: bool) -> bool:
    """Returns False if another node has published this run, or a newer one, in the meantime."""
    from pymongo.errors import OperationFailure

    committed = {"mark": {"$in": await _marks(target, run)}}
    newer = {
        "state": {"$in": PUBLISHED},
        "$expr": {"$gt": [["$generation", "$run"], [own["generation"], run.run]]},
    }
    over = {"_id": own["_id"], "state": {"$nin": ["begun"]}}
    late = {"task": run.task, "collection": target.name, "$or": [newer, over] if replaces else [over]}
    fails = {"$project": {"late": {"$toInt": "$_id"}}}
    write = {"$out": target.name} if replaces else {"$merge": {"into": target.name, "whenMatched": "replace"}}
    steps: list[dict[str, Any]] = [
        {"$match": committed},
        {"$replaceWith": {"$mergeObjects": [{"_id": "$_id"}, "$record"]}},
        {"$unionWith": {"coll": RUNS, "pipeline": [{"$match": late}, fails]}},
        write,
    ]
    try:
        await staging_collection(target, run.task, run.run).aggregate(steps)
    except OperationFailure as error:
        if error.code == CONVERSION_FAILURE:
            return False
        raise
    return True


async def _marks(target: "Collection", run: RunSummary) -> list[ObjectId]:
    """The marks of all commits. Raises Retryable if committed records are missing."""
    place = {"task": run.task, "collection": target.name, "run": run.run, "shard": {"$in": list(run.shards)}}
    shards = await target.database[POSITIONS].find(place).to_list()
    marks, records = (
        [mark for shard in shards for mark in shard["marks"]],
        sum(shard["records"] for shard in shards),
    )
    found = await staging_collection(target, run.task, run.run).count_documents({"mark": {"$in": marks}})
    if found < records or (len(shards) < len(run.shards) and records < run.records):
        raise Retryable(
            f"records that this run committed are missing: somebody has emptied a collection {INTERNAL}…; submit the "
            "task again",
            code="sink-lost",
        )
    return marks


async def _drop(target: "Collection", run: dict[str, Any], *, replaces: bool) -> None:
    """Discard the leftovers of an older run. If the result then lacks its records, mark the run as dropped."""
    await staging_collection(target, run["task"], run["run"]).drop()
    runs, own = target.database[RUNS], {"_id": run["_id"]}
    if replaces or run["state"] == "complete":
        await runs.delete_one(own)
    else:
        await runs.update_one(own, {"$set": {"state": "dropped"}})


def _run(target: "Collection", task: str, run: str) -> dict[str, str]:
    return {"_id": f"{task} {run} {target.name}", "task": task, "collection": target.name, "run": run}


def staging_collection(target: "Collection", task: str, run: str) -> "Collection":
    digest = hashlib.blake2b(f"{task} {run} {target.name}".encode(), digest_size=8).hexdigest()
    return target.database[f"{INTERNAL}staged_{digest}"]


def _superseded(run: str) -> Permanent:
    return Permanent(
        f"run {run} was superseded by a newer run, which was published first; its records were discarded: submit the "
        "task again",
        code="superseded",
    )

"""Tasks, runs and dead letters with all their details, as documents of MongoDB."""

import datetime as dt
from collections.abc import Sequence
from typing import Any

import msgspec
from pymongo import ReplaceOne
from pymongo.errors import BulkWriteError

from collect_node._data.exact_json import to_text
from node.config.stores import StoreConfig
from node.services.external_stores.rows import COLUMNS, LETTERS, RUNS, TASKS, MirrorRow, Values
from plugins.mongodb.connection import MongoConnection, MongoOptions, translate_mongo_errors
from plugins.mongodb.indexes import ensure_index

DUPLICATE_KEY = 11000
MAX_DEPTH = 50
"""Maximum nesting depth of a document. MongoDB allows 100."""


class _MongoStoreOptions(MongoOptions):
    """The URL comes from node.toml and not from a task, so it may name files of the host."""

    writes = True
    url_options = MongoOptions.url_options | {"tlsCAFile", "tlsCRLFile"}


class MongoStore:
    """A `MirrorStore` that writes to the collections of a MongoDB database."""

    tables: Sequence[str] = (TASKS, RUNS, LETTERS)

    def __init__(self, config: StoreConfig) -> None:
        self._options = _MongoStoreOptions(url=config.url, password=config.read_password(), collection=TASKS)
        self._mongo = MongoConnection(self._options)

    async def open(self) -> None:
        with translate_mongo_errors(self._options):
            self._database = (await self._mongo.get_client()).get_default_database()
            for table in self.tables:
                await ensure_index(self._database[table], ["task"])

    async def read(self, table: str, tasks: Sequence[str], columns: Sequence[str]) -> Sequence[Values]:
        with translate_mongo_errors(self._options):
            documents = await self._database[table].find({"task": {"$in": tasks}}, columns).to_list()
        return [{**dict.fromkeys(columns), **document, "id": document["_id"]} for document in documents]

    async def write(self, table: str, rows: Sequence[MirrorRow]) -> None:
        """Upsert rows. If a stored version is higher, the filter misses, and the server refuses a second `_id`."""
        writes = [
            ReplaceOne(
                {"_id": row.values["id"], "version": {"$lte": row.values["version"]}}, _build_document(row), upsert=True
            )
            for row in rows
        ]
        with translate_mongo_errors(self._options):
            try:
                await self._database[table].bulk_write(writes, ordered=False)
            except BulkWriteError as error:
                if error.details["writeConcernErrors"] or not all(map(_is_taken_id, error.details["writeErrors"])):
                    raise

    async def delete(self, table: str, ids: Sequence[str]) -> None:
        with translate_mongo_errors(self._options):
            await self._database[table].delete_many({"_id": {"$in": ids}})

    async def close(self) -> None:
        await self._mongo.close()


def _is_taken_id(failure: dict[str, Any]) -> bool:
    """Check whether a write has failed on the index of `_id`, and not on a unique index that the user has added."""
    return failure["code"] == DUPLICATE_KEY and list(failure.get("keyPattern", ["_id"])) == ["_id"]


def _build_document(row: MirrorRow) -> dict[str, Any]:
    kinds = COLUMNS[row.table]
    values = {
        name: dt.datetime.fromisoformat(value) if value and kinds[name] == "timestamp" else value
        for name, value in row.values.items()
    }
    return {"_id": values.pop("id"), **values, **_to_bson_value(msgspec.to_builtins(row.details(), str_keys=True))}


def _to_bson_value(value: Any, depth: int = 0) -> Any:
    """Turn values that MongoDB would refuse into JSON text. Otherwise one odd record would stop the whole mirror."""
    match value:
        case dict() if depth < MAX_DEPTH and not any(key.startswith("$") or "\0" in key for key in value):
            return {key: _to_bson_value(inner, depth + 1) for key, inner in value.items()}
        case list() | tuple() if depth < MAX_DEPTH:
            return [_to_bson_value(inner, depth + 1) for inner in value]
        case int() if -(2**63) <= value < 2**63:
            return value
        case float() | None:
            return value
    return to_text(value)

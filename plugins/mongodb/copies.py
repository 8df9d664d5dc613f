"""Reads the collection of a sink back, and repairs some of its documents; see `collect_node._plugin.copies`.

Each write of a repair names the whole document that was compared. It therefore does nothing if the task has changed
the document since, even on a single server, which has no transactions.
"""

import base64
import contextlib
import dataclasses
import uuid
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from collect_node._data import times
from collect_node._data.values import to_json_value
from collect_node._plugin.context import NO_SCOPE, Scope
from collect_node._plugin.copies import Repair, RowSelection, digest_rows
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Batch, Record
from plugins.catalog.capabilities import RowKeys
from plugins.mongodb.connection import Collection
from plugins.mongodb.scopes import SOURCE_ID, restore_id
from plugins.mongodb.types import TYPED_OPTIONS
from plugins.mongodb.values import decode_documents
from plugins.mongodb.verify import record_deletions

if TYPE_CHECKING:
    from pymongo.asynchronous.client_session import AsyncClientSession

KEYS_PER_QUERY = 1000
DOCUMENTS_PER_BATCH = 5000
_RAW = CodecOptions(RawBSONDocument, datetime_conversion=DatetimeConversion.DATETIME_AUTO)
_PARSERS: tuple[Callable[[str], Any], ...] = (
    bson.ObjectId,
    lambda text: bson.Binary.from_uuid(uuid.UUID(text)),
    lambda text: bson.DatetimeMS(times.parse_instant(text) // 10**6),
    lambda text: base64.b64decode(text, validate=True),
)


@dataclasses.dataclass
class CollectionCopy:
    """The copy in a collection.

    `live`: selects the documents that are not marked as deleted. `written`: the fields that the task has ever written.
    The others are the user's, so they are neither compared nor repaired. None: the task has never written here.
    `has_own_ids`: the `_id` of the source is stored as `_source_id`. `scope`: see `plugins.mongodb.scopes`.
    """

    destination: Collection
    key: Sequence[str]
    live: Mapping[str, Any]
    written: set[str] | None
    has_own_ids: bool = False
    scope: Scope = NO_SCOPE

    async def has_key_index(self) -> bool:
        indexes = (await self.destination.index_information()).values()
        return bool(self.key) and any([field for field, _ in index["key"]] == list(self.key) for index in indexes)

    async def read_documents(
        self, selection: RowSelection, session: "AsyncClientSession | None" = None
    ) -> AsyncGenerator[Batch, None]:
        is_ordered = selection.keys is None and await self.has_key_index()
        order = [(field, 1) for field in self.key] if is_ordered else None
        seen = set[str]()
        for query in self._build_queries(selection):
            async with self.destination.find_raw_batches(
                {"$and": [query, self.live]}, sort=order, batch_size=DOCUMENTS_PER_BATCH, session=session
            ) as pages:
                async for page in pages:
                    records, rejected = decode_documents(page, TYPED_OPTIONS)  # type: ignore[arg-type]  # it is bytes
                    if selection.keys is not None:  # two queries may find one document
                        names = [f"{type(record['_id'])} {record['_id']!r}" for record in records]
                        records = [record for record, name in zip(records, names, strict=True) if name not in seen]
                        seen.update(names)

                    if self.scope:
                        records = list(map(restore_id, records))
                    elif self.has_own_ids:
                        for record in records:
                            record["_id"] = record.get(SOURCE_ID, record["_id"])
                    yield Batch("", list(map(self._drop_other_fields, records)), None, None, rejected=rejected)

    def match_keys(self, keys: RowKeys) -> dict[str, Any]:
        """Return the filter for the documents that an upsert of these keys would update."""
        return {"$or": [self._match_key(key, numbers=True) for key in keys]}

    async def read_keys(self, selected: dict[str, Any]) -> AsyncGenerator[Batch, None]:
        """Yield the key fields of the documents that match a filter."""
        async with self.destination.find_raw_batches(
            {"$and": [selected, self.live]}, [*self.key, SOURCE_ID], batch_size=DOCUMENTS_PER_BATCH
        ) as pages:
            async for page in pages:
                records, _ = decode_documents(page, TYPED_OPTIONS)  # type: ignore[arg-type]  # it is bytes
                if self.scope:
                    records = list(map(restore_id, records))
                yield Batch("", [{field: record.get(field) for field in self.key} for record in records], None, None)

    async def find_document(self, key: Sequence[Any]) -> RawBSONDocument | None:
        """Return the document with a key in JSON form. None: there is none, or that form stands for several keys."""
        stored = await self._find_documents(key, None) or await self._find_documents(key, None, numbers=True)
        return stored[0] if len(stored) == 1 else None

    def _drop_other_fields(self, record: Record) -> Record:
        if self.written is None or record.keys() <= self.written:
            return record
        return {name: value for name, value in record.items() if name in self.written}

    def _build_queries(self, selection: RowSelection) -> list[dict[str, Any]]:
        """Return filters that together find at least the selected documents."""
        if (keys := selection.keys) is not None:
            if any(isinstance(value, dict | list) for key in keys for value in key):
                return [{}]  # MongoDB compares the fields of objects in their order, which a key does not keep
            matches = [self._match_key(key, numbers=True) for key in keys]
            return [{"$or": chunk} for chunk in chunk_by_count(matches, KEYS_PER_QUERY)]

        limits = {
            test: bound for test, bound in (("$gt", selection.above), ("$lte", selection.up_to)) if bound is not None
        }

        # MongoDB's integers have 64 bits, so a larger bound cannot be sent.
        if not limits or max(map(abs, limits.values())) >= 2**63:
            return [{}]

        # A comparison with a number matches only numbers, but keys of other types may be selected too.
        return [{self.key[0]: limits}, {self.key[0]: {"$not": {"$type": "number"}}}]

    def _match_key(self, key: Sequence[Any], *, numbers: bool) -> dict[str, Any]:
        forms = (list_bson_forms(value, numbers=numbers) for value in key)
        match: dict[str, Any] = {field: {"$in": values} for field, values in zip(self.key, forms, strict=True)}
        if self.scope and (own := match.pop("_id", None)):
            match["$or"] = [{"_id._id": own}, {SOURCE_ID: own}]
        return match

    async def repair_documents(
        self, repair: Repair, encoded: Sequence[bytes], mark: Mapping[str, Any], session: "AsyncClientSession | None"
    ) -> bool:
        """See `Repairable.repair_copy`. `encoded`: its rows. `mark`: the fields that a deletion sets instead."""
        from pymongo import DeleteOne, ReplaceOne, UpdateOne

        writes: list[Any] = []
        replaced = set[str]().union(
            ["_id"], mark, self.written or (), repair.rows.schema.index_fields(), *repair.rows.records
        )

        for key in repair.deleted:
            # In the JSON form of a key, a text may stand for a decimal. That is tried only if nothing else matches.
            stored = await self._find_documents(key, session) or await self._find_documents(key, session, numbers=True)
            writes += [
                UpdateOne(_match_whole(document), {"$set": mark}) if mark else DeleteOne(_match_whole(document))
                for document in stored
            ]

        # Of the documents with a row's key, one is replaced, if its `_id` can stay. The others are deleted.
        for record, data in zip(repair.rows.records, encoded, strict=True):
            new = RawBSONDocument(data, _RAW)
            key = [new[field] if _is_number(new[field]) else to_json_value(record[field]) for field in self.key]
            stored = await self._find_documents(key, session)
            kept = next((old for old in stored if new.get("_id", old["_id"]) == old["_id"]), None)
            writes += [DeleteOne(_match_whole(old)) for old in stored if old is not kept]
            new = _add_other_fields(new, [kept] if kept is not None else stored, replaced)
            insert = UpdateOne({field: {"$eq": new[field]} for field in self.key}, {"$setOnInsert": new}, upsert=True)
            writes.append(insert if kept is None else ReplaceOne(_match_whole(kept), new))

        if digest_rows([batch async for batch in self.read_documents(repair.selection, session)]) != repair.digest:
            return False
        await record_deletions(self.destination, sum(isinstance(write, DeleteOne) for write in writes))
        if writes:
            await self.destination.bulk_write(writes, session=session)
        return True

    async def _find_documents(
        self, key: Sequence[Any], session: "AsyncClientSession | None", *, numbers: bool = False
    ) -> list[RawBSONDocument]:
        raw: Any = self.destination.with_options(_RAW)
        return list(await raw.find(self._match_key(key, numbers=numbers), session=session).to_list())


def _add_other_fields(new: RawBSONDocument, stored: Sequence[RawBSONDocument], replaced: set[str]) -> RawBSONDocument:
    """Append the stored fields that are not `replaced`. The bytes of the new fields stay as they are."""
    others = {name: value for document in stored for name, value in document.items() if name not in replaced}
    elements = bytes(new.raw[4:-1]) + bson.encode(others)[4:-1]
    return RawBSONDocument((len(elements) + 5).to_bytes(4, "little") + elements + b"\0", _RAW)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | bson.Decimal128)


def _match_whole(document: RawBSONDocument) -> dict[str, Any]:
    return {"_id": {"$eq": document["_id"]}, "$expr": {"$eq": ["$$ROOT", {"$literal": document}]}}


def list_bson_forms(value: Any, *, numbers: bool) -> list[Any]:
    """List the BSON values that have this JSON form. `numbers`: a text may also spell a decimal."""
    is_wide = isinstance(value, Decimal) or (isinstance(value, int) and not -(2**63) <= value < 2**63)
    forms = [str(value) if is_wide else value]
    if isinstance(value, str):
        for parse in _PARSERS:
            with contextlib.suppress(ValueError, OverflowError, BSONError):
                forms.append(parse(value))
    if is_wide or (numbers and isinstance(value, str | float)):
        with contextlib.suppress(ValueError, ArithmeticError):
            decimal, double = bson.Decimal128(str(value)), float(value)
            forms.append(decimal)
            if numbers:
                forms.append(double)
    return forms

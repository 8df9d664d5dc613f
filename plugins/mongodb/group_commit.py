"""Stores and publishes the first runs of many small tasks in one collection. The requests do not grow with the tasks.

A group leaves the same state as the steps of a large run, and writes it in the same order: the task's identity, its
fields, the documents and the position, and last that the run is published. On a replica set or a sharded cluster, all
of that is one transaction. On a single server, the steps of a large run continue from wherever a group has stopped:

- An upsert writes its documents before its position, so they may be written again, which changes nothing.
- An append gives each document an `_id`, and first stores them all in its position, as `held`. That insert is the
  commit. Whoever publishes the run writes the documents that are still held, under the same ids.

The state is inserted, never updated. So of two executors of a run only one gets on, and the other is *declined*, as is
any run that is unusual or has a refused document. It then takes the steps of a large run, which make dead letters and
report errors.

In a transaction, the tasks of a bulk submit leave only `receipts` instead of that state.
"""

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec
from bson.objectid import ObjectId
from bson.raw_bson import RawBSONDocument

from collect_node._plugin.tables import choose_on_delete
from collect_node.grouping import group_pairs
from collect_node.plugin import Permanent, Record, RecordError, SinkHistory
from plugins.catalog.capabilities import RunCommit
from plugins.mongodb import receipts, runs, staging, upserts, validation, verify
from plugins.mongodb.connection import Collection, has_transactions
from plugins.mongodb.indexes import ensure_key_index
from plugins.mongodb.scopes import TASKS
from plugins.mongodb.types import DocumentEncoder
from plugins.shared.tables.receipts import Receipts, TaskPlace, locate_receipt

MAX_RUN_BYTES = 8 << 20
"""Bytes of the documents of one run. They must fit into its position, which is a document too."""
MAX_TRANSACTIONS = 10
"""Each refused run costs a transaction. After this many, the rest of the group is declined."""
COUNTED_DOCUMENTS = 1000
"""How many documents a group counts besides its own. A task without a cursor needs only a lower bound."""
_PLAIN_OPTIONS = frozenset({"validator", "validationLevel", "validationAction"})
"""The options that a collection may have. Others make it a view or a time series, or change which keys are equal."""

EncodeRecord = Callable[[Record, DocumentEncoder, Sequence[str]], bytes]
"""Encodes a record that has the given key. Raises RecordError."""


@dataclasses.dataclass(eq=False)
class _Run:
    """A run with its encoded `documents`, their top-level `fields`, and the values that the encoding has `changed`.

    `receipt`: set if it leaves that instead of a state of its own.
    """

    commit: RunCommit
    documents: list[bytes] = dataclasses.field(default_factory=list)
    fields: frozenset[str] = frozenset()
    changed: Counter[tuple[str, str]] = dataclasses.field(default_factory=Counter)
    receipt: TaskPlace | None = None


class _Aborted(Exception):
    """The server has refused a write, and has ended the transaction."""


def _is_plain(commit: RunCommit) -> bool:
    """Check that a run only adds documents, and that the sink need not remember more of it than its end."""
    shard = commit.shard
    run = commit.run
    only_adds = shard.mode == "upsert" or (shard.mode == "append" and not run.replaces)
    deletes = choose_on_delete(commit.plugin.options.on_delete, changes=False) != "keep"
    if not only_adds or deletes or shard.changes or any(batch.removes for batch in commit.batches):
        return False

    has_cursor = shard.cursor_field or shard.version_field or run.bookmark or commit.to.max_cursor is not None
    is_whole_task = run.complete and not (commit.plugin.scope or commit.after) and commit.build_plan() is None
    starts_over = run.generation > 0
    return is_whole_task and not (has_cursor or starts_over or commit.needs_fingerprint)


def _describe_run(run: _Run) -> receipts.FirstRun:
    commit = run.commit
    shard = commit.shard
    identity = commit.build_identity("")
    return receipts.FirstRun(identity, shard.mode, shard.run, shard.shard, commit.to.position, len(run.documents))


def _prepend_id(data: bytes) -> bytes:
    """Give a document a new `_id`. BSON: 4 bytes of length, then each field as its type, its name and its value."""
    field = b"\x07_id\0" + ObjectId().binary
    return (len(data) + len(field)).to_bytes(4, "little") + field + data[4:]


@dataclasses.dataclass
class CollectionGroup:
    """One call of `CommitsGroups.commit_many`. `types`: the option of all its sinks."""

    collection: Collection
    types: Mapping[str, str]
    encode_record: EncodeRecord

    async def store_runs(self, commits: Sequence[RunCommit]) -> set[RunCommit]:
        """Return the commits that were stored. For equal keys, the later one wins. Raises the driver's errors."""
        stored = set[RunCommit]()
        new = await self._drop_known(list(filter(_is_plain, commits)))
        for alike in group_pairs(((commit.shard.mode, *commit.shard.key), commit) for commit in new).values():
            waiting = alike
            # Each run meets the same error again, and reports it.
            with contextlib.suppress(Permanent):
                while waiting:
                    done, waiting = await self._store_alike(waiting)
                    for run in done:
                        stored.add(run.commit)
                        for (field, reason), count in run.changed.items():
                            run.commit.plugin.count_changed_values(field, reason, count)
        return stored

    async def _drop_known(self, commits: Sequence[RunCommit]) -> list[RunCommit]:
        """Keep the commits of the tasks that have left no trace in the collection, and one commit of each task."""
        by_task = {commit.run.task: commit for commit in commits}
        state_ids = [verify.format_state_id(self.collection, task) for task in by_task]
        # A task that was taken over has lost its state, but not its positions.
        position_ids = [staging.format_position_id(self.collection, commit.shard) for commit in commits]
        for name, ids in ((TASKS, state_ids), (staging.POSITIONS, position_ids)):
            if by_task:
                for task in await self.collection.database[name].distinct("task", {"_id": {"$in": ids}}):
                    by_task.pop(task, None)
        stored = await receipts.read_receipts(self.collection, by_task)
        return [commit for task, commit in by_task.items() if not receipts.has_receipt(stored, task)]

    async def _store_alike(self, commits: list[RunCommit]) -> tuple[list[_Run], list[RunCommit]]:
        """Store runs with the same mode and key. Returns those that are stored, and the commits that must wait."""
        collection = self.collection
        shard = commits[0].shard
        options = await collection.options()
        if not options.keys() <= _PLAIN_OPTIONS:
            return [], []

        later = []
        sampled = await upserts.list_stored_fields(collection, {"$limit": upserts.SAMPLED_DOCUMENTS})
        if not sampled:
            # The first run with documents goes ahead, so that the others are checked against its task, and join it.
            end = next((index + 1 for index, commit in enumerate(commits) if commit.run.records), len(commits))
            commits, later = commits[:end], commits[end:]
            await verify.refuse_case_twin(collection)
            if not commits[-1].shard.consumed:
                await runs.forget_lost_writers(collection, shard.task)

        history = SinkHistory(others=await verify.list_other_writers(collection, shard.task))
        accepted = [commit for commit in commits if commit.accepts_history(history, False)]
        group = await self._encode_runs(accepted, validation.get_validator(options))
        group = _drop_case_twins(group, sampled, shard.key)
        if group and shard.mode == "upsert":
            await ensure_key_index(collection, shard.key)
        return await _GroupWriter(collection, group, is_joined=bool(sampled)).write_runs(), later

    async def _encode_runs(self, commits: Sequence[RunCommit], validator: Mapping[str, Any]) -> list[_Run]:
        """Return the runs whose records all fit the collection."""
        types = validation.list_declared_types(validator) | dict(self.types)
        group = [run for commit in commits if (run := self._encode_run(commit, types))]
        if not validator:
            return group
        if not await self.collection.database[staging.POSITIONS].find_one({}, {"_id": 1}):  # see `find_invalid`
            return []

        owners = [run for run in group for _ in run.documents]
        documents = [data for run in group for data in run.documents]
        invalid = {owners[index] for index in await validation.find_invalid(self.collection, validator, documents)}
        return [run for run in group if run not in invalid]

    def _encode_run(self, commit: RunCommit, types: Mapping[str, str]) -> _Run | None:
        run = _Run(commit)
        for batch in commit.batches:
            encoder = DocumentEncoder(batch.schema, batch.records, types)
            try:
                run.documents += [self.encode_record(record, encoder, commit.shard.key) for record in batch.records]
            except RecordError:
                return None
            run.fields = run.fields.union(*batch.records)
            run.changed.update(encoder.changed)

        if commit.shard.mode == "append":
            if "_id" in run.fields:  # it may be taken, which makes a dead letter
                return None
            run.documents = list(map(_prepend_id, run.documents))
        return run if sum(map(len, run.documents)) <= MAX_RUN_BYTES else None


def _drop_case_twins(group: Sequence[_Run], stored: Iterable[str], key: Sequence[str]) -> list[_Run]:
    """Leave out the runs with a new field that the collection, or an earlier run, spells in another case."""
    known = set(stored)
    folded = {name.casefold() for name in known}
    kept = []
    for run in group:
        new = run.fields.union(key) - known
        if folded.isdisjoint(map(str.casefold, new)):
            kept.append(run)
            known |= new
            folded.update(map(str.casefold, new))
    return kept


class _GroupWriter:
    """Writes runs with the same mode and key, and their state. `is_joined`: the collection has documents already."""

    def __init__(self, collection: Collection, group: list[_Run], *, is_joined: bool) -> None:
        self._collection = collection
        self._database = collection.database
        self._runs = group
        """The runs of which the server has refused nothing so far."""
        self._is_joined = is_joined
        self._session: Any = None

    async def write_runs(self) -> list[_Run]:
        """Return the runs that are published."""
        if not (self._runs and await has_transactions(self._database)):
            await self._write_steps()
            return self._runs

        for run in self._runs:
            if self._is_joined:
                run.receipt = locate_receipt(run.commit.run.task)

        async with self._database.client.start_session() as self._session:
            for _ in range(MAX_TRANSACTIONS):
                with contextlib.suppress(_Aborted):
                    await self._session.with_transaction(lambda _: self._write_steps())
                    return self._runs
        return []

    async def _write_steps(self) -> None:
        stored = await self._fence_runs() if self._session else {}
        if not self._runs:
            return
        shard = self._runs[0].commit.shard

        await self._insert_state(TASKS, lambda run: [self._build_state(run.commit)])
        await self._insert_state(upserts.FIELDS, self._build_claims)
        if shard.mode == "upsert":
            await self._upsert_documents(shard.key)
        else:
            await self._append_documents()

        limit = COUNTED_DOCUMENTS + sum(len(run.documents) for run in self._runs)
        count = await self._collection.count_documents({}, limit=limit, session=self._session)
        await self._record_publication(count)
        await self._store_receipts(stored, count)

    async def _fence_runs(self) -> dict[str, Receipts]:
        """Lock and return the receipts. Leaves out the tasks that have got any state since `_drop_known`."""
        collection = self._collection
        tasks = [run.commit.run.task for run in self._runs if locate_receipt(run.commit.run.task)]
        if not tasks:
            return {}

        await receipts.lock_receipts(collection, tasks, self._session)
        stored = await receipts.read_receipts(collection, tasks, self._session)
        ids = [verify.format_state_id(collection, task) for task in tasks]
        states = self._database[TASKS].find({"_id": {"$in": ids}}, {"task": 1}, session=self._session)
        known = {state["task"] async for state in states}
        known.update(task for task in tasks if receipts.has_receipt(stored, task))
        self._runs = [run for run in self._runs if run.commit.run.task not in known]
        return stored

    async def _store_receipts(self, stored: Mapping[str, Receipts], count: int) -> None:
        places = ((run.receipt.submission, (run.receipt.number, run)) for run in self._runs if run.receipt)
        for name, group in group_pairs(places).items():
            of_submission = stored.get(name, Receipts())
            for number, run in group:
                text = msgspec.json.encode(_describe_run(run), order="deterministic").decode()
                of_submission.add_receipt(number, text, run.fields - upserts.ADDED_FIELDS)

            _, sample = group[0]
            first = _describe_run(sample)
            state = {
                "receipts": of_submission.encode(),
                "member": sample.commit.run.task,
                "identity": first.identity,
                "min_documents": count,
            }
            fields = set[str]().union(*(run.fields for _, run in group)) - upserts.ADDED_FIELDS
            await receipts.store_writer(self._collection, name, first, fields, state=state, session=self._session)

    def _build_state(self, commit: RunCommit) -> dict[str, Any]:
        shard = commit.shard
        state: dict[str, Any] = {
            "_id": verify.format_state_id(self._collection, shard.task),
            "task": shard.task,
            "collection": self._collection.name,
            "identity": commit.build_identity(""),
        }
        if shard.mode == "upsert":
            state |= {"opened": [shard.generation, shard.run], "joined": self._is_joined, "on_delete": "keep"}
        return state

    def _build_claims(self, run: _Run) -> list[dict[str, Any]]:
        names = run.fields - upserts.ADDED_FIELDS
        return [{"_id": upserts.identify_field(self._collection, run.commit.run.task, name)} for name in names]

    def _build_position(self, run: _Run) -> dict[str, Any]:
        return staging.build_position(self._collection, run.commit.shard, run.commit.to, len(run.documents))

    async def _upsert_documents(self, key: Sequence[str]) -> None:
        collection = self._collection
        by_run = {run: [upserts.build_upsert(data, key) for data in run.documents] for run in self._runs}
        if written := [upsert for of_run in by_run.values() for upsert in of_run]:
            await runs.mark_overwritten_keys(collection, self._runs[0].commit.shard, written, self._session)

        # A document keeps the fields that its last task has never written, also those from another run of this group.
        present = set[str]().union(*(run.fields for run in self._runs))
        for query in upserts.match_upserts(written):
            present |= await upserts.list_stored_fields(collection, {"$match": query}, self._session)
        present -= upserts.ADDED_FIELDS

        def build_operations(run: _Run) -> list[Any]:
            kept = present - run.fields
            return [upserts.build_operation(upsert, kept) for upsert in by_run[run]]

        await self._write(collection, build_operations)
        await self._insert_state(staging.POSITIONS, lambda run: [self._build_position(run)])

    async def _append_documents(self) -> None:
        collection = self._collection
        positions = self._database[staging.POSITIONS]
        holds = self._session is None

        def build_position(run: _Run) -> dict[str, Any]:
            return self._build_position(run) | {"unstaged": len(run.documents), "held": run.documents if holds else []}

        await self._insert_state(staging.POSITIONS, lambda run: [build_position(run)])
        await self._insert(collection, lambda run: map(RawBSONDocument, run.documents))
        if holds:
            ids = [staging.format_position_id(collection, run.commit.shard) for run in self._runs]
            await positions.update_many({"_id": {"$in": ids}}, {"$set": {"held": []}})

        await self._insert_state(
            staging.RUNS, lambda run: [staging.build_run(collection, run.commit.shard, "complete")]
        )

    async def _record_publication(self, count: int) -> None:
        """Do what `record_published_count` does."""
        collection = self._collection
        shards = (run.commit.shard for run in self._runs if not run.receipt)
        for run_id, alike in group_pairs((shard.run, shard) for shard in shards).items():
            change: dict[str, Any] = {"$set": {"min_documents": count}}
            if alike[0].mode == "upsert":
                change["$max"] = {"upserted": {"generation": alike[0].generation, "run": run_id}}
            ids = [verify.format_state_id(collection, shard.task) for shard in alike]
            await self._database[TASKS].update_many({"_id": {"$in": ids}}, change, session=self._session)

    async def _insert_state(self, name: str, build_documents: Callable[[_Run], Iterable[Any]]) -> None:
        await self._insert(self._database[name], lambda run: () if run.receipt else build_documents(run))

    async def _insert(self, collection: Collection, build_documents: Callable[[_Run], Iterable[Any]]) -> None:
        from pymongo import InsertOne

        await self._write(collection, lambda run: list(map(InsertOne, build_documents(run))))

    async def _write(self, collection: Collection, build_operations: Callable[[_Run], list[Any]]) -> None:
        """Apply the operations of all runs in order. A run leaves the group if one of its operations is refused.

        Raises _Aborted if that happens in a transaction.
        """
        from pymongo.errors import BulkWriteError

        pending = [(run, operation) for run in self._runs for operation in build_operations(run)]
        while pending:
            try:
                await collection.bulk_write([operation for _, operation in pending], session=self._session)
            except BulkWriteError as error:
                if error.details["writeConcernErrors"]:  # even the accepted operations may be lost
                    raise
                index = error.details["writeErrors"][0]["index"]
                refused, _ = pending[index]
                self._runs.remove(refused)
                if self._session is not None:
                    raise _Aborted from None
                pending = [(run, operation) for run, operation in pending[index:] if run is not refused]
            else:
                return

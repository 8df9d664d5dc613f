"""Tells which record each result of the transforms was made of, and which key a row has after them.

Both are needed to delete rows. A transform may drop a record, multiply it or change its key, and a log may hold
nothing but the key of a deleted row.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.values import to_json_value
from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, Columns, Field, Record, Rejected, Schema
from node.core.protocol.jobs import NO_STEP, JobStep
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.transforms import ShardTransforms

RowKey = tuple[str, ...]
"""The values of the key columns of one row, as texts."""
Marks = Callable[[int], Record]
"""Gives the fields that describe the change of the record with this index."""


class TracedRows(NamedTuple):
    """The results of the transforms, each traced to the record that it was made from.

    Attributes:
        batch: The transformed row batch. Its `origins` give the index of each result's input record.
        rejected: The indexes of the rejected input records.

    """

    batch: Batch
    rejected: Collection[int]

    def group_records(self) -> dict[int, list[Record]]:
        """Return the results of each record that has any, by its index."""
        return group_pairs(zip(self.batch.origins or (), self.batch.records, strict=True))


class _Rejections(DeadLetters):
    """Collects the records that a transform refuses with `RecordError`."""

    def __init__(self) -> None:
        super().__init__("", secrets=set())
        self.rejected: list[Rejected] = []

    def add(self, batch: Batch, place: tuple[JobStep, int, int], *, code: str, reason: str, record: Any) -> None:  # noqa: ARG002 -- the parent's
        self.rejected.append(Rejected(record, reason, code))


class TracedTransforms(ShardTransforms):
    """The transforms of one stream, which can trace each result to its record and compute keys for deletes.

    Attributes:
        is_opaque: Whether a transform was found to be *opaque*: like a Python function, it cannot compute its result
            from the key alone.
        changes_keys: Whether an opaque transform was seen to change a key.

    """

    def __init__(self, plugins: JobPlugins) -> None:
        super().__init__(plugins)
        self.is_opaque = False
        self.changes_keys = False
        self._has_declared_key = False
        """Whether no transform is opaque, and the transforms were seen to derive the key from the given fields."""
        self._has_kept_sample = False
        self._marks: Marks = lambda _: {}
        self._rejected: set[int] = set()
        self._declared: dict[int, Schema] = {}
        """The index of a transform -> the schema of its latest input."""
        self._declares_fields = plugins.info.source_class.declares_fields

    def apply_marked(self, batch: Batch, letters: DeadLetters, marks: Marks) -> Batch:
        """Transform a row batch, and add to each dead letter the fields that `marks` returns for its row.

        If the row batch has no `origins`, all dead letters get the fields of the first row.
        """
        self._marks = marks
        self._rejected = set()
        return self.apply(batch, letters)

    def apply_traced(self, batch: Batch, letters: DeadLetters, marks: Marks = lambda _: {}) -> TracedRows:
        result = self.apply_marked(_number_records(batch), letters, marks)
        return TracedRows(result, self._rejected)

    def _apply_step(self, index: int, batch: Batch, letters: DeadLetters) -> Batch:  # noqa: ARG002 -- see _Rejections
        self._declared[index] = batch.schema
        if batch.origins is not None:
            return self._trace_step(index, batch)
        result, raised = self._call_step(index, batch)
        return replace(result, rejected=[self._mark_rejected(each, 0) for each in (*raised, *result.rejected)])

    def _call_step(self, index: int, batch: Batch) -> tuple[Batch, list[Rejected]]:
        rejections = _Rejections()
        return super()._apply_step(index, batch, rejections), rejections.rejected

    def _trace_step(self, index: int, batch: Batch) -> Batch:
        """Apply one transform. If it does not tell what became of each record, apply it to parts of the batch."""
        count = len(batch.records)
        origins = batch.origins or ()
        if count > 1 and not self._transforms[index].tracks_origins:
            return _join_batches(batch, [self._trace_step(index, part) for part in _split_batch(batch, 1)])

        result, raised = self._call_step(index, _number_records(batch))
        made_of = (result.origins or ()) if count > 1 else [0] * len(result.records)
        rejected = [*raised, *result.rejected]
        # The records without a result are the rejected ones, provided that their numbers agree. Otherwise the transform
        # has also filtered some out, and the batch is halved.
        lost = sorted(set(range(count)).difference(made_of)) if rejected and count > 1 else [0] * len(rejected)
        if count > 1 and (raised or len(lost) != len(rejected)):  # it is unclear which records were rejected
            return _join_batches(batch, [self._trace_step(index, part) for part in _split_batch(batch, -(-count // 2))])

        marked = [self._mark_rejected(each, origins[number]) for each, number in zip(rejected, lost, strict=True)]
        return replace(result, origins=[origins[number] for number in made_of], rejected=marked)

    def _mark_rejected(self, rejected: Rejected, origin: int) -> Rejected:
        self._rejected.add(origin)
        if not isinstance(rejected.raw, dict):
            return rejected
        return replace(rejected, raw={**rejected.raw, **self._marks(origin)})

    def map_keys(self, batch: Batch, *, probes: bool) -> TracedRows:
        """Transform records that have only some fields, such as the keys of deleted rows; see `apply_to_keys`.

        A transform that cannot do that sets `is_opaque`. With `probes`, it is called with None in the other fields.
        Otherwise it is assumed to change nothing.
        """
        batch = _number_records(batch)
        for index, transform in enumerate(self._transforms):
            origins = batch.origins or ()
            step = functools.partial(transform.apply_to_keys, _number_records(batch))
            if (mapped := self._call_transform(transform, step)) is not None:
                batch = replace(mapped, origins=[origins[number] for number in mapped.origins or ()], rejected=())
                continue
            self.is_opaque = True
            if probes:
                batch = self._probe_step(index, batch)
        self.step = NO_STEP
        return TracedRows(batch, ())

    def _probe_step(self, index: int, batch: Batch) -> Batch:
        declared = self._declared.get(index, Schema()) if self._declares_fields else batch.schema
        fields = tuple(replace(field, nullable=True) for field in declared.fields)
        nulls = dict.fromkeys(declared.index_fields())
        padded = replace(batch, records=[nulls | record for record in batch.records], schema=Schema(fields))
        results = []
        for part in _split_batch(padded, 1):
            with contextlib.suppress(Exception):  # the transform need not expect such a row
                result, _ = self._call_step(index, _number_records(part))
                results.append(replace(result, origins=list(part.origins or ()) * len(result.records)))
        return _join_batches(batch, results)

    def find_keys(self, batch: Batch, key: Sequence[str]) -> TracedRows:
        """Return the keys that rows have after the transforms, if the batch has only some of their fields.

        A transform that needs whole rows is called with None in the other fields. If that gives no result, the key is
        taken to be unchanged, unless `verify_keys` has set `changes_keys`.
        """
        unchanged = self.map_keys(batch, probes=False)
        if not self.is_opaque:
            return unchanged

        probed = self.map_keys(batch, probes=True)
        groups = ({} if self.changes_keys else unchanged.group_records()) | probed.group_records()
        records = [_keep_key(record, key) for group in groups.values() for record in group]
        origins = [origin for origin, group in groups.items() for _ in group]
        schema = join_schemas([rows.batch.schema for rows in (probed, unchanged) if rows.batch.records][:1])
        fields = tuple(field for field in schema.fields if any(field.name in record for record in records))
        return TracedRows(replace(batch, records=records, origins=origins, schema=Schema(fields)), ())

    def verify_keys(self, rows: Batch, given: Sequence[str], result: Sequence[Record], key: Sequence[str]) -> bool:
        """Check that `find_keys` gives the keys of the `result` of these rows, if it gets only the fields `given`.

        Sets `changes_keys` unless the transforms that need whole rows are seen to keep the keys.
        """
        if not result or self._has_declared_key:
            return True

        batch = narrow_batch(rows, given)
        unchanged = self.map_keys(batch, probes=False).batch
        if not self.is_opaque:
            self._has_declared_key = any(set(key) <= record.keys() for record in unchanged.records)
            return self._has_declared_key

        stored = collect_row_keys(result, key)
        if key and self.has_kept_keys(rows, unchanged, stored, key):
            return True
        self.changes_keys = True
        return stored <= collect_row_keys(self.find_keys(batch, key).batch.records, key)

    def derives_key(self, rows: Batch, source_key: Sequence[str], key: Sequence[str]) -> bool:
        """Check that the transforms compute `key` from the fields of `source_key`, and need all of them.

        Only the first of the `rows` is tested.
        """

        def suffices(given: Collection[str]) -> bool:
            sample = narrow_batch(replace(rows, records=take_records(rows.records, [0])), given)
            return any(set(key) <= record.keys() for record in self.map_keys(sample, probes=False).batch.records)

        parts = [set(source_key) - {name} for name in source_key] if len(source_key) > 1 else []
        return suffices(source_key) and not any(map(suffices, parts))

    def has_kept_keys(self, rows: Batch, unchanged: Batch, stored: set[RowKey], key: Sequence[str]) -> bool:
        """Check that the transforms which need whole rows, such as Python functions, have kept these rows' keys.

        A transform may give each row the key of another, as `id + 1` does. So once, a few rows are transformed again on
        their own.

        Args:
            rows: The rows before the transforms.
            unchanged: The rows after `map_keys` without probes.
            stored: The keys of the actual results of these rows.
            key: The names of the key fields.

        """
        row_keys = [extract_row_key(record, key) for record in select_fields(unchanged.records, key)]
        if not stored.issubset(row_keys):
            return False

        if stored and not self._has_kept_sample:
            sample = {min(stored), max(stored)}
            numbered = zip(unchanged.origins or (), row_keys, strict=True)
            records = take_records(rows.records, [origin for origin, row_key in numbered if row_key in sample])
            again = self.apply_traced(replace(rows, records=records), DeadLetters("", secrets=set())).batch
            own = [row_key for row_key in row_keys if row_key in sample]
            made = [extract_row_key(record, key) for record in again.records]
            self._has_kept_sample = set(made) == sample and made == [own[origin] for origin in again.origins or ()]
        return self._has_kept_sample or not stored


def _keep_key(probed: Record, key: Sequence[str]) -> Record:
    """Return only the key fields of a record that `_probe_step` has computed, because its other fields are made up.

    If there is no key, as in some histories, or the record lacks a part of it, return the fields that have a value.
    """
    if key and set(key) <= probed.keys():
        return {name: probed[name] for name in key}
    return {name: value for name, value in probed.items() if value is not None}


def extract_row_key(record: Record, key: Sequence[str]) -> RowKey:
    """Return the key of a record as texts, which are the same for the Python form and the JSON form of a value."""
    return tuple(str(to_json_value(record.get(name))) for name in key)


def collect_row_keys(records: Sequence[Record], key: Sequence[str]) -> set[RowKey]:
    return {extract_row_key(record, key) for record in select_fields(records, key)}


def select_fields(records: Sequence[Record], names: Collection[str]) -> Sequence[Record]:
    """Return the records with only these fields."""
    if isinstance(records, Columns):
        return Columns(records.table.select([name for name in records.table.column_names if name in names]))
    return [{name: record[name] for name in names if name in record} for record in records]


def narrow_batch(batch: Batch, names: Collection[str]) -> Batch:
    """Return the row batch with only these fields, and without a key."""
    fields = tuple(field for field in batch.schema.fields if field.name in names)
    return replace(batch, records=select_fields(batch.records, names), schema=Schema(fields))


def take_records(records: Sequence[Record], indexes: Sequence[int]) -> Sequence[Record]:
    if isinstance(records, Columns) and indexes:
        return Columns(records.table.take(list(indexes)))
    return [records[index] for index in indexes]


def _number_records(batch: Batch) -> Batch:
    return replace(batch, origins=range(len(batch.records)))


def _split_batch(batch: Batch, size: int) -> list[Batch]:
    records = batch.records
    origins = batch.origins or ()
    parts = []
    for start in range(0, len(records), size):
        end = start + size
        part = Columns(records.table.slice(start, size)) if isinstance(records, Columns) else records[start:end]
        parts.append(replace(batch, records=part, origins=origins[start:end]))
    return parts


def _join_batches(given: Batch, parts: Sequence[Batch]) -> Batch:
    records: list[Record] = []
    origins: list[int] = []
    for part in parts:
        records.extend(part.records)
        origins.extend(part.origins or ())

    schemas = [part.schema for part in parts if part.records]
    if parts and not schemas:
        schemas = [parts[0].schema]

    return replace(
        given,
        records=records,
        origins=origins,
        rejected=list(itertools.chain.from_iterable(part.rejected for part in parts)),
        dropped=list(itertools.chain.from_iterable(part.dropped for part in parts)),
        schema=join_schemas(schemas),
    )


def join_schemas(schemas: Sequence[Schema]) -> Schema:
    """Return the schema for the records of several row batches. The sink infers a type on which they do not agree."""
    distinct = [schema for schema, _ in itertools.groupby(schemas)]
    if len(distinct) < 2:
        return distinct[0] if distinct else Schema()

    fields: dict[str, Field] = {}
    mixed = set()
    for field in (field for schema in distinct for field in schema.fields):
        known = fields.get(field.name)
        if known is None or known.type == types.NULL:
            fields[field.name] = field
        elif field.type not in (known.type, types.NULL):
            mixed.add(field.name)
    fields |= {name: Field(name, types.NULL, inferred=True) for name in mixed}

    key = distinct[0].key if all(schema.key == distinct[0].key for schema in distinct) else ()
    return Schema(tuple(fields.values()), key)

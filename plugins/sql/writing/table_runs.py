"""Merges the rows of small tasks that join one table, so that they are converted once and share their statements.

The table must end as if their runs had written one after the other. So a run never sets a column that its own
records lack: an upsert keeps the stored value there, and a new row gets the default.
"""

import functools
import operator
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.changes import CHANGE
from collect_node._plugin.data import list_batch_fields
from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, Field, RecordError, Schema
from plugins.catalog.capabilities import RunCommit
from plugins.sql.writing.writer import TableWrite, find_last_rows, list_row_keys

_get_removes = operator.attrgetter("removes")


class TableRun(msgspec.Struct, eq=False):
    """A run that joins a table.

    Attributes:
        batches: The batches that have records, each as a list.
        fields: The names in these batches.
        schema: The part of their schema that decides how values are converted. None: they cannot become one batch.

    """

    commit: RunCommit
    batches: list[Batch]
    fields: frozenset[str]
    schema: Schema | None

    @property
    def shape(self) -> Hashable:
        """What is equal for the runs whose records one writer can take together."""
        shard = self.commit.shard
        rows: Hashable = self.schema
        if self.schema is None:
            rows = self.fields, frozenset((batch.schema, bool(batch.records)) for batch in self.commit.batches)
        return self.commit.plugin.options.table, rows, shard.reports_deletes, shard.mode, *shard.key


class RunRow(msgspec.Struct, frozen=True):
    """A row of a merged write. `absent`: the fields of the write that its run lacks."""

    place: int
    absent: frozenset[str]


def describe_run(commit: RunCommit, columns: Collection[str]) -> TableRun:
    """Describe the run of a commit. `columns`: the names of the columns that its table has."""

    def is_decisive(field: Field) -> bool:
        if not field.inferred or field.native or field.null_texts or field.name in commit.shard.key:
            return True
        # The values of an inferred field are converted by the type of their column. JSON may be parsed first.
        return field.type != types.NULL and (field.name not in columns or field.type == types.JSON)

    batches = [replace(batch, records=list(batch.records)) for batch in commit.batches if batch.records]
    fields = frozenset[str]().union(*map(list_batch_fields, batches))
    schemas = {Schema(tuple(filter(is_decisive, batch.schema.fields)), batch.schema.key) for batch in batches}

    deletes = CHANGE in fields or any(map(_get_removes, batches))
    if deletes or len(schemas) > 1 or any(map(is_empty_stream, commit.batches)):
        return TableRun(commit, batches, fields, None)
    return TableRun(commit, batches, fields, next(iter(schemas), Schema()))


def is_empty_stream(batch: Batch) -> bool:
    """Check whether a batch only brings the columns of a stream without rows."""
    return bool(batch.schema.fields) and not batch.records and batch.start == batch.end


def merge_batches(runs: Sequence[TableRun]) -> list[Batch]:
    """Return the records of runs with the same shape, in their order, and in one batch if possible."""
    batches = [batch for run in runs for batch in run.batches]
    schema = runs[0].schema
    if schema is None or not batches:
        return batches

    names = dict.fromkeys(field.name for batch in batches for field in batch.schema.fields)
    fields = {name: Field(name, types.NULL, inferred=True) for name in names} | schema.index_fields()
    records = [record for batch in batches for record in batch.records]
    return [replace(batches[0], records=records, schema=Schema(tuple(fields.values()), schema.key))]


def find_owners(runs: Sequence[TableRun], errors: Iterable[RecordError]) -> list[TableRun]:
    """Find the runs that have one of the refused records."""
    refused = {id(error.record) for error in errors}
    return [run for run in runs if any(not refused.isdisjoint(map(id, batch.records)) for batch in run.batches)]


def plan_rounds(
    write: TableWrite, runs: Sequence[TableRun], key: Sequence[str], fold_case: Callable[[str], str]
) -> list[list[RunRow]]:
    """Divide the rows of a merged batch into rounds, each of which has a key at most once.

    If two runs have the same key, the row of the later one is in a later round. The earlier row is written too,
    because it may have other fields, and because its task must learn if the database refuses it.
    """
    absent = {}
    fold = functools.cache(fold_case)  # documents combine their fields in many ways
    for fields in {run.fields for run in runs}:
        folded = set(map(fold, fields))
        absent[fields] = frozenset(field for field in write.values.keys() - fields if fold(field) not in folded)

    owners = [run for run in runs for batch in run.batches for _ in batch.records]
    rows = [RunRow(place, absent[run.fields]) for place, run in enumerate(owners)]
    if not key:
        return [rows]

    row_keys = list_row_keys(write, key)
    last_of_run = {pair: place for place, pair in enumerate(zip(owners, row_keys, strict=True))}
    earlier: dict[Hashable, int] = {}
    rounds: dict[int, list[int]] = {}
    for (_, row_key), place in last_of_run.items():
        number = earlier[row_key] = earlier.get(row_key, -1) + 1
        rounds.setdefault(number, []).append(place)
    return [[rows[place] for place in find_last_rows(row_keys, places)] for places in rounds.values()]


def split_round(write: TableWrite, rows: Sequence[RunRow], padded: frozenset[str] = frozenset()) -> list[TableWrite]:
    """Return one write for each set of fields. `padded`: the fields that may be NULL for a run that lacks them."""
    parts = []
    for absent, places in group_pairs([(row.absent - padded, row.place) for row in rows]).items():
        values = {field: column for field, column in write.values.items() if field not in absent}
        parts.append(replace(write, values=values, kept=absent).select_rows(places))
    return parts

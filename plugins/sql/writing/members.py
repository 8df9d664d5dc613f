"""Merges the rows of small tasks that join one table, so that they are converted once and share their statements.

The table must end as if these *members* had written one after the other. So a member never sets a column that its own
records lack: an upsert keeps the stored value there, and a new row gets the default.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.grouping import group_pairs
from collect_node.plugin import Batch, Field, RecordError, Schema, types
from collect_node.plugin.changes import CHANGE
from collect_node.plugin.data import list_batch_fields
from plugins.capabilities import RunCommit
from plugins.sql.writing.writer import TableWrite, find_last_rows, list_row_keys


@dataclasses.dataclass(eq=False)
class TableMember:
    """A run that joins a table.

    Attributes:
        batches: Those that have records, each as a list.
        fields: The names in these batches.
        schema: The part of their schema that decides how values are converted. None: they cannot become one batch.

    """

    commit: RunCommit
    batches: list[Batch]
    fields: frozenset[str]
    schema: Schema | None

    @property
    def shape(self) -> Hashable:
        """What is equal for the members whose records one writer can take together."""
        shard = self.commit.shard
        rows: Hashable = self.schema
        if self.schema is None:
            rows = self.fields, frozenset((batch.schema, bool(batch.records)) for batch in self.commit.batches)
        return self.commit.plugin.options.table, rows, shard.reports_deletes, shard.mode, *shard.key


class MemberRow(NamedTuple):
    """A row of a merged write. `absent`: the fields of the write that its member lacks."""

    place: int
    absent: frozenset[str]


def describe_member(commit: RunCommit, columns: Collection[str]) -> TableMember:
    """`columns`: those of its table."""

    def is_decisive(field: Field) -> bool:
        if not field.inferred or field.native or field.null_texts or field.name in commit.shard.key:
            return True
        # The values of an inferred field are converted by the type of their column. JSON may be parsed first.
        return field.type != types.NULL and (field.name not in columns or field.type == types.JSON)

    batches = [replace(batch, records=list(batch.records)) for batch in commit.batches if batch.records]
    fields = frozenset(field for batch in batches for field in list_batch_fields(batch))
    schemas = {Schema(tuple(filter(is_decisive, batch.schema.fields)), batch.schema.key) for batch in batches}

    deletes = CHANGE in fields or any(batch.removes for batch in batches)
    if deletes or len(schemas) > 1 or any(map(is_empty_stream, commit.batches)):
        return TableMember(commit, batches, fields, None)
    return TableMember(commit, batches, fields, next(iter(schemas), Schema()))


def is_empty_stream(batch: Batch) -> bool:
    """Check whether a batch only brings the columns of a stream without rows."""
    return bool(batch.schema.fields) and not batch.records and batch.start == batch.end


def merge_batches(members: Sequence[TableMember]) -> list[Batch]:
    """Return the records of members with the same shape, in their order, and in one batch if possible."""
    batches = [batch for member in members for batch in member.batches]
    schema = members[0].schema
    if schema is None or not batches:
        return batches

    names = dict.fromkeys(field.name for batch in batches for field in batch.schema.fields)
    fields = {name: Field(name, types.NULL, inferred=True) for name in names} | schema.index_fields()
    records = [record for batch in batches for record in batch.records]
    return [replace(batches[0], records=records, schema=Schema(tuple(fields.values()), schema.key))]


def find_owners(members: Sequence[TableMember], errors: Iterable[RecordError]) -> list[TableMember]:
    """Find the members that have one of the refused records."""
    refused = {id(error.record) for error in errors}
    return [
        member for member in members if any(not refused.isdisjoint(map(id, batch.records)) for batch in member.batches)
    ]


def plan_rounds(
    write: TableWrite, members: Sequence[TableMember], key: Sequence[str], fold_case: Callable[[str], str]
) -> list[list[MemberRow]]:
    """Divide the rows of a merged batch into rounds, each of which has a key at most once.

    If two members have the same key, the row of the later one is in a later round. The earlier row is written too,
    because it may have other fields, and because its task must learn if the database refuses it.
    """
    absent = {}
    for fields in {member.fields for member in members}:
        folded = set(map(fold_case, fields))
        absent[fields] = frozenset(field for field in write.values.keys() - fields if fold_case(field) not in folded)

    owners = [member for member in members for batch in member.batches for _ in batch.records]
    rows = [MemberRow(place, absent[member.fields]) for place, member in enumerate(owners)]
    if not key:
        return [rows]

    row_keys = list_row_keys(write, key)
    last_of_member = {pair: place for place, pair in enumerate(zip(owners, row_keys, strict=True))}
    earlier = Counter[Hashable]()
    rounds: dict[int, list[int]] = {}
    for (_, row_key), place in last_of_member.items():
        rounds.setdefault(earlier[row_key], []).append(place)
        earlier[row_key] += 1
    return [[rows[place] for place in find_last_rows(row_keys, places)] for places in rounds.values()]


def split_round(write: TableWrite, rows: Sequence[MemberRow], padded: frozenset[str] = frozenset()) -> list[TableWrite]:
    """Return one write for each set of fields. `padded`: the fields that may be NULL for a member that lacks them."""
    parts = []
    for absent, places in group_pairs((row.absent - padded, row.place) for row in rows).items():
        values = {field: column for field, column in write.values.items() if field not in absent}
        parts.append(replace(write, values=values, kept=absent).select_rows(places))
    return parts

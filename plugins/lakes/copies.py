"""Reads the rows of a table back, and repairs them; see `collect_node._plugin.copies`."""

import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow
from collect_node._plugin.changes import CHANGE, CHANGED_AT
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, digest_rows
from collect_node._plugin.tables import (
    DELETED_AT,
    choose_on_delete,
)
from collect_node.plugin import Batch, Columns, Permanent, RecordError, RecordsRefused, Schema
from plugins.files.formats.parquet_tables import conform_table
from plugins.lakes.merging import TableEdit, choose_schema, protect_added_values, read_rows
from plugins.lakes.publishing import commit_edit, load_writable
from plugins.lakes.staging import RowBuffer, encode_keys
from plugins.lakes.state import PendingCommit, TableRecord
from plugins.lakes.table import LakeTable, Snapshot


def read_live_rows(
    table: LakeTable[Any], snapshot: Snapshot | None, copy: CopyContext, selection: RowSelection
) -> Iterator[pa.Table]:
    """Yield the rows that are not marked as deleted, without the columns that the sink adds."""
    if snapshot is None:
        return

    schema = arrow.to_arrow_schema(snapshot.schema)
    marks = {DELETED_AT, CHANGE, CHANGED_AT} if copy.changes else {DELETED_AT}
    added = marks & set(schema.names)

    # A file is skipped if the first column of the key is an integer, and no selected key lies within its bounds.
    firsts = [first for first, *_ in selection.keys or ()]
    is_integer = bool(firsts) and all(type(first) is int for first in firsts)
    for file in sorted(snapshot.files, key=lambda file: file.name):
        limits = file.bounds.get(copy.key[0]) if is_integer else None
        if limits and not any(limits[0] <= first <= limits[1] for first in firsts):
            continue
        for rows in read_rows(table, snapshot, file, schema):
            live = rows.filter(rows[DELETED_AT].is_null()) if DELETED_AT in added else rows
            if CHANGE in added:
                live = live.filter(pc.not_equal(live[CHANGE], "delete").fill_null(True))
            yield live.drop_columns(list(added))


def count_live_rows(table: LakeTable[Any], copy: CopyContext) -> int:
    """Count the rows that are not marked as deleted. Files are read only if the table has a column for such marks."""
    if (snapshot := table.load_own()) is None:
        return 0
    if snapshot.schema.index_fields().keys().isdisjoint((DELETED_AT, CHANGE)):
        return snapshot.rows
    count = 0
    for rows in read_live_rows(table, snapshot, copy, RowSelection()):
        count += len(rows)
        if copy.count_limit is not None and count >= copy.count_limit:
            break
    return count


def compute_fingerprint(table: LakeTable[Any], previous: str) -> str:
    """Name the version and digest its files. Rows are read only if the files have changed, as after a compaction."""
    if (snapshot := table.load()) is None:
        return ""
    digest = zlib.crc32(repr(sorted((file.name, file.rows) for file in snapshot.files)).encode())
    fingerprint = f"{snapshot.version} {digest}"

    version, _, previous_digest = previous.partition(" ")
    if previous != fingerprint and previous_digest and _has_same_rows(table, snapshot, int(version)):
        return previous
    return fingerprint


def _has_same_rows(table: LakeTable[Any], snapshot: Snapshot, version: int) -> bool:
    def digest_snapshot(read: Snapshot | None) -> int:
        tables = read_live_rows(table, read, CopyContext(task=""), RowSelection())
        return digest_rows(Batch("", Columns(rows), None, None) for rows in tables)

    try:
        return version != snapshot.version and digest_snapshot(table.load(version)) == digest_snapshot(snapshot)
    except (Permanent, FileNotFoundError):  # the version has expired
        return False


def repair_rows(table: LakeTable[Any], copy: CopyContext, repair: Repair, record: TableRecord) -> int | None:
    """Rewrite rows in one commit, and return the number of all rows. None: the rows have changed meanwhile."""
    snapshot = load_writable(table)
    tables = read_live_rows(table, snapshot, copy, repair.selection)
    if digest_rows(Batch("", Columns(rows), None, None) for rows in tables) != repair.digest:
        return None

    stored = Schema(snapshot.schema.fields if snapshot else (), tuple(copy.key))
    on_delete = choose_on_delete(table.options.on_delete, changes=copy.changes)

    # With "keep", a mirror marks a deleted row in `_change`. Other tables have no such column, so the row must go.
    if on_delete == "keep" and not copy.changes:
        on_delete = "delete"
    partition = snapshot.partition if snapshot else table.options.partition
    buffer = RowBuffer(table, snapshot, stored, partition, is_mirror=copy.changes)
    deleted = Batch("", [dict(zip(copy.key, key, strict=True)) for key in repair.deleted], None, None)
    try:
        for batch in (part for part in (deleted, repair.rows) if part.records):
            buffer.add_rows(*buffer.convert_batch(batch, is_delete=batch is deleted))
    except RecordsRefused as error:
        raise Permanent(f"a row of the repair is refused: {error}", code="not-repairable") from None

    staged = buffer.take_files()
    try:
        protect_added_values(table, record, staged, is_own=record.is_owned)
    except Permanent:
        table.store.remove_files(file.name for file in staged.files)
        raise

    pending = PendingCommit(staged=staged, on_delete=on_delete)
    edit = TableEdit(table, snapshot, choose_schema(table, snapshot, pending))
    edit.written += [file.name for file in staged.files]
    edit.apply_commit(pending, [*record.written, *staged.written])
    change = edit.build_commit()
    if not commit_edit(table, snapshot, edit, change):
        return None

    before = snapshot.rows if snapshot else 0
    return before + sum(file.rows for file in change.added) - sum(file.rows for file in change.removed)


def refuse_outdated_rows(table: LakeTable[Any], batch: Batch, rows: pa.Table, key: Sequence[str], field: str) -> None:
    """Raise RecordsRefused for replayed records whose stored row has a higher value in the cursor `field`."""
    snapshot = table.load()
    names = list(dict.fromkeys([*key, field]))
    if snapshot is None:
        return
    common_names = set(rows.column_names) & set(snapshot.schema.index_fields())
    if not set(names) <= common_names:
        return

    schema = rows.select(names).schema
    outdated = set[int]()
    keys = encode_keys(rows, key)
    for stored in (part for file in snapshot.files for part in table.read_file(snapshot, file, names)):
        known_rows = conform_table(stored, schema)
        versions = known_rows[field].take(pc.index_in(keys, encode_keys(known_rows, key).combine_chunks()))
        outdated.update(pc.indices_nonzero(pc.greater(versions, rows[field]).combine_chunks()).to_pylist())

    if outdated:
        reason = f"the table has a newer version of this row, by {field}"
        raise RecordsRefused([RecordError(batch.records[index], reason, code="outdated") for index in sorted(outdated)])

"""The manifests of a table: lists the data files of a snapshot, and writes the next snapshot.

Rows are changed by replacing files, so we write no delete files and every engine can read the result.
"""

# The models of pyiceberg take the names of their fields, but mypy knows only the aliases.
# mypy: disable-error-code="call-arg"

import uuid
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from pyiceberg import manifest as iceberg
from pyiceberg.conversions import to_bytes
from pyiceberg.manifest import ManifestEntry, ManifestEntryStatus, ManifestFile
from pyiceberg.table import FileScanTask, snapshots
from pyiceberg.table.delete_file_index import DeleteFileIndex
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.typedef import Record

from collect_node.grouping import group_by
from plugins.iceberg import schemas
from plugins.iceberg.files import TableFiles
from plugins.lakes.table import DataFile, TableCommit

MAX_SMALL_MANIFESTS = 20
SMALL_MANIFEST_BYTES = 1 << 20
"""A commit merges the small manifests once there are more, because each costs every reader a request."""
_INTEGER_TYPES = ("int", "long", "date", "timestamp", "timestamptz")
"""The types whose bounds are little-endian integers."""


class Manifest(NamedTuple):
    """A manifest, and its entries for the files that the table has."""

    file: ManifestFile
    entries: list[ManifestEntry]


class Manifests:
    """Reads and writes the manifests of one table. It keeps those of the last snapshot, because they never change."""

    def __init__(self, files: TableFiles) -> None:
        self._files = files
        self._cache: dict[str, Manifest] = {}

    def list_manifests(self, snapshot: snapshots.Snapshot) -> list[ManifestFile]:
        return list(iceberg.read_manifest_list(self._files.new_input(snapshot.manifest_list)))

    def read_manifests(self, snapshot: snapshots.Snapshot | None) -> list[Manifest]:
        cache = {
            manifest.manifest_path: self._cache.get(manifest.manifest_path)
            or Manifest(manifest, manifest.fetch_manifest_entry(self._files))
            for manifest in (self.list_manifests(snapshot) if snapshot else ())
        }
        self._cache = cache
        return list(cache.values())

    def plan_files(self, metadata: TableMetadata, snapshot: snapshots.Snapshot | None) -> dict[str, FileScanTask]:
        """Return the data files by name, from old to new, each with the delete files that apply to it."""
        entries = [entry for manifest in self.read_manifests(snapshot) for entry in manifest.entries]
        entries.sort(key=lambda entry: entry.sequence_number or 0)

        positions = DeleteFileIndex()
        equalities = defaultdict[object, list[ManifestEntry]](list)  # by partition; None: for all partitions
        for entry in entries:
            file = entry.data_file
            if file.content == iceberg.DataFileContent.POSITION_DELETES:
                positions.add_delete_file(entry, file.partition)
            elif file.content == iceberg.DataFileContent.EQUALITY_DELETES:
                # Equality deletes that were written without a partitioning apply to all partitions. A "void" field is
                # one that was removed from the spec.
                is_global = all(str(field.transform) == "void" for field in metadata.specs()[file.spec_id].fields)
                equalities[None if is_global else (file.spec_id, file.partition)].append(entry)

        tasks = {}
        for entry in entries:
            file = entry.data_file
            if file.content == iceberg.DataFileContent.DATA:
                sequence = entry.sequence_number or 0
                deletes = positions.for_data_file(sequence, file, file.partition)
                candidates = (*equalities[None], *equalities[file.spec_id, file.partition]) if equalities else ()
                deletes |= {other.data_file for other in candidates if (other.sequence_number or 0) > sequence}
                tasks[self._files.to_name(file.file_path)] = FileScanTask(file, deletes)
        return tasks

    def write_snapshot(self, old: TableMetadata, new: TableMetadata, change: TableCommit) -> snapshots.Snapshot:
        """Write the manifests of a change. `new`: the metadata with its schema and its partitioning."""
        parent = old.current_snapshot()
        snapshot_id = new.new_snapshot_id()
        sequence = new.next_sequence_number()

        added = [self._build_entry(new, file, snapshot_id) for file in change.added]
        kept, moved = self._remove_entries(parent, {file.name for file in change.removed}, snapshot_id)
        summary = _summarize_change(new, parent, [*added, *moved], is_compaction=change.is_compaction)
        if old.spec() != new.spec() or old.schema().fields != new.schema().fields[: len(old.schema().fields)]:
            # As in REPLACE TABLE: the old partitions may not fit the new columns.
            moved = [entry for entry in moved if entry.status != ManifestEntryStatus.DELETED]

        by_spec = group_by([*moved, *added], lambda entry: entry.data_file.spec_id)
        written = [self._write_manifest(new, spec_id, entries, snapshot_id) for spec_id, entries in by_spec.items()]
        output = self._files.new_output(f"{self._files.location}/metadata/snap-{snapshot_id}-0-{uuid.uuid4()}.avro")
        parent_id = parent.snapshot_id if parent else None
        with iceberg.write_manifest_list(2, output, snapshot_id, parent_id, sequence, "deflate") as writer:
            writer.add_manifests(written + kept)
        return snapshots.Snapshot(
            snapshot_id=snapshot_id,
            parent_snapshot_id=parent_id,
            sequence_number=sequence,
            manifest_list=output.location,
            summary=summary,
            schema_id=new.current_schema_id,
        )

    def _remove_entries(
        self, parent: snapshots.Snapshot | None, removed: set[str], snapshot_id: int
    ) -> tuple[list[ManifestFile], list[ManifestEntry]]:
        """Return the manifests that stay, and the entries of those that must be written again."""
        manifests = self.read_manifests(parent)
        small_count = sum(manifest.file.manifest_length < SMALL_MANIFEST_BYTES for manifest in manifests)
        merges = small_count > MAX_SMALL_MANIFESTS
        data = [manifest for manifest in manifests if manifest.file.content == iceberg.ManifestContent.DATA]

        kept = []
        moved = []
        for file, entries in data:
            gone = [self._files.to_name(entry.data_file.file_path) in removed for entry in entries]
            is_merged = merges and file.manifest_length < SMALL_MANIFEST_BYTES
            if entries and not any(gone) and not is_merged:
                kept.append(file)
                continue
            moved += [
                ManifestEntry.from_args(
                    status=ManifestEntryStatus.DELETED if is_gone else ManifestEntryStatus.EXISTING,
                    snapshot_id=snapshot_id if is_gone else entry.snapshot_id,
                    sequence_number=entry.sequence_number,
                    file_sequence_number=entry.file_sequence_number,
                    data_file=entry.data_file,
                )
                for entry, is_gone in zip(entries, gone, strict=True)
            ]

        keeps_old_files = len(removed) < sum(len(manifest.entries) for manifest in data)
        if keeps_old_files:  # the deletes of another engine may still apply
            kept += [manifest.file for manifest in manifests if manifest.file.content != iceberg.ManifestContent.DATA]
        return kept, moved

    def _build_entry(self, metadata: TableMetadata, file: DataFile, snapshot_id: int) -> ManifestEntry:
        schema = metadata.schema()
        spec = metadata.spec()
        values = zip(spec.fields, schemas.describe_spec(spec, schema), strict=True)
        partition = [schemas.encode_partition_value(field, schema, file.partition[name]) for field, name in values]

        counts, lows, highs, nulls = {}, {}, {}, {}
        for field in schema.fields:
            if field.name in file.bounds and str(field.field_type) in _INTEGER_TYPES:
                stored_type: Any = field.field_type
                low, high, null_count = file.bounds[field.name]
                counts[field.field_id] = file.rows
                lows[field.field_id] = to_bytes(stored_type, low)
                highs[field.field_id] = to_bytes(stored_type, high)
                nulls[field.field_id] = null_count

        data_file = iceberg.DataFile.from_args(
            content=iceberg.DataFileContent.DATA,
            file_path=f"{self._files.location}/{file.name}",
            file_format=iceberg.FileFormat.PARQUET,
            partition=Record(*partition),
            record_count=file.rows,
            file_size_in_bytes=file.size,
            value_counts=counts,
            lower_bounds=lows,
            upper_bounds=highs,
            null_value_counts=nulls,
        )
        data_file.spec_id = spec.spec_id
        return ManifestEntry.from_args(status=ManifestEntryStatus.ADDED, snapshot_id=snapshot_id, data_file=data_file)

    def _write_manifest(
        self, metadata: TableMetadata, spec_id: int, entries: Sequence[ManifestEntry], snapshot_id: int
    ) -> ManifestFile:
        output = self._files.new_output(f"{self._files.location}/metadata/{uuid.uuid4()}-m0.avro")
        spec = metadata.specs()[spec_id]
        with iceberg.write_manifest(2, spec, metadata.schema(), output, snapshot_id, "deflate") as writer:
            for entry in entries:
                writer.add_entry(entry)
        return writer.to_manifest_file()

    def list_own_files(self, owners: Sequence[snapshots.Snapshot], others: Iterable[snapshots.Snapshot]) -> list[str]:
        """List the URLs of the data files, manifests and manifest lists that some snapshots have, and others lack."""
        needed = {manifest.manifest_path: manifest for snapshot in others for manifest in self.list_manifests(snapshot)}
        own = {manifest.manifest_path: manifest for snapshot in owners for manifest in self.list_manifests(snapshot)}
        unneeded = [manifest for path, manifest in own.items() if path not in needed]
        data = self._list_data_files(unneeded) - self._list_data_files(needed.values() if unneeded else ())
        return [
            *data,
            *(manifest.manifest_path for manifest in unneeded),
            *(snapshot.manifest_list for snapshot in owners),
        ]

    def _list_data_files(self, manifests: Iterable[ManifestFile]) -> set[str]:
        return {
            entry.data_file.file_path for manifest in manifests for entry in manifest.fetch_manifest_entry(self._files)
        }


def describe_files(metadata: TableMetadata, tasks: dict[str, FileScanTask]) -> list[DataFile]:
    """Describe the data files for the base. A file with an earlier partitioning has no partition."""
    schema = metadata.schema()
    spec = metadata.spec()
    fields = list(zip(schemas.describe_spec(spec, schema), spec.fields, strict=True))
    integers = [(field.name, field.field_id) for field in schema.fields if str(field.field_type) in _INTEGER_TYPES]

    files = []
    for name, task in tasks.items():
        file = task.file
        partition = {}
        if file.spec_id == spec.spec_id:
            for index, (entry, field) in enumerate(fields):
                partition[entry] = schemas.decode_partition_value(field, schema, file.partition[index])

        low = file.lower_bounds or {}
        high = file.upper_bounds or {}
        nulls = file.null_value_counts or {}
        bounds = {}
        for column, field_id in integers:
            if field_id in low and field_id in high and field_id in nulls:
                bounds[column] = _decode_integer(low[field_id]), _decode_integer(high[field_id]), nulls[field_id]
        files.append(DataFile(name, file.record_count, file.file_size_in_bytes, partition, bounds))
    return files


def _decode_integer(data: bytes) -> int:
    return int.from_bytes(data, "little", signed=True)


def _summarize_change(
    metadata: TableMetadata, parent: snapshots.Snapshot | None, entries: Sequence[ManifestEntry], *, is_compaction: bool
) -> snapshots.Summary:
    collector = snapshots.SnapshotSummaryCollector()
    statuses = {entry.status for entry in entries}
    for entry in entries:
        if entry.status == ManifestEntryStatus.ADDED:
            collector.add_file(entry.data_file, metadata.schema())
        elif entry.status == ManifestEntryStatus.DELETED:
            collector.remove_file(entry.data_file, metadata.schema())
    operation = snapshots.Operation.OVERWRITE if ManifestEntryStatus.DELETED in statuses else snapshots.Operation.APPEND
    summary = snapshots.Summary(operation, **collector.build())
    totals = snapshots.update_snapshot_summaries(summary, parent.summary if parent else None).additional_properties
    return snapshots.Summary(snapshots.Operation.REPLACE if is_compaction else operation, **totals)

"""Loads a snapshot of a table, commits a change to it, and expires its snapshots."""

# The models of pyiceberg take the names of their fields, but mypy knows only the aliases.
# mypy: disable-error-code="call-arg"

import contextlib
import itertools
import re
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
from pyiceberg.table import FileScanTask, snapshots, update
from pyiceberg.table.metadata import TableMetadata, new_table_metadata
from pyiceberg.table.refs import SnapshotRefType
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER

from collect_node.plugin import Permanent, PluginContext
from plugins.files.stores.address import is_url
from plugins.files.stores.store import FileStore
from plugins.files.writing.partitions import split_time_unit
from plugins.iceberg import rows, schemas
from plugins.iceberg.catalogs import CATALOG_PROPERTY, Catalog, FolderCatalog, RestCatalog, SqlCatalog, Version
from plugins.iceberg.files import TableFiles, normalize_location
from plugins.iceberg.folders import FolderReader
from plugins.iceberg.manifests import Manifests, describe_files
from plugins.iceberg.options import name_table, split_metadata_file
from plugins.lakes.table import COLUMNS_PROPERTY, DataFile, Snapshot, TableCommit, list_required_parts

MAX_SNAPSHOTS = 1000
MIN_RETENTION_SECONDS = 3600
"""Each commit writes the list of all snapshots again. So those beyond this number expire after this time."""
_SCHEMA_IDS = 1 << 12
"""`Snapshot.version` has the id of the schema in its low bits, because a schema can change without a snapshot."""


class _Handle(NamedTuple):
    version: Version
    tasks: dict[str, FileScanTask]
    reader: rows.RowReader


class TableVersions:
    """Create it on the event loop, and call its methods in threads."""

    def __init__(self, context: PluginContext, store: FileStore, writer: str) -> None:
        path, metadata_file = split_metadata_file(context.options.path)
        options = context.options.catalog
        self._location = normalize_location(path if is_url(path) else str(context.roots.resolve(path)))
        self._files = TableFiles(store, self._location)
        self._marker = writer and f"collect.marker.{writer}"
        self._manifests = Manifests(self._files)
        self._name = name_table(options, self._location)
        self._catalog: Catalog = FolderCatalog(self._files)
        if not writer:
            self._catalog = FolderReader(self._files, metadata_file, context.report)
        if options is not None:
            self._catalog = (RestCatalog if options.is_rest else SqlCatalog)(self._files, context, options, self._name)

    def load_snapshot(self, number: int | None) -> Snapshot | None:
        """Load the current snapshot, or the one with this `Snapshot.version`."""
        if (version := self._load_version()) is None:
            return None

        metadata = version.metadata
        snapshot = version.metadata.current_snapshot()
        if number is not None:
            wanted, schema_id = divmod(number, _SCHEMA_IDS)
            snapshot = next(
                (candidate for candidate in metadata.snapshots if _number_snapshot(candidate) == wanted), None
            )
            if (wanted and snapshot is None) or metadata.schema_by_id(schema_id) is None:
                raise Permanent(
                    f"{self._location}: the snapshot that this run reads has expired; "
                    "start a new run, and keep snapshots for longer",
                    code="source-changed",
                )
            metadata = _select_schema(metadata, schema_id)

        tasks = self._manifests.plan_files(metadata, snapshot)
        return Snapshot(
            version=_number_snapshot(snapshot) * _SCHEMA_IDS + metadata.current_schema_id,
            schema=schemas.from_iceberg_schema(metadata.schema()),
            partition=schemas.describe_spec(metadata.spec(), metadata.schema()),
            files=describe_files(metadata, tasks),
            marker=int(metadata.properties.get(self._marker, 0)),
            own_columns=metadata.properties.get(COLUMNS_PROPERTY, ""),
            obstacle=self._find_obstacle(metadata, tasks),
            required_parts=list(list_required_parts(metadata.schema().model_dump(mode="json"))),
            handle=_Handle(version._replace(metadata=metadata), tasks, rows.RowReader(self._files, metadata)),
        )

    def read_rows(self, snapshot: Snapshot, file: DataFile, columns: Sequence[str] | None) -> Iterator[pa.Table]:
        handle: _Handle = snapshot.handle
        return handle.reader.read_rows(handle.tasks[file.name], columns)

    def _load_version(self) -> Version | None:
        """Load the table, and check that the catalog and the folder belong together."""
        version = self._catalog.load()
        if version is None and any(name.startswith("snap-") for name in self._files.store.list_files("metadata")):
            version = self._catalog.load()  # it may have been created just now
            if version is None:
                raise Permanent(
                    f"{self._location} holds an Iceberg table, but {self._catalog.label} has no table {self._name}; "
                    "check the option `catalog`. If the table was dropped, delete its folder too",
                    code="catalog",
                )
        return version and self._check_location(version)

    def _check_location(self, version: Version) -> Version:
        if (location := normalize_location(version.metadata.location)) != self._files.location:
            raise Permanent(
                f"{self._catalog.label} has the table {self._name} in {location}, not in {self._location}; "
                "set path to that folder, or name another table in catalog.table",
                code="catalog",
            )
        return version

    def _find_obstacle(self, metadata: TableMetadata, tasks: dict[str, FileScanTask]) -> str:
        """Say why the table cannot be written; "" if it can."""
        columns = {field.name for field in metadata.schema().fields}
        if metadata.format_version != 2:
            return f"it has version {metadata.format_version} of the Iceberg format, and only version 2 is written"
        if self._files.location != self._location:
            return f"it was moved here from {self._files.location}, where other programs still look for its files"
        for entry in schemas.describe_spec(metadata.spec(), metadata.schema()):
            # An entry whose transform we cannot compute, such as a bucket, is not spelled as the name of a column.
            if split_time_unit(entry)[0] not in columns:
                return f"it is partitioned by {entry}"
        if re.search(r"\bfixed\[\d+]", str(metadata.schema().as_struct())):
            return "it has a column of the type fixed"
        if any(file.equality_ids for task in tasks.values() for file in task.delete_files):
            return "it has equality deletes"
        has_other_spec = any(task.file.spec_id != metadata.default_spec_id for task in tasks.values())
        return "some of its files have an earlier partitioning" if has_other_spec else ""

    def commit_change(self, base: Snapshot | None, change: TableCommit) -> bool:
        """Add a snapshot, as `LakeTable.commit` describes it."""
        version = base.handle.version if base else self._create_table(change)
        if version is None:
            return False

        old = version.metadata
        updates = _build_layout_updates(old, change)
        new = update.update_table_metadata(old, tuple(updates)) if updates else old
        snapshot = self._manifests.write_snapshot(old, new, change)

        if change.marker is not None:
            updates.append(update.SetPropertiesUpdate(updates={self._marker: str(change.marker)}))

        # An empty `own_columns` leaves the property as it is.
        if change.own_columns not in ("", old.properties.get(COLUMNS_PROPERTY)):
            updates.append(update.SetPropertiesUpdate(updates={COLUMNS_PROPERTY: change.own_columns}))
        ref = old.refs["main"].model_dump() if "main" in old.refs else {"type": SnapshotRefType.BRANCH}
        updates += [
            update.AddSnapshotUpdate(snapshot=snapshot),
            update.SetSnapshotRefUpdate(**ref | {"ref-name": "main", "snapshot-id": snapshot.snapshot_id}),
        ]
        if self._catalog.commit(version, updates):
            return True

        # A proxy may have sent the request twice, so that only the second one was refused.
        current = self._catalog.load()
        if current and current.metadata.snapshot_by_id(snapshot.snapshot_id):
            return True

        own = [
            manifest
            for manifest in self._manifests.list_manifests(snapshot)
            if manifest.added_snapshot_id == snapshot.snapshot_id
        ]
        self._delete_files([*(manifest.manifest_path for manifest in own), snapshot.manifest_list])
        return False

    def _create_table(self, change: TableCommit) -> Version | None:
        schema = schemas.to_iceberg_schema(change.schema, None)
        spec = schemas.build_spec(change.partition, schema, ())
        properties = {"format-version": "2"}
        if change.own_columns:
            properties[COLUMNS_PROPERTY] = change.own_columns
        if not isinstance(self._catalog, FolderCatalog):
            properties[CATALOG_PROPERTY] = "true"
        version = self._catalog.create(
            new_table_metadata(schema, spec, UNSORTED_SORT_ORDER, self._location, properties)
        )
        if version is None or self._check_location(version).metadata.schema() != schema:
            return None  # a server may choose other ids than the files have
        return version

    def expire_snapshots(self, seconds: float) -> None:
        """Expire old ancestors of the current snapshot. Tags and other branches stay, and so do their files."""
        version = self._load_version()

        # `gc.enabled = false` is Iceberg's way to forbid the deletion of a table's files.
        if version is None or version.metadata.properties.get("gc.enabled", "").lower() == "false":
            return

        metadata = version.metadata
        by_id = {snapshot.snapshot_id: snapshot for snapshot in metadata.snapshots}
        line = list[snapshots.Snapshot]()  # from new to old; the other snapshots remain in `by_id`
        next_id = metadata.current_snapshot_id
        while ancestor := by_id.pop(next_id or 0, None):
            line.append(ancestor)
            next_id = ancestor.parent_snapshot_id

        count = _count_kept_ancestors(line, seconds)
        named = {ref.snapshot_id for ref in metadata.refs.values()}
        expired = [snapshot for snapshot in line[count:] if snapshot.snapshot_id not in named]
        if not expired:
            return

        # A file that the oldest remaining ancestor lacks does not come back, except through a named snapshot.
        others = [line[count - 1], *by_id.values(), *(snapshot for snapshot in line if snapshot.snapshot_id in named)]
        with contextlib.suppress(FileNotFoundError):  # another writer has expired them
            files = self._manifests.list_own_files(expired, others)
            removal = update.RemoveSnapshotsUpdate(snapshot_ids=[snapshot.snapshot_id for snapshot in expired])
            if self._catalog.commit(version, [removal]):
                self._delete_files(files)

    def _delete_files(self, urls: Sequence[str]) -> None:
        self._files.store.remove_files([self._files.to_name(url) for url in urls])


def _count_kept_ancestors(line: Sequence[snapshots.Snapshot], seconds: float) -> int:
    """Count the snapshots, from the newest, that were current within the retention: up to the first that is older."""
    now = time.time()
    limits = itertools.chain([seconds] * (MAX_SNAPSHOTS - 1), itertools.repeat(min(seconds, MIN_RETENTION_SECONDS)))
    ages = zip((now - snapshot.timestamp_ms / 1000 for snapshot in line), limits, strict=False)
    return next((index + 1 for index, (age, limit) in enumerate(ages) if age >= limit), len(line))


def _number_snapshot(snapshot: snapshots.Snapshot | None) -> int:
    """Return a number that rises from snapshot to snapshot. Version 1 of the format has no sequence numbers."""
    return 0 if snapshot is None else snapshot.sequence_number or snapshot.timestamp_ms


def _select_schema(metadata: TableMetadata, schema_id: int) -> TableMetadata:
    """Return the metadata with an earlier schema, and with a partition spec that fits it."""
    if schema_id == metadata.current_schema_id:
        return metadata
    spec = schemas.build_spec((), metadata.schema(), metadata.partition_specs)
    specs = [spec, *(other for other in metadata.partition_specs if other.spec_id != spec.spec_id)]
    changes = {"current_schema_id": schema_id, "partition_specs": specs, "default_spec_id": spec.spec_id}
    return metadata.model_copy(update=changes)


def _build_layout_updates(old: TableMetadata, change: TableCommit) -> list[Any]:
    """Return the updates that give a table the schema and the partitioning of a change."""
    updates: list[Any] = []
    schema = schemas.to_iceberg_schema(change.schema, old)
    if schema != old.schema():
        if known := next((stored for stored in old.schemas if stored == schema), None):
            updates.append(update.SetCurrentSchemaUpdate(schema_id=known.schema_id))
        else:
            schema = schema.model_copy(update={"schema_id": max(stored.schema_id for stored in old.schemas) + 1})
            updates += [update.AddSchemaUpdate(schema=schema), update.SetCurrentSchemaUpdate(schema_id=-1)]

    kept = list(change.partition) == schemas.describe_spec(old.spec(), schema)
    spec = old.spec() if kept else schemas.build_spec(change.partition, schema, old.partition_specs)
    if spec.spec_id not in old.specs():
        updates += [update.AddPartitionSpecUpdate(spec=spec), update.SetDefaultSpecUpdate(spec_id=-1)]
    elif not kept:
        updates.append(update.SetDefaultSpecUpdate(spec_id=spec.spec_id))
    return updates

"""The catalogs. Each knows the current metadata of one table, and replaces it by a compare-and-set.

A commit is tried once. If its outcome is unknown it raises, and the caller must not delete the files that it names.
"""

import contextlib
import re
import uuid
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import update
from pyiceberg.table.metadata import TableMetadata, TableMetadataUtil

from collect_node.platform.files import path_exists
from collect_node.platform.loops import run_standard_loop
from collect_node.plugin import Permanent, PluginContext, Retryable
from plugins.http.fetch import HttpResponse
from plugins.iceberg.files import TableFiles, normalize_location
from plugins.iceberg.options import IcebergCatalog
from plugins.iceberg.rest import RestSession
from plugins.sql.connection import connect_database
from plugins.sql.database import PLACEHOLDER, Database

CATALOG_PROPERTY = "collect.catalog"
"""A table has this property if we have created it in a catalog. Its folder alone then does not tell its version."""
KEPT_METADATA_FILES = 100
"""The default of `write.metadata.previous-versions-max`."""
HINT_FILE = "metadata/version-hint.text"
_VERSIONED = re.compile(r"v(\d+)(\.gz)?\.metadata\.json")
_SQL_TABLES = {
    "iceberg_namespace_properties": "catalog_name VARCHAR(255) NOT NULL, namespace VARCHAR(255) NOT NULL, "
    "property_key VARCHAR(255) NOT NULL, property_value VARCHAR(1000), "
    "PRIMARY KEY (catalog_name, namespace, property_key)",
    "iceberg_tables": "catalog_name VARCHAR(255) NOT NULL, table_namespace VARCHAR(255) NOT NULL, "
    "table_name VARCHAR(255) NOT NULL, metadata_location VARCHAR(1000), previous_metadata_location VARCHAR(1000), "
    "iceberg_type VARCHAR(5), PRIMARY KEY (catalog_name, table_namespace, table_name)",
}
"""As the JDBC catalog of Iceberg and the SQL catalog of pyiceberg define them."""


class Version(NamedTuple):
    """The metadata of a table, and the URL of its file."""

    location: str
    metadata: TableMetadata


class Catalog(ABC):
    """Methods run in threads. `label` names the catalog in messages."""

    label: str

    def __init__(self, files: TableFiles) -> None:
        self.files = files

    @abstractmethod
    def load(self) -> Version | None:
        """Return the current version; None if the catalog has no such table."""

    @abstractmethod
    def create(self, metadata: TableMetadata) -> Version | None:
        """Create an empty table. Returns None if it exists."""

    @abstractmethod
    def commit(self, base: Version, updates: Sequence[Any]) -> bool:
        """Apply the updates, unless the table has changed since `base`."""

    def _read_version(self, location: str) -> Version:
        return Version(location, FromInputFile.table_metadata(self.files.new_input(location)))


def _apply_updates(base: Version, updates: Sequence[Any]) -> TableMetadata:
    return update.update_table_metadata(base.metadata, tuple(updates), metadata_location=base.location)


class FolderCatalog(Catalog):
    """The layout of Iceberg's Hadoop tables: a commit creates `metadata/vN.metadata.json`, unless that exists."""

    def __init__(self, files: TableFiles) -> None:
        super().__init__(files)
        self.label = files.location

    def load(self) -> Version | None:
        names = self.files.store.list_files("metadata")
        if not (versions := index_versions(names)):
            if any(name.endswith(".metadata.json") for name in names):
                raise self._build_catalog_error()
            return None

        name = f"metadata/{versions[max(versions)]}"
        metadata = self._read_version(f"{self.files.location}/{name}").metadata
        if CATALOG_PROPERTY in metadata.properties:
            raise self._build_catalog_error()
        self.files.location = normalize_location(metadata.location)  # the folder may have been moved

        hint = b"%d" % max(versions)
        if self.files.store.read_file(HINT_FILE) != hint:
            self.files.store.replace_file(HINT_FILE, hint)  # the last writer has died, or was late
        return Version(f"{self.files.location}/{name}", metadata)

    def create(self, metadata: TableMetadata) -> Version | None:
        self.files.store.make_folder("metadata")
        is_created = self._create_version(1, metadata)
        return Version(f"{self.files.location}/metadata/v1.metadata.json", metadata) if is_created else None

    def commit(self, base: Version, updates: Sequence[Any]) -> bool:
        [number] = index_versions([base.location.rpartition("/")[2]])
        return self._create_version(number + 1, _apply_updates(base, updates))

    def _create_version(self, number: int, metadata: TableMetadata) -> bool:
        store = self.files.store
        if not store.create_exclusive(f"metadata/v{number}.metadata.json", metadata.model_dump_json().encode()):
            return False
        versions = index_versions(store.list_files("metadata"))
        if max(versions) - number > KEPT_METADATA_FILES:  # the name may have been free because it was deleted
            raise Retryable(f"{self.label}: the table has changed many times during a commit", code="conflict")
        store.replace_file(HINT_FILE, b"%d" % max(versions))
        store.remove_files(
            f"metadata/{name}" for version, name in versions.items() if version < number - KEPT_METADATA_FILES
        )
        return True

    def _build_catalog_error(self) -> Permanent:
        return Permanent(
            f"{self.label}: the table is registered in a catalog, which alone knows its current version; "
            "name the catalog in the option `catalog`",
            code="catalog",
        )


def index_versions(names: Sequence[str]) -> dict[int, str]:
    """Return the names of the metadata files of a Hadoop table, by version."""
    return {int(match[1]): name for name in names if (match := _VERSIONED.fullmatch(name))}


class SqlCatalog(Catalog):
    """A row in the table `iceberg_tables` holds the URL of the current metadata file.

    Each call has its own connection and event loop, so the thread does not wait for other threads of the worker.
    """

    _ROW = f"catalog_name = {PLACEHOLDER} AND table_namespace = {PLACEHOLDER} AND table_name = {PLACEHOLDER}"

    def __init__(self, files: TableFiles, context: PluginContext, options: IcebergCatalog, table: str) -> None:
        super().__init__(files)
        self._context = replace(context, options=options.build_sql_options())
        self._key = (options.name, *table.rsplit(".", 1))
        self.label = f"the catalog {options.name!r} in {options.url}"

    def load(self) -> Version | None:
        location = run_standard_loop(self._read_location())
        return self._read_version(location) if location else None

    def create(self, metadata: TableMetadata) -> Version | None:
        run_standard_loop(self._create_tables())
        location = self._replace_metadata("", metadata)
        return Version(location, metadata) if location else None

    def commit(self, base: Version, updates: Sequence[Any]) -> bool:
        metadata = _apply_updates(base, updates)
        if not self._replace_metadata(base.location, metadata):
            return False
        forgotten = {entry.metadata_file for entry in base.metadata.metadata_log}
        forgotten -= {entry.metadata_file for entry in metadata.metadata_log}
        self.files.store.remove_files(map(self.files.to_name, forgotten))
        return True

    def _replace_metadata(self, expected: str, metadata: TableMetadata) -> str:
        """Return the URL of the new metadata file, or "" if the catalog does not have the expected one."""
        number = re.match(r"v?(\d+)", expected.rpartition("/")[2])
        name = f"{int(number[1]) + 1 if number else 0:05}-{uuid.uuid4()}.metadata.json"
        location = f"{self.files.location}/metadata/{name}"
        self.files.new_output(location).write(metadata.model_dump_json().encode())
        if run_standard_loop(self._swap_location(expected, location)):
            return location
        self.files.delete(location)
        return ""

    async def _connect(self, target: str = "") -> Database:
        return await connect_database(self._context, target=target, pooled=False)

    async def _read_location(self) -> str:
        path = self._context.options.parsed_url.path
        if path and not path_exists(self._context.roots.resolve(path)):
            return ""
        async with await self._connect() as db:
            return await self._select_location(db) if await db.catalog.describe_table(None, "iceberg_tables") else ""

    async def _select_location(self, db: Database, lock: str = "") -> str:
        select = f"SELECT metadata_location FROM iceberg_tables WHERE {self._ROW}{lock}"  # noqa: S608 -- constants
        rows = await db.fetch_rows(select, *self._key)
        return str(rows[0][0]) if rows else ""

    async def _create_tables(self) -> None:
        async with await self._connect("iceberg_tables") as db:
            for name, columns in _SQL_TABLES.items():
                try:
                    if not await db.catalog.describe_table(None, name):
                        await db.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns})")
                except Permanent:
                    if not await db.catalog.describe_table(None, name):  # else another stream was faster
                        raise

    async def _swap_location(self, expected: str, location: str) -> bool:
        async with await self._connect("iceberg_tables") as db:
            if not expected:
                return await self._insert_location(db, location)
            async with db.transaction():
                if await self._select_location(db, db.for_update) != expected:
                    return False
                values = f"metadata_location = {PLACEHOLDER}, previous_metadata_location = {PLACEHOLDER}"
                swap = f"UPDATE iceberg_tables SET {values} WHERE {self._ROW}"  # noqa: S608 -- constants
                await db.execute(swap, location, expected, *self._key)
            return True

    async def _insert_location(self, db: Database, location: str) -> bool:
        insert = f"VALUES ({', '.join([PLACEHOLDER] * 4)})"
        with contextlib.suppress(Permanent):  # the namespace exists
            await db.execute(f"INSERT INTO iceberg_namespace_properties {insert}", *self._key[:2], "exists", "true")
        try:
            columns = "catalog_name, table_namespace, table_name, metadata_location"
            await db.execute(f"INSERT INTO iceberg_tables ({columns}) {insert}", *self._key, location)
        except Permanent:
            if await self._select_location(db) in ("", location):
                raise
            return False
        return True


class RestCatalog(Catalog):
    """A server with the REST API of Iceberg."""

    def __init__(self, files: TableFiles, context: PluginContext, options: IcebergCatalog, table: str) -> None:
        super().__init__(files)
        self._session = RestSession(context, options, table)
        self.label = self._session.label

    def load(self) -> Version | None:
        self._session.fetch_config()
        response = self._session.send("GET", self._session.table_url, accepted=404)
        return None if response.status == 404 else self._parse_version(response)

    def create(self, metadata: TableMetadata) -> Version | None:
        self._session.fetch_config()
        body = {
            "name": self._session.name,
            "location": metadata.location,
            "schema": metadata.schema().model_dump(mode="json"),
            "partition-spec": metadata.spec().model_dump(mode="json"),
            "properties": metadata.properties,
        }
        self._session.ensure_namespace()
        response = self._session.send("POST", self._session.tables_url, body, accepted=409)
        return None if response.status == 409 else self._parse_version(response)

    def commit(self, base: Version, updates: Sequence[Any]) -> bool:
        old = base.metadata
        requirements = [
            {"type": "assert-table-uuid", "uuid": str(old.table_uuid)},
            {"type": "assert-ref-snapshot-id", "ref": "main", "snapshot-id": old.current_snapshot_id},
            {"type": "assert-current-schema-id", "current-schema-id": old.current_schema_id},
            {"type": "assert-last-assigned-field-id", "last-assigned-field-id": old.last_column_id},
            {"type": "assert-default-spec-id", "default-spec-id": old.default_spec_id},
        ]
        body = {
            "identifier": {"namespace": self._session.namespace, "name": self._session.name},
            "requirements": requirements,
            "updates": [update.model_dump(mode="json") for update in updates],
        }
        return self._session.send("POST", self._session.table_url, body, accepted=409).status != 409

    @staticmethod
    def _parse_version(response: HttpResponse) -> Version:
        document = response.document
        return Version(document.get("metadata-location", ""), TableMetadataUtil.parse_obj(document["metadata"]))

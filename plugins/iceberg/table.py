"""An Iceberg table as the base sees it. Importing this module does not import pyiceberg."""

import asyncio
import contextlib
import importlib
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Self

from collect_node.plugin import CollectError, Permanent, PluginContext, Schema, Type
from plugins.files.stores.address import open_store
from plugins.files.stores.store import FileStore
from plugins.iceberg.options import split_metadata_file
from plugins.lakes.table import DataFile, LakeTable, Snapshot, TableCommit

if TYPE_CHECKING:
    import pyarrow as pa


class IcebergTable(LakeTable[Any]):
    metadata_folder = "metadata"
    _is_imported = False

    def __init__(self, context: PluginContext, store: FileStore, writer: str) -> None:
        from plugins.iceberg.versions import TableVersions

        super().__init__(context, store, writer)
        self._versions = TableVersions(context, store, writer)

    @classmethod
    async def open(cls, context: PluginContext, writer: str = "") -> Self:
        if not cls._is_imported:  # later calls must not need a thread: all threads may be waiting for them
            await asyncio.to_thread(importlib.import_module, "plugins.iceberg.versions")
            cls._is_imported = True
        from plugins.iceberg.vending import use_vended_keys

        folder, _ = split_metadata_file(context.options.path)
        is_vended = context.options.catalog and context.options.catalog.vended_credentials
        store_context = use_vended_keys(context, writes=bool(writer)) if is_vended else context
        return cls(context, await open_store(store_context, folder), writer)

    @classmethod
    def choose_type(cls, source: Type) -> Type:
        if source.kind in ("int8", "int16"):
            return Type("int32")
        return source if source.kind == "uuid" else super().choose_type(source)  # Spark refuses the type time

    def build_file_schema(self, snapshot: Snapshot | None, schema: Schema) -> "pa.Schema":
        from plugins.iceberg.schemas import add_field_ids, to_iceberg_schema

        with self._translate_errors():
            stored = to_iceberg_schema(schema, snapshot.handle.version.metadata if snapshot else None)
        return add_field_ids(super().build_file_schema(snapshot, schema), stored)

    def load(self, version: int | None = None) -> Snapshot | None:
        with self._translate_errors():
            return self._versions.load_snapshot(version)

    def commit(self, base: Snapshot | None, change: TableCommit) -> bool:
        with self._translate_errors():
            return self._versions.commit_change(base, change)

    def expire(self, seconds: float) -> None:
        with self._translate_errors():
            self._versions.expire_snapshots(seconds)

    def read_file(
        self, snapshot: Snapshot, file: DataFile, columns: Sequence[str] | None = None
    ) -> Iterator["pa.Table"]:
        with self._translate_errors():
            yield from self._versions.read_rows(snapshot, file, columns)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Explain the errors of pyiceberg, which have no common base class."""
        try:
            yield
        except FileNotFoundError as error:
            raise Permanent(
                f"{self.options.path}: a file of the Iceberg table is missing ({error.filename or error}); "
                "restore it, or delete the table and copy it again",
                code="table",
            ) from error
        except (CollectError, OSError):
            raise
        except Exception as error:
            reason = " ".join(str(error).split())[:300] or type(error).__name__
            raise Permanent(
                f"{self.options.path}: the Iceberg table is damaged, or has a feature that is not supported "
                f"({reason}); check it with the engine that wrote it",
                code="table",
            ) from error

"""The base class of the sources for lake tables. A run reads one snapshot, whatever is committed meanwhile."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

from msgspec.structs import replace

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Columns,
    Permanent,
    Record,
    ShardPlan,
    Source,
    Stream,
)
from plugins.files.stores import address
from plugins.files.stores.store import FileStore
from plugins.lakes.table import LakeSourceOptions, LakeTable, Snapshot
from plugins.shared.options.kinds import STORE_ACCESS
from plugins.shared.tables.names import decode_folder_name

if TYPE_CHECKING:
    import pyarrow as pa

SHARD_BYTES = 64 << 20
MAX_SHARDS = 64
OptionsT = TypeVar("OptionsT", bound=LakeSourceOptions)


def _split_path(path: str) -> tuple[str, str]:
    """Split a path before its last part, which follows a slash or the name of a root."""
    path = path.rstrip("/")
    end = (path.rfind("/") if "/" in path else path.find(":")) + 1
    return path[:end], path[end:]


def _build_records(rows: "pa.Table", exact: "pa.Schema", *, accepts_columns: bool) -> Columns | list[Record]:
    """Give rows their exact types. A value that Arrow's type cannot hold, such as the decimal NaN, stays text."""
    from plugins.files.formats.parquet_texts import convert_rows

    try:
        columns = Columns(convert_rows(rows, exact))
    except ValueError:
        return Columns(rows).to_json_records()
    return columns if accepts_columns else columns.to_json_records()


class LakeSource(Source[OptionsT]):
    """A subclass sets `table_class`. A position is the version, the index of a file, and the rows read of that file."""

    declares_fields = True
    operational_options = STORE_ACCESS
    table_class: ClassVar[type[LakeTable[Any]]]
    columnar = counted_positions = True
    reads_tables = True

    @staticmethod
    def list_paths(options: OptionsT) -> Sequence[str]:
        return [
            _split_path(path)[0] or "." if STREAM_PLACEHOLDER in path else path for path in address.list_paths(options)
        ]

    @staticmethod
    def list_hosts(options: OptionsT) -> Iterable[str]:
        return address.list_hosts(options)

    @staticmethod
    def has_streams(options: OptionsT) -> bool:
        return STREAM_PLACEHOLDER in options.path and not options.stream

    def select_table(self, name: str, path: str) -> OptionsT:  # noqa: ARG002 -- for catalogs
        """Return the options for one of the tables that `{stream}` stands for."""
        return replace(self.options, path=path)

    def name_only_table(self) -> str:
        """Return the name of the table, if `path` has no `{stream}`."""
        return self.options.path.rstrip("/").rpartition("/")[2]

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise Permanent(
                f"{self.options.path}: a file cannot be read ({error}); if its snapshot has expired, start a new run",
                code="source",
            ) from None

    async def _find_tables(self, path: str) -> dict[str, str]:
        """Return the path of each table that `{stream}` matches, by the name of its stream."""
        parent, last = _split_path(path)
        store = await address.open_store(self.context, parent.rstrip("/") or ".")
        with self._translate_errors(), contextlib.closing(store):
            folders = await asyncio.to_thread(self._list_tables, store)
        pattern = re.compile("(.+)".join(map(re.escape, last.split(STREAM_PLACEHOLDER))))
        paths = {match[1]: parent + folder for folder in folders if (match := pattern.fullmatch(folder))}
        names = {decode_folder_name(label): location for label, location in paths.items()}
        return names if len(names) == len(paths) else paths

    def _list_tables(self, store: FileStore) -> list[str]:
        return [
            folder for folder in store.list_folders() if self.table_class.metadata_folder in store.list_folders(folder)
        ]

    async def _load_table(self, stream: str, version: int | None = None) -> tuple[LakeTable[Any], Snapshot]:
        options = self.options
        name = self.options.stream or stream
        if STREAM_PLACEHOLDER in options.path:
            if not name:
                raise Permanent("several lake tables cannot be read as one; remove combine_streams", code="options")
            if name not in (paths := await self._find_tables(options.path)):
                raise Permanent(
                    f"{options.path}: there is no table {name!r}; the tables are: {', '.join(paths) or 'none'}",
                    code="source-missing",
                )
            options = self.select_table(name, paths[name])

        table = await self.table_class.open(replace(self.context, options=options))
        with self._translate_errors():
            snapshot = await asyncio.to_thread(table.load, version)
        if snapshot is None:
            several = f"{options.path.rstrip('/')}/{STREAM_PLACEHOLDER}"
            remedy = f"to read all tables in it, write {several}" if await self._find_tables(several) else "check path"
            raise Permanent(f"{options.path}: there is no such table; {remedy}", code="source-missing")
        return table, snapshot

    async def check_connection(self) -> None:
        if self.has_streams(self.options):
            await self.list_streams()
        else:
            await self._load_table("")

    async def list_streams(self) -> list[str]:
        if not (paths := await self._find_tables(self.options.path)):
            raise Permanent(
                f"{self.options.path}: there is no table in this folder; "
                "check the path. To read a single table, name its folder without / at the end",
                code="source-missing",
            )
        return sorted(paths)

    async def discover(self) -> list[Stream]:
        single = self.options.stream or self.name_only_table()
        names = await self.list_streams() if self.has_streams(self.options) else [single]
        return [await self.describe_stream(name) for name in names]

    async def describe_stream(self, name: str) -> Stream:
        table, snapshot = await self._load_table(name)
        return Stream(name=name, records=snapshot.rows, schema=table.restore_schema(snapshot))

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        table, snapshot = await self._load_table(request.stream)
        files = len(snapshot.files)
        version = snapshot.version
        self.schema = table.restore_schema(snapshot)

        if request.hints.get("shards") == 1:
            count = 1
        else:
            count = max(1, min(files, MAX_SHARDS, sum(file.size for file in snapshot.files) // SHARD_BYTES))
        ends = [[version, files * number // count, 0] for number in range(count + 1)]
        return [ShardPlan(key=f"{number:04d}", start=ends[number], end=ends[number + 1]) for number in range(count)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        from collect_node._data import arrow
        from plugins.lakes.merging import read_rows

        position = context.resume
        stream = self.options.stream or context.request.stream
        version, first, skipped = position or context.shard.start
        table, snapshot = await self._load_table(stream, version)
        files = sorted(snapshot.files, key=lambda file: file.name)
        schema = table.restore_schema(snapshot)
        exact = arrow.to_arrow_schema(schema)

        for index in range(first, context.shard.end[1]):
            tables = read_rows(table, snapshot, files[index], arrow.to_arrow_schema(snapshot.schema))
            done = 0
            while True:
                with self._translate_errors():
                    if (rows := await asyncio.to_thread(next, tables, None)) is None:
                        break
                offset = max(0, skipped - done) if index == first else 0  # the rows before the resumed position
                for start in range(offset, len(rows), context.batch_records):
                    part = rows.slice(start, context.batch_records)
                    records = _build_records(part, exact, accepts_columns=context.accepts_columns)
                    end = [version, index, done + start + len(part)]
                    yield Batch(stream, records, position, end, bytes=part.nbytes, schema=schema)
                    position = end
                done += len(rows)

        if position is None:  # delete files may have removed all rows
            yield Batch(stream, [], None, None, schema=schema)

"""The operations that a table format supplies. Everything else is the same for all formats.

A table is a list of Parquet files with a schema. The base writes these files into the folder `path`, and the format
only commits them. Rows are changed by replacing whole files (copy on write). Files may lack columns that were added
later. All methods but `open` run in threads.

The table property `collect.columns` lists the columns that a sink has created, with their types. Every other column is
the user's: no commit changes its type or drops it. The property is part of the table, so it cannot outlive the table.
A column that has an exact type (see `exact_types`) lists it after its own type and a tab.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Generic, Literal, Self, TypeVar

import msgspec

from collect_node._data import types
from collect_node._plugin.options import (
    InvalidOption,
    OptionProblem,
    PluginOptions,
    PluginUsage,
    about,
    require_package,
)
from collect_node._plugin.tables import STREAM_PLACEHOLDER, OnDeleteOption, check_type_names, find_ignored_deletes
from collect_node.plugin import Field, Permanent, PluginContext, Schema, Type
from plugins.files.stores.address import check_address, check_store, find_ignored_access, open_store
from plugins.files.stores.bucket import S3
from plugins.files.stores.store import FileStore
from plugins.files.writing.partitions import check_partition

if TYPE_CHECKING:
    import pyarrow as pa
    import pyarrow.parquet as pq

PartPath = tuple[Any, ...]
MAX_DECIMAL_DIGITS = 38
COLUMNS_PROPERTY = "collect.columns"
_SIGNED_TYPES = {"uint8": "int16", "uint16": "int32", "uint32": "int64", "uint64": "decimal(20,0)"}


class LakeOptions(PluginOptions, kw_only=True):
    path: Annotated[
        str,
        about(
            "The folder of the table, below a root or as `s3://bucket/folder`. For several tables, `{stream}` stands "
            "for the name of each.",
            "lake/orders",
        ),
    ]
    s3: S3 | None = None
    schemes: ClassVar[tuple[str, ...]] = ("s3",)
    requirement: ClassVar[tuple[str, str]]
    """The package of the format, and its extra."""

    def __post_init__(self) -> None:
        check_address(self.path, self.schemes)
        check_store(self)
        require_package("path", *self.requirement)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        return find_ignored_access(self)


class LakeSourceOptions(LakeOptions, kw_only=True):
    stream: Annotated[
        str, about("A label for the rows. If `path` has `{stream}`, only this table is read.", "orders")
    ] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if STREAM_PLACEHOLDER in self.path.rstrip("/").rpartition("/")[0] or self.path.count(STREAM_PLACEHOLDER) > 1:
            raise InvalidOption(
                "path", "can have {stream} only once, in its last part", remedy="write it like lake/{stream}"
            )


class LakeSinkOptions(LakeOptions, kw_only=True):
    partition: Annotated[
        list[str],
        about(
            "The fields to partition a new table by. `:year`, `:month`, `:day` or `:hour` takes that part of a time.",
            ["country", "sold:month"],
        ),
    ] = []
    types: Annotated[
        dict[str, str],
        about("The types of new columns. By default they follow the source.", {"price": "decimal(12,2)"}),
    ] = {}
    on_delete: OnDeleteOption = None
    compact_files: Annotated[
        int, msgspec.Meta(ge=0), about("Merge the small files of a partition once it has this many. 0: never.", 100)
    ] = 20
    retention_days: Annotated[
        Annotated[float, msgspec.Meta(ge=0)] | Literal["forever"],
        about(
            "How long old snapshots stay readable. Files that only older snapshots need are deleted, so it must exceed "
            "your longest query.",
            30,
        ),
    ] = 7
    rewrite_gb_per_day: Annotated[
        Annotated[float, msgspec.Meta(ge=0.001)] | Literal["unlimited"],
        about(
            "For a source of changes: how many gigabytes of files the commits to one table may replace in a day. "
            "Beyond that, its changes are collected for up to an hour and committed together.",
            50,
        ),
    ] = 5

    def __post_init__(self) -> None:
        super().__post_init__()
        check_partition(self.partition)
        check_type_names(self.types)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        yield from find_ignored_deletes(self.on_delete, usage)


class DataFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """One Parquet file of a table.

    Attributes:
        name: Its path within the folder of the table. Any other text will do if the format overrides `read_file`.
        rows: The number of its rows.
        size: Its bytes.
        partition: Each entry of `Snapshot.partition` -> the JSON form of the value that all its rows have. The part of
            a time is a text in UTC: "2024", "2024-01", "2024-01-31" or "2024-01-31-10". New files also contain the
            columns that they are partitioned by.
        bounds: Column -> its lowest and highest value, and its nulls. New files have them for integers, for dates as
            days and for timestamps as microseconds. The bounds of an integer key let an upsert skip the file.

    """

    name: str
    rows: int
    size: int
    partition: Mapping[str, Any] = {}
    bounds: Mapping[str, tuple[int, int, int]] = {}


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a table.

    Attributes:
        version: The number with which `LakeTable.load` finds it again.
        schema: Its columns.
        partition: What it is partitioned by, spelled as in the option `partition`.
        files: All its data files.
        marker: The last `TableCommit.marker` of this writer; 0 if it has none.
        own_columns: The table property `COLUMNS_PROPERTY`; "" if it has none.
        obstacle: Why the format cannot write to this table, such as "it has constraints"; "" if it can.
        required_parts: The paths to values inside columns that must not be null. A path begins with the column, and
            has the name for a field of a struct, None for all items of a list or a map, and 1 for a value of a map.
        max_lengths: Text column -> the most characters that a value may have.
        handle: For the format's own use.
        other_files: Set by `load_own` for a scope: the files of the other scopes, which `files` then lacks.

    """

    version: int
    schema: Schema
    partition: Sequence[str] = ()
    files: Sequence[DataFile] = ()
    marker: int = 0
    own_columns: str = ""
    obstacle: str = ""
    required_parts: Sequence[PartPath] = ()
    max_lengths: Mapping[str, int] = {}
    handle: Any = None
    other_files: Sequence[DataFile] = ()

    @property
    def rows(self) -> int:
        return sum(file.rows for file in self.files)

    def list_fixed_columns(self) -> list[Field]:
        """List the columns that the user has created or changed."""
        own = self.read_exact_types()
        return [field for field in self.schema.fields if field.name not in own]

    def read_exact_types(self) -> dict[str, str]:
        """Return the `ExactTypes` of the columns that a sink has created, and that nobody has changed."""
        own: dict[str, str] = {}
        with contextlib.suppress(msgspec.DecodeError):
            own = msgspec.json.decode(self.own_columns, type=dict[str, str])
        exact_types = {}
        for field in self.schema.fields:
            stored, _, exact = own.get(field.name, "").partition("\t")
            if stored == str(field.type) and field.nullable:
                exact_types[field.name] = exact
        return exact_types

    def is_user_table(self) -> bool:
        """Tell whether the user has created the table. In a table of a sink, the first column is its own."""
        return any(field in self.list_fixed_columns() for field in self.schema.fields[:1])


def format_own_columns(snapshot: Snapshot | None, schema: Schema, exact_types: Mapping[str, str]) -> str:
    """Return `TableCommit.own_columns` for a commit that gives the table these columns."""
    fixed = {field.name for field in snapshot.list_fixed_columns()} if snapshot else set()
    fields = (field for field in schema.fields if field.name not in fixed)
    own = {field.name: f"{field.type}\t{exact_types.get(field.name, '')}".rstrip() for field in fields}
    return msgspec.json.encode(own).decode() if own else ""


class TableCommit(msgspec.Struct, frozen=True, kw_only=True):
    """What one commit does to a table.

    Attributes:
        schema: The columns afterwards. Unless all files are `removed`, it differs only by new columns at its end.
        partition: The partitioning afterwards. It differs only if all files are `removed`.
        added: New files in the folder of the table. There may be none.
        removed: Files of the snapshot.
        marker: Store it under `LakeTable.writer` in the same commit, where it outlives expired snapshots and the
            commits of other programs. None: keep the stored one.
        own_columns: Store it as the table property `COLUMNS_PROPERTY` in the same commit, unless it is "".
        is_compaction: The rows stay the same.

    """

    schema: Schema
    partition: Sequence[str] = ()
    added: Sequence[DataFile] = ()
    removed: Sequence[DataFile] = ()
    marker: int | None = None
    own_columns: str = ""
    is_compaction: bool = False


OptionsT = TypeVar("OptionsT", bound=LakeOptions)


class LakeTable(ABC, Generic[OptionsT]):
    """One table, which may not exist yet. Methods raise `Permanent`, `Retryable` or OSError.

    Attributes:
        metadata_folder: The folder that every table of the format has.
        partitions_empty_text: The format can tell an empty text from null in a partition value.
        options: The options of the plugin, with the name of the stream in place of `{stream}`.
        store: The folder `path`.
        writer: Names the task that writes, in letters, digits and `-`. Empty for a source.
        owner: For a scope: names all scopes of the task.

    """

    metadata_folder: ClassVar[str]
    partitions_empty_text: ClassVar[bool] = True
    owner = ""

    def __init__(self, context: PluginContext, store: FileStore, writer: str) -> None:
        self.context = context
        self.store = store
        self.writer = writer
        self.options: OptionsT = context.options

    @classmethod
    async def open(cls, context: PluginContext, writer: str = "") -> Self:
        """Create an instance. Override it to check the network rules for further hosts. It must not write."""
        return cls(context, await open_store(context, context.options.path), writer)

    @classmethod
    def choose_type(cls, source: Type) -> Type:
        """Return the type in which the format stores a type. `load` must report the same one.

        Default: signed integers, microseconds, and text for what few query engines have. It calls itself for the parts
        of nested types. A struct is text if it has no fields, two whose names differ only in case, or a name with a
        NUL character, which the Arrow C interface cannot pass to a reader.
        """
        names = {child.name.lower() for child in source.children if "\0" not in child.name}
        if source.children and len(names) == len(source.children):
            children = tuple(Field(child.name, cls.choose_type(child.type)) for child in source.children)
            children = tuple(Field(child.name, types.TEXT) if child.type == types.NULL else child for child in children)
            return Type(source.kind, children=children)
        if source.kind in _SIGNED_TYPES:
            return cls.choose_type(types.parse_type(_SIGNED_TYPES[source.kind]))
        if source.kind == "decimal":
            return source if 0 < (source.precision or 0) <= MAX_DECIMAL_DIGITS else types.TEXT
        is_text = source.kind in ("time", "duration", "interval", "uuid", "json", "struct")
        return types.TEXT if is_text else Type(source.kind)

    def restore_schema(self, snapshot: Snapshot) -> Schema:
        """Return the columns of a snapshot with the types that they had in the source of its sink."""
        fields = snapshot.schema.index_fields()
        for name, text in snapshot.read_exact_types().items():
            with contextlib.suppress(ValueError):
                if not text:
                    continue
                exact = types.parse_type(text)
                if self.choose_type(exact) == fields[name].type:
                    fields[name] = Field(name, exact)
        return Schema(tuple(fields.values()), snapshot.schema.key)

    def build_file_schema(self, snapshot: Snapshot | None, schema: Schema) -> "pa.Schema":
        """Return the schema of new files, if a commit on top of the snapshot gives the table these columns.

        Override it to add field ids. A staged file whose ids turn out to be wrong is written again.
        """
        from collect_node._data.arrow import to_arrow_schema

        del snapshot
        return to_arrow_schema(Schema(tuple(Field(field.name, field.type) for field in schema.fields)))

    @abstractmethod
    def load(self, version: int | None = None) -> Snapshot | None:
        """Read the current snapshot, or an earlier one. Returns None if the table does not exist."""

    def load_own(self) -> Snapshot | None:
        """Read the current snapshot. A shared table is partitioned by scope, so each has its own files."""
        snapshot = self.load()
        scope = self.context.scope
        if snapshot is None or not scope:
            return snapshot
        own = [file for file in snapshot.files if file.partition.get(scope.column) == scope.value]
        others = [file for file in snapshot.files if file.partition.get(scope.column) != scope.value]
        return msgspec.structs.replace(snapshot, files=own, other_files=others)

    @abstractmethod
    def commit(self, base: Snapshot | None, change: TableCommit) -> bool:
        """Apply a change atomically. Without a `base`, create the table; that may be an empty commit of its own.

        If anybody has committed since `base`, change nothing and return False. Never retry: the caller loads the table
        again, looks at the marker, and computes a new change.
        """

    @abstractmethod
    def expire(self, seconds: float) -> None:
        """Forget the snapshots that were replaced longer ago than this, and delete the files that only they need.

        It must not delete files that no snapshot has ever had, because they may be staged.
        """

    def read_file(
        self, snapshot: Snapshot, file: DataFile, columns: Sequence[str] | None = None
    ) -> Iterator["pa.Table"]:
        """Yield the rows of a file of the snapshot, always in the same order, with at least these columns.

        The caller adds missing columns as null, and casts the others. Override it for the files of other programs,
        which may have deleted rows or renamed columns.
        """
        del snapshot
        return read_parquet(self.store, file.name, columns)


def list_required_parts(stored: Any, path: PartPath = ()) -> Iterator[PartPath]:
    """Find `Snapshot.required_parts` in a type of Delta Lake or Iceberg, as its JSON form has it."""
    parts: list[tuple[PartPath, Any, bool]] = []
    match stored:
        case {"fields": fields}:
            parts = [
                ((field["name"],), field["type"], field.get("required") or field.get("nullable") is False)
                for field in fields
            ]
        case {"elementType": item, "containsNull": is_nullable}:
            parts = [((None,), item, not is_nullable)]
        case {"valueType": value, "valueContainsNull": is_nullable}:
            parts = [((None, 1), value, not is_nullable)]
        case {"element": item, "element-required": is_required}:
            parts = [((None,), item, is_required)]
        case {"value": value, "value-required": is_required}:
            parts = [((None, 1), value, is_required)]
    for steps, inner, is_required in parts:
        # With an empty `path`, the part is a whole column, for which `Field.nullable` says the same.
        if is_required and path:
            yield path + steps
        yield from list_required_parts(inner, path + steps)


@contextlib.contextmanager
def _open_parquet(store: FileStore, name: str) -> Iterator["pq.ParquetFile"]:
    import pyarrow as pa

    from plugins.files.formats.parquet_tables import open_part

    try:
        with store.open_file(name) as stream, open_part(stream) as file:
            yield file
    except pa.ArrowException as error:
        raise Permanent(f"the data file {name} is damaged ({error}); restore it", code="damaged") from None


def read_parquet_schema(store: FileStore, name: str) -> "pa.Schema":
    """Return the columns of a data file, with their field ids in the metadata `PARQUET:field_id`."""
    with _open_parquet(store, name) as file:
        return file.schema_arrow


def read_parquet(store: FileStore, name: str, columns: Sequence[str] | None = None) -> Iterator["pa.Table"]:
    """Yield the rows of a file, with each of the columns that it has."""
    import pyarrow as pa

    from plugins.files.formats.parquet_tables import read_batches

    with _open_parquet(store, name) as file:
        present = None if columns is None else [name for name in columns if name in file.schema_arrow.names]
        yield from map(pa.table, read_batches(file, present))

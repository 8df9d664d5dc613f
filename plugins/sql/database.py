"""The interface that the source and the sink use. Each dialect implements it with its own driver.

    Database         the connection: it quotes names, and runs statements and transactions
    DatabaseCatalog  `db.catalog` describes schemas and tables
    DatabaseReader   `db.reader` reads rows
    DatabaseEditor   `db.editor` changes the definitions of tables
    DatabaseWriter   `db.writer` changes rows

In a statement, `PLACEHOLDER` stands for each parameter. So a dialect can substitute its own placeholder, whatever else
the statement holds: quoted names and queries of users may contain `?`, `%` and `$1`.
"""

import abc
import contextlib
import functools
import hashlib
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NamedTuple, Self, TypeVar, overload

import msgspec

from collect_node._data.types import NULL, Field, Type
from collect_node._plugin.time_zones import UTC
from collect_node.grouping import chunk_by_count, group_pairs
from collect_node.plugin import CollectError, Permanent, Record, Retryable
from plugins.shared.tables.definitions import FORBIDDEN_SCHEMA, Definitions
from plugins.shared.tables.names import ALL_SCHEMAS, qualify_name, split_name
from plugins.sql.coercion import ValueCheck, build_fraction_check
from plugins.sql.pipelining import StatementQueue

if TYPE_CHECKING:
    import pyarrow as pa

PLACEHOLDER = "\0"
"""Marks a parameter in a statement. No database allows this character in a statement."""

ROWID = "rowid"
"""The name of SQLite's hidden key, and the `key_type` of the column that is its alias."""

MAX_LOCK_RETRY_SECONDS = 3600.0
"""Seconds for which a shard that makes no progress keeps trying to get a lock."""
SCALARS_PER_STATEMENT = 300
"""SQLite allows 500 parts in a UNION."""
MAX_NARROW_ROW_BYTES = 1000
"""Rows up to this size get larger pages and commits, so that a table of a few megabytes needs few of them."""
MAX_GROUP_TABLES = 50
"""Tables of one transaction. Each needs about six locks, of which PostgreSQL has 6,400 for all sessions by default."""
TIME_KINDS = ("date", "datetime", "timestamp")
ALIAS = "collect_query"
"""The name that a source gives its table or query in FROM."""
STATE_TABLE_LIST = "_collect_tables"
"""The table in which the sink lists the tables that each task writes."""
STATE_SCHEMA = "_collect"
"""The schema of the sink's state tables; see `plugins.sql.state_place`."""
STATE_MARKER = "_collect_targets"
"""The state table whose place decides that of the others."""
_ASSIGNMENT = re.compile(r"""(?:^|[;,]|\b(?:begin|then|else|set|loop))\s*new\.["`]?(\w+)["`]?\s*:?=""", re.MULTILINE)
_SKIP = re.compile(r"\breturn\s+null\b|\braise\s*\(\s*ignore\b", re.IGNORECASE)
_INSERT = re.compile(r"\binsert\s+into\b", re.IGNORECASE)

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
Call = Coroutine[Any, Any, A]
"""A call of an `async` function that has not been awaited yet."""
Row = Sequence[Any]
TableName = tuple[str | None, str]
"""The schema, if it is not that of the connection, and the name."""
Connect = Callable[[], Awaitable["Database"]]
"""Opens another connection to the same database."""
ChangeCounter = Callable[[str, str, int], None]
"""See `PluginContext.count_changed_values`."""


class KeyRequired(Permanent):
    """The server refuses to create or change a table that has no primary key."""


class Column(msgspec.Struct, frozen=True, kw_only=True):
    """A column of a table or query.

    `quoted`: its name in a statement. `select`: the expression that reads it. `kind`: its portable type: boolean,
    integer, decimal(10,2), number, text, date, time, datetime (without a time zone), timestamp (with one), json or
    binary; "" if each value has its own type, as in SQLite. `type`: its native type. `is_large`: values may be large.
    `max_length`: the longest text, or the highest integer. `to_json`: converts a value of the driver to a JSON value;
    None: it is one already.
    """

    name: str
    quoted: str = ""
    select: str = ""
    kind: str = ""
    type: str = ""
    is_large: bool = False
    max_length: int | None = None
    nullable: bool = True
    to_json: Callable[[Any], Any] | None = None
    key_type: str = ""
    """What the dialect's `build_sort_key` has to know about the type."""
    members: int = 0
    """At least the number of members of a MySQL ENUM. 0 for other types, and if the number is unknown."""
    value_type: Type = NULL
    """What the dialect's `from_native_type` makes of its declaration."""
    native: tuple[str, str] | None = None
    """The system and the exact declaration, if it is known."""
    inferred: bool = False
    """Whether the database lets it hold values of other types."""
    fallback: tuple[str, Field] | None = None
    """A condition, and the field that the column is if a row fulfils it; see `probing`."""
    driver_kind: str = "text"
    """The kind of type that holds the result of `select` as the driver returns it. Set by `make_exact`."""

    @property
    def field(self) -> Field:
        return Field(self.name, self.value_type, self.nullable, self.native, self.inferred)

    @property
    def may_have_outliers(self) -> bool:
        """Whether it has the narrow one of two types, so that a new value may need its `fallback`."""
        return self.fallback is not None and self.value_type.kind in ("boolean", "time")

    def has_outlier(self, records: Iterable[Record]) -> bool:
        """Check for a value that needs the `fallback`, such as 2 in a boolean or 25:00 in a time of day."""
        values = filter(None, (record.get(self.name) for record in records))
        if self.value_type.kind == "boolean":
            return any(value is not True for value in values)
        return any(text[0] == "-" or int(text.partition(":")[0]) >= 24 for text in values)

    @property
    def declaration(self) -> str:
        return self.native[1] if self.native else ""


class SortKey(msgspec.Struct, frozen=True, kw_only=True):
    """How rows are sorted and compared by one column. See `plugins.sql.reading.keyset`."""

    expression: str
    """The SQL to sort by and to compare."""
    select: str
    """The SQL that reads the exact value of `expression`."""
    decode: Callable[[Any], Any] | None
    """Turns the result of `select` into a JSON value other than a list. None if it is one already."""
    bind: Callable[[Any], tuple[str, Any]]
    """Returns the SQL and the parameter that stand for a decoded value in a comparison."""
    nullable: bool
    descending: bool = False
    arithmetic: bool = True
    """Whether the column can be compared with any integer that is near its values."""
    cast: str = ""
    """A type to which `expression` is cast in comparisons, because its own type may have no operators."""
    collated: bool = False
    """Whether `expression` names a collation. SQLite then uses no index for a comparison of rows."""
    untyped: bool = False
    """Whether each value has its own type. In a UNION, SQLite then converts values to compare them but not to sort
    them, unless the expression has a "+" before it.
    """
    operators: str = ""
    """The schema of the comparison operators, if it may not be on the search path."""
    members: int = 0
    """If not 0, the values are the integers up to this one, and an index is only used for a list of values."""
    max_length: int = 0
    """If not 0, the database does not sort values correctly that have more characters than this."""


class OpenTransaction(NamedTuple):
    """A transaction of another session. Times are in nanoseconds since the epoch, by the server's clock.

    `process`: the id of its session, if it has one. `writes`: it has begun to change the relations in question.
    `began`: None if the server does not show it. `utc_offset`: the offset of the server's time zone.
    """

    id: str
    process: int | None
    writes: bool
    began: int | None
    now: int
    utc_offset: int


class TableIndex(NamedTuple):
    """An index of a table. `not_null`: none of its columns allows nulls.

    `descending`: the columns that it sorts downwards. `collations`: pairs of a column and the quoted name of its
    collation, where that may differ from the column's own.
    """

    columns: tuple[str, ...]
    unique: bool
    not_null: bool = False
    descending: tuple[str, ...] = ()
    collations: tuple[tuple[str, str], ...] = ()


class TableSchema(msgspec.Struct, frozen=True, kw_only=True):
    """A table or view as the database describes it. `key`: the columns that identify a row, if it has such columns."""

    columns: Mapping[str, Column]
    key: tuple[str, ...] = ()
    indexes: Sequence[TableIndex] = ()
    prefix_indexes: Sequence[TableIndex] = ()
    """MySQL indexes that hold only the beginning of a column. They order nothing, but a unique one identifies rows."""
    declared_key: tuple[str, ...] = ()
    """The primary key, where `key` is SQLite's rowid instead."""
    inherited: bool = False
    """Whether a SELECT also returns rows of child tables, to which the indexes and constraints do not apply."""
    hidden_key: str = ""
    """The column of a surrogate primary key that is left out of `columns`, `key` and `indexes`."""
    user_rows: str = ""
    """The condition that leaves out an extension's own rows with `ALL_SCHEMAS`; see also `excludes_child_rows`."""

    @property
    def primary_key(self) -> tuple[str, ...]:
        return self.declared_key or (self.key if set(self.key) <= set(self.columns) else ())

    @property
    def has_rowid_key(self) -> bool:
        """Whether it has SQLite's INTEGER PRIMARY KEY, which is unique although it is not among `indexes`."""
        return any(column.key_type == ROWID for column in self.columns.values())


class TableSurvey(msgspec.Struct, kw_only=True):
    """The tables of all schemas. Their names are qualified; see `plugins.shared.tables.names`.

    `tables`: the tables to copy, with their estimated row counts. `extension_tables`: for each extension, its tables.
    They are left out, unless `user_rows` has a subquery that selects the rows which the user has added.
    `unreadable_schemas`: the tables of each; they are left out too.
    """

    tables: dict[str, int | None] = {}
    user_rows: dict[str, str] = {}
    extension_tables: dict[str, list[str]] = {}
    unreadable_schemas: dict[str, list[str]] = {}

    def explain_unreadable_tables(self) -> dict[str, str]:
        schemas = self.unreadable_schemas.items()
        return {name: f"{FORBIDDEN_SCHEMA} {schema}" for schema, names in schemas for name in names}

    def explain_extension_tables(self) -> dict[str, str]:
        extensions = self.extension_tables.items()
        return {name: f"rows of the extension {extension}" for extension, names in extensions for name in names}


class TableChange(NamedTuple):
    """New definitions for some `columns` of a table, from `DatabaseEditor.choose_column`.

    `key`: the new primary key, if it changes. `empty`: the table has no rows, so any type may follow any other.
    """

    columns: Sequence[Field]
    key: Sequence[str] | None = None
    empty: bool = False


class WriteRules(msgspec.Struct, frozen=True, kw_only=True):
    """What a writer must know about a table besides its columns. The sets hold names of columns.

    `not_null`: NULL is refused. `defaulted`: the database supplies a value if an INSERT names none. `generated`: the
    database computes the value, and refuses any other. `frozen`: an UPDATE cannot set it. `unique_indexes`: how many
    unique and exclusion constraints the table has, including those on expressions. `has_triggers`: a trigger may change
    or refuse a new row. `assigned`: the code of such a trigger appears to set it; these names are in lower case.
    `skips_rows`: such a trigger appears to drop rows without an error.
    `local_clocks`: it has no time zone, and its default is the time in the zone of the session.
    `has_hidden_defaults`: other columns may get a default too, from a domain or from the table behind a view.
    """

    not_null: frozenset[str] = frozenset()
    defaulted: frozenset[str] = frozenset()
    generated: frozenset[str] = frozenset()
    frozen: frozenset[str] = frozenset()
    local_clocks: frozenset[str] = frozenset()
    unique_indexes: int = 0
    has_triggers: bool = False
    skips_rows: bool = False
    has_hidden_defaults: bool = False
    assigned: frozenset[str] = frozenset()

    @classmethod
    def from_rows(
        cls, rows: Sequence[Row], unique_indexes: int, triggers: Sequence[Row], *, has_hidden_defaults: bool = False
    ) -> Self:
        """Build the rules from the code of each trigger, and from one row for each column.

        A row has the column's name, and whether it is not null, defaulted, generated and frozen. A server with a
        time zone adds whether it is a local clock.
        """
        fields = ("not_null", "defaulted", "generated", "frozen")
        sets = {field: frozenset(row[0] for row in rows if row[n]) for n, field in enumerate(fields, 1)}
        return cls(
            **sets,
            local_clocks=frozenset(row[0] for row in rows if any(row[len(fields) + 1 :])),
            unique_indexes=unique_indexes,
            has_triggers=bool(triggers),
            skips_rows=any(may_skip_rows(code or "") for (code,) in triggers),
            has_hidden_defaults=has_hidden_defaults,
            assigned=frozenset(find_assigned_columns("\n".join(code or "" for (code,) in triggers))),
        )


def find_assigned_columns(code: str) -> set[str]:
    """Find the columns of the new row that the code of a trigger appears to set. The names are in lower case."""
    return set(_ASSIGNMENT.findall(code.lower()))


def may_skip_rows(code: str) -> bool:
    """Check whether the code of a trigger that runs before an INSERT appears to drop the row without an error.

    A trigger that inserts the row into a child table also returns NULL, but the row is not lost.
    """
    return bool(_SKIP.search(code)) and not _INSERT.search(code)


class TableSequence(NamedTuple):
    """A sequence from which a `column` takes its default. Only `name` is quoted."""

    column: str
    name: str


class ForeignKey(NamedTuple):
    """The `columns` of the table `child` refer to the columns `referenced` of `parent`. The tables are quoted.

    `is_partial`: it is declared on a partition of `child`, and does not apply to the others.
    """

    child: str
    columns: tuple[str, ...]
    parent: str
    referenced: tuple[str, ...]
    is_partial: bool = False


class SchemaSurvey(NamedTuple):
    """What decides where the state of a schema is kept.

    `name`: as the database compares it. `is_default`: it is the schema that a new database has. `has_marker`: it has
    the table `STATE_MARKER`. `markers`: the tables of `STATE_SCHEMA` that begin with that name. `may_keep_apart`: the
    user may create tables in `STATE_SCHEMA`, or create it.
    """

    name: str
    is_default: bool
    exists: bool
    has_marker: bool
    markers: Sequence[str]
    may_keep_apart: bool


class SqlCondition(msgspec.Struct, frozen=True):
    """A part of a WHERE clause, and the values of its placeholders."""

    text: str
    values: tuple[Any, ...] = ()


EVERY_ROW = SqlCondition("1 = 1")


class StableStatement(str):
    """A frequent statement on the catalogue or the state tables. A dialect may keep it prepared, to save a round trip.

    It must name no table of the user, because the types of its parameters and of its result must never change.
    """

    __slots__ = ()


class RowPage(NamedTuple):
    """Rows that were read.

    `truncated`: there are more, but these reach the byte limit of a page. `has_invalid_text`: some text is not valid in
    its encoding; lone surrogates stand for the invalid bytes (PEP 383). `has_python_values`: some are bytes or
    infinite, although their columns have no `to_json`.
    """

    rows: Sequence[Row]
    truncated: bool = False
    has_invalid_text: bool = False
    has_python_values: bool = False


class ExtendedLines(NamedTuple):
    """The `lines` of `TextRows`, and the `constants` that follow the values of each."""

    lines: Sequence[bytes]
    constants: Sequence[str | int] = ()


FetchRows = Callable[[int], Awaitable[RowPage]]
"""Fetches the next rows of a result, at most as many as its argument says. At the end it returns none."""


class JoinedSnapshot(abc.ABC):
    """A snapshot that another connection has exported, as one shard reads it."""

    exported: list[str]
    """The exports that the holders of the snapshot have announced."""
    wants_holder: bool
    """Whether this node should add a holder."""

    @abc.abstractmethod
    def guard_page(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Run the block in a transaction that has the snapshot. Raises SnapshotLost."""


class Database(abc.ABC):
    """One connection. It serves one statement at a time. All errors are CollectErrors that name the remedy.

    A dialect creates its four roles in `__init__`. The class variables say what its system can do.
    """

    catalog: "DatabaseCatalog[Database]"
    reader: "DatabaseReader[Database]"
    editor: "DatabaseEditor[Database]"
    writer: "DatabaseWriter[Database]"

    name: ClassVar[str]
    """The name to show in messages."""
    default_schema: ClassVar[str] = ""
    """The schema whose tables keep their plain names when all schemas are read. "": a database has no schemas."""
    enforces_foreign_keys: ClassVar[bool] = True
    """Whether a connection checks foreign keys without `enforce_constraints`."""
    sequence_privileges: ClassVar[str] = ""
    """The privileges on a sequence that `advance_sequence` needs."""
    rowid_column: ClassVar[str] = ""
    """A column that identifies the rows of a table, but is not among its columns. "": there is none."""
    nulls_last: ClassVar[bool] = False
    """Whether an ascending ORDER BY puts NULL after all values."""
    null_test: ClassVar[str] = "IS NULL"
    """Follows an expression, and is true only if the expression is NULL."""
    row_comparisons: ClassVar[bool] = True
    """Whether an index is used for `(a, b) > (x, y)`."""

    types: Mapping[str, str]
    """The types for the node's own tables: "integer", "text", "timestamp", and "name" for short text in a key."""
    typed: ClassVar[bool] = True
    """Whether columns have types. If not, each value keeps its own."""
    for_update: ClassVar[str] = " FOR UPDATE"
    """The end of a SELECT whose rows nobody else may change or lock until the transaction ends."""
    for_share: ClassVar[str] = " FOR SHARE"
    """Like `for_update`, but others may take the same shared lock."""
    max_name_bytes: ClassVar[int] = 1000
    """Bytes of the name of a table or column; see `DatabaseEditor.explain_long_name`."""
    name_encoding = "utf-8"
    """The codec in which the database counts these bytes."""
    exact_text: ClassVar[str] = "CAST({} AS TEXT)"
    """A column as text that compares case and accents exactly."""
    table_options: ClassVar[str] = ""
    """The end of CREATE TABLE."""
    transactional_ddl: ClassVar[bool] = True
    """Whether a transaction can create and change tables."""
    swaps_tables: ClassVar[bool] = False
    """Whether the dialect has `is_swappable`, `wait_for_readers` and `swap_tables`."""
    is_columnar: ClassVar[bool] = False
    """Whether a column is scanned so quickly that it needs no index."""
    takes_tables: ClassVar[bool] = False
    """Whether the dialect has `insert_table`."""
    row_encoding: ClassVar[str] = ""
    """If set, `copy_page` returns `TextRows`, and `insert_lines` takes those of a database with the same encoding."""
    batches_per_page: ClassVar[int] = 1
    """The batches of columns that one statement reads, if their rows are so narrow that they fit into a page."""
    column_commit_bytes: ClassVar[int] = 0
    """If not 0, Arrow columns are committed when they have this size, however many rows they are."""

    exports_snapshots: ClassVar[bool] = False
    """Whether other connections can read the snapshot of `begin_snapshot`."""

    label: str
    """The server and database, for error messages; without credentials."""
    version_warning = ""
    """Says that the server is older than any that is tested, if it is."""
    hides_details = False
    """Whether errors leave out the details that may quote stored rows, because a scope will read them."""
    server_zone = UTC
    """The time zone that the server gives its clients, as `collect_node._plugin.time_zones` names it."""
    time_zone = UTC
    """The zone in which statements are evaluated; see `DatabaseReader.use_time_zone`."""
    _in_block = False
    """Whether a block of `transaction` is running."""

    @abc.abstractmethod
    async def connect(self) -> Self: ...

    @property
    def is_reusable(self) -> bool:
        """Whether the connection is open and idle, so that another task may use it."""
        return False

    def quote_name(self, *names: str) -> str:
        """Build a quoted identifier, such as "schema"."table"."""
        return ".".join('"' + name.replace('"', '""') + '"' for name in names)

    def locate_table(self, schema: str | None, name: str) -> TableName:
        """Return the real schema and name of a table. If `schema` is `ALL_SCHEMAS`, then `name` is qualified."""
        return split_name(name, self.default_schema) if schema == ALL_SCHEMAS else (schema, name)

    def qualify_table(self, schema: str, name: str) -> str:
        """Return the name of a table among the tables of all schemas."""
        return qualify_name(schema, name, self.default_schema)

    def quote_table(self, schema: str | None, name: str) -> str:
        schema, name = self.locate_table(schema, name)
        return self.quote_name(schema, name) if schema else self.quote_name(name)

    def quote_columns(self, names: Iterable[str]) -> str:
        return ", ".join(map(self.quote_name, names))

    async def is_standby(self) -> bool:
        """Check whether the server replays the log of another one. See `Dialect.has_standbys`."""
        return False

    @abc.abstractmethod
    async def execute(self, statement: str, *values: Any) -> None:
        """Execute a statement that returns nothing. Change tables outside of transactions, which MySQL would end."""

    def avoid_lock_waits(self) -> contextlib.AbstractContextManager[None]:
        """Let the transactions that begin in the block raise Permanent soon, instead of waiting for a lock.

        A reader that waits while it has locked other tables could get the application's transaction into a deadlock.
        """
        return contextlib.nullcontext()

    @functools.cached_property
    def queue(self) -> StatementQueue:
        """The statements that wait to be sent together. It stays empty, unless the database is on a server."""
        return StatementQueue()

    @overload
    async def gather(self, first: Call[A], second: Call[B], /) -> tuple[A, B]: ...
    @overload
    async def gather(self, first: Call[A], second: Call[B], third: Call[C], /) -> tuple[A, B, C]: ...
    @overload
    async def gather(
        self, first: Call[A], second: Call[B], third: Call[C], fourth: Call[D], /
    ) -> tuple[A, B, C, D]: ...
    @overload
    async def gather(self, *calls: Call[A]) -> tuple[A, ...]: ...

    async def gather(self, *calls: Call[Any]) -> tuple[Any, ...]:
        """Run calls that read the catalogue or the state tables, and return their results. It may be nested.

        In a transaction that writes, a server gets the first statement of each call in one round trip, in the order of
        the arguments. It then gets the second statement of each, and so on. So no call may depend on another. Their
        parameters and results must be texts, integers, booleans or lists of texts. After an error, the transaction
        can only roll back.
        """
        return tuple(await self._run_calls(calls))

    async def _run_calls(self, calls: Sequence[Call[Any]]) -> list[Any]:
        try:
            return [await call for call in calls]
        finally:
            for call in calls:  # Python would warn of those that an error has kept from starting
                call.close()

    async def execute_script(self, script: str) -> bool:
        """Execute a user's statements as they are. Returns False if they leave a transaction open."""
        del script
        raise Permanent(f"{self.name} cannot run SQL steps", code="plugin")

    async def fetch_rows(self, statement: str, *values: Any) -> Sequence[Row]:
        """Fetch all rows of a small result."""
        return (await self.fetch_page(statement, values)).rows

    async def fetch_scalars(self, queries: Sequence[SqlCondition]) -> list[Any]:
        """Run many SELECTs in few statements. Each yields one value of the same type, or no row, which gives None."""
        scalars = list[Any]()
        for chunk in chunk_by_count(queries, SCALARS_PER_STATEMENT):
            values = [value for query in chunk for value in query.values]
            scalars += await self._fetch_scalar_chunk([query.text for query in chunk], values)
        return scalars

    async def _fetch_scalar_chunk(self, queries: Sequence[str], values: Sequence[Any]) -> Sequence[Any]:
        """Select a row for each query. DuckDB would plan a column for each as a join, which takes seconds."""
        statement = " UNION ALL ".join(f"SELECT {index}, ({query})" for index, query in enumerate(queries))
        return [scalar for _, scalar in sorted(map(tuple, await self.fetch_rows(statement, *values)))]

    @abc.abstractmethod
    async def fetch_page(
        self, statement: str, values: Sequence[Any], large_columns: Sequence[int] = (), max_bytes: int = 0
    ) -> RowPage:
        """Fetch rows of a large result, until the values in `large_columns` exceed `max_bytes`."""

    @abc.abstractmethod
    def open_cursor(self, statement: str, values: Sequence[Any]) -> contextlib.AbstractAsyncContextManager[FetchRows]:
        """Run a statement in a transaction, and fetch its result bit by bit. `timeout` applies to each fetch."""

    @abc.abstractmethod
    async def begin_transaction(self, *, read_only: bool) -> None: ...

    @abc.abstractmethod
    async def end_transaction(self, *, commit: bool) -> None: ...

    async def begin_snapshot(self) -> None:
        """Begin a read-only transaction that sees one state of the database. A holder ends it with `close`."""
        raise NotImplementedError

    async def renew_snapshot(self) -> None:
        """Keep the server from ending the transaction of `begin_snapshot` as idle."""
        await self.fetch_rows("SELECT 1")

    @abc.abstractmethod
    async def close(self) -> None:
        """Close the connection. A statement that is still running is cancelled."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def fold_case(self, name: str) -> str:
        """Return the name by which the database finds a column. Most databases are case-insensitive."""
        return name.lower()

    @contextlib.asynccontextmanager
    async def transaction(self, *, read_only: bool = False, snapshot: bool = False) -> AsyncIterator[None]:
        """Commit at the end of the block. An error or a cancellation rolls it back.

        A read-only transaction is always rolled back, because servers allow some changes even there. For example,
        PostgreSQL 15 lets it delete large objects. A block inside of another one is part of the outer transaction.
        `snapshot`: begin a read-only one with `begin_snapshot`, which needs `exports_snapshots`.
        """
        if self._in_block:
            yield
            return

        if snapshot:
            await self.begin_snapshot()
        else:
            await self.begin_transaction(read_only=read_only)
        self._in_block = True
        try:
            yield
        except BaseException:
            with contextlib.suppress(CollectError):
                await self.end_transaction(commit=False)
            raise
        finally:
            self._in_block = False
        await self.end_transaction(commit=not read_only)

    def guard_plain_reads(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Surround reads of the catalogue or of stored tables. A dialect may spare them the transaction.

        MySQL must not: it may run the functions of a view in order to describe it.
        """
        return self.transaction(read_only=True)

    def guard_table_reads(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Do what `guard_plain_reads` does, for relations that are known to be stored tables."""
        return self.guard_plain_reads()

    def guard_table_page(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Surround the read of one page of a stored table."""
        return self.transaction(read_only=True)

    def combine_statements(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Run the block in one transaction if that saves round trips. The block must not continue after an error."""
        return contextlib.nullcontext()

    def combine_ddl(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Run the block in one transaction if the system can change definitions there."""
        return self.transaction() if self.transactional_ddl else contextlib.nullcontext()

    @contextlib.asynccontextmanager
    async def savepoint(self, *, keep: bool = True, name: str = "") -> AsyncIterator[None]:
        """Undo the block if it raises Permanent, or always without `keep`. The transaction can then continue.

        `name`: for a block that contains other savepoints, because MySQL cannot nest those of one name.
        """
        name = name or ("collect_kept" if keep else "collect_undone")
        await self.execute(f"SAVEPOINT {name}")
        try:
            yield
        except Permanent:
            await self.execute(f"ROLLBACK TO SAVEPOINT {name}")
            await self.execute(f"RELEASE SAVEPOINT {name}")
            raise
        if not keep:
            await self.execute(f"ROLLBACK TO SAVEPOINT {name}")
        await self.execute(f"RELEASE SAVEPOINT {name}")


D_co = TypeVar("D_co", bound=Database, covariant=True)


class DatabaseRole(abc.ABC, Generic[D_co]):
    """One part of a dialect. It sends its statements through the connection to which it belongs."""

    def __init__(self, db: D_co) -> None:
        self._db = db


class DatabaseCatalog(DatabaseRole[D_co]):
    """Describes the schemas and tables of a database. It changes nothing."""

    async def explain_missing_rollback(self, schema: str | None, name: str) -> str:  # noqa: ARG002 -- for others
        """Say why writes to a table cannot be rolled back, with the remedy; "" if they can."""
        return ""

    async def identify_server(self) -> Sequence[str]:
        """Return the values of a `ServerIdentity`. A file has no id."""
        return "", "main"

    async def identify_table(self, schema: str | None, name: str) -> tuple[object, ...]:  # noqa: ARG002 -- for others
        """Return what is equal for one table at all addresses of a running server, and differs for its clones.

        An empty `name` identifies the schema. Only the last value depends on the arguments. The result is empty if it
        is not known.
        """
        return ()

    @abc.abstractmethod
    async def list_tables(self, schema: str | None) -> Mapping[str, int | None]:
        """List the tables of a schema with their estimated row counts. `schema` None: the connection's schema."""

    async def list_unreadable_tables(self, schema: str | None) -> Mapping[str, str]:  # noqa: ARG002 -- for subclasses
        """List the tables that `list_tables` leaves out because their rows cannot be read, each with the reason."""
        return {}

    async def read_definitions(self, schema: str | None, table: str | None) -> Definitions:  # noqa: ARG002 -- for subclasses
        """Describe one table, or all that a schema holds, with a fixed number of statements. Default: nothing is known.

        A missing schema or table has no definitions.
        """
        return Definitions()

    async def survey_tables(self, *, with_extensions: bool = True) -> TableSurvey:
        """List the tables of all schemas, without the sink's own. Only a dialect with a `default_schema` has it.

        `with_extensions`: include the rows that the user has added to the tables of extensions.
        """
        raise NotImplementedError

    async def list_other_schemas(self, schema: str) -> list[str]:  # noqa: ARG002 -- for subclasses
        """List the other schemas of this database that have tables."""
        return []

    async def measure_tables(self, schema: str | None) -> dict[str, int]:  # noqa: ARG002 -- for subclasses
        """Estimate the bytes of the tables whose size the server knows."""
        return {}

    async def explain_read_only(self, schema: str | None) -> str:  # noqa: ARG002 -- for subclasses
        """Say why the user cannot create tables in the schema. "": it can, or that is not known."""
        return ""

    async def survey_schema(self, schema: str | None) -> SchemaSurvey | None:  # noqa: ARG002 -- for subclasses
        """Look for the sink's state in one statement. None: a database of this system has no schemas."""
        return None

    @abc.abstractmethod
    async def describe_table(self, schema: str | None, name: str) -> TableSchema | None:
        """Describe a table or view, or return None if it does not exist."""

    async def is_view(self, schema: str | None, name: str) -> bool:  # noqa: ARG002 -- for others
        """Check whether a relation is a view, whose rows may depend on `Database.time_zone`."""
        return False

    async def describe_tables(self, schema: str | None, names: Sequence[str]) -> Mapping[str, TableSchema]:
        """Describe each of the tables and views that exists. A dialect may need far fewer statements than tables."""
        return {name: table for name in names if (table := await self.describe_table(schema, name)) is not None}

    async def find_plain_tables(self, schema: str | None, names: Sequence[str], *, incoming: bool) -> set[str]:  # noqa: ARG002 -- for others
        """Find ordinary tables without a foreign key in either direction, a trigger, a default or a generated column.

        That spares the statements which look for these in each table. It may leave out any. Without `incoming`, it
        need not look for the foreign keys of other tables.
        """
        return set()

    async def read_table_version(self, schema: str | None, name: str) -> str | None:  # noqa: ARG002 -- for others
        """Read, in one statement, a text that changes with a table's definition. The sink takes None for no table."""
        return None

    async def describe_with_version(self, schema: str | None, name: str) -> tuple[TableSchema, str] | None:
        """Describe a table, and read a version that is not newer than the description. None: it does not exist."""
        version = await self.read_table_version(schema, name)
        if version is None:
            return None
        table = await self.describe_table(schema, name)
        return None if table is None else (table, version)

    def note_written_column(self, schema: str | None, name: str, column: str) -> None:
        """Take note that a sink writes this column, which must then not be a `TableSchema.hidden_key`."""

    @abc.abstractmethod
    async def describe_columns(self, source: str) -> Sequence[Column]:
        """Describe the columns of `SELECT * FROM source`."""

    @abc.abstractmethod
    async def read_write_rules(self, schema: str | None, name: str) -> WriteRules:
        """Read the rules of a table that exists."""

    async def read_constant_defaults(self, schema: str | None, name: str) -> dict[str, str]:  # noqa: ARG002 -- none is known
        """Map each column whose default is a constant to SQL for that value."""
        return {}

    @abc.abstractmethod
    async def read_foreign_keys(self, schema: str | None, name: str, *, incoming: bool) -> Sequence[Row]:
        """Read the foreign keys of a table, or with `incoming` those that refer to it.

        Each row is one pair of columns: the key's name, the other table's schema and name, the referring column and the
        referenced column. The schema is NULL if both tables are in the same one. `ForeignKey.is_partial` may follow.
        """

    async def find_viewed_columns(self, schema: str | None, name: str) -> set[str]:  # noqa: ARG002 -- for others
        """Find the columns whose type the database refuses to change, because a view depends on them."""
        return set()

    async def read_triggers(self, schema: str | None, name: str) -> Sequence[Row]:  # noqa: ARG002 -- for others
        """Read the name and the code of each enabled trigger of a table, which may be missing."""
        return ()

    async def read_sequences(self, schema: str | None, name: str) -> Sequence[TableSequence]:  # noqa: ARG002
        """Read the sequences of a table that do not follow its values by themselves. The table may be missing."""
        return ()


class DatabaseReader(DatabaseRole[D_co]):
    """Builds the SQL that reads rows exactly and in order, and tells which state of the database they show."""

    @abc.abstractmethod
    def bind_value(self, column: Column, value: Any) -> tuple[str, Any]:
        """Return the SQL and the parameter that stand for a JSON value when it is compared with `column`."""

    def choose_null_test(self, column: Column) -> str:
        """Return `Database.null_test`, or the plain test for bytes, because MySQL has no other one for a vector."""
        return "IS NULL" if column.kind == "binary" else self._db.null_test

    def build_sort_key(self, column: Column) -> SortKey:
        """Describe how to page by this column. Dialects override this for types whose JSON values do not serve."""
        return SortKey(
            expression=f"{ALIAS}.{column.quoted}",  # in ORDER BY, the bare name would mean the selected value
            select=column.select,
            decode=column.to_json,
            bind=functools.partial(self.bind_value, column),
            nullable=column.nullable,
        )

    @abc.abstractmethod
    def make_exact(self, column: Column, count_changed: ChangeCounter, *, typed: bool) -> Column:
        """Return a column whose `to_json` gives the values of its `value_type`.

        `typed`: its values may have their Python form.
        """

    def build_misfit_test(self, column: Column, expected: Type) -> str:
        """Build a condition that selects all values of an `inferred` column that are not of this type.

        It may select other values too, but never NULL. Returns "" if all values fit.
        """
        raise NotImplementedError

    @abc.abstractmethod
    def build_row_digest(self, columns: Iterable[Column]) -> Column:
        """Return a text column that is computed from all values of a row. It stands in for a missing key."""

    async def use_time_zone(self, zone: str) -> None:
        """Evaluate the later statements of the connection in this zone, if the system has zones."""

    def can_keep_instants(self, zone: str) -> bool:  # noqa: ARG002 -- for others
        """Check whether `keep_instants` is exact in this zone, also in an hour that its clocks repeat."""
        return True

    def keep_instants(self, source: str, columns: Sequence[Column]) -> str:  # noqa: ARG002 -- for others
        """Return the SQL after FROM with which instants are read and compared exactly in `Database.time_zone`."""
        return source

    def select_length(self, column: Column) -> str:
        """Return SQL for the approximate bytes of a value of any type."""
        return f"length(CAST({column.quoted} AS text))"

    @property
    def has_window_functions(self) -> bool:
        """Without them, only a table with an integer key is read in several shards."""
        return True

    def select_clock(self) -> str:
        """Return SQL for the server's clock in seconds since 1970, as text. It is NULL if there is no server."""
        return "NULL"

    async def find_open_transactions(self, sources: Sequence[str]) -> Sequence[OpenTransaction]:  # noqa: ARG002 -- for others
        """List the open transactions that the server shows. `sources`: the SQL after FROM of some relations."""
        return ()

    async def prefer_index_order(self) -> None:
        """Make the statements of this transaction read an index in order, where they could also sort."""

    async def copy_page(
        self, statement: str, values: Sequence[Any], kinds: Sequence[str], max_bytes: int
    ) -> RowPage | None:
        """Do what `fetch_page` does, straight into Arrow or as `TextRows`. Returns None if there is no way.

        `kinds`: the `Column.driver_kind` of each value; "" for a part of the key that is not among the columns.
        """
        del statement, values, kinds, max_bytes
        return None

    async def explain_missing_snapshot(self, table: TableName | None) -> str:  # noqa: ARG002 -- for others
        """Return why a table cannot be read from a snapshot; "" if it can. `table` is None for a query."""
        return f"{self._db.name} has no snapshots"

    async def export_snapshot(self, snapshot_id: str, *, exported: str, connect: Connect) -> None:
        """Offer the snapshot of `begin_snapshot` to other connections, if `exports_snapshots`. Raises SnapshotLost.

        `exported` names the export of another holder, which this transaction adopts first; "" if there is none.
        """
        raise NotImplementedError

    async def join_snapshot(self, snapshot_id: str, source: str) -> JoinedSnapshot:
        """Find an exported snapshot in order to read `source`, the SQL after FROM. Raises SnapshotLost."""
        raise NotImplementedError

    def guard_snapshot_page(self, table: TableName | None) -> contextlib.AbstractAsyncContextManager[None]:  # noqa: ARG002
        """Surround each statement that reads a table in the transaction of `begin_snapshot`. Raises SnapshotLost."""
        return contextlib.nullcontext()

    @property
    def keeps_snapshot_locks(self) -> bool:
        """Whether a table stays locked against changes of its definition after `guard_snapshot_page`."""
        return False

    async def is_lock_awaited(self, sources: Sequence[str]) -> bool:
        """Check whether a session waits for an exclusive lock on these relations. `sources`: the SQL after FROM."""
        raise NotImplementedError

    async def read_data_versions(self, schema: str | None, name: str | None) -> Mapping[str, str]:  # noqa: ARG002
        """Read texts that are certain to change when rows change, for one table or for all tables of the schema.

        The keys are names of tables, or "" for the whole database. Tables without such a text are left out.
        """
        return {}

    async def digest_tables(self, schema: str | None, columns: Mapping[str, Sequence[Column]]) -> Mapping[str, str]:
        """Call `digest_table` for several tables. `columns`: by the name of their table."""
        return {name: await self.digest_table(self._db.quote_table(schema, name), columns[name]) for name in columns}

    async def digest_table(self, table: str, columns: Sequence[Column]) -> str:  # noqa: ARG002 -- for others
        """Return a text that changes with the values of these columns of a quoted table, but not their order."""
        return ""


class DigestingReader(DatabaseReader[D_co]):
    """A reader whose database computes the digests of tables itself, many of them in one statement."""

    @abc.abstractmethod
    def _select_digest(self, columns: Sequence[Column]) -> str:
        """Build the SQL for the number of rows, and for the sum of their hashes."""

    async def digest_table(self, table: str, columns: Sequence[Column]) -> str:
        [[count, total]] = await self._db.fetch_rows(f"SELECT {self._select_digest(columns)} FROM {table}")  # noqa: S608 -- quoted
        return f"{count} {total}"

    async def digest_tables(self, schema: str | None, columns: Mapping[str, Sequence[Column]]) -> Mapping[str, str]:
        names = list(columns)
        parts = (
            f"SELECT {index}, {self._select_digest(columns[name])} FROM {self._db.quote_table(schema, name)}"  # noqa: S608 -- quoted
            for index, name in enumerate(names)
        )
        rows = await self._db.fetch_rows(" UNION ALL ".join(parts)) if names else ()
        return {names[index]: f"{count} {total}" for index, count, total in rows}


class DatabaseEditor(DatabaseRole[D_co]):
    """Chooses the declarations of columns, and creates and changes schemas and tables."""

    row_key = ""
    """For a database that may raise `KeyRequired`, the definition of a surrogate primary key for a work table.

    The catalogue describes that column only as `TableSchema.hidden_key`.
    """

    async def ensure_replica_identities(self, schema: str | None, names: Sequence[str]) -> None:
        """Allow UPDATE and DELETE on tables without a primary key that the sink has created, if they are replicated."""

    async def create_schema(self, schema: str) -> None:
        """Create a schema if it is missing. Others may do so at the same moment. Needs a `default_schema`."""
        raise NotImplementedError

    async def ensure_schema(self, schema: str) -> None:
        """Create the schema of a sink if it is missing."""

    async def ensure_state_schema(self) -> None:
        """Create `STATE_SCHEMA` if it is missing."""
        await self._db.execute(f"CREATE SCHEMA IF NOT EXISTS {self._db.quote_name(STATE_SCHEMA)}")

    @abc.abstractmethod
    async def copy_table_definition(self, schema: str | None, name: str, copy: str, unchecked: Sequence[str]) -> None:
        """Create an empty table with the types, defaults, checks and unique indexes of another, in one step.

        Does nothing if the table is not an ordinary one. Foreign keys are not enforced in the copy. Neither are
        NOT NULL and CHECK on the columns `unchecked`; a database that cannot leave these out makes no copy.
        """

    @abc.abstractmethod
    def choose_column(self, field: Field, key: Sequence[Field] = (), *, compact: bool = False) -> Field:
        """Return the column for a field, with its declaration in `native`. Without one, it gets no column yet.

        `key`: the fields of the primary key. `compact`: the database has found the rows of the table too wide.
        """

    async def resolve_declaration(self, declaration: str) -> str | None:
        """Return a declaration from a source of this system as this database takes it. None: it lacks the type."""
        return declaration

    def restrict_declaration(self, declaration: str) -> str | None:
        """Return the part of a scope's declaration that may be used for a column of all scopes. None: no part."""
        return declaration

    def is_declared_as(self, column: Column, field: Field) -> bool:
        """Check whether a column of the catalogue is what `format_column` creates for a field."""
        return (column.name, column.native, column.nullable) == (field.name, field.native, field.nullable)

    def format_column(self, column: Field) -> str:
        """Return the definition of a column from `choose_column` or from the catalogue."""
        assert column.native is not None
        definition = f"{self._db.quote_name(column.name)} {column.native[1]}".rstrip()
        return definition if column.nullable else f"{definition} NOT NULL"

    @abc.abstractmethod
    async def alter_table(self, schema: str | None, name: str, table: TableSchema, change: TableChange) -> None:
        """Change columns of a table in one step. Needs `lock_definition`, or a transaction that has the table alone."""

    @contextlib.asynccontextmanager
    async def lock_definition(self, table: str) -> AsyncIterator[None]:  # noqa: ARG002 -- for others
        """Keep other sinks from changing the definition of a table during the block."""
        async with self._db.transaction():
            yield

    async def execute_exclusive(self, statement: str) -> None:
        """Execute a statement that needs a table for itself, such as ALTER TABLE. Raises Retryable (code "busy").

        On a server, new readers queue behind a statement that waits for its lock. So it waits in short turns there.
        """
        await self._db.execute(statement)

    async def rename_table(self, schema: str | None, name: str, new_name: str) -> None:
        """Give a table another name in its schema."""
        quoted = self._db.quote_name(self._db.locate_table(schema, new_name)[1])
        await self.execute_exclusive(f"ALTER TABLE {self._db.quote_table(schema, name)} RENAME TO {quoted}")

    def explain_long_name(self, name: str) -> str:
        """Say that the name of a table, a column or an index is too long for the database; "" if it is not."""
        limit = self._db.max_name_bytes
        if len(name.encode(self._db.name_encoding, "replace")) <= limit:
            return ""
        return f"the name {name!r} is longer than {limit} bytes, which {self._db.name} does not allow"

    async def rename_column(self, schema: str | None, table: str, name: str, new_name: str) -> None:
        names = f"{self._db.quote_name(name)} TO {self._db.quote_name(new_name)}"
        await self.execute_exclusive(f"ALTER TABLE {self._db.quote_table(schema, table)} RENAME COLUMN {names}")

    async def is_swappable(self, schema: str | None, name: str) -> bool:  # noqa: ARG002 -- for others
        """Check that a table is no more than its columns, its primary key and its rows, and nothing depends on it."""
        return False

    async def wait_for_readers(self) -> bool:
        """Wait a moment until all open snapshots have ended. Returns False if one is still open."""
        raise NotImplementedError

    async def swap_tables(self, schema: str | None, name: str, new: str, *, dropped_column: str) -> bool:
        """Put the table `new` in the place of `name`, which may be missing. Needs a transaction.

        Returns False, and changes nothing, if `name` is in use or not swappable.
        """
        raise NotImplementedError

    async def share_definition(self, table: str) -> None:
        """Keep the definition of a table as it is until the transaction ends."""
        await self._db.execute(f"SELECT 1 FROM {table} LIMIT 0")  # noqa: S608 -- quoted


class DatabaseWriter(DatabaseRole[D_co]):
    """Encodes values, and inserts, updates and deletes rows."""

    async def mark_targets(self, targets: Sequence[str]) -> None:
        """Note that this transaction also writes these targets; see `ConnectionSettings.target`."""

    def describe_refusal(self, error: Exception) -> str:
        """Return the reason for the dead letter of a row that the database has refused."""
        return str(error).removeprefix(f"{self._db.label}: ") if self._db.hides_details else str(error)

    async def advance_sequence(self, table: str, sequence: TableSequence) -> None:
        """Move a sequence past the values in its column of the quoted table, unless it is there already."""
        raise NotImplementedError

    async def enforce_constraints(self, *, enabled: bool = True) -> None:
        """Turn on the checks that the database omits by default. Call it outside of transactions."""

    async def make_constraints_immediate(self) -> None:
        """Check deferred constraints after each statement of this transaction, not at its end."""

    @contextlib.asynccontextmanager
    async def suspend_foreign_keys(self) -> AsyncIterator[bool]:
        """Let the rows of an INSERT come in any order. Yields whether the caller must check the foreign keys itself.

        Most databases need nothing for that, because they check a statement as a whole.
        """
        yield False

    async def execute_together(self, statements: Sequence[SqlCondition]) -> None:
        """Change several tables within `suspend_foreign_keys`, so that their rows may refer to each other."""
        for statement in statements:
            await self._db.execute(statement.text, *statement.values)

    def build_insert_prefix(self, table: str, columns: str) -> str:
        """Build the beginning of an INSERT that stores the given values or fails."""
        return f"INSERT INTO {table} ({columns})"

    async def delete_where(self, rows: Mapping[str, SqlCondition]) -> None:
        """Delete rows of these quoted tables only, in one step. Call it through `constraints.delete_together`."""
        await self.execute_together(
            [SqlCondition(f"DELETE FROM {table} WHERE {where.text}", where.values) for table, where in rows.items()]  # noqa: S608 -- quoted
        )

    async def update_rows(
        self, table: str, key: Sequence[Column], keys: Sequence[Row], columns: Sequence[Column], rows: Sequence[Row]
    ) -> None:
        """Set some columns of the rows with these keys. All values are from `encode_column`."""
        for row_key, row in zip(keys, rows, strict=True):
            where = match_keys(self._db, key, [row_key], self.bind_encoded)
            assigned = build_assignments(self._db, columns, row)
            statement = f"UPDATE {table} SET {assigned.text} WHERE {where.text}"  # noqa: S608 -- quoted
            await self._db.execute(statement, *assigned.values, *where.values)

    def build_joined_update(self, table: str, other: str, condition: str, values: Mapping[str, str]) -> str:
        """Build an UPDATE that takes its `values` from the matching rows of an `other` table. All names are quoted."""
        assignments = ", ".join(f"{column} = {value}" for column, value in values.items())
        return f"UPDATE {table} SET {assignments} FROM {other} WHERE {condition}"  # noqa: S608 -- quoted

    async def delete_one_row(self, table: str, row: Sequence[tuple[Column, Any]]) -> bool:
        """Delete one of the rows that have these values from `encode_column`. Returns False if there is none."""
        where = join_and(self._match_value(column, value) for column, value in row)
        selected = f"SELECT {self._row_address} FROM {table} WHERE {where.text} LIMIT 1"  # noqa: S608 -- quoted
        rows = await self._db.fetch_rows(selected, *where.values)
        if not rows:
            return False
        await self._delete_found_row(table, where, rows[0])
        return True

    def _match_value(self, column: Column, value: Any) -> SqlCondition:
        if value is None:
            return SqlCondition(f"{column.quoted} {self._db.reader.choose_null_test(column)}")
        placeholder, parameter = self.bind_encoded(column, value)
        return SqlCondition(f"{column.quoted} = {placeholder}", (parameter,))

    async def _delete_found_row(self, table: str, where: SqlCondition, address: Row) -> None:
        """Delete the one row that `delete_one_row` has found. `address`: its `_row_address`."""
        if self._db.rowid_column:
            await self._db.execute(f"DELETE FROM {table} WHERE {self._db.rowid_column} = {PLACEHOLDER}", *address)  # noqa: S608
        else:
            await self._db.execute(f"DELETE FROM {table} WHERE {where.text} LIMIT 1", *where.values)  # noqa: S608

    @property
    def _row_address(self) -> str:
        return self._db.rowid_column or "1"

    def build_upsert_clause(self, columns: Sequence[str], key: Sequence[str]) -> str:
        """Build the end of an INSERT that updates the row with the same key instead, if there is one."""
        updated = [self._db.quote_name(name) for name in columns if name not in key]
        action = f"UPDATE SET {', '.join(f'{name} = excluded.{name}' for name in updated)}" if updated else "NOTHING"
        return f"ON CONFLICT ({self._db.quote_columns(key)}) DO {action}"

    def build_changing_upsert_clause(
        self, schema: str | None, table: str, columns: Sequence[str], key: Sequence[str]
    ) -> str:
        """Build an upsert clause that leaves an equal row alone, so that no trigger fires. `table` is not quoted."""
        _, table = self._db.locate_table(schema, table)
        clause = self.build_upsert_clause(columns, key)
        updated = [self._db.quote_name(name) for name in columns if name not in key]
        if not updated or table.lower() == "excluded":
            return clause
        stored = [f"{self._db.quote_name(table)}.{name}" for name in updated]
        condition = self.build_row_difference(stored, [f"excluded.{name}" for name in updated])
        return f"{clause} WHERE {condition}" if condition else clause

    def build_row_difference(self, left: Sequence[str], right: Sequence[str]) -> str:  # noqa: ARG002 -- for others
        """Build the condition that two lists of values are not exactly the same. "": an upsert has no condition."""
        return ""

    async def upsert_row(self, table: str, row: Mapping[str, Any], key: Sequence[str]) -> None:
        """Insert or update one row of a table of the sink's own, whose column names need no quotes."""
        insert = f"INSERT INTO {table} ({', '.join(row)}) VALUES ({', '.join(PLACEHOLDER * len(row))})"  # noqa: S608
        await self._db.execute(StableStatement(f"{insert} {self.build_upsert_clause(list(row), key)}"), *row.values())

    @abc.abstractmethod
    async def insert_rows(
        self, schema: str | None, table: str, columns: Mapping[str, Sequence[Any]], on_conflict: str = ""
    ) -> None:
        """Insert many rows in a transaction. `columns`: name -> values from `encode_column`.

        `on_conflict`: from `build_upsert_clause`. The new rows must then have distinct keys.
        """

    @abc.abstractmethod
    def encode_column(self, column: Column, values: Sequence[Any]) -> Sequence[Any]:
        """Convert values in either form to what `insert_rows` takes for this column. Raises ValueError."""

    def bind_encoded(self, column: Column, value: Any) -> tuple[str, Any]:  # noqa: ARG002 -- for others
        """Return the SQL and the parameter that stand for a value from `encode_column`."""
        return PLACEHOLDER, value

    def match_encoded_keys(self, columns: Sequence[Column], keys: Sequence[Sequence[Any]]) -> SqlCondition:
        """Select the rows that have one of many keys. Each key has a value from `encode_column` for each column."""
        return match_keys(self._db, columns, keys, self.bind_encoded)

    def is_verbatim(self, column: Field, field: Field | None) -> bool:  # noqa: ARG002 -- for others
        """Tell whether the values of a field go to `encode_column` without being converted to the column's type."""
        return False

    def build_value_check(self, column: Field) -> ValueCheck | None:
        """Return the check for a stored column; None if the database stores or refuses every value of its type."""
        return build_fraction_check(column)

    @abc.abstractmethod
    def can_store_special(self, target: Type, value: Any) -> bool:
        """Tell whether a column can hold a special value, such as NaN. True may leave the decision to the server."""

    def can_insert_table(self, columns: Sequence[Column], rows: "pa.Table") -> bool:  # noqa: ARG002 -- for others
        """Tell whether `insert_table` takes these Arrow columns as they are. They have the types of the `columns`."""
        return False

    async def insert_table(
        self, schema: str | None, table: str, columns: Sequence[Column], rows: "pa.Table", on_conflict: str = ""
    ) -> None:
        """Do what `insert_rows` does, for rows that have passed `can_insert_table`."""
        raise NotImplementedError

    def can_pass_through(self, field: Field, column: Field) -> bool:  # noqa: ARG002 -- for others
        """Tell whether a column gets exactly the values of a source's field from the text of its `TextRows`."""
        return False

    async def insert_lines(
        self, schema: str | None, table: str, names: Sequence[str], rows: ExtendedLines, on_conflict: str = ""
    ) -> None:
        """Do what `insert_rows` does, for the lines of `TextRows` whose fields have passed `can_pass_through`."""
        raise NotImplementedError

    async def prefers_plain_insert(self, schema: str | None, name: str) -> bool:  # noqa: ARG002 -- for others
        """Check that inserting rows with new keys into a table is faster than upserting them, with the same effect."""
        return False

    def is_binary_json(self, field: Field) -> bool:  # noqa: ARG002 -- for others
        """Check whether a column of this database stores JSON parsed, so that an object cannot repeat a key."""
        return False

    def may_refuse_values(self, records: Sequence[Record], text: bytes) -> bool:  # noqa: ARG002 -- for others
        """Check quickly whether the records may have a value that no column can hold. `text`: their JSON."""
        return False

    def explain_refusal(self, value: Any) -> str:  # noqa: ARG002 -- for others
        """Return why no column can hold this value. Returns "" if the value can be stored."""
        return ""


@contextlib.asynccontextmanager
async def close_on_error(db: Database) -> AsyncIterator[None]:
    """Close a new connection if the block that prepares it fails, or is cancelled."""
    try:
        yield
    except BaseException:
        await db.close()
        raise


def split_tables(names: Sequence[str]) -> list[Sequence[str]]:
    """Cut a list of tables into groups that one statement or transaction can take."""
    return list(chunk_by_count(names, MAX_GROUP_TABLES))


def group_rows(rows: Iterable[Row]) -> Mapping[Any, list[Row]]:
    """Group rows by their first value, which is removed. Any other key gives an empty list."""
    return defaultdict(list, group_pairs((key, tuple(values)) for key, *values in rows))


def build_lock_wait_error(message: str) -> Retryable:
    """Return the error for a lock that another transaction holds. However often it comes, it is only a wait."""
    return Retryable(message, code="busy", after=1.0, give_up_after=MAX_LOCK_RETRY_SECONDS)


def digest_file_versions(database: Path, log_suffix: str) -> str:
    """Return a text that changes with a database file or its log. Opening them would drop this process's locks."""
    version = []
    for file in (database, Path(f"{database}{log_suffix}")):
        with contextlib.suppress(OSError):
            status = file.stat()
            if status.st_size:
                version += [status.st_ino, status.st_size, status.st_mtime_ns]
    return hashlib.blake2b(repr(version).encode(), digest_size=8).hexdigest()


def join_or(conditions: Iterable[SqlCondition]) -> SqlCondition:
    return _join_conditions(" OR ", list(conditions))


def join_and(conditions: Iterable[SqlCondition]) -> SqlCondition:
    """Combine conditions with AND. Without any, select all rows."""
    return _join_conditions(" AND ", list(conditions) or [EVERY_ROW])


def _join_conditions(operator: str, conditions: Sequence[SqlCondition]) -> SqlCondition:
    text = operator.join(f"({condition.text})" for condition in conditions)
    return SqlCondition(text, tuple(value for condition in conditions for value in condition.values))


def build_assignments(db: Database, columns: Sequence[Column], row: Row) -> SqlCondition:
    """Build the list that follows SET. `row`: a value from `encode_column` for each column."""
    assignments = []
    values = []
    for column, value in zip(columns, row, strict=True):
        placeholder, *parameters = ("NULL",) if value is None else db.writer.bind_encoded(column, value)
        assignments.append(f"{column.quoted} = {placeholder}")
        values += parameters
    return SqlCondition(", ".join(assignments), tuple(values))


def match_keys(
    db: Database,
    columns: Sequence[Column],
    keys: Iterable[Sequence[Any]],
    bind: Callable[[Column, Any], tuple[str, Any]] | None = None,
) -> SqlCondition:
    """Select the rows in which the columns have one of these lists of values. `bind`: by default for JSON values."""
    return join_or(
        join_and(
            SqlCondition(f"{column.quoted} = {placeholder}", (parameter,))
            for column, (placeholder, parameter) in zip(
                columns, map(bind or db.reader.bind_value, columns, key), strict=True
            )
        )
        for key in keys
    )

"""The data that the node and a plugin exchange: records, batches, plans and checkpoints."""

import contextlib
import datetime as dt
import enum
import itertools
import re
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict, overload
from urllib.parse import unquote

import msgspec

from collect_node._data import ordering
from collect_node._data.exact_json import to_text
from collect_node._data.types import Schema, Type
from collect_node._plugin.changes import CHANGE, ChangeContext, ChangeStep

if TYPE_CHECKING:
    import pyarrow as pa

Record = dict[str, Any]
"""One row, as a dict from the name of each field to its value.

A value may have its Python form, such as a `datetime`, or its JSON form, such as `"2024-01-31T10:00:00Z"`. A JSON
number with more digits than a float holds is a `decimal.Decimal`.
"""

Position = Any
"""A JSON value that says how far a shard has been read, such as an offset or the last key.

Only the source interprets it. Sinks store it and compare it for equality. `None` means that nothing has been read yet.
"""

Token = tuple[int, str, int]
"""`(epoch, node id, boot)`: the fencing token of leases and commits. The larger tuple is newer."""

MAX_VERIFIED_ROWS = 100_000
"""Rows of a table or collection that `Verifiable.verify_published` counts at most. That takes about 10 ms."""
_SHORT_NUMBER = re.compile(r"-?\d{1,4}")
"""Such a number occurs by chance in times and error messages."""


class Effect(enum.Enum):
    """The delivery guarantee of a source or a sink: how often a row arrives, even if nodes die.

    Attributes:
        EXACTLY_ONCE: No row is lost, and none is repeated.
        AT_LEAST_ONCE: No row is lost, but some may be repeated after a crash.

    """

    EXACTLY_ONCE = "exactly once"
    AT_LEAST_ONCE = "at least once"


class Rejected(msgspec.Struct, frozen=True):
    """A row that a source could not read, or a transform could not change. It becomes a dead letter.

    Attributes:
        raw: The row as it was found, such as the text of a malformed line.
        reason: What is wrong with it, for the user.
        code: A short, stable word by which dead letters can be filtered.

    """

    raw: Any
    reason: str
    code: str = "malformed"


class Dropped(msgspec.Struct, frozen=True, array_like=True):
    """A count of rows that a source or a transform has left out of a batch for one reason.

    Attributes:
        reason: A short phrase, such as `"no value in 'day'"`. Counts with the same phrase are added up.
        count: The number of rows.
        example: A value that shows why they were left out.
        expected: Whether the task has asked for this, for example with its range. A run that has no rows, but
            unexpected drops, fails with the reason and is not published.

    """

    reason: str
    count: int = 1
    example: str = ""
    expected: bool = False


class Columns(Sequence[Record]):
    """The rows of a batch as an Apache Arrow table, which avoids creating a dict for each row.

    It is also a sequence of dicts with values in their Python form. These dicts are created when one is first read. A
    column may hold strings although the schema of its batch gives it another type. The strings are then the JSON forms
    of its values.

    Args:
        table: The rows, as a `pyarrow.Table`.

    Attributes:
        table (pyarrow.Table): The table that was given.

    """

    __slots__ = ("_records", "table")

    def __init__(self, table: "pa.Table") -> None:
        self.table = table
        self._records: list[Record] | None = None

    def __len__(self) -> int:
        return int(self.table.num_rows)

    def __iter__(self) -> Iterator[Record]:
        if self._records is None:  # keep them, because a refused record is recognised by its identity
            self._records = self._zip_values([self.list_values(name) for name in self.table.column_names])
        return iter(self._records)

    @overload
    def __getitem__(self, index: int) -> Record: ...
    @overload
    def __getitem__(self, index: slice) -> list[Record]: ...
    def __getitem__(self, index: int | slice) -> Record | list[Record]:
        iter(self)
        assert self._records is not None
        return self._records[index]

    def list_values(self, name: str) -> list[Any]:
        """Convert one column to a list.

        Args:
            name: The name of the column.

        Returns:
            One value for each row, in its Python form.

        Raises:
            KeyError: The table has no such column.

        """
        from collect_node._data.arrow import list_python_values

        return list_python_values(self.table[name])

    def to_json_records(self, limit: int | None = None) -> list[Record]:
        """Convert the rows to dicts with values in their JSON form.

        Args:
            limit: The most rows to convert, counted from the first. By default all are converted.

        Returns:
            One new dict for each row.

        """
        from collect_node._data.arrow import list_json_values

        return self._zip_values([list_json_values(column) for column in self.table.slice(0, limit).columns])[:limit]

    def _zip_values(self, columns: list[list[Any]]) -> list[Record]:
        names = self.table.column_names
        if not columns:  # a table without columns still has rows
            return [{} for _ in range(len(self))]
        return [dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True)]


class EncodedRows(Sequence[Record]):
    """Records as a database has sent them. A sink of the same system can pass them on without decoding them.

    Only for built-in plugins; see `CollectContext.accepts_encoding`. Reading a record decodes all of them.

    Args:
        encoding: The name of the format.
        rows: The bytes of each record. They hold the fields of the batch's schema, in that order.
        decode: Returns the records of some rows, as a list or as `Columns`.

    Attributes:
        decode_newest: If set, it returns the named fields of a few rows with the highest cursor values.

    """

    __slots__ = ("_decode", "_decoded", "decode_newest", "encoding", "rows")

    def __init__(
        self, encoding: str, rows: Sequence[bytes], decode: Callable[[Sequence[bytes]], Sequence[Record]]
    ) -> None:
        self.encoding = encoding
        self.rows = rows
        self.decode_newest: Callable[[Sequence[str]], Sequence[Record]] | None = None
        self._decode = decode
        self._decoded: Sequence[Record] | None = None

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[Record]:
        return iter(self.decode_records())

    def __getitem__(self, index: Any) -> Any:
        return self.decode_records()[index]

    def decode_records(self) -> Sequence[Record]:
        """Return the same list or `Columns` each time, because a refused record is recognised by its identity."""
        if self._decoded is None:
            self._decoded = self._decode(self.rows)
        return self._decoded

    def take_first(self, count: int) -> "EncodedRows":
        """Return the first records without decoding any."""
        return EncodedRows(self.encoding, self.rows[:count], self._decode)


class Batch(msgspec.Struct):
    """Consecutive rows of a source, together with the positions before and after them.

    Attributes:
        stream: The name of the table, collection or queue that the rows come from. It is empty if the source has only
            one.
        records: A list of dicts, or `Columns`. It may be empty, and the batch then only moves the position.
        start: The `end` of the previous batch. For the first batch it is `CollectContext.resume`.
        end: The position after the last row. It must differ from `start` if the batch has rows.
        bytes: The approximate size of the rows in the source, in bytes. The node commits after 64 MB at the latest.
        rejected: The rows that could not be read, and become dead letters.
        dropped: The counts of the rows that were left out.
        max_cursor: The highest value of the cursor field in the batch. Set it only if the rows have that field in a
            form that `to_sort_key` cannot compare.
        schema: The types and the primary key, as far as the source knows them. Sinks upsert by this key, unless the
            source overrides `describe_stream` or the task file gives a `key`. A batch with a schema, no rows and
            `end == start` announces an empty table, so that sinks create it or empty it.
        origins: For each row, the index of the input row from which a transform has made it. Only a transform with
            `tracks_origins`, or its `apply_to_keys`, deals with it.

    """

    stream: str
    records: Sequence[Record]
    start: Position
    end: Position
    bytes: int = 0
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    max_cursor: Any = None
    schema: Schema = Schema()
    change: ChangeStep | None = None
    """Internal. Set by a source that `captures_changes`."""
    origins: Sequence[int] | None = None
    removes: bool = False
    """Internal. Only for a sink that `removes_rows`. The records have only the key, and their rows must go. The batch
    ends where it starts."""
    is_only_version: bool = False
    """Internal. With `removes`: this run has written no row with one of these keys."""
    hits_only_other_rows: bool = False
    """Internal. With `removes`: no stored row with one of these keys passes the task's filter, so it is not its own."""


def is_reload_record(batch: Batch) -> bool:
    """Check whether a batch of a history is the record that precedes a new load of its table."""
    if isinstance(batch.records, Columns):
        return False
    return any(record.get(CHANGE) == "reload" for record in batch.records[:1])


def list_batch_fields(batch: Batch) -> list[str]:
    """List the fields that the schema or any record of a batch has."""
    records = batch.records
    if type(records) is list and len(records) == 1 and not batch.schema.fields:
        return list(records[0])
    shapes: Iterable[Iterable[str]]
    if type(records) is list or not isinstance(records, EncodedRows | Columns):  # the second test is slow
        shapes = dict.fromkeys(map(tuple, records))
    else:
        shapes = [records.table.column_names] if isinstance(records, Columns) else []
    return list(dict.fromkeys(itertools.chain([field.name for field in batch.schema.fields], *shapes)))


class TransformNames(msgspec.Struct, frozen=True, kw_only=True):
    """The names in the options of a transform, as `Transform.describe_names` returns them.

    Attributes:
        stream: The only stream that the transform changes; "" for all.
        uses: An option, and a field of the input that it names. A stream without that field is stopped.
        optional: Fields that the source may lack, although an option names them.
        outputs: Fields of the result that the options name. They are never held back.
        hides: It masks or drops fields, so the task holds back new tables and columns.
        accepts_new_fields: It turns that off for its streams.
        keeps_rows: It makes exactly one record of each that it does not reject.
        run_fields: Fields of the result whose values differ from run to run. They never identify a row.
        computed: A field of the result -> the fields of the input from which it is computed. Besides these, it may
            depend only on the start of the run.
        filters_by_time: Which records it keeps depends on the start of the run.

    """

    stream: str = ""
    uses: Sequence[tuple[str, str]] = ()
    optional: Sequence[str] = ()
    outputs: Sequence[str] = ()
    hides: bool = False
    accepts_new_fields: bool = False
    keeps_rows: bool = False
    run_fields: Sequence[str] = ()
    computed: Mapping[str, Sequence[str]] = {}
    filters_by_time: bool = False


class Range(msgspec.Struct, frozen=True, kw_only=True):
    """The values of one field that a task in the mode `"range"` collects.

    The bounds are RFC 3339 timestamps in UTC, numbers or strings.

    Attributes:
        field: The name of the field.
        from_: The lower bound, which is included.
        to: The upper bound, which is not included.
        step: The size of one shard, or `None` if the task leaves that open. For numbers it is a number. For timestamps
            it is a duration such as `"2h"`, or a calendar unit such as `"month"`.

    """

    field: str
    from_: Any = msgspec.field(name="from")
    to: Any
    step: str | int | float | None = None


class Since(msgspec.Struct, frozen=True):
    """The cursor of an incremental run, which says where the previous run has ended.

    Attributes:
        field: The name of the cursor field. It is empty if the source has `resumes_last_run`.
        value: Collect the rows whose field is above this value, or all rows if it is `None`. If `field` is empty, this
            is the position at which the last run ended.
        inclusive: Whether the rows that equal `value` must be collected too.
        keyed: Whether every sink recognises rows by a key, so that collecting a row again does no harm.

    """

    field: str
    value: Any = None
    inclusive: bool = False
    keyed: bool = False

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    lag: float = 0
    """Internal. Set unless `keyed`: also collect the records up to this far below `value` that no run has collected
    yet."""
    has_lag: bool = False
    """Internal. The task sets `incremental.lag`. If `keyed`, the node has already moved `value` back by it."""
    start: Any = None
    """Internal. The task's `incremental.start`. No search for late rows reaches below it."""
    upserts_tables: bool = False
    """Internal. Every sink is a table that upserts, so nobody notices a row that comes again."""

    @property
    def has_overlap(self) -> bool:
        """Internal. Whether an API looks for late rows below the cursor."""
        return self.upserts_tables and not self.has_lag


class ShardPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One shard in the plan of a run: a part of the source that one node reads, in parallel with the other parts.

    The plan is stored as JSON, so `collect` may get a list where `plan` has put a tuple into a position.

    Attributes:
        key: The name of the shard, which is unique within its plan. It has 1 to 64 characters out of `A-Za-z0-9._-`.
        start: A JSON value that tells `collect` where the shard begins. `None` stands for the beginning of the source.
        end: A JSON value that tells `collect` where the shard ends. `None` stands for the end of the source.
        affinity: Shards with the same value preferably run on one node, for example all shards that read from one host.
        weight: The amount of work, relative to the other shards. It must be above 0.
        covers: In the mode `"range"`, the part of the range that the shard collects, as a pair of an included lower
            bound and an excluded upper bound.

    """

    key: str
    start: Position = None
    end: Position = None
    affinity: str | None = None
    weight: float = 1.0
    covers: tuple[Any, Any] | None = None

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    snapshot: Any = None
    """Internal. A JSON value that names the snapshot which the shard reads. See `InternalContext.is_run_reading`."""
    pinned: bool = False
    """Internal. The shard runs in the process that made the plan, while that process keeps asking `is_run_reading`."""
    restarts: bool = False
    """Internal. The shard may raise `Permanent` with the code "snapshot-lost". The node then discards the run and
    starts it again. Its streams are therefore published as late as possible."""
    columns: str = ""
    """Internal. A digest of the columns that the plan has seen, for a source that checks them in each shard."""
    has_new_columns: bool = False
    """Internal. It is never set, and only keeps its place in stored plans."""
    may_repeat_rows: bool = False
    """Internal. The source went back, so the shard may read rows again that an earlier run has appended."""


class ColumnUse(msgspec.Struct, frozen=True, kw_only=True):
    """Internal. What a task does with a column of its source.

    Attributes:
        stored: Its type in a sink, or None if no sink has it yet.
        keeps_earlier_rows: The task has published a run there, and does not start over.
        is_transformed: A transform looks at its values.
        has_typed_sink: Some sink stores types.

    """

    stored: Type | None = None
    keeps_earlier_rows: bool = False
    is_transformed: bool = False
    has_typed_sink: bool = True


class CollectRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a run asks of its source. Both `Source.plan` and `Source.collect` get it.

    Attributes:
        task: The id of the task.
        run: The id of the run.
        mode: `"full"`, `"incremental"` or `"range"`.
        range: The whole range of the task, in the mode `"range"`.
        ranges: The parts of `range` that are still missing, as pairs of bounds. Plan shards only for these.
        since: The cursor, in the mode `"incremental"`.
        hints: Advice for the plan, of which any key may be missing. `"shards"` is the desired number of shards, and
            `"record_bytes"` is the mean size of a row in earlier runs. If `"shard_bytes"` is not 0, plan fewer shards
            rather than shards with less than this many bytes.
        source_state: The latest value of each key that published runs have set in `Source.source_state`. If it is not
            empty, an empty `ranges` means that no part of the range is missing.
        schema: In `collect`, the types that the plan has left in `Source.schema`.
        stream: The table to plan or to collect, if `Source.has_streams` is true. If it is empty, treat all rows as one
            table.
        needs_order: Whether a sink upserts, so that the last row of each key stays. Shards run in parallel, so rows
            that may have the same key must then be in one shard, ordered from old to new.
        all_sinks_upsert: Whether every sink upserts, so that a row which is collected again does not become a
            duplicate.
        generation: A number that increases whenever the task starts over, as in a full refresh.

    """

    task: str
    run: str
    mode: str = "full"
    range: Range | None = None
    ranges: Sequence[tuple[Any, Any]] = ()
    since: Since | None = None
    hints: Mapping[str, Any] = {}
    source_state: Mapping[str, Any] = {}
    replaced_positions: Mapping[str, Any] | None = None
    """Internal. Set for the plan of a run without `source_state`: shard key -> final position in the last published
    run. That run may have had other options. Empty if it was pruned; None if nothing was published since the task last
    started over. An incremental task, or one with streams, has it only after an edit."""
    schema: Schema = Schema()
    stream: str = ""
    needs_schema: bool = True
    """Internal. False if no sink stores types, so that the plan need not infer any."""
    describe_uses: Callable[[Collection[str]], Coroutine[Any, Any, Mapping[str, ColumnUse]]] | None = None
    """Internal. Asks the sinks and the transforms about these columns."""
    replaces_rows: bool = False
    """Internal. Whether a sink loses the earlier rows that this run does not deliver again."""
    last_result_at: float = 0.0
    """Internal. When the last result of a full run was made, in seconds since 1970; 0 if there is none."""
    needs_order: bool = False
    all_sinks_upsert: bool = False
    typed_keys: Sequence[Sequence[str]] = ()
    """Internal. The keys of the sinks that upsert by columns with one type each, so that `1` and `"1"` are one key.
    An empty key stands for that of the source."""
    keeps_mixed_types: bool = False
    """Internal. In every sink each value keeps its own type, as in MongoDB."""
    generation: int = 0


class CollectContext(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of `Source.collect`, which says what to read and where to resume.

    Attributes:
        request: What the whole run asks for.
        shard: The shard to read, as `Source.plan` has returned it.
        resume: The position after which to continue. `None` means the beginning of the shard.
        token: The fencing token of this attempt at the shard. Of two tokens, the larger tuple is the newer one.
        batch_records: The number of rows at which a batch should end.
        batch_bytes: The size in bytes at which a batch should end, even if it has fewer rows.
        accepts_columns: Whether all transforms and sinks are `typed`. The source may then yield `Columns`, and values
            in their Python form need no conversion. Otherwise values in their JSON form are the cheapest.
        interrupted: Whether a sink already has rows of this shard from an earlier attempt. That is possible even if
            `resume` is `None`.
        is_preview: Whether the rows are only shown, as in `collect try`. The source should then store nothing.
        is_sample: Whether the task has a `limit`, so that the node may stop reading after any batch.

    """

    request: CollectRequest
    shard: ShardPlan
    resume: Position = None
    token: Token = (0, "", 0)
    batch_records: int = 2000
    batch_bytes: int = 1 << 20
    accepts_columns: bool = False
    accepts_encoding: str = ""
    """Internal. Nothing transforms the records, and all sinks take `EncodedRows` with this encoding."""
    changes: ChangeContext = ChangeContext()
    """Internal. For a source that `captures_changes`."""
    interrupted: bool = False
    is_preview: bool = False
    is_sample: bool = False


class Checkpoint(msgspec.Struct, frozen=True):
    """The progress of one shard in a sink. `Sink.commit` stores it, and `Sink.open` returns it.

    Attributes:
        position: The end of the last committed batch, or `None` if nothing is committed.
        committed_records: The number of the shard's rows that the sink holds, or `None` if it does not count them. The
            sink sets it in `open`, which keeps the task's counts exact when another node takes over the shard.
        max_cursor: The highest value of the cursor field so far, as a JSON value. If the sink stores it, the task's
            cursor stays exact when another node takes over the shard.

    """

    position: Position = None
    committed_records: int | None = None
    max_cursor: Any = None


class SinkContext(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of `Sink.open`, which says whose rows the sink receives and how to write them.

    Attributes:
        task: The id of the task.
        run: The id of the run.
        shard: The key of the shard, which is unique within the run.
        token: The fencing token of this attempt at the shard. Of two tokens, the larger tuple is the newer one.
        stream: The option `stream` of the task's source, or an empty string.
        generation: A number that increases whenever the task starts over, as in a full refresh. The first complete run
            of a new generation replaces the published rows.
        key: The names of the fields that identify a row. It is empty if there are none.
        mode: The write mode, which is `"append"`, `"upsert"` or `"replace"`.
        resume: The position that the shard has last reported to the mesh. It may be behind the position in the sink.
        replaces: Whether the run will replace the earlier runs when it is published.
        mixes_streams: Whether several tables share this destination, so that the constraints of their schemas do not
            hold there.
        version_field: The name of the cursor field while dead letters are replayed, and otherwise empty. An upsert
            should then refuse a row if the stored row has a higher value in this field.
        changes: Whether the rows come from change data capture. Such a run may never end, so its rows should become
            visible at each commit. In the mode `"upsert"`, the schema of each batch has its own key.

    """

    task: str
    run: str
    shard: str
    token: Token = (0, "", 0)
    stream: str = ""
    generation: int = 0
    key: Sequence[str] = ()
    mode: str = "append"
    resume: Position = None
    replaces: bool = False
    consumed: bool = False
    """Internal. Another program removes records once they are visible, so their absence is not a loss."""
    mixes_streams: bool = False
    version_field: str = ""
    changes: bool = False
    reports_deletes: bool = False
    """Internal. The source `compares_runs`, so a record whose `_change` is "delete" stands for a row that is gone. From
    any other source, that field is an ordinary column."""
    cursor_field: str = ""
    """Internal. Set if the node asks a built-in sink for its newest rows: the field that orders them."""


class Bookmark(msgspec.Struct, frozen=True, kw_only=True):
    """What a published run leaves in the sink for the next run of its source. See the module `bookmarks`.

    Attributes:
        source: A digest of what the run has read.
        run, generation: The id and the generation of the published run.
        after: The run whose cursor it has continued; "" if there was none. None: it reads all rows each time.
        state: JSON text that only the node understands, such as the cursor and the files that were read.
        lost_runs: Runs whose rows were gone when this one began. Their bookmarks are deleted.
        rows, transforms: Digests of the rows that it upserts, and of how it changes them. The bookmarks of the same
            rows with other transforms are deleted, because this run overwrites their values.
        rejected: The number of rows that this run and those before it have rejected. None: they were not counted.
        adds_rejected: `rejected` covers only this run, and `advance_bookmarks` adds the stored number.

    """

    source: str
    run: str
    generation: int = 0
    after: str | None = None
    state: str = ""
    lost_runs: tuple[str, ...] = ()
    rows: str = ""
    transforms: str = ""
    rejected: int | None = None
    adds_rejected: bool = False


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The argument of `Sink.publish`, which describes the run whose rows become visible.

    Attributes:
        task: The id of the task.
        run: The id of the run.
        generation: A number that increases whenever the task starts over. The first complete run of a new generation
            replaces the published rows.
        shards: The keys of the finished shards. A shard without rows may never have been opened.
        records: The number of rows in these shards.
        complete: False if other shards are still missing. The run may then be published again, with more shards.
        replaces: Whether the run replaces the rows of earlier runs.
        token: The fencing token of this publication. Of two tokens, the larger tuple is the newer one.
        key: The names of the fields that identify a row, if the sink upserts.

    """

    task: str
    run: str
    generation: int = 0
    shards: Sequence[str] = ()
    records: int = 0
    complete: bool = True
    replaces: bool = False
    token: Token = (0, "", 0)
    key: Sequence[str] = ()

    # Not part of the public API: these are set automatically, or serve only the node and the built-in plugins.
    bookmark: Bookmark | None = None
    """Internal. Only for a sink that `keeps_bookmarks`; see `bookmarks.advance_bookmarks`."""


class SinkHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What a sink remembers of one task, as `Verifiable.read_history` returns it.

    Attributes:
        identity: The text that `Verifiable.write_identity` has last stored, or an empty string.
        generation: The generation of the newest published run.
        run: The id of the newest published run, or an empty string if there is none.
        others: The identities of some other tasks that write to the same destination, by task id. The node decides from
            them whether this task may join. Leave it empty if the destination is missing, or if this task already has
            an identity there.
        time_zone: The time zone of the sink's server. It is empty if the server has none, or uses UTC.

    """

    identity: str = ""
    generation: int = 0
    run: str = ""
    bookmarks: str = ""
    """Internal. If the sink `keeps_bookmarks`, the text that it has stored with that run."""
    others: dict[str, str] = {}
    time_zone: str = ""


class SinkContent(msgspec.Struct, frozen=True, kw_only=True):
    """What a destination holds before a task writes to it, as `Verifiable.read_content` returns it.

    Attributes:
        history: What the sink remembers of the task. It names the run of another task if this task would continue that
            one.
        has_records: Whether the destination has any rows.
        is_foreign: Whether the destination belongs to another task, or has rows that this task has not written.
        is_foreign_by_stream: In a sink that inherits `RoutesChanges`, the value of `is_foreign` for each table that it
            has written, by name.
        warning: A text for the user about other data in the destination that will stay there.
        records: The number of rows in the destination, if the sink knows it without counting.

    """

    history: SinkHistory = SinkHistory()
    has_records: bool = False
    is_foreign: bool = False
    is_foreign_by_stream: dict[str, bool] = {}
    warning: str = ""
    records: int | None = None


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """One table, collection or queue that a source offers.

    Attributes:
        name: Its name, as in `Batch.stream`.
        records: The approximate number of its rows, or `None` if the source does not know it.
        schema: Its types and its primary key, as far as the source knows them.

    """

    name: str
    records: int | None = None
    schema: Schema = Schema()


class SelectorMatches(msgspec.Struct):
    """What a selector has found. `name`: its field or option. It has found a value in `hits` of `tried` places.

    `optional`: the task says that it may find nothing.
    """

    name: str
    selector: str
    hits: int = 0
    tried: int = 0
    example: str = ""
    optional: bool = False


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """A request to delete rows from a sink, either those of one person or those that have expired.

    Attributes:
        task: The id of the task that has written the rows.
        field: The name of the field by which rows are selected.
        values: Selects the rows that have one of these values. They are compared as exact text, so `"7"` finds the
            number 7, but not `"007"`.
        before: If it is not empty, it selects the rows with an earlier time instead. It is an RFC 3339 timestamp in
            UTC.
        plan: If true, only count the rows, and delete nothing.
        spares_shared: If true, delete nothing and raise `Permanent` if another task has written to the destination too.

    """

    task: str
    field: str
    values: tuple[str, ...] = ()
    before: str = ""
    plan: bool = False
    counted_positions: bool = False
    """Internal. The value of `Source.counted_positions` in the source of the task."""
    spares_shared: bool = False

    def matches_value(self, value: Any) -> bool:
        """Check whether a row must be erased.

        Args:
            value: The value that the row has in `field`.

        Returns:
            True if it is one of `values`, or a time earlier than `before`.

        """
        if isinstance(value, dt.date):
            value = value.isoformat()
        if not self.before:
            return value is not None and to_text(value) in self.values

        key = ordering.to_sort_key(value)
        bound = ordering.to_sort_key(self.before)
        return key is not None and bound is not None and key[0] == ordering.INSTANT and key < bound

    def occurs_in_checkpoint(self, position: Any, cursor: Any = None) -> bool:
        """Check whether a stored checkpoint contains one of `values`, for example as the key at which a shard ends.

        Args:
            position: The position of the checkpoint.
            cursor: Its `max_cursor`.

        Returns:
            True if one of them contains such a value. `Erasable.find_remains` should then name the place.

        """
        return self.occurs_in(position, numbers=not self.counted_positions) or self.occurs_in(cursor)

    def occurs_in(self, data: Any, *, numbers: bool = True) -> bool:
        """Internal. Check whether a value occurs in JSON data: as a text or a whole word of one.

        With `numbers`, it may also occur as a number.
        """
        if isinstance(data, dict | list | tuple):
            parts = [*data, *data.values()] if isinstance(data, dict) else data
            return any(self.occurs_in(part, numbers=numbers) for part in parts)
        if not isinstance(data, str):
            return numbers and data is not None and to_text(data) in self.values

        if data in self.values:
            return numbers or not data.isdigit()
        if data.startswith(('"', "[", "{")):
            with contextlib.suppress(ValueError, RecursionError):  # some positions are JSON as text
                return self.occurs_in(msgspec.json.decode(data), numbers=numbers)
        return any(self._occurs_as_word(text) for text in {data, unquote(data)})  # it may be percent-encoded

    def _occurs_as_word(self, text: str) -> bool:
        """Check whether a value occurs in a text, but not as a part of a longer name, number or email address."""
        candidates = (value for value in self.values if value in text and not _SHORT_NUMBER.fullmatch(value))
        return any(re.search(rf"(?<![\w.@-]){re.escape(value)}(?![\w@-]|\.\w)", text) for value in candidates)

    @property
    def cutoff_day(self) -> str:
        """Internal. A date for stores that compare times as text.

        Any text below it is earlier than `before`, in any zone.
        """
        return str(dt.date.fromisoformat(self.before[:10]) - dt.timedelta(days=1))


class OutputFiles(msgspec.Struct, frozen=True):
    """Where a sink puts its files, as `WritesFiles.locate_output` returns it. Paths are `root:relative`, or URLs.

    Attributes:
        folder: The folder that `WritesFiles.verify` checks.
        example: A typical path of a result file. A task whose source would read it is refused.
        export_obstacle: Why the files cannot be exported as one, and what to do instead; "" if they can.

    """

    folder: str
    example: str
    export_obstacle: str = ""


class ExportPiece(msgspec.Struct):
    """About 1 MiB of an exported result. `next` and `seen` are passed to the next `export`; None: it has ended."""

    data: bytes
    next: tuple[int, int] | None
    seen: str = ""


class FolderReport(TypedDict):
    """What `WritesFiles.verify` has found in a `folder`.

    Attributes:
        runs: Run id -> its published records.
        parts: The number of result files.
        bytes: Their total size.
        problems: For each: its kind ("part" or "manifest"), the file, and what is wrong.
        repaired: Whether the problems of the kind "manifest" were repaired.
        other_owner: The id and the stored identity of the task that owns the folder, if that is another one.

    """

    folder: str
    runs: dict[str, int]
    parts: int
    bytes: int
    problems: list[tuple[str, str, str]]
    repaired: bool
    other_owner: NotRequired[tuple[str, str]]

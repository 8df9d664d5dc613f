"""The data that the node and a plugin exchange: records, batches, plans and checkpoints."""

import contextlib
import datetime as dt
import enum
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict, overload
from urllib.parse import unquote

import msgspec

from collect_node._plugin import ordering
from collect_node._plugin.changes import CHANGE, ChangeContext, ChangeStep
from collect_node._plugin.exact_json import to_text
from collect_node._plugin.types import Schema

if TYPE_CHECKING:
    import pyarrow as pa

Record = dict[str, Any]
"""One record: field name -> value, in its Python form or its JSON form; see `types`. Untyped sources such as CSV give
strings. A JSON number with more digits than a float holds is a `decimal.Decimal`."""

Position = Any
"""Where a shard can resume: a JSON value that its source orders. None: nothing yet."""

Token = tuple[int, str, int]
"""`(epoch, node id, boot)`: the fencing token of leases and commits. The larger tuple is newer."""

MAX_VERIFIED_ROWS = 100_000
"""Rows of a table or collection that `Verifiable.verify_published` counts at most. That takes about 10 ms."""
_SHORT_NUMBER = re.compile(r"-?\d{1,4}")
"""Such a number occurs by chance in times and error messages."""


class Effect(enum.Enum):
    """How often a sink stores a record, or a source delivers it, even if nodes die."""

    EXACTLY_ONCE = "exactly once"
    AT_LEAST_ONCE = "at least once"


class Rejected(msgspec.Struct, frozen=True):
    """A record that could not be read. It becomes a dead letter with its `raw` form, a `reason` and a short `code`."""

    raw: Any
    reason: str
    code: str = "malformed"


class Dropped(msgspec.Struct, frozen=True, array_like=True):
    """Records that a source or transform left out of a batch.

    Attributes:
        reason: A short phrase that is always the same, such as "no value in 'day'".
        count: How many records.
        example: A value that shows why.
        expected: The task asked for this, for example with its range. A run that has unexpected drops and no records
            fails with the reason, and is not published.

    """

    reason: str
    count: int = 1
    example: str = ""
    expected: bool = False


class Columns(Sequence[Record]):
    """Records that are held as an Arrow `table`. They become dicts with values in Python form only if they are read.

    A column may be a string in Arrow although the schema of its batch gives it another type. It then holds JSON forms.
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
        """Return the values of one field in their Python form."""
        from collect_node._plugin.arrow import list_python_values

        return list_python_values(self.table[name])

    def to_json_records(self, limit: int | None = None) -> list[Record]:
        """Return the first `limit` records, or all, with their values in JSON form."""
        from collect_node._plugin.arrow import list_json_values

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
    """The records of the source positions `(start, end]`: `Batch("", [{"id": 1}, {"id": 2}], None, 2)`.

    Attributes:
        stream: The table, collection or queue that they come from; "" if the source has only one.
        records: A list, or `Columns`. May be empty; the batch still moves the position.
        start: The `end` of the previous batch. For the first batch, `CollectContext.resume`.
        end: The position after the last record.
        bytes: The approximate size in the source. The node commits after 64 MB at the latest.
        rejected: Records that could not be read.
        dropped: Records that were left out.
        max_cursor: The highest value of the incremental field, if the records have it in a form that `ordering` cannot
            compare.
        schema: The types and the key, as far as the source knows them. A batch with a schema, no records and
            `end == start` announces an empty stream, so that sinks create or empty its table.
        change: Set by a source that `captures_changes`.
        removes: Only for a sink that `removes_rows`. The records have only the key, and their rows must go. The batch
            ends where it starts.
        is_only_version: With `removes`: this run writes no row with one of these keys.
        origins: Only between the node and a transform that `tracks_origins`; see there.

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
    origins: Sequence[int] | None = None
    removes: bool = False
    is_only_version: bool = False


def is_reload_record(batch: Batch) -> bool:
    """Check whether a batch of a history is the record that precedes a new load of its table."""
    if isinstance(batch.records, Columns):
        return False
    return any(record.get(CHANGE) == "reload" for record in batch.records[:1])


def list_batch_fields(batch: Batch) -> list[str]:
    """List the fields that the schema or any record of a batch has."""
    records = () if isinstance(batch.records, EncodedRows) else batch.records
    shapes = [records.table.column_names] if isinstance(records, Columns) else dict.fromkeys(map(tuple, records))
    return list(dict.fromkeys(itertools.chain(batch.schema.index_fields(), *shapes)))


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
    """The range `[from_, to)` of a field. Bounds are RFC 3339 instants in UTC, numbers or strings.

    `step` is the size of one shard, as for `ordering.split_range`.
    """

    field: str
    from_: Any = msgspec.field(name="from")
    to: Any
    step: str | int | float | None = None


class Since(msgspec.Struct, frozen=True):
    """The lower bound of an incremental run.

    Attributes:
        field: The cursor field; "" for a source that `resumes_last_run`.
        value: Collect the records above this value; None: all. If `field` is "", the position where the last run ended.
        inclusive: Also collect the records that equal `value`.
        keyed: Every sink recognises records by a key, so collecting a record again does no harm.
        lag: Set unless `keyed`: also collect the records up to this far below `value` that no run has collected yet.
        has_lag: The task sets `incremental.lag`. If `keyed`, the node has already moved `value` back by it.

    """

    field: str
    value: Any = None
    inclusive: bool = False
    keyed: bool = False
    lag: float = 0
    has_lag: bool = False


class ShardPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One shard of a run, as `Source.plan` returns it.

    Attributes:
        key: Unique within the run. 1 to 64 characters of `A-Za-z0-9._-`.
        start: The position at which the shard begins. None: the beginning of the source.
        end: The position at which it ends. None: the end of the source.
        affinity: Shards with the same value run best on one node, for example all shards that read one host.
        weight: The amount of work, relative to the other shards.
        covers: The part `[from, to)` of the requested range that the shard collects.
        snapshot: A JSON value that names the snapshot which the shard reads. See `InternalContext.is_run_reading`.
        pinned: The shard runs in the process that made the plan, while that process keeps asking `is_run_reading`.
        restarts: The shard may raise `Permanent` with the code "snapshot-lost". The node then discards the run and
            starts it again. Its streams are therefore published as late as possible.
        columns: A digest of the columns that the plan has seen, for a source that checks them in each shard.
        has_new_columns: Set by the node: a plan has found new columns in the source, and has warned if it had to.

    """

    key: str
    start: Position = None
    end: Position = None
    affinity: str | None = None
    weight: float = 1.0
    covers: tuple[Any, Any] | None = None
    snapshot: Any = None
    pinned: bool = False
    restarts: bool = False
    columns: str = ""
    has_new_columns: bool = False


class CollectRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a run asks its source for. `task` and `run` are ids.

    Attributes:
        mode: "full", "range" or "incremental".
        range: Set in mode "range".
        ranges: The parts of `range` that are still missing. Plan shards only for these.
        since: Set in mode "incremental".
        hints: "shards": the desired number of shards. "record_bytes": the mean record size in past runs.
            "shard_bytes": if it is set and not 0, plan fewer shards rather than ones with less data than this.
            "full_streams": set for the plan of a run: how many streams it copies in full; 1 if it has only one.
        source_state: The latest value of each key that published runs have set in `Source.source_state`. If it is not
            empty, an empty `ranges` means that no part is missing.
        replaced_positions: Set for the plan of a run without `source_state`: shard key -> final position in the last
            published run. That run may have had other options. Empty if it was pruned; None if nothing was published
            since the task last started over. An incremental task, or one with streams, has it only after an edit.
        schema: Set for the shards of a run: what its plan has left in `Source.schema`.
        stream: The one to plan or collect, if the source `has_streams`. Empty: all of them, as a single stream.
        needs_schema: False if no sink stores types, so that the plan need not infer any.
        generation: Increases whenever the task starts over.
        needs_order: A sink upserts, so the last record of a key stays. Shards run side by side, so a source whose
            records may repeat a key must put them into one shard, from old to new.
        all_sinks_upsert: If true, a record that is collected again does not become a duplicate.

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
    schema: Schema = Schema()
    stream: str = ""
    needs_schema: bool = True
    needs_order: bool = False
    all_sinks_upsert: bool = False
    generation: int = 0


class CollectContext(msgspec.Struct, frozen=True, kw_only=True):
    """The `shard` to collect, and the `request` of its run.

    Attributes:
        resume: The position to continue after. None: start at the beginning of the shard.
        token: The fencing token of the shard's lease.
        batch_records: End a batch at about this many records.
        batch_bytes: End it earlier if it reaches about this many bytes.
        accepts_structs: The records are only encoded, so each may be a `msgspec.Struct` instead of a dict.
        accepts_columns: All transforms and sinks are `typed`, so records may be `Columns`, and values in Python form
            need no conversion. Otherwise JSON forms are cheapest.
        accepts_encoding: Nothing transforms the records, and all sinks take `EncodedRows` with this encoding.
        changes: For a source that `captures_changes`.
        interrupted: A sink has records of the shard from an earlier reading. That can be so even without `resume`.
        is_preview: The records are only shown, as by `collect try`, so the source should store nothing.
        is_sample: The task has a `limit`, so the node may stop reading after any batch.

    """

    request: CollectRequest
    shard: ShardPlan
    resume: Position = None
    token: Token = (0, "", 0)
    batch_records: int = 2000
    batch_bytes: int = 1 << 20
    accepts_structs: bool = False
    accepts_columns: bool = False
    accepts_encoding: str = ""
    changes: ChangeContext = ChangeContext()
    interrupted: bool = False
    is_preview: bool = False
    is_sample: bool = False


class Checkpoint(msgspec.Struct, frozen=True):
    """How far a sink has stored a shard. `Sink.commit` stores it, and `Sink.open` returns it.

    Attributes:
        position: The end of the last committed batch. None: nothing is committed.
        committed_records: How many records of the shard the sink holds; None if it does not count them. Only `open`
            sets it. It keeps the task's counts exact when another node takes over the shard.
        max_cursor: The highest value of the incremental field so far, as a JSON value. If the sink stores it, the
            task's cursor stays exact when another node takes over the shard.

    """

    position: Position = None
    committed_records: int | None = None
    max_cursor: Any = None


class SinkContext(msgspec.Struct, frozen=True, kw_only=True):
    """The shard whose records a sink takes. `task` and `run` are ids, and `shard` is the key of the shard.

    Attributes:
        token: The fencing token of the shard's lease.
        stream: The `stream` that the task file gives the source, if any.
        generation: Rises when a changed task starts over. Its first complete run then replaces the published result.
        key: The fields that identify a record; empty if there are none.
        mode: "append", "upsert" or "replace".
        resume: The position that the shard has last reported to the mesh. It may be behind the sink's own.
        replaces: When the run is published, it will replace the earlier runs.
        consumed: Another program removes records once they are visible, so their absence is not a loss.
        mixes_streams: Several streams share this destination, so the constraints of their schemas do not hold there.
        version_field: Set when dead letters are replayed: the cursor field. An upsert should refuse a record if the
            stored one has a higher value there.
        changes: The source `captures_changes`. Its run may never end, so records should become visible at each commit.
            In mode "upsert", each batch has its own key.
        reports_deletes: The source `compares_runs`, so a record whose `_change` is "delete" stands for a row that is
            gone. From any other source, that field is an ordinary column.
        cursor_field: Set if the node asks a built-in sink for its newest rows: the field that orders them.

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
    mixes_streams: bool = False
    version_field: str = ""
    changes: bool = False
    reports_deletes: bool = False
    cursor_field: str = ""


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
        rejected: The number of rows that this run and those before it have rejected. None: they were not counted,
            as in version 3.1.0.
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
    """A run to publish. The attributes that are not listed are those of `SinkContext`.

    Attributes:
        shards: The keys of its finished shards.
        records: How many records these have.
        complete: False if other shards are still missing. The run may then be published again with more shards.
        key: The fields that identify a record, if the sink upserts.
        bookmark: Only for a sink that `keeps_bookmarks`; see `bookmarks.advance_bookmarks`.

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
    bookmark: Bookmark | None = None


class SinkHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What a sink remembers of a task.

    Attributes:
        identity: The text of the last `write_identity`.
        generation: The generation of the newest published run.
        run: The id of that run; "" if there is none.
        others: The identities of some other tasks that write into the destination, by task id. The node decides from
            them whether the task may join. Empty if the destination is missing, or the task has an identity there.
        bookmarks: If the sink `keeps_bookmarks`, the text that it has stored with that run.
        time_zone: The zone of the sink's server, if it has one other than UTC.

    """

    identity: str = ""
    generation: int = 0
    run: str = ""
    bookmarks: str = ""
    others: dict[str, str] = {}
    time_zone: str = ""


class SinkContent(msgspec.Struct, frozen=True, kw_only=True):
    """What a destination holds before a task writes to it.

    Attributes:
        history: What the sink remembers of the task. The run is that of another task if the task would continue it.
        has_records: The destination is not empty.
        is_foreign: The destination belongs to another task, or has records that the task has not written.
        is_foreign_by_stream: `is_foreign` for each table that it has written, if the sink `RoutesChanges`.
        warning: Describes other data at the destination that will stay there.
        records: How many it has, if the sink knows that without counting.

    """

    history: SinkHistory = SinkHistory()
    has_records: bool = False
    is_foreign: bool = False
    is_foreign_by_stream: dict[str, bool] = {}
    warning: str = ""
    records: int | None = None


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """One table, collection or queue that a source offers, as `Source.discover` returns it.

    Attributes:
        records: About how many there are; None if the source does not know.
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
    """Selects the records of `task` that a sink must delete, by their `field`: a person's records, or expired ones.

    Attributes:
        values: Select the records with one of these values, compared as exact text: "7" finds 7, but not "007".
        before: Instead, select the records with an earlier time than this one, which is RFC 3339 in UTC.
        plan: Only count the records.
        counted_positions: See `Source`.
        spares_shared: Delete nothing and raise Permanent, if another task has written to the destination too.

    """

    task: str
    field: str
    values: tuple[str, ...] = ()
    before: str = ""
    plan: bool = False
    counted_positions: bool = False
    spares_shared: bool = False

    def matches_value(self, value: Any) -> bool:
        """Check whether a record with this value in `field` must be erased."""
        if isinstance(value, dt.date):
            value = value.isoformat()
        if not self.before:
            return value is not None and to_text(value) in self.values

        key = ordering.to_sort_key(value)
        bound = ordering.to_sort_key(self.before)
        return key is not None and bound is not None and key[0] == ordering.INSTANT and key < bound

    def occurs_in_checkpoint(self, position: Any, cursor: Any = None) -> bool:
        """Check whether a value is part of a position, such as the key at which a shard ends, or of a cursor."""
        return self.occurs_in(position, numbers=not self.counted_positions) or self.occurs_in(cursor)

    def occurs_in(self, data: Any, *, numbers: bool = True) -> bool:
        """Check whether a value occurs in JSON data: as a text, a whole word of one or, with `numbers`, a number."""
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
        """A date for stores that compare times as text. Any text below it is earlier than `before`, in any zone."""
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

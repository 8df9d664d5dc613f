"""The data that the node and a plugin exchange: records, batches, plans and checkpoints."""

import contextlib
import datetime as dt
import enum
import re
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import msgspec

from collect_node.plugin import ordering
from collect_node.plugin.exact_json import to_text

Record = dict[str, Any]
"""One record: field name -> JSON value. Untyped sources such as CSV give strings. A number with more digits than a
float holds is a `decimal.Decimal`."""

Position = Any
"""Where a shard can resume: a JSON value that its collector orders. None: nothing yet."""

Token = tuple[int, str, int]
"""`(epoch, node id, boot)`: the fencing token of leases and commits. Tokens compare as tuples; the larger is newer.
"""

MAX_VERIFIED_ROWS = 100_000
"""Rows of a table or collection that `VerifiableSink.verify_published` counts at most. That takes about 10 ms."""
_SHORT_NUMBER = re.compile(r"-?\d{1,4}")
"""Such a number occurs by chance in times and error messages."""


class Effect(enum.Enum):
    """How often a sink stores a record, or a collector delivers it, even if nodes die."""

    EXACTLY_ONCE = "exactly once"
    AT_LEAST_ONCE = "at least once"


class Rejected(msgspec.Struct, frozen=True):
    """A record that the collector could not read. It becomes a dead letter."""

    raw: Any
    reason: str
    code: str = "malformed"


class Dropped(msgspec.Struct, frozen=True, array_like=True):
    """Source records that the collector left out of a batch.

    `reason`: a short phrase that stays the same, such as "no value in 'day'". `example`: a value that shows why.
    `expected`: the task asked for this, for example with the bounds of its range. If a run has unexpected drops and no
    records, it fails and shows the reason, and nothing is published.
    """

    reason: str
    count: int = 1
    example: str = ""
    expected: bool = False


class Batch(msgspec.Struct):
    """The records of the source positions `(start, end]`.

    `records` may be empty; the batch still moves the position. `bytes`: approximate size in the source. `rejected`:
    records that the collector could not read. `dropped`: records that it left out. `high`: the highest value of the
    incremental field, in the form of `collect_node.plugin.ordering`, if the records have it in another form.
    `fields`: field
    name -> type, as in `Stream`, for fields whose JSON values do not show it, such as times. Sinks use it to choose the
    types of columns. A batch with `fields`, without records and with `end == start` announces an empty stream; a type
    may then be "" for unknown.
    """

    stream: str
    records: list[Record]
    start: Position
    end: Position
    bytes: int = 0
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    max_cursor: Any = None
    fields: Mapping[str, str] = {}


class Range(msgspec.Struct, frozen=True, kw_only=True):
    """A half-open range `[from, to)` of one field. Bounds: RFC 3339 instants in UTC, numbers or strings."""

    field: str
    from_: Any = msgspec.field(name="from")
    to: Any
    step: str | int | float | None = None


class Since(msgspec.Struct, frozen=True):
    """The lower bound of an incremental run: `field` > `value`, or >= if `inclusive`. `value` None: everything.

    `keyed`: every sink recognises records by a key, so collecting a record again is harmless.

    For a collector that `continues`, `field` is "" and `value` is the position at which the last run ended.
    """

    field: str
    value: Any = None
    inclusive: bool = False
    keyed: bool = False


class ShardPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One shard of a run. `key`: unique within the run and safe as a file name ([A-Za-z0-9._-], 1 to 64 characters).

    `start`, `end`: the positions that the shard covers. None: from the beginning, to the end of the source.
    `affinity`: shards with the same value run best on one node, for example all shards that read one host.
    `weight`: relative amount of work. `covers`: the half-open part `[from, to)` of the requested range.
    """

    key: str
    start: Position = None
    end: Position = None
    affinity: str | None = None
    weight: float = 1.0
    covers: tuple[Any, Any] | None = None


class CollectRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a run asks its collector for.

    `range` is set in range mode, `since` in incremental mode, neither in full mode. `ranges`: the parts of the
    range that are still missing; plan shards for these only. `hints`: `shards` (int, the desired number of
    shards), `record_bytes` (mean record size in past runs).

    `notes`: what earlier published runs have noted about the source (see `Collector`), the latest for each name.
    If there are any, an empty `ranges` means that no part is missing.

    `replaced`: for the plan of a full run without `notes`, the final position of each shard of the published run that
    it will replace, by shard key. Unlike `notes`, this survives a change of the task, so that run may have had other
    options. It is empty if that run was pruned, and None if nothing was published since the task last started over.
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


class CollectContext(msgspec.Struct, frozen=True, kw_only=True):
    """One shard to collect. `resume`: the position to continue after. `token`: the fencing token of the shard's
    lease.

    `batch_records`, `batch_bytes`: aim for batches of about this size, whichever limit is reached first.
    `structs`: the records are only encoded, so the collector may give a `msgspec.Struct` in place of each dict.
    """

    request: CollectRequest
    shard: ShardPlan
    resume: Position = None
    token: Token = (0, "", 0)
    batch_records: int = 2000
    batch_bytes: int = 1 << 20
    accepts_structs: bool = False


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
    """The shard whose records a sink takes.

    `task`, `generation`: the owner of the result. The generation rises when a changed task starts over. Its first
    complete run then replaces the published result. `key`: the fields that identify a record; empty: none.
    `mode`: upsert, append or replace. `fields`: the desired columns in order; empty: take them from the records.
    `resume`: the position that the shard has last reported. A sink that cannot store positions returns it from `open`.
    `replaces`: when the run is published, it will replace the earlier runs.
    `consumed`: another program removes records once they are visible, so their absence is not a loss.
    """

    task: str
    run: str
    shard: str
    token: Token = (0, "", 0)
    stream: str = ""
    generation: int = 0
    key: Sequence[str] = ()
    mode: str = "append"
    fields: Sequence[str] = ()
    resume: Position = None
    replaces: bool = False
    consumed: bool = False


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A run to publish. `shards`: the keys of its finished shards. `replaces`: the run replaces the earlier runs.

    `complete` False: other shards of the run are still missing. It may be published again with more shards.
    `key`: the fields that identify a record, if the sink upserts.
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


class SinkHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What a sink remembers of a task.

    `identity`: the text of the last `write_identity`. `generation`, `run`: the newest published run; `run` is "" if
    there is none. `lists_old_runs` False: runs from before the sink became a `VerifiableSink` have left no trace.
    """

    identity: str = ""
    generation: int = 0
    run: str = ""
    lists_old_runs: bool = True


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """One table, collection or queue that a source offers, as `Collector.discover` returns it.

    `fields`: field name -> type in plain words, such as "text" or "number". `key`: the fields that identify a record.
    `records`: about how many there are; None if the source does not know.
    """

    name: str
    fields: dict[str, str] = {}
    key: tuple[str, ...] = ()
    records: int | None = None


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The records of `task` whose `field` has one of the `values`, or is a time earlier than `before`.

    Values are compared as exact text: "7" finds 7, but not "007". `before`: RFC 3339 in UTC. `plan`: only count.
    `counted_positions`: the numbers in the source's positions count bytes, records or pages, so they are not values.
    """

    task: str
    field: str
    values: tuple[str, ...] = ()
    before: str = ""
    plan: bool = False
    counted_positions: bool = False

    def matches_value(self, value: Any) -> bool:
        """Check whether a record with this value in `field` must be erased."""
        if isinstance(value, dt.date):
            value = value.isoformat()
        if not self.before:
            return value is not None and to_text(value) in self.values
        key, bound = ordering.to_sort_key(value), ordering.to_sort_key(self.before)
        return key is not None and bound is not None and key[0] == ordering.INSTANT and key < bound

    def occurs_in_checkpoint(self, position: Any, cursor: Any = None) -> bool:
        """Check whether a value is part of a position, such as the key at which a shard ends, or of a cursor."""
        return self.occurs_in(position, numbers=not self.counted_positions) or self.occurs_in(cursor)

    def occurs_in(self, data: Any, *, numbers: bool = True) -> bool:
        """Check whether a value occurs anywhere in JSON data, also as a whole word of a text. `numbers`: or as a
        number.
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
        return any(
            re.search(rf"(?<![\w.@-]){re.escape(value)}(?![\w@-]|\.\w)", text)
            for text in {data, unquote(data)}
            for value in self.values
            if value in text and not _SHORT_NUMBER.fullmatch(value)
        )

    @property
    def cutoff_day(self) -> str:
        """For stores that compare times as text. Any text below this is earlier than `before`, in any time zone."""
        return str(dt.date.fromisoformat(self.before[:10]) - dt.timedelta(days=1))

"""Collects the records that a shard rejects, fails the shard when there are too many, and replays them.

The position of a dead letter is `[end of its row batch, step, index]`. Step 0 is the source, then come the
transforms, then the sinks. The index counts within the records that the step received. A retry that reads the same row
batches gives each dead letter the same position.

Queues, crawls and programs yield other row batches each time. Their dead letters are identified by a digest of the
previous commit's position, the step and the record, plus a count of that record's occurrences since the commit.
"""

import contextlib
import hashlib
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

import msgspec

from collect_node._data.nesting import NestedTooDeeply, check_value_depth
from collect_node._data.values import to_json_value
from collect_node._plugin.changes import TABLE
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, count_duplicate_keys, iter_json_texts
from collect_node.plugin import (
    Batch,
    CollectContext,
    Permanent,
    Position,
    Record,
    RecordError,
    RecordsRefused,
    Rejected,
    Source,
    TableError,
)
from collect_node.plurals import format_count
from node.core.protocol.jobs import NOT_AN_OBJECT, DeadLetter, JobStep
from node.execution.host.letter_masks import mask_reason
from node.execution.host.letter_types import encode_types, restore_types
from node.execution.host.secrets import mask_record, mask_secrets, replace_surrogates

DELETES_HELD_BACK = (
    "on_delete is held back, because it would also remove the earlier versions of rows that became dead letters; "
    "correct these rows in the source, and run the task again"
)
MAX_RAW_LENGTH = 64 * 1024
"""Characters of a malformed record that are kept. People read them; nobody replays megabytes."""
ListHiddenFields = Callable[[str, int, Any], list[str] | None]


class DeadLetters:
    """Collects the dead letters of one attempt at one shard.

    Args:
        shard: The key of the shard.
        secrets: The values to mask in records and reasons. The set may grow later.
        allowed: The number of dead letters above which the shard fails.
        keep: False if the spec says `dead_letters = false`. The first rejected record then fails the shard.
        list_hidden: Returns the fields of a record that must not be shown; see `NameBinder.list_hidden_fields`.

    """

    def __init__(
        self,
        shard: str,
        *,
        secrets: AbstractSet[str],
        allowed: int = sys.maxsize,
        keep: bool = True,
        list_hidden: ListHiddenFields = lambda *_: None,
    ) -> None:
        self._list_hidden = list_hidden
        self._shard = shard
        self._max_count = allowed
        self._keep = keep
        self._secrets = secrets
        self.uncommitted: list[DeadLetter] = []
        """The dead letters of row batches that are not committed yet."""
        self.count = 0

    def add(self, batch: Batch, place: tuple[JobStep, int, int], *, code: str, reason: str, record: Any) -> None:
        """Add a dead letter for a rejected record. Raises Permanent if there are more than allowed.

        Args:
            batch: The row batch that contains the record.
            place: The step that has rejected it, the number of that step, and the index of the record.
            code: The error code.
            reason: The error message, which is masked here.
            record: The rejected record.

        """
        step, ordinal, index = place
        stored = _to_json_value(record)
        hidden = self._list_hidden(batch.stream, max(0, ordinal - 1), stored)
        if hidden and step.role == "sink":  # all transforms have changed the record
            hidden = []
        reason = replace_surrogates(mask_secrets(mask_reason(reason, stored, hidden or ()), self._secrets))
        if not self._keep:
            raise TableError(batch.stream, f"row {index + 1} of a batch: {reason}", code=code)

        with contextlib.suppress(RecursionError):
            if isinstance(record, dict) and count_duplicate_keys(iter_json_texts([record])):
                reason += f"; in this dead letter, {DUPLICATE_KEY}"
        letter = DeadLetter(
            shard=self._shard,
            stream=batch.stream,
            position=[batch.end, ordinal, index],
            step=str(step),
            code=code,
            reason=reason,
            record=mask_record(stored, self._secrets),
            types=encode_types(record, batch.schema),
            hidden=hidden,
        )
        self._append_letter(letter)

    def add_rejected_records(self, batch: Batch, step: JobStep, ordinal: int = 0) -> None:
        """Add a dead letter for each entry of a row batch's `rejected`. They are numbered after its `records`."""
        for index, rejected in enumerate(batch.rejected, start=len(batch.records)):
            self.add(batch, (step, ordinal, index), code=rejected.code, reason=rejected.reason, record=rejected.raw)

    def merge_letters(self, other: "DeadLetters") -> None:
        """Count the dead letters of `other` here as well. Raises Permanent if there are more than allowed."""
        for letter in other.uncommitted:
            self._append_letter(letter)

    def drop_uncommitted_letters(self) -> None:
        """Forget the dead letters of uncommitted row batches: reading those again produces the same ones."""
        self.count -= len(self.uncommitted)
        self.uncommitted = []

    def _append_letter(self, letter: DeadLetter) -> None:
        self.uncommitted.append(letter)
        self.count += 1
        if self.count > self._max_count:
            [(stream, _)] = Counter(other.stream for other in reversed(self.uncommitted)).most_common(1)
            last = next(other for other in reversed(self.uncommitted) if other.stream == stream)
            raise TableError(
                stream,
                f"more than {format_count(self._max_count, 'dead letter')}; the last one: {last.reason}; "
                f"fix the source or raise errors.max",
                code="dead-letters",
            )


def add_digests(letters: Sequence[DeadLetter], start: Position) -> list[DeadLetter]:
    """Return the dead letters, each with a digest that identifies it even if a retry reads other row batches.

    `start` is the position of the previous commit.
    """
    seen: Counter[str] = Counter()
    digested = []
    for letter in letters:
        data = msgspec.json.encode([start, letter.stream, letter.position[1], letter.record], order="sorted")
        digest = hashlib.blake2b(data, digest_size=12).hexdigest()
        seen[digest] += 1
        digested.append(msgspec.structs.replace(letter, digest=f"{digest}.{seen[digest]}"))
    return digested


class RejectionTracker:
    """Turns the records that one transform or sink rejects from a row batch into dead letters, and removes them.

    It remembers the original index of each remaining record, which is part of a dead letter's position.
    """

    def __init__(self, letters: DeadLetters, batch: Batch, step: JobStep, ordinal: int) -> None:
        self._letters = letters
        self._batch = batch
        self._step = step
        self._ordinal = ordinal
        self._numbers = list(range(len(batch.records)))

    def reject_record(self, error: RecordError) -> Batch:
        """Turn the rejected record into a dead letter, and return the row batch without it."""
        records = list(self._batch.records)
        if (index := _find_record(records, error.record)) is None:
            raise build_foreign_record_error(error.reason) from error
        place = (self._step, self._ordinal, self._numbers.pop(index))
        self._letters.add(self._batch, place, code=error.code, reason=error.reason, record=records.pop(index))
        self._batch = msgspec.structs.replace(self._batch, records=records)
        return self._batch

    def reject_records(self, refused: RecordsRefused) -> Batch:
        """Turn several rejected records into dead letters, and return the row batch without them."""
        errors = {id(error.record): error for error in refused.errors}
        if self.reject_failed_records(errors) < len(errors):
            raise build_foreign_record_error(refused) from refused
        return self._batch

    def reject_failed_records(self, errors: Mapping[int, RecordError]) -> int:
        """Reject each record whose `id()` is a key of `errors`, and return the number of rejected records."""
        numbered = list(zip(self._numbers, self._batch.records, strict=True))
        kept = []
        for number, record in numbered:
            if (error := errors.get(id(record))) is None:
                kept.append((number, record))
            else:
                place = (self._step, self._ordinal, number)
                self._letters.add(self._batch, place, code=error.code, reason=error.reason, record=record)
        self._numbers = [number for number, _ in kept]
        self._batch = msgspec.structs.replace(self._batch, records=[record for _, record in kept])
        return len(numbered) - len(kept)


def build_foreign_record_error(reason: object) -> Permanent:
    return Permanent(f"faulty plugin: it rejected a row that it did not receive ({reason})", code="plugin")


def _find_record(records: Sequence[Record], wanted: Record) -> int | None:
    """Return the index of this very object, or else of an equal record."""
    for index, record in enumerate(records):
        if record is wanted:
            return index
    return records.index(wanted) if wanted in records else None


def _to_json_value(value: Any) -> Any:
    """Convert `value` to JSON types. Values that JSON cannot hold become text."""
    if isinstance(value, bytes | bytearray | memoryview):
        value = bytes(value).decode("utf-8", "replace")
    if isinstance(value, str):
        return replace_surrogates(value[:MAX_RAW_LENGTH])
    try:
        check_value_depth(value)
    except NestedTooDeeply as error:  # the ledger could not store it
        return f"(the row is not kept, because {error})"
    with contextlib.suppress(ValueError, RecursionError):
        value = to_json_value(value)
    plain = msgspec.to_builtins(value, enc_hook=repr, str_keys=True)
    try:
        msgspec.msgpack.encode(plain)
    except (OverflowError, UnicodeEncodeError):
        return _to_msgpack_value(plain)
    return plain


def _to_msgpack_value(value: Any) -> Any:
    """Convert wide integers and lone surrogates, because MessagePack cannot hold them."""
    if isinstance(value, dict):
        return {_to_msgpack_value(key): _to_msgpack_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_msgpack_value(item) for item in value]
    if isinstance(value, str):
        return replace_surrogates(value)
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 64:
        return str(value)
    return value


class ReplaySource(Source):
    """The source of a replay: yields the records of dead letters, at positions 1 to n.

    Each record is a row batch of its own, so the position of a dead letter that is rejected again begins with its
    number. A record that the source could not read is still text; it is rejected again unless a user has edited it into
    an object. None stands for a dead letter to skip, such as one that was already replayed, so that the others keep
    their numbers.
    """

    def __init__(self, records: Sequence[Any], types: Sequence[str], stream: str, *, has_tables: bool = False) -> None:
        """Take the records to replay. With `has_tables`, they come from a change stream, and each names its table."""
        self._has_tables = has_tables
        self._records = records
        self._types = types or [""] * len(records)
        self._stream = stream

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        done: int | None = context.resume
        for number in range((done or 0) + 1, len(self._records) + 1):
            record = self._records[number - 1]
            if record is None:
                yield Batch(self._stream, [], done, number)
            elif isinstance(record, dict) and record.keys() != {"truncated", "bytes"}:
                record, schema = restore_types(record, self._types[number - 1])
                stream = str(record.get(TABLE, self._stream)) if self._has_tables else self._stream
                yield Batch(stream, [record], done, number, schema=schema)
            else:
                fault = "was too large to be kept whole" if isinstance(record, dict) else "is not a JSON object"
                yield Batch(
                    self._stream,
                    [],
                    done,
                    number,
                    rejected=[Rejected(record, f"{fault}; edit it and replay it again", NOT_AN_OBJECT)],
                )
            done = number

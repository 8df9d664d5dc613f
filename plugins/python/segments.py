"""Holds the rows of a function until a checkpoint covers them, and makes batches of them."""

import collections
import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import astuple, replace

from collect_node._data.exact_json import to_json
from collect_node._data.types import Field
from collect_node.client.errors import InvalidInput
from collect_node.client.rows import is_frame, normalize_row, to_mapping
from collect_node.plugin import Batch, CollectContext, Permanent, Record, Schema
from plugins.shared.reading.states import ProgramCheckpoint

MAX_STATE_BYTES = 64 << 10
MAX_HELD_ROWS = 100_000
MAX_HELD_BYTES = 16 << 20
"""What waits for a checkpoint at most. As Python objects, rows take about five times the size of their JSON."""
ROWS_DIFFER = "the function was interrupted long after a checkpoint, and yields other rows now"


class RowsDiffer(Permanent):
    """The function has not repeated the rows that were stored after its last checkpoint."""

    code = "source-changed"

    def __init__(self) -> None:
        super().__init__(ROWS_DIFFER, remedy="yield its state more often")


@dataclasses.dataclass(slots=True)
class _Segment:
    """The `rows` between two positions. `declared`: the typed columns of each frame among them; () for plain rows."""

    rows: list[Record] = dataclasses.field(default_factory=list)
    size: int = 0
    declared: set[tuple[Field, ...]] = dataclasses.field(default_factory=set)


class RowSegments:
    """The output of one call that begins at a checkpoint. `state`: the dict that the function gets.

    One thread may add items while another takes batches.

    Attributes:
        is_finishing: Set it to make the function pause at its next state.
        is_finished: Whether it has paused for that reason.

    """

    def __init__(self, context: CollectContext, checkpoint: ProgramCheckpoint) -> None:
        self.state = json.loads(checkpoint.state) or {}
        if not isinstance(self.state, dict):
            raise Permanent("the state of a function must be a JSON object; set it again", code="function")
        self._context = context
        self._position = context.resume
        self._checkpoint = checkpoint
        self._skip = checkpoint.rows
        self._max_held = 1 if context.is_preview or context.is_sample else MAX_HELD_ROWS
        self._hash = hashlib.blake2b(digest_size=12)
        self._open = _Segment()
        self._closed = collections.deque[tuple[_Segment, ProgramCheckpoint]]()
        self.is_finishing = self.is_finished = False
        self._count = 0
        self._new_rows = 0
        self._new_bytes = 0

    def add_item(self, item: Any) -> Iterator[None]:
        """Add what the function has yielded. Yields whenever a batch is full. Raises Permanent."""
        if item is self.state:
            self.save_state()
            self.is_finished = self.is_finishing
            yield from [None] if self.is_finished else self._pause_if_full()
        elif type(item) is not dict and is_frame(item):
            yield from self._add_frame(item)
        elif isinstance(item, Iterable) and not (isinstance(item, str | bytes) or _is_row(item)):
            for part in item:
                yield from self.add_item(part)
        else:
            yield from self._add_row(item, ())

    def _add_frame(self, frame: Any) -> Iterator[None]:
        from collect_node._data.arrow import list_python_values
        from collect_node.client.frames import cut_frame

        try:
            for piece in cut_frame(frame):
                typed = {name: column for name, column in piece.columns.items() if not isinstance(column, list)}
                fields = tuple(Field(name, column.type) for name, column in typed.items())
                columns = piece.columns | {name: list_python_values(column.array) for name, column in typed.items()}
                for values in zip(*columns.values(), strict=True):
                    yield from self._add_row(dict(zip(columns, values, strict=True)), fields)
        except InvalidInput as error:
            raise Permanent(str(error), code="function") from None

    def _add_row(self, item: Any, declared: tuple[Field, ...]) -> Iterator[None]:
        self._count += 1
        try:
            row = _to_record(item)
            data = to_json(row)
        except (ValueError, TypeError) as error:
            raise Permanent(f"row {self._count:,}: {error}", code="function") from None

        self._hash.update(data)
        if self._skip:
            self._skip -= 1
            if not self._skip and self._hash.hexdigest() != self._checkpoint.digest:
                raise RowsDiffer
            return

        segment = self._open
        segment.rows.append(row)
        segment.size += len(data)
        segment.declared.add(declared)
        if len(segment.rows) >= self._max_held or segment.size >= MAX_HELD_BYTES:
            rows = self._checkpoint.rows + len(segment.rows)
            self._close_segment(replace(self._checkpoint, rows=rows, digest=self._hash.hexdigest()))
            yield from self._pause_if_full()

    def save_state(self, *, done: bool = False) -> None:
        """Set a checkpoint after the rows so far. Raises Permanent."""
        if self._skip:
            raise RowsDiffer
        self._hash = hashlib.blake2b(digest_size=12)
        self._close_segment(ProgramCheckpoint(self._checkpoint.batch, _encode_state(self.state), done=done))

    def _close_segment(self, end: ProgramCheckpoint) -> None:
        end.batch += 1
        self._checkpoint = end
        self._new_rows += len(self._open.rows) or 1
        self._new_bytes += self._open.size + len(end.state)
        self._closed.append((self._open, end))
        self._open = _Segment()

    def _pause_if_full(self) -> Iterator[None]:
        if self._new_rows >= self._context.batch_records or self._new_bytes >= self._context.batch_bytes:
            self._new_rows = 0
            self._new_bytes = 0
            yield

    def take_batch(self) -> Batch | None:
        """Return the rows that need not wait any more; None if the position has not moved.

        A column has the type of its frames if they all agree. Otherwise the sink infers it from the values.
        """
        closed = [self._closed.popleft() for _ in range(len(self._closed))]
        if not closed:
            return None

        rows = [row for segment, _ in closed for row in segment.rows]
        declared = {fields for segment, _ in closed for fields in segment.declared}
        common = tuple(field for field in next(iter(declared), ()) if all(field in other for other in declared))
        start = self._position
        self._position = list(astuple(closed[-1][1]))
        return Batch("", rows, start, self._position, sum(segment.size for segment, _ in closed), schema=Schema(common))


def _is_row(item: Any) -> bool:
    try:
        return to_mapping(item) is not None
    except ValueError:
        return True


def _to_record(item: Any) -> Record:
    if (fields := to_mapping(item)) is None:
        raise ValueError(f"it is of the class {type(item).__name__}; yield a dict for each row")
    return normalize_row(fields)


def _encode_state(state: Mapping[str, Any]) -> str:
    """Encode the state as JSON. Refuse one that would come back changed, such as the key 7 as "7"."""
    if (text := _encode_exactly(state)) is None:
        key = next(key for key, value in state.items() if _encode_exactly({key: value}) is None)
        raise Permanent(
            f"state[{key!r}] is not JSON",
            remedy="use texts, numbers, lists, and dicts with text keys; convert a time with isoformat()",
            code="function",
        )
    if len(text) > MAX_STATE_BYTES:
        raise Permanent(
            f"the state is larger than {MAX_STATE_BYTES >> 10} KiB; keep only a cursor in it", code="function"
        )
    return text.decode()


def _encode_exactly(value: object) -> bytes | None:
    with contextlib.suppress(TypeError, ValueError, RecursionError):
        text = json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
        return text if json.loads(text) == value else None
    return None

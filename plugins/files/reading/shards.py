"""The shards of file sources: how a plan names what a shard reads, and how a shard finds it again.

A *segment* is a part of an input file. A shard reads one segment, or a bundle of segments of small files. The key of a
shard identifies the content of its segments, so a file that was replaced is noticed. The flags in a key:

    n   no earlier run has read the records, so all are above the cursor
    r   this shard reports the records that no shard can use, since several shards read the same records
    a-m the first, second, ... partition column holds integers; see `plugins.files.writing.partitions`

Positions. In a plain file a position is the byte offset after the last record. In any other it is the number of
records since the beginning. In a bundle it is `[number of the segment, position in it]`.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

import msgspec

from collect_node.grouping import chunk_by_size
from collect_node.plugin import ShardPlan
from plugins.files.stores.inputs import InputFile, compute_fingerprint

MAX_BUNDLE_FILES = 500
"""Files in one bundle. The plan names each of them."""
SAMPLE_FILES = 32
"""Files from which a plan takes a sample."""
_SHARD_KEY = re.compile(r"\d+(?P<flags>[a-z]*)-(?P<content>.+)")

Item = TypeVar("Item")


class Segment(msgspec.Struct, frozen=True):
    """A part of an input file, by positions. `start` None: from the first record. `end` None: to the last.

    `content`: identifies the file, and in a plain file the bytes up to `end`; "" if this is not checked.
    `is_new`: it has the flag `n`, whatever the other segments of its bundle have.
    """

    input_file: InputFile
    start: int | None = None
    end: int | None = None
    content: str = ""
    is_new: bool = False

    @property
    def size(self) -> int:
        """About how many bytes there are."""
        if self.input_file.is_plain:
            return (self.input_file.size if self.end is None else self.end) - (self.start or 0)
        return self.input_file.size


def identify_content(input_file: InputFile, end: int | None) -> str:
    if input_file.is_plain and end is not None:
        return f"{input_file.version_id}-{compute_fingerprint(input_file, end)}"
    return input_file.version_id


def pin_segment(input_file: InputFile, start: int | None, end: int | None) -> Segment:
    """Create a segment whose content cannot change undetected."""
    return Segment(input_file, start, end, identify_content(input_file, end))


def make_empty_segment(input_file: InputFile) -> Segment:
    end = input_file.size if input_file.is_plain else 0
    return pin_segment(input_file, end, end)


def build_shard_plan(
    index: int, segments: Sequence[Segment], flags: str, covers: tuple[Any, Any] | None, mean_bytes: float
) -> ShardPlan:
    """Plan a shard that reads these segments. `mean_bytes`: the size of an average shard."""
    weight = max(sum(segment.size for segment in segments) / mean_bytes, 0.01) if mean_bytes else 1.0
    end: Any
    if len(segments) == 1:
        key = segments[0].content
        start = segments[0].start
        end = segments[0].end
    else:
        start = None
        end = [_encode_segment(segment) for segment in segments]
        key = hashlib.blake2b(msgspec.json.encode(end), digest_size=8).hexdigest()
    return ShardPlan(key=f"{index:04d}{flags}-{key}", start=start, end=end, covers=covers, weight=weight)


def _encode_segment(segment: Segment) -> list[Any]:
    encoded = [segment.content, segment.start, segment.end]
    return [*encoded, "n"] if segment.is_new else encoded


def is_new_segment(plan: ShardPlan, number: int) -> bool:
    """Check whether a segment of a bundle has its own flag `n`."""
    return isinstance(plan.end, list) and "n" in plan.end[number][3:]


def parse_shard_flags(plan: ShardPlan) -> str:
    match = _SHARD_KEY.fullmatch(plan.key)
    return match["flags"] if match else ""


def parse_segments(plan: ShardPlan) -> list[tuple[str, int | None, int | None]]:
    """Return `(content, start, end)` of each segment of a shard."""
    if isinstance(plan.end, list):
        return [tuple(part[:3]) for part in plan.end]
    match = _SHARD_KEY.fullmatch(plan.key)
    return [(match["content"] if match else "", plan.start, plan.end)]


def spread_evenly(items: Sequence[Item], count: int = SAMPLE_FILES) -> Sequence[Item]:
    """Choose the items to sample, including the first and the last."""
    if len(items) <= count:
        return items
    return [items[index * (len(items) - 1) // (count - 1)] for index in range(count)]


def bundle_segments(segments: Iterable[Segment], size: float) -> Iterator[list[Segment]]:
    """Yield the segments in groups of about `size` bytes."""
    return chunk_by_size(segments, lambda segment: segment.size, size, max_count=MAX_BUNDLE_FILES)

"""The shards of file collectors: how a plan names what a shard reads, and how a shard finds it again.

A *segment* is a part of a unit. A shard reads one segment, or a bundle of segments of small files. The key of a shard
identifies the content of its segments, so a file that was replaced is noticed. The flags in a key:

    n   no earlier run has read the records, so all are above the cursor
    r   this shard reports the records that no shard can use, since several shards read the same records
    a-m the first, second, ... partition column holds integers; see `plugins.files.writing.partitions`

Positions. In a plain file a position is the byte offset after the last record. In a packed unit it is the number of
records since the beginning. In a bundle it is `[number of the segment, position in it]`.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from collect_node.plugin import ShardPlan
from plugins.files.stores.inputs import Unit, fingerprint

MOST_FILES = 500
"""Files in one bundle. The plan names each of them."""
_KEY = re.compile(r"\d+(?P<flags>[a-z]*)-(?P<content>.+)")


class Segment(msgspec.Struct, frozen=True):
    """A part of a unit, by positions. `start` None: from the first record. `end` None: to the last.

    `content`: identifies the unit, and in a plain file the bytes up to `end`; "" if this is not checked.
    """

    unit: Unit
    start: int | None = None
    end: int | None = None
    content: str = ""

    @property
    def size(self) -> int:
        """About how many bytes there are."""
        if self.unit.plain:
            return (self.unit.size if self.end is None else self.end) - (self.start or 0)
        return self.unit.size


def content_of(unit: Unit, end: int | None) -> str:
    return f"{unit.mark}-{fingerprint(unit, end)}" if unit.plain and end is not None else unit.mark


def fixed(unit: Unit, start: int | None, end: int | None) -> Segment:
    """A segment whose content cannot change undetected."""
    return Segment(unit, start, end, content_of(unit, end))


def nothing_of(unit: Unit) -> Segment:
    """A segment without records."""
    return fixed(unit, unit.size, unit.size) if unit.plain else fixed(unit, 0, 0)


def shard(
    index: int,
    segments: Sequence[Segment],
    *,
    flags: str = "",
    covers: tuple[Any, Any] | None = None,
    mean: float = 1,
) -> ShardPlan:
    """The plan of a shard. `mean`: bytes of an average shard."""
    weight = max(sum(segment.size for segment in segments) / mean, 0.01) if mean else 1.0
    start: int | None = None
    end: Any
    if len(segments) == 1:
        key, start, end = segments[0].content, segments[0].start, segments[0].end
    else:
        end = [[one.content, one.start, one.end] for one in segments]
        key = hashlib.blake2b(msgspec.json.encode(end), digest_size=8).hexdigest()
    return ShardPlan(key=f"{index:04d}{flags}-{key}", start=start, end=end, covers=covers, weight=weight)


def flags_of(plan: ShardPlan) -> str:
    found = _KEY.fullmatch(plan.key)
    return found["flags"] if found else ""


def parts_of(plan: ShardPlan) -> list[tuple[str, int | None, int | None]]:
    """`(content, start, end)` of each segment of a shard."""
    if isinstance(plan.end, list):
        return [tuple(part) for part in plan.end]
    found = _KEY.fullmatch(plan.key)
    return [(found["content"] if found else "", plan.start, plan.end)]


def bundles(segments: Iterable[Segment], size: float) -> Iterator[list[Segment]]:
    """The segments in groups of about `size` bytes."""
    group: list[Segment] = []
    held = 0
    for segment in segments:
        if group and (held + segment.size > size or len(group) == MOST_FILES):
            yield group
            group, held = [], 0
        group.append(segment)
        held += segment.size
    if group:
        yield group

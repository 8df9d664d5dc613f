"""Profiles each stream that a run reads, and finds how its fields differ from earlier runs.

Each shard looks at the first records of a stream only. So a field that some records lack is never reported as new or
gone.
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from collect_node.schema.tasks import Anomaly
from state.facts import StreamProfile

SAMPLE = 20
"""Records that a shard looks at. Fields are compared once a task has read this many."""
MOST_STREAMS = 100
MOST_FIELDS = 200
MOST_BYTES = 32 << 10
"""Size limit for the profiles of one run. The ledger keeps them for every run."""

SOMETIMES = 1
"""This bit marks a field that some records lack. The other bits are the field's types."""
BITS = {str: 2, int: 4, float: 4, bool: 8, list: 16, dict: 32}
WORDS = {2: "text", 4: "a number", 8: "a boolean", 16: "a list", 32: "an object"}


def counted(known: StreamProfile | None, records: Sequence[Any], rejected: int) -> StreamProfile:
    """The profile of a shard's stream after one more batch."""
    if known is not None:
        return StreamProfile(known.records + len(records) + rejected, known.fields)
    sample = functools.reduce(_united, map(_fields_of, records[:SAMPLE])) if records else None
    return StreamProfile(len(records) + rejected, sample)


def _fields_of(record: Any) -> dict[str, int] | None:
    if isinstance(record, msgspec.Struct):
        record = dict(zip(record.__struct_encode_fields__, msgspec.structs.astuple(record), strict=True))
    if not isinstance(record, dict) or len(record) > MOST_FIELDS:
        return None
    return {name: BITS.get(type(value), 0) for name, value in record.items() if is_name(name)}


def is_name(name: object) -> bool:
    """Whether the name can be stored and shown."""
    return isinstance(name, str) and len(name) <= 100 and name.isprintable()


def _united(one: dict[str, int] | None, other: dict[str, int] | None) -> dict[str, int] | None:
    if one is None or other is None or len(names := one | other) > MOST_FIELDS:
        return None
    return one if one == other else {name: one.get(name, SOMETIMES) | other.get(name, SOMETIMES) for name in names}


def added(streams: Mapping[str, StreamProfile], more: Mapping[str, StreamProfile]) -> dict[str, StreamProfile]:
    found = dict(streams)
    for name, profile in more.items():
        if known := found.get(name):
            found[name] = StreamProfile(known.records + profile.records, _united(known.fields, profile.fields))
        elif len(found) < MOST_STREAMS:
            found[name] = profile
    return found


def storable(streams: dict[str, StreamProfile], read: int) -> dict[str, StreamProfile]:
    """The profiles to store. Empty if they miss some `read` records, as after a failed attempt or a new steward."""
    if sum(profile.records for profile in streams.values()) != read:
        return {}
    if len(msgspec.msgpack.encode(streams)) <= MOST_BYTES:
        return streams
    return {name: StreamProfile(profile.records) for name, profile in streams.items()}


class Schemas:
    """The fields that earlier runs have found. Each change is reported once."""

    def __init__(self) -> None:
        self._known: dict[str, StreamProfile] = {}

    def changes(self, streams: Mapping[str, StreamProfile]) -> Iterator[Anomaly]:
        for stream, now in streams.items():
            if now.fields is None:
                continue
            before = self._known.get(stream)
            self._known = added(self._known, {stream: now})
            after = self._known[stream].fields if before else None
            if before and before.fields and after and before.records >= SAMPLE:
                news = dict(_differences(before.fields, now.fields))
                kept = {name: bits for name, bits in after.items() if name not in news}
                kept |= {name: bits for name, bits in now.fields.items() if name in news}
                self._known[stream] = StreamProfile(before.records, kept)
                if news:
                    told = ", ".join(f"{name} {what}" for name, what in list(news.items())[:10])
                    yield Anomaly("fields changed", f"{stream}: {told}" if len(streams) > 1 else told)


def _differences(before: Mapping[str, int], now: Mapping[str, int]) -> Iterator[tuple[str, str]]:
    for name, bits in {**before, **now}.items():
        if name not in before or name not in now:
            if not bits & SOMETIMES:
                yield name, "is new" if name in now else "is gone"
        elif (old := _types(before[name])) and (new := _types(bits)) and set(old).isdisjoint(new):
            yield name, f"is {' or '.join(new)} instead of {' or '.join(old)}"


def _types(bits: int) -> list[str]:
    return [word for bit, word in WORDS.items() if bits & bit]

"""Profiles each stream that a run reads, and finds how its fields differ from earlier runs.

Each shard looks at the first records of a stream only. So a field that some records lack is never reported as new or
gone.
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from collect_node._plugin.changes import CHANGE_FIELDS
from collect_node.schema.tasks import Anomaly
from state.facts import StreamProfile

SAMPLE_SIZE = 20
"""Records that a shard looks at. Fields are compared once a task has read this many."""
MAX_STREAMS = 100
MAX_FIELDS = 200
MAX_PROFILE_BYTES = 32 << 10
"""Size limit for the profiles of one run. The ledger keeps them for every run."""

OPTIONAL_BIT = 1
"""This bit marks a field that some records lack. The other bits are the field's types."""
TYPE_BITS = {str: 2, int: 4, float: 4, bool: 8, list: 16, dict: 32}
TYPE_LABELS = {2: "text", 4: "a number", 8: "a boolean", 16: "a list", 32: "an object"}


def update_profile(known: StreamProfile | None, records: Sequence[Any], others: int) -> StreamProfile:
    """Return the profile of a shard's stream after one more batch of rows.

    `others` is the number of rows in that batch that are not included in `records`.
    """
    if known is not None:
        return StreamProfile(known.records + len(records) + others, known.fields)
    sample = functools.reduce(_merge_field_types, map(_infer_field_types, records[:SAMPLE_SIZE])) if records else None
    return StreamProfile(len(records) + others, sample)


def _infer_field_types(record: Any) -> dict[str, int] | None:
    if not isinstance(record, dict) or len(record) > MAX_FIELDS:
        return None
    return {name: TYPE_BITS.get(type(value), 0) for name, value in record.items() if is_storable_name(name)}


def is_storable_name(name: object) -> bool:
    """Check whether the name can be stored and shown."""
    return isinstance(name, str) and len(name) <= 100 and name.isprintable()


def _merge_field_types(first: dict[str, int] | None, second: dict[str, int] | None) -> dict[str, int] | None:
    if first is None or second is None:
        return None
    names = first | second
    if len(names) > MAX_FIELDS:
        return None
    if first == second:
        return first
    return {name: first.get(name, OPTIONAL_BIT) | second.get(name, OPTIONAL_BIT) for name in names}


def merge_profiles(streams: Mapping[str, StreamProfile], more: Mapping[str, StreamProfile]) -> dict[str, StreamProfile]:
    merged = dict(streams)
    for name, profile in more.items():
        if known := merged.get(name):
            merged[name] = StreamProfile(
                known.records + profile.records, _merge_field_types(known.fields, profile.fields)
            )
        elif len(merged) < MAX_STREAMS:
            merged[name] = profile
    return merged


def trim_profiles(streams: dict[str, StreamProfile], read: int) -> dict[str, StreamProfile]:
    """Return the stream profiles to store with a run, without their fields if they exceed `MAX_PROFILE_BYTES`.

    Returns `{}` if their record counts do not add up to `read`, as after a retry or a change of steward.
    """
    if sum(profile.records for profile in streams.values()) != read:
        return {}
    if len(msgspec.msgpack.encode(streams)) <= MAX_PROFILE_BYTES:
        return streams
    return {name: StreamProfile(profile.records) for name, profile in streams.items()}


class SchemaTracker:
    """The fields that earlier runs have found. Each change is reported once."""

    def __init__(self) -> None:
        self._known: dict[str, StreamProfile] = {}

    def detect_changes(self, streams: Mapping[str, StreamProfile]) -> Iterator[Anomaly]:
        """Learn the fields of a run's streams, and yield an anomaly for each stream whose fields have changed."""
        for stream, current in streams.items():
            if current.fields is None:
                continue
            before = self._known.get(stream)
            self._known = merge_profiles(self._known, {stream: current})
            after = self._known[stream].fields if before else None
            if not (before and before.fields and after) or before.records < SAMPLE_SIZE:
                continue  # too little is known to compare with

            # A field that has changed is known by its current types from now on.
            differences = dict(_diff_fields(before.fields, current.fields))
            kept = {name: bits for name, bits in after.items() if name not in differences}
            kept |= {name: bits for name, bits in current.fields.items() if name in differences}
            self._known[stream] = StreamProfile(before.records, kept)
            if differences:
                description = ", ".join(f"{name} {change}" for name, change in list(differences.items())[:10])
                yield Anomaly("fields changed", f"{stream}: {description}" if len(streams) > 1 else description)


def _diff_fields(before: Mapping[str, int], current: Mapping[str, int]) -> Iterator[tuple[str, str]]:
    for name, bits in {**before, **current}.items():
        if name not in before or name not in current:
            # An optional field may just be missing from the sample. The rows of a first load lack the CHANGE_FIELDS.
            if not bits & OPTIONAL_BIT and name not in CHANGE_FIELDS:
                yield name, "is new" if name in current else "is gone"
            continue

        old = _describe_types(before[name])
        new = _describe_types(bits)
        if old and new and set(old).isdisjoint(new):
            yield name, f"is {' or '.join(new)} instead of {' or '.join(old)}"


def _describe_types(bits: int) -> list[str]:
    return [word for bit, word in TYPE_LABELS.items() if bits & bit]

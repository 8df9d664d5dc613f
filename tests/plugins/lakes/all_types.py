"""A table with every type that a sink can write, with extreme values, and what a reader of a copy must see."""

import datetime as dt
import uuid
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

UUIDS = ["00000000-0000-0000-0000-000000000001", "ffffffff-0a0b-4c0d-8e0f-123456789abc"]
WIDE = ["-" + "9" * 48 + ".99", "0.01"]
NOON = dt.datetime(2024, 1, 31, 12, 0, 0, 1)  # noqa: DTZ001 -- a datetime has no zone


class Sample(NamedTuple):
    """`seen`: the values for another program, if they differ from `values`. `in_lakes`: those in a lake table."""

    values: pa.Array
    seen: list[Any] | None = None
    in_lakes: list[Any] | None = None

    def list_seen_values(self, *, is_lake: bool) -> list[Any]:
        """Return the values of all three rows. The last is null."""
        return [*((is_lake and self.in_lakes) or self.seen or self.values.to_pylist()), None]


def _build_samples() -> dict[str, Sample]:
    uuids = pa.array([uuid.UUID(text).bytes for text in UUIDS], pa.uuid())
    times = pa.array([dt.time(0), dt.time(23, 59, 59, 999_999)])
    clocks = ["00:00:00", "23:59:59.999999"]
    wide = pa.array(map(Decimal, WIDE), pa.decimal256(50, 2))
    samples = {f"int{bits}": Sample(pa.array([-(2 ** (bits - 1)), 1], f"int{bits}")) for bits in (8, 16, 32, 64)}
    samples |= {f"uint{bits}": Sample(pa.array([0, 2**bits - 1], f"uint{bits}")) for bits in (8, 16, 32, 64)}
    return samples | {
        "boolean": Sample(pa.array([True, False])),
        "float32": Sample(pa.array([0.5, float("-inf")], pa.float32())),
        "float64": Sample(pa.array([5e-324, float("inf")])),
        "decimal": Sample(pa.array([Decimal("-9999999.99"), Decimal("0.01")], pa.decimal128(9, 2))),
        "decimal38": Sample(pa.array([Decimal("9" * 29 + ".999999999"), Decimal(0)], pa.decimal128(38, 9))),
        "decimal50": Sample(wide, WIDE),
        "text": Sample(pa.array(["", "😀 \0"])),
        "binary": Sample(pa.array([b"", b"\0\xff"])),
        "date": Sample(pa.array([dt.date(1, 1, 1), dt.date(9999, 12, 31)])),
        "time": Sample(times, ["00:00:00.000000", clocks[1]], clocks),
        "time_ns": Sample(pa.array([1, 2], pa.time64("ns")), ["00:00:00.000000001", "00:00:00.000000002"]),
        "datetime": Sample(pa.array([NOON, NOON.replace(year=1500)])),
        "datetime_ms": Sample(pa.array([1, -1], pa.timestamp("ms"))),
        "timestamp": Sample(pa.array([NOON, NOON.replace(year=9999)], pa.timestamp("us", "UTC"))),
        "timestamp_ns": Sample(
            pa.array([1, -1000], pa.timestamp("ns", "UTC")),
            ["1970-01-01T00:00:00.000000001Z", "1969-12-31T23:59:59.999999000Z"],
        ),
        "duration": Sample(pa.array([1, -(10**6)], pa.duration("us")), [1, -(10**6)], ["00:00:00.000001", "-00:00:01"]),
        "uuid": Sample(uuids, UUIDS),
        "json": Sample(pa.array(['{"a":[1.10]}', "[]"], pa.json_())),
        "list": Sample(pa.array([[1, None], []])),
        "map": Sample(pa.array([[("a", 1)], []], pa.map_(pa.string(), pa.int64())), [{"a": 1}, {}]),
        "uuids": Sample(pa.ListArray.from_arrays([0, 2, 2], uuids), [UUIDS, []]),
        "times_by_name": Sample(
            pa.MapArray.from_arrays([0, 2, 2], ["a", "b"], times), [dict(zip("ab", clocks, strict=True)), {}]
        ),
        "struct": Sample(
            pa.StructArray.from_arrays([uuids, times, wide, pa.array([0, 255], pa.uint8())], [*"abcd"]),
            [dict(zip("abcd", row, strict=True)) for row in zip(UUIDS, clocks, WIDE, [0, 255], strict=True)],
        ),
    }


SAMPLES = _build_samples()
ALL_TYPES = pa.table({"id": range(3), **{name: sample.values.take([0, 1, None]) for name, sample in SAMPLES.items()}})
LAKE_TYPES = ALL_TYPES.drop_columns("timestamp_ns")
"""A lake table refuses a timestamp with nanoseconds."""

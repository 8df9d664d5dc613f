"""Hypothesis strategies for types and for their values in Python form."""

import datetime as dt
import functools
import json
from decimal import Decimal
from typing import Any

from hypothesis import strategies as st

from collect_node._data.types import INTEGER_RANGES, build_list_type, build_map_type
from collect_node.plugin import Field, JsonText, Type

_PLAIN = (*INTEGER_RANGES, "boolean", "float32", "float64", "text", "binary", "date", "uuid", "json")


@functools.cache
def _generate_decimal_types(digits: int) -> st.SearchStrategy[Type]:
    return st.builds(Type, st.just("decimal"), st.just(digits), st.integers(0, digits))


_DECIMALS = st.integers(1, 76).flatmap(_generate_decimal_types)
_TIMED = st.builds(
    Type, st.sampled_from(["time", "datetime", "timestamp", "duration"]), unit=st.sampled_from(["ms", "us", "ns"])
)
FLAT_TYPES = st.sampled_from(_PLAIN).map(Type) | _DECIMALS | _TIMED
_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=2),
    max_leaves=3,
)


def _nest_types(inner: st.SearchStrategy[Type]) -> st.SearchStrategy[Type]:
    members = st.dictionaries(st.text(min_size=1, max_size=3), inner, min_size=1, max_size=3)
    structs = members.map(lambda named: Type("struct", children=tuple(Field(*pair) for pair in named.items())))
    return inner.map(build_list_type) | st.builds(build_map_type, st.just(Type("text")), inner) | structs


TYPES = st.recursive(FLAT_TYPES, _nest_types, max_leaves=4)


@functools.lru_cache(maxsize=1024)
def generate_values(kind: Type) -> st.SearchStrategy[Any]:
    """Generate values of a type, and nulls. Cached, because Hypothesis validates each new strategy."""
    return st.none() | _generate_present_values(kind)


def _generate_present_values(kind: Type) -> st.SearchStrategy[Any]:
    children = {child.name: generate_values(child.type) for child in kind.children}
    if kind.kind in INTEGER_RANGES:
        return st.integers(*INTEGER_RANGES[kind.kind])
    match kind.kind:
        case "decimal":
            limit = 10 ** (kind.precision or 50) - 1
            return st.integers(-limit, limit).map(lambda digits: Decimal(f"{digits}E-{kind.scale}"))
        case "float32" | "float64":
            return st.floats(width=32 if kind.kind == "float32" else 64)
        case "time" | "datetime" | "timestamp" | "duration":
            return _generate_times(kind)
        case "list":
            return st.lists(children["item"], max_size=3)
        case "map":
            return st.dictionaries(st.text(max_size=3), children["value"], max_size=3).map(lambda d: list(d.items()))
        case "struct":
            return st.fixed_dictionaries(children)
    plain: dict[str, st.SearchStrategy[Any]] = {
        "boolean": st.booleans(),
        "text": st.text(max_size=kind.length or 8),
        "binary": st.binary(max_size=8),
        "date": st.dates(),
        "uuid": st.uuids(),
        "json": _JSON.map(lambda value: JsonText(json.dumps(value, separators=(",", ":"), ensure_ascii=False))),
    }
    return plain[kind.kind]


def _generate_times(kind: Type) -> st.SearchStrategy[Any]:
    step = 1000 if kind.unit == "ms" else 1
    if kind.kind == "duration":
        return st.integers(-(2**40), 2**40).map(lambda count: dt.timedelta(microseconds=count * step))
    years = (1700, 2200) if kind.unit == "ns" else (1, 9999)
    moments = st.datetimes(dt.datetime(years[0], 1, 1), dt.datetime(years[1], 12, 31))  # noqa: DTZ001
    zone = dt.UTC if kind.kind == "timestamp" else None
    moments = moments.map(lambda at: at.replace(microsecond=at.microsecond // step * step, tzinfo=zone, fold=0))
    return moments.map(dt.datetime.time) if kind.kind == "time" else moments

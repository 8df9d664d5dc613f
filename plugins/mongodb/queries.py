"""Filters that cut a collection into shards, and filters that select documents by a field.

MongoDB's `$gt` and its siblings compare values of one kind only: numbers with numbers, text with text. `$expr` compares
all kinds, but older servers then read the whole index.
"""

import datetime as dt
import math
from typing import Any

from bson.decimal128 import Decimal128
from bson.objectid import ObjectId

from collect_node._data import ordering
from collect_node._data.times import EPOCH

MongoFilter = dict[str, Any]


def match_id_range(low: Any, end: Any) -> MongoFilter:
    """Match the documents with `low < _id <= end`. None: no such limit."""
    used = {operator: value for operator, value in (("$gt", low), ("$lte", end)) if value is not None}
    if len(used) == 2 and get_comparison_type(low) == get_comparison_type(end):  # then so are all between them
        return {"_id": used}
    tests = [{operator: ["$_id", {"$literal": value}]} for operator, value in used.items()]
    return {"$expr": {"$and": tests}} if tests else {}


def get_comparison_type(value: Any) -> type[Any]:
    return float if isinstance(value, int | float | Decimal128) and not isinstance(value, bool) else type(value)


def match_range_superset(field: str, low: Any, high: Any = None) -> MongoFilter:
    """Match at least the documents whose field is in `[low, high)`, as `collect_node._data.ordering` compares.

    A value may differ in type from its bounds: a timestamp may be a date or text. So the result may contain more, and
    the caller has to check each document.
    """
    key = ordering.to_sort_key(low)
    end = ordering.to_sort_key(high)
    if key is None or (key[0] == ordering.STRING and ordering.is_null_marker(key[1])):
        return {}

    limits = {"$gte": _to_bson_bound(*key, -math.inf), "$lte": None if end is None else _to_bson_bound(*end, math.inf)}
    typed = {operator: value for operator, value in limits.items() if value is not None} or {"$exists": True}
    if key[0] != ordering.STRING:
        return {"$or": [{field: typed}, {field: {"$type": "string"}}]}
    ids = {"$gte": ObjectId(key[1])} if ObjectId.is_valid(key[1]) else {"$type": "objectId"}
    return {"$or": [{field: typed}, {field: ids}, {field: {"$type": "binData"}}]}


def match_up_to(field: str, high: Any, *, inclusive: bool) -> MongoFilter:
    """Match the documents whose field is a number, a date or an ObjectId up to `high`. Texts are left out."""
    bound: Any
    match ordering.to_sort_key(high):
        case (ordering.STRING, text) if ObjectId.is_valid(text):
            bound = ObjectId(text)
        case (ordering.INSTANT, nanoseconds):
            bound = _to_bson_bound(ordering.INSTANT, nanoseconds, math.inf)
            inclusive = inclusive or nanoseconds % 10**6 > 0  # a date has only milliseconds
        case (ordering.NUMBER, int(number)) if abs(number) < 2**63:
            bound = number
        case (ordering.NUMBER, number):
            bound = Decimal128(str(ordering.from_sort_key((ordering.NUMBER, number))))
        case _:
            return {field: {"$in": []}}
    return {field: {"$lte" if inclusive else "$lt": bound}}


def _to_bson_bound(domain: int, value: Any, outwards: float) -> Any:
    """Return the bound as a BSON value.

    A bound is sent as a float, but the server compares exactly: there, the decimal 10.1 is above
    the float 10.1. So a number is moved `outwards` to the next float.
    """
    if domain == ordering.INSTANT:
        return EPOCH + dt.timedelta(milliseconds=value // 10**6)
    return math.nextafter(value, outwards) if domain == ordering.NUMBER else value

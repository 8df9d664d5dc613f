"""Converts values to the Python form of a type, and to their JSON form; infers types. `types` lists the forms.

A conversion is exact or raises ValueError: nothing is rounded or cut off, and "007" does not become 7. Times without a
zone count as UTC when they meet times with one.

Special values belong to their type, but not every system can store them: NaN and infinity, and the dates and times that
stay text because `datetime` cannot hold them, and lists with more or fewer dimensions than their type.
"""

import base64
import datetime as dt
import functools
import math
import re
import struct
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from decimal import MAX_PREC, Context, Decimal
from typing import Any

from collect_node._data import times, types
from collect_node._data.exact_json import MAX_EXPONENT, JsonText, OutOfRange, from_json, parse_exact_number, to_json
from collect_node._data.text_times import has_zone
from collect_node._data.types import INTEGER_RANGES, NANOSECONDS, Type

Converter = Callable[[Any], Any]
SpecialHandler = Callable[[Type, Any], Any]
"""Gets a special value and its type. Returns what to store, or raises ValueError."""

ZERO_DATE = re.compile(r"(\d{4}-00-\d\d|\d{4}-\d\d-00)([T ][\d:.]+Z?)?", re.ASCII)
"""A date without a month or a day, which MySQL allows."""
BOOLEAN_WORDS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1", "on"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0", "off"), False),
}

_NUMBER = re.compile(r"[+-]?((0|[1-9]\d*)(\.\d*)?|\.\d+)([eE][+-]?\d{1,4})?", re.ASCII)
_PLAIN_INTEGER = re.compile(r"0|-?[1-9]\d{0,17}", re.ASCII)
_CODE = re.compile(r"\s*(\+\d+|[+-]?\d+[eE]\d+)\s*", re.ASCII)
_NOT_FINITE = re.compile(r"nan|[+-]?inf(inity)?", re.IGNORECASE)
_EXACT_UTC = re.compile(rf"{times.EXACT_DATETIME}Z?|{times.EXACT_DATE}", re.ASCII)
EXACT_CONTEXT = Context(prec=MAX_PREC)
JSON_CLASSES = {str, int, bool, type(None)}
"""A value of one of these classes is its own JSON form."""
_TYPE_BY_CLASS: dict[type, Type] = {
    bool: types.BOOLEAN,
    str: types.TEXT,
    bytes: Type("binary"),
    dt.date: Type("date"),
    dt.time: Type("time"),
    dt.timedelta: Type("duration"),
    uuid.UUID: Type("uuid"),
    **dict.fromkeys((list, tuple, dict, JsonText), types.JSON),
}


class WouldBeRounded(ValueError):
    """A value is more precise than its type."""


def to_json_value(value: Any) -> Any:  # noqa: C901 -- one flat case for each type
    """Convert a value from its Python form to its JSON form, including the values inside lists and dicts.

    Dates, times and UUIDs become text, bytes become Base64, and NaN and infinity become text such as `"nan"`. A finite
    `Decimal` stays as it is, so that it loses no digits.

    Args:
        value: A row or a single value, in either form.

    Returns:
        The value in its JSON form, which `to_json` can encode.

    Raises:
        ValueError: The value contains an object of a class that has no JSON form.

    """
    if type(value) in JSON_CLASSES:
        return value

    match value:
        # Documents are the most frequent case, and most of their items are not worth a call.
        case dict():
            return {
                str(name): item if type(item) in JSON_CLASSES else to_json_value(item) for name, item in value.items()
            }
        case list() | tuple():
            return [item if type(item) in JSON_CLASSES else to_json_value(item) for item in value]
        case float():
            return float(value) if math.isfinite(value) else str(float(value))
        case Decimal():
            return value if value.is_finite() else str(value)
        case JsonText():
            return from_json(value.encode())
        case bytes() | bytearray() | memoryview():
            return base64.b64encode(value).decode()
        case dt.datetime():
            text = times.format_instant(times.count_nanoseconds(value))
            return text if value.tzinfo is None else f"{text}Z"
        case dt.date():
            return value.isoformat()
        case dt.time() | dt.timedelta():
            return times.format_clock(times.count_nanoseconds(value))
        case int():
            return int(value)
        case str() | uuid.UUID():
            return str(value)
    raise ValueError(f"a value of the class {type(value).__name__} cannot be stored")


def is_special_number(value: Any) -> bool:
    """Check whether a value is NaN or infinite."""
    if isinstance(value, float):
        return not math.isfinite(value)
    return isinstance(value, Decimal) and not value.is_finite()


def count_special_numbers(value: Any) -> int:
    """Count NaN and infinity in a value, at any depth."""
    if isinstance(value, dict | list | tuple):
        return sum(map(count_special_numbers, value.values() if isinstance(value, dict) else value))
    return int(is_special_number(value))


def _keep_special_value(_: Type, value: Any) -> Any:
    return value


def convert_value(value: Any, target: Type) -> Any:
    """Return a value in the Python form of a type. Raises ValueError if it would change."""
    return None if value is None else _get_plain_converter(target)(value)


def build_converter(target: Type, on_special: SpecialHandler = _keep_special_value) -> Converter:
    """Build a function that does what `convert_value` does, for values that are not None."""
    if target.kind in types.NESTED_KINDS:
        children = {child.name: build_converter(child.type, on_special) for child in target.children}
        nested = functools.partial(_convert_nested, target.kind, children)
        return _build_array_converter(target, nested, on_special) if target.kind == "list" else nested

    convert = _CONVERTERS["integer" if target.kind in INTEGER_RANGES else target.kind]
    is_temporal = target.kind in ("date", *types.TIMED_KINDS)
    has_special_values = is_temporal or target.kind in ("decimal", *types.FLOAT_KINDS)

    def convert_flat(value: Any) -> Any:
        if type(value) is JsonText and target.kind not in ("json", "text"):
            value = to_json_value(value)
            if value is None:  # JSON's null
                return None

        try:
            result = convert(target, value)
        except (ArithmeticError, TypeError, RecursionError):
            raise OutOfRange("it is out of range") from None

        # A date or a time is special if it has stayed text, and a number if it is not finite.
        if has_special_values and (type(result) is str if is_temporal else is_special_number(result)):
            return on_special(target, result)
        return result

    return convert_flat


_get_plain_converter = functools.lru_cache(maxsize=256)(build_converter)


def has_python_form(values: Sequence[Any], target: Type) -> bool:
    """Check quickly that no value needs `convert_value`, and that none is special. False may also mean "unknown"."""
    classes = set(map(type, values))
    present = [value for value in values if value is not None] if type(None) in classes else values
    classes.discard(type(None))
    if len(classes) != 1:
        return not classes  # true if all values are null

    if classes == {int} and target.kind in INTEGER_RANGES:
        low, high = INTEGER_RANGES[target.kind]
        return bool(low <= min(present) and max(present) <= high)
    if classes == {float}:
        return target.kind == "float64" and all(map(math.isfinite, present))
    if classes == {str}:
        return target.kind == "text" and (target.length is None or max(map(len, present)) <= target.length)

    # A type of these classes has no range or length to check.
    return classes <= {bool, bytes, dt.date, uuid.UUID, JsonText} and _TYPE_BY_CLASS[classes.pop()] == target


def is_number_like_code(value: Any, target: Type) -> bool:
    """Check whether a text would fit into an integer or a decimal, but may be a code such as +4930 or 12E3."""
    is_exact = target.kind == "decimal" or target.kind in INTEGER_RANGES
    return is_exact and type(value) is str and _CODE.fullmatch(value) is not None


def _to_number(value: Any) -> int | Decimal:
    """Return the number that a value is, or that a text spells."""
    if isinstance(value, int | Decimal):
        return int(value) if isinstance(value, int) else value
    if isinstance(value, float):
        return Decimal(repr(float(value)))
    if isinstance(value, str):
        text = value.strip()
        if _NUMBER.fullmatch(text) or _NOT_FINITE.fullmatch(text):
            return Decimal(text)
        if text.lstrip("+-")[:2].isdigit() and text.lstrip("+-").startswith("0"):
            raise ValueError("it would lose its leading zero")
    raise ValueError("it is not a number")


def _convert_boolean(_: Type, value: Any) -> bool:
    if isinstance(value, int | str) and (result := BOOLEAN_WORDS.get(str(value).strip().lower())) is not None:
        return result
    raise ValueError("it is neither true nor false")


def _convert_integer(target: Type, value: Any) -> int:
    low, high = INTEGER_RANGES[target.kind]
    if type(value) is str and _PLAIN_INTEGER.fullmatch(value):
        whole = int(value)
        if low <= whole <= high:
            return whole  # as below, in a third of the time

    number = _to_number(value)
    if is_special_number(number) or not low <= number <= high:
        raise OutOfRange("it is out of range")
    if number != int(value if isinstance(value, float) else number):  # above 2**53, a float is printed rounded
        raise WouldBeRounded("it would be rounded")
    return int(number)


def _convert_float(target: Type, value: Any) -> float:
    number = float(value) if isinstance(value, float) else _to_number(value)
    result = float(number)
    if is_special_number(number):
        return result
    if not (result == number or Decimal(repr(result)) == number or _is_printed_float(value, result)):
        raise WouldBeRounded("it would be rounded")

    if target.kind == "float32":
        single: float = struct.unpack("f", struct.pack("f", result))[0]
        # The value may also be a short decimal form of the float32, as 0.1 is. Nine digits identify any float32.
        if single != result and all(float(f"{single:.{digits}g}") != result for digits in range(1, 10)):
            raise WouldBeRounded("it would be rounded")
        return single
    return result


def _is_printed_float(value: Any, number: float) -> bool:
    """Check whether a text is this float with more digits than needed, as C and R print 0.1: 0.10000000000000001."""
    if not isinstance(value, str):
        return False
    written = Decimal(value.strip())
    return Decimal(f"{number:.{len(written.as_tuple().digits) - 1}e}") == written


def _convert_decimal(target: Type, value: Any) -> Decimal:
    number = Decimal(_to_number(value))
    if not number.is_finite():
        return number
    if number and number.adjusted() >= (target.precision - target.scale if target.precision else MAX_EXPONENT * 22):
        raise ValueError("it has too many digits")
    if target.precision is None:
        return number
    if (scaled := number.quantize(Decimal((0, (1,), -target.scale)), context=EXACT_CONTEXT)) != number:
        raise WouldBeRounded("it would be rounded")
    return scaled


def _convert_text(target: Type, value: Any) -> str:
    plain = value if isinstance(value, str) else to_json_value(value)
    text = format(plain, "f") if isinstance(plain, Decimal) and abs(plain.adjusted()) < 100 else plain
    text = str(text) if isinstance(text, str) else to_json(text).decode()
    if target.length is not None and len(text) > target.length:
        raise ValueError(f"it has {len(text)} characters")
    return text


def _convert_binary(_: Type, value: Any) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    try:
        return base64.b64decode(value, validate=True)
    except (TypeError, ValueError):
        raise ValueError("it is neither bytes nor base64 text") from None


def _convert_instant(target: Type, value: Any) -> dt.date | str:
    """Convert to a date, a datetime or a timestamp."""
    if isinstance(value, str):
        if value in ("infinity", "-infinity") or ZERO_DATE.fullmatch(value):  # special values stay text
            return str(value)
        # The usual form is left to the parser of `datetime`, which is faster.
        if target.unit == "us" and _EXACT_UTC.fullmatch(value):
            value = dt.date.fromisoformat(value) if len(value) == 10 else dt.datetime.fromisoformat(value)
    elif not isinstance(value, dt.date):
        raise ValueError("it is not a date or time")  # noqa: TRY004 -- callers expect one error

    # A value that has the class and the zone of the type needs no calculation.
    zone = dt.UTC if target.kind == "timestamp" else None
    if target.kind == "date" and type(value) is dt.date:
        return value
    if target.kind != "date" and type(value) is dt.datetime and target.unit == "us" and value.tzinfo is zone:
        return value

    nanoseconds = times.parse_instant(value.strip()) if isinstance(value, str) else times.count_nanoseconds(value)
    if nanoseconds % (times.DAY if target.kind == "date" else NANOSECONDS[target.unit]):
        raise WouldBeRounded("it would be rounded")
    return build_instant(target.kind, nanoseconds)


def build_instant(kind: str, nanoseconds: int) -> dt.date | str:
    """Return the Python form of a date, a datetime or a timestamp, from its nanoseconds since 1970."""
    try:
        moment = None if nanoseconds % 1000 else times.EPOCH + dt.timedelta(microseconds=nanoseconds // 1000)
    except OverflowError:
        moment = None
    if kind == "date":
        return moment.date() if moment else times.format_date(nanoseconds // times.DAY)
    if kind == "datetime":
        return moment.replace(tzinfo=None) if moment else times.format_instant(nanoseconds)
    return moment or f"{times.format_instant(nanoseconds)}Z"


def _convert_clock(target: Type, value: Any) -> dt.time | dt.timedelta | str:
    """Convert to a time of day or a duration."""
    if not isinstance(value, str | dt.time | dt.timedelta) or (isinstance(value, dt.time) and value.tzinfo):
        raise ValueError("it is not a time without a zone")
    nanoseconds = times.parse_duration(value.strip()) if isinstance(value, str) else times.count_nanoseconds(value)
    if nanoseconds % NANOSECONDS[target.unit]:
        raise WouldBeRounded("it would be rounded")

    # The value stays text if Python cannot hold it: it has nanoseconds, or is a time of day such as 24:00.
    if nanoseconds % 1000 or (target.kind == "time" and not 0 <= nanoseconds < times.DAY):
        return times.format_clock(nanoseconds)
    length = dt.timedelta(microseconds=nanoseconds // 1000)
    return (times.EPOCH + length).time() if target.kind == "time" else length


def _convert_interval(_: Type, value: Any) -> str:
    """Convert to an interval. Text stays as it is, because systems write intervals in many ways."""
    if isinstance(value, str):
        return str(value)
    if not isinstance(value, dt.time | dt.timedelta):
        raise ValueError("it is not an interval")  # noqa: TRY004 -- callers expect one error
    return f"PT{Decimal(times.count_nanoseconds(value)).scaleb(-9, EXACT_CONTEXT).normalize(EXACT_CONTEXT):f}S"


def _convert_uuid(_: Type, value: Any) -> uuid.UUID:
    if isinstance(value, uuid.UUID):
        return value
    if not isinstance(value, str):
        raise ValueError("it is not a UUID")  # noqa: TRY004 -- callers expect one error
    return uuid.UUID(value)


def _convert_json(_: Type, value: Any) -> JsonText:
    return value if isinstance(value, JsonText) else JsonText(to_json(to_json_value(value)).decode())


def _refuse_value(_: Type, value: Any) -> None:
    raise ValueError(f"it is {value!r:.100}, not null")


def _build_array_converter(target: Type, convert_list: Converter, on_special: SpecialHandler) -> Converter:
    """Wrap the converter of a list type, so that a list with other dimensions than the type is a special value.

    An array of PostgreSQL may have any number of dimensions, whatever its column declares.
    """
    item = target
    dimensions = 0
    while item.kind == "list":
        item = item.children[0].type
        dimensions += 1
    if item.kind in types.NESTED_KINDS:
        return convert_list
    convert_item = build_converter(item, on_special)

    def convert_items(value: Any) -> Any:
        return list(map(convert_items, value)) if type(value) is list else _apply_unless_null(convert_item, value)

    def convert_array(value: Any) -> Any:
        # The value has the dimensions of its first item that is not null.
        first = value
        depth = 0
        while type(first) is list and first:
            first = next((part for part in first if part is not None), None)
            depth += 1
        if item.kind == "json" and type(first) is not JsonText:  # in the JSON form, an item may itself be a list
            return convert_list(value)

        # A null, an empty list or unparsed JSON may stand for the remaining dimensions.
        is_too_shallow = 0 < depth < dimensions and not isinstance(first, list | tuple | JsonText | None)
        if depth > dimensions or is_too_shallow:
            return on_special(target, convert_items(value))
        return convert_list(value)

    return convert_array


def _apply_unless_null(convert: Converter, value: Any) -> Any:
    return None if value is None else convert(value)


def _convert_nested(kind: str, children: dict[str, Converter], value: Any) -> Any:
    """Convert a list, a struct or a map. `children`: the converters of its parts, by their names in the type."""
    if isinstance(value, JsonText):
        value = to_json_value(value)

    match kind, value:
        case _, None:
            return None
        case "list", list() | tuple():
            return [None if item is None else children["item"](item) for item in value]
        case "struct", dict() if value.keys() <= children.keys():  # a further key would be lost
            return {name: None if value.get(name) is None else to(value[name]) for name, to in children.items()}
        case "map", dict():
            return _convert_nested(kind, children, list(value.items()))
        case "map", list() if all(isinstance(pair, list | tuple) and pair[0] is not None for pair in value if pair):
            return [(children["key"](key), None if item is None else children["value"](item)) for key, item in value]
    raise ValueError(f"it is not such a {kind}")


_CONVERTERS: dict[str, Callable[[Type, Any], Any]] = {
    "null": _refuse_value,
    "boolean": _convert_boolean,
    "integer": _convert_integer,
    **dict.fromkeys(types.FLOAT_KINDS, _convert_float),
    "decimal": _convert_decimal,
    "text": _convert_text,
    "binary": _convert_binary,
    **dict.fromkeys(("date", "datetime", "timestamp"), _convert_instant),
    **dict.fromkeys(("time", "duration"), _convert_clock),
    "interval": _convert_interval,
    "uuid": _convert_uuid,
    "json": _convert_json,
}


def infer_type(values: Sequence[Any]) -> Type:
    """Infer the type of a field from the classes of its values. Text stays text, whatever it spells."""
    present = [value for value in values if value is not None]
    groups: dict[Type, list[Any]] = {}
    # Values of one class have one type, except that a `datetime` may have a zone or not.
    if len(set(map(type, present))) == 1 and not isinstance(present[0], dt.datetime):
        groups[_classify_value(present[0])] = present
    else:
        for value in present:
            groups.setdefault(_classify_value(value), []).append(value)
    if not groups:
        return types.NULL

    chosen = choose_commonest_type(Counter({kind: len(group) for kind, group in groups.items()}))
    return _infer_number_type(groups[chosen]) if chosen == types.DECIMAL else chosen


def choose_commonest_type(counts: Counter[Type]) -> Type:
    """Choose the type of a field from the number of its values of each kind.

    The commonest kind decides unless it is text, or the others are more than one value and more than 1 % of all. Then
    the type is text, or json if there are lists or objects.
    """
    [(commonest, count)] = counts.most_common(1)
    others = counts.total() - count
    if others and (commonest == types.TEXT or others >= count or others > max(1, count // 100)):
        return types.JSON if types.JSON in counts else types.TEXT
    return commonest


def _classify_value(value: Any) -> Type:
    """Return the type of a value; `decimal` for all numbers."""
    if known := _TYPE_BY_CLASS.get(type(value)):
        return known
    if isinstance(value, int | float | Decimal):
        return types.DECIMAL
    if isinstance(value, dt.datetime):
        return Type("timestamp" if value.tzinfo else "datetime")
    return next((kind for base, kind in _TYPE_BY_CLASS.items() if isinstance(value, base)), types.TEXT)


def _infer_number_type(numbers: Sequence[Any]) -> Type:
    """Prefer int64, then float64, then a decimal with as many digits after the point as the numbers have."""
    whole = [number for number in numbers if isinstance(number, int)]
    if len(whole) == len(numbers) and min(whole) >= -(2**63) and max(whole) < 2**63:
        return types.INT64

    # A float holds integers exactly only up to 2**53.
    if not any(isinstance(number, Decimal) for number in numbers) and max(map(abs, whole), default=0) <= 2**53:
        return types.FLOAT64

    finite = [Decimal(_to_number(number)) for number in numbers if not is_special_number(number)]
    scale = max([0, *(-int(number.as_tuple().exponent) for number in finite)])
    digits = max([1, *(number.adjusted() + 1 for number in finite)]) + scale
    return choose_decimal_type(digits, scale)


def choose_decimal_type(digits: int, scale: int) -> Type:
    """Choose the type for numbers that need this many digits, with room for larger ones."""
    roomy = max(digits, min(scale + 19, types.MAX_COMMON_PRECISION))  # any int64 fits before the point
    return Type("decimal", roomy, scale) if digits <= types.MAX_COMMON_PRECISION else types.DECIMAL


def widen_for_values(current: Type, values: Sequence[Any]) -> Type:
    """Return the type that an inferred field needs for values that do not fit; `current` if no wider type helps.

    Unlike `widen_type`, it lets int64 become float64, because JSON writes the float 1.0 as 1. The sink must check that
    the integers which it has stored already are not above 2**53.
    """
    if current.kind in (*INTEGER_RANGES, *types.FLOAT_KINDS, "decimal"):
        numbers = [number for number in map(_parse_number, values) if number is not None]
        return _widen_for_numbers(current, numbers) if numbers else current
    if current == types.BOOLEAN and int in map(type, values):  # what looked like a flag also has other numbers
        return types.INT64
    if current.kind == "text":  # a text is too long
        return types.TEXT

    if current.kind in ("date", *types.TIMED_KINDS):
        # A date may gain a time of day, but no zone. The other kinds may gain microseconds.
        wider = Type("datetime") if current.kind == "date" else Type(current.kind)
        candidates = [value for value in values if current.kind != "date" or not has_zone(value)]
        if any(_fits_type(value, wider) for value in candidates):
            return types.widen_type(current, wider) or current

    return infer_type(values) if current == types.NULL else current


def _fits_type(value: Any, target: Type) -> bool:
    try:
        return type(convert_value(value, target)) is not str
    except ValueError:
        return False


def _parse_number(value: Any) -> Any:
    """Return the finite number that a value is or spells, as JSON would decode it; otherwise None."""
    try:
        number = _to_number(value)
        if isinstance(value, bool) or is_special_number(number):
            return None
        if not isinstance(value, str):
            return value
        return int(number) if value.strip().lstrip("+-").isdigit() else parse_exact_number(value)
    except ValueError:
        return None


def _widen_for_numbers(current: Type, numbers: Sequence[Any]) -> Type:
    if current.kind in types.FLOAT_KINDS:
        return types.FLOAT64
    if current.kind == "decimal":
        numbers = [Decimal(_to_number(number)) for number in numbers]
    needed = _infer_number_type(numbers)
    return needed if needed == types.FLOAT64 else types.widen_type(current, needed) or current


def shorten_float32(value: float) -> float | str:
    """Return a single-precision number with the fewest digits that identify it: 1.1, not 1.10000002."""
    if not math.isfinite(value):
        return str(value)
    exact = struct.pack("f", value)
    shorter = (float(f"{value:.{digits}g}") for digits in range(6, 9))
    return next((short for short in shorter if struct.pack("f", short) == exact), float(f"{value:.9g}"))

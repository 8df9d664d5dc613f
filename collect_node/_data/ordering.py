"""Compares field values: one order for range bounds, range steps, coverage and cursors.

Domains. A value belongs to one of three domains, decided by the value alone:

    instants   `2013-01-31`, `2013-01-31T10:00:00+02:00`. The offset may also be `+0200` or `+02`, as databases
               write it. Without an offset the time is in UTC
    numbers    `9`, `"9"`, `".5"`, `"1.5e3"`
    text       all other strings, except ""

Spaces around instants and numbers are ignored. Null, "", booleans, lists and objects are in no domain. So CSV text
compares by meaning: `"9" < "10"`, and on one day `"10:00+02:00" < "09:00Z"`.

Order. All values share one total order: text, then numbers, then instants. So a cursor never stops at a mark for a
missing value: `"NA"` is below every number and every instant. A range takes only values in the domain of its bounds,
so `"NA"` and "" are outside a range of numbers. If the bounds or the cursor are text, all strings count as text.

Cursors. The highest value that a run found becomes the cursor of the next incremental run. `MaxValue` follows that
value batch by batch, and `advance_cursor` combines the highest values of all shards.

In a column of text some values look like numbers. About one or two in 100,000 ids of 24 hexadecimal digits do
(`123...9e4`). If such an id became the cursor as a number, the later ids would be in another domain and never be
read. So all strings count as text in two cases: the previous cursor was text, or a first run finds mostly text, and at
least MIN_TEXT_VALUES of it. A text cursor that looks like a number or an instant is written `{"text": "123"}`.

So a shard may report a number first and text later, or the reverse. The later report has seen more values and wins.
"""

import functools
import itertools
import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_PREC, Context, Decimal
from typing import Any, NamedTuple, Self
from uuid import UUID

from collect_node._data.exact_json import JsonText, from_json, parse_exact_number
from collect_node._data.times import EPOCH, PLAIN_INSTANT
from collect_node._data.values import to_json_value

SortKey = tuple[int, Any]
"""`(domain, comparable)`: the sort key of a value."""

KeyParser = Callable[[Any], SortKey | None]
"""Returns the sort key of a value."""

STRING, NUMBER, INSTANT = range(3)
DOMAINS = ("text", "number", "instant")

MAX_STEPS = 10_000
MAX_NUMBER_LENGTH = 300
"""Characters. Longer numbers count as text: a float cannot hold them, and Python refuses more than 4300 digits."""
MAX_CACHED_VALUES = 1 << 16
"""Distinct values that a predicate caches: the hours of seven years. More would only cost memory."""

MIN_SECONDS = -62_135_596_800
MAX_SECONDS = 253_402_300_799
"""Seconds from the epoch to the years 1 and 9999. An offset can exceed them, as in "9999-12-31T23:59:59-23:00"."""
_NUMBER = re.compile(
    r"[+-]?(?:\d+(?P<real>(?:\.\d*)?(?:[eE][+-]?\d{1,3})?)|(?P<bare>\.\d+(?:[eE][+-]?\d{1,3})?))", re.ASCII
)
_STEP = re.compile(r"(\d+(?:\.\d+)?)?\s*([A-Za-z]+)", re.ASCII)

_FORMATTED_TYPES = (date, time, UUID, bytes)
"""Values that compare by their JSON form."""
_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_CALENDAR = {
    "day": "day",
    "week": "week",
    "month": "month",
    "mo": "month",
    "quarter": "quarter",
    "year": "year",
    "y": "year",
}
_MONTHS = {"month": 1, "quarter": 3, "year": 12}
_DAYS = {"day": 1, "week": 7}


def _build_comparison(test: Callable[[Any, Any], bool]) -> Callable[[Any, Any], bool]:
    def compare_digits(self: "LongNumber", other: Any) -> Any:
        return test(self.digits, _to_decimal(other)) if isinstance(other, int | float) else NotImplemented

    return compare_digits


class LongNumber(float):
    """The sort key of a number that a float would round. It compares by all its `digits`, and calculates as a float.

    A plain Decimal would not do, because Python compares it with the binary value of a float: the float 0.1 would lie
    above 0.100000000000000001.
    """

    digits: Decimal

    def __new__(cls, digits: Decimal) -> Self:
        number = super().__new__(cls, digits)
        number.digits = digits
        return number

    __lt__ = _build_comparison(operator.lt)
    __le__ = _build_comparison(operator.le)
    __gt__ = _build_comparison(operator.gt)
    __ge__ = _build_comparison(operator.ge)
    __eq__ = _build_comparison(operator.eq)
    __ne__ = _build_comparison(operator.ne)

    def __hash__(self) -> int:
        return hash(self.digits)


def _to_decimal(number: float) -> Decimal:
    return number.digits if isinstance(number, LongNumber) else Decimal(str(number))


def _parse_fraction(text: str) -> float:
    number = parse_exact_number(text)
    return LongNumber(number) if isinstance(number, Decimal) else number


def get_field(record: Mapping[str, Any], field: str) -> Any:
    """Return the value of a field, or None if it is missing. `attributes.updated` names a nested field."""
    if field in record or "." not in field:
        return record.get(field)
    key, _, rest = field.partition(".")
    inner = record.get(key)
    if isinstance(inner, JsonText):
        inner = from_json(inner.encode())
    return get_field(inner, rest) if isinstance(inner, dict) else None


def get_column(records: Iterable[Mapping[str, Any]], field: str) -> list[Any]:
    """Return the value of a field in each record."""
    if "." in field:
        return [get_field(record, field) for record in records]
    return [record.get(field) for record in records]


def to_sort_key(value: Any) -> SortKey | None:
    """Make a key by which values can be compared in the same order as the node compares cursors and range bounds.

    Strings are compared by their meaning, so `"9"` is below `"10"`, and timestamps with different offsets are in the
    order of time. A timestamp without an offset counts as UTC. Other text comes before all numbers, and numbers come
    before all timestamps.

    Args:
        value: A value in its Python form or its JSON form.

    Returns:
        A tuple to compare with other such keys. It is `None` for a value that has no order, such as null, an empty
        string, a boolean, NaN or a list.

    """
    if isinstance(value, str):
        return _parse_text(value)
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int):
        return (NUMBER, value)
    if isinstance(value, float):
        return (NUMBER, value) if math.isfinite(value) else None
    if isinstance(value, Decimal):
        return (NUMBER, _parse_fraction(str(value))) if math.isfinite(value) else None
    if isinstance(value, dict) and value.keys() == {"text"} and isinstance(value["text"], str):
        return (STRING, value["text"])  # only cursors have this form, never records
    return _parse_text(to_json_value(value)) if isinstance(value, _FORMATTED_TYPES) else None


def get_domain(value: Any) -> int | None:
    """Return STRING, NUMBER or INSTANT; None if the value is in no domain."""
    key = to_sort_key(value)
    return None if key is None else key[0]


def _parse_text(text: str) -> SortKey | None:
    """Return the sort key of a string: as an instant or a number if it is a valid one, otherwise as text."""
    if not text:
        return None
    bare = text.strip(" ")
    if not bare or not (bare[0].isdigit() or bare[0] in "+-."):  # a shortcut: neither pattern can match
        return (STRING, text)

    if match := PLAIN_INSTANT.fullmatch(bare):
        nanoseconds = _parse_instant(bare, match["fraction"])
        return (STRING, text) if nanoseconds is None else (INSTANT, nanoseconds)

    match = _NUMBER.fullmatch(bare) if len(bare) <= MAX_NUMBER_LENGTH else None
    if match:
        # The groups of a number that is not written as an integer: "real" as in 1.5 or 1e3, and "bare" as in .5.
        number = _parse_fraction(bare) if match["real"] or match["bare"] else int(bare)
        if not isinstance(number, float) or math.isfinite(number):  # 1e999 overflows
            return (NUMBER, number)
    return (STRING, text)


def _parse_instant(text: str, fraction: str | None) -> int | None:
    if fraction:
        text = text.replace(fraction, "", 1)
    try:
        moment = datetime.fromisoformat(text.upper())
        if moment.tzinfo is None:
            moment = moment.replace(tzinfo=UTC)
        whole = (moment - EPOCH) // timedelta(seconds=1)
    except (ValueError, OverflowError):
        return None
    if not MIN_SECONDS <= whole <= MAX_SECONDS:
        return None
    return whole * 10**9 + (int(fraction[1:].ljust(9, "0")) if fraction else 0)


_NULL_MARKERS = frozenset(
    {"", "na", "n/a", "nan", "nat", "nil", "null", "none", "missing", "unknown", "undefined", "void", "not available"}
)


def is_null_marker(text: str) -> bool:
    """Check whether a string marks a missing value, such as "NA", "null" or "-"."""
    return text.strip(" -_.?#*<>()").lower() in _NULL_MARKERS


def unwrap_cursor(cursor: Any) -> Any:
    """Return a cursor as the source writes the value: "123" for `{"text": "123"}`."""
    return cursor["text"] if isinstance(cursor, dict) and cursor.keys() == {"text"} else cursor


def to_canonical(value: Any) -> Any:
    """Return the canonical form of a bound: instants as RFC 3339 in UTC, numbers as numbers, text unchanged."""
    key = to_sort_key(value)
    return None if key is None else from_sort_key(key)


def from_sort_key(key: SortKey) -> Any:
    """Return the canonical value that has this sort key."""
    domain, value = key
    if domain == NUMBER and isinstance(value, int) and not -(2**63) <= value < 2**64:
        return str(value)  # `to_sort_key` reads it back as a number; msgspec encodes integers up to 64 bits only
    if isinstance(value, LongNumber):
        return str(value.digits)
    if domain != INSTANT:
        return value

    seconds, rest = divmod(value, 10**9)
    text = (EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%S").rjust(19, "0")
    return f"{text}.{rest:09d}".rstrip("0") + "Z" if rest else f"{text}Z"


def parse_bounds(from_: Any, to: Any) -> tuple[SortKey, SortKey]:
    """Return the sort keys of both ends of a range. Raises ValueError if they differ in domain or are reversed."""
    low = to_sort_key(from_)
    high = to_sort_key(to)
    if low is None or high is None:
        name, value = ("from", from_) if low is None else ("to", to)
        raise ValueError(f"{name} is {value!r}; it must be an instant (RFC 3339), a number or text")
    if low[0] != high[0]:
        raise ValueError(
            f"from is {from_!r} ({DOMAINS[low[0]]}) and to is {to!r} ({DOMAINS[high[0]]}); both must be of one kind"
        )
    if low > high:
        raise ValueError(f"from is {from_!r}, which is after to ({to!r}); swap them")
    return low, high


def build_range_filter(
    from_: Any, to: Any, *, read: KeyParser = to_sort_key, misfits: set[Any] | None = None
) -> Callable[[Any], bool]:
    """Return a function that checks whether a value lies in a range. Raises ValueError as `parse_bounds` does.

    Args:
        from_: The lower bound, which is included.
        to: The upper bound, which is not.
        read: Returns the sort key of a value. Replace it to read other formats of dates or numbers.
        misfits: A set that receives the values that cannot be compared with the bounds, except lists and objects.

    """
    low, high = parse_bounds(from_, to)
    return _build_cached_filter(lambda key: low <= key < high, low[0], read=read, misfits=misfits)


def build_cursor_filter(
    value: Any, *, inclusive: bool = False, read: KeyParser = to_sort_key, misfits: set[Any] | None = None
) -> Callable[[Any], bool]:
    """Return a function that checks whether an incremental run reads a value. Raises ValueError for a bad cursor.

    Args:
        value: The cursor. Only higher values of its domain pass. None lets everything pass.
        inclusive: Values equal to the cursor pass as well.
        read: As for `build_range_filter`.
        misfits: As for `build_range_filter`.

    """
    if value is None:
        return lambda _: True
    low = to_sort_key(value)
    if low is None:
        raise ValueError(f"the cursor is {value!r}; it must be an instant, a number or text")
    domain = low[0]
    if domain == STRING and is_null_marker(low[1]):  # the previous run found only missing values: accept every domain
        return _build_cached_filter(lambda key: key > low or (inclusive and key == low), None, read=read)
    if inclusive:
        return _build_cached_filter(lambda key: key[0] == domain and key >= low, domain, read=read, misfits=misfits)
    return _build_cached_filter(lambda key: key[0] == domain and key > low, domain, read=read, misfits=misfits)


def adapt_parser(domain: int | None, read: KeyParser) -> KeyParser:
    """Adapt `read` to bounds of this domain. If it is text, every string is text, even one that looks like a number."""
    if domain != STRING:
        return read
    return lambda value: (STRING, value) if isinstance(value, str) and value else read(value)


def _build_cached_filter(
    test: Callable[[SortKey], bool], domain: int | None, *, read: KeyParser, misfits: set[Any] | None = None
) -> Callable[[Any], bool]:
    """Return a filter of values that caches the results of `test`. `domain`: the domain of the bounds."""
    memo: dict[Any, bool] = {}
    read = adapt_parser(domain, read)

    def check_value(value: Any) -> bool:
        try:
            return memo[value]
        except KeyError:
            pass
        except TypeError:  # lists and objects are in no domain
            return False
        key = read(value)
        passes = key is not None and test(key)
        if misfits is not None and (key is None or key[0] != domain):
            misfits.add(value)
        if isinstance(value, str):  # cache strings only, because True == 1
            if len(memo) >= MAX_CACHED_VALUES:
                memo.clear()
            memo[value] = passes
        return passes

    return check_value


def pick_higher(first: Any, second: Any) -> Any:
    """Return the higher of two values in the total order, or the first if they tie. Values in no domain are lowest."""
    low = to_sort_key(first)
    high = to_sort_key(second)
    if high is None:
        return first if low is not None else None
    return first if low is not None and low >= high else second


def split_range(from_: Any, to: Any, step: str | float | None = None) -> list[tuple[Any, Any]]:
    """Cut a range into half-open slices with canonical bounds. Raises ValueError with a message for the user.

    Args:
        from_: The lower bound, which is included. If it equals `to`, there are no slices.
        to: The upper bound, which is not included.
        step: For numbers, a number. For instants, a duration ("2h", "1d") counted from `from_`, or a calendar
            unit ("day", "week", "month", "2mo", "quarter", "year") that cuts at borders in UTC. None: one slice.

    """
    low, high = parse_bounds(from_, to)
    if low == high:
        return []
    if step is None:
        return [(from_sort_key(low), from_sort_key(high))]

    cuts = [low]
    following = _build_stepper(low, step)
    while (cut := following(cuts[-1], len(cuts))) < high:
        if cut <= cuts[-1]:
            raise ValueError(f"step {step!r} is too small to advance from {from_sort_key(low)!r}; use a larger one")
        cuts.append(cut)
        if len(cuts) > MAX_STEPS:
            raise ValueError(f"step {step!r} cuts the range into more than {MAX_STEPS} slices; use a larger one")
    return list(itertools.pairwise(map(from_sort_key, [*cuts, high])))


def _build_stepper(low: SortKey, step: str | float) -> Callable[[SortKey, int], SortKey]:
    """Return a function that returns the next cut, given the last cut and the number of cuts so far."""
    domain, start = low
    if domain == NUMBER:
        size = to_sort_key(step)
        if size is None or size[0] != NUMBER or size[1] <= 0:
            raise ValueError(f"step {step!r} does not fit a range of numbers; give a number above 0")
        return lambda _, count: (NUMBER, start + count * size[1])
    if domain == STRING:
        raise ValueError(f"step {step!r} cannot cut a range of text; leave step out")
    return _build_time_stepper(start, step)


def _build_time_stepper(start: int, step: str | float) -> Callable[[SortKey, int], SortKey]:
    """Do what `_build_stepper` does, for a range of instants. `start`: its lower bound in nanoseconds."""
    match = _STEP.fullmatch(step.strip()) if isinstance(step, str) else None
    if match is None:
        raise ValueError(f'step {step!r} does not fit a range of instants; give one like "1d", "2h" or "month"')
    amount, unit = match.groups()

    # A duration, such as "2h", is counted from the start.
    if unit in _SECONDS and amount and float(amount) > 0:
        length = round(float(amount) * _SECONDS[unit] * 10**9)
        return lambda _, count: (INSTANT, start + count * length)

    # A calendar unit, such as "month" or "2 weeks", cuts at the borders of the calendar.
    calendar = _CALENDAR.get(unit) or _CALENDAR.get(unit.removesuffix("s"))
    digits = amount or "1"
    if calendar is None or not digits.isdigit() or int(digits) < 1:
        raise ValueError(f"step {step!r} is unknown; give a duration (ms s m h d w) or day, week, month, quarter, year")
    multiple = int(digits)
    return lambda cut, _: (INSTANT, _find_next_border(cut[1], calendar, multiple))


def _find_next_border(nanoseconds: int, unit: str, multiple: int) -> int:
    """Return the next calendar border in UTC.

    Borders are multiples of `multiple` months since year 0, of days since 1970-01-01, or of weeks from Monday.
    """
    days = nanoseconds // (86_400 * 10**9)
    if unit in _DAYS:
        # 1970-01-01 was a Thursday
        size = _DAYS[unit] * multiple
        shift = 3 if unit == "week" else 0
        return ((days + shift) // size * size + size - shift) * 86_400 * 10**9

    size = _MONTHS[unit] * multiple
    moment = EPOCH + timedelta(days=days)
    year, month = divmod((moment.year * 12 + moment.month - 1) // size * size + size, 12)
    if year > 9999:
        return 1 << 80  # later than any instant
    return int((datetime(year, month + 1, 1, tzinfo=UTC) - EPOCH).total_seconds()) * 10**9


def move_back(value: Any, amount: float) -> Any:
    """Subtract `amount` from a number, or `amount` seconds from an instant. Text is returned unchanged."""
    key = to_sort_key(value)
    if key is None or key[0] == STRING:
        return value
    if isinstance(key[1], LongNumber):
        return to_canonical(Context(MAX_PREC).subtract(key[1].digits, _to_decimal(amount)))
    if amount == int(amount):
        amount = int(amount)  # a float would round a large integer
    distance = round(amount * 1e9) if key[0] == INSTANT else amount
    return from_sort_key((key[0], key[1] - distance))


_RECENT_SECONDS = (10**9, 4 * 10**9)
"""The years 2001 to 2096, in seconds since 1970."""


def guess_units_per_second(value: Any) -> int | None:
    """Return 1 for a number that looks like seconds since 1970, 1,000 for milliseconds, and so on; otherwise None.

    An id may look like that too.
    """
    key = to_sort_key(value)
    if key is not None and key[0] == NUMBER:
        for units in (1, 10**3, 10**6, 10**9):
            if _RECENT_SECONDS[0] * units <= key[1] < _RECENT_SECONDS[1] * units:
                return units
    return None


_SCALAR_TYPES = (str, int, float, Decimal)
MIN_TEXT_VALUES = 16
"""A count of text values. In a column of numbers, fewer may just mark missing values ("NA", "n/a", "unknown")."""


class MaxValue(NamedTuple):
    """The highest value of a field so far. `best`: in the total order. `text`: among all strings, compared as text.

    `texts`: how many values are text. `others`: how many are numbers or instants, or strings that look like these.
    Both count each distinct value once per batch.
    """

    best: Any = None
    text: str = ""
    texts: int = 0
    others: int = 0

    def include_values(self, values: Iterable[Any]) -> "MaxValue":
        """Return the maximum including these values. Values in no domain are ignored."""
        best, text, texts, others = self
        top = to_sort_key(best)
        kinds = _SCALAR_TYPES + _FORMATTED_TYPES  # without booleans: as a key, False would hide a later 0
        for given in dict.fromkeys(value for value in values if isinstance(value, kinds) and type(value) is not bool):
            value = to_json_value(given)
            key = to_sort_key(value)
            if key is None:
                continue
            if isinstance(value, str):
                text = max(text, value)
            if key[0] == STRING:
                texts += 1
            else:
                others += 1
            if top is None or key > top:
                best = value
                top = key
        return MaxValue(best, text, texts, others)

    def include_cursor(self, reported: Any) -> "MaxValue":
        """Return the maximum including a cursor that another node reported, in the form of `to_cursor`."""
        theirs = resume_maximum(reported)
        return MaxValue(
            pick_higher(self.best, theirs.best), max(self.text, theirs.text),
            max(self.texts, theirs.texts), max(self.others, theirs.others),
        )  # fmt: skip

    def to_cursor(self, *, text: bool) -> Any:
        """Return the cursor that these values suggest. `text`: the previous cursor shows that the column holds text."""
        is_mostly_text = self.texts >= MIN_TEXT_VALUES and self.texts > self.others
        if not self.text or not (text or is_mostly_text):
            return self.best
        return self.text if is_text(self.text) else {"text": self.text}


def resume_maximum(cursor: Any) -> MaxValue:
    """Continue from a cursor in the form of `MaxValue.to_cursor`.

    The number of values that it represents is unknown. It counts as MIN_TEXT_VALUES, so that a few remaining values of
    another domain do not outvote it.
    """
    if cursor is None:
        return MaxValue()
    if is_text(cursor):
        return MaxValue(cursor, unwrap_cursor(cursor), texts=MIN_TEXT_VALUES if is_text_cursor(cursor) else 0)
    return MaxValue() if to_sort_key(cursor) is None else MaxValue(cursor, others=MIN_TEXT_VALUES)


def merge_reported(known: Any, reported: Any) -> Any:
    """Return the highest value of a shard after a new report: the higher one, or the newer if the domains differ.

    A marker for a missing value never replaces a value of another domain just because it is newer.
    """
    old = to_sort_key(known)
    new = to_sort_key(reported)
    domains_differ = old is not None and new is not None and old[0] != new[0]
    if domains_differ and (is_text_cursor(reported) or not is_text(reported)):
        return reported
    return pick_higher(known, reported)


def advance_cursor(before: Any, maxima: Iterable[Any]) -> Any:
    """Return the cursor after a run. `before`: the previous cursor. `maxima`: the highest value of each shard."""
    comparable = [maximum for maximum in maxima if to_sort_key(maximum) is not None]
    best = functools.reduce(pick_higher, comparable, before)
    if is_text(best):
        return best

    texts = sum(map(is_text_cursor, comparable))
    is_mostly_text = texts >= MIN_TEXT_VALUES and 2 * texts > len(comparable)
    if not (is_text_cursor(before) or is_mostly_text):
        return best

    # The column holds text, and `best` only looks like a number or an instant. So all strings are compared as text.
    values = (unwrap_cursor(maximum) for maximum in (before, *comparable))
    top = max(text for text in values if isinstance(text, str) and not is_null_marker(text))
    return top if is_text(top) else {"text": top}


def is_text_cursor(cursor: Any) -> bool:
    """Check whether a cursor shows that its column holds text: it is text, and not a marker for a missing value."""
    return is_text(cursor) and not is_null_marker(unwrap_cursor(cursor))


def is_text(value: Any) -> bool:
    """Check whether a value or a cursor is in the domain of text."""
    return get_domain(value) == STRING

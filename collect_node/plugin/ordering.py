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

Cursors. The highest value that a run found becomes the cursor of the next incremental run. `High` follows that value
batch by batch, and `cursor_after` combines the highest values of all shards.

In a column of text some values look like numbers. About one or two in 100,000 ids of 24 hexadecimal digits do
(`123...9e4`). If such an id became the cursor as a number, the later ids would be in another domain and never be
read. So all strings count as text in two cases: the previous cursor was text, or a first run finds at least MANY text
values and they are the majority. A text cursor that looks like a number or an instant is written `{"text": "123"}`.

So a shard may report a number first and text later, or the reverse. The later report has seen more values and wins.
"""

import itertools
import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from decimal import MAX_PREC, Context, Decimal
from typing import Any, NamedTuple, Self

from collect_node.plugin.exact_json import exact

Key = tuple[int, Any]
"""`(domain, comparable)`: the sort key of a value."""

Reader = Callable[[Any], Key | None]
"""Gives the sort key of a value."""

STRING, NUMBER, INSTANT = range(3)
DOMAINS = ("text", "number", "instant")

MAX_STEPS = 10_000
MAX_NUMBER = 300
"""Characters. Longer numbers count as text: a float cannot hold them, and Python refuses more than 4300 digits."""
MEMO = 1 << 16
"""Distinct values that a predicate caches: the hours of seven years. More would only cost memory."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
FIRST, LAST = -62_135_596_800, 253_402_300_799
"""Seconds from the epoch to the years 1 and 9999. An offset can exceed them, as in "9999-12-31T23:59:59-23:00"."""
_INSTANT = re.compile(
    r"\d{4}-\d\d-\d\d(?:[Tt ]\d\d:\d\d(?::\d\d(?P<fraction>\.\d{1,9})?)?(?:[Zz]|[+-]\d\d(?::?\d\d)?)?)?",
    re.ASCII,
)
_NUMBER = re.compile(
    r"[+-]?(?:\d+(?P<real>(?:\.\d*)?(?:[eE][+-]?\d{1,3})?)|(?P<bare>\.\d+(?:[eE][+-]?\d{1,3})?))", re.ASCII
)
_STEP = re.compile(r"(\d+(?:\.\d+)?)?\s*([A-Za-z]+)", re.ASCII)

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


def _compare_digits(test: Callable[[Any, Any], bool]) -> Callable[[Any, Any], bool]:
    def compare(self: "LongNumber", other: Any) -> Any:
        return test(self.digits, _to_decimal(other)) if isinstance(other, int | float) else NotImplemented

    return compare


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

    __lt__, __le__ = _compare_digits(operator.lt), _compare_digits(operator.le)
    __gt__, __ge__ = _compare_digits(operator.gt), _compare_digits(operator.ge)
    __eq__, __ne__ = _compare_digits(operator.eq), _compare_digits(operator.ne)

    def __hash__(self) -> int:
        return hash(self.digits)


def _to_decimal(number: float) -> Decimal:
    return number.digits if isinstance(number, LongNumber) else Decimal(str(number))


def _parse_fraction(text: str) -> float:
    number = exact(text)
    return LongNumber(number) if isinstance(number, Decimal) else number


def value_of(record: Mapping[str, Any], field: str) -> Any:
    """The value of a field; None if there is none. `attributes.updated` names a nested field."""
    if field in record or "." not in field:
        return record.get(field)
    key, _, rest = field.partition(".")
    inner = record.get(key)
    return value_of(inner, rest) if isinstance(inner, dict) else None


def values_of(records: Iterable[Mapping[str, Any]], field: str) -> list[Any]:
    """The value of a field in each record."""
    if "." in field:
        return [value_of(record, field) for record in records]
    return [record.get(field) for record in records]


def parse(value: Any) -> Key | None:
    """The sort key of a value; None if it is in no domain. Instants count nanoseconds since the epoch."""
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
    return None


def _parse_text(text: str) -> Key | None:
    if not text:
        return None
    bare = text.strip(" ")
    if bare and (bare[0].isdigit() or bare[0] in "+-."):
        if match := _INSTANT.fullmatch(bare):
            nanoseconds = _nanoseconds(bare, match["fraction"])
            if nanoseconds is not None:
                return (INSTANT, nanoseconds)
        elif len(bare) <= MAX_NUMBER and (match := _NUMBER.fullmatch(bare)):
            number = _parse_fraction(bare) if match["real"] or match["bare"] else int(bare)
            if not isinstance(number, float) or math.isfinite(number):
                return (NUMBER, number)
    return (STRING, text)


def _nanoseconds(text: str, fraction: str | None) -> int | None:
    if fraction:
        text = text.replace(fraction, "", 1)
    try:
        moment = datetime.fromisoformat(text.upper())
        moment = moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment
        whole = (moment - EPOCH) // timedelta(seconds=1)
    except (ValueError, OverflowError):
        return None
    if not FIRST <= whole <= LAST:
        return None
    return whole * 10**9 + (int(fraction[1:].ljust(9, "0")) if fraction else 0)


_MARKS = frozenset(
    {
        "",
        "na",
        "n/a",
        "nan",
        "nat",
        "nil",
        "null",
        "none",
        "missing",
        "unknown",
        "undefined",
        "void",
        "not available",
    }
)


def is_mark(text: str) -> bool:
    """Whether a string marks a missing value, such as "NA", "null" or "-"."""
    return text.strip(" -_.?#*<>()").lower() in _MARKS


def plain(cursor: Any) -> Any:
    """A cursor as the source writes the value."""
    return cursor["text"] if isinstance(cursor, dict) and cursor.keys() == {"text"} else cursor


def canonical(value: Any) -> Any:
    """The canonical form of a bound: instants as RFC 3339 in UTC, numbers as numbers, text unchanged."""
    key = parse(value)
    return None if key is None else spell(key)


def spell(key: Key) -> Any:
    domain, value = key
    if domain == NUMBER and isinstance(value, int) and not -(2**63) <= value < 2**64:
        return str(value)  # `parse` reads it back as a number; msgspec encodes integers up to 64 bits only
    if isinstance(value, LongNumber):
        return str(value.digits)
    if domain != INSTANT:
        return value
    seconds, rest = divmod(value, 10**9)
    text = (EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%S").rjust(19, "0")
    return f"{text}.{rest:09d}".rstrip("0") + "Z" if rest else f"{text}Z"


def bounds(from_: Any, to: Any) -> tuple[Key, Key]:
    """The sort keys of both ends of a range. Raises ValueError if the ends differ in domain or are reversed."""
    low, high = parse(from_), parse(to)
    for name, value, key in (("from", from_, low), ("to", to, high)):
        if key is None:
            raise ValueError(f"{name} is {value!r}; it must be an instant (RFC 3339), a number or text")
    assert low is not None
    assert high is not None
    if low[0] != high[0]:
        raise ValueError(
            f"from is {from_!r} ({DOMAINS[low[0]]}) and to is {to!r} ({DOMAINS[high[0]]}); "
            "both must be of one kind"
        )
    if low > high:
        raise ValueError(f"from is {from_!r}, which is after to ({to!r}); swap them")
    return low, high


def predicate(
    from_: Any, to: Any, *, read: Reader = parse, misfits: set[Any] | None = None
) -> Callable[[Any], bool]:
    """A test for `[from_, to)` that caches repeated values. Raises ValueError as `bounds` does.

    `read`: gives the sort key of a value; `plugins.formats` has alternatives to `parse`. `misfits`: collects the values
    that cannot be compared with the bounds, except lists and objects.
    """
    low, high = bounds(from_, to)
    return _remembered(lambda key: low <= key < high, low[0], read=read, misfits=misfits)


def after(
    value: Any, *, inclusive: bool = False, read: Reader = parse, misfits: set[Any] | None = None
) -> Callable[[Any], bool]:
    """A test for the values that an incremental run reads: those above the cursor, in the cursor's domain.

    `inclusive`: values equal to the cursor as well. A cursor of None accepts everything, even values in no domain.
    `read`, `misfits`: as for `predicate`.
    """
    if value is None:
        return lambda _: True
    low = parse(value)
    if low is None:
        raise ValueError(f"the cursor is {value!r}; it must be an instant, a number or text")
    domain = low[0]
    if domain == STRING and is_mark(
        low[1]
    ):  # the previous run found only missing values, so accept every domain
        return _remembered(lambda key: key > low or (inclusive and key == low), None, read=read)
    if inclusive:
        return _remembered(lambda key: key[0] == domain and key >= low, domain, read=read, misfits=misfits)
    return _remembered(lambda key: key[0] == domain and key > low, domain, read=read, misfits=misfits)


def in_domain(domain: int | None, read: Reader) -> Reader:
    """Gives the keys that are compared with bounds of this domain. If it is text, every string is text, even one that
    looks like a number or an instant.
    """
    if domain != STRING:
        return read
    return lambda value: (STRING, value) if isinstance(value, str) and value else read(value)


def _remembered(
    test: Callable[[Key], bool], domain: int | None, *, read: Reader, misfits: set[Any] | None = None
) -> Callable[[Any], bool]:
    """A caching form of `test`. `domain`: the domain of the bounds."""
    memo: dict[Any, bool] = {}
    read = in_domain(domain, read)

    def check(value: Any) -> bool:
        try:
            return memo[value]
        except KeyError:
            pass
        except TypeError:  # lists and objects are in no domain
            return False
        key = read(value)
        known = key is not None and test(key)
        if misfits is not None and (key is None or key[0] != domain):
            misfits.add(value)
        if isinstance(value, str):  # cache strings only, because True == 1
            if len(memo) >= MEMO:
                memo.clear()
            memo[value] = known
        return known

    return check


def highest(first: Any, second: Any) -> Any:
    """The higher of two values in the total order. Values in no domain are lowest. On a tie, the first."""
    low, high = parse(first), parse(second)
    if high is None:
        return first if low is not None else None
    return first if low is not None and low >= high else second


def steps(from_: Any, to: Any, step: str | float | None = None) -> list[tuple[Any, Any]]:
    """Cut `[from_, to)` into half-open slices with canonical bounds. Without a step there is one slice.

    `step` for instants: a duration ("2h", "1d") counted from `from_`, or a calendar unit ("day", "week", "month",
    "2mo", "quarter", "year") that cuts at calendar borders in UTC. `step` for numbers: a number. An empty range
    has no slices. Raises ValueError with a message for the user.
    """
    low, high = bounds(from_, to)
    if low == high:
        return []
    if step is None:
        return [(spell(low), spell(high))]
    cuts = [low]
    following = _following(low, step)
    while (cut := following(cuts[-1], len(cuts))) < high:
        if cut <= cuts[-1]:
            raise ValueError(f"step {step!r} is too small to advance from {spell(low)!r}; use a larger one")
        cuts.append(cut)
        if len(cuts) > MAX_STEPS:
            raise ValueError(
                f"step {step!r} cuts the range into more than {MAX_STEPS} slices; use a larger one"
            )
    ends = [spell(cut) for cut in [*cuts, high]]
    return list(itertools.pairwise(ends))


def _following(low: Key, step: str | float) -> Callable[[Key, int], Key]:
    """A function that returns the next cut, given the last cut and the number of cuts so far."""
    domain, start = low
    if domain == NUMBER:
        size = parse(step)
        if size is None or size[0] != NUMBER or size[1] <= 0:
            raise ValueError(f"step {step!r} does not fit a range of numbers; give a number above 0")
        return lambda _, count: (NUMBER, start + count * size[1])
    if domain == STRING:
        raise ValueError(f"step {step!r} cannot cut a range of text; leave step out")
    match = _STEP.fullmatch(step.strip()) if isinstance(step, str) else None
    if match is None:
        raise ValueError(
            f'step {step!r} does not fit a range of instants; give one like "1d", "2h" or "month"'
        )
    amount, unit = match[1], match[2]
    if unit in _SECONDS and amount and float(amount) > 0:
        length = round(float(amount) * _SECONDS[unit] * 10**9)
        return lambda _, count: (INSTANT, start + count * length)
    calendar = _CALENDAR.get(unit) or _CALENDAR.get(unit.removesuffix("s"))
    if calendar is None or not (amount or "1").isdigit() or int(amount or 1) < 1:
        raise ValueError(
            f"step {step!r} is unknown; give a duration (ms s m h d w) or day, week, month, quarter, year"
        )
    many = int(amount or 1)
    return lambda cut, _: (INSTANT, _next_border(cut[1], calendar, many))


def _next_border(nanoseconds: int, unit: str, many: int) -> int:
    """The next calendar border in UTC.

    Borders are multiples of `many` months since year 0, of days since 1970-01-01, or of weeks that begin on Monday.
    """
    days = nanoseconds // (86_400 * 10**9)
    if unit in _DAYS:
        size, shift = _DAYS[unit] * many, 3 if unit == "week" else 0  # 1970-01-01 was a Thursday
        return ((days + shift) // size * size + size - shift) * 86_400 * 10**9
    size = _MONTHS[unit] * many
    moment = EPOCH + timedelta(days=days)
    year, month = divmod((moment.year * 12 + moment.month - 1) // size * size + size, 12)
    if year > 9999:
        return 1 << 80
    return int((datetime(year, month + 1, 1, tzinfo=UTC) - EPOCH).total_seconds()) * 10**9


def minus(value: Any, amount: float) -> Any:
    """The value moved back: an instant by `amount` seconds, a number by `amount`. Text is unchanged."""
    key = parse(value)
    if key is None or key[0] == STRING:
        return value
    if isinstance(key[1], LongNumber):
        return canonical(Context(MAX_PREC).subtract(key[1].digits, _to_decimal(amount)))
    return spell((key[0], key[1] - (round(amount * 1e9) if key[0] == INSTANT else amount)))


_PLAIN = (str, int, float, Decimal)
MANY = 16
"""A count of text values. In a column of numbers, fewer may just mark missing values ("NA", "n/a", "unknown")."""


class High(NamedTuple):
    """The highest value of a field so far. `best`: in the total order. `text`: among all strings, compared as text.

    `texts`: how many values are text. `others`: how many are numbers or instants, or strings that look like these.
    Both count each distinct value once per batch.
    """

    best: Any = None
    text: str = ""
    texts: int = 0
    others: int = 0

    def over(self, values: Iterable[Any]) -> "High":
        """The highest value including these values. Values in no domain are ignored."""
        best, text, texts, others = self
        top = parse(best)
        for value in dict.fromkeys(value for value in values if type(value) in _PLAIN):
            key = parse(value)
            if key is None:
                continue
            if isinstance(value, str):
                text = max(text, value)
            texts, others = (texts + 1, others) if key[0] == STRING else (texts, others + 1)
            if top is None or key > top:
                best, top = value, key
        return High(best, text, texts, others)

    def joined(self, reported: Any) -> "High":
        """The highest value including a value that another executor reported, in the form of `value`."""
        theirs = begun(reported)
        return High(
            highest(self.best, theirs.best), max(self.text, theirs.text),
            max(self.texts, theirs.texts), max(self.others, theirs.others),
        )  # fmt: skip

    def value(self, *, text: bool) -> Any:
        """The cursor that these values suggest. `text`: the previous cursor shows that the column holds text."""
        if not self.text or not (text or (self.texts >= MANY and self.texts > self.others)):
            return self.best
        return self.text if is_text(self.text) else {"text": self.text}


def begun(high: Any) -> High:
    """Continue from a highest value in the form of `High.value`.

    The number of values that it represents is unknown. It counts as MANY, so that a few remaining values of another
    domain do not outvote it.
    """
    if is_text(high):
        return High(high, plain(high), texts=MANY if of_texts(high) else 0)
    return High() if parse(high) is None else High(high, others=MANY)


def later(known: Any, reported: Any) -> Any:
    """The highest value of a shard after a new report: the higher one, or the newer one if the domains differ.

    A mark for a missing value never replaces a value of another domain just because it is newer.
    """
    old, new = parse(known), parse(reported)
    differ = old is not None and new is not None and old[0] != new[0]
    return reported if differ and (of_texts(reported) or not is_text(reported)) else highest(known, reported)


def cursor_after(before: Any, highs: Iterable[Any]) -> Any:
    """The cursor after a run. `before`: the previous cursor. `highs`: the highest values that the shards reported."""
    found = [high for high in highs if parse(high) is not None]
    best = before
    for high in found:
        best = highest(best, high)
    texts = sum(map(of_texts, found))
    if is_text(best) or not (of_texts(before) or (texts >= MANY and 2 * texts > len(found))):
        return best
    values = (plain(high) for high in (before, *found))
    top = max(text for text in values if isinstance(text, str) and not is_mark(text))
    return top if is_text(top) else {"text": top}


def of_texts(cursor: Any) -> bool:
    """Whether a cursor shows that its column holds text: the cursor is text and not a missing-value mark."""
    return is_text(cursor) and not is_mark(plain(cursor))


def is_text(value: Any) -> bool:
    """Whether a value or a cursor is in the domain of text."""
    key = parse(value)
    return key is not None and key[0] == STRING

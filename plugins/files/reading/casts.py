"""Turns the texts of a column into numbers, dates and other types."""

import contextlib
import functools
import re
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

from collect_node.plugin import ordering
from collect_node.plugin.exact_json import FLOAT_DIGITS, from_json
from collect_node.plugin.options import formerly
from plugins import formats

ColumnType = Annotated[
    Literal["text", "integer", "number", "boolean", "date", "timestamp", "json"],
    formerly(timestamp="instant"),
]
DOMAINS: dict[str, int] = {
    "integer": ordering.NUMBER,
    "number": ordering.NUMBER,
    "date": ordering.INSTANT,
    "timestamp": ordering.INSTANT,
}
"""The types whose values may be written in several layouts, and the domain of their values."""

_BOOLEAN_WORDS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1", "on"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0", "off"), False),
}


class Cast(NamedTuple):
    """`parse(text)`: the value of a text; raises ValueError. `parse_all`: the same for a column, faster; or None."""

    kind: ColumnType
    parse: Callable[[str], Any]
    parse_all: Callable[[Sequence[str]], list[Any]] | None = None

    def convert_column(self, texts: Sequence[str | None]) -> tuple[list[Any], bool]:
        """Return the values, and whether all texts converted. A text that does not gives a ValueError in its place.

        An empty text is null.
        """
        if self.parse_all is not None:
            with contextlib.suppress(ValueError, TypeError):
                return self.parse_all(texts), True  # type: ignore[arg-type]  # a null raises TypeError
        values = [None if text is None or not text.strip() else self._parse_or_return_error(text) for text in texts]
        return values, not any(isinstance(value, ValueError) for value in values)

    def _parse_or_return_error(self, text: str) -> Any:
        try:
            return self.parse(text)
        except ValueError:
            return ValueError(f"{text[:100]!r} is not {_TYPE_DESCRIPTIONS[self.kind]}")


_TYPE_DESCRIPTIONS = {
    "integer": "a whole number",
    "number": "a number",
    "boolean": "true or false",
    "date": "a date",
    "timestamp": "a time",
    "json": "JSON",
}


def build_cast(kind: ColumnType, layout: formats.ValueLayout) -> Cast:
    """Build the cast to a type. `layout`: how numbers, dates and times are written."""
    match kind:
        case "integer" | "number":
            parse_all = _parse_integers if kind == "integer" else _parse_numbers
            parse: Callable[[str], Any] = functools.partial(_parse_number, layout, whole=kind == "integer")
            return Cast(kind, parse, parse_all if layout is formats.STANDARD else None)
        case "boolean":
            return Cast(kind, _parse_boolean)
        case "date" | "timestamp":
            parse = functools.partial(_parse_timestamp, layout, date_only=kind == "date")
            return Cast(kind, functools.lru_cache(maxsize=1 << 16)(parse))
        case "json":
            return Cast(kind, from_json)
        case _:
            return Cast(kind, str)


def infer_type(values: Iterable[Any]) -> str:
    """Infer the type in which all these values fit, and their format if it is not the standard one.

    Text is typed by its content, but `007` is not a number.
    """
    present = [value for value in values if value is not None and value != ""]
    kinds = {_KINDS.get(type(value), "text") for value in present}
    if kinds == {"text"} and not any(isinstance(value, str) and _LEADING_ZERO.match(value) for value in present):
        return _guess_text_type(present)
    if kinds == {"integer", "number"}:
        return "number"
    return kinds.pop() if len(kinds) == 1 else "text"


def _guess_text_type(texts: Sequence[str]) -> str:
    times: ColumnType = "timestamp" if any(":" in text for text in texts) else "date"
    for kind in ("integer", "number", times):
        with contextlib.suppress(formats.AmbiguousLayout):
            layout = formats.detect_layout(texts, DOMAINS[kind]) or formats.STANDARD
            if build_cast(kind, layout).convert_column(texts)[1]:
                return kind if layout is formats.STANDARD else f"{kind} as {layout.name}"
    return "text"


_KINDS: dict[type, ColumnType] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    Decimal: "number",
    list: "json",
    dict: "json",
}
_LEADING_ZERO = re.compile(r"[+-]?0\d")


def _parse_integers(texts: Sequence[str]) -> list[Any]:
    if "_" in "".join(texts):  # Python allows it within numbers
        raise ValueError
    return list(map(int, texts))


def _parse_numbers(texts: Sequence[str]) -> list[Any]:
    joined = "".join(texts)
    if any(letter in joined for letter in "_nNeE") or max(map(len, texts)) > FLOAT_DIGITS:
        raise ValueError  # Python reads "nan", and rounds 1e400 to infinity
    return [int(text) if text.isdigit() else float(text) for text in texts]


def _parse_number(layout: formats.ValueLayout, text: str, *, whole: bool) -> int | float | Decimal:
    """Parse a whole number as int, others as float. If a float cannot hold all digits, it is a Decimal."""
    key = layout.read(text)
    if key is None or key[0] != ordering.NUMBER:
        raise ValueError
    value: int | float = key[1]
    if isinstance(value, int):
        return value
    number = value.digits if isinstance(value, ordering.LongNumber) else value
    if whole and number != int(number):
        raise ValueError
    return int(number) if whole else number


def _parse_boolean(text: str) -> bool:
    if (value := _BOOLEAN_WORDS.get(text.strip().lower())) is None:
        raise ValueError
    return value


def _parse_timestamp(layout: formats.ValueLayout, text: str, *, date_only: bool) -> str:
    key = layout.read(text)
    if key is None or key[0] != ordering.INSTANT:
        raise ValueError
    written = str(ordering.from_sort_key(key))
    return written[:10] if date_only else written

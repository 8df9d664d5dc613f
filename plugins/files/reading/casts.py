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

Type = Annotated[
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

_WORDS = {
    **dict.fromkeys(("true", "t", "yes", "y", "1", "on"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0", "off"), False),
}


class Cast(NamedTuple):
    """`one(text)`: the value of a text; raises ValueError. `many`: the same for a column, in less time; or None."""

    kind: Type
    one: Callable[[str], Any]
    many: Callable[[Sequence[str]], list[Any]] | None = None

    def column(self, texts: Sequence[str | None]) -> tuple[list[Any], bool]:
        """The values, and whether all texts converted. A text that does not convert gives a ValueError in its place.

        An empty text is null.
        """
        if self.many is not None:
            try:
                return self.many(texts), True  # type: ignore[arg-type]  # a null raises TypeError
            except (ValueError, TypeError):
                pass
        values = [None if text is None or not text.strip() else self._tried(text) for text in texts]
        return values, not any(isinstance(value, ValueError) for value in values)

    def _tried(self, text: str) -> Any:
        try:
            return self.one(text)
        except ValueError:
            return ValueError(f"{text[:100]!r} is not {_NAMES[self.kind]}")


_NAMES = {
    "integer": "a whole number",
    "number": "a number",
    "boolean": "true or false",
    "date": "a date",
    "timestamp": "a time",
    "json": "JSON",
}


def cast(kind: Type, layout: formats.Layout) -> Cast:
    """`layout`: how numbers, dates and times are written."""
    match kind:
        case "integer":
            many = _integers if layout is formats.STANDARD else None
            return Cast(kind, functools.partial(_number, layout, whole=True), many)
        case "number":
            many = _numbers if layout is formats.STANDARD else None
            return Cast(kind, functools.partial(_number, layout, whole=False), many)
        case "boolean":
            return Cast(kind, _boolean)
        case "date" | "timestamp":
            return Cast(
                kind,
                functools.lru_cache(maxsize=1 << 16)(functools.partial(_instant, layout, kind == "date")),
            )
        case "json":
            return Cast(kind, from_json)
        case _:
            return Cast(kind, str)


def kind_of(values: Iterable[Any]) -> str:
    """The type in which all these values fit, and how they are written if not in standard form.

    Text is typed by its content, but `007` is not a number.
    """
    found = [value for value in values if value is not None and value != ""]
    kinds = {_KINDS.get(type(value), "text") for value in found}
    if kinds == {"text"} and not any(isinstance(value, str) and _CODE.match(value) for value in found):
        return _guessed(found)
    if kinds == {"integer", "number"}:
        return "number"
    return kinds.pop() if len(kinds) == 1 else "text"


def _guessed(texts: Sequence[str]) -> str:
    times: Type = "timestamp" if any(":" in text for text in texts) else "date"
    for kind in ("integer", "number", times):
        with contextlib.suppress(formats.Ambiguous):
            layout = formats.recognise(texts, DOMAINS[kind]) or formats.STANDARD
            if cast(kind, layout).column(texts)[1]:
                return kind if layout is formats.STANDARD else f"{kind} as {layout.name}"
    return "text"


_KINDS: dict[type, Type] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    Decimal: "number",
    list: "json",
    dict: "json",
}
_CODE = re.compile(r"[+-]?0\d")


def _integers(texts: Sequence[str]) -> list[Any]:
    if "_" in "".join(texts):  # Python allows it within numbers
        raise ValueError
    return list(map(int, texts))


def _numbers(texts: Sequence[str]) -> list[Any]:
    joined = "".join(texts)
    if any(letter in joined for letter in "_nNeE") or max(map(len, texts)) > FLOAT_DIGITS:
        raise ValueError  # Python reads "nan", and rounds 1e400 to infinity
    return [int(text) if text.isdigit() else float(text) for text in texts]


def _number(layout: formats.Layout, text: str, *, whole: bool) -> int | float | Decimal:
    """A whole number as int, others as float. If a float cannot hold all digits, it is a Decimal."""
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


def _boolean(text: str) -> bool:
    try:
        return _WORDS[text.strip().lower()]
    except KeyError:
        raise ValueError from None


def _instant(layout: formats.Layout, day: bool, text: str) -> str:  # noqa: FBT001 -- bound by partial
    key = layout.read(text)
    if key is None or key[0] != ordering.INSTANT:
        raise ValueError
    written = str(ordering.from_sort_key(key))
    return written[:10] if day else written

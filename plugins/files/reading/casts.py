"""Turns the texts of a column into numbers, dates and other types."""

import contextlib
import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any, Literal, NamedTuple

from collect_node._data import ordering, types
from collect_node._data.exact_json import FLOAT_DIGITS, OutOfRange, to_text
from collect_node._data.values import BOOLEAN_WORDS, WouldBeRounded, build_converter, to_json_value
from collect_node._plugin.duplicate_keys import DuplicateKey, parse_unique_json
from collect_node.plugin import Field, parse_type
from plugins.shared.records import formats

ColumnType = Literal["text", "integer", "number", "boolean", "date", "timestamp", "json"]
DOMAINS: dict[str, int] = {
    **dict.fromkeys(("integer", "number", "decimal", *types.INTEGER_RANGES, *types.FLOAT_KINDS), ordering.NUMBER),
    **dict.fromkeys(("date", "datetime", "timestamp"), ordering.INSTANT),
}
"""The types whose values may be written in several layouts, and the domain of their values."""
_SHORT_NUMBERS = {
    types.INT64: re.compile(r"(?>-?[0-9]+\n)*+"),
    types.FLOAT64: re.compile(r"(?>-?[0-9]+(?:\.[0-9]+)?\n)*+"),
}
"""The lines of a column that Python parses as `build_converter` does."""


class Cast(NamedTuple):
    """Converts texts to one type.

    `parse(text)`: the value of a text; raises ValueError. `parse_all`: the same for a column, faster; or None.
    `is_standard`: the texts are not written in a special format.
    `is_respelling`: they become text in the standard form.
    """

    kind: str
    parse: Callable[[str], Any]
    parse_all: Callable[[Sequence[str]], list[Any]] | None = None
    is_standard: bool = True
    is_respelling: bool = False

    def convert_column(self, texts: Sequence[str | None]) -> tuple[list[Any], bool]:
        """Return the values, and whether all texts converted. A text that does not gives a ValueError in its place.

        An empty text is null.
        """
        if self.parse_all is not None:
            with contextlib.suppress(ValueError, TypeError):
                return self.parse_all(texts), True  # type: ignore[arg-type]  # a null raises TypeError
        values = [None if text is None or not text.strip() else self._parse_or_return_error(text) for text in texts]
        return values, not any(isinstance(value, ValueError) for value in values)

    def convert_json_values(self, values: Sequence[Any]) -> tuple[list[Any], bool]:
        """Do the same for values from a JSON file. Any value is valid as json, and an empty text as text."""
        target = parse_type(self.kind)
        if target == types.JSON:
            return list(values), True
        convert = build_converter(target)

        def convert_value(value: Any) -> Any:
            if target.kind == "text" or (not isinstance(value, str) and get_domain(self.kind) != ordering.INSTANT):
                return to_json_value(convert(value))
            return self.parse(text) if (text := to_text(value)).strip() else None

        results = [None if value is None else self._parse_or_return_error(value, convert_value) for value in values]
        return results, not any(isinstance(value, ValueError) for value in results)

    def _parse_or_return_error(self, value: Any, parse: Callable[[Any], Any] | None = None) -> Any:
        try:
            return (parse or self.parse)(value)
        except ValueError as error:
            shown = repr(to_text(value)[:100])
            if self.is_respelling:
                return ValueError(f"{shown} does not fit, because {error}")
            is_too_precise = isinstance(error, WouldBeRounded)
            if self.kind == "date" and is_too_precise:
                return ValueError(f"{shown} has a time of day; use the type datetime or timestamp")
            is_out_of_range = isinstance(error, OutOfRange) or "out of range" in str(error)  # as `datetime` says it
            exceeds_type = is_out_of_range or (is_too_precise and self.kind != "integer")
            if self.kind in _TYPE_DESCRIPTIONS and not (exceeds_type or isinstance(error, DuplicateKey)):
                return ValueError(f"{shown} is not {_TYPE_DESCRIPTIONS[self.kind]}")
            return ValueError(f"{shown} does not fit into {self.kind}: {error}")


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
            return Cast(kind, parse_unique_json)
        case _:
            return Cast(kind, str)


def declare_fields(names: Mapping[str, str]) -> dict[str, Field]:
    """Return the fields that the option `types` declares, by name."""
    return {field: Field(field, parse_type(name)) for field, name in names.items()}


def get_domain(name: str) -> int:
    """Return the domain of the values of a type. It is STRING if they have only one layout."""
    return DOMAINS.get(parse_type(name).kind, ordering.STRING)


def build_declared_cast(name: str, layout: formats.ValueLayout) -> Cast:
    """Build the cast to a type of the option `types`. It gives values in JSON form."""
    is_standard = layout is formats.STANDARD
    target = parse_type(name)
    domain = get_domain(name)
    convert = build_converter(target)
    is_json = target.kind in ("json", *types.NESTED_KINDS)

    def parse(text: str) -> Any:
        if domain == ordering.INSTANT:
            with contextlib.suppress(ValueError):  # otherwise it may be a special value, such as "infinity"
                text = _parse_timestamp(layout, text, date_only=False)
        elif domain == ordering.NUMBER:
            text = _standardize_number(layout, text)
        return to_json_value(convert(parse_unique_json(text) if is_json else text))

    def parse_layout(text: str) -> Any:
        if layout.read(text) is None:
            raise ValueError(f"it is not written as {layout.name}")
        return parse(text)

    chosen = parse if is_standard else parse_layout
    if domain == ordering.INSTANT:
        chosen = functools.lru_cache(1 << 16)(chosen)
    has_short_form = is_standard and target in _SHORT_NUMBERS
    return Cast(name, chosen, functools.partial(_parse_short_numbers, target) if has_short_form else None, is_standard)


def _parse_short_numbers(target: types.Type, texts: Sequence[str]) -> list[Any]:
    """Parse a column in which all numbers are too short to be rounded or out of range. Raises ValueError otherwise."""
    if max(map(len, texts)) > FLOAT_DIGITS or not _SHORT_NUMBERS[target].fullmatch("\n".join([*texts, ""])):
        raise ValueError
    return list(map(int if target == types.INT64 else float, texts))


def _standardize_number(layout: formats.ValueLayout, text: str) -> str:
    """Remove the separators of thousands and leading zeros, and keep all other digits."""
    if layout.name in (formats.COMMA, formats.POINT):
        whole, separator, fraction = text.strip().partition("," if layout.name == formats.COMMA else ".")
        text = re.sub(r"[^\d+-]", "", whole) + (separator and ".") + fraction
    return re.sub(r"^(\s*[+-]?)0+(?=\d)", r"\1", text)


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
    if (value := BOOLEAN_WORDS.get(text.strip().lower())) is None:
        raise ValueError
    return value


def _parse_timestamp(layout: formats.ValueLayout, text: str, *, date_only: bool) -> str:
    key = layout.read(text)
    if key is None or key[0] != ordering.INSTANT:
        raise ValueError
    written = str(ordering.from_sort_key(key))
    return written[:10] if date_only else written

"""Finds JSON objects that repeat a key. A parser keeps only one of their values, as a column of binary JSON does."""

import contextlib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node._data.exact_json import JsonText, from_json
from collect_node._data.types import NESTED_KINDS, NULL, Field, Type
from collect_node._plugin.data import Columns, Record

if TYPE_CHECKING:
    import pyarrow as pa

DUPLICATE_KEY = "a JSON object that repeats a key kept only one value of that key"
"""The reason with which a source or sink counts such a value as changed."""
AMBIGUOUS_KEY = "an expression read a JSON object that repeats a key, and sees only one value of such a key"
"""The reason for the input of an expression, because SQL may take the first value or the last."""
_STRING = re.compile(r'"(?>[^"\\]|\\.)*+"', re.DOTALL)
_SPACED_COLONS = {space: bytes([space]) + b":" for space in b" \t\r\n"}


class DuplicateKey(ValueError):
    """Parsing a JSON text would lose a value."""

    def __init__(self) -> None:
        super().__init__("a JSON object repeats a key, and would lose a value; correct it, or read it as text")


def _require_unique_keys(pairs: list[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise DuplicateKey


_DECODER = json.JSONDecoder(object_pairs_hook=_require_unique_keys, parse_int=len, parse_float=len, strict=False)


def _number_earlier_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    later = Counter(key for key, _ in pairs)
    members = {}
    for key, value in pairs:
        later[key] -= 1
        members[f"{key} (repeated {later[key]})" if later[key] else key] = value
    return members


_RENAMING_DECODER = json.JSONDecoder(
    object_pairs_hook=_number_earlier_keys, parse_int=msgspec.Raw, parse_float=msgspec.Raw, parse_constant=msgspec.Raw
)


def has_duplicate_keys(text: str) -> bool:
    """Check the objects of a JSON text at all levels. Keys are compared without their escapes."""
    try:
        _DECODER.decode(text)
    except (DuplicateKey, RecursionError):  # what is too deep to check is not proven
        return True
    except ValueError:  # the sink refuses it
        pass
    return False


def has_inner_duplicate_keys(text: str) -> bool:
    """Do what `has_duplicate_keys` does, but also check the JSON that is written inside the strings of the text."""
    if has_duplicate_keys(text):
        return True
    strings = (string for string in _STRING.findall(text) if "\\" in string)  # the quotes of a key need escapes
    with contextlib.suppress(ValueError):  # it is not JSON
        return any(has_inner_duplicate_keys(_DECODER.decode(string)) for string in strings)
    return False


def has_escaped_colon(text: bytes) -> bool:
    """Check whether decoding may add a colon, which would make up for that of a dropped member."""
    return b"\\" in text and (b"\\u003a" in text or b"\\u003A" in text)


def has_all_members(values: Sequence[object], text: bytes) -> bool:
    """Prove quickly that the values have all members of the JSON from which they were decoded. False: it is not proven.

    A dropped member takes a colon with it. Flat objects need not be encoded: it is enough to count the ends of keys.
    """
    keys = sum(map(len, [value for value in values if type(value) is dict]))
    spaced = [colon for space, colon in _SPACED_COLONS.items() if space in text and colon in text]
    if text.count(b'":') == keys and not spaced:
        return True
    with contextlib.suppress(ValueError, RecursionError):
        return not has_escaped_colon(text) and msgspec.json.encode(values).count(b":") == text.count(b":")
    return False


def has_lost_member(value: object, text: bytes) -> bool:
    """Check whether a value lacks a member of the JSON from which it was decoded, because a later one has its key."""
    return not has_all_members([value], text) and has_duplicate_keys(text.decode("utf-8-sig", "replace"))


def parse_unique_json(text: str | bytes) -> Any:
    """Do what `from_json` does, but raise DuplicateKey rather than lose a value."""
    data = text.encode() if isinstance(text, str) else text
    value = from_json(data)
    if has_lost_member(value, data):
        raise DuplicateKey
    return value


def may_hold_json_text(field: Field) -> bool:
    """Check whether the values of a field may be `JsonText`, or contain it."""
    return field.type.kind == "json" or (not field.inferred and "json" in str(field.type))


def parses_json_text(own: Type, target: Type) -> bool:
    """Check whether a conversion between two types parses the JSON objects that the first one holds as text."""
    if own.kind == "json":
        return target.kind in NESTED_KINDS
    if own.kind != target.kind:
        return "json" in str(own)
    targets = {child.name: child.type for child in target.children}
    return any(parses_json_text(child.type, targets.get(child.name, NULL)) for child in own.children)


def report_duplicate_keys(
    records: Sequence[Record], fields: Iterable[Field], count_changed: Callable[[str, str, int], None]
) -> None:
    """Count the values that these fields lose when their `JsonText` is parsed. Call it before they are."""
    for field in fields:
        if not may_hold_json_text(field):
            continue

        if isinstance(records, Columns):
            is_present = field.name in records.table.column_names
            count = count_arrow_duplicate_keys(records.table[field.name]) if is_present else 0
        else:
            values = [record.get(field.name) for record in records]
            if field.type.kind == "json":  # do not search the documents that are parsed already
                values = [value for value in values if isinstance(value, JsonText)]
            count = count_duplicate_keys(iter_json_texts(values))

        if count:
            count_changed(field.name, DUPLICATE_KEY, count)


def count_arrow_duplicate_keys(column: "pa.Array | pa.ChunkedArray") -> int:
    """Count the JSON texts that repeat a key, at any depth of an Arrow array."""
    import pyarrow as pa

    from collect_node._data.arrow_values import ColumnConverter

    if "arrow.json" not in str(column.type):
        return 0
    if isinstance(column, pa.ChunkedArray):
        return sum(map(count_arrow_duplicate_keys, column.chunks))
    return count_duplicate_keys(iter_json_texts(ColumnConverter(parse_json=False).convert_column(column)))


def count_duplicate_keys(values: Iterable[object]) -> int:
    """Count the JSON texts that repeat a key, among the values of a column and the items of its arrays."""
    texts = list(_iter_texts(values))
    with contextlib.suppress(ValueError, RecursionError):
        joined = f"[{','.join(texts)}]".encode()
        if has_all_members(msgspec.json.decode(joined), joined):
            return 0
    return sum(map(has_duplicate_keys, texts))


def rename_duplicate_keys(text: str) -> str:
    """Give each member that a later one would replace a key of its own. Other texts are returned as they are."""
    if has_duplicate_keys(text):
        with contextlib.suppress(ValueError, RecursionError):
            return msgspec.json.encode(_RENAMING_DECODER.decode(text)).decode()
    return text


def iter_json_texts(values: Iterable[object]) -> Iterator[JsonText]:
    """Yield the unparsed JSON values, at any depth of lists, structs and maps."""
    for value in values:
        if isinstance(value, JsonText):
            yield value
        elif isinstance(value, list | dict):
            yield from iter_json_texts(value.values() if isinstance(value, dict) else value)


def _iter_texts(values: Iterable[object]) -> Iterator[str]:
    for value in values:
        if isinstance(value, str):
            yield value
        elif isinstance(value, list):
            yield from _iter_texts(value)

"""Finds JSON objects that repeat a key. A column that stores JSON in a binary form keeps only one of their values."""

import contextlib
import json
from collections import Counter
from collections.abc import Iterable, Iterator

import msgspec

DUPLICATE_KEY = "a JSON object that repeats a key kept only its last value"
"""The reason with which a sink counts such a value as changed."""


class _DuplicateKey(Exception):
    pass


def _require_unique_keys(pairs: list[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise _DuplicateKey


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
    except (_DuplicateKey, RecursionError):  # what is too deep to check is not proven
        return True
    except ValueError:  # the sink refuses it
        pass
    return False


def count_duplicate_keys(values: Iterable[object]) -> int:
    """Count the JSON texts that repeat a key, among the values of a column and the items of its arrays.

    Usually one fast round trip of all texts proves that there is none, because a dropped member takes a colon with it.
    """
    texts = [*_iter_texts(values)]
    joined = f"[{','.join(texts)}]"
    with contextlib.suppress(ValueError, RecursionError):
        if "\\u003" not in joined and msgspec.json.encode(msgspec.json.decode(joined)).count(b":") == joined.count(":"):
            return 0
    return sum(map(has_duplicate_keys, texts))


def rename_duplicate_keys(text: str) -> str:
    """Give each member that a later one would replace a key of its own. Other texts are returned as they are."""
    if has_duplicate_keys(text):
        with contextlib.suppress(ValueError, RecursionError):
            return msgspec.json.encode(_RENAMING_DECODER.decode(text)).decode()
    return text


def _iter_texts(values: Iterable[object]) -> Iterator[str]:
    for value in values:
        if isinstance(value, str):
            yield value
        elif isinstance(value, list):
            yield from _iter_texts(value)

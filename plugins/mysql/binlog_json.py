"""Turns MySQL's binary JSON into the text that a SELECT returns, and applies the differences of a partial update.

The format is described in `json_binary.h` of the server. In between, a document is a tree of dicts and lists whose
leaves are JSON texts.
"""

import base64
import json
import re
import struct
from decimal import Decimal
from json.encoder import encode_basestring
from typing import Any

from plugins.mysql.binlog_values import (
    TypeCode,
    build_decimal_reader,
    format_packed_datetime,
    format_packed_time,
    read_packed,
)

_LARGE_ARRAY = 3
_LITERAL = 4
_DOUBLE = 11
_STRING = 12
_OPAQUE = 15
_INTEGERS = {kind: struct.Struct(f"<{code}") for kind, code in zip(range(5, 11), "hHiIqQ", strict=True)}
_INLINED = {2: (_LITERAL, 5, 6), 4: (_LITERAL, 5, 6, 7, 8)}
"""The bytes of an offset -> the types whose values are stored in its place."""
_TIMES = (TypeCode.DATE, TypeCode.OLD_TIME, TypeCode.OLD_DATETIME, TypeCode.OLD_TIMESTAMP)
_VAR_STRING = 253
_REPLACE, _INSERT, _REMOVE = range(3)
_PATH_STEP = re.compile(r'\[(last)?-?(\d*)\]|\.("(?:[^"\\]|\\.)*")|\.([^.\[]+)')


def format_document(data: bytes, differences: bytes = b"") -> str:
    """Return the text of a document, after the `differences`."""
    root = [_parse_value(data, data[0], 1) if data else "null"]
    offset = 0
    while offset < len(differences):
        operation = differences[offset]
        value = None
        size, offset = read_packed(differences, offset + 1)
        path = differences[offset : (offset := offset + size)].decode()
        if operation != _REMOVE:
            size, offset = read_packed(differences, offset)
            value = _parse_value(differences, differences[offset], offset + 1)
            offset = offset + size
        _apply_difference(root, operation, path, value)
    return _format_tree(root[0])


def _apply_difference(root: list[Any], operation: int, path: str, value: Any) -> None:
    """Replace, insert or remove the value at a JSON path. `root`: a list with the document as its only item."""
    parent: Any = root
    step: Any = 0
    for last, index, quoted, name in _PATH_STEP.findall(path):
        parent = parent[step]
        if not isinstance(parent, dict if quoted or name else list):
            raise ValueError(f"the JSON path {path} does not fit the document")  # noqa: TRY004 -- it is data
        if quoted or name:
            step = name or json.loads(quoted)
        else:
            step = max(0, len(parent) - 1 - int(index or 0)) if last else int(index)

    if operation == _REMOVE:
        del parent[step]
    elif operation == _INSERT and isinstance(parent, list):
        parent.insert(step, value)
    else:
        parent[step] = value
        if operation == _INSERT:  # the server sorts keys by their length first
            for key in sorted(parent, key=lambda key: (len(key.encode()), key.encode())):
                parent[key] = parent.pop(key)


def _format_tree(node: Any) -> str:
    if type(node) is str:
        return node
    if type(node) is list:
        return f"[{', '.join(map(_format_tree, node))}]"
    return "{" + ", ".join([f"{encode_basestring(key)}: {_format_tree(value)}" for key, value in node.items()]) + "}"


def _parse_value(data: bytes, kind: int, offset: int) -> Any:
    if kind == _STRING:
        return encode_basestring(_read_string(data, offset).decode())
    if kind in _INTEGERS:
        return str(_INTEGERS[kind].unpack_from(data, offset)[0])
    if kind <= _LARGE_ARRAY:
        return _parse_container(data, kind, offset)
    if kind == _LITERAL:
        return ("null", "true", "false")[data[offset]]
    if kind == _DOUBLE:
        return _format_double(struct.unpack_from("<d", data, offset)[0])
    if kind == _OPAQUE:
        return _format_opaque(data[offset], _read_string(data, offset + 1))
    raise ValueError(f"a JSON value has the unknown type {kind}")


def _parse_container(data: bytes, kind: int, start: int) -> dict[str, Any] | list[Any]:
    """A count and a size are followed by the places of the keys, and then by the types and places of the values."""
    width = 4 if kind & 1 else 2
    code = "I" if kind & 1 else "H"
    is_object = kind < 2
    count = int.from_bytes(data[start : start + width], "little")
    position = start + 2 * width
    keys = []
    values = []
    if is_object:
        places = struct.iter_unpack(f"<{code}H", data[position : (position := position + count * (width + 2))])
        keys = [data[start + offset : start + offset + size].decode() for offset, size in places]
    for inner, offset in struct.iter_unpack(f"<B{code}", data[position : position + count * (width + 1)]):
        values.append(_parse_value(data, inner, position + 1 if inner in _INLINED[width] else start + offset))
        position += width + 1
    return dict(zip(keys, values, strict=True)) if is_object else values


def _read_string(data: bytes, offset: int) -> bytes:
    size = shift = 0
    while data[offset] & 0x80:
        size = size | (data[offset] & 0x7F) << shift
        shift = shift + 7
        offset = offset + 1
    return data[offset + 1 : offset + 1 + (size | data[offset] << shift)]


def _format_double(value: float) -> str:
    """Use an exponent where the server does."""
    if 1e-4 <= abs(value) < 1e15 or not value:
        return repr(value)
    number = Decimal(repr(value)).normalize()
    is_plain = -15 <= number.adjusted() < max(0, len(number.as_tuple().digits) - 1)
    return format(number, "f" if is_plain else "e").replace("+", "")


def _format_opaque(code: int, data: bytes) -> str:
    """Format a value of an SQL type that JSON lacks."""
    if code == TypeCode.DECIMAL:
        return str(build_decimal_reader(data[0], data[1])(data, 2)[0])
    if code in _TIMES:
        packed = int.from_bytes(data, "little", signed=True)
        whole, fraction = divmod(abs(packed), 1 << 24)
        if code == TypeCode.OLD_TIME:
            sign = "-" if packed < 0 else ""
            return f'"{sign}{format_packed_time(whole)}.{fraction:06}"'
        text = format_packed_datetime(whole)
        return f'"{text[:10]}"' if code == TypeCode.DATE else f'"{text}.{fraction:06}"'
    if code == _VAR_STRING:
        return encode_basestring(data.decode())
    return encode_basestring(f"base64:type{code}:{base64.encodebytes(data).decode().rstrip()}")

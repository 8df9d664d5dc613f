"""Reads the values in the rows of a binary log.

A reader takes the bytes and an offset. It returns the value as the driver returns it for a SELECT in UTC, and the
offset after it. Decimals and times are text, because Python's own classes cannot hold all of them.
"""

import functools
import struct
import time
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

Reader = Callable[[bytes, int], tuple[Any, int]]


class TypeCode:
    """The codes of column types in the binary log."""

    TINY, SHORT, LONG, FLOAT, DOUBLE = range(1, 6)
    OLD_TIMESTAMP, LONGLONG, INT24, DATE, OLD_TIME, OLD_DATETIME, YEAR = range(7, 14)
    VARCHAR, BIT, TIMESTAMP, DATETIME, TIME = range(15, 20)
    COMPRESSED_BLOB = 140
    COMPRESSED_VARCHAR = 141
    VECTOR = 242
    JSON, DECIMAL, ENUM, SET = range(245, 249)
    BLOB = 252
    STRING = 254
    GEOMETRY = 255


class LogType(NamedTuple):
    """The type of a column in the log.

    `size`: the precision of a decimal, the digits of a time's fraction, or the bytes of a string, an ENUM, a SET or a
    BIT. For a BLOB and the like, the bytes of its length.
    """

    code: int
    size: int = 0
    scale: int = 0


INTEGER_BYTES = {TypeCode.TINY: 1, TypeCode.SHORT: 2, TypeCode.INT24: 3, TypeCode.LONG: 4, TypeCode.LONGLONG: 8}
_BLOBS = (TypeCode.BLOB, TypeCode.COMPRESSED_BLOB, TypeCode.JSON, TypeCode.GEOMETRY, TypeCode.VECTOR)
_STRINGS = (TypeCode.VARCHAR, TypeCode.COMPRESSED_VARCHAR, TypeCode.STRING)
_METADATA_BYTES = {
    **dict.fromkeys(
        (*_BLOBS, TypeCode.FLOAT, TypeCode.DOUBLE, TypeCode.TIMESTAMP, TypeCode.DATETIME, TypeCode.TIME), 1
    ),
    **dict.fromkeys((*_STRINGS, TypeCode.BIT, TypeCode.DECIMAL, 253), 2),
}
_DIGIT_BYTES = (0, 1, 1, 2, 2, 3, 3, 4, 4, 4)
"""The bytes for a group of up to nine digits of a decimal."""
_PACKED_BYTES = {252: 2, 253: 3, 254: 8}
_PAIRS = [f"{number:02}" for number in range(64)]


def read_packed(data: bytes, offset: int) -> tuple[int, int]:
    """Read a length-encoded integer."""
    size = _PACKED_BYTES.get(data[offset])
    if size is None:
        return data[offset], offset + 1
    return int.from_bytes(data[offset + 1 : offset + 1 + size], "little"), offset + 1 + size


def decompress_bytes(data: bytes) -> bytes:
    """Decompress an event or a value of MariaDB. The first byte has the method, and the size of the length after it."""
    if not data or not data[0]:
        return data[1:]
    return zlib.decompress(data[1 + (data[0] & 7) :], -zlib.MAX_WBITS if data[0] & 8 else zlib.MAX_WBITS)


def split_metadata(codes: bytes, metadata: bytes) -> tuple[LogType, ...]:
    """Return the types of the columns in a table map."""
    types = []
    offset = 0
    for code in codes:
        own = metadata[offset : (offset := offset + _METADATA_BYTES.get(code, 0))]
        if code == TypeCode.STRING and own:  # the real type, with two bits of the length in it
            types.append(LogType(own[0] | 0x30, own[1] | (~own[0] & 0x30) << 4))
        elif code == TypeCode.DECIMAL:
            types.append(LogType(code, *own))
        elif code == TypeCode.BIT and own:
            types.append(LogType(code, own[1] + (own[0] > 0)))
        else:
            types.append(LogType(code, int.from_bytes(own, "little")))
    return tuple(types)


def build_reader(logged: LogType, *, unsigned: bool = False) -> Reader:
    """Return the reader for a type. An ENUM or a SET gives its number, and any string, BLOB or JSON its bytes."""
    code, size, scale = logged
    if code in INTEGER_BYTES:
        return _build_integer_reader(INTEGER_BYTES[code], signed=not unsigned)
    if code in (TypeCode.ENUM, TypeCode.SET):
        return _build_integer_reader(size, signed=False)
    if code in _BLOBS or code in _STRINGS:
        read = _build_bytes_reader(size if code in _BLOBS else 1 + (size > 255))
        is_compressed = code in (TypeCode.COMPRESSED_BLOB, TypeCode.COMPRESSED_VARCHAR)
        return chain_reader(read, decompress_bytes) if is_compressed else read
    if code == TypeCode.DECIMAL:
        return build_decimal_reader(size, scale)
    if code not in _READERS:
        raise ValueError(f"the log has the unknown column type {code}")
    return _READERS[code](size)


def chain_reader(read: Reader, convert: Callable[[Any], Any] | None) -> Reader:
    """Return a reader that converts the values of another."""
    if convert is None:
        return read

    def read_converted(data: bytes, offset: int) -> tuple[Any, int]:
        value, offset = read(data, offset)
        return convert(value), offset

    return read_converted


def _build_struct_reader(code: str) -> Reader:
    unpack = struct.Struct(code).unpack_from
    size = struct.calcsize(code)
    return lambda data, offset: (unpack(data, offset)[0], offset + size)


def _build_integer_reader(size: int, *, signed: bool) -> Reader:
    if code := {1: "<b", 2: "<h", 4: "<i", 8: "<q"}.get(size):
        return _build_struct_reader(code if signed else code.upper())
    return lambda data, offset: (int.from_bytes(data[offset : offset + size], "little", signed=signed), offset + size)


def _build_bytes_reader(prefix: int) -> Reader:
    def read(data: bytes, offset: int) -> tuple[bytes, int]:
        start = offset + prefix
        end = start + (data[offset] if prefix == 1 else int.from_bytes(data[offset:start], "little"))
        return data[start:end], end

    return read


@functools.cache
def build_decimal_reader(precision: int, scale: int) -> Reader:
    """Digits are stored in groups of nine, outwards from the point. A negative number has all its bits inverted."""
    whole = precision - scale
    groups = [digits for digits in (whole % 9, *[9] * (whole // 9 + scale // 9), scale % 9) if digits]
    size = remaining = sum(_DIGIT_BYTES[digits] for digits in groups)
    steps = []
    for digits in groups:
        remaining -= _DIGIT_BYTES[digits]
        steps.append((10**digits, 8 * remaining, (1 << 8 * _DIGIT_BYTES[digits]) - 1))
    sign_bit = 1 << 8 * size - 1

    def read(data: bytes, offset: int) -> tuple[str, int]:
        bits = int.from_bytes(data[offset : offset + size])
        number = 0
        sign, bits = ("", bits ^ sign_bit) if bits & sign_bit else ("-", bits ^ (sign_bit - 1))
        for factor, shift, mask in steps:
            number = number * factor + (bits >> shift & mask)
        text = str(number).zfill(scale + 1)
        return f"{sign}{text[:-scale]}.{text[-scale:]}" if scale else sign + text, offset + size

    return read


def format_packed_datetime(packed: int) -> str:
    """Format the bits of a DATETIME without its fraction."""
    return f"{_format_packed_date(packed >> 17)} {format_packed_time(packed & 0x1FFFF)}"


@functools.lru_cache(maxsize=4096)
def _format_packed_date(packed: int) -> str:
    year, month = divmod(packed >> 5, 13)
    return f"{year:04}-{_PAIRS[month]}-{_PAIRS[packed & 31]}"


def format_packed_time(packed: int) -> str:
    """Format the bits of a TIME without its sign and its fraction."""
    hours = packed >> 12
    return f"{_PAIRS[hours] if hours < 10 else hours}:{_PAIRS[packed >> 6 & 63]}:{_PAIRS[packed & 63]}"


def _format_timestamp(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(seconds))


def _build_time_reader(format_whole: Callable[[int], str], whole_bytes: int, digits: int) -> Reader:
    """A time is one big-endian number, with a byte for two digits of its fraction. Only TIMESTAMP has no sign."""
    fraction_bytes = (digits + 1) // 2
    size = whole_bytes + fraction_bytes
    shift = 8 * fraction_bytes
    is_timestamp = format_whole is _format_timestamp
    mask = (1 << shift) - 1
    zero = 0 if is_timestamp else 1 << 8 * size - 1

    def read(data: bytes, offset: int) -> tuple[str, int]:
        number = int.from_bytes(data[offset : offset + size]) - zero
        if number > 0:
            text = format_whole(number >> shift)
        elif number < 0:
            number = -number
            text = "-" + format_whole(number >> shift)
        else:
            text = format_packed_datetime(0) if is_timestamp else format_whole(0)
        return f"{text}.{str(number & mask).zfill(2 * fraction_bytes)[:digits]}" if digits else text, offset + size

    return read


def _read_date(data: bytes, offset: int) -> tuple[str, int]:
    packed = data[offset] | data[offset + 1] << 8 | data[offset + 2] << 16
    return f"{packed >> 9:04}-{_PAIRS[packed >> 5 & 15]}-{_PAIRS[packed & 31]}", offset + 3


def _format_old_time(number: int) -> str:
    digits = f"{abs(number):06}"
    sign = "-" if number < 0 else ""
    return f"{sign}{digits[:-4]}:{digits[-4:-2]}:{digits[-2:]}"


def _format_old_datetime(number: int) -> str:
    digits = f"{number // 10**6:08}"
    return f"{digits[:4]}-{digits[4:6]}-{digits[6:]} {_format_old_time(number % 10**6)}"


def _format_old_timestamp(seconds: int) -> str:
    return _format_timestamp(seconds) if seconds else format_packed_datetime(0)


_READERS: dict[int, Callable[[int], Reader]] = {
    TypeCode.FLOAT: lambda _: _build_struct_reader("<f"),
    TypeCode.DOUBLE: lambda _: _build_struct_reader("<d"),
    TypeCode.BIT: lambda size: _build_struct_reader(f"{size}s"),
    TypeCode.YEAR: lambda _: lambda data, offset: (data[offset] and 1900 + data[offset], offset + 1),
    TypeCode.DATE: lambda _: _read_date,
    TypeCode.TIME: functools.partial(_build_time_reader, format_packed_time, 3),
    TypeCode.DATETIME: functools.partial(_build_time_reader, format_packed_datetime, 5),
    TypeCode.TIMESTAMP: functools.partial(_build_time_reader, _format_timestamp, 4),
    TypeCode.OLD_TIME: lambda _: chain_reader(_build_integer_reader(3, signed=True), _format_old_time),
    TypeCode.OLD_DATETIME: lambda _: chain_reader(_build_struct_reader("<Q"), _format_old_datetime),
    TypeCode.OLD_TIMESTAMP: lambda _: chain_reader(_build_struct_reader("<I"), _format_old_timestamp),
}
"""A type -> what builds its reader from `LogType.size`."""

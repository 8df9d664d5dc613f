"""Encodes the values of records for another process: MessagePack, with an extension for each class that it lacks.

Decoding creates only objects of the classes that are named here, so the bytes may come from anywhere.
"""

import datetime as dt
import uuid
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

import msgspec
from msgspec.msgpack import Ext

from collect_node._data.exact_json import JsonText
from collect_node._plugin.data import Record

_PLAIN = frozenset({str, int, float, bool, bytes, type(None)})
_DECIMAL, _DATETIME, _DATE, _TIME, _DURATION, _UUID, _JSON, _INTEGER, _TEXT, FIRST_FREE_CODE = range(10)


def _pack_text(value: str) -> Any:
    if value.isascii():
        return str(value)
    try:
        return value.encode().decode()
    except UnicodeEncodeError:
        return Ext(_TEXT, value.encode(errors="surrogatepass"))


_PACKERS: dict[type, Callable[[Any], Any]] = {  # a subclass comes before its base
    type(None): lambda _: None,
    bool: bool,
    float: float,
    int: lambda value: int(value) if -(1 << 63) <= value < 1 << 64 else Ext(_INTEGER, b"%x" % value),
    JsonText: lambda value: Ext(_JSON, value.encode(errors="surrogatepass")),
    str: _pack_text,
    **dict.fromkeys((bytes, bytearray, memoryview), bytes),
    Decimal: lambda value: Ext(_DECIMAL, str(value).encode()),
    dt.datetime: lambda value: Ext(_DATETIME, value.isoformat().encode()),
    dt.date: lambda value: Ext(_DATE, value.isoformat().encode()),
    dt.time: lambda value: Ext(_TIME, value.isoformat().encode()),
    dt.timedelta: lambda value: Ext(_DURATION, b"%d" % (value // dt.timedelta.resolution)),
    uuid.UUID: lambda value: Ext(_UUID, value.bytes),
}
_UNPACKERS: dict[int, Callable[[bytes], Any]] = {
    _DECIMAL: lambda data: Decimal(data.decode()),
    _DATETIME: lambda data: dt.datetime.fromisoformat(data.decode()),
    _DATE: lambda data: dt.date.fromisoformat(data.decode()),
    _TIME: lambda data: dt.time.fromisoformat(data.decode()),
    _DURATION: lambda data: dt.timedelta(microseconds=int(data)),
    _UUID: lambda data: uuid.UUID(bytes=data),
    _JSON: lambda data: JsonText(data.decode(errors="surrogatepass")),
    _INTEGER: lambda data: int(data, 16),
    _TEXT: lambda data: data.decode(errors="surrogatepass"),
}


class ValueCodec:
    """Encodes anything that a record may hold. An object of a subclass arrives as its base, and a tuple as a list.

    A subclass adds classes by overriding `pack_other` and `unpack_value`, with codes from `FIRST_FREE_CODE` on.
    """

    def __init__(self) -> None:
        self._packers: dict[type, Callable[[Any], Any]] = {
            **_PACKERS,
            dict: self._pack_object,
            list: self._pack_list,
            tuple: self._pack_list,
        }

    def encode(self, value: Any) -> bytes:
        """Encode a value as MessagePack. Raises TypeError for a class that cannot be stored."""
        return msgspec.msgpack.encode(self.pack_value(value))

    def decode(self, data: Any, kind: Any = Any) -> Any:
        """Decode a buffer, and check it against the type `kind`. Raises ValueError."""
        return msgspec.msgpack.decode(data, type=kind, ext_hook=self.unpack_value)

    def pack_record(self, record: Record) -> dict[str, Any]:
        """A faster `pack_value`. MessagePack refuses the result if a field is a huge integer or invalid Unicode."""
        return {name: value if type(value) in _PLAIN else self.pack_value(value) for name, value in record.items()}

    def pack_value(self, value: Any) -> Any:
        """Return what MessagePack can encode. Raises TypeError."""
        return self._packers.get(type(value), self.pack_other)(value)

    def pack_other(self, value: Any) -> Any:
        """Pack a value whose own class is unknown. Raises TypeError."""
        for base, pack in self._packers.items():
            if isinstance(value, base):
                return pack(value)
        raise TypeError(f"a value of the class {type(value).__name__} cannot be stored")

    def unpack_value(self, code: int, data: memoryview) -> Any:
        """Return the value of an extension. Raises ValueError."""
        if code not in _UNPACKERS:
            raise ValueError(f"it has a value of the unknown kind {code}")
        return _UNPACKERS[code](bytes(data))

    def _pack_list(self, items: list[Any]) -> list[Any]:
        return list(map(self.pack_value, items))

    def _pack_object(self, fields: Mapping[Any, Any]) -> dict[Any, Any]:
        return {self._pack_key(name): self.pack_value(item) for name, item in fields.items()}

    def _pack_key(self, name: Any) -> Any:
        """Refuse a name with a lone surrogate, because an `Ext` cannot be a key."""
        packed = self.pack_value(name) if type(name) in _PLAIN else str(name)
        if isinstance(packed, Ext):
            raise TypeError("the name of a field is not Unicode")
        return packed

"""Keeps one segment, a part of a ledger, as a CRDT document: a flat map from keys to bytes.

The client id must be fresh for each process and document. If an id is reused after unsynced writes were lost,
replicas diverge for ever although their state vectors are equal (measured; y-crdt issue 361).

`parse_update` checks every update before the CRDT library sees it. The library panics on 0.5 % of mutated updates,
crashes on deep nesting, and 8 bytes can silence another client (y-crdt; measured). So only updates of the form
that this program writes are accepted (Yjs update format 1): one client; new entries of the root map `f`, each
with one byte string as its value; deletions only of that client's own entries that they replace.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from pycrdt import Doc, Map

ROOT = "f"


class MalformedUpdate(ValueError):
    """The update does not have the accepted form. Nothing was applied."""


class UpdateItem(NamedTuple):
    """One entry that a CRDT update writes to the map.

    Attributes:
        clock: The number of the entry among all entries of its client.
        key: The key, or None if the entry overwrites an earlier one and so has the same key.
        origin: The clock of the entry that it overwrites, or -1.

    """

    clock: int
    key: str | None
    origin: int
    value: bytes


class ParsedUpdate(NamedTuple):
    """The content of a CRDT update, which adds consecutive entries of one client.

    Attributes:
        client: The Yjs client id of the writer, or None for an empty update.
        first: The clock of the first new entry.
        entries: The number of new entries.

    """

    client: int | None
    first: int
    entries: int
    replaced: frozenset[int] = frozenset()
    """Clocks of the client's own entries that this update replaces. Only these may be deleted."""
    items: tuple[UpdateItem, ...] = ()


_EMPTY = ParsedUpdate(None, 0, 0)


class Document:
    """A map from keys to bytes, which replicas merge with the CRDT library Yrs.

    Args:
        client_id: A random 53-bit number that identifies this process's writes. It must never be used again.

    """

    __slots__ = ("_clients", "_doc", "_keys", "_map", "_subscription", "_update", "last_update")

    def __init__(self, client_id: int) -> None:
        self._doc: Doc[Any] = Doc(client_id=client_id)
        self._map: Map[Any] = self._doc.get(ROOT, type=Map)
        self._update: bytes = b""
        self._clients: dict[str, tuple[int, int]] = {}
        """Author -> its client id, and the clock at which its next update must begin."""
        self._keys: dict[str, set[str]] = {}
        """Keys by author. An author adds a key once and changes it by overwriting its own entry."""
        self.last_update: ParsedUpdate = _EMPTY
        """The parsed form of the last update that was written or merged."""
        self._subscription: Any = None

    def _on_update(self, event: Any) -> None:
        self._update = event.update

    def set(self, facts: Mapping[str, bytes], *, author: str) -> bytes:
        """Write all facts in one transaction and return the update that carries them."""
        if self._subscription is None:
            self._subscription = self._doc.observe(self._on_update)
        self._map.update(dict(facts))
        self._keys.setdefault(author, set()).update(facts)

        # Keep no reference to the update: it may hold the specs of 500 tasks.
        update = self._update
        self._update = b""
        parsed = self.last_update = parse_update(update)
        if parsed.client is not None:
            self._clients[author] = (parsed.client, parsed.first + parsed.entries)
        return update

    def apply_update(self, update: bytes, *, author: str) -> None:
        """Merge another author's next update. `last_update` then describes it.

        Raises MalformedUpdate, and applies nothing, if this program cannot have written the update or if it does not
        continue where the author's last one ended.
        """
        parsed = parse_update(update)
        if parsed.client is None:
            self.last_update = parsed
            return

        client, clock = self._clients.get(author, (parsed.client, 0))
        if client != parsed.client or clock != parsed.first:
            raise MalformedUpdate(f"client {parsed.client} clock {parsed.first}; expected {client} clock {clock}")
        if any(other[0] == client for name, other in self._clients.items() if name != author):
            raise MalformedUpdate(f"client {client} is another author's")

        new_keys = [item.key for item in parsed.items if item.key is not None]
        keys = self._keys.setdefault(author, set())
        if len(new_keys) != len(set(new_keys)) or not keys.isdisjoint(new_keys):
            raise MalformedUpdate("puts a key in twice")

        try:
            self._doc.apply_update(update)
        except BaseException as error:  # a panic of the library derives from BaseException
            if isinstance(error, KeyboardInterrupt | SystemExit):
                raise
            raise MalformedUpdate(f"the library refused the update: {error}") from None

        self.last_update = parsed
        keys.update(new_keys)
        self._clients[author] = (client, parsed.first + parsed.entries)

    def take_last_update(self) -> ParsedUpdate:
        """Return `last_update` and reset it, because it holds a copy of each value of the update."""
        parsed = self.last_update
        self.last_update = _EMPTY
        return parsed

    def close(self) -> None:
        """Release the CRDT library's memory for this document.

        The garbage collector cannot do that: the library and this object refer to each other, in a cycle that it cannot
        see.
        """
        if self._subscription is not None:
            self._doc.unobserve(self._subscription)

    def get(self, key: str) -> bytes | None:
        value = self._map.get(key)
        return None if value is None else bytes(value)

    def __len__(self) -> int:
        return len(self._map)

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield all facts, in key order."""
        return ((key, bytes(self._map[key])) for key in sorted(self._map.keys()))


_NEW_KEY = 0x28
"""The first byte of a Yjs entry that adds a key: it names its parent and key (0x20), and its content is Any (8)."""
_OVERWRITE = 0xA8
"""The first byte of a Yjs entry that overwrites a key: `_NEW_KEY` plus the flag for an origin (0x80).

The origin is the client's own earlier entry, which supplies the parent and the key.
"""
_ROOT_PARENT = bytes([1, len(ROOT)]) + ROOT.encode()
"""The parent of an entry: a root type (1), and its name."""
_ONE_BYTE_STRING = bytes([1, 116])
"""The content of an entry: one value, whose lib0 `Any` type is a byte string (116)."""
_MAX_VARINT = 9
"""The most bytes that a variable-length integer may have. That is enough for 63 bits."""
MAX_KEYS = 4096


def parse_update(update: bytes) -> ParsedUpdate:
    """Parse and validate an update. Raises MalformedUpdate if this program cannot have written it."""
    reader = _Reader(update)
    clients = reader.read_varint()
    if clients > 1:
        raise MalformedUpdate(f"{clients} clients in one update")
    parsed = _parse_structs(reader) if clients else _EMPTY
    _check_delete_set(reader, parsed)
    if reader.offset != reader.end:
        raise MalformedUpdate("bytes after the end")
    return parsed


class _Reader:
    __slots__ = ("data", "end", "offset")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0
        self.end = len(data)

    def read_byte(self) -> int:
        if self.offset >= self.end:
            raise MalformedUpdate("update ends early")
        self.offset += 1
        return self.data[self.offset - 1]

    def accept_bytes(self, expected: bytes) -> bool:
        """Skip these bytes if they come next, and return whether they did."""
        end = self.offset + len(expected)
        if self.data[self.offset : end] != expected:
            return False
        self.offset = end
        return True

    def read_varint(self) -> int:
        value = shift = 0
        for part in self.data[self.offset : self.offset + _MAX_VARINT]:
            self.offset += 1
            value |= (part & 0x7F) << shift
            if part < 0x80:
                return value
            shift += 7
        raise MalformedUpdate("number too large" if shift == 7 * _MAX_VARINT else "update ends early")

    def read_bytes(self) -> bytes:
        size = self.read_varint()
        start = self.offset
        if size > self.end - start:
            raise MalformedUpdate("length beyond the end")
        self.offset = start + size
        return self.data[start : self.offset]


def _parse_structs(reader: _Reader) -> ParsedUpdate:
    """Parse the entries of the update's only client. Yjs calls them structs. Raises MalformedUpdate."""
    count = reader.read_varint()
    client = reader.read_varint()
    first = reader.read_varint()
    if not 0 < count <= MAX_KEYS:
        raise MalformedUpdate(f"{count} entries in one update")

    replaced: set[int] = set()
    items: list[UpdateItem] = []
    for clock in range(first, first + count):
        info = reader.read_byte()
        key = None
        origin = -1
        if info == _NEW_KEY:
            if not reader.accept_bytes(_ROOT_PARENT):
                raise MalformedUpdate("entry outside the root map")
            key = _decode_key(reader.read_bytes())
        elif info == _OVERWRITE:
            is_own_entry = reader.read_varint() == client
            if is_own_entry:
                origin = reader.read_varint()
            if not is_own_entry or origin >= clock:
                raise MalformedUpdate("overwrites another client's entry")
            replaced.add(origin)
        else:
            raise MalformedUpdate(f"entry of kind {info}")

        if not reader.accept_bytes(_ONE_BYTE_STRING):
            raise MalformedUpdate("value is not one byte string")
        items.append(UpdateItem(clock, key, origin, reader.read_bytes()))
    return ParsedUpdate(client, first, count, frozenset(replaced), tuple(items))


def _check_delete_set(reader: _Reader, parsed: ParsedUpdate) -> None:
    clients = reader.read_varint()
    if clients == 0:
        return
    if clients > 1 or reader.read_varint() != parsed.client:
        raise MalformedUpdate("deletes another client's entries")
    for _ in range(reader.read_varint()):
        clock = reader.read_varint()
        length = reader.read_varint()
        if not 0 < length <= len(parsed.replaced) or not parsed.replaced.issuperset(range(clock, clock + length)):
            raise MalformedUpdate("deletes what it does not replace")


def _decode_key(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise MalformedUpdate("a key is not UTF-8") from None

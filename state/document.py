"""Keeps one segment as a CRDT document: a flat map from keys to bytes.

The client id must be fresh for each process and document. If an id is reused after unsynced writes were lost,
replicas diverge for ever although their state vectors are equal (measured; y-crdt issue 361).

`inspect` checks every update before the CRDT library sees it. The library panics on 0.5 % of mutated updates,
crashes on deep nesting, and 8 bytes can silence another client (y-crdt; measured). So only updates of the form
that this program writes are accepted (Yjs update format 1): one client; new entries of the root map `f`, each
with one byte string as its value; deletions only of that client's own entries that they replace.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from pycrdt import Doc, Map

ROOT = "f"
_ROOT_BYTES = ROOT.encode()


class Malformed(ValueError):
    """The update does not have the accepted form. Nothing was applied."""


class Item(NamedTuple):
    """One entry. If `key` is None, it replaces the client's entry at clock `origin` and has the same key."""

    clock: int
    key: str | None
    origin: int
    value: bytes


class Shape(NamedTuple):
    """What an update does: it adds entries `first..first + entries - 1` to one client's clock. An empty update
    has no `client`.
    """

    client: int | None
    first: int
    entries: int
    replaced: frozenset[int] = frozenset()
    """Clocks of the client's own entries that this update replaces. Only these may be deleted."""
    items: tuple[Item, ...] = ()


_EMPTY = Shape(None, 0, 0)


class Document:
    """A flat map, merged by Yrs. client_id: a random 53-bit number of this process."""

    __slots__ = ("_clients", "_doc", "_keys", "_map", "_subscription", "_update", "shape")

    def __init__(self, client_id: int) -> None:
        self._doc: Doc[Any] = Doc(client_id=client_id)
        self._map: Map[Any] = self._doc.get(ROOT, type=Map)
        self._update: bytes = b""
        self._clients: dict[str, tuple[int, int]] = {}
        self._keys: dict[str, set[str]] = {}
        """Keys by author. An author adds a key once and changes it by overwriting its own entry."""
        self.shape: Shape = _EMPTY
        """The shape of the last update that was written or merged."""
        self._subscription: Any = None

    def _on_update(self, event: Any) -> None:
        self._update = event.update

    def set(self, facts: Mapping[str, bytes], *, author: str) -> bytes:
        """Writes all facts in one transaction and returns the update that carries them."""
        if self._subscription is None:
            self._subscription = self._doc.observe(self._on_update)
        with self._doc.transaction():
            for key, value in facts.items():
                self._map[key] = value
        self._keys.setdefault(author, set()).update(facts)
        update, self._update = self._update, b""  # it may hold the specs of 500 tasks
        shape = self.shape = inspect(update)
        if shape.client is not None:
            self._clients[author] = (shape.client, shape.first + shape.entries)
        return update

    def apply(self, update: bytes, *, author: str) -> None:
        """Merges another author's next update. `shape` then describes it.

        Raises Malformed, and applies nothing, if this program cannot have written the update or if it does not
        continue where the author's last one ended.
        """
        shape = inspect(update)
        if shape.client is None:
            self.shape = shape
            return
        client, clock = self._clients.get(author, (shape.client, 0))
        if client != shape.client or clock != shape.first:
            raise Malformed(f"client {shape.client} clock {shape.first}; expected {client} clock {clock}")
        if any(other[0] == client for name, other in self._clients.items() if name != author):
            raise Malformed(f"client {client} is another author's")
        fresh = [item.key for item in shape.items if item.key is not None]
        keys = self._keys.setdefault(author, set())
        if len(fresh) != len(set(fresh)) or not keys.isdisjoint(fresh):
            raise Malformed("puts a key in twice")
        try:
            self._doc.apply_update(update)
        except BaseException as error:  # a panic of the library derives from BaseException
            if isinstance(error, KeyboardInterrupt | SystemExit):
                raise
            raise Malformed(f"the library refused the update: {error}") from None
        self.shape = shape
        keys.update(fresh)
        self._clients[author] = (client, shape.first + shape.entries)

    def take_shape(self) -> Shape:
        """Returns `shape` and resets it, because it holds a copy of each value of the update."""
        shape, self.shape = self.shape, _EMPTY
        return shape

    def close(self) -> None:
        """Releases the library's memory. The library and this object refer to each other, which the garbage
        collector cannot see.
        """
        if self._subscription is not None:
            self._doc.unobserve(self._subscription)

    def get(self, key: str) -> bytes | None:
        value = self._map.get(key)
        return None if value is None else bytes(value)

    def __len__(self) -> int:
        return len(self._map)

    def items(self) -> Iterator[tuple[str, bytes]]:
        """All facts, in key order."""
        for key in sorted(self._map.keys()):
            yield key, bytes(self._map[key])


_NEW_KEY = 0x28
"""parentSub present (0x20), content Any (8), no origin: the entry names its parent."""
_OVERWRITE = 0xA8
"""The same with an origin (0x80): the client's own earlier value, which gives parent and key."""
_BYTES = 116
"""lib0 `Any`: a byte string."""
_MAX_VARINT = 9
"""Bytes of a number of 63 bits."""
MAX_KEYS = 4096


def inspect(update: bytes) -> Shape:
    """Returns the shape of an acceptable update. Raises Malformed for any other."""
    reader = _Reader(update)
    clients = reader.varint()
    if clients > 1:
        raise Malformed(f"{clients} clients in one update")
    shape = _structs(reader) if clients else _EMPTY
    _deletes(reader, shape)
    if reader.at != reader.end:
        raise Malformed("bytes after the end")
    return shape


class _Reader:
    __slots__ = ("at", "data", "end")

    def __init__(self, data: bytes) -> None:
        self.data, self.at, self.end = data, 0, len(data)

    def byte(self) -> int:
        if self.at >= self.end:
            raise Malformed("update ends early")
        self.at += 1
        return self.data[self.at - 1]

    def varint(self) -> int:
        value = shift = 0
        for part in self.data[self.at : self.at + _MAX_VARINT]:
            self.at += 1
            value |= (part & 0x7F) << shift
            if part < 0x80:
                return value
            shift += 7
        raise Malformed("number too large" if shift == 7 * _MAX_VARINT else "update ends early")

    def skip(self) -> bytes:
        size = self.varint()
        start = self.at
        if size > self.end - start:
            raise Malformed("length beyond the end")
        self.at = start + size
        return self.data[start : self.at]


def _structs(reader: _Reader) -> Shape:
    count, client, first = reader.varint(), reader.varint(), reader.varint()
    if not 0 < count <= MAX_KEYS:
        raise Malformed(f"{count} entries in one update")
    replaced: set[int] = set()
    items: list[Item] = []
    for clock in range(first, first + count):
        info, key, origin = reader.byte(), None, -1
        if info == _NEW_KEY:
            if reader.byte() != 1 or reader.skip() != _ROOT_BYTES:
                raise Malformed("entry outside the root map")
            key = _text(reader.skip())
        elif info == _OVERWRITE:
            if reader.varint() != client or (origin := reader.varint()) >= clock:
                raise Malformed("overwrites another client's entry")
            replaced.add(origin)
        else:
            raise Malformed(f"entry of kind {info}")
        if reader.varint() != 1 or reader.byte() != _BYTES:
            raise Malformed("value is not one byte string")
        items.append(Item(clock, key, origin, reader.skip()))
    return Shape(client, first, count, frozenset(replaced), tuple(items))


def _deletes(reader: _Reader, shape: Shape) -> None:
    clients = reader.varint()
    if clients == 0:
        return
    if clients > 1 or reader.varint() != shape.client:
        raise Malformed("deletes another client's entries")
    for _ in range(reader.varint()):
        clock, length = reader.varint(), reader.varint()
        if not 0 < length <= len(shape.replaced) or not shape.replaced.issuperset(range(clock, clock + length)):
            raise Malformed("deletes what it does not replace")


def _text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise Malformed("a key is not UTF-8") from None

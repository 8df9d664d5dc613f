"""The roster: public keys, last known addresses and revocations of all members.

Two entries of one key merge as a lattice join: every holder gets the same roster, in whatever order and however
often entries are merged. The facts are those of the larger boot; of equal boots, those of the larger tuple. The
number of verdicts is the larger one. The first verdict revokes a node, the second readmits it, and so on, so no
older entry undoes a verdict. Revoked entries stay on the roster as the revocation list. Members that were away
receive them like all other entries.

Readers on other threads (the ZAP handler, the bulk plane) read an immutable view that is replaced as a whole.
Writers take a lock. Listeners run on the writing thread, after the view was replaced.
"""

import hashlib
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec

from collect_node._data.nesting import check_packed_depth
from collect_node.platform.files import path_exists
from gossip.identity import NodeId, derive_node_id
from node.base.address import BadAddress, split_address
from node.security.keys import KEY_LENGTH
from state.storage.durable import replace_file

ROSTER_FILE = "roster"
VERSION = 1
MAX_ENTRIES = 4096
BUCKETS = 16
MAX_NAME_LENGTH = 63
MAX_BOOT = 1 << 31
_Z85 = re.compile(rb"[0-9a-zA-Z.\-:+=^!/*?&<>()\[\]{}@%%$#]{%d}" % KEY_LENGTH)


class BadRoster(Exception):
    """The data or entry is not valid for a roster. Nothing was changed."""


class RosterEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One member. `boot`: the boot in which it stated the other facts. Addresses are `host:port`, "" if unknown.

    `verdicts`: how often the node was revoked or readmitted; odd means revoked. A revoked entry with 0 verdicts
    comes from a version that did not count them.
    """

    public_key: bytes
    boot: int = 0
    name: str = ""
    gossip: str = ""
    bulk: str = ""
    join: str = ""
    revoked: bool = False
    verdicts: int = 0

    @property
    def id(self) -> NodeId:
        return derive_node_id(self.public_key)

    def merge(self, other: "RosterEntry") -> "RosterEntry":
        """Merge with another entry of the same key."""
        later = max(self, other, key=lambda e: (e.boot, e.name, e.gossip, e.bulk, e.join))
        return later.with_verdicts(max(self.verdict_count, other.verdict_count))

    @property
    def verdict_count(self) -> int:
        """The number of verdicts. A revocation by a version that did not count them is 1."""
        return max(self.verdicts, int(self.revoked))

    def with_verdicts(self, verdicts: int) -> "RosterEntry":
        """Return the same facts with this number of verdicts."""
        return msgspec.structs.replace(self, revoked=verdicts % 2 == 1, verdicts=verdicts)

    def validate(self) -> None:
        """Raise BadRoster if a value is out of bounds, or an address is malformed."""
        has_valid_key = _Z85.fullmatch(self.public_key) is not None
        has_valid_name = len(self.name) <= MAX_NAME_LENGTH and self.name.isprintable()
        has_valid_counts = 0 <= self.boot < MAX_BOOT and 0 <= self.verdicts < MAX_BOOT
        if not (has_valid_key and has_valid_name and has_valid_counts):
            raise BadRoster("an entry has a key, boot, name or number of verdicts out of bounds")

        try:
            for address in filter(None, (self.gossip, self.bulk, self.join)):
                split_address(address)
        except BadAddress as error:
            raise BadRoster(f"entry {self.id}: {error}") from error


class _RosterFile(msgspec.Struct, array_like=True):
    version: int
    entries: list[RosterEntry]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_RosterFile).decode


@dataclass(frozen=True)
class RosterView:
    """An immutable state of the roster."""

    entries: Mapping[NodeId, RosterEntry]

    @cached_property
    def keys(self) -> Mapping[NodeId, bytes]:
        """Public keys of the nodes that may speak."""
        return {id_: entry.public_key for id_, entry in self.entries.items() if not entry.revoked}

    @cached_property
    def admitted(self) -> Mapping[bytes, NodeId]:
        return {key: id_ for id_, key in self.keys.items()}

    @cached_property
    def digests(self) -> tuple[bytes, ...]:
        """One digest (8 bytes) for each bucket. A bucket has the ids that begin with the same hex digit."""
        hashes = [hashlib.blake2b(digest_size=8) for _ in range(BUCKETS)]
        for id_ in sorted(self.entries):
            hashes[get_roster_bucket(id_)].update(_encode(self.entries[id_]))
        return tuple(digest.digest() for digest in hashes)


def get_roster_bucket(node: NodeId) -> int:
    return int(node[0], 16)


RosterListener = Callable[[frozenset[NodeId]], None]


class Roster:
    """All members known to this node. Only grows; thread-safe. `path`: where `save` writes it."""

    def __init__(self, entries: Iterable[RosterEntry] = (), *, path: Path | None = None) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._saving = threading.Lock()
        self._listeners: tuple[RosterListener, ...] = ()
        self.view = RosterView({})
        self.merge_entries(entries)

    @classmethod
    def load(cls, path: Path) -> "Roster":
        """Read the roster at `path`; it is empty if there is no file. Raises BadRoster, which names the file."""
        if not path_exists(path):
            return cls(path=path)
        try:
            return cls(decode_roster(path.read_bytes()), path=path)
        except BadRoster as error:
            raise BadRoster(
                f"{path} is damaged ({error}): remove it, and the node fetches the roster from other members"
            ) from error

    def save(self) -> None:
        """Write the roster to its path. Durable on return."""
        if self._path is None:
            raise ValueError("this roster has no path")
        with self._saving:
            replace_file(self._path, self.encode())

    @property
    def keys(self) -> Mapping[NodeId, bytes]:
        """Public keys of the nodes that may speak. Immutable, so any thread may read it."""
        return self.view.keys

    def find_admitted_node(self, public_key: bytes) -> NodeId | None:
        """Return the node with this public key, or None if it may not speak."""
        return self.view.admitted.get(public_key)

    def get_entry(self, node: NodeId) -> RosterEntry | None:
        return self.view.entries.get(node)

    def list_entries(self) -> list[RosterEntry]:
        """Return all entries, sorted by id."""
        return [entry for _, entry in sorted(self.view.entries.items())]

    def merge_entries(self, entries: Iterable[RosterEntry]) -> frozenset[NodeId]:
        """Merge entries. Returns the ids that changed. Raises BadRoster, and then changes nothing."""
        with self._lock:
            by_id = dict(self.view.entries)
            changed = set()
            for entry in entries:
                entry.validate()
                known = by_id.get(entry.id)
                after = (known or entry).merge(entry)
                if after != known:
                    by_id[entry.id] = after
                    changed.add(entry.id)
            if len(by_id) > MAX_ENTRIES:
                raise BadRoster(f"a roster holds at most {MAX_ENTRIES} nodes")
            if changed:
                self.view = RosterView(by_id)
        return self._notify_listeners(changed)

    def _notify_listeners(self, changed: set[NodeId]) -> frozenset[NodeId]:
        if changed:
            for listener in self._listeners:
                listener(frozenset(changed))
        return frozenset(changed)

    def apply_self_reports(self, entries: Iterable[RosterEntry]) -> frozenset[NodeId]:
        """Accept what nodes state about themselves, even if others have reported facts of a later boot.

        Returns the ids that changed. Undoes no verdict.
        """
        with self._lock:
            by_id = dict(self.view.entries)
            changed = set()
            for entry in entries:
                known = by_id.get(entry.id)
                if known is not None and entry.boot < known.boot:
                    entry.validate()
                    by_id[entry.id] = entry.with_verdicts(max(known.verdict_count, entry.verdict_count))
                    changed.add(entry.id)
            if changed:
                self.view = RosterView(by_id)
        return self._notify_listeners(changed)

    def revoke_node(self, node: NodeId) -> bool:
        """Refuse this node from now on. False if it is unknown or already revoked."""
        return self.set_node_revoked(node, revoked=True)

    def set_node_revoked(self, node: NodeId, *, revoked: bool) -> bool:
        """Revoke or readmit a node. False if it is unknown, or already in that state."""
        known = self.get_entry(node)
        if known is None or known.revoked == revoked:
            return False
        return bool(self.merge_entries([known.with_verdicts(known.verdict_count + 1)]))

    def list_revoked_entries(self) -> list[RosterEntry]:
        """Return the revocation list, by id."""
        return [entry for entry in self.list_entries() if entry.revoked]

    def encode(self) -> bytes:
        return _encode(_RosterFile(VERSION, self.list_entries()))

    def compute_digest(self) -> bytes:
        """Return 16 bytes that are equal for equal rosters."""
        return hashlib.blake2b(b"".join(self.view.digests), digest_size=16).digest()

    def subscribe(self, listener: RosterListener) -> Callable[[], None]:
        """Call `listener` with the ids that change. Returns a function that ends this."""
        with self._lock:
            self._listeners = (*self._listeners, listener)

        def unsubscribe() -> None:
            with self._lock:
                self._listeners = tuple(other for other in self._listeners if other is not listener)

        return unsubscribe


def decode_roster(data: bytes) -> list[RosterEntry]:
    """Return the entries of an encoded roster, unchecked. Raises BadRoster."""
    try:
        check_packed_depth(data)
        file = _decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadRoster(f"not a roster: {error}") from error
    if file.version != VERSION:
        raise BadRoster(f"a roster of version {file.version}; this node knows version {VERSION}")
    return file.entries

"""Shared records: small records that every member holds, such as join tokens and access tokens.

A kind of record says how two copies merge. The merge is a lattice join: every holder gets the same records, in whatever
order and however often copies arrive. A withdrawal stays, so no older copy undoes it.

`SharedRecords` holds all records of one kind, and writes them to a file. `node.mesh.membership.roster_sync` sends
changes to all live members at once, and compares the records with those of a member that was away.

A later version may add fields to a record. This one keeps them: it stores and sends such a record as it has arrived,
and if it changes the record, the unknown fields of the top level stay. It cannot merge those fields, so a new field
must get its value when the record is created, or together with a field that the previous version knows.

Records change on the membership loop. Any thread may read them.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import GenericAlias
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, Self, TypeVar

import msgspec

from collect_node._data.nesting import check_packed_depth
from collect_node.platform.files import path_exists
from node.security.roster import BadRoster
from state.storage.durable import replace_file

VERSION = 1
MAX_UNKNOWN_BYTES = 4096
"""The most bytes of unknown fields that a record keeps, so that it still fits into a message."""


class SharedRecord(Protocol):
    """A msgspec struct. Copies with the same key merge."""

    @property
    def key(self) -> bytes: ...

    def merge(self, other: Self) -> Self:
        """Merge with another copy."""

    def validate(self, now: float, /) -> None:
        """Raise BadRoster if a value is out of bounds."""

    @property
    def kept_until(self) -> float:
        """Unix time at which all members forget it. A withdrawal must not change it: some may have missed that."""


R = TypeVar("R", bound=SharedRecord)
_encode = msgspec.msgpack.Encoder().encode


class _ExtendedRecord(NamedTuple):
    """A record with unknown fields. `encoded`: as it has arrived."""

    record: Any
    encoded: bytes

    def encode_successor(self, successor: Any) -> bytes:
        """Encode a later copy of the record, with the unknown fields of this one."""
        if successor == self.record:
            return self.encoded
        fields = msgspec.msgpack.decode(self.encoded)
        if isinstance(fields, list):
            known = msgspec.structs.astuple(successor)
            return _encode([*known, *fields[len(known) :]])
        unknown = {name: value for name, value in fields.items() if name not in successor.__struct_encode_fields__}
        return _encode(msgspec.msgpack.decode(_encode(successor)) | unknown)


class SharedRecords(Generic[R]):
    """The records of one kind. `path`: where `save` writes them.

    `name`: the kind's name in protocol messages. `label`: its name for users. `max_records`: the limit of `add`. Copies
    from other members always merge, or two halves of a mesh could not become one again.
    """

    name: ClassVar[str]
    label: ClassVar[str]
    file: ClassVar[str]
    """The name of its file in the data directory."""
    record_type: ClassVar[type[Any]]
    max_records: ClassVar[int]
    backed_up: ClassVar[bool] = False
    """Whether a backup has these records, and may bring them into another mesh."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._records: Mapping[bytes, R] = {}
        self._extended: Mapping[bytes, _ExtendedRecord] = {}
        """By key, the records that have arrived with fields which this version does not know."""
        self._next_expiry = math.inf
        """No record is forgotten before this Unix time."""
        self._saved: tuple[Mapping[bytes, object], ...] = ({}, {})
        """What the file holds. A change replaces these mappings, and never alters them."""

    @classmethod
    def load(cls, path: Path, now: float) -> Self:
        """Read the records at `path`; there are none if there is no file. Raises BadRoster for a damaged file."""
        store = cls(path)
        if path_exists(path):
            try:
                _, records = msgspec.msgpack.decode(path.read_bytes(), type=tuple[int, msgspec.Raw])
                store.merge_encoded_records(records, now)
            except (msgspec.MsgspecError, RecursionError, BadRoster) as error:
                raise BadRoster(
                    f"{path} is damaged ({error}): remove it, and the node fetches the {cls.label} from other members"
                ) from error
        store._saved = (store._records, store._extended)
        return store

    def save(self) -> None:
        """Write the records durably, if they have changed."""
        current = (self._records, self._extended)
        if self._path is not None and current != self._saved:
            replace_file(self._path, self.encode())
            self._saved = current

    def add(self, record: R, now: float) -> None:
        """Take a new record. Raises BadRoster if there are too many."""
        may_be_full = len(self._records) >= self.max_records  # cheaper than listing those that are still retained
        if may_be_full and len(self.list_records(now)) >= self.max_records:
            raise BadRoster(
                f"there are {self.max_records} {self.label} already: wait until one is forgotten, "
                "a week after its expiry"
            )
        self.merge_records([record], now)

    def merge_records(self, records: Iterable[R], now: float) -> list[R]:
        """Merge copies. Returns the records that changed. Raises BadRoster, and then changes nothing."""
        by_key = dict(self._records)
        next_expiry = self._next_expiry
        if now >= next_expiry:
            by_key = {key: record for key, record in by_key.items() if now < record.kept_until}
            next_expiry = min((record.kept_until for record in by_key.values()), default=math.inf)

        changed = []
        for record in records:
            record.validate(now)
            known = by_key.get(record.key)
            after = (known or record).merge(record)
            after.validate(now)
            if now < after.kept_until and after != known:
                by_key[record.key] = after
                changed.append(after)
                next_expiry = min(next_expiry, after.kept_until)
        self._records = by_key
        self._next_expiry = next_expiry
        return changed

    def merge_encoded_records(self, records: bytes, now: float) -> list[R]:
        """Merge an encoded list. Returns the records that changed. Raises BadRoster, and then changes nothing."""
        try:
            check_packed_depth(records)
            decoded = msgspec.msgpack.decode(records, type=GenericAlias(list, self.record_type))
            encoded = msgspec.msgpack.decode(records, type=list[msgspec.Raw])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BadRoster(f"not {self.label}: {error}") from error
        changed = self.merge_records(decoded, now)
        self._keep_unknown_fields(map(_ExtendedRecord, decoded, map(bytes, encoded)))
        return changed

    def _keep_unknown_fields(self, copies: Iterable[_ExtendedRecord]) -> None:
        """Remember the copies that are longer than this version would encode them, after they have been merged."""

        def rank_copy(copy: _ExtendedRecord) -> tuple[bool, int, bytes]:
            """Prefer the copy that has won the merge. Among equal ones, all members choose the same."""
            return copy.record == self._records[copy.record.key], len(copy.encoded), copy.encoded

        extended = {key: copy for key, copy in self._extended.items() if key in self._records}
        for copy in copies:
            key = copy.record.key
            unknown_bytes = len(copy.encoded) - len(_encode(copy.record))
            if key in self._records and 0 < unknown_bytes <= MAX_UNKNOWN_BYTES:
                extended[key] = max(copy, extended.get(key, copy), key=rank_copy)
        self._extended = extended

    def restore_fields(self, records: Iterable[R]) -> list[R | msgspec.Raw]:
        """Return the records in the form to encode, which has the fields that this version does not know."""
        extended = self._extended
        if not extended:
            return list(records)
        return [
            msgspec.Raw(extended[record.key].encode_successor(record)) if record.key in extended else record
            for record in records
        ]

    def get(self, key: bytes) -> R | None:
        return self._records.get(key)

    def list_records(self, now: float) -> list[R]:
        """Return all records that are still retained, in the order in which their retention ends."""
        records = [record for record in self._records.values() if now < record.kept_until]
        return sorted(records, key=lambda record: (record.kept_until, record.key))

    def encode(self) -> bytes:
        records = self._records
        return _encode((VERSION, self.restore_fields(map(records.__getitem__, sorted(records)))))

    def compute_digest(self, now: float) -> bytes:
        """Return 16 bytes that are equal for equal records."""
        return hashlib.blake2b(_encode(self.restore_fields(self.list_records(now))), digest_size=16).digest()

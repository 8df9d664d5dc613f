"""The commons: small records that every member holds, such as join tokens and access tokens.

A kind of record says how two copies merge. The merge is a lattice join: every holder gets the same records, in whatever
order and however often copies arrive. A withdrawal stays, so no older copy undoes it.

`Commons` holds all records of one kind, and writes them to a file. `node.membership.roster_sync` sends changes to all
live members at once, and compares the records with those of a member that was away.

Records change on the membership loop. Any thread may read them.
"""

import hashlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import GenericAlias
from typing import Any, ClassVar, Generic, Protocol, Self, TypeVar

import msgspec

from node.security.roster import BadRoster
from state.storage.durable import replace_file

VERSION = 1


class Record(Protocol):
    """A msgspec struct. Copies with the same key merge."""

    @property
    def key(self) -> bytes: ...

    def joined(self, other: Self) -> Self:
        """Merge with another copy."""

    def check(self, now: float, /) -> None:
        """Raise BadRoster if a value is out of bounds."""

    @property
    def kept_until(self) -> float:
        """Unix time at which all members forget it. A withdrawal must not change it: some may have missed that."""


R = TypeVar("R", bound=Record)
_encode = msgspec.msgpack.Encoder().encode


class Commons(Generic[R]):
    """The records of one kind. `path`: where `save` writes them.

    `name`: the kind's name in protocol messages. `about`: its name for users. `most`: how many records `add`
    allows. Copies from other members always merge, or two halves of a mesh could not become one again.
    """

    name: ClassVar[str]
    about: ClassVar[str]
    file: ClassVar[str]
    """The name of its file in the data directory."""
    kind: ClassVar[type[Any]]
    most: ClassVar[int]
    backed_up: ClassVar[bool] = False
    """Whether a backup has these records, and may bring them into another mesh."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._held: Mapping[bytes, R] = {}

    @classmethod
    def load(cls, path: Path, now: float) -> Self:
        """Read the records at `path`; there are none if there is no file. Raises BadRoster for a damaged file."""
        made = cls(path)
        if path.exists():
            try:
                _, records = msgspec.msgpack.decode(path.read_bytes(), type=tuple[int, msgspec.Raw])
                made.merge(records, now)
            except (msgspec.MsgspecError, RecursionError, BadRoster) as error:
                raise BadRoster(
                    f"{path} is damaged ({error}): remove it, and the node fetches the {cls.about} from other members"
                ) from error
        return made

    def save(self) -> None:
        """Durable on return."""
        if self._path is not None:
            replace_file(self._path, self.encode())

    def add(self, record: R, now: float) -> None:
        """Take a new record. Raises BadRoster if there are too many."""
        if len(self.all(now)) >= self.most:
            raise BadRoster(
                f"there are {self.most} {self.about} already: wait until one is forgotten, a week after its expiry"
            )
        self.join([record], now)

    def join(self, records: Iterable[R], now: float) -> list[R]:
        """Merge copies. Returns the records that changed. Raises BadRoster, and then changes nothing."""
        held = {key: record for key, record in self._held.items() if now < record.kept_until}
        changed = []
        for record in records:
            record.check(now)
            known = held.get(record.key)
            after = (known or record).joined(record)
            after.check(now)
            if now < after.kept_until and after != known:
                held[record.key] = after
                changed.append(after)
        self._held = held
        return changed

    def merge(self, records: bytes, now: float) -> list[R]:
        """Merge an encoded list. Returns the records that changed. Raises BadRoster, and then changes nothing."""
        try:
            decoded = msgspec.msgpack.decode(records, type=GenericAlias(list, self.kind))
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BadRoster(f"not {self.about}: {error}") from error
        return self.join(decoded, now)

    def get(self, key: bytes) -> R | None:
        return self._held.get(key)

    def all(self, now: float) -> list[R]:
        """All records that are not forgotten yet, in the order in which they will be."""
        found = [record for record in self._held.values() if now < record.kept_until]
        return sorted(found, key=lambda record: (record.kept_until, record.key))

    def encode(self) -> bytes:
        return _encode((VERSION, [record for _, record in sorted(self._held.items())]))

    def digest(self, now: float) -> bytes:
        """16 bytes; equal for equal records."""
        return hashlib.blake2b(_encode(self.all(now)), digest_size=16).digest()

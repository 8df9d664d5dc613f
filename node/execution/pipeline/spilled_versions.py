"""Keeps the versions of the keys that `versions` has no memory for, in a temporary database."""

import sqlite3
import weakref
from collections.abc import Mapping, Sequence
from decimal import Decimal

from collect_node._data.ordering import SortKey
from collect_node.grouping import chunk_by_count

MAX_PARAMETERS = 900
"""The keys in one query. SQLite before 3.32 takes at most 999 parameters."""


class SpilledVersions:
    """Maps the keys of rows to their newest versions. The database is deleted together with this object.

    A version is a number or an instant. Both are stored as exact decimals, which compare with any other number.
    """

    def __init__(self) -> None:
        self._db = sqlite3.connect("", check_same_thread=False)  # the garbage collector may close it
        self._db.execute("CREATE TABLE versions (key TEXT PRIMARY KEY, domain INTEGER, version TEXT) WITHOUT ROWID")
        weakref.finalize(self, self._db.close)

    def read_versions(self, keys: Sequence[tuple[str, ...]]) -> dict[tuple[str, ...], SortKey | None]:
        """Return the versions of those keys that have been written."""
        spelled = {ascii(key): key for key in keys}
        versions: dict[tuple[str, ...], SortKey | None] = {}
        for chunk in chunk_by_count(list(spelled), MAX_PARAMETERS):
            query = f"SELECT * FROM versions WHERE key IN ({', '.join('?' * len(chunk))})"  # noqa: S608 -- marks
            for text, domain, version in self._db.execute(query, chunk):
                versions[spelled[text]] = None if domain is None else (domain, Decimal(version))
        return versions

    def write_versions(self, versions: Mapping[tuple[str, ...], SortKey | None]) -> None:
        rows = (
            (ascii(key), version[0], str(Decimal(version[1]))) if version else (ascii(key), None, None)
            for key, version in versions.items()
        )
        self._db.executemany("INSERT OR REPLACE INTO versions VALUES (?, ?, ?)", rows)

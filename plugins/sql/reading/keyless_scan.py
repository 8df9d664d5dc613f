"""Reads a relation that has no key, in one statement and so from one snapshot.

Nothing identifies a row, and rows may be equal, so a position is the number of rows so far with their checksum. A shard
that resumes runs the statement again, and skips these rows. If they have the same checksum, the sink holds exactly the
beginning of the new snapshot, and the rest completes it. Otherwise the run fails, because nobody can tell which rows
the sink lacks. Physical addresses such as `ctid` would not serve: an UPDATE moves a row, and it would be missed.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import zlib
from collections.abc import AsyncGenerator, Sequence

import msgspec

from collect_node.plugin import Permanent, Position
from plugins.sql.database import FetchRows, Row, RowPage, join_and
from plugins.sql.reading import scan

MAX_FETCH_ROWS = 2000
"""Rows between two checks of how large a page has become."""
_ENCODER = msgspec.json.Encoder(enc_hook=tuple)


class SnapshotScan(scan.KeysetScan):
    """A scan whose pages follow no order. Its positions are texts such as `5000x1a2b3c4d`."""

    _rows = _checksum = 0

    def _list_selected(self) -> list[str]:
        return [column.select for column in self._relation.columns.values()]

    def _get_end(self, rows: Sequence[Row]) -> Position:  # noqa: ARG002 -- they are the last rows that were fetched
        return f"{self._rows}x{self._checksum:08x}"

    async def _read_pages(
        self,
        low: Position,
        end: Position,  # noqa: ARG002 -- there is one shard
        count: int,
        max_bytes: int = 0,
    ) -> AsyncGenerator[RowPage, None]:
        where = join_and(self._where)
        max_bytes = max_bytes or scan.MAX_PAGE_BYTES
        statement = f"SELECT {self._select} FROM {self._relation.source} WHERE {where.text}"
        self._rows = self._checksum = 0
        async with self.guard_page(), self._db.open_cursor(statement, where.values) as fetch:
            # Skip the rows that the sink has already. They must have the same checksum as before.
            stored_rows = 0 if low is None else int(low.partition("x")[0])
            while self._rows < stored_rows:
                if not (await self._fetch_page(fetch, min(stored_rows - self._rows, count), max_bytes)).rows:
                    break
            if low not in (None, self._get_end(())):
                raise Permanent(
                    f"{self._relation.name}: has no key, and has changed while the run was interrupted, so the run "
                    "cannot continue; start a new run. A run can always continue if the table has a primary key, or if "
                    "the option key names columns that order the rows",
                    code="source-changed",
                )

            while (page := await self._fetch_page(fetch, count, max_bytes)).rows:
                yield page

    async def _fetch_page(self, fetch: FetchRows, count: int, max_bytes: int) -> RowPage:
        """Fetch up to `count` rows. The first ones show how many more fit into `max_bytes`."""
        rows = list[Row]()
        size = 0
        wanted = min(count, scan.FIRST_ROWS)
        invalid_text = python_values = False
        while wanted > 0:
            part = await fetch(wanted)
            if not part.rows:
                break

            encoded = _encode_rows(part.rows)
            self._rows += len(part.rows)
            self._checksum = zlib.crc32(encoded, self._checksum)
            rows += part.rows
            size += len(encoded)
            invalid_text = invalid_text or part.has_invalid_text
            python_values = python_values or part.has_python_values
            wanted = min(count - len(rows), MAX_FETCH_ROWS, (max_bytes - size) * len(rows) // size)
        return RowPage(rows, has_invalid_text=invalid_text, has_python_values=python_values)


def _encode_rows(rows: Sequence[Row]) -> bytes:
    """Encode each row on its own, so that the checksum does not depend on how the rows are grouped."""
    try:
        return _ENCODER.encode_lines(rows)
    except UnicodeEncodeError:
        return ascii(rows[0]).encode() if len(rows) == 1 else b"".join(_encode_rows([row]) for row in rows)

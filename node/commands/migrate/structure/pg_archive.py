"""Reads the table of contents of an archive in pg_dump's custom format.

The archive stores each text with its length, so no name, comment or function body can pass for the start of another
object, as it could in the script that pg_dump or pg_restore prints. The layout is that of `WriteHead` and `WriteToc` in
PostgreSQL's pg_backup_archiver.c.
"""

import io
from collections.abc import Iterator
from typing import NamedTuple

from collect_node.plugin import Permanent
from node.commands.migrate.structure.quoting import quote_name

_OLDEST_FORMAT = (1, 12)
_NEWEST_FORMAT = (1, 16)
"""The newest archive format that can be read. pg_dump 17 and 18 write it."""
_NO_SECTION = 1
"""The entry, such as a comment, belongs to the section of the one before it."""
_POST_DATA = 4
_NO_OBJECTS = ("ENCODING", "STDSTRINGS", "SEARCHPATH", "DATABASE", "DATABASE PROPERTIES")

ObjectId = tuple[int, int]
"""The OID of a system catalogue of the source, and that of a row in it."""


class DumpEntry(NamedTuple):
    """An object. `type` and `name` are pg_dump's, such as "FK CONSTRAINT" and "sales sales_shop_fkey"."""

    id: ObjectId
    name: str
    type: str
    schema: str
    sql: str
    follows_rows: bool


def read_archive(archive: bytes) -> Iterator[DumpEntry]:
    """Yield the objects within the database, in the order of their creation. Raises Permanent (code "pg_dump")."""
    reader = _ArchiveReader(archive)
    for _ in range(reader.read_integer()):
        entry = reader.read_entry()
        if entry.type == "STDSTRINGS" and not entry.sql.endswith("'on'"):  # the sink would end its literals elsewhere
            raise Permanent(
                "pg_dump has run without standard_conforming_strings",
                code="pg_dump",
                remedy="turn that setting on for the source's user",
            )
        is_about_database = entry.type in ("COMMENT", "SECURITY LABEL") and entry.name.startswith("DATABASE ")
        has_statement = any(line and not line.startswith("--") for line in entry.sql.splitlines())
        if has_statement and entry.type not in _NO_OBJECTS and not is_about_database:
            yield entry


class _ArchiveReader:
    """Reads the header at once. The number of entries comes next."""

    def __init__(self, archive: bytes) -> None:
        self._stream = io.BytesIO(archive)
        self._section = _NO_SECTION
        magic = self._read_bytes(5)
        major, minor, _, self._integer_size, self._offset_size, _ = self._read_bytes(6)
        self._format = (major, minor)
        if magic != b"PGDMP" or not _OLDEST_FORMAT <= self._format <= _NEWEST_FORMAT:
            raise Permanent(
                f"pg_dump writes the unknown archive format {major}.{minor}",
                code="pg_dump",
                remedy="upgrade collect-node, or put pg_dump 18 or an older one first on PATH",
            )
        self._read_bytes(1 if self._format >= (1, 15) else 1 + self._integer_size)  # the compression
        self._read_bytes(7 * (1 + self._integer_size))  # the time
        self._skip_texts(3)  # the database, and the versions of the server and of pg_dump

    def read_entry(self) -> DumpEntry:
        self.read_integer()  # its number
        self.read_integer()  # whether it has rows
        object_id = (int(self._read_text()), int(self._read_text()))
        name = self._read_text()
        kind = self._read_text()
        section = self.read_integer()
        if section != _NO_SECTION:
            self._section = section
        sql = self._read_text().strip().removesuffix(";")
        self._skip_texts(2)  # DROP and COPY
        schema = self._read_text()
        self._skip_texts(1)  # the tablespace
        method = self._read_text() if self._format >= (1, 14) else ""
        relkind = chr(self.read_integer()) if self._format >= (1, 16) else ""
        self._skip_texts(2)  # the owner, and WITH OIDS
        while self._read_text():  # the entries on which it depends
            pass
        self._read_bytes(1 + self._offset_size)  # the place of its rows

        if method and relkind == "p":
            sql += f";\nALTER TABLE {quote_name(schema, name)} SET ACCESS METHOD {quote_name(method)}"
        elif method not in ("", "heap"):
            setting = "default_table_access_method"
            sql = f"SET LOCAL {setting} = {quote_name(method)};\n{sql};\nRESET {setting}"
        return DumpEntry(object_id, name, kind, schema, sql, self._section == _POST_DATA)

    def read_integer(self) -> int:
        is_negative, *digits = self._read_bytes(1 + self._integer_size)
        return int.from_bytes(digits, "little") * (-1 if is_negative else 1)

    def _read_text(self) -> str:
        """A missing text has the length -1."""
        return self._read_bytes(max(0, self.read_integer())).decode()

    def _skip_texts(self, count: int) -> None:
        for _ in range(count):
            self._read_bytes(max(0, self.read_integer()))

    def _read_bytes(self, count: int) -> bytes:
        data = self._stream.read(count)
        if len(data) < count:
            raise Permanent(
                "the archive of pg_dump is incomplete", code="pg_dump", remedy="check the installation of pg_dump"
            )
        return data

"""Tells the virtual tables of a file, such as full-text and R-tree indexes, from the tables that store their data.

`PRAGMA table_list` is not used. It needs SQLite 3.37, and takes the user's table `notes_content` for an internal one
even if the index `notes` only refers to it.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

_FTS3 = ("content", "segments", "segdir", "docsize", "stat")
_RTREE = ("node", "parent", "rowid")
SHADOW_SUFFIXES = {
    "fts3": _FTS3,
    "fts4": _FTS3,
    "fts5": ("content", "data", "idx", "docsize", "config"),
    **dict.fromkeys(("rtree", "rtree_i32", "geopoly"), _RTREE),
}
"""A module -> the ends of the names of its internal tables, which SQLite calls shadow tables."""

_NAME = r"""(?:"[^"]*"|'[^']*'|`[^`]*`|\[[^\]]*\]|/\*.*?\*/|--[^\n]*|.)*?"""
_DEFINITION = re.compile(rf"""CREATE VIRTUAL TABLE {_NAME}\bUSING\b[\s"'`\[]*(\w+)(.*)""", re.IGNORECASE | re.DOTALL)
_CONTENT = re.compile(r"""[(,]\s*content\s*=\s*(''|""|(?=[,)]))?""", re.IGNORECASE)


class VirtualTable(NamedTuple):
    """The declaration of a virtual table. `arguments`: the text after the name of the `module`."""

    name: str
    module: str
    arguments: str

    @property
    def is_contentless(self) -> bool:
        """Whether it is a full-text index that does not keep its texts."""
        option = _CONTENT.search(self.arguments)
        return option is not None and option[1] is not None

    def iter_shadow_tables(self) -> Iterator[str]:
        """Yield the names that its internal tables have, in lower case."""
        for suffix in SHADOW_SUFFIXES.get(self.module, ()):
            if suffix != "content" or not _CONTENT.search(self.arguments):
                yield f"{self.name}_{suffix}".lower()


def parse_virtual_table(name: str, definition: str) -> VirtualTable | None:
    """Read a table's CREATE statement from `sqlite_master`. Returns None for an ordinary table."""
    match = _DEFINITION.match(definition)
    return VirtualTable(name, match[1].lower(), match[2]) if match else None


def is_prepared_by_module(table: str) -> bool:
    """Check whether opening a virtual table prepares statements that write to this table. Reading never runs them."""
    return table == "sqlite_master" or table.rpartition("_")[2] in _RTREE

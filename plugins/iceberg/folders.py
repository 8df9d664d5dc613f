"""Finds the metadata file of a table for a source that has no catalog.

In Hadoop's layout, `vN.metadata.json` with the highest number is the current one. A catalog writes files such as
`00007-UUID.metadata.json`, and only it knows which of them was committed. Without `version-hint.text`, the newest one
is read with a note. If the newest cannot be told, the user must name a file.
"""

import re
from collections.abc import Callable, Sequence

from collect_node._plugin.notices import NoticeText, as_note
from collect_node._plugin.outcomes import NEWER_METADATA
from collect_node.plugin import Permanent
from plugins.iceberg.catalogs import CATALOG_PROPERTY, HINT_FILE, FolderCatalog, Version, index_versions
from plugins.iceberg.files import TableFiles, normalize_location
from plugins.iceberg.options import METADATA_SUFFIX

_REMEDY = "name the metadata file in `path`, or the catalog in the option `catalog`"


class FolderReader(FolderCatalog):
    """It changes no file. `named`: the metadata file that the user has chosen, or ""."""

    def __init__(self, files: TableFiles, named: str, report: Callable[[NoticeText], None]) -> None:
        super().__init__(files)
        self._named = named
        self._report = report

    def load(self) -> Version | None:
        names = [name for name in self.files.store.list_files("metadata") if name.endswith(METADATA_SUFFIX)]
        if self._named and self._named not in names:
            raise Permanent(f"{self.label}: there is no file metadata/{self._named}; check path", code="source-missing")
        if not names:
            return None

        name = self._named or self._choose_file(names)
        version = self._read_file(name)
        if not self._named and index_versions([name]) and CATALOG_PROPERTY in version.metadata.properties:
            self._note_guess(name)
        self.files.location = normalize_location(version.metadata.location)  # the folder may have been moved
        return version

    def _read_file(self, name: str) -> Version:
        return self._read_version(f"{self.files.location}/metadata/{name}")

    def _choose_file(self, names: Sequence[str]) -> str:
        """Choose the current metadata file: Hadoop's highest version, the one that the hint names, or the newest."""
        versions = index_versions(names)
        numbers = {name: int(match[0]) for name in names if (match := re.match(r"\d+(?=-)", name))}
        if versions and not numbers:
            return versions[max(versions)]

        newest = max(numbers, key=numbers.__getitem__, default="")
        hint = (self.files.store.read_file(HINT_FILE) or b"").decode(errors="replace").strip()
        hinted = next((name for name in numbers if hint in (name, name.removesuffix(METADATA_SUFFIX))), "")
        if hinted:
            if numbers[newest] > numbers[hinted]:
                problem = f"{self.label}: {HINT_FILE} names {hinted}, but {newest} is newer"
                self._report(NEWER_METADATA.attach(problem, _REMEDY))
            return hinted

        # Without a hint, no file can be preferred if the folder has both layouts, neither, or the files of several
        # histories.
        if versions or not numbers or not self._has_one_history(numbers):
            raise Permanent(f"{self.label}: several metadata files may be the current one; {_REMEDY}", code="catalog")
        self._note_guess(newest)
        return newest

    def _has_one_history(self, numbers: dict[str, int]) -> bool:
        """Check that one file is the newest, and that no table was dropped and created again in this folder."""
        lowest = min(numbers.values())
        highest = max(numbers.values())
        ends = [name for name, number in numbers.items() if number in (lowest, highest)]
        tables = {self._read_file(name).metadata.table_uuid for name in ends}
        return list(numbers.values()).count(highest) == 1 and len(tables) == 1

    def _note_guess(self, name: str) -> None:
        self._report(
            as_note(
                f"{self.label}: "
                f"the newest metadata file was read, {name}, but only the catalog of the table knows if it is current; "
                f"{_REMEDY}"
            )
        )

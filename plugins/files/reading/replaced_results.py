"""Finds the folders of file sinks from which an incremental run would collect the same rows again.

A full run publishes all its rows under new names, and the cursor does not apply to new files. An erasure rewrites a
file under its name, so only a cursor keeps its other rows from being collected again.

The saved state has an entry for each folder: the ids of the first and the last of the files that were read and that its
manifest listed. The result was replaced if the manifest lists neither any more. So a new folder is no replacement, nor
is a folder from which another program has taken the files. A run during a publish may see the new files with the old
manifest; the next run then finds the replacement.

A manifest is proof of a replacement, whatever the size of the result. Only `repeated_records` can show that the new
result has none of the old rows.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from collect_node.grouping import group_pairs
from collect_node.plugin import CollectError, Permanent
from plugins.files.outputs import MANIFEST_FILE
from plugins.files.reading.published import list_published_names
from plugins.files.reading.seen_files import UnreadSegments
from plugins.files.stores.inputs import FileLocation, InputFile, StoredFile, hash_text


class SinkFolders:
    """The input files that sinks have published, by their manifest. `seen_files`: the state of earlier runs."""

    def __init__(self, location: FileLocation, inputs: Sequence[InputFile], seen_files: Mapping[str, Any]) -> None:
        self._location = location
        self._seen_files = seen_files
        self._find_file = functools.cache(self._find_readable_file)
        self._parts = group_pairs(
            (manifest, input_file)
            for input_file in inputs
            if _is_part_name(input_file.name) and (manifest := self._find_manifest(input_file.name))
        )
        self._listed_ids = {manifest: self._read_listed_ids(manifest) for manifest in self._parts}

    def make_entries(self) -> dict[str, Any]:
        """Return the state for the folders whose entry has changed."""
        entries = {}
        for manifest, parts in self._parts.items():
            listed = self._listed_ids[manifest]
            read = [part.id for part in parts if part.id in listed]
            entry = read[:1] + read[-1:]
            if (entry or self._is_replaced(manifest)) and entry != self._get_entry(manifest):
                entries[_identify_folder(manifest)] = entry
        return entries

    def find_replaced_results(self, unread: UnreadSegments, *, has_cursor: bool) -> Iterator[str]:
        """Yield the names of the manifests whose files repeat rows that were collected."""
        rewritten = set() if has_cursor else {segment.input_file.id for segment in unread.replaced}
        for manifest, parts in self._parts.items():
            is_rewritten = self._get_entry(manifest) and any(part.id in rewritten for part in parts)
            if is_rewritten or self._is_replaced(manifest):
                yield manifest.name

    def _get_entry(self, manifest: StoredFile) -> Sequence[str]:
        entry: Sequence[str] = self._seen_files.get(_identify_folder(manifest), [])
        return entry

    def _is_replaced(self, manifest: StoredFile) -> bool:
        entry = self._get_entry(manifest)
        return bool(entry) and self._listed_ids[manifest].isdisjoint(entry)

    def _read_listed_ids(self, manifest: StoredFile) -> set[str]:
        """Return the ids of the files that a manifest lists. If it cannot be read, those that are there stand in."""
        parts = self._parts[manifest]
        fixed_folders = parts[0].name.removesuffix(parts[0].label)
        try:
            names, _ = list_published_names(self._location, manifest)
        except CollectError:  # a wildcard is the remedy for a damaged manifest
            return {part.id for part in parts}
        return {hash_text(name.removeprefix(fixed_folders)) for name in names}

    def _find_manifest(self, name: str) -> StoredFile | None:
        """Look above the partition folders first. The sink's own folder may also have a name like `day=1`."""
        *folders, _ = name.split("/")
        top = len(folders)
        while top and "=" in folders[top - 1]:
            top -= 1
        candidates = ("/".join([*folders[:depth], MANIFEST_FILE]) for depth in range(top, len(folders) + 1))
        return next(filter(None, map(self._find_file, candidates)), None)

    def _find_readable_file(self, name: str) -> StoredFile | None:
        with contextlib.suppress(Permanent):  # the task may have access only to the files that it names
            file = self._location.find_file(name)
            return file if file is not None and file.name.endswith(MANIFEST_FILE) else None
        return None


def _is_part_name(name: str) -> bool:
    """Match `<run>~<shard>~<from>` and the name of a merged file, but not `<run>~empty`, which has no rows."""
    return name.rpartition("/")[2].count("~") > 1


def _identify_folder(manifest: StoredFile) -> str:
    return hash_text(f"{manifest.label}/")

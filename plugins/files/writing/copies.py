"""Finds the published files of a sink, to read them back; see `collect_node._plugin.copies`."""

import contextlib
from collections.abc import Iterator
from pathlib import PurePath
from typing import IO

from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Permanent, Retryable
from plugins.files.stores.compression import SUFFIXES
from plugins.files.stores.inputs import DECOMPRESSORS, list_read_errors
from plugins.files.stores.store import FileStore
from plugins.files.writing.log import is_current_version, read_log


class PublishedFiles:
    """The files of the result as it is now, oldest first. `single_file`: its store and name, if it is one file."""

    def __init__(self, store: FileStore, single_file: tuple[FileStore, str] | None, path: str) -> None:
        self._folder = store
        self._path = path
        self._log = log = read_log(store)
        log.load_pages(store)
        self._parts = [
            part for run in log.list_visible_runs() for part in sorted(run.parts, key=lambda commit: commit.shard)
        ]
        self._single_file = single_file

    def open_files(self, *, newest_first: bool = False) -> Iterator[tuple[str, IO[bytes]]]:
        """Yield each file with its name. A lost file is left out, so that its rows are found missing."""
        if self._single_file:
            store = self._single_file[0]
            names = iter([self._single_file[1]])
        else:
            parts = reversed(self._parts) if newest_first else self._parts
            store = self._folder
            names = (self._log.locate_part(self._folder, part) for part in parts)
        for name in names:
            if name and store.has_file(name):
                decompress = DECOMPRESSORS.get(SUFFIXES.get(PurePath(name).suffix.lower(), "none"))
                with store.open_file(name) as file:
                    with self.explain_errors(name):
                        content = decompress(file) if decompress else file
                    yield name, content
            else:
                self._require_same_result()

    @contextlib.contextmanager
    def explain_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except list_read_errors(ValueError) as error:
            self._require_same_result()
            raise Permanent(
                f"{self._path}: the published file {name} cannot be read ({error})",
                remedy=("restore it, or ", Rerun()),
                code="unreadable",
            ) from None

    def _require_same_result(self) -> None:
        if not is_current_version(self._folder, self._log.sequence):
            raise Retryable(f"{self._path}: a run was published during the comparison", code="conflict")

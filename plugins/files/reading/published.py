"""Reads the folder of a file sink through its manifest, so that only the published parts of one run's result count."""

import json
from collections.abc import Callable
from typing import IO

from collect_node.plugin import Permanent, Retryable
from plugins.files.outputs import MANIFEST_FILE, NO_PARTS
from plugins.files.stores.inputs import FileLocation, StoredFile, translate_read_errors
from plugins.files.writing.manifest import walk_manifest


def is_manifest_path(path: str) -> bool:
    return path.endswith((f"/{MANIFEST_FILE}", f":{MANIFEST_FILE}")) or path == MANIFEST_FILE


class PublishedParts(FileLocation):
    """The files that the manifests of another location list."""

    def __init__(self, manifests: FileLocation, warn: Callable[[str], None]) -> None:
        self._manifests = manifests
        self._warn = warn

    def list_files(self) -> list[StoredFile]:
        manifests = self._manifests.list_files()
        if not (parts := [part for manifest in manifests for part in self._list_parts(manifest)]):
            raise Permanent(
                f"{manifests[0].name} lists no file, so the table has no rows and no columns", code=NO_PARTS
            )
        return parts

    def find_file(self, name: str) -> StoredFile | None:
        return self._manifests.find_file(name)

    def _list_parts(self, manifest: StoredFile) -> list[StoredFile]:
        def require_file(name: str) -> StoredFile:
            if (file := self.find_file(manifest.name.removesuffix(MANIFEST_FILE) + name)) is None:
                problem = f"{manifest.name} lists {name}, which is missing"
                raise Retryable(f"{problem}; it was deleted, or a new run is being published", code="source-missing")
            return file

        def open_page(name: str) -> IO[bytes]:
            return require_file(name).open()

        with translate_read_errors(manifest.name), manifest.open() as file:
            content = file.read()
        try:
            pages = [*walk_manifest(open_page, content)]
            names = [str(part["file"]) for parts in reversed(pages) for part in parts if part.get("file")]
            is_complete = json.loads(content)["complete"]
        except (ValueError, LookupError, TypeError, AttributeError):
            problem = f"{manifest.name} is damaged, or is not the manifest of a sink of collect-node"
            raise Permanent(f"{problem}; name the files with a wildcard instead", code="source-damaged") from None
        if not is_complete:
            self._warn(f"{manifest.name}: the run that has written this folder was incomplete, so rows may be missing")
        return [*map(require_file, names)]

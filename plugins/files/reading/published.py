"""Reads the folder of a file sink through its manifest, so that only the published parts of one run's result count."""

import json
from collections.abc import Callable
from typing import IO

from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import INCOMPLETE_FOLDER
from collect_node.plugin import Permanent, Retryable
from plugins.files.outputs import MANIFEST_FILE, NO_PARTS
from plugins.files.stores.inputs import FileLocation, StoredFile, translate_read_errors
from plugins.files.writing.manifest import walk_manifest


def is_manifest_path(path: str) -> bool:
    return path.endswith((f"/{MANIFEST_FILE}", f":{MANIFEST_FILE}")) or path == MANIFEST_FILE


class PublishedParts(FileLocation):
    """The files that the manifests of another location list."""

    def __init__(self, manifests: FileLocation, report: Callable[[NoticeText], None]) -> None:
        self._manifests = manifests
        self._report = report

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
        names, is_complete = list_published_names(self._manifests, manifest)
        if not is_complete:
            problem = "the run that has written this folder was incomplete, so rows may be missing"
            self._report(INCOMPLETE_FOLDER.attach(f"{manifest.name}: {problem}", "retry that run, and copy again"))
        return [_require_file(self._manifests, manifest, name) for name in names]


def list_published_names(location: FileLocation, manifest: StoredFile) -> tuple[list[str], bool]:
    """Return the names that the files of a manifest have in the location, and whether the result is complete."""
    folder = manifest.name.removesuffix(MANIFEST_FILE)

    def open_page(name: str) -> IO[bytes]:
        return _require_file(location, manifest, folder + name).open()

    with translate_read_errors(manifest.name), manifest.open() as file:
        content = file.read()
    try:
        pages = list(walk_manifest(open_page, content))
        names = [f"{folder}{part['file']}" for parts in reversed(pages) for part in parts if part.get("file")]
        return names, json.loads(content)["complete"]
    except (ValueError, LookupError, TypeError, AttributeError):
        raise Permanent(
            f"{manifest.name} is damaged, or is not the manifest of a sink of collect-node; "
            "name the files with a wildcard instead",
            code="source-damaged",
        ) from None


def _require_file(location: FileLocation, manifest: StoredFile, name: str) -> StoredFile:
    if (file := location.find_file(name)) is None:
        listed = name.removeprefix(manifest.name.removesuffix(MANIFEST_FILE))
        raise Retryable(
            f"{manifest.name} lists {listed}, which is missing; it was deleted, or a new run is being published",
            code="source-missing",
        )
    return file

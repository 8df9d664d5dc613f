"""Stores the list of a task's scopes in a folder, and erases the files of a scope.

    _collect_scopes/<task>/<part>-<page>.<version>    the listings or the statuses of a range of digests, as JSON

Only one writer can create the next version of a page. Old versions are removed, so a slow writer may create one of
them again. Therefore each writer repeats its change until it finds it in the newest version.
"""

from collections.abc import Mapping

import msgspec

from collect_node.grouping import group_by
from plugins.catalog.capabilities import SCOPE_DIGESTS, ScopePart
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import COMMITS_FOLDER
from plugins.files.writing.log import PAGES_FOLDER, read_log
from plugins.files.writing.manifest import MANIFEST_FILE

SCOPES_FOLDER = "_collect_scopes"
PAGE_WIDTH = SCOPE_DIGESTS // 16
"""Digests in a page. More pages cost more requests for a short list, and fewer cost more bytes for each change."""


def read_scope_files(store: FileStore, digests: range) -> list[tuple[str, str]]:
    """See `KeepsScopes.read_scopes`."""
    scopes = list[tuple[str, str]]()
    for page in range(digests.start // PAGE_WIDTH, (digests.stop - 1) // PAGE_WIDTH + 1):
        _, listings = _read_page(store, f"listing-{page}")
        _, statuses = _read_page(store, f"status-{page}")
        scopes += ((text, statuses.get(key, "")) for key, text in sorted(listings.items()) if text and key in digests)
    return scopes


def write_scope_files(store: FileStore, part: ScopePart, texts: Mapping[int, str]) -> None:
    """See `KeepsScopes.write_scopes`."""
    store.make_folder("")
    for page, changes in group_by(texts.items(), lambda item: f"{part}-{item[0] // PAGE_WIDTH}").items():
        versions, stored = _read_page(store, page)
        while (changed := stored | dict(changes)) != stored:
            store.create_exclusive(f"{page}.{max(versions, default=0) + 1}", msgspec.json.encode(changed))
            versions, stored = _read_page(store, page)
        store.remove_files([f"{page}.{version}" for version in versions[:-1]])


def _read_page(store: FileStore, page: str) -> tuple[list[int], dict[int, str]]:
    """Return the versions of a page, and the texts of the last one."""
    versions = _list_versions(store, page)
    while versions:
        data = store.read_file(f"{page}.{versions[-1]}")
        before, versions = versions, _list_versions(store, page)
        if data is not None and versions[-1:] == before[-1:]:
            return versions, msgspec.json.decode(data, type=dict[int, str])
    return [], {}


def _list_versions(store: FileStore, page: str) -> list[int]:
    names = (name.partition(".") for name in store.list_files())
    return sorted(int(version) for stem, _, version in names if stem == page and version.isdecimal())


def erase_scope_files(store: FileStore, *, plan: bool) -> int:
    """Remove the parts and the state of a folder, and return its number of rows. The files of others stay."""
    log = read_log(store)
    log.load_pages(store)
    if not plan:
        store.remove_files([MANIFEST_FILE, *log.obsolete_files, *(part.file for run in log.runs for part in run.parts)])
        store.remove_files(list(log.schema_files))
        store.remove_folder(COMMITS_FOLDER)
        store.remove_folder(PAGES_FOLDER)
    return sum(part.records for run in log.list_visible_runs() for part in run.parts)

"""Encodes `_manifest.json`, the list of published files for other programs, and the pages with the older files.

The manifest lists all files. The entries of older runs are copied from its previous version as bytes, so a run does not
decode them or read their pages. Above `MAX_LISTED_FILES`, the first entry of `parts` has `manifest` in place of `file`.
It names a page, whose `parts` are read in the same way. A program that does not know this fails, rather than missing
the older files.
"""

import json
import secrets
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any

import msgspec

from plugins.files.stores.store import FileStore
from plugins.files.writing.log import PAGES_FOLDER, RUNS_PER_PAGE, Archive, Page, PublishedRun, PublishLog

MANIFEST_FILE = "_manifest.json"
MAX_LISTED_FILES = 10_000
"""Older files that the manifest lists itself. Each run copies their entries, about 3 MB."""
_PARTS = b'\n "parts": ['
_NO_PAGES = Archive(
    page="", generation=0, newest="", base="", complete=True, records=0, files=0, oldest_file="", entry_bytes=0,
    entry_checksum=0,
)  # fmt: skip


def encode_manifest(store: FileStore, task: str, log: PublishLog, previous: bytes) -> bytes:
    """Return the content of `_manifest.json`. An empty run does not change it. Raises PageLost.

    `previous`: its present content. The entries of the runs in pages are copied from there if their checksum is right.
    """
    result = log.select_result()
    archive = log.archive  # a summary of the older runs, which are stored in pages
    runs = [run for run in log.list_visible_runs() if not run.is_empty]
    is_paged = archive is not None and archive.files > MAX_LISTED_FILES
    entries = _encode_entries(_list_entries(archive if is_paged else None, runs))
    if archive is not None and not is_paged:
        entries = _read_archived_entries(store, log, archive, previous) + entries

    records = sum(part.records for run in runs for part in run.parts)
    if archive:
        records += archive.records
    content: dict[str, Any] = {
        "version": 2 if is_paged else 1,
        "task": task,
        "generation": result.generation,
        "runs": [run.run for run in runs],
        "records": records,
        "complete": result.complete and (archive is None or archive.complete),
        "parts": [],
    }
    if erased := {run.run: run.erased for run in runs if run.erased}:
        content["erased"] = erased

    # The entries are already encoded, so they are spliced into the empty list, without their last comma.
    head, _, tail = msgspec.json.format(msgspec.json.encode(content), indent=1).partition(_PARTS)
    closing_indent = b"\n " if entries else b""
    return b"".join([head, _PARTS, entries[:-1], closing_indent, tail, b"\n"])


def _encode_entries(entries: Iterable[dict[str, Any]]) -> bytes:
    """Encode the items of `parts`, each followed by a comma."""
    texts = (msgspec.json.format(msgspec.json.encode(entry), indent=1) for entry in entries)
    return b"".join((b"\n" + text).replace(b"\n", b"\n  ") + b"," for text in texts)


def _read_archived_entries(store: FileStore, log: PublishLog, archive: Archive, previous: bytes) -> bytes:
    start = previous.find(_PARTS) + len(_PARTS)
    entries = previous[start : start + archive.entry_bytes - 1] + b"," if archive.files else b""
    if zlib.crc32(entries) == archive.entry_checksum:
        return entries
    pages = [log.read_page(store, archive.page)]
    while pages[-1].archive is not None:
        pages.append(log.read_page(store, pages[-1].archive.page))
    return _encode_entries(_list_entries(None, [run for page in reversed(pages) for run in page.runs]))


def _list_entries(archive: Archive | None, runs: Iterable[PublishedRun]) -> list[dict[str, Any]]:
    earlier = [{"manifest": archive.page, "records": archive.records}] if archive and archive.files else []
    return earlier + [
        {
            "file": part.file,
            "run": part.run,
            "shard": part.shard,
            "from": part.from_,
            "to": part.to,
            "records": part.records,
            "bytes": part.bytes,
            "sha256": part.sha256,
        }
        for run in runs
        for part in run.parts
    ]


def write_pages(store: FileStore, log: PublishLog) -> None:
    """Move the oldest runs out of the log into pages, until at most `RUNS_PER_PAGE` are left."""
    if log.select_result().floor is None:  # without a complete run, the visible runs may still change
        return
    runs = [run for run in log.list_visible_runs() if not run.is_empty]
    paged: set[str] = set()
    for start in range(0, len(runs) - RUNS_PER_PAGE, RUNS_PER_PAGE):
        page = Page(archive=log.archive, runs=runs[start : start + RUNS_PER_PAGE])
        content = {"parts": _list_entries(page.archive, page.runs), **msgspec.structs.asdict(page)}
        name = f"{PAGES_FOLDER}/{log.sequence}-{secrets.token_hex(8)}.json"
        log.renames[name] = store.write_new_file(log.make_temp_name(), msgspec.json.encode(content))
        log.archive = _summarize_page(name, page)
        paged.update(run.run for run in page.runs)
    log.runs = [run for run in log.runs if run.run not in paged]


def _summarize_page(name: str, page: Page) -> Archive:
    """Summarize a page together with all pages before it."""
    first = page.runs[0]
    earlier = page.archive or _NO_PAGES
    parts = [part for run in page.runs for part in run.parts]
    oldest_file = next((part.file for part in parts if part.records), "")
    entries = _encode_entries(_list_entries(None, page.runs))
    is_complete = all(run.complete for run in page.runs)

    return Archive(
        page=name,
        generation=first.generation,
        newest=page.runs[-1].run,
        # `base` is the run that has replaced all earlier ones. If there is one, it is the oldest visible run.
        base=first.run if first.replaces else earlier.base,
        complete=is_complete and earlier.complete,
        records=sum(part.records for part in parts) + earlier.records,
        files=len(parts) + earlier.files,
        oldest_file=earlier.oldest_file or oldest_file,
        entry_bytes=len(entries) + earlier.entry_bytes,
        entry_checksum=zlib.crc32(entries, earlier.entry_checksum),
    )


def walk_manifest(open_page: Callable[[str], IO[bytes]], manifest: bytes) -> Iterator[list[dict[str, Any]]]:
    """Yield the `parts` of a manifest, and then those of its pages, newest first.

    Raises FileNotFoundError if a page is missing, and ValueError if one is damaged.
    """
    seen = set()
    while True:
        parts = json.loads(manifest)["parts"]
        yield parts
        name = parts[0].get("manifest") if parts else None
        if name is None:
            return
        if name in seen:
            raise ValueError(f"{name} lists itself")
        seen.add(name)
        with open_page(name) as page:
            manifest = page.read()

"""Encodes `_manifest.json`, the list of published files for other programs, and the pages with the older files.

In a folder with more than five runs, the first entry of `parts` has `manifest` in place of `file`. It names a page,
whose `parts` are read in the same way. A program that does not know this fails, rather than missing the older files.
"""

import json
import secrets
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from plugins.files.stores.store import FileStore
from plugins.files.writing.log import PAGES_FOLDER, RUNS_PER_PAGE, Archive, Page, PublishedRun, PublishLog

MANIFEST_FILE = "_manifest.json"


def encode_manifest(task: str, log: PublishLog) -> bytes:
    """Return the content of `_manifest.json`. An empty run does not change it."""
    result, archive = log.select_result(), log.archive
    runs = [run for run in log.list_visible_runs() if not run.is_empty]
    parts = _list_entries(archive, runs)
    content = {
        "version": 2 if parts and "manifest" in parts[0] else 1,
        "task": task,
        "generation": result.generation,
        "runs": [run.run for run in runs],
        "records": sum(part["records"] for part in parts),
        "complete": result.complete and (archive is None or archive.complete),
        "parts": parts,
    }
    if erased := {run.run: run.erased for run in runs if run.erased}:
        content["erased"] = erased
    return msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n"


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
    earlier, first = page.archive, page.runs[0]
    base = earlier.base if earlier else ""
    parts = [part for run in page.runs for part in run.parts]
    return Archive(
        page=name,
        generation=first.generation,
        newest=page.runs[-1].run,
        base=first.run if first.replaces else base,
        complete=all(run.complete for run in page.runs) and (earlier is None or earlier.complete),
        records=sum(part.records for part in parts) + (earlier.records if earlier else 0),
        files=len(parts) + (earlier.files if earlier else 0),
        oldest_file=(earlier and earlier.oldest_file) or next((part.file for part in parts if part.records), ""),
    )


def walk_manifest(store: FileStore, manifest: bytes) -> Iterator[list[dict[str, Any]]]:
    """Yield the `parts` of a manifest, and then those of its pages, newest first.

    Raises FileNotFoundError if a page is missing, and ValueError if one is damaged.
    """
    seen = set()
    while True:
        yield (parts := json.loads(manifest)["parts"])
        if not parts or (name := parts[0].get("manifest")) is None:
            return
        if name in seen:
            raise ValueError(f"{name} lists itself")
        seen.add(name)
        with store.open_file(name) as page:
            manifest = page.read()

"""What the plugin tests have in common: data to collect, and readers of what sinks have stored."""

import contextlib
import csv
import functools
import json
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from collect_node.plugin import CollectContext, CollectRequest, Dropped, Record, Rejected, ShardPlan
from collect_node.plugin.testing import FIRST_RUN, TASK_ID, FolderRoots, SinkTarget, make_context

EXAMPLES = Path(__file__).parents[2] / "examples" / "data"


def make_request(**changes: Any) -> CollectRequest:
    return CollectRequest(**{"task": TASK_ID, "run": FIRST_RUN, **changes})


async def collect_run(
    make: Callable[[], Any], options: Any, folder: Path, request: CollectRequest | None = None
) -> tuple[list[ShardPlan], list[Record], list[Rejected]]:
    """Return the plans, records and rejected records of a whole run."""
    request = request or make_request()
    source = make()
    await source.initialize(make_context(options, roots=FolderRoots(folder)))
    records: list[Record] = []
    rejected: list[Rejected] = []
    try:
        plans = list(await source.plan(request))
        for plan in plans:
            async for batch in source.collect(CollectContext(request=request, shard=plan)):
                records += batch.records
                rejected += batch.rejected
    finally:
        await source.shutdown()
    return plans, records, rejected


async def collect_drops(
    make: Callable[[], Any], options: Any, folder: Path, request: CollectRequest | None = None
) -> list[Dropped]:
    """What a whole run leaves out, added up by reason."""
    request = request or make_request()
    source = make()
    await source.initialize(make_context(options, roots=FolderRoots(folder)))
    by_reason: dict[str, Dropped] = {}
    for plan in await source.plan(request):
        async for batch in source.collect(CollectContext(request=request, shard=plan)):
            for drop in batch.dropped:
                known = by_reason.get(drop.reason)
                count = drop.count + (known.count if known else 0)
                by_reason[drop.reason] = msgspec.structs.replace(known or drop, count=count)
    await source.shutdown()
    return list(by_reason.values())


def read_manifest(folder: Path) -> dict[str, Any]:
    """The manifest, with the parts of all its pages."""
    content: dict[str, Any] = json.loads((folder / "_manifest.json").read_bytes())
    while content["parts"] and (page := content["parts"][0].get("manifest")):
        content["parts"][:1] = json.loads((folder / page).read_bytes())["parts"]
    return content


def read_published_jsonl(folder: Path) -> list[Record]:
    """The published records; the manifest must agree with the folder."""
    manifest = read_manifest(folder)
    files = [part["file"] for part in manifest["parts"]]
    assert sorted(path.name for path in folder.glob("*.jsonl")) == sorted(files)
    records = [json.loads(line) for name in files for line in (folder / name).read_bytes().splitlines()]
    assert manifest["records"] == len(records)
    return records


def read_published_csv(folder: Path) -> list[Record]:
    """As `read_published_jsonl`; text only."""
    files = [part["file"] for part in read_manifest(folder)["parts"]]
    assert sorted(path.name for path in folder.glob("*.csv")) == sorted(files)
    records: list[Record] = []
    for name in files:
        with (folder / name).open(newline="") as file:
            records += csv.DictReader(file)
    return records


def read_published_parquet(folder: Path) -> list[Record]:
    import pyarrow.parquet as pq

    files = [part["file"] for part in read_manifest(folder)["parts"]]
    return [row for name in files for row in pq.read_table(folder / name, partitioning=None).to_pylist()]


def restore_types(records: list[Record]) -> list[Record]:
    """Convert the text fields of the contract's records back to numbers."""
    return [{**r, "id": int(r["id"]), "half": float(r["half"])} for r in records]


def read_sqlite_table(file: Path, table: str) -> list[Record]:
    with contextlib.closing(sqlite3.connect(file)) as db, db:
        db.row_factory = sqlite3.Row
        rows = (
            [dict(row) for row in db.execute('SELECT * FROM "' + table.replace('"', '""') + '"')]
            if _has_table(db, table)
            else []
        )
    db.close()
    return rows


def _has_table(db: sqlite3.Connection, table: str) -> bool:
    return db.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (table,)).fetchone() is not None


def make_folder_target(
    base: Path, options: type, read: Callable[[Path], list[Record]], mode: str
) -> Callable[[str], SinkTarget]:
    def target(name: str) -> SinkTarget:
        return SinkTarget(
            options=options(path=name),
            stored=functools.partial(read, base / name),
            roots=FolderRoots(base),
            mode=mode,
        )

    return target

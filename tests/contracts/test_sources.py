import bz2
import contextlib
import gzip
import json
import lzma
import sqlite3
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Record
from collect_node.plugin.testing import FolderRoots, check_source
from plugins.bench import BenchSource
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.json import JsonSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.formats.parquet_source import ParquetSource
from plugins.files.formats.text import LinesSource
from plugins.http.source import HttpSource
from plugins.sql.reading.source import SqlSource
from tests.plugins.http_server import serve_api
from tests.support.source_requests import REQUESTS, ROWS, encode_csv, requests

pytestmark = pytest.mark.costly


def encode_jsonl(rows: list[Record]) -> bytes:
    return b"".join(json.dumps(row).encode() + b"\n" for row in rows)


async def check_file_source(kind: Any, options: dict[str, Any], folder: Path, name: str) -> None:
    request, expected = REQUESTS[name]
    await check_source(
        kind,
        kind.Options(**options),
        roots=FolderRoots(folder),
        request=request,
        expected=expected,
        sizes=(3, 1000),
    )


@requests
@pytest.mark.parametrize("suffix", ["", ".gz", ".zip", ".bz2", ".xz"])
async def test_the_csv_source_meets_the_contract(tmp_path: Path, name: str, suffix: str) -> None:
    data = encode_csv(ROWS)
    pack: dict[str, Callable[[bytes], bytes]] = {
        "": bytes,
        ".gz": gzip.compress,
        ".bz2": bz2.compress,
        ".xz": lzma.compress,
    }
    if suffix == ".zip":
        with zipfile.ZipFile(tmp_path / "rows.csv.zip", "w") as archive:
            archive.writestr("one.csv", encode_csv(ROWS[:20]))
            archive.writestr("two/two.csv", encode_csv(ROWS[20:]))
    else:
        (tmp_path / f"rows.csv{suffix}").write_bytes(pack[suffix](data))
    await check_file_source(CsvSource, {"path": f"rows.csv{suffix}"}, tmp_path, name)


@requests
async def test_the_csv_source_with_a_glob_meets_the_contract(tmp_path: Path, name: str) -> None:
    (tmp_path / "2024" / "a").mkdir(parents=True)
    (tmp_path / "2024" / "a" / "x.csv").write_bytes(encode_csv(ROWS[:7]))
    (tmp_path / "2024" / "y.csv.gz").write_bytes(gzip.compress(encode_csv(ROWS[7:30])))
    (tmp_path / "2024" / "z.csv").write_bytes(encode_csv(ROWS[30:]))
    await check_file_source(CsvSource, {"path": "data:2024/**/*.csv*"}, tmp_path, name)


@requests
@pytest.mark.parametrize("suffix", ["", ".gz"])
async def test_the_jsonl_source_meets_the_contract(tmp_path: Path, name: str, suffix: str) -> None:
    data = encode_jsonl(ROWS)
    (tmp_path / f"rows.jsonl{suffix}").write_bytes(gzip.compress(data) if suffix else data)
    await check_file_source(JsonlSource, {"path": f"rows.jsonl{suffix}"}, tmp_path, name)


@requests
@pytest.mark.parametrize(
    "options",
    [
        {"table": "rows"},
        {"table": "rows", "key": "number"},
        {"table": "rows", "key": "at"},
        {"query": 'SELECT id, at, text FROM "rows";', "key": "id"},
    ],
    ids=["rowid", "key", "ties", "query"],
)
async def test_the_sqlite_source_meets_the_contract(tmp_path: Path, name: str, options: dict[str, Any]) -> None:
    wanted = {**REQUESTS}
    with contextlib.closing(sqlite3.connect(tmp_path / "rows.db")) as db, db:
        if options.get("key") == "number":
            db.execute("CREATE TABLE rows (id TEXT, at TEXT, text TEXT, number INTEGER)")
            db.executemany("INSERT INTO rows VALUES (:id, :at, :text, :id)", ROWS)
        else:
            db.execute("CREATE TABLE rows (id TEXT, at TEXT, text TEXT)")
            db.executemany("INSERT INTO rows VALUES (:id, :at, :text)", ROWS)
    db.close()
    request, expected = wanted[name]
    if options.get("key") == "number":
        expected = [{**row, "number": int(row["id"])} for row in expected]
    await check_source(
        SqlSource,
        SqlSource.Options(path="rows.db", **options),
        roots=FolderRoots(tmp_path),
        request=request,
        expected=expected,
        sizes=(3, 1000),
    )


@requests
async def test_the_http_source_meets_the_contract(name: str) -> None:
    """An API with numbered pages, which ignores what the run asks for."""

    async def pages(request: web.Request) -> web.Response:
        page = int(request.query["page"])
        return web.json_response(ROWS[7 * page - 7 : 7 * page])

    request, expected = REQUESTS[name]
    async with serve_api() as api:
        api.handler = pages
        await check_source(
            HttpSource,
            HttpSource.Options(url=api.build_url(), params={"page": "{page}"}),
            http=api.pool.get_session,
            request=request,
            expected=expected,
            sizes=(1000,),
        )


async def test_the_bench_source_meets_the_contract() -> None:
    records = await check_source(BenchSource, BenchSource.Options(records=20, columns=3, record_bytes=30))
    assert [record["c1"] for record in records] == [str(number) for number in range(20)]
    assert len(records[0]) == 3
    assert await check_source(BenchSource, BenchSource.Options(payload="x" * 200)) == []


@requests
async def test_the_parquet_source_meets_the_contract(tmp_path: Path, name: str) -> None:
    pytest.importorskip("pyarrow")
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_table(pa.Table.from_pylist(ROWS[:23]), tmp_path / "a.parquet", row_group_size=5)
    pq.write_table(pa.Table.from_pylist(ROWS[23:]), tmp_path / "b.parquet")
    await check_file_source(ParquetSource, {"path": "*.parquet"}, tmp_path, name)


@requests
async def test_the_json_source_meets_the_contract(tmp_path: Path, name: str) -> None:
    (tmp_path / "rows.json").write_text(json.dumps({"data": ROWS}))
    await check_file_source(JsonSource, {"path": "rows.json", "records": "data"}, tmp_path, name)


@requests
async def test_the_lines_source_meets_the_contract(tmp_path: Path, name: str) -> None:
    rows = [{**row, "text": str(number)} for number, row in enumerate(ROWS)]
    (tmp_path / "rows.log").write_text("".join(f"{row['id']} {row['at']} {row['text']}\n" for row in rows))
    request, expected = REQUESTS[name]
    ids = {row["id"] for row in expected}
    await check_source(
        LinesSource,
        LinesSource.Options(path="rows.log", pattern=r"(?P<id>\d+) (?P<at>\S+) (?P<text>\d+)"),
        roots=FolderRoots(tmp_path),
        request=request,
        expected=[row for row in rows if row["id"] in ids],
        sizes=(3, 1000),
    )

"""Files in a bucket and behind a URL."""

import gzip
import random
import tarfile
import zipfile
from collections.abc import AsyncIterator, Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import fastavro
import openpyxl
import pyarrow as pa
import pytest
from aiohttp import web

from collect_node.plugin import CollectContext, Permanent, Record, Retryable
from collect_node.plugin.testing import SinkTarget, check_sink, check_source, make_context
from plugins.files.formats.avro import AvroSource
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_sink import CsvSink
from plugins.files.formats.excel import ExcelSource
from plugins.files.formats.jsonl import JsonlSink, JsonlSource
from plugins.files.formats.xml import XmlSource
from plugins.files.stores import ranged
from plugins.files.stores.bucket import S3
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.buckets import Files, Place, bucket, remote
from tests.plugins.files.published_runs import write_runs as write
from tests.plugins.http_server import FakeApi, serve_api
from tests.plugins.sample_data import make_request, read_published_jsonl
from tests.support import source_requests as contract
from tests.support.remote_files import CSV, ROWS, collect_records, make_file_handler
from tests.support.source_requests import encode_csv, requests

__all__ = ["bucket", "remote"]


# ---- reading in blocks


def test_a_remote_file_reads_like_a_local_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranged, "MIN_BLOCK_BYTES", 10)
    monkeypatch.setattr(ranged, "MAX_BLOCK_BYTES", 64)
    data = random.Random(1).randbytes(1000)
    near, asked = BytesIO(data), []

    def fetch(start: int, end: int) -> bytes:
        asked.append((start, end))
        return data[start:end]

    chance = random.Random(2)
    with ranged.open_range_reader(len(data), fetch) as distant:
        for _ in range(500):
            if chance.random() < 0.2:
                place = chance.randrange(-20, 20), chance.choice([0, 1, 2])
                if (place[0] < 0 and place[1] == 0) or (place[1] == 1 and near.tell() + place[0] < 0):
                    continue
                assert distant.seek(*place) == near.seek(*place)
            size = chance.choice([0, 1, 7, 100])
            assert distant.read(size) == near.read(size)
        assert distant.seek(0) == 0
        assert distant.read() == data
    assert all(0 <= start < end <= 1000 for start, end in asked)


# ---- buckets


@pytest.mark.campaign("*azurite*")
async def test_a_pattern_selects_the_objects_to_read(remote: Place) -> None:
    remote.put("sales/2024/a.csv", CSV)
    remote.put("sales/2024/b ü.csv.gz", gzip.compress(b"id,town\n-1,Ulm\n"))
    remote.put("sales/.hidden.csv", b"id,town\n0,no\n")
    remote.put("sales/notes.txt", b"no")
    records = await collect_records(
        CsvSource,
        path=f"{remote.base}/sales/**/*.csv*",
        **remote.options,
        file_field="file",
        request=make_request(hints={"shards": 4}),
    )
    assert [row for row in records if row.pop("file") == "2024/a.csv"] == ROWS
    assert records[-1] == {"id": "-1", "town": "Ulm"}


@pytest.mark.core
@pytest.mark.parametrize(("kind", "name"), [(AvroSource, "a.avro"), (ExcelSource, "a.xlsx"), (XmlSource, "a.xml")])
async def test_other_formats_are_read_plain_and_from_an_archive(bucket: Files, kind: Any, name: str) -> None:
    file, packed = BytesIO(), BytesIO()
    if kind is AvroSource:
        fastavro.writer(
            file, {"type": "record", "name": "R", "fields": [{"name": "a", "type": "string"}]}, [{"a": "x"}]
        )
    elif kind is ExcelSource:
        workbook = openpyxl.Workbook()
        workbook.active["A1"], workbook.active["A2"] = "a", "x"
        workbook.save(file)
    else:
        file.write(b"<rows><row><a>x</a></row></rows>")
    with tarfile.open(fileobj=packed, mode="w") as archive:
        member = tarfile.TarInfo(name)
        member.size = file.tell()
        archive.addfile(member, BytesIO(file.getvalue()))
    bucket.put(name, file.getvalue())
    bucket.put("b.tar.zst", pa.compress(packed.getvalue(), "zstd", asbytes=True))
    assert await collect_records(kind, path="s3://files/*", s3=S3(endpoint=bucket.url)) == [{"a": "x"}] * 2


async def test_a_public_bucket_needs_no_key(bucket: Files) -> None:
    bucket.put("a.jsonl", b'{"id": 1}\n')
    assert await collect_records(JsonlSource, path="s3://files/a.jsonl", s3=S3(endpoint=bucket.url)) == [{"id": 1}]


async def test_an_unknown_access_key_is_explained(bucket: Files) -> None:
    bucket.put("a.csv", CSV)
    unknown = S3(endpoint=bucket.url, access_key="you", secret_key="secret")
    with pytest.raises(Permanent, match=r"(?i)access key id.*does not exist.*check access_key"):
        await collect_records(CsvSource, path="s3://files/*.csv", s3=unknown)


async def test_an_object_replaced_during_the_run_is_an_error(remote: Place) -> None:
    remote.put("a.csv", CSV)
    source = CsvSource()
    await source.initialize(make_context(CsvSource.Options(path=f"{remote.base}/a.csv", **remote.options)))
    plan = (await source.plan(make_request()))[0]
    remote.put("a.csv", CSV + b"1,Ulm\n")
    with pytest.raises(Permanent, match="have changed since the run was planned"):
        [batch async for batch in source.collect(CollectContext(request=make_request(), shard=plan))]


@requests
@pytest.mark.campaign("azurite-[gsrf]*", "sshd-[gsrf]*", "s3-range")
async def test_remote_sources_meet_the_contract(remote: Place, name: str) -> None:
    remote.put("a.csv", encode_csv(contract.ROWS[:20]))
    remote.put("b.csv.gz", gzip.compress(encode_csv(contract.ROWS[20:])))
    request, expected = contract.REQUESTS[name]
    options = CsvSource.Options(path=f"{remote.base}/*.csv*", **remote.options)
    await check_source(CsvSource, options, request=request, expected=expected, sizes=(7, 1000))
    async with serve_api() as site:
        site.handler = make_file_handler(encode_csv(contract.ROWS), ETag='"1"')
        options = CsvSource.Options(path=site.build_url("/rows.csv"))
        await check_source(
            CsvSource, options, http=site.pool.get_session, request=request, expected=expected, sizes=(7, 1000)
        )


# ---- writing into a bucket


def make_bucket_target(remote: Place, base: Path) -> Callable[[str], SinkTarget]:
    """Folders of the bucket `files`. `base`: a folder for copies."""

    def target(name: str) -> SinkTarget:
        options = JsonlSink.Options(path=f"{remote.base}/{name}", **remote.options)

        def stored() -> list[Record]:
            store = remote.open_store(name)
            (base / name).mkdir(exist_ok=True)
            for file in store.list_files():
                (base / name / file).write_bytes(store.read_file(file) or b"")
            return read_published_jsonl(base / name)

        return SinkTarget(options=options, stored=stored)

    return target


@pytest.mark.campaign("*azurite*")
async def test_a_sink_in_a_bucket_meets_the_contract(remote: Place, tmp_path: Path) -> None:
    await check_sink(JsonlSink, make_bucket_target(remote, tmp_path), seeds=3 if isinstance(remote, Files) else 1)


@pytest.mark.core
async def test_a_bucket_takes_single_files_and_partitions(remote: Place, tmp_path: Path) -> None:
    rows = [{"id": number, "town": town} for number, town in enumerate(["Ulm", "Bonn", "Ulm"])]
    await write(tmp_path, CsvSink, rows, rows[:1], path=f"{remote.base}/out/towns.csv", **remote.options)
    records = await collect_records(CsvSource, path=f"{remote.base}/out/*.csv", **remote.options)
    assert sorted(row["id"] for row in records) == ["0", "0", "1", "2"]
    await write(tmp_path, JsonlSink, rows, path=f"{remote.base}/towns", partition=["town"], **remote.options)
    records = await collect_records(
        JsonlSource, path=f"{remote.base}/towns/**/*.jsonl", **remote.options, file_field="file"
    )
    assert sorted((row["id"], row["file"].partition("/")[0]) for row in records) == [
        (0, "town=Ulm"),
        (1, "town=Bonn"),
        (2, "town=Ulm"),
    ]


@pytest.mark.parametrize("remote", ["s3", "azurite"], indirect=True)
def test_a_file_counts_as_created_if_only_the_answer_was_lost(remote: Place) -> None:
    store = remote.open_store("x")
    remote.put("x/a", b"mine")
    assert store.create_exclusive("a", b"mine")
    assert not store.create_exclusive("a", b"yours")


# ---- URLs


@pytest.fixture
async def site() -> AsyncIterator[FakeApi]:
    async with serve_api() as api:
        yield api


async def test_shards_read_parts_of_a_file_behind_a_url(site: FakeApi) -> None:
    site.handler = make_file_handler(CSV, ETag='"1"')
    options = {
        "path": site.build_url("/rows.csv?day=1"),
        "request": make_request(hints={"shards": 4}),
        "file_field": "file",
    }
    records = await collect_records(CsvSource, site, **options)
    assert {row.pop("file") for row in records} == {"rows.csv"}
    assert records == ROWS
    assert all("Range" in request.headers for request in site.requests)


@pytest.mark.parametrize("suffix", ["", ".gz", ".zip"])
async def test_a_server_without_range_requests_is_read(site: FakeApi, suffix: str) -> None:
    data = {"": CSV, ".gz": gzip.compress(CSV)}.get(suffix, b"")
    if suffix == ".zip":
        packed = BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            archive.writestr("rows.csv", CSV)
        data = packed.getvalue()
    site.handler = make_file_handler(data, parts=False)
    records = await collect_records(
        CsvSource,
        site,
        path=site.build_url(f"/rows{suffix}"),
        request=make_request(hints={"shards": 4}),
        compression="zip" if suffix == ".zip" else "auto",
    )
    assert records == ROWS


async def test_a_manifest_behind_a_url_is_not_read_in_place_of_its_files(site: FakeApi) -> None:
    site.handler = make_file_handler(b'{"complete": true, "parts": [{"file": "a.jsonl"}]}\n')
    with pytest.raises(Permanent, match="not from a web server"):
        await collect_records(JsonlSource, site, path=site.build_url("/out/_manifest.json"))


async def test_a_file_without_a_version_is_not_resumed(site: FakeApi) -> None:
    site.handler = make_file_handler(CSV, parts=False)
    source = CsvSource()
    await source.initialize(
        make_context(CsvSource.Options(path=site.build_url("/rows.csv")), http=site.pool.get_session)
    )
    plan = (await source.plan(make_request()))[0]
    with pytest.raises(Permanent, match="may have changed"):
        [batch async for batch in source.collect(CollectContext(request=make_request(), shard=plan, resume=10))]
    await source.shutdown()


@pytest.mark.costly
@pytest.mark.parametrize("headers", [{}, {"ETag": '"1"'}])
async def test_only_a_file_that_has_changed_is_read_again(site: FakeApi, headers: dict[str, str]) -> None:
    async def count(notes: dict[str, Any]) -> int:
        source = CsvSource()
        options = CsvSource.Options(path=site.build_url("/rows.csv"))
        await source.initialize(make_context(options, http=site.pool.get_session))
        plans = await source.plan(make_request(mode="incremental", source_state=notes, all_sinks_upsert=True))
        await source.shutdown()
        notes |= source.source_state
        return len(plans)

    notes: dict[str, Any] = {}
    site.handler = make_file_handler(CSV, parts=False, **headers)
    assert [await count(notes), await count(notes)] == [1, 0]
    site.handler = make_file_handler(CSV + b"1,Ulm\n", parts=False, **dict.fromkeys(headers, '"2"'))
    assert [await count(notes), await count(notes)] == [1, 0]


async def test_headers_stay_at_their_host(site: FakeApi) -> None:
    async def answer(request: web.Request) -> web.Response:
        if request.host.startswith("127"):
            assert request.headers["Authorization"] == "Bearer x"
            raise web.HTTPFound(site.build_url("/rows.csv", host="localhost"))
        assert "Authorization" not in request.headers
        return await make_file_handler(CSV, ETag='"1"')(request)

    site.handler = answer
    assert await collect_records(CsvSource, site, path=site.build_url(), headers={"Authorization": "Bearer x"}) == ROWS


@pytest.mark.parametrize(
    ("status", "kind", "message"),
    [
        (404, Permanent, "/items: 404 Not Found; check the URL"),
        (403, Permanent, "/items: 403 Forbidden; if it wants a token, set the option headers"),
        (503, Retryable, "/items: 503 Service Unavailable"),
    ],
)
async def test_http_errors_of_a_url_are_explained(
    site: FakeApi, status: int, kind: type[Exception], message: str
) -> None:
    async def answer(_: web.Request) -> web.Response:
        return web.Response(status=status)

    site.handler = answer
    with pytest.raises(kind, match=message):
        await collect_records(CsvSource, site, path=site.build_url())


async def test_a_web_page_is_no_table(site: FakeApi) -> None:
    site.handler = make_file_handler(b"<!doctype html><html><body>Sign in</body></html>", parts=False)
    with pytest.raises(Permanent, match="a web page"):
        await collect_records(CsvSource, site, path=site.build_url("/rows.csv"))


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("ftp://files/a.csv", "begins with ftp://, which this plugin does not support"),
        ("s3:///a.csv", "names no bucket"),
        ("https://me:secret@example.org/a.csv", "contains a password"),
    ],
)
def test_invalid_addresses_are_refused(path: str, message: str) -> None:
    with pytest.raises(OptionErrors, match=message):
        decode_options(CsvSource.Options, {"path": path})

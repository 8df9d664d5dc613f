"""Files in a bucket and behind a URL."""

import gzip
import random
import zipfile
from collections.abc import AsyncIterator, Awaitable, Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import CollectContext, Permanent, Record, Retryable
from collect_node.plugin.testing import SinkTarget, check_sink, check_source, make_context
from plugins.files.formats.csv import CsvSink, CsvSource
from plugins.files.formats.jsonl import JsonlSink, JsonlSource
from plugins.files.stores import ranged
from plugins.files.stores.bucket import S3
from plugins.option_decoding import OptionErrors, decode_options
from tests.contracts import test_sources as contract
from tests.contracts.test_sources import as_csv, requests
from tests.plugins.buckets import Files, bucket
from tests.plugins.files.test_file_results import collect as write
from tests.plugins.http_server import Api, serving
from tests.plugins.sample_data import full, jsonl_stored

__all__ = ["bucket"]

ROWS = [{"id": str(number), "town": f"Köln {number}"} for number in range(3000)]
CSV = "".join(["id,town\n", *(f"{row['id']},{row['town']}\n" for row in ROWS)]).encode()


# ---- reading in blocks


def test_a_distant_file_is_read_like_a_near_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranged, "FIRST", 10)
    monkeypatch.setattr(ranged, "LARGEST", 64)
    data = random.Random(1).randbytes(1000)
    near, asked = BytesIO(data), []

    def fetch(start: int, end: int) -> bytes:
        asked.append((start, end))
        return data[start:end]

    chance = random.Random(2)
    with ranged.ranged(len(data), fetch) as distant:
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


async def collect(kind: Any, web_of: Api | None = None, request: Any = None, **options: Any) -> list[Any]:
    collector, request = kind(), request or full()
    http_of = web_of.pool.session if web_of is not None else None
    await collector.initialize(make_context(kind.Options(**options), http=http_of))
    try:
        return [
            record
            for plan in await collector.plan(request)
            async for batch in collector.collect(CollectContext(request=request, shard=plan))
            for record in batch.records
        ]
    finally:
        await collector.shutdown()


async def test_the_objects_of_a_pattern(bucket: Files) -> None:
    bucket.put("sales/2024/a.csv", CSV)
    bucket.put("sales/2024/b ü.csv.gz", gzip.compress(b"id,town\n-1,Ulm\n"))
    bucket.put("sales/.hidden.csv", b"id,town\n0,no\n")
    bucket.put("sales/notes.txt", b"no")
    found = await collect(
        CsvSource,
        path="s3://files/sales/**/*.csv*",
        s3=bucket.access,
        file_field="file",
        request=full(hints={"shards": 4}),
    )
    assert [row for row in found if row.pop("file") == "2024/a.csv"] == ROWS
    assert found[-1] == {"id": "-1", "town": "Ulm"}


async def test_a_public_bucket_needs_no_key(bucket: Files) -> None:
    bucket.put("a.jsonl", b'{"id": 1}\n')
    assert await collect(JsonlSource, path="s3://files/a.jsonl", s3=S3(endpoint=bucket.url)) == [{"id": 1}]


async def test_a_key_that_the_store_does_not_know(bucket: Files) -> None:
    bucket.put("a.csv", CSV)
    unknown = S3(endpoint=bucket.url, access_key="you", secret_key="secret")
    with pytest.raises(Permanent, match=r"(?i)access key id.*does not exist.*check access_key"):
        await collect(CsvSource, path="s3://files/*.csv", s3=unknown)


async def test_an_object_that_is_replaced_meanwhile(bucket: Files) -> None:
    bucket.put("a.csv", CSV)
    collector = CsvSource()
    await collector.initialize(make_context(CsvSource.Options(path="s3://files/a.csv", s3=bucket.access)))
    plan = (await collector.plan(full()))[0]
    bucket.put("a.csv", CSV + b"1,Ulm\n")
    with pytest.raises(Permanent, match="have changed since the run was planned"):
        [batch async for batch in collector.collect(CollectContext(request=full(), shard=plan))]


@requests
async def test_the_contract_of_sources(bucket: Files, name: str) -> None:
    bucket.put("a.csv", as_csv(contract.ROWS[:20]))
    bucket.put("b.csv.gz", gzip.compress(as_csv(contract.ROWS[20:])))
    request, expected = contract.REQUESTS[name]
    options = CsvSource.Options(path="s3://files/*.csv*", s3=bucket.access)
    await check_source(CsvSource, options, request=request, expected=expected, sizes=(7, 1000))
    async with serving() as site:
        site.handler = answering(as_csv(contract.ROWS), ETag='"1"')
        options = CsvSource.Options(path=site.url("/rows.csv"))
        await check_source(
            CsvSource, options, http=site.pool.session, request=request, expected=expected, sizes=(7, 1000)
        )


# ---- writing into a bucket


def target_in(bucket: Files, base: Path) -> Callable[[str], SinkTarget]:
    """Folders of the bucket `files`. `base`: a folder for copies."""

    def target(name: str) -> SinkTarget:
        options = JsonlSink.Options(path=f"s3://files/{name}", s3=bucket.access)

        def stored() -> list[Record]:
            store = bucket.store(name)
            (base / name).mkdir(exist_ok=True)
            for file in store.files():
                (base / name / file).write_bytes(store.read(file) or b"")
            return jsonl_stored(base / name)

        return SinkTarget(options=options, stored=stored)

    return target


async def test_the_contract_in_a_bucket(bucket: Files, tmp_path: Path) -> None:
    await check_sink(JsonlSink, target_in(bucket, tmp_path), seeds=3)


async def test_one_file_and_partitions_in_a_bucket(bucket: Files, tmp_path: Path) -> None:
    rows = [{"id": number, "town": town} for number, town in enumerate(["Ulm", "Bonn", "Ulm"])]
    await write(tmp_path, CsvSink, rows, rows[:1], path="s3://files/out/towns.csv", s3=bucket.access)
    found = await collect(CsvSource, path="s3://files/out/*.csv", s3=bucket.access)
    assert sorted(row["id"] for row in found) == ["0", "0", "1", "2"]
    await write(tmp_path, JsonlSink, rows, path="s3://files/towns", partition=["town"], s3=bucket.access)
    found = await collect(JsonlSource, path="s3://files/towns/**/*.jsonl", s3=bucket.access, file_field="file")
    assert sorted((row["id"], row["file"].partition("/")[0]) for row in found) == [
        (0, "town=Ulm"),
        (1, "town=Bonn"),
        (2, "town=Ulm"),
    ]


def test_a_file_counts_as_created_if_only_the_answer_was_lost(bucket: Files) -> None:
    store = bucket.store("x")
    bucket.put("x/a", b"mine")
    assert store.create("a", b"mine")
    assert not store.create("a", b"yours")


# ---- URLs


def answering(data: bytes, *, parts: bool = True, **headers: str) -> Callable[[web.Request], Awaitable[web.Response]]:
    """Serves a file. `parts`: the server can send parts of it."""

    async def answer(request: web.Request) -> web.Response:
        asked = request.http_range
        if not parts or asked.start is None:
            return web.Response(body=data, headers=headers)
        some = data[asked]
        first = asked.start
        place = f"bytes {first}-{first + len(some) - 1}/{len(data)}"
        return web.Response(status=206, body=some, headers={**headers, "Content-Range": place})

    return answer


@pytest.fixture
async def site() -> AsyncIterator[Api]:
    async with serving() as api:
        yield api


async def test_shards_read_parts_of_a_file_behind_a_url(site: Api) -> None:
    site.handler = answering(CSV, ETag='"1"')
    options = {
        "path": site.url("/rows.csv?day=1"),
        "request": full(hints={"shards": 4}),
        "file_field": "file",
    }
    found = await collect(CsvSource, site, **options)
    assert {row.pop("file") for row in found} == {"rows.csv"}
    assert found == ROWS
    assert all("Range" in request.headers for request in site.asked)


@pytest.mark.parametrize("suffix", ["", ".gz", ".zip"])
async def test_a_server_that_sends_only_whole_files(site: Api, suffix: str) -> None:
    data = {"": CSV, ".gz": gzip.compress(CSV)}.get(suffix, b"")
    if suffix == ".zip":
        packed = BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            archive.writestr("rows.csv", CSV)
        data = packed.getvalue()
    site.handler = answering(data, parts=False)
    found = await collect(
        CsvSource,
        site,
        path=site.url(f"/rows{suffix}"),
        request=full(hints={"shards": 4}),
        compression="zip" if suffix == ".zip" else "auto",
    )
    assert found == ROWS


async def test_a_file_without_a_version_is_not_read_on(site: Api) -> None:
    site.handler = answering(CSV, parts=False)
    collector = CsvSource()
    await collector.initialize(make_context(CsvSource.Options(path=site.url("/rows.csv")), http=site.pool.session))
    plan = (await collector.plan(full()))[0]
    with pytest.raises(Permanent, match="may have changed"):
        [batch async for batch in collector.collect(CollectContext(request=full(), shard=plan, resume=10))]
    await collector.shutdown()


@pytest.mark.parametrize("headers", [{}, {"ETag": '"1"'}])
async def test_only_a_file_that_has_changed_is_read_again(site: Api, headers: dict[str, str]) -> None:
    async def count(notes: dict[str, Any]) -> int:
        collector = CsvSource()
        options = CsvSource.Options(path=site.url("/rows.csv"))
        await collector.initialize(make_context(options, http=site.pool.session))
        plans = await collector.plan(full(mode="incremental", source_state=notes))
        await collector.shutdown()
        notes |= collector.source_state
        return len(plans)

    notes: dict[str, Any] = {}
    site.handler = answering(CSV, parts=False, **headers)
    assert [await count(notes), await count(notes)] == [1, 0]
    site.handler = answering(CSV + b"1,Ulm\n", parts=False, **dict.fromkeys(headers, '"2"'))
    assert [await count(notes), await count(notes)] == [1, 0]


async def test_headers_stay_at_their_host(site: Api) -> None:
    async def answer(request: web.Request) -> web.Response:
        if request.host.startswith("127"):
            assert request.headers["Authorization"] == "Bearer x"
            raise web.HTTPFound(site.url("/rows.csv", host="localhost"))
        assert "Authorization" not in request.headers
        return await answering(CSV, ETag='"1"')(request)

    site.handler = answer
    assert await collect(CsvSource, site, path=site.url(), headers={"Authorization": "Bearer x"}) == ROWS


@pytest.mark.parametrize(
    ("status", "kind", "told"),
    [
        (404, Permanent, "answers 404 Not Found; check the URL"),
        (403, Permanent, "answers 403 Forbidden; if it wants a token, set the option headers"),
        (503, Retryable, "answers 503 Service Unavailable"),
    ],
)
async def test_what_is_wrong_with_a_url(site: Api, status: int, kind: type[Exception], told: str) -> None:
    async def answer(_: web.Request) -> web.Response:
        return web.Response(status=status)

    site.handler = answer
    with pytest.raises(kind, match=told):
        await collect(CsvSource, site, path=site.url())


async def test_a_web_page_is_no_table(site: Api) -> None:
    site.handler = answering(b"<!doctype html><html><body>Sign in</body></html>", parts=False)
    with pytest.raises(Permanent, match="a web page"):
        await collect(CsvSource, site, path=site.url("/rows.csv"))


@pytest.mark.parametrize(
    ("path", "told"),
    [
        ("gs://files/a.csv", "begins with gs://, which this plugin does not support"),
        ("s3:///a.csv", "names no bucket"),
        ("https://me:secret@example.org/a.csv", "contains a password"),
    ],
)
def test_addresses_that_are_refused(path: str, told: str) -> None:
    with pytest.raises(OptionErrors, match=told):
        decode_options(CsvSource.Options, {"path": path})

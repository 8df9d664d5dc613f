"""The cases of each system: a task, and a plain loop that does the same with the same driver."""

import asyncio
import contextlib
import csv
import itertools
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestServer

from collect_node.plugin import Record
from plugins.sql.url import parse_database_url
from tests.support.servers import run_mariadb, run_mongodb, run_postgresql, run_rabbitmq, run_redis

CHUNK_SIZE = 1000
"""Records that a plain loop sends at once."""
Spec = dict[str, Any]


class Case(NamedTuple):
    """`task`: the source or the sink; `{}` in a text is a new number for each run. `loop`: the plain one.

    `fill`: called before each run and each loop.
    """

    name: str
    task: Spec
    loop: Callable[[], Awaitable[object]]
    fill: Callable[[], Awaitable[object]] | None = None


class Cases(NamedTuple):
    sources: Sequence[Case]
    sinks: Sequence[Case]


def make_flights(count: int) -> list[Record]:
    return [
        {
            "id": number,
            "year": 2013,
            "month": number % 12 + 1,
            "day": number % 28 + 1,
            "dep_time": 517,
            "sched_dep_time": 515,
            "dep_delay": number % 90 / 2,
            "arr_time": 830,
            "carrier": "UA",
            "flight": number % 9000,
            "tailnum": f"N{number % 99999:05}",
            "origin": "EWR",
            "dest": None if number % 50 == 0 else "IAH",
            "air_time": 227,
            "distance": 1400,
            "time_hour": f"2013-{number % 12 + 1:02}-{number % 28 + 1:02}T{number % 24:02}:00:00Z",
        }
        for number in range(count)
    ]


def chunk_records(records: Sequence[Record]) -> Iterator[Sequence[Record]]:
    return (records[start : start + CHUNK_SIZE] for start in range(0, len(records), CHUNK_SIZE))


# ---- files


@contextlib.asynccontextmanager
async def file_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:  # noqa: C901 -- each case is a nested function
    import pyarrow as pa
    import pyarrow.parquet as pq

    encode, decode = msgspec.json.encode, msgspec.json.decode
    names = list(records[0])
    with (folder / "rows.csv").open("w", newline="") as file:
        csv.writer(file).writerows([names, *map(dict.values, records)])
    (folder / "rows.jsonl").write_bytes(b"".join(encode(record) + b"\n" for record in records))
    (folder / "rows.json").write_bytes(encode(records))
    pq.write_table(pa.Table.from_pylist(records), folder / "rows.parquet")

    async def read_csv() -> None:
        with (folder / "rows.csv").open(newline="") as file:
            rows = csv.reader(file)
            header = next(rows)
            for row in rows:
                dict(zip(header, row, strict=True))

    async def read_jsonl() -> None:
        with (folder / "rows.jsonl").open("rb") as file:
            for line in file:
                decode(line)

    async def read_json() -> None:
        for _ in decode((folder / "rows.json").read_bytes()):
            pass

    async def read_lines() -> None:
        with (folder / "rows.jsonl").open(encoding="utf-8") as file:
            for line in file:
                {"line": line.rstrip("\n")}

    async def read_parquet() -> None:
        for batch in pq.ParquetFile(folder / "rows.parquet").iter_batches(2000):
            for _ in batch.to_pylist():
                pass

    async def write_csv() -> None:
        with (folder / "plain.csv").open("w", newline="") as file:
            writer = csv.DictWriter(file, names)
            writer.writeheader()
            for record in records:
                writer.writerow(record)

    async def write_jsonl() -> None:
        with (folder / "plain.jsonl").open("wb") as file:
            for record in records:
                file.write(encode(record) + b"\n")

    async def write_parquet() -> None:
        tables = (pa.Table.from_pylist(list(chunk)) for chunk in chunk_records(records))
        first = next(tables)
        with pq.ParquetWriter(folder / "plain.parquet", first.schema) as writer:
            for table in itertools.chain([first], tables):
                writer.write_table(table)

    yield Cases(
        [
            Case("csv", {"plugin": "csv", "path": "rows.csv"}, read_csv),
            Case("jsonl", {"plugin": "jsonl", "path": "rows.jsonl"}, read_jsonl),
            Case("json", {"plugin": "json", "path": "rows.json"}, read_json),
            Case("lines", {"plugin": "lines", "path": "rows.jsonl"}, read_lines),
            Case("parquet", {"plugin": "parquet", "path": "rows.parquet"}, read_parquet),
        ],
        [
            Case("csv", {"plugin": "csv", "path": "out/csv{}"}, write_csv),
            Case("jsonl", {"plugin": "jsonl", "path": "out/jsonl{}"}, write_jsonl),
            Case("parquet", {"plugin": "parquet", "path": "out/parquet{}"}, write_parquet),
        ],
    )


# ---- databases


@contextlib.asynccontextmanager
async def sqlite_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:
    names = list(records[0])
    marks = ", ".join("?" * len(names))
    define = f"({', '.join(names)}, PRIMARY KEY (id))"

    async def write(place: str = "plain.db") -> None:
        (folder / place).unlink(missing_ok=True)
        with contextlib.closing(sqlite3.connect(folder / place)) as db:
            db.execute(f"CREATE TABLE rows {define}")
            for chunk in chunk_records(records):
                rows = [tuple(record.values()) for record in chunk]
                db.executemany(f"INSERT OR REPLACE INTO rows VALUES ({marks})", rows)
                db.commit()

    async def read() -> None:
        with contextlib.closing(sqlite3.connect(folder / "rows.db")) as db:
            for row in db.execute("SELECT * FROM rows"):
                dict(zip(names, row, strict=True))

    await write("rows.db")
    yield Cases(
        [Case("sql, SQLite", {"plugin": "sql", "path": "rows.db", "table": "rows"}, read)],
        [
            Case(
                "sql, SQLite",
                {"plugin": "sql", "path": "out/{}.db", "table": "rows", "mode": "upsert", "key": ["id"]},
                write,
            )
        ],
    )


CREATE_TABLE = (
    "CREATE TABLE {} (id BIGINT PRIMARY KEY, year BIGINT, month BIGINT, day BIGINT, dep_time BIGINT, "
    "sched_dep_time BIGINT, dep_delay DOUBLE PRECISION, arr_time BIGINT, carrier TEXT, flight BIGINT, tailnum TEXT, "
    "origin TEXT, dest TEXT, air_time BIGINT, distance BIGINT, time_hour TEXT)"
)


@contextlib.asynccontextmanager
async def postgresql_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:
    import asyncpg

    names = list(records[0])
    with run_postgresql(folder) as server:
        url = f"{server}/postgres"

        async def write(table: str = "plain") -> None:
            db = await asyncpg.connect(url)
            await db.execute(f"DROP TABLE IF EXISTS {table}")
            await db.execute(CREATE_TABLE.format(table))
            marks = ", ".join(f"${number}" for number in range(1, len(names) + 1))
            change = ", ".join(f"{name} = excluded.{name}" for name in names[1:])
            insert = f"INSERT INTO {table} VALUES ({marks}) ON CONFLICT (id) DO UPDATE SET {change}"
            for chunk in chunk_records(records):
                await db.executemany(insert, [tuple(record.values()) for record in chunk])
            await db.close()

        async def read() -> None:
            db = await asyncpg.connect(url)
            async with db.transaction():
                async for row in db.cursor("SELECT * FROM rows", prefetch=CHUNK_SIZE):
                    dict(row)
            await db.close()

        await write("rows")
        sink = {"plugin": "sql", "url": url, "table": "out{}", "mode": "upsert", "key": ["id"]}
        yield Cases(
            [Case("sql, PostgreSQL", {"plugin": "sql", "url": url, "table": "rows"}, read)],
            [Case("sql, PostgreSQL", sink, write)],
        )


@contextlib.asynccontextmanager
async def mariadb_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:
    import asyncmy
    from asyncmy.cursors import SSDictCursor

    names = list(records[0])
    with run_mariadb(folder) as server:
        place = parse_database_url(server)

        async def connect(database: str | None = "speed") -> Any:
            return await asyncmy.connect(host=place.host, port=place.port, user=place.user, db=database)

        async def write(table: str = "plain") -> None:
            marks = ", ".join(["%s"] * len(names))
            change = ", ".join(f"{name} = VALUES({name})" for name in names[1:])
            insert = f"INSERT INTO {table} VALUES ({marks}) ON DUPLICATE KEY UPDATE {change}"
            db = await connect()
            async with db.cursor() as cursor:
                await cursor.execute(f"DROP TABLE IF EXISTS {table}")
                await cursor.execute(CREATE_TABLE.format(table))
                for chunk in chunk_records(records):
                    rows = [tuple(record.values()) for record in chunk]
                    await cursor.executemany(insert, rows)
                    await db.commit()
            db.close()

        async def read() -> None:
            db = await connect()
            async with db.cursor(SSDictCursor) as cursor:
                await cursor.execute("SELECT * FROM `rows`")
                while await cursor.fetchmany(CHUNK_SIZE):
                    pass
            db.close()

        db = await connect(None)
        await db.cursor().execute("CREATE DATABASE speed")
        db.close()
        await write("`rows`")
        url = f"{server}/speed"
        sink = {"plugin": "sql", "url": url, "table": "out{}", "mode": "upsert", "key": ["id"]}
        yield Cases(
            [Case("sql, MariaDB", {"plugin": "sql", "url": url, "table": "rows"}, read)],
            [Case("sql, MariaDB", sink, write)],
        )


@contextlib.asynccontextmanager
async def mongodb_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:
    from pymongo import AsyncMongoClient

    with run_mongodb(folder) as server:
        client: AsyncMongoClient[Record] = AsyncMongoClient(server)

        async def write(name: str = "plain") -> None:
            await client.speed[name].drop()
            for chunk in chunk_records(records):
                await client.speed[name].insert_many([dict(record) for record in chunk])

        async def read() -> None:
            async for _ in client.speed.rows.find():
                pass

        await write("rows")
        url = f"{server}/speed"
        yield Cases(
            [Case("mongodb", {"plugin": "mongodb", "url": url, "collection": "rows"}, read)],
            [Case("mongodb", {"plugin": "mongodb", "url": url, "collection": "out{}"}, write)],
        )
        await client.close()


# ---- queues


@contextlib.asynccontextmanager
async def redis_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:  # noqa: C901 -- each case is a nested function
    from redis.asyncio import Redis

    texts = [{name: str(value) for name, value in record.items()} for record in records]
    bodies = [msgspec.json.encode(record) for record in records]
    with run_redis(folder) as server:
        client: Any = Redis.from_url(server)

        async def write_hashes() -> None:
            for chunk in chunk_records(texts):
                async with client.pipeline() as pipeline:
                    for record in chunk:
                        pipeline.hset(f"plain:{record['id']}", mapping=record)
                    await pipeline.execute()

        async def write_stream(key: str = "plain") -> None:
            for chunk in chunk_records(texts):
                async with client.pipeline() as pipeline:
                    for record in chunk:
                        pipeline.xadd(key, record)
                    await pipeline.execute()

        async def write_list(key: str = "plain-list") -> None:
            for chunk in chunk_records(records):
                await client.rpush(key, *map(msgspec.json.encode, chunk))

        async def read_hashes() -> None:
            async for key in client.scan_iter("plain:*", count=CHUNK_SIZE):
                await client.hgetall(key)

        async def read_stream() -> None:
            last = "0"
            while response := await client.xread({"rows": last}, count=CHUNK_SIZE):
                last = response[0][1][-1][0]

        async def fill_list() -> None:
            await client.delete("queue")
            await client.rpush("queue", *bodies)

        async def read_list() -> None:
            while chunk := await client.lpop("queue", CHUNK_SIZE):
                for body in chunk:
                    msgspec.json.decode(body)

        await write_hashes()
        await write_stream("rows")
        idle = {"url": server, "idle_timeout": 0.01}
        yield Cases(
            [
                Case("redis", {"plugin": "redis", "url": server, "keys": "plain:*"}, read_hashes),
                Case("redis-stream", {"plugin": "redis-stream", "key": "rows", **idle}, read_stream),
                Case("redis-list", {"plugin": "redis-list", "key": "queue", **idle}, read_list, fill_list),
            ],
            [
                Case("redis, hashes", {"plugin": "redis", "url": server, "hash": "out{}:{id}"}, write_hashes),
                Case("redis, a stream", {"plugin": "redis", "url": server, "stream": "out{}"}, write_stream),
                Case("redis, a list", {"plugin": "redis", "url": server, "list": "list{}"}, write_list),
            ],
        )
        await client.aclose()


@contextlib.asynccontextmanager
async def rabbitmq_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:
    import aiormq
    from yarl import URL

    with run_rabbitmq(folder) as server:
        connection = await aiormq.connect(URL(server).with_password("guest"))
        channel = await connection.channel()
        for name in ("rows", "out"):
            await channel.queue_declare(name, durable=True)

        async def write(queue: str = "out") -> None:
            for chunk in chunk_records(records):
                publish = (channel.basic_publish(msgspec.json.encode(record), routing_key=queue) for record in chunk)
                await asyncio.gather(*publish)

        async def fill() -> None:
            await channel.queue_purge("rows")
            await write("rows")

        async def read() -> None:
            done, count = asyncio.Event(), itertools.count(1)

            async def take(message: Any) -> None:
                msgspec.json.decode(message.body)
                await own.basic_ack(message.delivery_tag)
                if next(count) == len(records):
                    done.set()

            own = await connection.channel()
            await own.basic_qos(prefetch_count=CHUNK_SIZE)
            await own.basic_consume("rows", take)
            await done.wait()
            await own.close()

        source = {"plugin": "rabbitmq", "url": server, "queue": "rows", "idle_timeout": 0.5}
        yield Cases(
            [Case("rabbitmq", source, read, fill)],
            [Case("rabbitmq", {"plugin": "rabbitmq", "url": server, "routing_key": "out"}, write)],
        )
        await connection.close()


# ---- HTTP


@contextlib.asynccontextmanager
async def http_cases(folder: Path, records: list[Record]) -> AsyncIterator[Cases]:
    pages = [msgspec.json.encode(chunk) for chunk in chunk_records(records)]

    async def page(request: web.Request) -> web.Response:
        number = int(request.query["page"])
        return web.Response(body=pages[number] if number < len(pages) else b"[]", content_type="application/json")

    async def take(request: web.Request) -> web.Response:
        await request.read()
        return web.Response(status=204)

    app = web.Application(client_max_size=1 << 24)
    app.router.add_get("/", page)
    app.router.add_post("/", take)
    async with TestServer(app, host="127.0.0.1") as server:
        url = f"http://127.0.0.1:{server.port}/"

        async def read() -> None:
            async with ClientSession() as session:
                for number in itertools.count():
                    async with session.get(url, params={"page": number}) as answer:
                        if not await answer.json():
                            return

        async def write() -> None:
            async with ClientSession() as session:
                for start in range(0, len(records), 500):
                    async with session.post(url, json=records[start : start + 500]):
                        pass

        source = {"plugin": "http", "url": url, "params": {"page": "{page:0}"}}
        yield Cases(
            [Case("http", source, read)],
            [Case("http", {"plugin": "http", "url": url}, write)],
        )


SYSTEMS = {
    "files": (file_cases, 100_000, 25_000),
    "sqlite": (sqlite_cases, 100_000, 25_000),
    "postgresql": (postgresql_cases, 20_000, 25_000),
    "mariadb": (mariadb_cases, 20_000, 25_000),
    "mongodb": (mongodb_cases, 20_000, 12_000),
    "redis": (redis_cases, 20_000, 12_000),
    "rabbitmq": (rabbitmq_cases, 5_000, 12_000),
    "http": (http_cases, 50_000, 25_000),
}
"""Each with the records that measure its speed in about a second, and those that measure the memory of its sink: more
than it keeps until a commit.
"""

"""The jobs: each creates its data, and returns our command, the native one, and a way to compare a copy."""

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

import duckdb
from yarl import URL

from tests.bench.whole.api import generate_orders, serve_rows
from tests.bench.whole.lab import Lab

COLLECT = shlex.quote(str(Path(sys.executable).with_name("collect")))
COPY = f"{COLLECT} copy"


class Commands(NamedTuple):
    ours: str
    native: str
    is_equal: Callable[[], bool]
    """Compares every value that the last command has written with the source."""
    prepare: Callable[[str], object] = lambda _: None
    """Gets the command that is measured next, and fills the empty outputs."""


class Job(NamedTuple):
    title: str
    native_tool: str
    prepare: Callable[[Lab], Commands]


class MissingToolError(Exception):
    """The native tool of a job is not installed."""


# ---- Files into Parquet


def _copy_files(lab: Lab, pattern: str, options: str = "") -> Commands:
    """`options`: what DuckDB must be told to read a CSV file as we do."""
    source = f"read_csv('{pattern}', {options})" if options else f"'{pattern}'"
    statement = f"COPY (FROM {source}) TO 'out/copy.parquet' (COMPRESSION zstd)"

    def is_equal() -> bool:
        """The order of the rows counts too, which DuckDB keeps in an aggregate only with one thread."""
        with duckdb.connect(config={"file_search_path": str(lab.folder), "threads": 1}) as db:
            db.sql("SET enable_progress_bar = false")
            digest = "SELECT count(*), md5(string_agg(to_json(rows)::TEXT, '')) FROM (FROM {}) rows"
            return db.sql(digest.format(source)).fetchall() == db.sql(digest.format("'out/copy.parquet'")).fetchall()

    native = shlex.join([sys.executable, "-c", f"import duckdb; duckdb.sql({statement!r})"])
    return Commands(f"{COPY} '{pattern}' out/copy.parquet", native, is_equal)


def prepare_tiny_file(lab: Lab) -> Commands:
    (lab.folder / "tiny.csv").write_text("carrier,name\n" + "".join(f"C{n},Airline {n} Inc.\n" for n in range(16)))
    return _copy_files(lab, "tiny.csv")


def prepare_flights(lab: Lab) -> Commands:
    """Rows in the shape of the data set nycflights13: 14 integers, 4 texts and a timestamp, with NA for null."""
    numbers = [f"hash(n, {column}) % {7 ** (column % 3 + 2)} AS number{column}" for column in range(9)]
    delays = [f"if(n % 40 = 39, NULL, (hash(n, -{column}) % 900)::INT - 30) AS delay{column}" for column in range(5)]
    texts = [f"'X' || hash(n, 'text{column}') % {15**column} AS text{column}" for column in range(4)]
    hour = "strftime(TIMESTAMP '2013-01-01' + to_hours(n // 39), '%Y-%m-%dT%H:%M:%SZ') AS time_hour"
    rows = f"SELECT {', '.join([*numbers, *delays, *texts, hour])} FROM range(336776) rows(n)"
    duckdb.sql(f"COPY ({rows}) TO '{lab.folder}/flights.csv' (NULLSTR 'NA')")
    return _copy_files(lab, "flights.csv", "nullstr = 'NA'")


def prepare_small_files(lab: Lab) -> Commands:
    (lab.folder / "many").mkdir()
    for number in range(2000):
        rows = "".join(f"{number * 20 + row},n{row}\n" for row in range(20))
        (lab.folder / "many" / f"{number}.csv").write_text("id,name\n" + rows)
    return _copy_files(lab, "many/*.csv")


def prepare_nested_json(lab: Lab) -> Commands:
    with (lab.folder / "events.jsonl").open("w") as file:
        for number in range(300_000):
            items = [{"sku": f"s{item}", "n": item} for item in range(number % 4)]
            event = {"id": number, "user": {"id": number % 977, "name": f"u{number}"}, "items": items}
            print(json.dumps(event), file=file)
    return _copy_files(lab, "events.jsonl")


# ---- An API

DLT_API_PROGRAM = """
import sys, dlt
from dlt.sources.rest_api import rest_api_source
source = rest_api_source({"client": {"base_url": sys.argv[1]}, "resources": ["orders"]}, max_table_nesting=0)
dlt.pipeline("api", "out/dlt", destination=dlt.destinations.duckdb("out/copy.duckdb"), dataset_name="main").run(source)
"""
"""With `max_table_nesting=0`, dlt stores nested values as JSON, as we do, and builds no child tables."""


def _build_dlt_command(lab: Lab, program: str, *arguments: str) -> str:
    if not any(lab.environment.glob("lib/*/site-packages/dlt")):
        raise MissingToolError(f"{lab.environment} lacks dlt")
    python = str(lab.environment / "bin" / "python")
    return f"RUNTIME__DLTHUB_TELEMETRY=false {shlex.join([python, '-c', program, *arguments])}"


def copy_api_into_duckdb(lab: Lab) -> Commands:
    orders = list(generate_orders(200_000))
    url = lab.enter_context(serve_rows(orders))

    def parse_times(order: dict[str, object]) -> dict[str, object]:
        return order | {name: datetime.fromisoformat(str(order[name])) for name in ("created_at", "updated_at")}

    def is_equal() -> bool:
        with duckdb.connect(lab.folder / "out" / "copy.duckdb", read_only=True) as db:
            rows = db.sql(f"SELECT to_json(struct_pack({', '.join(orders[0])})) FROM orders ORDER BY id").fetchall()
        return [parse_times(json.loads(text)) for (text,) in rows] == list(map(parse_times, orders))

    ours = f"{COPY} {url}/orders out/copy.duckdb"
    return Commands(ours, _build_dlt_command(lab, DLT_API_PROGRAM, url), is_equal)


# ---- Databases

PRICED_TABLE = """SELECT g id, md5(g::text) AS name, now() AS at, g * 1.5::numeric(9, 2) price
    FROM generate_series(1, {rows}) g"""
VERSIONED_TABLE = "SELECT g id, md5(g::text) AS name, g AS version FROM generate_series(1, {rows}) g"
SMALL_TABLE = PRICED_TABLE.format(rows=100)
MEDIUM_TABLE = VERSIONED_TABLE.format(rows=30_000)
MIXED_SIZES = {10: 14, 100: 14, 1000: 12, 8000: 8, 30_000: 7, 100_000: 3, 300_000: 1, 1_000_000: 1}
"""The number of tables for each number of rows. As in an application, a few tables have most of the rows."""
MIXED_TABLES = [PRICED_TABLE.format(rows=rows) for rows, count in MIXED_SIZES.items() for _ in range(count)]
_WIDE_COLUMNS = ", ".join(f"g + {column} i{column}, 'v' || g % {column + 7} s{column}" for column in range(150))
WIDE_TABLE = f"SELECT g id, {_WIDE_COLUMNS} FROM generate_series(1, 20000) g"
APPLICATION_TABLE = """SELECT gen_random_uuid() id, now() - g * interval '1s' AS at,
    jsonb_build_object('a', g, 'b', md5(g::text)) doc, array['x', g::text] tags, g / 7.0 amount,
    '10.0.0.1'::inet + g ip, g * interval '1s' took FROM generate_series(1, 500000) g"""
BLOB_TABLE = """SELECT g id, (SELECT string_agg(sha512((g * 100000 + h)::text::bytea), '')
    FROM generate_series(1, 8000) h) body FROM generate_series(1, 300) g"""


def _create_tables(lab: Lab, queries: Sequence[str]) -> str:
    """Store the results as the tables t0, t1 and so on in a new database of PostgreSQL, and return its name."""
    database = f"source{len(lab.query('postgres', 'SELECT 1 FROM pg_database'))}"
    lab.query("postgres", f"CREATE DATABASE {database}")
    statements = [
        f"CREATE TABLE t{n} AS {query}; ALTER TABLE t{n} ADD PRIMARY KEY (id)" for n, query in enumerate(queries)
    ]
    lab.query(database, "SET synchronous_commit = off", *statements, "ANALYZE")
    return database


def copy_tables(lab: Lab, *, queries: Sequence[str], far: bool = False) -> Commands:
    database = _create_tables(lab, queries)
    digests = [f"SELECT md5(string_agg(md5(t::text), '' ORDER BY id)) FROM t{n} t" for n in range(len(queries))]
    expected = lab.query(database, *digests)
    server = lab.far_postgresql if far else lab.postgresql
    return Commands(
        f"{COPY} {server}/{database} {server}/copy",
        f"pg_dump {server}/{database} | psql --quiet {server}/copy",
        lambda: lab.query("copy", *digests) == expected,
    )


def _build_duckdb_command(lab: Lab, source: str, file: str, statements: str) -> str:
    """Let DuckDB run statements in a database `file`, with the PostgreSQL at the URL `source` attached."""
    extension = next(lab.environment.glob("lib/*/site-packages/*postgres_scanner/**/*.duckdb_extension"), None)
    if extension is None:
        raise MissingToolError(f"{lab.environment} lacks DuckDB's extension for PostgreSQL")
    script = f"LOAD '{extension}'; ATTACH '{source}' AS source (TYPE postgres, READ_ONLY); BEGIN; {statements} COMMIT"
    program = f"import duckdb; duckdb.connect({file!r}).execute({script!r})"
    return shlex.join([str(lab.environment / "bin" / "python"), "-c", program])


def copy_tables_into_duckdb(lab: Lab) -> Commands:
    database = _create_tables(lab, [SMALL_TABLE] * 200)
    rows = " UNION ALL ".join(f"SELECT {n} AS number, * FROM t{n}" for n in range(200))
    query = f"""SELECT number, id, name, (extract(epoch FROM "at") * 1000000)::bigint, price::decimal(20, 2)
        FROM ({rows}) AS tables ORDER BY 1, 2"""

    def is_equal() -> bool:
        with duckdb.connect(lab.folder / "out" / "copy.duckdb", read_only=True) as db:
            return db.sql(query).fetchall() == lab.query(database, query)

    statements = "".join(f"CREATE TABLE t{n} AS FROM source.t{n};" for n in range(200))
    native = _build_duckdb_command(lab, f"{lab.postgresql}/{database}", "out/copy.duckdb", statements)
    return Commands(f"{COPY} {lab.postgresql}/{database} out/copy.duckdb", native, is_equal)


def copy_mysql_tables(lab: Lab) -> Commands:
    """One table of 300,000 rows and twenty of 100. The server is MariaDB, since pgloader cannot sign in to MySQL 8."""
    if not shutil.which("pgloader"):
        raise MissingToolError("the program pgloader is not installed")
    client = ["mariadb", "--no-defaults", "-uroot", "-h127.0.0.1", f"-P{URL(lab.mariadb).port}", "--batch", "-N", "-e"]
    sizes = [300_000, *[100] * 20]
    script = "CREATE DATABASE shop; USE shop;" + "".join(
        f"CREATE TABLE t{n} (id INT PRIMARY KEY, name VARCHAR(40), day DATE, price DECIMAL(12, 2));"
        f"INSERT INTO t{n} SELECT seq, md5(seq), '2020-01-01' + INTERVAL seq % 999 DAY, seq / 4 FROM seq_1_to_{size};"
        for n, size in enumerate(sizes)
    )
    queries = [f"SELECT concat_ws(',', id, name, day, price) FROM t{n} ORDER BY id" for n in range(len(sizes))]
    expected = subprocess.check_output([*client, script + ";".join(queries)], text=True).splitlines()
    urls = f"{lab.mariadb}/shop {lab.postgresql}/copy"
    return Commands(
        f"{COPY} {urls}",
        f"pgloader --root-dir $PWD/out {urls}",
        lambda: [line for (line,) in lab.query("copy", "SET search_path = public, shop", *queries)] == expected,
    )


# ---- The other routes for many small tables

ROUTE_TABLES = 60
DLT_PROGRAM = """
import sys, dlt
from dlt.sources.sql_database import sql_database
source = sql_database(sys.argv[1].replace("postgresql", "postgresql+psycopg2", 1))
for table in source.resources.values():
    table.apply_hints(incremental=dlt.sources.incremental("version"))
pipeline = dlt.pipeline("copy", "out/dlt", destination=dlt.destinations.postgres(sys.argv[2]), dataset_name="public")
pipeline.run(source, write_disposition="merge")
"""


class Routes:
    """A database of small tables, and the commands for each way of copying it."""

    def __init__(self, lab: Lab, *, far: bool) -> None:
        self._lab = lab
        self._names = [f"t{number}" for number in range(lab.route_tables)]
        self._database = _create_tables(lab, [VERSIONED_TABLE.format(rows=100)] * lab.route_tables)
        self._server = lab.far_postgresql if far else lab.postgresql
        self._source = f"{self._server}/{self._database}"
        self._sink = f"{self._server}/copy"

    def _read_rows(self, database: str) -> list[tuple[object, ...]]:
        return self._lab.query(database, *(f"SELECT id, name, version FROM {name} ORDER BY id" for name in self._names))

    def _is_equal(self) -> bool:
        return self._read_rows("copy") == self._read_rows(self._database)

    def copy_incrementally(self) -> Commands:
        urls = [str(URL(url).with_password("unused")) for url in (self._source, self._sink)]  # dlt insists on one
        dlt = _build_dlt_command(self._lab, DLT_PROGRAM, *urls)
        ours = f"{COPY} {self._source} {self._sink} --incremental version"
        return Commands(ours, dlt, self._is_equal)

    def copy_changes(self) -> Commands:
        def copy_and_change(command: str) -> None:
            self._lab.measure(command)
            updates = (f"UPDATE {name} SET version = version + 1000 WHERE id <= 5" for name in self._names[::10])
            self._lab.query(self._database, *updates)

        return self.copy_incrementally()._replace(prepare=copy_and_change)

    def copy_into_prepared_tables(self) -> Commands:
        near = self._lab.postgresql
        return Commands(
            f"{COPY} {self._source} {self._sink}",
            f"pg_dump --data-only {self._source} | psql --quiet {self._sink}",
            self._is_equal,
            lambda _: self._lab.measure(f"pg_dump --schema-only {near}/{self._database} | psql --quiet {near}/copy"),
        )

    def migrate_into_prepared_tables(self) -> Commands:
        return self.copy_into_prepared_tables()._replace(ours=f"{COLLECT} migrate {self._source} {self._sink} --yes")

    def copy_to_parquet(self) -> Commands:
        def is_equal() -> bool:
            queries = (f"FROM '{self._lab.folder}/out/lake/{name}/*.parquet' ORDER BY id" for name in self._names)
            return [row for query in queries for row in duckdb.execute(query).fetchall()] == self._read_rows(
                self._database
            )

        options = "FORMAT parquet, COMPRESSION zstd, PER_THREAD_OUTPUT"
        statements = "".join(f"COPY source.{name} TO 'out/lake/{name}' ({options});" for name in self._names)
        native = _build_duckdb_command(self._lab, self._source, ":memory:", statements)
        return Commands(f"{COPY} {self._source} out/lake/", f"mkdir out/lake && {native}", is_equal)


def _define_route_jobs(name: str, title: str, tool: str, route: Callable[[Routes], Commands]) -> dict[str, Job]:
    return {
        name: Job(f"{ROUTE_TABLES} tables, {title}", tool, lambda lab: route(Routes(lab, far=False))),
        f"{name}-far": Job(f"{ROUTE_TABLES} tables, {title}, 20 ms", tool, lambda lab: route(Routes(lab, far=True))),
    }


def _define_postgresql_job(title: str, count: int, rows: str, *, far: bool = False) -> Job:
    return Job(title, "pg_dump", partial(copy_tables, queries=[rows] * count, far=far))


MAIN_JOBS = {
    "tiny": Job("a CSV file of 16 rows to Parquet", "DuckDB", prepare_tiny_file),
    "flights": Job("a CSV file of 336,776 rows to Parquet", "DuckDB", prepare_flights),
    "files": Job("2,000 small CSV files to Parquet", "DuckDB", prepare_small_files),
    "nested": Job("300,000 nested JSON records to Parquet", "DuckDB", prepare_nested_json),
    "tables": _define_postgresql_job("200 small tables, PostgreSQL to PostgreSQL", 200, SMALL_TABLE),
    "far": _define_postgresql_job("40 small tables, with a round trip of 20 ms", 40, SMALL_TABLE, far=True),
    "wide": _define_postgresql_job("20,000 rows of 301 columns", 1, WIDE_TABLE),
    "app": _define_postgresql_job("500,000 rows with uuid, jsonb and arrays", 1, APPLICATION_TABLE),
    "blobs": _define_postgresql_job("300 values of 512 kB", 1, BLOB_TABLE),
}
"""The plain copies. Their geometric mean has a limit."""
ROUTE_JOBS = {
    **_define_route_jobs("first", "first incremental run", "dlt", Routes.copy_incrementally),
    **_define_route_jobs("nightly", "a tenth has new rows", "dlt", Routes.copy_changes),
    **_define_route_jobs("prepared", "into prepared tables", "pg_dump", Routes.copy_into_prepared_tables),
    **_define_route_jobs("parquet", "to Parquet", "DuckDB", Routes.copy_to_parquet),
    **_define_route_jobs("migration", "verified migration", "pg_dump", Routes.migrate_into_prepared_tables),
}
SIZE_JOBS = {
    "medium": _define_postgresql_job("20 tables of 30,000 rows", 20, MEDIUM_TABLE),
    "mixed": Job("60 tables of 10 to 1,000,000 rows", "pg_dump", partial(copy_tables, queries=MIXED_TABLES)),
    "mixed-far": Job(
        "60 tables of 10 to 1,000,000 rows, 20 ms", "pg_dump", partial(copy_tables, queries=MIXED_TABLES, far=True)
    ),
}
"""Databases with tables that are too large to be copied in a group."""
JOBS = {
    **MAIN_JOBS,
    **SIZE_JOBS,
    **ROUTE_JOBS,
    "mysql": Job("21 tables, MariaDB to PostgreSQL", "pgloader", copy_mysql_tables),
    "duckdb": Job("200 small tables, PostgreSQL to DuckDB", "DuckDB", copy_tables_into_duckdb),
    "api": Job("200,000 nested rows of an API to DuckDB", "dlt", copy_api_into_duckdb),
    "tables2000": _define_postgresql_job("2,000 small tables, PostgreSQL to PostgreSQL", 2000, SMALL_TABLE),
}

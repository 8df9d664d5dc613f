"""Generates the table, loads it into the servers, and compares a copy with it. DuckDB is the judge."""

import contextlib
import fcntl
import re
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Collection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import asyncpg
import duckdb

from tests.bench.movers.jobs import COLUMNS, COMPUTE, DATABASES, KEY, WHERE, Job, build_select_list
from tests.support.servers import find_program, run_mariadb, run_postgresql

WARM_UP_ROWS = 100
_DEFINITION = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
_PRIMARY_KEY = f"PRIMARY KEY ({', '.join(KEY)})"
_FORMATS = {"parquet": "FORMAT parquet, COMPRESSION zstd", "csv": "FORMAT csv, HEADER", "jsonl": "FORMAT json"}
_NO_BACKGROUND_WORK = ("-cautovacuum=off", "-cmax_wal_size=16GB", "-ccheckpoint_timeout=1h")
_INFERRED_TYPES = {"bigint": "integer|bigint", "integer": "integer|bigint", "decimal(15,2)": r"decimal.*|double.*"}
"""A text file declares no types. These are right for its numbers."""


def generate_files(environment: Path, rows: int, formats: Collection[str]) -> Path:
    """Return a folder with `lineitem` and `warm_up` in Parquet and the given formats. Later runs reuse the files."""
    folder = environment / "data" / str(rows)
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=folder) as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for kind, options in _FORMATS.items():
            if kind not in ("parquet", *formats) or (folder / f"lineitem.{kind}").exists():
                continue
            if kind == "parquet":
                flags = ["--tables=lineitem", f"--scale-factor={rows / 5.9e6 + 0.001}", f"--output-dir={scratch}"]
                subprocess.run([environment / "bin" / "tpchgen-cli", "parquet", *flags], check=True)
            source = f"{scratch if kind == 'parquet' else folder}/lineitem.parquet"
            for name, count in (("warm_up", WARM_UP_ROWS), ("lineitem", rows)):
                _query_duckdb(f"COPY (FROM '{source}' LIMIT {count}) TO '{scratch}/new' ({options})")
                Path(scratch, "new").rename(folder / f"{name}.{kind}")
    return folder


class Lab:
    """The folder `work` with the source files, and the servers with the source tables."""

    def __init__(self, work: Path, rows: int, postgres: Any, urls: dict[str, str]) -> None:
        self.work, self.rows, self.postgres, self.urls = work, rows, postgres, urls
        self.copy_wal = 0.0
        """Bytes of WAL for a row that a plain COPY writes. 0 if PostgreSQL is no source."""
        self._checksums: dict[str, object] = {}

    async def read_wal_position(self) -> int:
        return int(await self.postgres.fetchval("SELECT pg_current_wal_insert_lsn() - '0/0'"))

    async def load_postgresql(self) -> None:
        for table in ("warm_up", "lineitem"):
            await self.postgres.execute(f"CREATE TABLE {table} ({_DEFINITION})")
            before = await self.read_wal_position()
            await self.postgres.copy_to_table(table, source=self.work / f"{table}.csv", format="csv", header=True)
            self.copy_wal = (await self.read_wal_position() - before) / self.rows
            await self.postgres.execute(f"ALTER TABLE {table} ADD {_PRIMARY_KEY}")
            await self.postgres.execute(f"VACUUM (FREEZE, ANALYZE) {table}")

    def load_mariadb(self) -> None:
        script = "CREATE DATABASE shop;" + "".join(
            f"CREATE TABLE shop.{table} ({_DEFINITION}, {_PRIMARY_KEY}); LOAD DATA LOCAL INFILE '{table}.csv' INTO "
            f"TABLE shop.{table} FIELDS TERMINATED BY ',' OPTIONALLY ENCLOSED BY '\"' IGNORE 1 LINES;"
            for table in ("warm_up", "lineitem")
        )
        server = ["-h127.0.0.1", f"-P{urlsplit(self.urls['maria']).port}", "-uroot"]
        command = [find_program("mariadb"), "--no-defaults", "--local-infile", *server, "-e", script]
        subprocess.run(command, check=True, cwd=self.work)

    async def reset_destination(self, job: Job) -> None:
        """Empty the destination. For an upsert it holds a quarter of the rows, with another price."""
        for name in ("out", "scratch"):
            shutil.rmtree(self.work / name, ignore_errors=True)
            (self.work / name).mkdir()
        await self.postgres.execute("DROP SCHEMA IF EXISTS dst, dst_staging CASCADE; CREATE SCHEMA dst")
        if job.sink == "upsert":
            columns = ", ".join(COLUMNS).replace("l_extendedprice", "0::decimal(15,2) AS l_extendedprice")
            await self.postgres.execute(
                f"CREATE TABLE dst.t AS SELECT {columns} FROM lineitem WHERE l_orderkey % 4 = 0;"
                f"ALTER TABLE dst.t ADD {_PRIMARY_KEY}; ANALYZE dst.t"
            )

    async def compare_copy(self, job: Job) -> tuple[bool, list[str]]:
        """Return whether every value of the copy equals the source's, and the columns that have lost their type."""
        if job.sink == "parquet":
            paths = [path.relative_to(self.work) for path in self.work.glob("out/**/*.parquet")]
            visible = [str(self.work / path) for path in paths if not any(part[0] in "_." for part in path.parts)]
            copy = f"read_parquet({visible})"
            types = {name: kind.lower() for name, kind, *_ in _query_duckdb(f"DESCRIBE FROM {copy}")}
        else:
            dump = self.work / "scratch" / "copy.csv"
            await self.postgres.copy_from_table("t", schema_name="dst", output=dump, format="csv", header=True)
            copy = f"read_csv('{dump}', all_varchar = true, header = true, delim = ',', quote = '\"')"
            query = "SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute"
            types = dict(await self.postgres.fetch(f"{query} WHERE attrelid = to_regclass('dst.t')"))
        condition = WHERE if job.compute else "true"
        source = f"(SELECT {build_select_list(job)} FROM '{self.work}/lineitem.parquet' WHERE {condition})"
        if source not in self._checksums:
            self._checksums[source] = _compute_checksum(job, source)
        lost = [name for name, kind in _list_columns(job).items() if not _is_type_kept(job, kind, types[name])]
        return _compute_checksum(job, copy) == self._checksums[source], [f"{name} {types[name]}" for name in lost]


def _list_columns(job: Job) -> dict[str, str]:
    return {"mode" if job.mask and name == "l_shipmode" else name: kind for name, kind in COLUMNS.items()}


def _is_type_kept(job: Job, declared: str, stored: str) -> bool:
    stored = stored.replace("numeric", "decimal")
    if declared.startswith("varchar") or (job.source, declared, stored) == ("jsonl", "date", "varchar"):
        return stored.startswith(("varchar", "character varying", "text"))
    if job.source in (*DATABASES, "parquet"):
        return stored == declared
    return re.fullmatch(_INFERRED_TYPES.get(declared, declared), stored) is not None


def _compute_checksum(job: Job, table: str) -> object:
    """Count the rows, and add up a hash of each. The casts remove differences of type, but not of value."""
    casts = {"var": "varchar", "dat": "timestamp", "dec": "decimal(18,8)", "big": "bigint", "int": "bigint"}
    values = ", ".join(f"{name}::{casts[kind[:3]]}" for name, kind in _list_columns(job).items())
    values += "".join(f", {name}::varchar" for name in COMPUTE) * job.compute
    return _query_duckdb(f"SELECT count(*), sum(hash({values})) FROM {table}")


def _query_duckdb(query: str) -> list[tuple[Any, ...]]:
    with duckdb.connect() as db:
        return db.execute(f"SET enable_progress_bar = false; {query}").fetchall()


@contextlib.asynccontextmanager
async def open_lab(environment: Path, rows: int, jobs: Collection[Job]) -> AsyncIterator[Lab]:
    """Prepare the sources of these jobs, in temporary folders and on free ports."""
    sources = {job.source for job in jobs}
    files = generate_files(environment, rows, {"csv" if source in DATABASES else source for source in sources})
    async with contextlib.AsyncExitStack() as stack:
        # The folder `work` lies beside the files, so that it can have hard links to them.
        work, postgres_folder, maria_folder = (
            Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=parent)))
            for parent in (files, None, None)
        )
        for path in files.glob("*.*"):
            (work / path.name).hardlink_to(path)
        urls = {"pg": stack.enter_context(run_postgresql(postgres_folder, *_NO_BACKGROUND_WORK)) + "/postgres"}
        lab = Lab(work, rows, await asyncpg.connect(urls["pg"]), urls)
        stack.push_async_callback(lab.postgres.close)
        if "pg" in sources:
            await lab.load_postgresql()
        if "maria" in sources:
            flags = ("--innodb-buffer-pool-size=512M", "--skip-log-bin")
            urls["maria"] = stack.enter_context(run_mariadb(maria_folder, *flags)) + "/shop"
            lab.load_mariadb()
        yield lab

"""Runs one job with one peer, as its documentation suggests: `python -m tests.bench.movers.peer TOOL JOB`.

The current folder holds the data. The variables PG and MARIA hold the URLs of the servers.
"""

import hmac
import os
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.bench.movers.jobs import COLUMNS, DATABASES, JOBS, KEY, MASK_KEY, MONEY, Job, build_select_list

RUNS = (("warm_up", "w1"), ("lineitem", "t"))
"""Source and destination. Like a node, a peer first copies a few rows, so that it has loaded all that it needs."""
FOLDERS = {"w1": "scratch", "t": "out"}


def find_installed_file(pattern: str) -> Path:
    return next(Path(sysconfig.get_path("purelib")).glob(pattern))


def record_startup() -> None:
    """Write down the CPU time so far. Loading a program does not count as a cost of its rows."""
    Path("scratch/startup").write_text(str(time.process_time()))


def run_duckdb(job: Job) -> None:
    import duckdb

    db = duckdb.connect(config={"autoinstall_known_extensions": False})
    if job.source == "pg" or job.sink != "parquet":
        extension = find_installed_file("duckdb_extension_postgres_scanner/**/*.duckdb_extension")
        db.execute(f"LOAD '{extension}'; ATTACH '{os.environ['PG']}' AS pg (TYPE postgres)")
    if job.source == "maria":
        extension = find_installed_file("duckdb_extension_mysql_scanner/**/*.duckdb_extension")
        server = f"host=127.0.0.1 port={urlsplit(os.environ['MARIA']).port} user=root database=shop"
        db.execute(f"LOAD '{extension}'; ATTACH '{server}' AS maria (TYPE mysql)")
    for table, name in RUNS:
        record_startup()
        source = {"pg": f"pg.public.{table}", "maria": f"maria.shop.{table}"}.get(job.source, f"'{table}.{job.source}'")
        query = f"SELECT {build_select_list(job)} FROM {source}"
        if job.sink == "parquet":
            db.execute(f"COPY ({query}) TO '{FOLDERS[name]}/a.parquet' (COMPRESSION zstd)")
        elif job.sink == "pg" or name != "t":
            db.execute(f"CREATE TABLE pg.dst.{name} AS {query}")
        else:
            update = ", ".join(f"{column} = excluded.{column}" for column in COLUMNS if column not in KEY)
            merge = f"INSERT INTO dst.t SELECT * FROM dst.stage ON CONFLICT ({', '.join(KEY)}) DO UPDATE SET {update}"
            db.execute(f"CREATE TABLE pg.dst.stage AS {query}")
            db.execute(f"CALL postgres_execute('pg', '{merge}; DROP TABLE dst.stage')")


def run_dlt(job: Job, backend: str) -> None:
    os.environ["DATA_WRITER__DISABLE_COMPRESSION"] = "true"  # compressing its load files would double its cost
    import dlt

    for table, name in RUNS:
        record_startup()
        if job.source in DATABASES:
            rows = _open_dlt_table(job, table, backend)
        else:
            rows = dlt.resource(iter(_open_arrow_file(f"{table}.{job.source}")), name=table)
        if job.mask:
            rows = rows.add_map(_mask_arrow_table)
        if job.sink == "parquet":
            target, file_format = dlt.destinations.filesystem(str(Path(FOLDERS[name]).absolute())), "parquet"
        else:
            target, file_format = dlt.destinations.postgres(os.environ["PG"].replace("@", ":unused@")), "csv"
        pipeline = dlt.pipeline(name, destination=target, dataset_name="dst", pipelines_dir="scratch/dlt")
        mode, key = ("merge", KEY) if job.sink == "upsert" else ("replace", None)
        pipeline.run(rows, table_name=name, loader_file_format=file_format, write_disposition=mode, primary_key=key)


def _open_dlt_table(job: Job, name: str, backend: str) -> Any:
    from dlt.sources.sql_database import sql_table

    url = os.environ[job.source.upper()]
    options = {"conn": url, "return_type": "arrow_stream"} if backend == "connectorx" else None
    with_driver = url.replace("postgresql:", "postgresql+psycopg2:").replace("mysql:", "mysql+pymysql:")
    table = sql_table(with_driver, name, backend=backend, backend_kwargs=options)
    if job.mask:
        table.apply_hints(columns={"l_shipmode": {"nullable": True}, "l_comment": {"precision": 64}})
    return table


def _open_arrow_file(path: str) -> Any:
    import pyarrow as pa
    from pyarrow import csv, json, parquet

    if path.endswith(".parquet"):
        return parquet.ParquetFile(path).iter_batches(50_000)
    if path.endswith(".jsonl"):
        return json.open_json(path, json.ReadOptions(block_size=8 << 20))
    types = csv.ConvertOptions(column_types=dict.fromkeys(MONEY, pa.decimal128(15, 2)))
    return csv.open_csv(path, csv.ReadOptions(block_size=8 << 20), convert_options=types)


def _mask_arrow_table(table: Any) -> Any:
    import pyarrow as pa

    hashes = [hmac.digest(MASK_KEY, text.encode(), "sha256").hex() for text in table["l_comment"].to_pylist()]
    masked = table.set_column(table.schema.get_field_index("l_comment"), "l_comment", pa.array(hashes))
    return masked.rename_columns({"l_shipmode": "mode"})


def run_sling(job: Job) -> None:
    program, postgres = str(find_installed_file("sling_*/bin/sling-*")), os.environ["PG"] + "?sslmode=disable"
    os.environ.update(SLING_HOME_DIR=str(Path("scratch").absolute()), SLING_LOADED_AT_COLUMN="false")
    source = {
        "pg": ["--src-conn", postgres, "--src-stream", "public.lineitem"],
        "maria": ["--src-conn", os.environ["MARIA"].replace("mysql:", "mariadb:"), "--src-stream", "shop.lineitem"],
        "csv": ["--src-stream", Path("lineitem.csv").absolute().as_uri()],
    }[job.source]
    mode = ["incremental", "--primary-key", ",".join(KEY)] if job.sink == "upsert" else ["full-refresh"]
    record_startup()
    os.execv(program, [program, "run", *source, "--tgt-conn", postgres, "--tgt-object", "dst.t", "--mode", *mode])


def main() -> None:
    tool, job = sys.argv[1], JOBS[sys.argv[2]]
    if tool == "duckdb":
        run_duckdb(job)
    elif tool == "sling":
        run_sling(job)
    else:
        run_dlt(job, "pyarrow" if tool == "dlt-arrow" else "connectorx")


if __name__ == "__main__":
    main()

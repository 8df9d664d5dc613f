"""The jobs and their table, TPC-H's `lineitem`. The peers' environment imports this too, so it needs no packages."""

from typing import NamedTuple

MONEY = ["l_quantity", "l_extendedprice", "l_discount", "l_tax"]
COLUMNS = {
    **dict.fromkeys(["l_orderkey", "l_partkey", "l_suppkey"], "bigint"),
    "l_linenumber": "integer",
    **dict.fromkeys(MONEY, "decimal(15,2)"),
    **dict.fromkeys(["l_returnflag", "l_linestatus"], "varchar(1)"),
    **dict.fromkeys(["l_shipdate", "l_commitdate", "l_receiptdate"], "date"),
    "l_shipinstruct": "varchar(25)",
    "l_shipmode": "varchar(10)",
    "l_comment": "varchar(44)",
}
KEY = ["l_orderkey", "l_linenumber"]
MASK_KEY = b"0123456789abcdef" * 2
WHERE = "l_shipdate >= DATE '1992-03-01' AND l_shipmode <> 'SUBMARINE'"
"""It keeps 99 % of the rows, so that the copy does not become cheaper by writing fewer."""
COMPUTE = {
    "net": "l_extendedprice * (1 - l_discount)",
    "delay": "l_receiptdate - l_shipdate",
    "mode": "lower(l_shipmode)",
    "size": "CASE WHEN l_quantity > 25 THEN 'large' ELSE 'small' END",
}
DATABASES = ("pg", "maria")

_TITLES = {
    "pg": "PostgreSQL",
    "maria": "MariaDB",
    "csv": "CSV",
    "jsonl": "JSON Lines",
    "parquet": "Parquet",
    "upsert": "PostgreSQL, upsert",
}


class Job(NamedTuple):
    """A copy into the folder `out` or the table `dst.t`.

    `mask`: it also renames one column and hashes another. `compute`: it applies `WHERE` and `COMPUTE`.
    """

    source: str
    sink: str
    mask: bool = False
    compute: bool = False

    @property
    def name(self) -> str:
        return f"{self.source}-{self.sink}" + "-mask" * self.mask + "-sql" * self.compute

    @property
    def title(self) -> str:
        return f"{_TITLES[self.source]} to {_TITLES[self.sink]}" + ", masked" * self.mask


JOBS = {
    job.name: job
    for job in (
        Job("pg", "parquet"),
        Job("pg", "pg"),
        Job("pg", "upsert"),
        Job("maria", "pg"),
        Job("csv", "parquet"),
        Job("csv", "pg"),
        Job("parquet", "pg"),
        Job("parquet", "parquet"),
        Job("jsonl", "parquet"),
        Job("pg", "parquet", mask=True),
        Job("csv", "parquet", mask=True),
        Job("pg", "pg", mask=True),
    )
}
TOOLS = {
    "ours": list(JOBS),
    "duckdb": list(JOBS),
    "dlt-arrow": list(JOBS),
    "dlt-connectorx": [name for name, job in JOBS.items() if job.source in DATABASES],
    "sling": ["pg-pg", "pg-upsert", "maria-pg", "csv-pg"],  # for Parquet it downloads DuckDB while it runs
}
"""Tool -> the jobs that it runs."""


def build_select_list(job: Job) -> str:
    """Build the columns of the job's result in DuckDB's SQL. DuckDB has no HMAC, so this spells out RFC 2104."""
    if job.compute:
        return ", ".join(["*", *(f"{sql} AS {name}" for name, sql in COMPUTE.items())])
    if not job.mask:
        return "*"
    inner, outer = (bytes(byte ^ pad for byte in MASK_KEY.ljust(64, b"\0")).hex() for pad in (0x36, 0x5C))
    hashed = f"sha256(unhex('{outer}') || unhex(sha256(unhex('{inner}') || encode(l_comment))))"
    return f"* EXCLUDE (l_comment, l_shipmode), l_shipmode AS mode, {hashed} AS l_comment"

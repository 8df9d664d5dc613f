"""The flights of 2013 as source and as published rows, to be compared as multisets.

The suite takes every fifth flight, and `make chaos` takes all. Give a rate as `ROWS / seconds`, so that it fits both.
"""

import csv
import functools
import hashlib
import io
import zipfile
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv as arrow_csv

from plugins.files.writing.manifest import MANIFEST_FILE
from tests.plugins.databases import ScratchDatabase
from tests.support.outside_data import NYCFLIGHTS, install_flights
from tests.support.repetitions import IS_CAMPAIGN

SOURCE = NYCFLIGHTS / "flights.csv.zip"
ALL_ROWS = 336_776
STRIDE = 1 if IS_CAMPAIGN else 5
ROWS = len(range(0, ALL_ROWS, STRIDE))
KEY = [(name, "ascending") for name in ("time_hour", "carrier", "flight")]
"""What tells one flight from another."""

_canonical = msgspec.msgpack.Encoder(order="sorted").encode


def make_spec(rate: float | None = ROWS / 8, sink: str = "out", source: str = "flights.csv.zip") -> dict[str, Any]:
    """The flights, month by month. The local months of the data end a few hours after those of UTC."""
    return {
        "source": {"plugin": "csv", "path": source},
        "sink": {"plugin": "jsonl", "path": sink},
        "mode": "range",
        "range": {"field": "time_hour", "from": "2013-01-01", "to": "2014-02-01", "step": "month"},
        **({"limits": {"rate": rate}} if rate else {}),
    }


@functools.cache
def read_csv(stride: int = STRIDE) -> bytes:
    """Return the header and every n-th flight."""
    install_flights()
    with zipfile.ZipFile(SOURCE) as archive:
        header, *lines = archive.read("flights.csv").splitlines(keepends=True)
    return b"".join([header, *lines[::stride]])


def copy_source(root: Path) -> Path:
    root.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(root / SOURCE.name, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("flights.csv", read_csv())
    return root / SOURCE.name


def hash_row(row: dict[str, Any]) -> int:
    return hash(_canonical(row))


@functools.cache
def count_expected_rows(stride: int = STRIDE) -> "Counter[int]":
    names, *lines = csv.reader(io.StringIO(read_csv(stride).decode(), newline=""))
    rows = Counter(hash_row(dict(zip(names, line, strict=True))) for line in lines)
    assert rows.total() == len(range(0, ALL_ROWS, stride))
    return rows


def check_published(folder: Path, rows: "Counter[int]") -> None:
    """The manifest is complete, names exactly the visible files, and their rows are `rows`."""
    manifest = msgspec.json.decode((folder / MANIFEST_FILE).read_bytes())
    assert manifest["complete"], manifest
    named = [part["file"] for part in manifest["parts"]]
    visible = [path.name for path in folder.iterdir() if path.name[0] not in "._"]
    assert sorted(named) == sorted(visible)
    published: Counter[int] = Counter()
    for part in manifest["parts"]:
        data = (folder / part["file"]).read_bytes()
        assert hashlib.sha256(data).hexdigest() == part["sha256"], part
        lines = data.splitlines()
        assert len(lines) == part["records"], part
        published.update(hash_row(msgspec.json.decode(line)) for line in lines)
    assert manifest["records"] == published.total()
    missing, extra = (rows - published).total(), (published - rows).total()
    assert (missing, extra) == (0, 0), f"{missing} rows are missing, {extra} are there that should not be"


@functools.cache
def read_table() -> pa.Table:
    """The flights as text, in the order of KEY."""
    names = read_csv().partition(b"\n")[0].decode().split(",")
    text = arrow_csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()))
    return arrow_csv.read_csv(io.BytesIO(read_csv()), convert_options=text).sort_by(KEY)


def load_into_mariadb(folder: Path, base: ScratchDatabase) -> None:
    """Fill the table `flights` of a MariaDB server on this host, which reads the file itself."""
    file = folder / "flights.csv"
    file.write_bytes(read_csv())
    names = read_table().column_names
    texts = {"carrier": "varchar(9)", "tailnum": "varchar(9)", "origin": "varchar(9)", "dest": "varchar(9)"}
    types = {**dict.fromkeys(names, "int"), **texts, "time_hour": "timestamp"}
    values = {**{name: f"nullif(@{name}, 'NA')" for name in names}, "time_hour": "left(@time_hour, 19)"}
    base.run(
        "SET sql_log_bin = 0, time_zone = '+00:00'",
        "CREATE TABLE flights (id int AUTO_INCREMENT PRIMARY KEY, "
        f"{', '.join(f'{name} {kind}' for name, kind in types.items())})",
        f"LOAD DATA INFILE '{file}' INTO TABLE flights FIELDS TERMINATED BY ',' IGNORE 1 LINES "
        f"({', '.join(f'@{name}' for name in names)}) "
        f"SET {', '.join(f'{name} = {value}' for name, value in values.items())}",
    )


def check_rows(actual: pa.Table, wanted: pa.Table) -> None:
    """The rows are those of `wanted`, in any order. Other columns do not matter."""
    rows = pa.table({name: _cast_to_text(actual[name]) for name in wanted.column_names}).sort_by(KEY)
    assert len(rows) == len(wanted)
    assert rows == wanted


def _cast_to_text(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """The values as the file has them."""
    if pa.types.is_timestamp(column.type):
        column = pc.strftime(column.cast(pa.timestamp("s", "UTC")), "%Y-%m-%dT%H:%M:%SZ")
    return column.cast(pa.string()).fill_null("NA")

"""Turns an address, which is a path, a URL or `-`, into the `[source]` or `[sink]` table of a task.

The scheme of a URL chooses the plugin. For files, on disk or elsewhere, the suffix chooses it.
"""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from plugins.files.stores.schemes import STORE_OPTIONS

STANDARD_STREAM = "-"
"""Standard input as a source, and standard output as a sink."""

DATABASE_FILES = ("sqlite", "duckdb")
"""The databases that are files. Each name is a format and a scheme."""
SCHEMES = {
    **dict.fromkeys(("postgresql", "postgres", "mysql", "mariadb", *DATABASE_FILES), "sql"),
    **dict.fromkeys(("clickhouse", "clickhouses"), "clickhouse"),
    **dict.fromkeys(("firebird", "mssql", "oracle"), "sqlalchemy"),
    **dict.fromkeys(("mongodb", "mongodb+srv"), "mongodb"),
    **dict.fromkeys(("redis", "rediss"), "redis"),
    **dict.fromkeys(("amqp", "amqps"), "rabbitmq"),
    **dict.fromkeys(("http", "https"), "http"),
}
"""Scheme -> the source and the sink that take such a URL as their option `url`."""
FILE_SCHEMES = (*STORE_OPTIONS, "http", "https")
"""Schemes of the URLs that the file plugins take as their option `path`."""

SUFFIXES = {
    ".avro": "avro",
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    **dict.fromkeys((".xlsx", ".xlsm", ".xlsb", ".xls", ".ods"), "excel"),
    **dict.fromkeys((".jsonl", ".ndjson"), "jsonl"),
    ".json": "json",
    ".parquet": "parquet",
    **dict.fromkeys((".db", ".sqlite", ".sqlite3"), "sqlite"),
    **dict.fromkeys((".duckdb", ".ddb"), "duckdb"),
    ".xml": "xml",
}
"""Suffix -> format."""
_CODEC_SUFFIXES = (".gz", ".bz2", ".xz", ".lzma", ".zst", ".zstd")
_TAR_SUFFIXES = (".tar", ".tgz", ".tbz", ".tbz2", ".txz", ".tzst", *(f".tar{codec}" for codec in _CODEC_SUFFIXES))
ARCHIVE_SUFFIXES = (".zip", *_TAR_SUFFIXES)
COMPRESSION_SUFFIXES = (*ARCHIVE_SUFFIXES, *_CODEC_SUFFIXES)
SOURCE_FORMATS = ("csv", "jsonl", "json", "parquet", "lines", "avro", "excel", "xml", *DATABASE_FILES)
SINK_FORMATS = ("parquet", "csv", "jsonl", *DATABASE_FILES)
LAKE_FORMATS = ("delta", "iceberg")
"""Table formats. A table is a folder without a suffix, so its address names the format: `delta:lake/orders`."""

_SCHEME = re.compile(r"([a-z][a-z0-9+._-]*)://|(duckdb|sqlite):", re.IGNORECASE)


class InvalidAddress(ValueError):
    """No plugin fits the address. The text does not repeat the address, which may contain a password."""


def get_scheme(address: str) -> str:
    """Return the scheme of a URL in lower case, or "" for a path."""
    match = _SCHEME.match(address)
    return (match[1] or match[2]).lower() if match else ""


def split_lake_format(address: str) -> tuple[str, str]:
    """Split `delta:PATH` or `delta+s3://...` into the format and the place. The format is "" for other addresses."""
    match = re.match(rf"({'|'.join(LAKE_FORMATS)})(?::(?://)?|\+(?=\w+://))(?=.)", address, re.IGNORECASE)
    return (match[1].lower(), address[match.end() :]) if match else ("", address)


def find_server_plugin(scheme: str) -> str | None:
    """Return the plugin for the scheme of a server. A scheme that names a driver, as `db2+ibm_db`, is SQLAlchemy's."""
    return SCHEMES.get(scheme, "sqlalchemy" if "+" in scheme else None)


def split_suffix(address: str) -> tuple[str, str]:
    """Return the suffixes of the format and of the compression, such as (".csv", ".gz"). Each may be empty."""
    path = urlsplit(address).path if get_scheme(address) in ("http", "https") else address
    name = path.rpartition("/")[2].lower()
    compression = next((suffix for suffix in COMPRESSION_SUFFIXES if name.endswith(suffix)), "")
    stem, dot, suffix = name.removesuffix(compression).rpartition(".")
    return (dot + suffix if stem and suffix else ""), compression


def build_source(address: str, file_format: str = "") -> dict[str, Any]:
    """Build the `[source]` table. `file_format` overrides the suffix. Raises InvalidAddress."""
    if file_format in LAKE_FORMATS:
        return _build_file(address, file_format)
    scheme = get_scheme(address)
    suffix, _ = split_suffix(address)
    chosen = file_format or SUFFIXES.get(suffix, "")
    if scheme in ("http", "https") and (not chosen or (chosen == "json" and not file_format)):
        return {"plugin": "http", "url": address}
    if scheme not in ("", "file", *FILE_SCHEMES):
        return _build_server(address)
    if address == STANDARD_STREAM:
        chosen = chosen or "jsonl"
    if chosen not in SOURCE_FORMATS:
        raise _build_format_error(suffix, file_format, SOURCE_FORMATS)
    return _build_file(address, chosen) | ({"delimiter": "\t"} if (chosen, suffix) == ("csv", ".tsv") else {})


def build_sink(address: str, file_format: str = "") -> dict[str, Any]:
    """Build the `[sink]` table. A path without a suffix is a folder, by default of Parquet. Raises InvalidAddress."""
    if file_format in LAKE_FORMATS:
        return _build_file(address, file_format)
    if get_scheme(address) not in ("", "file", *STORE_OPTIONS):
        return _build_server(address)
    suffix, compression = split_suffix(address)
    if address == STANDARD_STREAM:
        chosen = file_format or "jsonl"
    elif suffix or compression:
        chosen = SUFFIXES.get(suffix, "")
        if chosen not in SINK_FORMATS:
            raise _build_format_error(suffix or compression, "", SINK_FORMATS, hint="end a folder with /")
        if file_format not in ("", chosen):
            raise InvalidAddress(f"the suffix {suffix} does not fit the format {file_format}; change one of them")
    else:
        chosen = file_format or "parquet"
    if chosen not in SINK_FORMATS:
        raise _build_format_error(suffix, file_format, SINK_FORMATS)
    return _build_file(address, chosen) | ({"delimiter": "\t"} if suffix == ".tsv" else {})


def _build_server(url: str) -> dict[str, Any]:
    scheme = get_scheme(url)
    if scheme in DATABASE_FILES:  # as in SQLAlchemy: sqlite:///relative.db and sqlite:////absolute.db
        return build_database_file(re.sub(r"^///?", "", url.partition(":")[2]), scheme)
    if (plugin := find_server_plugin(scheme)) is None:
        known = ", ".join(f"{name}://" for name in (*SCHEMES, *STORE_OPTIONS))
        raise InvalidAddress(f"the scheme {scheme}:// is not known; use a path, or one of {known}")
    return {"plugin": plugin, "url": url}


def _build_file(address: str, file_format: str) -> dict[str, Any]:
    path = address[len("file://") :] if get_scheme(address) == "file" else address
    if file_format not in DATABASE_FILES:
        return {"plugin": file_format, "path": path.rstrip("/") or path}
    if get_scheme(path):
        raise InvalidAddress(
            f"{'an SQLite' if file_format == 'sqlite' else 'a DuckDB'} database must be a file on this host"
        )
    return build_database_file(path.rstrip("/") or path, file_format)


def build_database_file(path: str, engine: str) -> dict[str, Any]:
    """Build the table for one of the `DATABASE_FILES`. It names the engine only if the suffix does not."""
    implied = "duckdb" if SUFFIXES.get(split_suffix(path)[0]) == "duckdb" else "sqlite"
    return {"plugin": "sql", "path": path} | ({} if engine == implied else {"engine": engine})


def _build_format_error(suffix: str, given: str, formats: tuple[str, ...], hint: str = "") -> InvalidAddress:
    if given:
        return InvalidAddress(f"the format {given!r} is not known; use one of {', '.join(formats)}")
    problem = f"the suffix {suffix} is not known" if suffix else "it has no suffix that tells its format"
    known = ", ".join(name for name, chosen in SUFFIXES.items() if chosen in formats)
    return InvalidAddress(f"{problem}; use one of {known}, or {hint or 'name the format with --source-format'}")


def choose_change_source(source: Mapping[str, Any]) -> str:
    """Return the plugin that follows the log of the database that a source reads; "" if there is none."""
    scheme = str(source.get("url")).partition(":")[0] if source["plugin"] == "sql" else source["plugin"]
    system = {"postgres": "postgresql", "mariadb": "mysql"}.get(scheme, scheme)
    return f"{system}-changes" if system in ("postgresql", "mysql", "mongodb") else ""

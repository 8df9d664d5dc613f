"""Turns an address, which is a path, a URL or `-`, into the `[source]` or `[sink]` table of a task.

The scheme of a URL chooses the system, which names its plugins. For files, on disk or elsewhere, the suffix chooses it.
"""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

from collect_node.platform.paths import to_native_path, to_slashes
from collect_node.plugin import System
from node.base.systems import load_systems
from plugins.catalog.traits import TRAITS, get_traits
from plugins.files.stores.schemes import STORE_OPTIONS
from plugins.shared.tables.names import ALL_SCHEMAS

STANDARD_STREAM = "-"
"""Standard input as a source, and standard output as a sink."""

DATABASE_FILES = ("sqlite", "duckdb")
"""The databases that are files. Each name is a format and a scheme."""
FILE_SCHEMES = (*STORE_OPTIONS, "http", "https")
"""The URL schemes that the file plugins accept in their option `path`."""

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
"""Maps a file suffix to its format."""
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


def normalize_address(address: str) -> str:
    """Spell a local path with `/`. Only a path of Windows changes."""
    return address if get_scheme(address) not in ("", "file", *DATABASE_FILES) else to_slashes(address)


def split_lake_format(address: str) -> tuple[str, str]:
    """Split `delta:PATH` or `delta+s3://...` into (format, path or URL). Any other address gives ("", address)."""
    match = re.match(rf"({'|'.join(LAKE_FORMATS)})(?::(?://)?|\+(?=\w+://))(?=.)", address, re.IGNORECASE)
    return (match[1].lower(), address[match.end() :]) if match else ("", address)


def find_system(address: str) -> System | None:
    """Return the system that the scheme of a URL names; None for a path, a file store or an unknown scheme."""
    scheme = get_scheme(address)
    return load_systems().find_by_scheme(scheme) if scheme else None


def find_url_table(address: str) -> str:
    """Return the table that the path of a URL names; "" if it has no path, or if that is a database."""
    system = find_system(address)
    return unquote(urlsplit(address).path).strip("/") if system is not None and system.path_names_table else ""


def uses_sqlalchemy(address: str) -> bool:
    """Check whether a URL is passed to a third party's SQLAlchemy driver, which may find a host in any part of it."""
    system = find_system(address)
    return system is not None and TRAITS[system.source].has_foreign_driver


def list_known_schemes() -> list[str]:
    """List the schemes of all systems and file stores, each with its `://`."""
    return [f"{scheme}://" for scheme in (*load_systems().by_scheme, *STORE_OPTIONS)]


def choose_system_plugin(system: System, role: str) -> str:
    """Return the plugin of a system for the role "source" or "sink". Raises InvalidAddress if it has none."""
    plugin = system.source if role == "source" else system.sink
    if not plugin:
        raise InvalidAddress(f"{system.title} can only be a {'sink' if system.sink else 'source'}, not a {role}")
    return plugin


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
    # A URL that ends with .json is read as an API, unless the user has named the format.
    is_api = not chosen or (chosen == "json" and not file_format)
    if scheme in ("http", "https") and is_api:
        return {"plugin": "http", "url": address}
    if scheme not in ("", "file", *FILE_SCHEMES):
        return _build_server(address, "source")

    if address == STANDARD_STREAM:
        chosen = chosen or "jsonl"
    if suffix == ".geojson" and not chosen:
        return _build_file(address, "json") | {"records": "features"}
    if suffix == ".py" and not chosen:
        raise InvalidAddress("name the function after the file, as in meters.py:read")
    if chosen not in SOURCE_FORMATS:
        raise _build_format_error(suffix, file_format, SOURCE_FORMATS)
    return _build_file(address, chosen) | ({"delimiter": "\t"} if (chosen, suffix) == ("csv", ".tsv") else {})


def build_sink(address: str, file_format: str = "") -> dict[str, Any]:
    """Build the `[sink]` table. A path without a suffix is a folder, by default of Parquet. Raises InvalidAddress."""
    if file_format in LAKE_FORMATS:
        return _build_file(address, file_format)
    if get_scheme(address) not in ("", "file", *STORE_OPTIONS):
        return _build_server(address, "sink")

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


def _build_server(url: str, role: str) -> dict[str, Any]:
    scheme = get_scheme(url)
    if scheme in DATABASE_FILES:  # as in SQLAlchemy: sqlite:///relative.db and sqlite:////absolute.db
        return build_database_file(re.sub(r"^///?", "", url.partition(":")[2]), scheme)
    if (system := find_system(url)) is None:
        problem = f"the scheme {scheme}:// is not known; use a path, or one of {', '.join(list_known_schemes())}"
        raise InvalidAddress("\n".join([problem, *load_systems().describe_broken()]))
    return {"plugin": choose_system_plugin(system, role), "url": url}


def _build_file(address: str, file_format: str) -> dict[str, Any]:
    path = to_native_path(address[len("file://") :]) if get_scheme(address) == "file" else address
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
    """Return the name of the change data capture plugin for the database that a source reads; "" if there is none."""
    system = find_system(str(source.get("url")))
    return system.changes if system is not None and system.source == source["plugin"] else ""


def has_schemas(table: Mapping[str, Any]) -> bool:
    """Check whether the tables of a source or sink are grouped in schemas, as in PostgreSQL and DuckDB.

    Returns False for an SQL source that names a connection of a site, because only the site knows its database.
    """
    if not get_traits(table).has_dialect:
        return get_traits(table).has_schemas
    if url := str(table.get("connection_url") or table.get("url") or ""):
        return get_scheme(url) in ("postgresql", "postgres", "duckdb")
    return (table.get("engine") or SUFFIXES.get(split_suffix(str(table.get("path")))[0])) == "duckdb"


def reads_all_schemas(source: Mapping[str, Any]) -> bool:
    """Check whether a source reads the tables of all schemas, so that its streams have qualified names."""
    names_part = source.get("table") or source.get("query") or source.get("schema") not in (None, ALL_SCHEMAS)
    return not names_part and has_schemas(source)

"""A step that loads the Parquet files of a task into a warehouse with dlt. See docs/guides/warehouses.md.

    python dlt_step.py out/shop postgres shop --merge orders=id --cursor updated_at

The step keeps no state of its own, so it can be killed, and repeated on another node. Instead, each row has a stamp
that says which files its table had after that load. If the manifest still begins with these files, only the others are
merged. Otherwise the table is replaced, for example after a full refresh or an erasure.
"""

import argparse
import hashlib
import json
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

import dlt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from dlt.common.libs.pyarrow import py_arrow_to_table_schema_columns

STAMP = "_collect_load"
TYPE_HINTS = ("data_type", "precision", "scale", "timezone")
RELOAD = "drop the table in the warehouse, and the step loads it again"


class Stamp(NamedTuple):
    """A description of one load. `files` and `digest` cover all files so far, and `rows` only this load."""

    task: str
    run: str
    files: int
    digest: str
    rows: int


class Folder:
    """The published files of one table. `key` is empty if the table is always replaced."""

    def __init__(self, path: Path, keys: dict[str, list[str]], cursor: str) -> None:
        self.path = path
        self.name = unquote(path.name)
        self.key = keys.get(self.name, [])
        self.cursor = cursor
        manifest = json.loads((path / "_manifest.json").read_bytes())
        self.task = manifest["task"]
        self.parts = manifest["parts"]
        while self.parts and "manifest" in self.parts[0]:
            self.parts[:1] = json.loads((path / self.parts[0]["manifest"]).read_bytes())["parts"]
        self.runs = {*manifest["runs"], *(part["run"] for part in self.parts)}

    def check_files(self) -> None:
        if any(run.startswith("changes-") for run in self.runs):
            raise ValueError("it is a history of changes; use a full or an incremental copy of the table")
        if any("~merged~" in part["file"] for part in self.parts):
            raise ValueError("compaction has mixed its runs; remove the option compact, and do a full refresh")
        if not self.key and len({part["run"] for part in self.parts}) > 1:
            raise ValueError(f"several runs may have the same row; add --merge {self.name}=KEY, or copy it in full")

    def hash_files(self, count: int) -> str:
        checksums = [part["sha256"] for part in self.parts[:count]]
        return hashlib.sha256(json.dumps([self.key, self.cursor, checksums]).encode()).hexdigest()[:16]

    def read_schema(self, start: int) -> pa.Schema:
        """Combine the columns of the files from `start` on. Of two types, the later one is the wider."""
        schemas = (pq.read_schema(self.path / part["file"]) for part in self.parts[start:])
        return pa.schema({field.name: choose_type(field.type) for schema in schemas for field in schema})

    def read_rows(self, start: int, schema: pa.Schema) -> Iterator[tuple[str, pa.Table]]:
        """Yield batches with exactly these columns, each with the id of its run."""
        for part in self.parts[start:]:
            with pq.ParquetFile(self.path / part["file"]) as file:
                for batch in file.iter_batches():
                    nulls = pa.nulls(len(batch))
                    columns = {name: batch[name] if name in batch.schema.names else nulls for name in schema.names}
                    yield part["run"], pa.table(columns).cast(schema)

    def find_outdated_rows(self, start: int, schema: pa.Schema) -> dict[int, set[int]]:
        """Find the rows of each batch whose key has a newer version. dlt would keep an arbitrary version."""
        outdated: dict[int, set[int]] = defaultdict(set)
        if not (self.key and self.parts):
            return outdated
        if missing := {*self.key} - {*schema.names}:
            raise ValueError(f"it has no column {min(missing)}; correct --merge")
        newest: dict[tuple[Any, ...], tuple[Any, int, int]] = {}
        needed = pa.schema([field for field in schema if field.name in (*self.key, self.cursor)])
        for batch_index, (run, rows) in enumerate(self.read_rows(start, needed)):
            for row_index, row in enumerate(rows.to_pylist()):
                key = tuple(row[name] for name in self.key)
                version = (run, row.get(self.cursor) is not None, row.get(self.cursor))
                entry = (version, batch_index, row_index)
                if other := newest.get(key):
                    if other[0] == version:
                        raise ValueError("one run has two rows with the same key; correct --merge, or add --cursor")
                    (_, old_batch, old_row), entry = sorted([other, entry])
                    outdated[old_batch].add(old_row)
                newest[key] = entry
        return outdated


def choose_type(kind: pa.DataType) -> pa.DataType:
    """Choose a type that dlt stores exactly. The cast to it fails if a value does not fit."""
    if pa.types.is_timestamp(kind):
        return pa.timestamp("us", kind.tz)
    if pa.types.is_time(kind):
        return pa.time64("us")
    if pa.types.is_uint64(kind):
        return pa.decimal128(20, 0)
    if pa.types.is_integer(kind):
        return pa.int64()
    return getattr(kind, "storage_type", kind)


def check_values(name: str, values: Any) -> None:
    """Refuse what dlt would change: it removes NUL from a text, and turns NaN in a list into null."""
    kind = values.type
    if pa.types.is_nested(kind):
        for inner in values.flatten() if pa.types.is_struct(kind) else [values.values]:
            check_values(name, inner)
    elif pa.types.is_floating(kind) and pc.all(pc.is_finite(values)).as_py() is False:
        raise ValueError(f"the column {name} has NaN or infinity; cast it to text, and do a full refresh")
    elif kind in (pa.string(), pa.large_string()) and pc.any(pc.match_substring(values, "\0")).as_py():
        raise ValueError(f"the column {name} has a NUL character; remove that, and do a full refresh")


def normalize_names(naming: Any, names: list[str]) -> list[str]:
    """Return the names that dlt gives to these tables or columns."""
    originals: dict[str, str] = {}
    for name in names:
        if (new := naming.normalize_path(name)) in originals:
            raise ValueError(f"dlt renames both {originals[new]} and {name} to {new}; rename one of them")
        originals[new] = name
    return [*originals]


def select_types(columns: dict[str, Any]) -> dict[str, Any]:
    return {name: {hint: column[hint] for hint in TYPE_HINTS if hint in column} for name, column in columns.items()}


def inspect_table(client: Any, table: str) -> tuple[dict[str, Any], Stamp | None]:
    """Return the types of a table in the warehouse, and its last stamp. That has no digest if rows are missing."""
    if not client.is_storage_initialized():
        return {}, None
    if not client.get_storage_table(table)[1]:
        forget_table(client, table)
        with client.with_staging_dataset():
            forget_table(client, table)
        return {}, None
    if not (has_schemas(client) and (stored := client.get_stored_schema(client.schema.name))):
        raise ValueError("the warehouse has a table of this name that the step has not created; use another dataset")
    types = select_types(json.loads(stored.schema)["tables"][table]["columns"])
    sql = client.sql_client
    column = sql.escape_column_name(STAMP)
    query = f"SELECT {column}, COUNT(*) FROM {sql.make_qualified_table_name(table)} GROUP BY {column}"  # noqa: S608 -- quoted
    counts = {Stamp(*json.loads(text)): rows for text, rows in sql.execute_sql(query) if text}
    last = max(counts, default=None)
    return types, last._replace(digest="") if last and counts[last] != last.rows else last


def has_schemas(client: Any) -> bool:
    return bool(client.is_storage_initialized() and client.get_storage_table(client.schema.version_table_name)[1])


def forget_table(client: Any, table: str) -> None:
    """Without this, dlt would not create a table again that somebody has dropped."""
    if has_schemas(client) and client.get_stored_schema(client.schema.name):
        client.drop_tables(table, delete_schema=True)


def load_table(pipeline: Any, folder: Folder, table: str) -> str:
    """Make one table equal to its folder, and say what was done."""
    folder.check_files()
    with pipeline.destination_client() as client:
        stored_types, last = inspect_table(client, table)
    run = max(folder.runs, default="")
    if last and (last.task != folder.task or last.run > run):
        raise ValueError(f"it was loaded by another task, or from newer files; if {folder.path} is right, {RELOAD}")
    start = last.files if last and last.digest == folder.hash_files(last.files) else 0
    if start == len(folder.parts) and (start or not last):
        return "unchanged"
    start = start if folder.key else 0
    schema = folder.read_schema(start)
    names = normalize_names(client.schema.naming, [*schema.names, STAMP])
    renamed = pa.schema(zip(names, [*schema.types, pa.string()], strict=True))
    types = {name: kind for name, kind in select_types(py_arrow_to_table_schema_columns(renamed)).items() if kind}
    for name, kind in types.items():
        if stored_types.get(name) not in (None, {}, kind):  # dlt never alters a column, so values would be rounded
            raise ValueError(f"the column {name} has a new type; {RELOAD}")
    outdated = folder.find_outdated_rows(start, schema)
    count = sum(part["records"] for part in folder.parts[start:]) - sum(map(len, outdated.values()))
    stamp = json.dumps(Stamp(folder.task, run, len(folder.parts), folder.hash_files(len(folder.parts)), count))
    mode = "merge" if start else "replace"
    pipeline.run(
        stamp_rows(folder.read_rows(start, schema), outdated, stamp) if count else [renamed.empty_table()],
        table_name=table,
        write_disposition=mode,
        primary_key=normalize_names(client.schema.naming, folder.key) if start else None,
        columns=stored_types | types,
        # For PostgreSQL, dlt would choose CSV, and then store an empty text as NULL.
        loader_file_format="insert_values" if client.config.destination_type == "postgres" else None,
    )
    return f"{mode}d, {count} rows"


def stamp_rows(
    batches: Iterator[tuple[str, pa.Table]], outdated: dict[int, set[int]], stamp: str
) -> Iterator[pa.Table]:
    for batch_index, (_, batch) in enumerate(batches):
        rows = batch.filter(pa.array([index not in outdated[batch_index] for index in range(len(batch))]))
        for name in rows.column_names:
            check_values(name, rows[name].combine_chunks())
        yield rows.append_column(STAMP, pa.repeat(stamp, len(rows)))


def find_folders(path: Path, merges: list[str], cursor: str) -> list[Folder]:
    keys = {table: key.split(",") for table, _, key in (merge.partition("=") for merge in merges)}
    manifests = sorted([*path.glob("_manifest.json"), *path.glob("*/_manifest.json")])
    folders = [Folder(manifest.parent, keys, cursor) for manifest in manifests]
    has_run = any(os.environ.get("COLLECT_RUN") in folder.runs for folder in folders)
    if not folders or (int(os.environ.get("COLLECT_RECORDS", "0")) and not has_run):
        raise ValueError(f"{path} lacks the files of this run; name the sink's folder, on a node that shares it")
    return folders


def main() -> None:
    parser = argparse.ArgumentParser(description="Load the Parquet files of a task into a warehouse.")
    parser.add_argument("folder", type=Path, help="the path of the task's sink")
    parser.add_argument("destination", help="its name in dlt, such as postgres, snowflake, bigquery or mssql")
    parser.add_argument("dataset", help="the schema in the warehouse")
    parser.add_argument("--merge", action="append", default=[], metavar="TABLE=KEY[,KEY]", help="others are replaced")
    parser.add_argument("--cursor", default="", help="the column that orders two versions of a row within one run")
    options = parser.parse_args()
    os.environ["DESTINATION__REPLACE_STRATEGY"] = "insert-from-staging"  # the default empties the table first
    os.environ["LOAD__TRUNCATE_STAGING_DATASET"] = "true"  # or erased rows would stay there
    os.environ["RESTORE_FROM_DESTINATION"] = "false"
    os.environ.setdefault("RUNTIME__DLTHUB_TELEMETRY", "false")
    try:
        folders = find_folders(options.folder.resolve(), options.merge, options.cursor)
        tables = normalize_names(dlt.Schema("collect").naming, [folder.name for folder in folders])
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    errors = []
    for folder, table in zip(folders, tables, strict=True):
        # In a folder with the pending package of an interrupted load, dlt would load that in place of the new rows.
        with tempfile.TemporaryDirectory() as work:
            try:
                name = f"collect_{hashlib.sha256(table.encode()).hexdigest()[:16]}"
                pipeline = dlt.pipeline(name, work, destination=options.destination, dataset_name=options.dataset)
                print(f"{table}: {load_table(pipeline, folder, table)}", flush=True)
            except Exception as error:  # noqa: BLE001 -- the other tables go on
                errors.append(f"{table}: {error}")
    sys.exit("\n".join(errors) or 0)


if __name__ == "__main__":
    main()

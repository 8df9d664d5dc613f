"""Decides which folders of a Parquet sink need a schema file, and writes it.

Published files are never rewritten, so after a column was widened a folder has files of both types. DuckDB and pyarrow
take the types from the first file by name, and would round the values of the later ones. A *schema file* has no rows,
sorts first, and has the widest types.

Each partition with a narrower file gets its own, because all files must have the same partition columns, and a reader
may open only one partition. It has only the columns that all files there have: DuckDB refuses a file that lacks a
column of the first one.

The publish log lists the schema files, so they appear and go with their version. The manifest does not, and nobody
misses one that a loader has moved away. The next run that adds files to its folder writes it again.
"""

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node.grouping import group_pairs
from collect_node.plugin import Type
from plugins.files.formats.parquet_columns import format_columns, parse_columns
from plugins.files.writing.commits import hash_columns
from plugins.files.writing.folder import OutputFolder
from plugins.files.writing.log import SCHEMA_FILE, PageLost, PublishedPart, PublishedRun, PublishLog

ColumnTypes = dict[str, Type]


@dataclass(frozen=True)
class SchemaFiles:
    """Changes the schema files in one version of the log."""

    folder: OutputFolder
    log: PublishLog

    def update_files(self, run: PublishedRun, versions: list[list[str]], *, has_removed_parts: bool) -> None:
        """Bring the files up to date after a run was added. Raises Permanent if a column has no common type.

        Args:
            run: The run, which is visible.
            versions: The columns of its commits, and those with which a part of it was published before.
            has_removed_parts: The run has replaced files of earlier runs.

        """
        log = self.log
        has_new_columns = hash_columns(run.columns) != log.widest_columns
        if has_new_columns or (has_removed_parts and log.schema_files):
            self._compare_all_runs(run, versions)
        else:
            written = log.schema_files.keys() & map(_locate_schema_file, run.parts)
            self._write_files((name for name in written if not self.folder.store.has_file(name)), run.columns)

    def _compare_all_runs(self, run: PublishedRun, versions: list[list[str]]) -> None:
        log = self.log
        runs = self._list_all_runs()
        widest = self.folder.unify_columns([run.columns, *(other.columns for other in runs)])
        wide_types = _index_types(widest)

        known = {hash_columns(columns): columns for columns in [*versions, *(other.columns for other in runs)]}
        types_by_hash = {digest: _index_types(columns) for digest, columns in known.items()}
        parts = [(part, other) for other in runs for part in other.parts if part.records]
        folders = group_pairs((_locate_schema_file(part), (part.schema, other)) for part, other in parts)

        wanted = {}
        for name, schemas in folders.items():
            stored = [types_by_hash.get(digest) or _index_types(other.columns) for digest, other in schemas]
            # A run that was published in several steps no longer has the columns of its first files.
            has_unknown_types = any(digest and digest not in known for digest, _ in schemas)
            lacking = {column for column in wide_types if any(column not in own for own in stored)}
            if has_unknown_types:
                lacking.update(log.schema_files.get(name, ()))
            is_narrower = any(own[column] != wide_types[column] for own in stored for column in own.keys() - lacking)
            if is_narrower or (has_unknown_types and name in log.schema_files):
                wanted[name] = sorted(lacking)

        is_widest = _index_types(run.columns) == wide_types
        is_same = is_widest and hash_columns(run.columns) == log.widest_columns
        changed = [name for name in wanted if not is_same or wanted[name] != log.schema_files.get(name)]
        log.obsolete_files += log.schema_files.keys() - wanted.keys()
        log.schema_files = wanted
        log.widest_columns = hash_columns(run.columns) if is_widest else ""
        self._write_files(changed, widest)

    def _list_all_runs(self) -> list[PublishedRun]:
        """List the visible runs with files, also those in pages. The pages stay as they are."""
        whole = replace(self.log, runs=list(self.log.runs), obsolete_files=[])
        result = whole.select_result()
        with contextlib.suppress(PageLost):  # the check of the folder reports it
            whole.load_pages(self.folder.store, lambda old: not result.is_superseded(old.generation, old.newest))
        return [run for run in whole.list_visible_runs() if run.parts]

    def _write_files(self, names: Iterable[str], widest: list[str]) -> None:
        fields = parse_columns(widest).schema.fields
        for name in names:
            columns = format_columns((field for field in fields if field.name not in self.log.schema_files[name]), ())
            self.log.renames[name] = self.log.make_temp_name()
            with self.folder.store.create_file(self.log.renames[name]) as file:
                self.folder.join_parts([], file, columns)


def _locate_schema_file(part: PublishedPart) -> str:
    folder, slash, _ = part.file.rpartition("/")
    return f"{folder}{slash}{SCHEMA_FILE}"


def _index_types(columns: list[str]) -> ColumnTypes:
    return {field.name: field.type for field in parse_columns(columns).schema.fields}

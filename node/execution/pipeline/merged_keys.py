"""Tables that are merged into one must not share a key, or the rows of one would overwrite those of another.

`node.execution.jobs.merged_tables` checks that before a run, if it can list the keys of the source. Otherwise
`MergedKeysStage` checks the rows that the run brings.
"""

import sqlite3
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node.plugin import Batch, Permanent
from node.execution.host.job_info import JobInfo
from node.execution.pipeline.traced_transforms import narrow_batch
from node.execution.pipeline.versions import spell_names
from node.spec.streams import has_placeholder, has_several_streams
from plugins.catalog.traits import TRAITS

REMEDY = (
    "add a column that tells the tables apart to the key, or leave out the key to keep all rows, or give each table "
    "its own destination"
)


class SharedKey(Permanent):
    """Two tables have a row with the same key. The message does not quote it, because it may be personal data."""

    def __init__(self, key: Sequence[str], tables: Sequence[str]) -> None:
        self.problem = f"{' and '.join(tables)} have rows with the same key ({', '.join(key)})"
        super().__init__(f"{self.problem}, which would overwrite each other in one table; {REMEDY}", code="key")


def list_merged_keys(info: JobInfo) -> list[tuple[str, ...]]:
    """List the keys of the sinks that keep one row for each key, and get the rows of several tables in one place."""
    if info.stream_name or info.captures_changes or info.job.replay:
        return []

    keys = [
        tuple(info.drop_site_field(table["key"]))
        for index, table in enumerate(info.spec.sink)
        if table.get("key")
        and table.get("mode") != "append"
        and not has_placeholder(table)
        and (info.writes_to_buffer or not info.get_sink_traits(index).separates_streams)
    ]
    return list(dict.fromkeys(filter(None, keys))) if keys and _merges_tables(info) else []


def _merges_tables(info: JobInfo) -> bool:
    spec = info.spec
    if TRAITS[info.source].has_dialect and spec.source.get("stream"):  # one label for all tables merges them too
        return has_several_streams(replace(spec, source=spec.source | {"stream": ""}), info.source_class)
    return spec.combine_streams


def can_compare_before_run(info: JobInfo) -> bool:
    """Check whether the source can be read once more for its keys: it is a database or a workbook."""
    traits = TRAITS[info.source]
    return traits.has_dialect or traits.has_sheets


class KeyOwners:
    """Remembers which table each key came from. A temporary database keeps the memory bounded."""

    def __init__(self, key: Sequence[str]) -> None:
        self._key = key
        self._db = sqlite3.connect("", check_same_thread=False)  # the garbage collector may close it
        self._db.executescript(
            "CREATE TABLE keys (key TEXT PRIMARY KEY, owner TEXT, rival TEXT) WITHOUT ROWID;"
            "CREATE INDEX rivals ON keys (rival) WHERE rival IS NOT NULL"
        )

    def add_batch(self, table: str, batch: Batch) -> None:
        """Add the keys of these rows. Raises SharedKey if another table has one of them."""
        names = spell_names(batch, self._key)
        keys = ([record.get(name) for name in names] for record in narrow_batch(batch, names).records)
        # Compare texts, because 1 and "1" meet in one column. A sink rejects a row without a key.
        rows = ((ascii(list(map(str, key))), table) for key in keys if None not in key)
        self._db.executemany(
            "INSERT INTO keys (key, owner) VALUES (?, ?) "
            "ON CONFLICT (key) DO UPDATE SET rival = excluded.owner WHERE owner != excluded.owner",
            rows,
        )
        if tables := self._db.execute("SELECT owner, rival FROM keys WHERE rival IS NOT NULL LIMIT 1").fetchone():
            raise SharedKey(self._key, tables)

    def close(self) -> None:
        self._db.close()

"""Turns batches into Parquet files in the folder of a table."""

from collections.abc import Iterator, Sequence

import pyarrow as pa

from plugins.files.formats.parquet_tables import open_part, read_groups
from plugins.files.stores.store import FileStore


def read_parquet(store: FileStore, name: str, columns: Sequence[str] | None = None) -> Iterator[pa.Table]:
    """Yield the rows of a file, with those of the columns that it has."""
    with store.open_file(name) as stream, open_part(stream) as file:
        yield from read_groups(
            file, None if columns is None else [at for at in columns if at in file.schema_arrow.names]
        )

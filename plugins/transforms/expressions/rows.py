"""The rows that a transform passes to its expressions. Unlike the other modules, this one does not import DuckDB."""

from typing import NamedTuple

from collect_node.plugin import Record, Schema


class NumberedRows(NamedTuple):
    """The records of a batch, by their index in it. `errors`: the index of each rejected one -> the reason."""

    records: dict[int, Record]
    schema: Schema
    errors: dict[int, str]

"""What a comparison finds."""

from typing import Any, Literal

import msgspec

DifferenceKind = Literal["missing", "extra", "changed", "duplicate"]


class Substitute(msgspec.Struct, frozen=True):
    """A documented way in which a sink stores something else than the source has. `column`: "" for whole rows."""

    kind: Literal["null", "cut-time", "merged-row"]
    column: str
    message: str

    def __str__(self) -> str:
        return f"{self.column}: {self.message}" if self.column else self.message


class RowDifference(msgspec.Struct, frozen=True, omit_defaults=True):
    """One row that differs.

    Attributes:
        kind: "missing": only the source has the row. "extra": only the copy has it. "changed": both have its key, with
            other values. "duplicate": the copy has one more row with a key of the source. If it appends: a row twice.
        key: The fields of the key, with their values in JSON form. All fields if the table has no key.
        columns: The fields that differ in a changed row.
        digest: Of the values on both sides. It stays the same for as long as neither row changes.
        hashes: For each of `columns`, the hashes of its value in the source and in the copy. Valid in this process.

    """

    kind: DifferenceKind
    key: dict[str, Any]
    columns: tuple[str, ...] = ()
    digest: str = ""
    hashes: tuple[tuple[int, int], ...] = ()


class ComparisonResult(msgspec.Struct, kw_only=True):
    """The outcome of one comparison.

    Attributes:
        source_rows, stored_rows: The selected rows of each side.
        counts: How many rows differ, by kind.
        columns: Field -> in how many changed rows it differs.
        differences: The rows that differ, up to the limit of the comparison.
        kept: The rows that only the copy has, if it `keeps_old_rows`. They are not differences.
        kept_keys: The keys of the first few of them.
        superseded: The earlier versions of rows in a copy that appends. They are not differences either.
        missing_columns: The fields of the source for which the copy has no column. Each is a difference.
        foreign_columns: The columns that only the copy has. They were not compared.
        duplicate_key_columns: A JSON object in these columns repeats a key, and the copy shows only its last value.
            So `is_equal` says nothing about the earlier values.
        substitutes: How many values of the source each applies to. The copy must have the substitute, which is then
            not a difference.

    """

    source_rows: int = 0
    stored_rows: int = 0
    counts: dict[DifferenceKind, int] = {}
    columns: dict[str, int] = {}
    differences: list[RowDifference] = []
    kept: int = 0
    kept_keys: list[dict[str, Any]] = []
    superseded: int = 0
    missing_columns: list[str] = []
    foreign_columns: list[str] = []
    duplicate_key_columns: list[str] = []
    substitutes: dict[Substitute, int] = {}

    @property
    def is_equal(self) -> bool:
        return not (self.counts or self.missing_columns)

"""Turns the rows in the binary log of MySQL or MariaDB into changes."""

from collections.abc import Sequence

from collect_node._plugin.changes import CHANGE, CHANGED_AT, PREVIOUS_KEY, UNCHANGED
from collect_node.plugin import Record, Schema
from plugins.changes.log import Change
from plugins.mysql.binlog_events import TableMap
from plugins.mysql.binlog_rows import ImageDecoder, TableMismatch
from plugins.mysql.catalog import TableDefinition
from plugins.sql.reading.relation import Relation

RowPair = tuple[Record | None, Record | None]
"""A row before and after its change."""


class ChangeDecoder:
    """Decodes the changes that have one `TableMap`. Raises TableMismatch where the log does not fit the table.

    `definition`, `described` and `schema` are those that the table has at this place of the log. The map may lack the
    last columns of a table that is not followed, because only its present definition is known.
    """

    def __init__(self, logged: TableMap, definition: TableDefinition, described: Relation, schema: Schema) -> None:
        layout = definition.layout
        names = [column.name for column in definition.columns]
        assert layout is not None
        added = set(names[len(names) - max(0, len(layout.columns) - len(logged.types)) :])
        layout = layout._replace(columns=[column for column in layout.columns if column.name not in added])
        columns = [column for column in described.columns.values() if column.name not in added]

        self.rows = ImageDecoder(logged, layout, columns)
        self._names = [column.name for column in columns]
        self._table = described.name
        self._schema = Schema(tuple(field for field in schema.fields if field.name not in added), schema.key)
        self._generated = definition.generated if layout.is_mariadb else set()
        """MariaDB may omit these columns although they have changed."""
        self._narrow = [column for column in columns if column.may_have_outliers]

    def find_outliers(self, rows: Sequence[RowPair]) -> list[str]:
        """Name the columns that have a value for which they need their `Column.fallback`."""
        return [column.name for column in self._narrow if column.has_outlier(after for _, after in rows if after)]

    def build_changes(self, rows: Sequence[RowPair], changed_at: str, unknown: list[Record]) -> list[Change]:
        """Return the changes. A row whose key has changed, or that has none, is deleted and inserted.

        Adds to `unknown` the records that lack values which no earlier change has had.
        """
        table = self._table
        schema = self._schema
        key = self._schema.key
        width = len(self._names)
        changes = []
        for before, after in rows:
            whole = before if before is not None and len(before) == width else None  # the old row with all its values
            if before is not None and len(before) < width:
                has_key = key and all(name in before for name in key)
                if not has_key:
                    raise TableMismatch("the log does not identify a changed row; set binlog_row_image = FULL")

            row = after
            if after is not None and len(after) < width:
                row = self._complete_row(before, after, unknown)

            kind = "insert"
            if before is not None:
                keeps_key = row is not None and key and all(row[name] == before[name] for name in key)
                if keeps_key:
                    kind = "update"
                else:
                    old = whole or {name: before[name] for name in key}
                    if row is not None and UNCHANGED in row:  # its omitted values are stored under the old key
                        row[PREVIOUS_KEY] = {name: old[name] for name in key}
                    old[CHANGE] = "delete"
                    old[CHANGED_AT] = changed_at
                    changes.append(Change(table, schema, old, whole))

            if row is not None:
                row[CHANGE] = kind
                row[CHANGED_AT] = changed_at
                changes.append(Change(table, schema, row, whole if kind == "update" else None))
        return changes

    def _complete_row(self, before: Record | None, after: Record, unknown: list[Record]) -> Record:
        """Add the old values to a new row that lacks some. Those that are still missing are named in `UNCHANGED`."""
        known = {**(before or {}), **after}
        row = {name: known[name] for name in self._names if name in known}
        if omitted := [name for name in self._names if name not in row]:
            if not self._schema.key or any(name in omitted for name in self._schema.key):
                raise TableMismatch(f"the log lacks the value of its column {omitted[0]}; set binlog_row_image = FULL")
            row[UNCHANGED] = omitted
            if before is None or not self._generated.isdisjoint(omitted):
                unknown.append(row)
        return row

"""Keeps a comparison from guessing the zone in which the times of a table have gained or lost their zone.

A copy records that zone in its sink. A finished migration leaves no record, and nor does another program. With a wrong
guess, equal times would count as changed, and a repair would shift them.
"""

from collections.abc import Collection, Sequence

from collect_node._plugin.remedies import SetOption
from collect_node._plugin.time_zones import UTC, needs_conversion
from collect_node.plugin import Batch, Columns, Permanent, Schema
from node.execution.row_comparison.results import RowDifference


def find_converted_times(batch: Batch, stored: Schema) -> set[str]:
    """Return the fields of a batch that have a time which gains or loses its zone in the `stored` columns."""
    column_kinds = {field.name.casefold(): field.type.kind for field in stored.fields if not field.inferred}
    converted = set()
    for field in batch.schema.fields:
        kind = column_kinds.get(field.name.casefold())
        # A column of SQLite or of a file (`inferred`) may have times with and without a zone.
        has_same_type = kind == field.type.kind and not field.inferred
        if kind not in ("datetime", "timestamp") or has_same_type:
            continue

        records = batch.records
        if isinstance(records, Columns):
            values = records.list_values(field.name)
        else:
            values = [record.get(field.name) for record in records]
        if any(needs_conversion(value, kind, field.type.kind) for value in values):
            converted.add(field.name)
    return converted


def explain_unknown_zone(fields: Collection[str]) -> str:
    return (
        f"the times in {', '.join(sorted(fields))} gain or lose their time zone, and the sink does not record which; "
        f"{SetOption('data_timezone', UTC)}, or the zone that `collect migrate` was given as --data-timezone"
    )


def refuse_shifted_differences(differences: Sequence[RowDifference], fields: Collection[str]) -> None:
    """Raise Permanent if a wrong zone for these `fields` could explain one of the differences."""
    folded = set(map(str.casefold, fields))
    for difference in differences:
        # A shifted key makes one row missing and one extra.
        names = difference.columns if difference.kind == "changed" else difference.key
        if not folded.isdisjoint(map(str.casefold, names)):
            raise Permanent(explain_unknown_zone(fields), code="not-comparable")

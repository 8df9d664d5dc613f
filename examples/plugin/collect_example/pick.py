"""Keeps some fields of each row, under new names."""

from typing import Annotated

import msgspec

from collect_node.plugin import Batch, PluginOptions, Record, RecordError, Transform, about


class PickOptions(PluginOptions, kw_only=True):
    """Which fields to keep."""

    fields: Annotated[
        dict[str, str],
        about("The fields to keep, each with its new name. Others are dropped.", {"date": "day"}, min_length=1),
    ]
    strict: Annotated[bool, about("Whether a row that lacks one of them is refused.", False)] = True


class PickTransform(Transform[PickOptions]):
    """Keep and rename fields."""

    def apply(self, batch: Batch) -> Batch:
        return msgspec.structs.replace(batch, records=[self._pick_fields(record) for record in batch.records])

    def _pick_fields(self, record: Record) -> Record:
        fields = self.options.fields
        if self.options.strict and (missing := [name for name in fields if name not in record]):
            raise RecordError(record, f"has no {', '.join(missing)}", code="missing-field")
        return {new: record[old] for old, new in fields.items() if old in record}

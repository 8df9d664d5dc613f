"""The types of JSON and JSON Lines files: the option `types`, and the schema that the plan has inferred."""

from collections.abc import Callable
from typing import Annotated, Any

from collect_node._data import ordering
from collect_node._plugin.tables import check_type_names
from collect_node.plugin import CollectContext, Record, Rejected, Schema, about
from plugins.files.reading.casts import Cast, build_declared_cast, declare_fields, get_domain
from plugins.files.reading.source import FileOptions, ReadResult, SegmentReader
from plugins.shared.reading.selection import choose_layout
from plugins.shared.records.formats import STANDARD


class TypedJsonOptions(FileOptions, kw_only=True):
    types: Annotated[
        dict[str, str],
        about(
            "The [types](../reference/types.md) of fields, instead of the inferred ones.",
            {"price": "decimal(12,2)", "sold": "date"},
        ),
    ] = {}

    def __post_init__(self) -> None:
        super().__post_init__()
        check_type_names(self.types)

    def _list_parsed_fields(self) -> set[str]:
        return {name for name, kind in self.types.items() if get_domain(kind) != ordering.STRING}


class TypedJsonReader(SegmentReader):
    """Converts the fields that the option `types` names. Subclasses call `_set_types` when they open a segment."""

    options: Any
    _casts: dict[str, Cast]

    def prepare_output(self, context: CollectContext) -> None:
        super().prepare_output(context)
        self.schema = Schema(tuple((context.request.schema.index_fields() | self.schema.index_fields()).values()))

    def _set_types(self, sample: Callable[[str], list[Any]]) -> None:
        """Set the casts and the schema. `sample`: returns the first values of a field, to detect its format."""
        self._casts = {}
        for name, kind in self.options.types.items():
            domain = get_domain(kind)
            layout = (
                STANDARD if domain == ordering.STRING else choose_layout(name, domain, sample, self.options.formats)
            )
            self._casts[name] = build_declared_cast(kind, layout)
        self.schema = Schema(tuple(declare_fields(self.options.types).values()))

    def _add_selected_records(self, records: list[Record], chunk: ReadResult) -> None:
        """Also convert the selected records. A record with a value that does not fit is rejected."""
        first = len(chunk.records)
        super()._add_selected_records(records, chunk)
        if self._casts:
            chunk.records[first:] = self._cast_records(chunk.records[first:], chunk)

    def _cast_records(self, records: list[Record], chunk: ReadResult) -> list[Record]:
        casts = self._casts.items()
        columns = [cast.convert_json_values([record.get(name) for record in records])[0] for name, cast in casts]
        converted = []
        for record, row in zip(records, zip(*columns, strict=True), strict=True):
            values = {name: value for name, value in zip(self._casts, row, strict=True) if name in record}
            if errors := [f"{name}: {value}" for name, value in values.items() if isinstance(value, ValueError)]:
                chunk.rejected.append(Rejected(record, f"{self._name}: {errors[0]}", "type"))
            else:
                converted.append(record | values)
        return converted

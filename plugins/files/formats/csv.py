"""CSV files as a source.

`csv_dialect` has the options and recognises what they leave open, `csv_types` chooses the layouts of numbers and dates,
and `csv_reader` reads. A file without any quote character is cut into shards at line ends, without parsing it.
"""

import contextlib
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from typing import Any

from collect_node._data import types
from collect_node._plugin.bookmarks import LAST_RESULT_KEY
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Field,
    Permanent,
    PluginContext,
    Record,
    Schema,
    ShardPlan,
)
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.formats.csv_reader import CsvReader
from plugins.files.formats.csv_types import LayoutPlan, doubt_thousandths, list_planned_layouts
from plugins.files.reading.casts import build_declared_cast, declare_fields
from plugins.files.reading.inference import infer_column_type
from plugins.files.reading.lines import build_boundaries, find_line_starts, read_blocks, split_evenly
from plugins.files.reading.local_layouts import find_decimal_marks, infer_layouts, may_have_layout, may_have_thousands
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import FileSource, FilterFactory
from plugins.files.reading.versions import doubt_versions
from plugins.files.stores.inputs import InputFile
from plugins.shared.records.formats import POINT, STANDARD, compile_layout

MIN_SCAN_BYTES = 1 << 23
"""From this size on, it pays to import pyarrow to find the ends of records."""
LAYOUTS_KEY = "layouts"
"""The entry of the source state with the layout of each column that is not written in the standard form."""


class CsvSource(FileSource[CsvOptions]):
    """Rows of CSV files, plain or compressed."""

    declares_fields = True
    defining_options = FileSource.defining_options | {
        "delimiter", "quotechar", "escape", "header", "columns", "types", "infer", "encoding", "null", "quoted_null",
        "trim", "null_padding", "comment", "skip_lines", "skip_below_header", "skip_footer",
    }  # fmt: skip
    reads_manifests = True
    Reader = CsvReader
    suffixes = (".csv", ".tsv")
    columnar = True

    def _samples_types(self) -> bool:
        return self.options.infer or bool(self.options.types)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._known: Collection[str] = ()
        """Names of columns that say whether the spaces after the delimiters belong to the names."""

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self._known = context.request.schema.index_fields()
        return super().collect(context)

    def _open_reader(self, segment: Segment, make_filter: FilterFactory | None = None) -> CsvReader:
        return CsvReader(segment, self.options, make_filter, known_columns=self._known)

    def _get_formats(self, planned: Schema) -> Mapping[str, str]:
        return list_planned_layouts(planned) | self.options.formats

    def _infer_schema(self, segments: Sequence[Segment]) -> Schema:
        return self._plan_layouts(segments, {}, None).schema

    def _plan_run(self, request: CollectRequest) -> list[ShardPlan]:
        """Also save the layouts. A full run passes on nothing but its last result."""
        state = request.source_state
        self._layouts = state.get(LAYOUTS_KEY) or state.get(LAST_RESULT_KEY, {}).get(LAYOUTS_KEY, {})
        shards = super()._plan_run(request)
        if self._layouts and request.mode == "full":
            last_result = self.source_state.get(LAST_RESULT_KEY, {})
            self.source_state = {LAST_RESULT_KEY: last_result | {LAYOUTS_KEY: self._layouts}}
        elif self._layouts:
            self.source_state = {**self.source_state, LAYOUTS_KEY: self._layouts}
        return shards

    def _plan_schema(self, request: CollectRequest, segments: Sequence[Segment]) -> None:
        if segments and (request.needs_schema or request.source_state or request.last_result_at):
            self._known = self._find_copied_names(request, segments[0])
        if not (request.needs_schema and self._samples_types()):
            self.schema = Schema(tuple(Field(name, types.TEXT, inferred=True) for name in self._known))
            return

        plan = self._plan_layouts(segments, self._layouts, request)
        if plan.misread and not request.replaces_rows:
            self.context.report(plan.describe_misread_columns())
        if plan.doubt:
            self.context.report(plan.doubt)
        for note in plan.list_notes():
            self.context.report(note)
        self.schema, self._layouts = plan.schema, plan.remembered

    def _find_copied_names(self, request: CollectRequest, segment: Segment) -> list[str]:
        """If spaces follow the delimiters of the header, return its names as the sinks have them."""
        names: Sequence[str] = ()
        with (
            contextlib.suppress(Permanent),
            contextlib.closing(CsvReader(Segment(segment.input_file), self.options)) as reader,
        ):
            names = reader.list_spaced_names()
        uses = self._ask_for_uses(request, [*names, *(name[1:] for name in names)])
        return [name for name, use in uses.items() if use.stored is not None]

    def _plan_layouts(
        self, segments: Sequence[Segment], remembered: Mapping[str, str], request: CollectRequest | None
    ) -> LayoutPlan:
        """Infer the types and the layouts. It runs in a thread."""
        schema, columns = self._sample_columns(segments)
        plan = LayoutPlan(schema, remembered)
        options = self.options
        if not (options.infer and columns):
            return plan

        inferred = {field.name: field.type for field in schema.fields if field.inferred and field.name in columns}
        declared = self._list_declared_layouts(segments)
        texts = {name: columns[name] for name, kind in inferred.items() if kind == types.TEXT}
        plan.doubt = doubt_versions(request, texts, self._ask_for_uses)

        grouped = [name for name, kind in inferred.items() if kind != types.TEXT and may_have_thousands(columns[name])]
        if not (remembered or declared or grouped or any(map(may_have_layout, texts.values()))):
            return plan

        nulls = {None, *options.null_texts}
        samples = {name: set(columns[name]) - nulls for name in inferred}
        layouts = infer_layouts(samples, remembered={**remembered, **options.formats}, declared=declared)
        plan.apply_layouts(layouts, self._ask_for_uses(request, layouts.columns.keys() - remembered.keys()))

        unsure = [name for name in grouped if name not in layouts.columns and name not in layouts.unclear]
        is_shown = find_decimal_marks(samples.values()) or POINT in declared
        if unsure and not is_shown and self._may_have_decimal_commas(segments[0]):
            plan.doubt = plan.doubt or doubt_thousandths(self._ask_for_uses(request, unsure))
        return plan

    def _may_have_decimal_commas(self, segment: Segment) -> bool:
        with contextlib.suppress(Permanent), contextlib.closing(self._open_reader(segment)) as reader:
            return reader.delimiter != ","
        return False

    def _list_declared_layouts(self, segments: Sequence[Segment]) -> set[str]:
        """Return the layouts that the columns with a type have in the first file, unless they are standard."""
        if self.options.types and segments:
            with contextlib.suppress(Permanent), contextlib.closing(self._open_reader(segments[0])) as reader:
                return {layout.name for layout in reader.layouts.values()} - {STANDARD.name}
        return set()

    def _infer_field(self, name: str, values: list[Any], *, is_partition: bool) -> Field:
        options = self.options
        if name in options.types:
            return declare_fields(options.types)[name]
        if is_partition and "" in values:
            return Field(name, types.TEXT, inferred=True)
        null_texts = () if is_partition else options.null_texts
        return Field(name, infer_column_type(name, values, null_texts) if options.infer else types.TEXT, inferred=True)

    def _parse_partition_values(self, input_file: InputFile, flags: str) -> Record:
        """Apply the option `types` to partition columns too."""
        values = super()._parse_partition_values(input_file, flags)
        options = self.options
        for name in values.keys() & options.types.keys():
            value_layout = compile_layout(options.formats[name]) if name in options.formats else STANDARD
            cast = build_declared_cast(options.types[name], value_layout)
            (values[name],), fits = cast.convert_column([values[name]])
            if not fits:
                raise Permanent(
                    f"{input_file.name}: the partition folder {name}: {values[name]}; correct types or formats",
                    code="type",
                )
        return values

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        input_file = segment.input_file
        with contextlib.closing(self._open_reader(segment)) as reader:
            if not input_file.is_plain:
                while reader.skip_rows(10_000):
                    pass
                return build_boundaries(0, split_evenly(0, reader.position, wanted), reader.position)

            first = reader.position
            last = reader.data_end if segment.end is None else segment.end
            if wanted == 1 or first >= last:
                return build_boundaries(first, (), last)

            targets = split_evenly(first, last, wanted)
            # A quoted or escaped line end does not end a record, so such a file has to be parsed.
            if _contains_any_char(input_file, [char.encode() for char in self.options.quotechar + self.options.escape]):
                return build_boundaries(first, _find_record_starts(reader, targets), last)
            return build_boundaries(first, find_line_starts(input_file, targets, reader.line_end), last)

    def _find_data_end(self, input_file: InputFile) -> int:
        if not self.options.skip_footer:
            return input_file.size
        with contextlib.closing(self._open_reader(Segment(input_file))) as reader:
            return reader.data_end


def _find_record_starts(reader: CsvReader, targets: Sequence[int]) -> Iterator[int]:
    """Yield the first record boundary at or after each target. Parses up to the last target."""
    is_large = targets[-1] - reader.position > MIN_SCAN_BYTES
    for target in targets:
        while reader.position < target:
            if is_large:
                reader.skip_regular_records(target)
            if not reader.skip_rows(max(1, min(2000, (target - reader.position) // 400))):
                return
        yield reader.position


def _contains_any_char(input_file: InputFile, chars: Sequence[bytes]) -> bool:
    with input_file.open() as stream:
        return any(char in block for block in read_blocks(stream, input_file.name) for char in chars)

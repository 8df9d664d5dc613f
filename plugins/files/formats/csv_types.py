"""Decides which inferred layouts a CSV source applies, given the copy that its earlier runs have made.

A copy must go on as it has begun. So a text column keeps getting the text as written, and so does a column that a
transform works with. The plan passes each layout to the shards as the `native` type of its field.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.data import ColumnUse
from collect_node._plugin.notices import NoticeText, as_note
from collect_node._plugin.outcomes import MISREAD_NUMBERS
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Field, Schema, Type
from collect_node.plurals import abbreviate_names
from plugins.files.reading.layout import MAX_NAMED_COLUMNS, format_key, format_settings
from plugins.files.reading.local_layouts import LocalColumn, LocalLayouts
from plugins.shared.records.formats import COMMA, POINT

_SYSTEM = "csv"


def list_planned_layouts(planned: Schema) -> dict[str, str]:
    return {field.name: field.native[1] for field in planned.fields if field.native and field.native[0] == _SYSTEM}


class LayoutPlan:
    """The layouts of one run.

    Args:
        standard: The fields as they are without any layout.
        remembered: The layouts of earlier runs.

    Attributes:
        remembered: The layouts for later runs.
        misread: The columns in which earlier runs have taken a separator of thousands for a decimal point.
        doubt: Why this run may store a number that the file does not mean, if it may.

    """

    def __init__(self, standard: Schema, remembered: Mapping[str, str]) -> None:
        self._fields = standard.index_fields()
        self._respelled: dict[str, str] = {}
        self._unclear: dict[str, list[str]] = {}
        self.remembered = dict(remembered)
        self.misread: list[str] = []
        self.doubt: NoticeText | None = None

    @property
    def schema(self) -> Schema:
        return Schema(tuple(self._fields.values()))

    def apply_layouts(self, layouts: LocalLayouts, uses: Mapping[str, ColumnUse]) -> None:
        """`uses`: how the task uses the columns that have no remembered layout."""
        for name, column in layouts.columns.items():
            if name in self.remembered:
                self._set_layout(name, column)
            else:
                self._adopt_layout(name, column, uses.get(name, ColumnUse()))

        for name, possible in layouts.unclear.items():
            self._fields[name] = replace(self._fields[name], type=types.TEXT)
            self._unclear[name] = possible

    def _adopt_layout(self, name: str, column: LocalColumn, use: ColumnUse) -> None:
        is_number_anyway = self._fields[name].type != types.TEXT
        if use.stored == types.TEXT or not use.has_typed_sink:
            if is_number_anyway and column.is_respelled:  # as a float, 1.200 would lose its zeros
                self._fields[name] = replace(self._fields[name], type=types.TEXT)
            return
        if use.is_transformed and not is_number_anyway:
            return

        self._set_layout(name, column)
        if is_number_anyway and use.keeps_earlier_rows and use.stored and _may_have_thousandths(use.stored):
            if column.is_respelled:
                self.misread.append(name)
            else:
                del self.remembered[name]  # a later file may show it

    def _set_layout(self, name: str, column: LocalColumn) -> None:
        self._fields[name] = Field(name, column.type, native=(_SYSTEM, column.layout), inferred=True)
        self.remembered[name] = column.layout
        if column.is_respelled:
            self._respelled[name] = column.layout

    def list_notes(self) -> list[NoticeText]:
        notes = []
        for layout in dict.fromkeys(self._respelled.values()):
            names = abbreviate_names([name for name, own in self._respelled.items() if own == layout])
            example = {COMMA: ", so 1.200 is 1200", POINT: ", so 1,200 is 1200"}.get(layout, "")
            notes.append(as_note(f"{names}: written as {layout}{example}; the options types and formats change that"))

        for name, layouts in list(self._unclear.items())[:MAX_NAMED_COLUMNS]:
            is_number = layouts[0] in (COMMA, POINT)
            settings = {
                format_key("types", name): "number" if is_number else "date",
                format_key("formats", name): layouts[0],
            }
            readings = " or ".join(layouts) if len(layouts) > 1 else f"{layouts[0]} or a list"
            notes.append(
                as_note(f"{name} is text, because it may be {readings}; for the first, {format_settings(settings)}")
            )
        return notes

    def describe_misread_columns(self) -> NoticeText:
        problem = (
            f"{abbreviate_names(self.misread)}: the file has decimal commas, so 1.200 is 1200, but earlier runs have "
            "stored such a value as 1.2"
        )
        return MISREAD_NUMBERS.attach(problem, ("to correct the copy, ", Rerun()))


def doubt_thousandths(uses: Mapping[str, ColumnUse]) -> NoticeText | None:
    """Doubt values such as 1.200 for columns that were made for other numbers. Nothing in the file shows their layout.

    The earlier rows may be from a file with another name, whose layouts only its own copy remembers.
    """
    for name, use in uses.items():
        if use.stored and _lacks_thousandths(use.stored):
            settings = {format_key("types", name): "number", format_key("formats", name): COMMA}
            problem = (
                f"{name}: a value such as 1.200 may be 1200 or 1.2, and the sink has no number with three decimals"
            )
            remedy = f"if it is 1200, {format_settings(settings)}. If it is 1.2, accept this doubt"
            return MISREAD_NUMBERS.attach(problem, remedy)
    return None


def _lacks_thousandths(stored: Type) -> bool:
    """Check whether a column was made for whole numbers, or for amounts with at most two decimals."""
    return stored.kind in types.INTEGER_RANGES or (
        stored.kind == "decimal" and bool(stored.precision) and (stored.scale or 0) < 3
    )


def _may_have_thousandths(stored: Type) -> bool:
    """Check whether a column may have been made for values such as 1.200."""
    return stored.kind in types.FLOAT_KINDS or (
        stored.kind == "decimal" and (stored.scale == 3 or not stored.precision)
    )

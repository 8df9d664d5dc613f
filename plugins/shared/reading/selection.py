"""Chooses the records of a range or after a cursor, and counts the others with their reason.

The values of the field may be written in any layout that `plugins.shared.records.formats` knows. The first values of a
source decide which one; after that the layout is fixed. A value that cannot be compared is counted and shown, never
compared as text.
"""

import collections
import itertools
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node._plugin.faults import BELOW_CURSOR, OUTSIDE_RANGE, Fault
from collect_node.plugin import CollectContext, CollectRequest, Dropped, Permanent, Record
from plugins.shared.options.decoding import find_nearest_name
from plugins.shared.records import formats

Sample = Callable[[str], Iterable[Any]]
"""Returns the first values of a field in the source."""


class RecordFilter(msgspec.Struct):
    """The filter of a shard. It keeps a record if `keep` is None or `keep(record[field])` is true.

    Attributes:
        layout: The format of the values.
        bounds: What they are compared with, for messages.
        incomparable: The values that cannot be compared.
        drop_reason: The reason for all other dropped records. If "", another shard may keep them, so none is counted.
        reports: This shard reports the records that no shard can keep, since several shards may see them.

    """

    field: str
    keep: Callable[[Any], bool] | None
    layout: formats.ValueLayout = formats.STANDARD
    bounds: str = ""
    incomparable: set[Any] = msgspec.field(default_factory=set)
    drop_reason: str = ""
    reports: bool = True

    def find_max_cursor(self, records: Any, list_values: Callable[[Any, str], list[Any]] = ordering.get_column) -> Any:
        """Return the highest value of the field, or None if the values are in standard form."""
        if self.layout is formats.STANDARD:
            return None
        keys = map(self.layout.read, list_values(records, self.field))
        top = max((key for key in keys if key is not None), default=None)
        return None if top is None else ordering.from_sort_key(top)

    def keep_missing_values(self) -> None:
        """Also keep the records that have no value in the field."""
        if (keep := self.keep) is not None:
            self.keep = lambda value: value is None or keep(value)

    def filter_records(self, records: list[Record]) -> tuple[list[Record], list[Dropped]]:
        """Return the records that the shard keeps, and why it drops the others."""
        if self.keep is None:
            return records, []
        kept, dropped = self.filter_values(ordering.get_column(records, self.field))
        if not all(kept):
            records = list(itertools.compress(records, kept))
        return records, dropped

    def filter_values(self, values: Sequence[Any]) -> tuple[list[bool], list[Dropped]]:
        """Return for each value of the field whether the shard keeps its record, and why it drops the others."""
        assert self.keep is not None
        kept = list(map(self.keep, values))
        if all(kept):
            return kept, []
        return kept, self.count_dropped_records(itertools.compress(values, map(operator.not_, kept)))

    def count_dropped_records(self, values: Iterable[Any]) -> list[Dropped]:
        """Count the dropped records with these values, by reason."""
        dropped = list(values)
        if not self.incomparable and {list, dict}.isdisjoint(map(type, dropped)):  # all have the same reason
            return [Dropped(self.drop_reason, len(dropped), expected=True)] if self.drop_reason and dropped else []

        counts: collections.Counter[str] = collections.Counter()
        examples: dict[str, str] = {}
        for value in dropped:
            reason = self._explain_drop(value)
            counts[reason] += 1
            examples.setdefault(reason, "" if value in (None, "") else str(value))
        return [
            Dropped(reason, count, examples[reason], expected=reason == self.drop_reason)
            for reason, count in counts.items()
            if reason
        ]

    def _explain_drop(self, value: Any) -> str:
        if isinstance(value, list | dict) or value in self.incomparable:
            comparable = "" if value in (None, "") else f" that can be compared with {self.bounds}"
            return f"no value in {self.field!r}{comparable}" if self.reports else ""
        return self.drop_reason


def build_record_filter(
    context: CollectContext,
    sample: Sample | None = None,
    layouts: Mapping[str, str] = {},
    *,
    reports: bool = True,
    new: bool = False,
) -> RecordFilter | None:
    """Build the shard's filter for a range or cursor, or return None if the request has neither. Raises Permanent.

    `sample`, `layouts`: see `choose_layout`. Without a sample, values that are not in the standard form cannot be
    compared. `new`: no earlier run has seen the records, so all are above the cursor.
    """
    request = context.request
    covers = context.shard.covers
    try:
        if request.range is not None:
            return _build_range_filter(request, covers, sample, layouts, reports=reports)
        if request.since is None:
            return None

        since = request.since
        incomparable = set[Any]()
        layout = choose_layout(since.field, ordering.get_domain(since.value), sample, layouts)
        if since.value is None or new:
            return RecordFilter(since.field, None, layout)

        cursor = since.value
        if ordering.get_domain(cursor) == ordering.STRING and layout is not formats.STANDARD:
            key = layout.read(cursor)  # the user may have set it in the source's form
            if key is None:
                layout = formats.STANDARD
            else:
                cursor = ordering.from_sort_key(key)
        keep = ordering.build_cursor_filter(cursor, inclusive=since.inclusive, read=layout.read, misfits=incomparable)
        return RecordFilter(since.field, keep, layout, "the cursor", incomparable, BELOW_CURSOR, reports)
    except ValueError as error:
        raise Permanent(str(error), code="range") from None


def _build_range_filter(
    request: CollectRequest,
    covers: tuple[Any, Any] | None,
    sample: Sample | None,
    layouts: Mapping[str, str],
    *,
    reports: bool,
) -> RecordFilter:
    """Build the filter. Without `covers`, it selects records that arrived late in the covered part of the range."""
    assert request.range is not None
    field = request.range.field
    bounds = (request.range.from_, request.range.to)
    incomparable = set[Any]()
    layout = choose_layout(field, ordering.get_domain(bounds[0]), sample, layouts)
    keep = ordering.build_range_filter(*(covers or bounds), read=layout.read, misfits=incomparable)
    whole = ordering.parse_bounds(*(covers or bounds)) == ordering.parse_bounds(*bounds)

    if covers is None and request.ranges:
        inner = keep
        gaps = [ordering.build_range_filter(*gap, read=layout.read) for gap in request.ranges]
        keep = lambda value: inner(value) and not any(gap(value) for gap in gaps)  # noqa: E731
    return RecordFilter(field, keep, layout, "the range", incomparable, OUTSIDE_RANGE if whole else "", reports)


def choose_layout(
    field: str, domain: int | None, sample: Sample | None, layouts: Mapping[str, str]
) -> formats.ValueLayout:
    """Choose the format of a field: the one that the task names in `layouts`, else that of its first values.

    `domain`: what they are compared with; None: nothing yet. Raises Permanent if the values fit several layouts.
    """
    if field in layouts:
        return formats.compile_layout(layouts[field])
    if sample is None:
        return formats.STANDARD
    try:
        return formats.detect_layout(sample(field), domain) or formats.STANDARD
    except formats.AmbiguousLayout as error:
        raise Permanent(
            f'field {field!r}: {error}; say which, for example formats = {{{field} = "{error.names[0]}"}}',
            code="format",
        ) from None


def slice_range(request: CollectRequest) -> list[tuple[Any, Any]]:
    """Split the missing parts of a range run's range by its step."""
    wanted = request.range
    if wanted is None:
        raise Permanent("a range run needs a range: give field, from and to", code="range")
    try:
        gaps = request.ranges or [(wanted.from_, wanted.to)]
        return [piece for low, high in gaps for piece in ordering.split_range(low, high, wanted.step)]
    except ValueError as error:
        raise Permanent(f"range: {error}", code="range") from None


def check_field_exists(field: str, columns: Sequence[str], source_name: str) -> None:
    """Raise Permanent if the source has no such field."""
    if field not in columns:
        near = find_nearest_name(field, columns)
        hint = f"; did you mean {near!r}?" if near else ""
        raise Permanent(
            f"{source_name}: has no field {field!r}; it has: {', '.join(columns)}{hint}",
            code="field",
            fault=Fault(column=field),
        )

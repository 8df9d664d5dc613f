"""Chooses the records of a range or after a cursor, and counts the others with their reason.

The values of the field may be written in any layout that `plugins.formats` knows. The first values of a source decide
which one; after that the layout is fixed. A value that cannot be compared is counted and shown, never compared as text.
"""

import collections
import itertools
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from collect_node.plugin import CollectContext, CollectRequest, Dropped, Permanent, Record, ordering
from plugins import formats
from plugins.option_decoding import find_nearest_name

Sample = Callable[[str], Iterable[Any]]
"""Returns the first values of a field in the source."""


class Selection(msgspec.Struct):
    """The records that a shard keeps: those for which `keep(record[field])` is true; `keep` None: all.

    `layout`: how the values are written. `bounds`: what they are compared with. `misfits`: values that cannot be
    compared. `outside`: the reason for all other records that are left out; "": another shard may keep them, so they
    are not counted. `reports`: this shard reports the records that no shard can keep, since several shards may see
    them.
    """

    field: str
    keep: Callable[[Any], bool] | None
    layout: formats.Layout = formats.STANDARD
    bounds: str = ""
    misfits: set[Any] = msgspec.field(default_factory=set)
    outside: str = ""
    reports: bool = True

    def high(self, records: Sequence[Record]) -> Any:
        """The highest value, if it is not in standard form; else None."""
        if self.layout is formats.STANDARD:
            return None
        keys = map(self.layout.read, ordering.get_column(records, self.field))
        top = max((key for key in keys if key is not None), default=None)
        return None if top is None else ordering.from_sort_key(top)

    def kept(self, records: list[Record]) -> tuple[list[Record], list[Dropped]]:
        """The records that the shard keeps, and why it leaves out the others."""
        if self.keep is None:
            return records, []
        values = ordering.get_column(records, self.field)
        kept = list(map(self.keep, values))
        if all(kept):
            return records, []
        others = itertools.compress(values, map(operator.not_, kept))
        return list(itertools.compress(records, kept)), self.left_out(others)

    def left_out(self, values: Iterable[Any]) -> list[Dropped]:
        """Why the records with these values were left out."""
        if not self.misfits:
            found = list(values)
            return [Dropped(self.outside, len(found), expected=True)] if self.outside and found else []
        counts: collections.Counter[str] = collections.Counter()
        examples: dict[str, str] = {}
        for value in values:
            reason = self._reason(value)
            counts[reason] += 1
            examples.setdefault(reason, "" if value in (None, "") else str(value))
        return [
            Dropped(reason, count, examples[reason], expected=reason == self.outside)
            for reason, count in counts.items()
            if reason
        ]

    def _reason(self, value: Any) -> str:
        if isinstance(value, list | dict) or value in self.misfits:
            comparable = "" if value in (None, "") else f" that can be compared with {self.bounds}"
            return f"no value in {self.field!r}{comparable}" if self.reports else ""
        return self.outside


def selection_of(
    context: CollectContext,
    sample: Sample | None = None,
    layouts: Mapping[str, str] = {},
    *,
    reports: bool = True,
    new: bool = False,
) -> Selection | None:
    """The records that the request selects from this shard; None: it does not select by a field. Raises Permanent.

    `sample`, `layouts`: see `layout_of`. Without a sample, values that are not in the standard form are
    misfits. `new`: no earlier run has seen the records, so all are above the cursor.
    """
    request, covers = context.request, context.shard.covers
    try:
        if request.range is not None:
            return _in_range(request, covers, sample, layouts, reports=reports)
        if request.since is None:
            return None
        since, misfits = request.since, set[Any]()
        layout = layout_of(since.field, _domain(since.value), sample, layouts)
        if since.value is None or new:
            return Selection(since.field, None, layout)
        cursor = since.value
        if _domain(cursor) == ordering.STRING and layout is not formats.STANDARD:
            key = layout.read(cursor)  # an earlier version stored it in the source's form
            cursor, layout = (cursor, formats.STANDARD) if key is None else (ordering.from_sort_key(key), layout)
        keep = ordering.build_cursor_filter(cursor, inclusive=since.inclusive, read=layout.read, misfits=misfits)
        return Selection(since.field, keep, layout, "the cursor", misfits, "not above the cursor", reports)
    except ValueError as error:
        raise Permanent(str(error), code="range") from None


def _in_range(
    request: CollectRequest,
    covers: tuple[Any, Any] | None,
    sample: Sample | None,
    layouts: Mapping[str, str],
    *,
    reports: bool,
) -> Selection:
    """Without `covers`, selects the records that arrived late in the part of the range that is already covered."""
    assert request.range is not None
    field, bounds, misfits = request.range.field, (request.range.from_, request.range.to), set[Any]()
    layout = layout_of(field, _domain(bounds[0]), sample, layouts)
    keep = ordering.build_range_filter(*(covers or bounds), read=layout.read, misfits=misfits)
    whole = ordering.parse_bounds(*(covers or bounds)) == ordering.parse_bounds(*bounds)
    if covers is None and request.ranges:
        inner, gaps = keep, [ordering.build_range_filter(*gap, read=layout.read) for gap in request.ranges]
        keep = lambda value: inner(value) and not any(gap(value) for gap in gaps)  # noqa: E731
    return Selection(field, keep, layout, "the range", misfits, "outside of the range" if whole else "", reports)


def _domain(bound: Any) -> int | None:
    key = ordering.to_sort_key(bound)
    return None if key is None else key[0]


def layout_of(field: str, domain: int | None, sample: Sample | None, layouts: Mapping[str, str]) -> formats.Layout:
    """How the values of a field are written: as the task says in `layouts`, else as the first values show.

    `domain`: what they are compared with; None: nothing yet. Raises Permanent if the values fit several layouts.
    """
    if field in layouts:
        return formats.layout(layouts[field])
    if sample is None:
        return formats.STANDARD
    try:
        return formats.recognise(sample(field), domain) or formats.STANDARD
    except formats.Ambiguous as error:
        raise Permanent(
            f'field {field!r}: {error}; say which, for example formats = {{{field} = "{error.names[0]}"}}',
            code="format",
        ) from None


def range_slices(request: CollectRequest) -> list[tuple[Any, Any]]:
    """The slices of a range run: the missing parts of the range, cut by its step."""
    wanted = request.range
    if wanted is None:
        raise Permanent("a range run needs a range: give field, from and to", code="range")
    try:
        gaps = request.ranges or [(wanted.from_, wanted.to)]
        return [piece for low, high in gaps for piece in ordering.split_range(low, high, wanted.step)]
    except ValueError as error:
        raise Permanent(f"range: {error}", code="range") from None


def check_field(field: str, columns: Sequence[str], name: str) -> None:
    """Raises Permanent if the source has no such field."""
    if field not in columns:
        near = find_nearest_name(field, columns)
        hint = f"; did you mean {near!r}?" if near else ""
        raise Permanent(f"{name}: has no field {field!r}; it has: {', '.join(columns)}{hint}", code="field")

"""Keeps a time in the future from silently hiding later rows, for sources that do not see to that themselves.

The clock of such a source is unknown, so the node's clock is used. See `plugins.shared.reading.future`.
"""

from typing import Any

from collect_node._data import ordering
from collect_node._data.spelling import spell_like
from collect_node._data.values import to_json_value
from collect_node._plugin.outcomes import FUTURE_CURSOR
from collect_node.plugin import Batch, Columns
from node.execution.host.plugins import JobPlugins
from plugins.catalog.capabilities import HandlesFutureTimes
from plugins.shared.reading import future


def select_present_values(plugins: JobPlugins, batch: Batch, highest: Any) -> list[Any] | None:
    """Return the cursor values of a row batch that are not in the future, or None if all may move the cursor.

    `highest` is the maximum so far. If a sink has no key, a cursor that stayed back would store the rows above it
    again. The result is then None. `FutureRowsStage` has held such rows back if it could.

    Raises:
        Doubt: If a time in the future would become the cursor. To hold back a row of a file might lose it for good.

    """
    now = plugins.process_host.clock()
    if not future.is_ahead(highest, now) or issubclass(plugins.info.source_class, HandlesFutureTimes):
        return None
    since = plugins.build_request().since
    assert since is not None
    values = list_field_values(batch, since.field)
    has_zones = any(map(future.has_zone, values))
    if batch.max_cursor is not None and not has_zones and not future.is_ahead(highest, now + future.MAX_UTC_OFFSET):
        return None  # a source reports local times in another layout as if they were in UTC

    # `keyed`: every sink recognises rows by a key. A time that is only ahead by a clock error is accepted.
    if not since.keyed:
        if future.is_ahead(highest, now + future.MAX_CLOCK_SKEW):
            plugins.notices.report(
                FUTURE_CURSOR.attach(
                    f"a row has a time in the future in {since.field!r}. As the cursor, it would hide the rows up to "
                    "that time",
                    'give every sink a key. If files only grow or are added, use mode = "incremental" without a field',
                )
            )
        return None

    present = []
    if batch.max_cursor is None:  # otherwise the values are in a layout that only the source can read
        present = [value for value in values if not future.is_ahead(value, now)]
    if since.value is None:  # a first run must leave a cursor
        present.append(spell_like(future.EARLIEST_CURSOR, highest))
    return present


def list_field_values(batch: Batch, field: str) -> list[Any]:
    """Return the value of a field in each row, in JSON form."""
    records = batch.records
    if isinstance(records, Columns) and field in records.table.column_names:
        records = Columns(records.table.select([field])).to_json_records()
    return [to_json_value(value) for value in ordering.get_column(records, field)]

"""Warns of what an edit does not reach: copies that the task no longer writes, and the buffers of sites."""

import itertools

from collect_node.plugin import Source
from collect_node.schema.spec import TaskSpec
from node.spec import streams
from node.spec.endpoints import describe_endpoint
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits

UNMASKED_COPIES = (
    "the new mask of {} does not reach what the task has written to a former sink, to a queue, or to the copy of a "
    "table that it no longer collects; these keep their values in clear text until you delete them"
)
KEPT_TYPES = (
    "The tables of this task are not created again, so `types` applies only to new columns; "
    "if they already have {}, write to a new table"
)
REMOVED_TABLES = (
    "sites may deliver the tables that this edit removes for 30 more days, because they may have buffered them; "
    "if you do not trust a site, revoke it"
)


def list_leftover_warnings(before: TaskSpec, after: TaskSpec, registry: Registry) -> list[str]:
    """List the warnings for an edit of a task that has already run."""
    warnings = []
    masked = _collect_masked_fields(after) - _collect_masked_fields(before)
    if masked and _may_leave_copies(before, after, registry):
        warnings.append(UNMASKED_COPIES.format(", ".join(sorted({field for _, field in masked}))))
    if before.sites is not None and _may_remove_tables(before, after, registry):
        warnings.append(REMOVED_TABLES)
    return warnings


def list_retyped_columns(before: TaskSpec, after: TaskSpec) -> list[str]:
    """List the columns to which an edit gives another type, in the SQL tables that the task goes on writing."""
    columns: set[str] = set()
    for old, new in itertools.product(before.sink, after.sink):
        if get_traits(new).has_dialect and describe_endpoint(old) == describe_endpoint(new):
            earlier = old.get("types", {})
            columns.update(name for name, kind in new.get("types", {}).items() if earlier.get(name) != kind)
    return sorted(columns)


def _collect_masked_fields(spec: TaskSpec) -> set[tuple[str, str]]:
    """Return each masked field as a pair of a stream's pattern and the field's name. "" stands for all streams."""
    transforms = {name: rule.transform for name, rule in spec.streams.items()} | {"": spec.transform}
    return {(name, field) for name, steps in transforms.items() for step in steps for field in step.get("mask", ())}


def _may_leave_copies(before: TaskSpec, after: TaskSpec, registry: Registry) -> bool:
    """Check whether an edit may leave copies behind that the task no longer writes.

    With `{stream}`, the sink may hold copies of tables that were dropped or left out at any earlier time.
    """
    destinations = [describe_endpoint(table) for table in after.sink]
    for table in before.sink:
        traits = registry.find_sink_traits(table)
        only_appends = traits is not None and traits.is_append_only
        if only_appends or streams.has_placeholder(table) or describe_endpoint(table) not in destinations:
            return True
    return _may_remove_tables(before, after, registry) or any(rule.skip for rule in before.streams.values())


def _may_remove_tables(before: TaskSpec, after: TaskSpec, registry: Registry) -> bool:
    source = registry.find_source(before.source["plugin"]) or Source
    was_wanted, was_excluded = streams.list_stream_filters(before.source, source)
    wanted, excluded = streams.list_stream_filters(after.source, source)
    skipped = [name for name, rule in after.streams.items() if rule.skip]
    if any(not streams.merge_stream_rules(before, name).skip for name in skipped):
        return True

    excludes_more = set(excluded) - set(was_excluded)
    selects_less = wanted and set(was_wanted or ["*"]) - set(wanted)
    return bool(excludes_more or selects_less)

"""Matches the names in a task with the fields and tables of its source, and holds back new ones if it hides a field.

A name must match before a row is written. If the source declares its fields, the schema of every row batch is checked.
Otherwise a sample is checked, which consists of the schema that the plan has inferred and the first records of the
shard. A name that is given for several tables must match in one of them (see `shared_names`), and from then on in each
table where it has matched.

A task that masks or drops a field cannot tell a renamed or copied column from a harmless one. So the first run records
the tables and the columns that reach the sinks, and later runs leave out all others until the user accepts them. The
mesh keeps this record (`BoundNames`) when the task is edited or refreshed. Only a log tells of two columns that have
swapped their names. Without one, the record also has the order of the hidden columns and their neighbours, as names
such as "id before email", and the table stops if one is reversed.

Invariant: while a task hides a field, a table or a column reaches its sinks only if the first run has found it, the
task names it, or the user has accepted it.
"""

import functools
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.changes import (
    CHANGE,
    CHANGE_FIELDS,
    LOG_POSITION,
    PREVIOUS_KEY,
    SEQUENCE,
    TABLE,
    UNCHANGED,
    Renames,
)
from collect_node._plugin.context import SITE, SOURCE_SITE
from collect_node._plugin.data import EncodedRows, TransformNames, list_batch_fields
from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import NoticeText, as_warning
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import Batch, Columns, Dropped, Permanent, Schema, Source, Transform
from collect_node.plurals import abbreviate_names
from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.protocol.jobs import Job
from node.spec import streams
from node.spec.fields import list_needed_fields
from plugins.catalog.capabilities import BUFFER_SINK
from plugins.catalog.registry import PluginRegistry
from plugins.shared.options.decoding import find_nearest_name
from plugins.transforms.schema import MAX_NEW_FIELDS, remove_fields
from state.facts import WHOLE_RECORD, BoundNames, Fields

SINK = -1
"""The `FieldUse.step` of an option that names a field as the sinks get it."""
ONLY_STREAM = "*"
"""The key that stands for a task's only stream in `BoundNames.columns` that were restored from a sink.

The real key is the stream's label, which is unknown until rows are read.
"""
MAX_LISTED_NAMES = 20
MAX_KEPT_STREAMS = 64
"""The maximum number of `StreamNames` that are cached for the later jobs of a task."""
_MARKERS = frozenset({*CHANGE_FIELDS, LOG_POSITION, SEQUENCE, TABLE})
_EXPRESSION_OPTIONS = ("where", "compute")
_OPEN_KINDS = ("json", "map", "null")
"""The types whose values may have fields that the schema does not show."""


class FieldUse(NamedTuple):
    """A reference to a field in an option of a transform or a sink.

    Attributes:
        step: The index of the transform in the stream's list, or `SINK`.
        option: The name of the option, such as "mask" or "key".
        name: The name of the field.
        is_shared: Whether the option is given for several tables, of which only one needs to have the field.

    """

    step: int
    option: str
    name: str
    is_shared: bool


class _Step(NamedTuple):
    plugin: type[Transform]
    options: Any
    names: TransformNames


class StreamNames:
    """The field names that a task's transforms and sinks use for one stream.

    Attributes:
        uses: The references to fields that must have a match.
        named: The fields that the task expects to reach the sinks.
        hidden: The fields that the task masks or drops by name.
        hides_unnamed: Whether the task may also hide fields that it does not name, as the option `keep` does.
        evolves: Whether a transform lets new columns of the source reach the sinks, even if the task hides a field.

    """

    def __init__(self, spec: TaskSpec, registry: PluginRegistry, stream: str, *, is_one_of_several: bool) -> None:
        rule = streams.merge_stream_rules(spec, stream)
        own = spec.streams.get(stream)
        self.steps: list[_Step] = []
        self.uses: list[FieldUse] = []
        self.named: set[str] = set()
        self.hidden: set[str] = set()
        self.hides_unnamed = False
        self.hiding_steps: list[PluginTable] = []
        self.evolves = False
        for index, table in enumerate([*spec.transform, *rule.transform]):
            step = _describe_step(registry, table)
            self.steps.append(step)
            if step.names.stream in ("", stream):
                is_own = step.names.stream or (own is not None and table in own.transform)
                self._add_step(index, step.names, is_shared=is_one_of_several and not is_own)
                if step.names.hides:
                    self._add_hiding_step(table, step.names)

        needed = [(option, name) for sink in spec.sink for option, name in list_needed_fields(sink)]
        self.uses += [FieldUse(SINK, option, name, is_one_of_several) for option, name in needed]
        self.uses += [FieldUse(SINK, "key", name, own is None or not own.key) for name in rule.key or ()]
        self.named.update(use.name for use in self.uses if use.step == SINK)

        self.optional_masks: list[FieldUse] = []
        self._drop_unchecked_uses(registry.get_source(spec.source["plugin"]), stream)

    def _drop_unchecked_uses(self, source: type[Source], stream: str) -> None:
        """Leave in `uses` only the names that must match. Optional ones that hide a field go to `optional_masks`."""
        if source.captures_changes or source.compares_runs:  # these fields are always kept
            self.uses = [use for use in self.uses if use.option != "keep" or use.name not in _MARKERS]
        is_declared = source.declares_fields
        self.uses = [use for use in self.uses if use.step != SINK or _is_checked_for_sink(use, is_declared=is_declared)]

        optional = {name for step in self.steps if step.names.stream in ("", stream) for name in step.names.optional}
        self.optional_masks = [use for use in self.uses if use.name in optional and use.option in ("mask", "drop")]
        self.uses = [use for use in self.uses if use.name not in optional]

    def _add_step(self, index: int, names: TransformNames, *, is_shared: bool) -> None:
        # An expression has no harmless meaning for a table without its field: a filter would keep all rows, or none.
        self.uses += [
            FieldUse(index, option, name, is_shared and option not in _EXPRESSION_OPTIONS)
            for option, name in names.uses
        ]
        self.named.update(names.outputs)
        self.evolves = self.evolves or names.accepts_new_fields

    def is_hidden(self, column: str) -> bool:
        return column in self.hidden or (self.hides_unnamed and column not in self.named)

    def _add_hiding_step(self, table: PluginTable, names: TransformNames) -> None:
        hidden = {name for option, name in names.uses if option in ("mask", "drop")}
        self.hiding_steps.append(table)
        self.hidden |= hidden
        self.hides_unnamed |= not hidden or any(option == "keep" for option, _ in names.uses)


class TaskNames:
    """The field names that a task's transforms and sinks use. Jobs share this object; see `prepared`.

    Attributes:
        transforms: The names in each transform of the task, followed by the names in the transforms of its streams.
        hides: Whether a transform masks or drops a field.
        needs_sample: Whether a transform hides a field or refers to a field of the source.
        is_needed: Whether there are names to match: the task has a transform, or names a field in a key or a sink.
        source_key: The key fields of the sinks, under the names that they have in the source; empty if these are
            unknown.

    """

    def __init__(self, spec: TaskSpec, registry: PluginRegistry) -> None:
        self.source = registry.get_source(spec.source["plugin"])
        self.describe_stream = functools.lru_cache(MAX_KEPT_STREAMS)(functools.partial(StreamNames, spec, registry))

        steps = [_describe_step(registry, table) for table in streams.list_all_transforms(spec)]
        self.transforms = [step.names for step in steps]
        self.hides = any(names.hides for names in self.transforms)
        self.needs_sample = self.hides or any(names.uses for names in self.transforms)
        has_keys = any(rule.key for rule in spec.streams.values())
        has_sink_names = any(any(list_needed_fields(sink)) for sink in spec.sink)
        self.is_needed = bool(self.transforms or has_keys or has_sink_names)

        key = next((sink["key"] for sink in spec.sink if sink.get("key")), ())
        self.source_key = _trace_key_to_source(key, steps[: len(spec.transform)])


def _trace_key_to_source(key: Sequence[str], steps: Sequence[_Step]) -> Sequence[str]:
    for step in reversed(steps):
        if all(step.plugin.trace_key(step.options, "", name, types.INT64) == name for name in key):
            continue
        try:
            key = [step.plugin.source_field(step.options, name) for name in key]
        except LookupError:
            return ()
    return key if all(key) else ()


def _describe_step(registry: PluginRegistry, table: PluginTable) -> _Step:
    plugin, options = streams.bind_transform(registry, table)
    return _Step(plugin, options, plugin.describe_names(options))


def _is_checked_for_sink(use: FieldUse, *, is_declared: bool) -> bool:
    """Check whether a name in the options of a sink must match a field of the rows.

    A name that begins with "_" need not, because sinks add fields such as `_site` themselves. Nor need a name in
    `columns` if the source declares no schema: that option then lists fields that are too rare to be in a sample.
    """
    return not use.name.startswith("_") and (is_declared or use.option != "columns")


def suggest_name(name: str, known: Collection[str]) -> str:
    """Return the end of an error about a name without a match: the nearest name, or else the known ones."""
    folded = {other.casefold(): other for other in sorted(known)}
    if near := find_nearest_name(name.casefold(), folded):
        return f"did you mean {folded[near]!r}?"
    return f"it has: {_format_names(sorted(known)) or 'none'}."


def _format_names(names: Sequence[str]) -> str:
    return abbreviate_names(names, MAX_LISTED_NAMES)


def has_match(use: FieldUse, fields: Collection[str]) -> bool:
    """Check whether a name is among these fields. A dot in the `types` of a document sink leads into an object."""
    if use.name in fields:
        return True
    return use.step == SINK and use.option == "types" and use.name.partition(".")[0] in fields


def explain_missing_field(use: FieldUse, place: str, fields: Collection[str], stream: str = "") -> Permanent:
    """Build the error for a field name that has no match.

    Args:
        use: The option and the name.
        place: A phrase for the message, such as "the table 'orders' has no".
        fields: The existing fields, from which a similar name is suggested.
        stream: The name of the table, if the task has several.

    """
    hint = suggest_name(use.name, [name for name in fields if name not in _MARKERS])
    if use.step == SINK:
        message = f"{use.option} of the sink names {use.name!r}, but {place} such field after the transforms"
    else:
        message = f"{use.option} names {use.name!r}, but {place} such field"

    if use.step != SINK and use.name in _MARKERS:
        hint += " The fields of a change are added after the transforms"
        return Permanent(message, code="field", remedy=hint, fault=Fault(column=use.name))
    if use.option in _EXPRESSION_OPTIONS:
        hint += f" If you mean a text, put it in single quotes: '{use.name}'."
    if use.option in _EXPRESSION_OPTIONS and stream:  # `optional` would let a filter drop all rows of the table
        hint += " If it is meant for other tables, choose them with --table, or put it under their [streams.NAME]"
    # `optional` is the wrong remedy for a field that must have a value, or whose name differs only in case.
    elif use.option not in ("key", "required") and use.name.casefold() not in map(str.casefold, fields):
        hint += f' If the field may be absent, add optional = ["{use.name}"] to a transform `fields`'
    return Permanent(message, code="field", remedy=hint, fault=Fault(column=use.name))


class NameBinder:
    """Binds the field names in a task, that is, matches them with the data that one job reads.

    If the task masks or drops a field, it also holds back new tables and columns from the sinks until the user accepts
    them. The attributes `transforms`, `hides`, `needs_sample` and `is_needed` are copied from `TaskNames`.

    Args:
        job: The job, whose `names` hold the matches of earlier jobs.
        spec: The spec of the whole task, not narrowed to a stream.
        names: The field names that the task uses.
        report: Adds a notice to the run.
        accept: The remedy with which the user accepts the tables and columns that are held back.

    Attributes:
        found: The matches and columns that this job adds to `Job.names`.

    """

    def __init__(
        self, job: Job, spec: TaskSpec, names: TaskNames, report: Callable[[NoticeText], None], accept: Rerun
    ) -> None:
        self.spec = spec
        self.found = BoundNames()
        self._job = job
        self._names = names
        self._report = report
        self._accept = accept
        self._source = names.source

        self._earlier = job.names or BoundNames()
        self._streams: dict[str, StreamNames] = {}
        self._sampled: set[tuple[str, FieldUse]] = set()
        self._first_loads: dict[str, str] = {}
        self._checked_orders: set[tuple[str, ...]] = set()
        self._alerts: list[str] = []

        self.transforms = names.transforms
        self.hides = names.hides
        self.needs_sample = names.needs_sample
        self.is_needed = names.is_needed
        self.has_several_streams = self.is_needed and streams.has_several_streams(spec, self._source)

    def describe_stream(self, stream: str) -> StreamNames:
        if stream not in self._streams:
            self._streams[stream] = self._names.describe_stream(stream, is_one_of_several=self.has_several_streams)
        return self._streams[stream]

    def add_earlier_names(self, names: BoundNames | None) -> None:
        """Treat these names as if earlier jobs had bound them. Call this before any name is bound."""
        self._earlier = self._earlier.add(names)

    def take_alerts(self) -> list[str]:
        """Return the warnings about what was held back since the last call."""
        alerts = self._alerts
        self._alerts = []
        return alerts

    # ---- binding

    def is_bound(self, stream: str, name: str) -> bool:
        return name in self._earlier.bound.get(stream, ()) or name in self.found.bound.get(stream, ())

    def list_bound_names(self, stream: str) -> list[str]:
        """List the names that have matched in a stream, including the matches of a solo job's earlier attempts."""
        parts = (self._earlier, self._job.run_names or BoundNames(), self.found)
        return [name for part in parts for name in part.bound.get(stream, ())]

    def list_bound_streams(self) -> list[str]:
        return [*self._earlier.bound, *self.found.bound]

    def list_saved_names(self) -> BoundNames | None:
        """Return the matched names and known columns to store in a checkpoint, or None if that is not needed.

        They are needed only if a transform hides or names a field. They are stored for a target, and for a command such
        as `collect copy`, whose next call may have no other state.
        """
        saves_names = self._job.run_policy.keeps_state_in_sink or self._job.target
        return self._earlier.add(self.found) if saves_names and self.needs_sample else None

    def record_match(self, stream: str, name: str) -> None:
        if not self.is_bound(stream, name):
            self.found = self.found.add(BoundNames(bound={stream: [name]}))

    def discard_matches(self, stream: str, names: list[str]) -> None:
        """Undo `record_match` for these names. The matches of earlier jobs stay."""
        self.found = self.found.subtract(BoundNames(bound={stream: names}))

    def has_closed_schema(self, stream: str, use: FieldUse, source: Schema) -> bool:
        """Check whether the schema of the source alone can tell if the field of `use` exists, without reading records.

        It cannot if the source declares no fields, if an earlier transform is not `typed`, or if the field may be
        nested in a column such as a JSON one.
        """
        steps = self.describe_stream(stream).steps
        earlier = steps if use.step == SINK else steps[: use.step]
        if not (self._source.declares_fields and source.fields and all(step.plugin.typed for step in earlier)):
            return False
        return not any(
            field.type.kind in _OPEN_KINDS and _is_outer_name(field.name, use.name) for field in source.fields
        )

    def list_sampled_uses(self, stream: str, schema: Schema) -> list[FieldUse]:
        """List the names that the plan of a stream must find in its sample, given the schema that it has inferred."""
        uses = [use for use in self.describe_stream(stream).uses if not self.has_closed_schema(stream, use, schema)]
        if self._job.mode == "full":
            return [use for use in uses if not use.is_shared or self.is_bound(stream, use.name)]
        return [use for use in uses if not (use.is_shared or self.is_bound(stream, use.name))]

    def check_streams(self, stream: str) -> None:
        """Raise Permanent if the source has only this stream, but the option `stream` of a transform names another."""
        for names in self.transforms:
            if names.stream not in ("", stream) and not self.has_several_streams:
                actual = f"is called {stream!r}" if stream else "has no name"
                raise Permanent(
                    f"`stream` names {names.stream!r}, but the only table of the source {actual}; remove the option",
                    code="options",
                )

    def bind_fields(self, stream: str, step: int, source: Batch, batch: Batch, transform: Transform | None) -> None:
        """Match the field names that one step uses with a row batch. Raises Permanent if a name has no match.

        Args:
            stream: The name of the stream.
            step: The index of the transform, or `SINK`.
            source: The row batch as it was read.
            batch: The row batch as the step receives it.
            transform: The transform of the step; None for `SINK`.

        """
        fields: Collection[str] | None = None
        declared = batch.schema.index_fields()
        for use in self.describe_stream(stream).uses:
            if use.step != step:
                continue

            is_closed = self.has_closed_schema(stream, use, source.schema)
            # Decide whether this row batch settles the question: its schema has the field, its schema is known to be
            # complete, or its records are a sufficient sample. A single row that may have a renamed field only causes a
            # warning.
            is_proof = use.name in declared or is_closed or self._is_sample(stream, use, source, batch)
            if not (is_proof or (_is_single_row(batch) and self._may_be_renamed(stream, use, source))):
                continue

            if use.name not in declared and fields is None:
                fields = list_batch_fields(batch) if transform is None else transform.list_received_fields(batch)
            if is_proof:
                self.bind_field(stream, use, fields or declared)
            elif not has_match(use, fields or ()):
                record = f"a row of {stream!r}" if stream else "a row"
                self._report(
                    as_warning(
                        f"{use.option} names {use.name!r}, but {record} has a new field instead; if it was renamed, "
                        f'correct the task, otherwise add optional = ["{use.name}"] to a transform `fields`'
                    )
                )
        self._check_optional_masks(stream, step, batch)

    def _check_optional_masks(self, stream: str, step: int, batch: Batch) -> None:
        """Raise Permanent if a field differs only in case from an optional one that is hidden, and would be copied."""
        names = self.describe_stream(stream)
        if uses := {use.name.casefold(): use for use in names.optional_masks if use.step == step}:
            hidden = {use.name for use in (*names.optional_masks, *names.uses) if use.option in ("mask", "drop")}
            for field in list_batch_fields(batch):
                use = None if field in hidden else uses.get(field.casefold())
                if use:
                    raise Permanent(
                        f"{use.option} names {use.name!r}, but the field is spelt {field!r}; name both spellings",
                        code="field",
                        fault=Fault(column=use.name),
                    )

    def bind_field(self, stream: str, use: FieldUse, fields: Collection[str]) -> None:
        """Record that a name is among these fields. If it is not, raise Permanent.

        A name that is given for several tables may be absent, unless it has matched in this one before or is misspelt.
        """
        if has_match(use, fields):
            self._sampled.add((stream, use))
            if use.is_shared or use.step != SINK or not self._source.declares_fields:
                self.record_match(stream, use.name)
            return

        was_bound = self.is_bound(stream, use.name)
        # A name that is given for several tables may be absent from this one, unless it has matched here before.
        if was_bound or not use.is_shared or self._is_misspelt(stream, use, fields):
            subject = f"the table {stream!r}" if stream else "the source"
            place = f"{subject} {'no longer has any' if was_bound else 'has no'}"
            raise explain_missing_field(use, place, fields, stream if self._source.declares_fields else "")

    def _is_misspelt(self, stream: str, use: FieldUse, fields: Collection[str]) -> bool:
        """Check whether a key or a hidden field without a match differs only in case from one of these fields."""
        folded = use.name.casefold()
        if use.option not in ("key", "mask", "drop") or folded not in map(str.casefold, fields):
            return False
        if use.option == "key":
            return True

        # The task may name the field in both spellings.
        spellings = [other.name for other in self.describe_stream(stream).uses if other.name.casefold() == folded]
        return not any(name != use.name and name in fields for name in spellings)

    def _is_sample(self, stream: str, use: FieldUse, source: Batch, batch: Batch) -> bool:
        """Check whether the records of a row batch are enough to decide if the field of `use` exists.

        The first rows are enough for a name that has never matched, and in a full run whose plan has not checked a
        sample. Otherwise a few new records may lack the field by chance. They count only if there are several, and if
        they bring a new field that may be the renamed one.
        """
        if not _has_rows(batch):
            return False

        is_planned = self._job.schema is not None and not self._source.declares_fields
        reads_all = self._job.mode == "full" and self._job.resume is None and not is_planned
        if not self.is_bound(stream, use.name) or (reads_all and (stream, use) not in self._sampled):
            return (stream, use) not in self._sampled
        return len(batch.records) > 1 and self._may_be_renamed(stream, use, source)

    def _may_be_renamed(self, stream: str, use: FieldUse, source: Batch) -> bool:
        """Check whether the records have a field that earlier runs have not seen, which may be that of `use` renamed.

        It is False in a full run. It is also False for a masked or dropped field if new columns are held back, because
        the renamed field then cannot reach the sinks.
        """
        if self._job.mode == "full" or (use.option in ("mask", "drop") and self._holds_columns(stream)):
            return False
        known = self._earlier.columns.get(stream)
        return bool(known) and not _MARKERS.union(known or ()).issuperset(list_batch_fields(source))

    # ---- new tables and columns

    def admit_table(self, name: str, *, is_first_look: bool, is_followed: bool = False) -> bool:
        """Return whether a table may be copied, and record the decision.

        If the task hides a field, a table that appears after the first run is held back with a warning, unless the task
        names it.

        Args:
            name: The name of the table.
            is_first_look: Whether the job is listing the tables for the first time.
            is_followed: Whether the changes of the table are being read already.

        """
        if not (self.needs_sample and self.has_several_streams):
            return True
        # An admitted table has an entry in `columns`, which is empty until its first columns are recorded.
        if name in self._earlier.columns or name in self.found.columns:
            return True

        wanted, _ = streams.list_stream_filters(self.spec.source, self._source)
        is_named = name in self.spec.streams or name in wanted
        is_first_run = is_first_look and not self._earlier.columns
        if is_followed or is_named or is_first_run or not self._holds_columns(name):
            self.found = self.found.add(BoundNames(columns={name: []}))
            return True

        if name not in self.found.held_back:
            self._report_held({name: []}, f"the new table {name!r} is held back", "set skip = true for it in [streams]")
        return False

    def explain_unmasking(self, stream: str, renames: Renames) -> str:
        """Say how a rename may send masked or dropped values to the sinks under an accepted name; "" if it cannot."""
        if not self._holds_columns(stream):
            return ""

        names = self.describe_stream(stream)
        exposed = self._list_known_fields(stream) - _MARKERS - names.hidden
        if renames.former_name and self._hides_more(renames.former_name, stream, exposed):
            return f"it was called {renames.former_name}, which has other transforms"
        # Another table may have taken this name. Its former name is unknown, so it may be any of the known tables.
        if renames.is_replaced and not renames.former_name:
            for other in sorted({*self._earlier.columns, *self.found.columns} - {stream}):
                if self._hides_more(other, stream, exposed):
                    return f"it may have been replaced by the table {other}, which has other transforms"

        for old, new in renames.columns:
            was_held = old not in self._list_known_fields(stream)
            if new in exposed and (was_held or names.is_hidden(old)):
                return f"column {old}, which the task hides, was renamed to {new}"
        return ""

    def _hides_more(self, other: str, stream: str, exposed: frozenset[str]) -> bool:
        """Check whether another stream hides fields that would reach the sinks as the `exposed` ones of `stream`."""
        theirs = self.describe_stream(other)
        own = self.describe_stream(stream)
        if theirs.hides_unnamed and theirs.hiding_steps != own.hiding_steps:
            return bool(exposed)
        return not exposed.isdisjoint(theirs.hidden)

    def hold_new_fields(self, stream: str, source: Batch, result: Batch) -> Batch:
        """Return the transformed row batch without the new columns that the user must accept first.

        It records the accepted columns and warns of the others. The row batch of a held-back table is returned empty.
        Raises Permanent if the columns cannot be left out, or if a hidden and a copied one may have swapped names.
        """
        if not self.needs_sample or not (_has_rows(source) or self._source.declares_fields):
            return result
        # If several tables are collected as one stream, a new table first shows up as the label of a row batch.
        is_combined = self._job.stream is None and not self._source.captures_changes and not self._job.replay
        if is_combined and stream and not self.admit_table(stream, is_first_look=True):
            return replace(result, records=[], schema=Schema())

        self._check_column_order(stream, source.schema)
        known = self._list_known_fields(stream)
        fields = [name for name in list_batch_fields(result) if name not in known]
        if self._is_learning(stream, source) or not self._holds_columns(stream):
            self._record_columns(stream, [*fields, *(name for name in list_batch_fields(source) if name not in known)])
            return result

        named = self.describe_stream(stream).named
        self._record_columns(stream, [name for name in fields if name in named])
        new = [name for name in fields if name not in named]
        return self._remove_new_fields(stream, result, new) if new else result

    def _check_column_order(self, stream: str, schema: Schema) -> None:
        """Raise Permanent if a hidden and a copied column of a table have changed places since an earlier run."""
        source = self._source
        # Only the columns of a database table have a stable order. A change stream needs no check: its log reports
        # renames.
        has_order = source.reads_tables and source.declares_fields and not source.captures_changes
        columns = [field.name for field in schema.fields]
        if not (has_order and self._holds_columns(stream)) or (stream, *columns) in self._checked_orders:
            return

        known = self._list_known_fields(stream)
        hidden = set(filter(self.describe_stream(stream).is_hidden, columns))
        pairs = [pair for pair in itertools.combinations(columns, 2) if len(hidden.intersection(pair)) == 1]
        if moved := [order for pair in pairs if (order := _find_new_order(*pair, known))]:
            table = f"the table {stream!r}" if stream else "the table"
            text = f"{table} now has {_format_names(moved)}, so a hidden and a copied column may have swapped names"
            self._report_held({stream: moved[:MAX_NEW_FIELDS]}, text, "check the source")
            raise Permanent(text, code="schema", remedy=("mask the right one, and ", self._accept))

        for first, second in itertools.pairwise(columns):
            is_recorded = _name_order(first, second) in known or _name_order(second, first) in known
            if (first in hidden) != (second in hidden) and not is_recorded:
                self._record_columns(stream, [_name_order(first, second)])
        self._checked_orders.add((stream, *columns))

    def holds_column(self, stream: str, name: str) -> bool:
        """Check whether a column of the transformed rows is kept from the sinks until the user accepts it."""
        is_new = bool(self._list_earlier_columns(stream)) and name not in self._list_known_fields(stream)
        return is_new and self._holds_columns(stream) and name not in self.describe_stream(stream).named

    def _holds_columns(self, stream: str) -> bool:
        return self.hides and not self.describe_stream(stream).evolves

    def _list_known_fields(self, stream: str) -> frozenset[str]:
        """Return the fields that are not new: the recorded columns of the stream, and those that the node adds itself.

        In a replay at a site they include `_site`, because a record that the main mesh has refused comes back with it.
        """
        is_returned = bool(self._job.replay) and any(table["plugin"] == BUFFER_SINK for table in self.spec.sink)
        markers = _MARKERS | {SITE, SOURCE_SITE} if is_returned else _MARKERS
        return markers.union(self._list_earlier_columns(stream), self.found.columns.get(stream, ()))

    def _list_earlier_columns(self, stream: str) -> list[str]:
        keys = (stream,) if self.has_several_streams else (stream, ONLY_STREAM)
        return [name for key in keys for name in self._earlier.columns.get(key, ())]

    def _is_learning(self, stream: str, batch: Batch) -> bool:
        """Check whether a row batch belongs to the first reading of its stream, whose columns are all accepted.

        In a run that never ends, the first reading is only the first rows, or the first load of a table.
        """
        if self._list_earlier_columns(stream):
            return False
        if not self._source.captures_changes:
            is_endless = self.spec.source.get("idle_timeout") == "never"
            return not (is_endless and self.found.columns.get(stream))

        load = batch.change.load if batch.change else ""
        is_first_load = self._first_loads.setdefault(stream, load) == load and bool(load or _is_loaded(batch))
        return not self.found.columns.get(stream) or (is_first_load and not self._source.declares_fields)

    def _record_columns(self, stream: str, names: Sequence[str]) -> None:
        if names and len(self.found.columns.get(stream, ())) < 10 * MAX_NEW_FIELDS:
            self.found = self.found.add(BoundNames(columns={stream: list(dict.fromkeys(names))}))

    def _remove_new_fields(self, stream: str, batch: Batch, new: Sequence[str]) -> Batch:
        held = self.found.held_back.get(stream, ())
        subject = f"new columns of {stream!r}" if stream else "new columns"
        unreported = [name for name in new if name not in held]
        if unreported and len(held) < MAX_NEW_FIELDS:
            self._report_held(
                {stream: unreported[:MAX_NEW_FIELDS]},
                f"{subject} are held back: {_format_names(unreported)}",
                "mask or drop them",
            )

        if not self._source.replayable or not set(new).isdisjoint(batch.schema.key):
            reason = "they are part of the key" if self._source.replayable else "the source gives each row only once"
            raise Permanent(
                f"the {subject} ({_format_names(new)}) may have hidden values, and cannot be left out, because "
                f"{reason}",
                remedy=("mask them, or ", self._accept, " to copy them"),
                code="schema",
            )

        batch = remove_fields(batch, new)
        # An update lists in `UNCHANGED` the columns whose values the log has omitted. Remove the held-back names there
        # too.
        if batch.change is not None and not isinstance(batch.records, Columns):
            for record in batch.records:
                if kept := [name for name in record.pop(UNCHANGED, ()) if name not in new]:
                    record[UNCHANGED] = kept
        return batch

    def _report_held(self, held: Fields, text: str, alternative: str) -> None:
        self.found = self.found.add(BoundNames(held_back=held))
        self._alerts.append(f"{text}; the task hides fields, so {alternative}, or {self._accept}")
        self._report(as_warning(self._alerts[-1]))

    # ---- dead letters and records that were left out

    def hide_examples(self, dropped: Sequence[Dropped]) -> Sequence[Dropped]:
        """Remove the example values if the task hides a field, because they come from before its mask."""
        return [replace(drop, example="") for drop in dropped] if self.hides else dropped

    def list_hidden_fields(self, stream: str, passed: int, record: Any) -> list[str] | None:
        """List the fields of a rejected record that must not be shown, or return None if the task hides nothing.

        Args:
            stream: The stream of the record.
            passed: The number of transforms that the record has already passed.
            record: The record in its JSON form.

        """
        if not self.hides:
            return None
        steps = self._list_remaining_steps(stream, passed)
        if not isinstance(record, Mapping):
            return [WHOLE_RECORD] if steps else []

        hidden = [name for name in record if name not in (CHANGE, TABLE) and not _stays_visible(name, steps)]
        # An earlier step may flatten an object, of which a later step hides a part.
        paths = [name for step in steps[1:] if step.names.hides for _, name in step.names.uses]
        objects = [name for name, value in record.items() if isinstance(value, dict | list)]
        hidden += [name for name in objects if any(_is_outer_name(name, path) for path in paths)]
        hidden += self._iter_unknown_fields(stream, record)
        # The old key of an update may contain the value of a hidden field.
        if hidden and PREVIOUS_KEY in record:
            hidden.append(PREVIOUS_KEY)
        return list(dict.fromkeys(hidden))

    def _list_remaining_steps(self, stream: str, passed: int) -> list[_Step]:
        """List the transforms of a stream after the first `passed` ones, up to the last that hides a field."""
        steps = [step for step in self.describe_stream(stream).steps[passed:] if step.names.stream in ("", stream)]
        while steps and not steps[-1].names.hides:
            steps.pop()
        return steps

    def _iter_unknown_fields(self, stream: str, record: Mapping[str, Any]) -> Iterator[str]:
        is_sealed = stream in self._earlier.columns or (self._source.captures_changes and stream in self.found.columns)
        known = self._list_known_fields(stream)
        if is_sealed and known != _MARKERS and self._holds_columns(stream):
            yield from (name for name in record if name not in known and name not in self.describe_stream(stream).named)


def _name_order(first: str, second: str, changes: int = 0) -> str:
    return f"{first} before {second}" + (f" (change {changes})" if changes else "")


def _find_new_order(first: str, second: str, known: Collection[str]) -> str:
    """Return a name such as "a before b (change 1)" if the columns were last recorded in reverse order; else "".

    The user accepts the new order under that name. Recorded names are never removed, so the number tells the successive
    swaps of a pair apart.
    """
    changes = 0
    is_reversed = False
    while _name_order(first, second, changes) in known or _name_order(second, first, changes) in known:
        is_reversed = _name_order(first, second, changes) not in known
        changes += 1
    return _name_order(first, second, changes) if is_reversed else ""


def _stays_visible(name: str, steps: Sequence[_Step]) -> bool:
    for step in steps:
        name = name and step.plugin.trace_visible_field(step.options, name)
    return bool(name)


def _is_outer_name(outer: str, name: str) -> bool:
    return name.startswith(outer) and not name[len(outer) :][:1].isalnum()


def _is_loaded(batch: Batch) -> bool:
    return batch.change is None or batch.change.is_page


def _is_single_row(batch: Batch) -> bool:
    return len(batch.records) == 1 and _has_rows(batch)


def _has_rows(batch: Batch) -> bool:
    """Check whether a row batch has whole rows, as opposed to only deletes, truncates and reload markers."""
    if isinstance(batch.records, Columns | EncodedRows):
        return bool(batch.records)
    return any(record.get(CHANGE) not in ("delete", "truncate", "reload") for record in batch.records)

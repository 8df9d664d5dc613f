"""Applies the transforms and the key of each table to the row batches of a source that `captures_changes`.

The fields that describe a change, such as `_change`, are taken off each record and added to its results again. So a
transform sees only rows of the table, and can neither lose nor forge the kind of a change.

A change has an old row, a new row, or both. They go through the same transforms. Then:

- each result of the new row is inserted or updated;
- each result of the old row is deleted, unless a result of the new row has its key.

This one rule covers a row that leaves or enters a filter, a key that changes, and a transform that multiplies rows. It
holds for mirrors and histories alike. If the new row is rejected, the earlier results stay. For a sink that
`publishes_changes`, an updated result carries the result of the old row that has its key, and never the old row itself.

A log may have only the key of an old row. That key is then mapped to the key of its results, without any filter; see
`TracedTransforms.find_keys`. If the key of the results depends on other columns, the table is refused.

Invariant: the rows of a mirror are the results of the rows of its table.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node._data.types import NULL
from collect_node._plugin.changes import (
    CHANGE,
    CHANGE_FIELDS,
    LOG_POSITION,
    OLD_ROW,
    PREVIOUS_KEY,
    SEQUENCE,
    TABLE,
    UNCHANGED,
    ChangeStep,
)
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import PLAIN_WARNING
from collect_node._plugin.outcomes import KEY_COLLISION
from collect_node._plugin.remedies import SET_KEY
from collect_node.plugin import Batch, Columns, Permanent, Record, Schema, Stream
from node.core.protocol.jobs import JobStep
from node.execution.host.change_rules import holds_mirror, publishes_changes
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.job_info import list_table_transforms
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.reserved_names import rename_reserved_fields
from node.execution.pipeline.traced_transforms import (
    RowKey,
    TracedRows,
    TracedTransforms,
    collect_row_keys,
    extract_row_key,
    join_schemas,
    narrow_batch,
    take_records,
)
from node.execution.pipeline.transforms import ShardTransforms
from node.spec import streams
from plugins.transforms.schema import remove_fields
from state.facts import Fields


def create_transforms(plugins: JobPlugins) -> ShardTransforms:
    """Return the transforms for the kind of source that the job has."""
    if plugins.info.follows_log:
        return ChangeTransforms(plugins)
    compares_runs = plugins.info.source_class.compares_runs
    return ComparedTransforms(plugins) if compares_runs and plugins.info.spec.transform else ShardTransforms(plugins)


class ComparedTransforms(TracedTransforms):
    """The transforms of a source that finds changes by comparing each run with the last one (`compares_runs`).

    Its records may have the field `_change`, and the record of a delete may have only the key.
    """

    def _transform_records(self, batch: Batch, letters: DeadLetters) -> Batch:
        kinds = [record.get(CHANGE) for record in batch.records]
        if not any(kinds):
            return self.apply(batch, letters)

        rows = remove_fields(batch, [CHANGE])
        is_replay = bool(self._plugins.info.job.replay)
        deletes = [number for number, kind in enumerate(kinds) if kind == "delete" and not is_replay]
        others = sorted(set(range(len(kinds))).difference(deletes))

        given = replace(rows, records=take_records(rows.records, others))
        traced = self.apply_traced(given, letters, lambda origin: {CHANGE: kinds[others[origin]]})
        traced = traced._replace(batch=rename_reserved_fields(traced.batch, [CHANGE], self._plugins))
        results = _renumber_groups(traced, others)

        # A delete may have only the key, so it cannot go through the transforms as a whole row.
        if deletes:
            keys = replace(rows, records=take_records(rows.records, deletes))
            key = next((table["key"] for table in self._plugins.info.spec.sink if table.get("key")), ())
            results |= _renumber_groups(self.find_keys(narrow_batch(keys, list(keys.records[0])), key), deletes)

        records = [record | {CHANGE: kinds[number]} for number in sorted(results) for record in results[number]]
        declared = [field for field in batch.schema.fields if field.name == CHANGE and traced.batch.schema.fields]
        schema = replace(traced.batch.schema, fields=(*traced.batch.schema.fields, *declared))
        return replace(traced.batch, records=records, schema=schema, origins=None)


class ChangeTransforms(ShardTransforms):
    """The transforms of all tables of a change stream. Each table's transforms are created with its first row batch."""

    def __init__(self, plugins: JobPlugins) -> None:
        super().__init__(plugins)
        self._tables: dict[str, TableTransforms] = {}

    async def open(self, stream: str = "") -> None:  # noqa: ARG002 -- each table has its own
        self._tables = {}

    @property
    def new_fields(self) -> Fields:
        return {name: fields for table in self._tables.values() for name, fields in table.new_fields.items()}

    async def transform_batch(self, batch: Batch, letters: DeadLetters) -> Batch:
        if not (batch.stream or batch.records):  # a checkpoint
            return batch
        if batch.stream not in self._tables:
            spec = self._plugins.info.spec
            own = self._plugins.derive_for_spec(replace(spec, transform=list_table_transforms(spec, batch.stream)))
            self._tables[batch.stream] = TableTransforms(own, self._plugins)
            await self._tables[batch.stream].open(batch.stream)
        table = self._tables[batch.stream]
        try:
            return await table.transform_batch(batch, letters)
        except BaseException:
            self.step = table.step or JobStep("transform")
            raise

    def bind_mask_keys(self, batch: Batch, published: str | None = None) -> None:
        self._tables[batch.stream].bind_mask_keys(batch, published)


class _Change(NamedTuple):
    """One record of the log.

    Attributes:
        marks: The fields that describe the change.
        row: The fields of the table's row. A delete may have only the key.
        old: The whole row before the change, if the log has it.

    """

    marks: Record
    row: Record
    old: Record | None

    @property
    def kind(self) -> str:
        return str(self.marks[CHANGE])


class TableTransforms(TracedTransforms):
    """The transforms of one table of a change stream.

    Args:
        plugins: The plugins of a derived job, whose spec has only this table's transforms.
        task: The plugins of the original job, through which warnings reach the user.

    """

    def __init__(self, plugins: JobPlugins, task: JobPlugins) -> None:
        info = plugins.info
        super().__init__(plugins)
        self._task = task
        self._mirrors = holds_mirror(info.spec, info.registry)
        self._reserved = CHANGE_FIELDS if self._mirrors else (*CHANGE_FIELDS, TABLE, SEQUENCE, LOG_POSITION)
        self._publishes = publishes_changes(info.spec, info.registry)
        self._steps = info.bind_transforms()
        self._keyed_sinks = [table for table in info.spec.sink if table.get("mode") == "upsert" or self._publishes]
        self._needs_key = bool(self._keyed_sinks)
        self._may_drop_rows = not all(plugin.describe_names(options).keeps_rows for plugin, options in self._steps)
        self._has_whole_key = False
        self._has_warned = False
        self._source_key: tuple[str, ...] = ()
        self._key: tuple[str, ...] = ()
        """The fields that identify a result. A history may have none."""

    async def transform_batch(self, batch: Batch, letters: DeadLetters) -> Batch:
        result = await super().transform_batch(batch, letters)
        has_changes = batch.change and not batch.change.is_page and batch.records
        if self._steps and has_changes and self._has_rows(batch):
            await self._warn_of_unknown_rows(result)
        return result

    def _transform_records(self, batch: Batch, letters: DeadLetters) -> Batch:
        step = batch.change or ChangeStep(is_page=True)
        declared = tuple(field for field in batch.schema.fields if field.name not in self._reserved)
        if not (declared or self._has_rows(batch)):  # it only has an action, such as a TRUNCATE
            return batch

        self._source_key = step.key or batch.schema.key
        rows = replace(batch, records=[], schema=Schema(declared, batch.schema.key))
        self._key = self._choose_key(rows)
        if not self._steps and self._key == self._source_key:
            result = self._pass_records(batch, letters)
        elif step.is_page:
            result = self._transform_page(batch, letters)
        else:
            result = self._transform_changes(rows, list(map(self._split_record, batch.records)), letters)

        key = self._key if self._mirrors else ()
        fields = [field for field in result.schema.fields if field.name not in self._reserved]
        fields += [field for field in batch.schema.fields if field.name in self._reserved]
        schema = Schema(tuple(replace(field, nullable=field.name not in key) for field in fields), key)
        change = batch.change and replace(batch.change, key=self._key if self._publishes else (), old_rows_remedy="")
        return replace(result, schema=schema, change=change and self._hide_defaults(batch.stream, change), origins=None)

    def _hide_defaults(self, stream: str, step: ChangeStep) -> ChangeStep:
        """Remove the defaults of hidden key columns from a step, because an event's schema would reveal them."""
        if step.origin is None or not step.origin.key_defaults:
            return step
        hidden = self._task.binder.list_hidden_fields(stream, 0, dict(step.origin.key_defaults)) or ()
        defaults = tuple((name, default) for name, default in step.origin.key_defaults if name not in hidden)
        return replace(step, origin=replace(step.origin, key_defaults=defaults))

    def _has_rows(self, batch: Batch) -> bool:
        """Check whether a row batch has values of table rows, and not only an action such as a TRUNCATE."""
        if isinstance(batch.records, Columns):
            return True
        return any(record.keys() - set(self._reserved) for record in batch.records[:1])

    def _choose_key(self, rows: Batch) -> tuple[str, ...]:
        """Choose the key from `[streams]`, else the sink's key if the table has its fields, else the source's key."""
        fields = rows.schema.fields if self._declares_fields else ()
        stream = Stream(name=rows.stream, schema=Schema(fields, self._source_key))
        traced, obstacle = streams.trace_source_key(stream, self._steps)
        if not self._needs_key:
            return tuple(traced)

        rule = streams.merge_stream_rules(self._plugins.info.spec, rows.stream)
        several = self._plugins.binder.has_several_streams
        table = self._keyed_sinks[0]
        key = streams.choose_sink_key(table, rule.key or traced, stream, rule, self._steps, several=several)
        if (self._mirrors or self._publishes) and self._source_key and not key:
            raise Permanent(
                f"table {rows.stream}: {obstacle}; {SET_KEY} to the fields that identify a row after the transforms",
                code="key",
            )

        spellings = {name.casefold(): name for name in traced}  # many sinks ignore the case of a key
        return tuple(
            spellings.get(name.casefold(), name) for name in self._plugins.info.drop_site_field(key, rows.stream)
        )

    def _pass_records(self, batch: Batch, letters: DeadLetters) -> Batch:
        """Pass on the records of a table without transforms, after checking the task's field names against them.

        New columns may be held back. The old row of a change is kept only for a sink that publishes changes.
        """
        if isinstance(batch.records, Columns):
            return self.apply(batch, letters)
        old_rows = [record.pop(OLD_ROW, None) for record in batch.records]
        result = self.apply(batch, letters)
        if self._publishes and any(old_rows):
            for record, old in zip(result.records, old_rows, strict=True):
                if old is not None:
                    record[OLD_ROW] = {name: old[name] for name in record if name in old}
        return result

    # ---- the rows of a load

    def _transform_page(self, batch: Batch, letters: DeadLetters) -> Batch:
        """Transform one page of the rows that are read from a table, not from its log. A replayed dead letter is one.

        All rows of a page have the same kind of change, so the results need not be traced to their rows.
        """
        names = [name for name in list_batch_fields(replace(batch, schema=Schema())) if name in self._reserved]
        marks = narrow_batch(batch, names).records
        rows = remove_fields(batch, self._reserved)
        result = self.apply_marked(rows, letters, lambda _: take_records(marks, [0])[0])
        result = rename_reserved_fields(result, self._reserved, self._task)

        count = len(result.records)
        if count > len(rows.records):
            self._require_distinct_keys(rows, result.records)
        # A remedy means that the log lacks whole old rows. Refuse the table during its load if deletes would not work.
        if batch.change is not None and batch.change.old_rows_remedy:
            self._require_known_keys(rows, result.records)
        if batch.change and self._may_merge_rows():
            self._report_repeated_keys(rows.stream, result.records)

        if not names:  # as in a comparison
            return result
        # The transforms have dropped or multiplied rows. Spread the marks evenly over the results.
        if count != len(marks):
            marks = take_records(marks, [index * len(marks) // count for index in range(count)])
        return replace(result, records=_add_marks(result.records, marks))

    def _may_merge_rows(self) -> bool:
        """Check whether rows are stored or published by a key that lacks a part of the primary key."""
        if not (self._mirrors or self._publishes):
            return False
        return bool(self._key and set(self._source_key) - set(self._key))

    # ---- the changes

    def _split_record(self, record: Record) -> _Change:
        row = dict(record)
        old = row.pop(OLD_ROW, None)
        marks = {name: row.pop(name) for name in self._reserved if name in row}
        marks.pop(PREVIOUS_KEY, None)
        if omitted := marks.pop(UNCHANGED, ()):  # the row was gone when these values were to be read
            row |= dict.fromkeys(omitted)
            marks[UNCHANGED] = list(omitted)
        if old is not None:
            old = {name: value for name, value in old.items() if name not in self._reserved}
        return _Change(marks, row, old)

    def _transform_changes(self, rows: Batch, changes: Sequence[_Change], letters: DeadLetters) -> Batch:
        """Transform the new and the old rows of changes, and return the deletes, inserts and updates that follow.

        `rows` is the row batch without its records and without the fields that describe a change.
        """
        numbers = [number for number, change in enumerate(changes) if change.kind != "delete"]
        given = replace(rows, records=[changes[number].row for number in numbers])
        traced = self.apply_traced(given, letters, lambda origin: changes[numbers[origin]].marks)
        traced = traced._replace(batch=rename_reserved_fields(traced.batch, self._reserved, self._task))
        new = _renumber_groups(traced, numbers)

        for results in new.values():
            if len(results) > 1:
                self._require_distinct_keys(rows, results)
        lacks_old_rows = any(change.old is None and change.kind != "insert" for change in changes)
        # `old_rows_remedy` is set if the log of this table has only the keys of old rows.
        if lacks_old_rows or (rows.change and rows.change.old_rows_remedy):
            self._require_known_keys(given, traced.batch.records)

        # A change whose new row is rejected deletes nothing: the earlier results stay.
        rejected = {numbers[origin] for origin in traced.rejected}
        ending = {
            number: change
            for number, change in enumerate(changes)
            if number not in rejected and self._may_delete(change, has_results=number in new)
        }
        old, old_schema = self._transform_old_rows(rows, ending)

        records = list(self._build_records(rows.stream, changes, old, new))
        has_schema = traced.batch.records or traced.batch.schema.fields
        return replace(traced.batch, records=records, schema=traced.batch.schema if has_schema else old_schema)

    def _may_delete(self, change: _Change, *, has_results: bool) -> bool:
        """Check whether the old row of a change may have results that its new row lacks."""
        if change.kind == "update" and has_results and change.old is None:
            return self.changes_keys  # otherwise its only result has the same key as before
        return change.kind in ("update", "delete")

    def _transform_old_rows(self, rows: Batch, changes: dict[int, _Change]) -> tuple[dict[int, list[Record]], Schema]:
        """Return the results of the old rows by the numbers of their changes, and the schema of these results."""
        whole = {number: change.old for number, change in changes.items() if change.old is not None}
        partial = [number for number in changes if number not in whole]
        results: dict[int, list[Record]] = {}
        schemas = []
        if whole:
            traced = self.apply_traced(replace(rows, records=list(whole.values())), DeadLetters("", secrets=set()))
            traced = traced._replace(batch=rename_reserved_fields(traced.batch, self._reserved, None))
            results = {number: [] for number in whole} | _renumber_groups(traced, list(whole))
            schemas.append(traced.batch.schema)
            if self._source_key:  # the version before a rejected one may be stored
                partial += [number for origin, number in enumerate(whole) if origin in traced.rejected]

        if partial:
            keys = narrow_batch(replace(rows, records=[changes[number].row for number in partial]), self._source_key)
            traced = self.find_keys(keys, self._key)
            schemas.append(traced.batch.schema)
            for number, records in _renumber_groups(traced, partial).items():
                results[number] = [record for record in records if self._is_deletable(record)]
                # An opaque transform, such as a Python function, may give no result for a key alone, so that is no
                # error.
                if not (results[number] or number in whole or self.is_opaque):
                    raise self._explain_unknown_keys(rows)
        return results, join_schemas(schemas)

    def _is_deletable(self, record: Record) -> bool:
        return not self._needs_key or all(record.get(name) is not None for name in self._key)

    def _build_records(
        self, stream: str, changes: Sequence[_Change], old: dict[int, list[Record]], new: dict[int, list[Record]]
    ) -> Iterator[Record]:
        """Yield the deletes and the rows that follow from each change.

        `old` and `new` map the index of a change to the results of its old row and of its new row.
        """
        holders: dict[RowKey, RowKey] = {}  # the key of a result -> the row of the source that has made it last
        # A mirror without a key finds the row to delete by all its values. Leave out those that differ in each run.
        run_fields = () if self._key or not self._mirrors else streams.list_run_fields(stream, self._steps)
        has_unique_key = self._needs_key and bool(self._key)

        for number, change in enumerate(changes):
            after = new.get(number, [])
            before = old.get(number, [])
            gone = self._list_gone_records(before, after)
            if has_unique_key:  # within one statement, a row may take a key before another row gives it up
                holder = extract_row_key(change.row, self._source_key or list(change.row))
                gone = [record for record in gone if holders.get(extract_row_key(record, self._key), holder) == holder]
                holders |= dict.fromkeys(collect_row_keys(after, self._key), holder)

            marks = {name: value for name, value in change.marks.items() if name != UNCHANGED}
            for record in gone:
                yield {name: record[name] for name in record if name not in run_fields} | marks | {CHANGE: "delete"}

            updates_known_row = change.kind == "update" and change.old is not None
            if updates_known_row and len(gone) == len(before) and number in old:  # no earlier result is left to update
                marks[CHANGE] = "insert"
            records = [self._omit_unknown_values(stream, record, change) | marks for record in after]
            if self._publishes and marks[CHANGE] == "update" and change.old is not None:
                self._add_old_rows(records, before)
            yield from records

    def _add_old_rows(self, records: Sequence[Record], before: Sequence[Record]) -> None:
        """Attach to each result of an update the result in `before` that has its key. Without one, it is an insert."""
        earlier = {extract_row_key(record, self._key): record for record in before}
        for record in records:
            old = earlier.get(extract_row_key(record, self._key))
            record.update({CHANGE: "insert"} if old is None else {OLD_ROW: old})

    def _list_gone_records(self, before: list[Record], after: list[Record]) -> list[Record]:
        """List the results of an old row that no result of the new row replaces."""
        if not (before and after):
            return before
        kept = collect_row_keys(after, self._key)
        if len(kept) < len(after) or len(collect_row_keys(before, self._key)) < len(before):  # only in a history
            return [record for record in before if record not in after]
        return [record for record in before if extract_row_key(record, self._key) not in kept]

    def _omit_unknown_values(self, stream: str, record: Record, change: _Change) -> Record:
        if not (omitted := change.marks.get(UNCHANGED)):
            return record
        names = [streams.trace_key_field(stream, name, NULL, self._steps) or name for name in omitted]
        names = [name for name in names if name in record]
        known = {name: value for name, value in record.items() if name not in names}
        return known | {UNCHANGED: names} if names else known

    # ---- what is refused or reported

    def _require_distinct_keys(self, rows: Batch, results: Sequence[Record]) -> None:
        """Raise Permanent if the transforms have made several `results` with the same key.

        A history that needs no key is exempt, unless the log has only the primary key of an old row.
        """
        if len(collect_row_keys(results, self._key)) == len(results):
            return
        if self._needs_key and self._key:
            raise Permanent(
                f"table {rows.stream}: the transforms make several rows with the same {', '.join(self._key)}, of which "
                f"only one would stay; {SET_KEY} to the fields that identify a row after the transforms",
                code="key",
            )
        if self._source_key and rows.change and rows.change.old_rows_remedy:
            raise self._explain_unknown_keys(rows)

    def _require_known_keys(self, rows: Batch, results: Sequence[Record]) -> None:
        """Raise Permanent unless the keys of the `results` can be computed from the primary keys of their `rows` alone.

        A log without whole old rows gives nothing else by which to delete these results.
        """
        if self._source_key and not self.verify_keys(rows, self._source_key, results, self._key):
            raise self._explain_unknown_keys(rows)
        if self._may_drop_rows and self._needs_key and len(self._source_key) > 1 and rows.records:
            self._require_whole_key(rows)

    def _require_whole_key(self, rows: Batch) -> None:
        """Raise Permanent if the sink's key lacks a part of the primary key.

        A row that a filter drops would otherwise delete the other rows that have the same key in the sink.
        """
        if not (self._has_whole_key or self.is_opaque or self.derives_key(rows, self._source_key, self._key)):
            raise self._explain_unknown_keys(rows, f"the rows that share its key {', '.join(self._key)} cannot be told")
        self._has_whole_key = True

    def _report_repeated_keys(self, stream: str, results: Sequence[Record]) -> None:
        """Raise Doubt if rows of a mirror share a key. A sink that publishes changes gets them all, with a warning."""
        if len(collect_row_keys(results, self._key)) == len(results):
            return
        keyed = [record for record in results if all(record.get(name) is not None for name in self._key)]
        if len(collect_row_keys(keyed, self._key)) == len(keyed):  # the sink rejects the rows without a key
            return

        notice = replace(KEY_COLLISION, table=stream) if self._mirrors else PLAIN_WARNING
        problem = (
            f"table {stream}: several rows have the same {', '.join(self._key)}, and a copy by that key has only one "
            "of them"
        )
        self._task.notices.report(notice.attach(problem, (SET_KEY, " to the fields that identify a row")))

    def _explain_unknown_keys(self, rows: Batch, problem: str = "") -> Permanent:
        remedy = (rows.change and rows.change.old_rows_remedy) or "make the log hold whole old rows"
        several = self._task.binder.has_several_streams
        key = f"its key {', '.join(self._key)}" if self._needs_key else "its rows after the transforms"
        problem = problem or f"{key} cannot be found"
        return Permanent(
            f"table {rows.stream}: the log has only the {', '.join(self._source_key)} of a changed or deleted row, and "
            f"{problem} from that.",
            remedy=(
                f"Keep the primary key as the key; or {remedy}, and then ",
                self._task.info.suggest_rerun(stream=rows.stream if several else ""),
            ),
            code="key",
        )

    async def _warn_of_unknown_rows(self, result: Batch) -> None:
        """Raise one alert if a history gets a delete without any field that identifies the deleted row."""
        marks = set(self._reserved)
        if not self._has_warned and any(record.keys() <= marks for record in result.records):
            self._has_warned = True
            await self._task.notices.raise_alert(
                f"table {result.stream}: a transform drops {', '.join(self._source_key)}, so the history cannot tell "
                "which row a delete is for; keep these columns, or mask them with hash"
            )


def _renumber_groups(traced: TracedRows, numbers: Sequence[int]) -> dict[int, list[Record]]:
    return {numbers[origin]: records for origin, records in traced.group_records().items()}


def _add_marks(records: Sequence[Record], marks: Sequence[Record]) -> Sequence[Record]:
    if not (isinstance(records, Columns) and isinstance(marks, Columns) and records.table.num_columns):
        return [record | own for record, own in zip(records, marks, strict=True)]
    table = records.table
    for name, column in zip(marks.table.column_names, marks.table.columns, strict=True):
        table = table.append_column(name, column)
    return Columns(table)

"""Detects schema drift: if the source has new fields, it passes them on, drops them or stops the run."""

from collections.abc import Collection, Sequence
from itertools import chain
from typing import Annotated, Literal

import msgspec

from collect_node._data.exact_json import to_text
from collect_node._data.types import NULL
from collect_node._data.values import to_json_value
from collect_node._plugin.data import TransformNames, list_batch_fields
from collect_node._plugin.options import InvalidOption, about
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import (
    Batch,
    Columns,
    Dropped,
    Permanent,
    PluginOptions,
    Record,
    Rejected,
    Schema,
    Transform,
    Type,
)

MAX_NEW_FIELDS = 1000
"""The most new fields that a shard reports per stream. Objects keyed by id would otherwise add fields without end."""


class SchemaOptions(PluginOptions, kw_only=True):
    new_fields: Annotated[
        Literal["evolve", "discard", "freeze"],
        about(
            "What becomes of fields that are new. `evolve`: they go to the sinks, even if the task masks a field. "
            "`discard`: they are left out. `freeze`: the run fails.",
            "freeze",
        ),
    ]
    fields: Annotated[
        list[str],
        about(
            "The fields that the source has. By default those that the published runs of the task have found.",
            ["id", "total"],
        ),
    ] = []
    required: Annotated[
        list[str], about("Fields that every row must have. A row without one is rejected.", ["id"])
    ] = []
    stream: Annotated[str, about("Check only the rows of this table.", "orders")] = ""

    def __post_init__(self) -> None:
        if unknown := [name for name in self.required if self.fields and name not in self.fields]:
            raise InvalidOption("required", f"{unknown[0]!r} is not in fields", remedy="add it to fields")


class SchemaTransform(Transform[SchemaOptions]):
    """Decides what happens when the source has new fields."""

    typed = True
    tracks_origins = True
    operational_options = frozenset({"new_fields", "fields", "required"})
    defining_options = frozenset({"stream"})

    @staticmethod
    def trace_key(options: SchemaOptions, stream: str, field: str, _: Type, /) -> str:
        discards = options.new_fields == "discard" and options.stream in ("", stream)
        return "" if discards and options.fields and field not in options.fields else field

    @staticmethod
    def describe_names(options: SchemaOptions, /) -> TransformNames:
        return TransformNames(
            stream=options.stream,
            uses=[("required", name) for name in options.required],
            optional=[name for name in options.fields if name not in options.required],
            outputs=options.fields,
            accepts_new_fields=options.new_fields == "evolve",
            keeps_rows=True,
        )

    @staticmethod
    def trace_visible_field(options: SchemaOptions, field: str, /) -> str:  # noqa: ARG004 -- the contract's
        return field

    def apply(self, batch: Batch) -> Batch:
        options = self.options
        stream = batch.stream
        if options.stream not in ("", stream):
            return batch

        shapes = _list_shapes(batch.records)
        if not all(map(set(options.required).issubset, shapes)):
            batch = _reject_incomplete_records(batch, options.required)

        # Until a run is published, no field is known, and all are accepted.
        # `known_fields` are those that the published runs have found.
        known = options.fields or self.context.internal.known_fields.get(stream, ())
        new = [name for name in dict.fromkeys(chain.from_iterable(shapes)) if name not in known]
        if new and known and options.new_fields == "freeze":
            add = "add it to fields, or " if options.fields else ""
            raise Permanent(
                f"the source has a new field {_qualify_field(stream, new[0])!r}; {add}set new_fields to evolve to "
                f"accept it, or to discard to leave it out, then {Phrase('apply-and-retry')}",
                code="schema",
            )

        if known and options.new_fields != "evolve":  # a field may be declared although no record has it
            batch = msgspec.structs.replace(batch, schema=_keep_known_fields(batch.schema, known))
        if new and known and options.new_fields == "discard":
            return _drop_fields(batch, new, shows_examples=not options.fields)
        self._record_new_fields(stream, new)
        return batch

    def apply_to_keys(self, batch: Batch) -> Batch:
        lost = [name for name in list_batch_fields(batch) if not self.trace_key(self.options, batch.stream, name, NULL)]
        return remove_fields(batch, lost)

    def _record_new_fields(self, stream: str, new: Sequence[str]) -> None:
        """Add to `new_fields`. Replaces the dict, because the node may still hold the old one."""
        before = self.new_fields.get(stream, [])
        more = [name for name in new if name not in before]
        if more and len(before) < MAX_NEW_FIELDS:
            self.new_fields = {**self.new_fields, stream: [*before, *more][:MAX_NEW_FIELDS]}


def _list_shapes(records: Sequence[Record]) -> list[tuple[str, ...]]:
    """List the distinct sets of field names."""
    if isinstance(records, Columns):
        return [tuple(records.table.column_names)] if records else []
    return list(dict.fromkeys(map(tuple, records)))


def _keep_known_fields(schema: Schema, known: Collection[str]) -> Schema:
    fields = tuple(field for field in schema.fields if field.name in known)
    return Schema(fields, schema.key if all(name in known for name in schema.key) else ())


def _qualify_field(stream: str, field: str) -> str:
    return f"{stream}.{field}" if stream else field


def _reject_incomplete_records(batch: Batch, required: Sequence[str]) -> Batch:
    """Return the batch without the records that lack a required field."""
    records = []
    rejected = []
    origins = []
    for number, record in enumerate(batch.records):
        absent = next((name for name in required if name not in record), None)
        if absent is None:
            records.append(record)
            origins.append(number)
        else:
            rejected.append(Rejected(record, f"has no field {absent!r}", "missing-field"))
    traced = None if batch.origins is None else origins
    return msgspec.structs.replace(batch, records=records, rejected=rejected, origins=traced)


def _drop_fields(batch: Batch, new: Sequence[str], *, shows_examples: bool) -> Batch:
    """Return the batch without the new fields, and with the number of values that this leaves out."""
    given = batch.records
    dropped = []
    for name in new:
        if isinstance(given, Columns):
            count = len(given)
            values = Columns(given.table.slice(0, 1)).list_values(name)
        else:
            values = [record[name] for record in given if name in record]
            count = len(values)
        if count:
            reason = f"values of the new field {_qualify_field(batch.stream, name)!r}"
            example = values[0] if isinstance(values[0], str) else to_text(to_json_value(values[0]))
            dropped.append(Dropped(reason, count, str(example) if shows_examples else "", expected=True))
    return msgspec.structs.replace(remove_fields(batch, new), dropped=dropped)


def remove_fields(batch: Batch, names: Collection[str]) -> Batch:
    """Return the batch without these fields, in its records and in its schema. The given records stay as they are."""
    given = batch.records
    records: Sequence[Record]
    if isinstance(given, Columns):
        records = Columns(given.table.drop_columns([name for name in given.table.column_names if name in names]))
    else:
        records = [{name: value for name, value in record.items() if name not in names} for record in given]
    schema = batch.schema
    fields = tuple(field for field in schema.fields if field.name not in names)
    key = () if any(name in names for name in schema.key) else schema.key
    return msgspec.structs.replace(batch, records=records, schema=Schema(fields, key))

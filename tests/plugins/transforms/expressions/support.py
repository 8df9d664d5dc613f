"""Runs the transform `fields` on one batch."""

import asyncio
import datetime as dt
from typing import Any

import pyarrow as pa

from collect_node._data.arrow import build_array
from collect_node.plugin import Batch, Columns, Record, Schema
from collect_node.plugin.testing import make_context
from plugins.transforms.fields import FieldsOptions, FieldsTransform
from tests.support.plugin_contexts import change_context

START = dt.datetime(2024, 2, 29, 23, 30, tzinfo=dt.UTC)
NO_SCHEMA = Schema()


def create_transform(**options: Any) -> FieldsTransform:
    transform = FieldsTransform()
    asyncio.run(transform.initialize(change_context(make_context(FieldsOptions(**options)), load_time=START)))
    return transform


def apply_options(records: Any, schema: Schema = NO_SCHEMA, /, **options: Any) -> Batch:
    return create_transform(**options).apply(Batch("", records, None, 1, schema=schema))


def to_columns(records: list[Record], schema: Schema) -> Columns:
    arrays = {field.name: build_array([row[field.name] for row in records], field.type) for field in schema.fields}
    return Columns(pa.table(arrays))


def list_values(batch: Batch, name: str) -> list[Any]:
    return [record.get(name) for record in batch.records]

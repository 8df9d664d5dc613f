"""The API for plugins. Subclass `RecordSource`, `Source`, `AppendSink`, `Sink` or `Transform`.

This module exports everything that a plugin needs. `collect_node.plugin.testing` and `collect_node.plugin.table_suite`
have the contract tests for it. These names stay compatible within a major version; all other modules are internal.

See "Writing a plugin" in the documentation for a guide, and "Plugin API" for the reference.
"""

from collect_node._data.exact_json import JsonText, to_json
from collect_node._data.ordering import to_sort_key
from collect_node._data.types import Field, Schema, Type, build_schema, parse_type
from collect_node._data.values import to_json_value
from collect_node._plugin.base import AppendSink, Plugin, RecordSource, Sink, Source, Transform
from collect_node._plugin.blocking import run_async
from collect_node._plugin.capabilities import (
    Comparable,
    Erasable,
    Flushable,
    FollowsLog,
    ReadsByKey,
    ReadsRows,
    Repairable,
    RoutesChanges,
    Verifiable,
    WritesFiles,
)
from collect_node._plugin.context import PluginContext
from collect_node._plugin.copies import CopyContext, Repair, RowSelection, StoredCopy, digest_rows
from collect_node._plugin.data import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Columns,
    Dropped,
    Effect,
    Erasure,
    Position,
    Range,
    Record,
    Rejected,
    RunSummary,
    ShardPlan,
    Since,
    SinkContent,
    SinkContext,
    SinkHistory,
    Stream,
)
from collect_node._plugin.errors import (
    CollectError,
    Permanent,
    PositionMoved,
    RecordError,
    RecordsRefused,
    Retryable,
    TableError,
    WriterFenced,
    blame_table,
)
from collect_node._plugin.evolution import SchemaEvolution
from collect_node._plugin.journal import Journal, TableChange
from collect_node._plugin.options import InvalidOption, PluginOptions, Secret, about, check_url
from collect_node._plugin.remedies import SetOption
from collect_node._plugin.system import System
from collect_node._plugin.tables import check_added_values, explain_kept_rows

__all__ = [  # noqa: RUF022 -- by subject
    # base classes
    "Plugin", "Source", "RecordSource", "Sink", "AppendSink", "Transform", "System",
    # options and services
    "PluginOptions", "about", "Secret", "InvalidOption", "check_url", "PluginContext", "run_async",
    # rows and their types
    "Record", "Batch", "Position", "Rejected", "Dropped", "Columns", "JsonText", "to_json", "to_json_value",
    "Type", "Field", "Schema", "parse_type", "build_schema",
    # sources
    "CollectRequest", "Range", "Since", "ShardPlan", "CollectContext", "Stream", "Effect", "to_sort_key",
    # sinks
    "SinkContext", "Checkpoint", "RunSummary", "SchemaEvolution", "Journal", "TableChange",
    "check_added_values", "explain_kept_rows",
    # errors
    "CollectError", "Retryable", "Permanent", "RecordError", "RecordsRefused", "PositionMoved", "WriterFenced",
    "TableError", "blame_table", "SetOption",
    # capabilities, and what their methods take and return
    "Verifiable", "Comparable", "Repairable", "Erasable", "RoutesChanges", "Flushable", "WritesFiles",
    "FollowsLog", "ReadsRows", "ReadsByKey",
    "SinkHistory", "SinkContent", "Erasure", "CopyContext", "RowSelection", "StoredCopy", "Repair", "digest_rows",
]  # fmt: skip

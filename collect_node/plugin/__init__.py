"""Everything that a plugin needs. Subclass `Source`, `Sink` or `Transform`; docs/writing-plugins.md is the guide.

    base          the base classes, and the rules for positions and commits
    blocking      runs the plain methods of a source or a sink in a thread
    capabilities  the optional base classes, such as `Erasable`; `traits` describes a sink by them
    data          records, batches, plans and checkpoints
    types         the type system; `values` converts values, and `arrow` and `arrow_values` columns
    evolution     fits batches to the columns of a destination
    changes       the batches and positions of change data capture
    copies        reading a destination back and repairing it, for `collect diff`
    runs          which run replaces which, and which writer may commit
    bookmarks     the cursors that a sink stores with its rows
    tables        the options, column rules and errors of table sinks
    journal       decides commits and publications, for a sink that keeps its state in one document
    outdated      looks up the stored rows of replayed or removed records
    context       what the node provides to a plugin
    errors        what a plugin raises; `remedies` has the actions that an error can offer
    faults        an error as a value, as reports and the API carry it
    local_faults  which errors may lie with the host, so that another one is tried
    notices       a warning or a schema change as a value
    options       declaring and checking options
    state_format  refuses the state that another version has left in a destination
    system        the URLs of your system, for commands, connections and the page
    testing       the contract suite, for the tests of your plugin; `table_suite` adds that for table sinks

`ordering`, `exact_json`, `times`, `hosts` and `tree` have tools for cursors, numbers, times, hosts and files.
`spelling` writes a computed cursor as the source would, and `text_times` recognises times in text.
`duplicate_keys` finds JSON objects that repeat a key, and `nesting` limits the depth of values.
The node and the client share `functions`, which calls a user's function, and `packing`, which encodes values for
another process.

docs/internals/sink-state.md defines generation, identity, bookmark and scope.
"""

from collect_node.plugin.base import AppendSink, Plugin, RecordSource, Sink, Source, Transform
from collect_node.plugin.blocking import run_async
from collect_node.plugin.capabilities import (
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
from collect_node.plugin.context import PluginContext
from collect_node.plugin.data import (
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
from collect_node.plugin.errors import (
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
from collect_node.plugin.exact_json import JsonText
from collect_node.plugin.journal import Journal, TableChange
from collect_node.plugin.options import InvalidOption, PluginOptions, Secret, about
from collect_node.plugin.system import System
from collect_node.plugin.traits import SinkTraits
from collect_node.plugin.types import Field, Schema, Type, build_schema, parse_type

__all__ = [  # noqa: RUF022 -- by subject
    "Plugin", "Source", "RecordSource", "Sink", "AppendSink", "Transform", "System",
    "Verifiable", "Comparable", "Repairable", "Erasable", "RoutesChanges", "Flushable", "WritesFiles",
    "FollowsLog", "ReadsRows", "ReadsByKey", "SinkTraits",
    "PluginOptions", "about", "Secret", "InvalidOption", "PluginContext", "Effect", "run_async",
    "Record", "Batch", "Position", "Rejected", "Dropped",
    "Type", "Field", "Schema", "parse_type", "build_schema", "Columns", "JsonText",
    "CollectRequest", "Range", "Since", "ShardPlan", "CollectContext", "Stream",
    "SinkContext", "Checkpoint", "RunSummary", "SinkHistory", "SinkContent", "Erasure",
    "Journal", "TableChange",
    "CollectError", "Retryable", "Permanent", "RecordError", "RecordsRefused", "PositionMoved",
    "WriterFenced", "TableError", "blame_table",
]  # fmt: skip

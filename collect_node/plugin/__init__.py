"""Everything that a plugin needs. Subclass `Source`, `Sink` or `Transform`; docs/writing-plugins.md is the guide.

    base        the base classes, and the rules for positions and commits
    data        records, batches, plans and checkpoints
    context     what the node provides to a plugin
    errors      what a plugin raises
    options     declaring and checking options
    testing     the contract suite, for the tests of your plugin

`ordering`, `exact_json`, `hosts` and `tree` have tools for cursors, numbers, hosts and files.
"""

from collect_node.plugin.base import AppendSink, Plugin, RecordSource, Sink, Source, Transform
from collect_node.plugin.context import (
    MAX_DOWNLOAD,
    NO_CACHE,
    Budget,
    Cache,
    HeldLock,
    Locks,
    Metrics,
    Network,
    Permit,
    PluginContext,
    Program,
    RaiseAlert,
    Resources,
    Roots,
    SecretHosts,
    Settings,
)
from collect_node.plugin.data import (
    MAX_VERIFIED_ROWS,
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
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
    SinkContext,
    SinkHistory,
    Stream,
    Token,
)
from collect_node.plugin.errors import (
    CollectError,
    Permanent,
    PositionMoved,
    RecordError,
    RecordsRefused,
    Retryable,
)
from collect_node.plugin.options import InvalidOption, PluginOptions, Secret, about

__all__ = [
    "MAX_DOWNLOAD",
    "MAX_VERIFIED_ROWS",
    "NO_CACHE",
    "AppendSink",
    "Batch",
    "Budget",
    "Cache",
    "Checkpoint",
    "CollectContext",
    "CollectError",
    "CollectRequest",
    "Dropped",
    "Effect",
    "Erasure",
    "HeldLock",
    "InvalidOption",
    "Locks",
    "Metrics",
    "Network",
    "Permanent",
    "Permit",
    "Plugin",
    "PluginContext",
    "PluginOptions",
    "Position",
    "PositionMoved",
    "Program",
    "RaiseAlert",
    "Range",
    "Record",
    "RecordError",
    "RecordSource",
    "RecordsRefused",
    "Rejected",
    "Resources",
    "Retryable",
    "Roots",
    "RunSummary",
    "Secret",
    "SecretHosts",
    "Settings",
    "ShardPlan",
    "Since",
    "Sink",
    "SinkContext",
    "SinkHistory",
    "Source",
    "Stream",
    "Token",
    "Transform",
    "about",
]

"""Describes a change stream of `collect copy` in its sink, so that another host can continue it.

Its run may never be published, so it leaves no bookmark. Its checkpoints have the position and the accepted names, and
the identity in the sink says which run has written them, and with which options.
"""

from typing import Any

import msgspec

from collect_node._plugin.base import Plugin
from collect_node.schema.spec import PluginTable
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.bookmarks import create_mask_cipher, hash_parts
from node.spec.connections import CONNECTION_KEYS
from node.spec.effective import drop_operational_options
from node.spec.streams import hash_stream_rules
from plugins.catalog.traits import get_traits

_IGNORED_OPTIONS = (*CONNECTION_KEYS, "url", "path", "tables", "exclude", "temporary_slot")


class LogIdentity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The route and the options of a command's change stream, as stored in `TaskIdentity.log`.

    Attributes:
        route: A digest of the source's address. With a replication slot also of the sink's server, because the clone
            of a database must not consume the replication slot of its original.
        options: A digest of the options that decide what a table holds. It ignores which tables are followed.
        is_temporary: Its replication slot ends with the call.
        key: `Job.checkpoint_key`, encrypted with the `mask_key`; None without one.

    """

    route: str
    options: str
    is_temporary: bool = False
    key: Any = None


def build_log_identity(plugins: JobPlugins) -> LogIdentity:
    info = plugins.info
    spec = info.undated.task_spec
    registry = info.registry
    source, source_options = _split_options(plugins, info.source_class, spec.source)
    sink, sink_options = _split_options(plugins, registry.get_sink(spec.sink[0]["plugin"]), spec.sink[0])
    steps = [drop_operational_options(registry.get_transform(step["plugin"]), step) for step in spec.transform]
    rules = {name: digest for name in spec.streams if (digest := hash_stream_rules(spec, name, registry))}
    cipher = create_mask_cipher(plugins)
    return LogIdentity(
        route=hash_parts(source, sink if get_traits(spec.source).has_replication_slot else None),
        options=hash_parts(source_options, sink_options, steps, rules, spec.combine_streams),
        is_temporary=bool(spec.source.get("temporary_slot")),
        key=cipher.encrypt(info.job.checkpoint_key) if cipher.encrypts else None,
    )


def _split_options(plugins: JobPlugins, plugin: type[Plugin], table: PluginTable) -> tuple[object, PluginTable]:
    """Split the options of a source or sink into `(place, other options that define its rows)`.

    The place is the URL and the SSH host. A local path is left out, so that its folder may be moved.
    """
    options = drop_operational_options(plugin, table)
    connection = plugins.credentials.read_connection(table)
    tunnel = (connection and connection.info.ssh) or ""
    address = str(options.get("url") or options.get("path"))
    place = (address if "://" in address else "", tunnel.rpartition("@")[2])
    return place, {name: value for name, value in options.items() if name not in _IGNORED_OPTIONS}

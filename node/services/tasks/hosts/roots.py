"""Which folders of this node a task uses, and what its user should know about them."""

import contextlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.scheduling.sides import PluginUse
from node.execution.host.roots import split_root
from node.runtime.health import NodeHealth
from node.spec import credentials
from node.spec.check import CheckedSpec
from node.spec.diff_tasks import OPTION, is_diff_task
from node.spec.due import SAMPLE_DUE_MS, fill_due, uses_due
from node.spec.effective import list_sources
from node.spec.outside_plugins import RESERVED_KEYS
from node.spec.streams import list_all_transforms
from node.spec.target_templates import build_sample_source
from plugins.catalog.capabilities import RunsSql
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import OptionErrors, decode_options

_MAY_HAVE_PATH = re.compile(rb'"(path"|sqlite:|duckdb:)')


@dataclass(eq=False, repr=False)
class TaskRoots:
    registry: Registry
    health: NodeHealth

    def find_used_roots(self, specs: Iterable[CheckedSpec]) -> dict[str, str]:
        """Map each root that these specs use to its fingerprint on this node, or else on the nodes that have it."""
        names: set[str] = set()
        for checked in specs:
            if may_have_paths(checked):
                names |= self.list_root_names(checked.spec)
        if not names:
            return {}

        known = self.health.roots
        if not names <= known.keys():
            known = self.health.find_peer_roots() | known
        return {name: known[name][1] for name in sorted(names) if name in known}

    def has_local_root(self, roots: Iterable[str]) -> bool:
        """Check whether one of these roots is a folder of this machine only."""
        return any(not self.health.roots.get(name, (True,))[0] for name in roots)

    def list_warnings(self, spec: TaskSpec) -> list[str]:
        """List what the user should know when the task is submitted or read."""
        messages = credentials.list_credential_warnings(spec)
        for sink in spec.sink:
            if get_traits(sink).has_dialect and "." in str(sink.get("table")) and not sink.get("schema"):
                messages.append(
                    f"the dot in the sink's table {sink['table']!r} is part of the table's name; to choose a schema, "
                    "set the option schema, and remove it from table"
                )
        return messages

    def list_root_names(self, spec: TaskSpec) -> set[str]:
        tables = () if is_diff_task(spec) else list_plugin_tables(spec)  # its source has a further option
        return {split_root(path)[0] for role, table in tables for path in list_table_paths(self.registry, role, table)}


def may_have_paths(checked: CheckedSpec) -> bool:
    """Rule out most tasks without a path, far more cheaply than by asking their plugins."""
    return _MAY_HAVE_PATH.search(checked.data) is not None


def list_plugin_paths(registry: Registry, spec: TaskSpec) -> list[str]:
    """List the root paths that the spec's plugins touch, as the plugins say."""
    return [path for role, table in list_plugin_tables(spec) for path in _list_paths(registry, role, table)]


def list_plugin_tables(spec: TaskSpec) -> list[tuple[str, PluginTable]]:
    """List the role and the table of each plugin that runs in this mesh. Placeholders get sample values."""
    if uses_due(spec):
        with contextlib.suppress(ValueError):  # a stored task may be invalid, and its runs report that
            spec = fill_due(spec, SAMPLE_DUE_MS)
    tables = {"source": [spec.source], "sink": spec.sink, "transform": list_all_transforms(spec)}
    if spec.steps and spec.has_only_steps:
        return [("sink", table) for table in spec.step_databases]
    if spec.targets is not None:
        samples = map(build_sample_source, list_sources(spec))
        tables["source"] = [table for table in samples if "connection" not in table or "connection_url" in table]
    roles = tables if spec.sites is None else ["sink"]
    return [(role, table) for role in roles for table in tables[role]]


def list_table_paths(registry: Registry, role: str, table: PluginTable) -> Sequence[str]:
    """List the root paths of one plugin. If only other nodes have it or its extra, the option `path` counts."""
    if registry.find_plugin(role, str(table["plugin"])) is not None:
        with contextlib.suppress(OptionErrors):
            return _list_paths(registry, role, table)
    path = table.get("path")
    return [path] if isinstance(path, str) and "://" not in path else []


def _list_paths(registry: Registry, role: str, table: PluginTable) -> Sequence[str]:
    plugin = registry.find_plugin(role, str(table["plugin"]))
    if plugin is None or not plugin.uses_paths:
        return ()
    options = {name: value for name, value in table.items() if name not in RESERVED_KEYS[role]}
    return plugin.list_paths(decode_options(plugin.Options, options))


def inspect_plugin(registry: Registry, role: str, table: PluginTable) -> PluginUse:
    """Tell the scheduler what one plugin of a task uses."""
    if (plugin := registry.find_plugin(role, str(table["plugin"]))) is None:
        return PluginUse()
    runs_sql = issubclass(plugin, RunsSql)
    try:
        paths = _list_paths(registry, role, {name: value for name, value in table.items() if name != OPTION})
    except Exception:  # noqa: BLE001 -- the job reports it; a plugin must not crash the scheduler
        return PluginUse(runs_sql=runs_sql)
    return PluginUse(frozenset(split_root(path)[0] for path in paths), runs_sql)

"""Finds the plugins that are installed on this host, by kind and name.

One entry-point line in a package's metadata names a plugin, in the group of its kind (`collect_node.sinks`). The
plugin's module is imported on first use. A plugin is *broken* if it does not load or lacks part of its contract.
`describe_all` reports broken plugins with the reason; the others keep working.

If two packages use one name, collect-node's own plugin wins, else the package that sorts first by name. `describe_all`
reports the other as broken.
"""

import asyncio
import functools
import importlib.metadata
import pkgutil
import sys
from collections.abc import Callable, Iterable, Mapping
from types import ModuleType
from typing import Any, Protocol, cast

import msgspec

from collect_node._plugin.base import find_fault
from collect_node._plugin.data import OutputFiles
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.traits import SinkTraits
from collect_node.platform.installation import INTERNAL_PACKAGES
from collect_node.plugin import FollowsLog, Permanent, Plugin, Sink, Source, Transform, WritesFiles
from collect_node.schema.spec import NO_SOURCE
from plugins.catalog import maturity
from plugins.catalog.capabilities import BUFFER_SINK, CONVERSION_TRANSFORM
from plugins.catalog.entry_points import rank_entry_point, read_all_entry_points, read_name_and_version
from plugins.catalog.outlines import Outline, outline_plugin
from plugins.shared.options.decoding import build_schema, find_nearest_name, list_option_names

BASES: dict[str, type[Plugin]] = {"source": Source, "sink": Sink, "transform": Transform}
"""The kinds of plugins, as the API and the wire name them, and their base classes."""
KINDS = tuple(BASES)
_INTERNAL_PLUGINS = {
    ("source", NO_SOURCE["plugin"]): "plugins.no_source:NoSource",
    ("sink", BUFFER_SINK): "plugins.site_buffer:SiteBufferSink",
    ("transform", CONVERSION_TRANSFORM): "node.commands.migrate.structure.conversions:ConversionTransform",
}
"""Every registry finds these, but does not list them."""


class UnknownPlugin(Permanent):
    """The plugin is not installed, or it is broken. `suggestion`: the nearest name. `reason`: why it is broken."""

    code = "plugin"

    def __init__(self, kind: str, name: str, known: list[str], reason: str | None = None) -> None:
        self.kind = kind
        self.name = name
        self.known = known
        self.reason = reason
        self.suggestion = None if reason else find_nearest_name(name, known)
        hint = f"; did you mean {self.suggestion}?" if self.suggestion else f"; available: {', '.join(known)}"
        super().__init__(
            f"{kind} {name!r} does not load: {reason}" if reason else f"there is no {kind} {name!r}{hint}",
            fault=LOCAL_FAULT,
        )


class PluginInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One plugin as `/v1/plugins` shows it. `error`: why it is broken; most other fields are then empty.

    `maturity`: stable, beta or experimental. `tested`: the reason for that. The kinds `service` and `platform` have
    only these two and a name.

    `nodes`: for a plugin that is not part of collect-node, its version on each live node that has it, by node name.
    """

    kind: str
    name: str
    version: str
    description: str = ""
    modes: list[str] = []
    effect: str | None = None
    sharded: bool = True
    reads_tables: bool = False
    options: dict[str, Any] = {}
    error: str | None = None
    maturity: str | None = None
    tested: str = ""
    nodes: dict[str, str] = {}


class _Registration(msgspec.Struct):
    """One registered name: how to load its class, then the class or the error."""

    load: Callable[[], Any]
    package_version: str | None
    loaded: type[Any] | None = None
    error: str | None = None


class PluginRegistry(Protocol):
    """Finds plugin classes by name. Raises Permanent for a plugin that this node does not have."""

    def find_plugin(self, kind: str, name: str) -> type[Plugin] | None: ...
    def get_version(self, kind: str, name: str) -> str: ...
    def get_source(self, name: str) -> type[Source]: ...
    def get_sink(self, name: str) -> type[Sink]: ...
    def get_transform(self, name: str) -> type[Transform]: ...
    def get_sink_traits(self, table: Mapping[str, Any]) -> SinkTraits: ...
    def locate_output(self, table: Mapping[str, Any]) -> OutputFiles | None: ...


class Registry:
    """Plugins by kind and name. A new registry is empty; `from_entry_points` finds the host's plugins."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], _Registration] = {}
        self._name_conflicts: list[PluginInfo] = []
        self._sources: dict[str, type[Source]] = {}
        self._sinks: dict[str, type[Sink]] = {}
        """The classes that were asked for. Each job asks a dozen times."""

    @classmethod
    def from_entry_points(cls, points: Iterable[importlib.metadata.EntryPoint] | None = None) -> "Registry":
        """Register the plugins of these entry points, by default those of this environment. Imports nothing yet."""
        registry = cls()
        known = importlib.metadata.EntryPoints(read_all_entry_points() if points is None else points)
        for kind, base in BASES.items():
            for point in sorted(known.select(group=f"collect_node.{base.__name__.lower()}s"), key=rank_entry_point):
                registry._register_entry_point(kind, point)
        return registry

    def _register_entry_point(self, kind: str, point: importlib.metadata.EntryPoint) -> None:
        package, version = read_name_and_version(point.dist)
        if (kind, point.name) not in self._entries:
            self._entries[kind, point.name] = _Registration(point.load, version)
            return
        error = f"the name is taken by another package; rename the plugin in {package or point.value}"
        self._name_conflicts.append(PluginInfo(kind=kind, name=point.name, version=version or "0", error=error))

    def add(self, kind: str, name: str, plugin: type[Any]) -> None:
        """Register a class directly. Raises ValueError if it lacks part of the contract of its kind."""
        if fault := find_fault(plugin, BASES[kind]):
            raise ValueError(f"{kind} {name}: {fault}")
        self._entries[kind, name] = _Registration(lambda: plugin, None)
        self._sources.pop(name, None)
        self._sinks.pop(name, None)

    def get(self, kind: str, name: str) -> type[Any]:
        """Return the plugin class. Raises UnknownPlugin."""
        try:
            entry = self._entries[kind, name]
        except KeyError:
            entry = None
        plugin = (entry and entry.loaded) or self.find_plugin(kind, name)
        if plugin is None:
            raise UnknownPlugin(kind, name, self.list_names(kind), None if entry is None else entry.error)
        return plugin

    def find_plugin(self, kind: str, name: str) -> type[Plugin] | None:
        """Return the plugin class, or None if there is no working plugin of this name."""
        if (entry := self._entries.get((kind, name))) is None:
            path = _INTERNAL_PLUGINS.get((kind, name))
            return pkgutil.resolve_name(path) if path else None
        return entry.loaded or _load_plugin(kind, entry)

    def find_source(self, name: str) -> type[Source] | None:
        """Return the class, or None if there is no working source of this name."""
        return cast("type[Source] | None", self.find_plugin("source", name))

    def locate_output(self, table: Mapping[str, Any]) -> OutputFiles | None:
        """Return the files that the sink with this table of a task writes; None if it writes none, or is unknown."""
        plugin = self.find_plugin("sink", table["plugin"])
        path = table.get("path")
        if plugin is not None and issubclass(plugin, WritesFiles) and isinstance(path, str):
            return plugin.locate_output(path)
        return None

    def format_release(self, table: Mapping[str, Any], owner: str = "", slot: str = "") -> str:
        """Return the statements that drop the replication slot of the source with this table; "" if it has none."""
        plugin = self.find_source(table["plugin"])
        if plugin is not None and issubclass(plugin, FollowsLog):
            return plugin.format_release(table, owner, slot)
        return ""

    def get_sink_traits(self, table: Mapping[str, Any]) -> SinkTraits:
        """Return what the sink with this table of a task can do. Raises UnknownPlugin."""
        if table["plugin"] == BUFFER_SINK:
            return msgspec.convert(table.get("traits", {}), SinkTraits)
        return SinkTraits.from_class(self.get_sink(table["plugin"]))

    def find_sink_traits(self, table: Mapping[str, Any]) -> SinkTraits | None:
        """Return the traits, or None if there is no working sink of the name that the table gives."""
        return self.get_sink_traits(table) if self.find_plugin("sink", str(table.get("plugin"))) else None

    def get_source(self, name: str) -> type[Source]:
        if name not in self._sources:
            self._sources[name] = self.get("source", name)
        return self._sources[name]

    def get_sink(self, name: str) -> type[Sink]:
        if name not in self._sinks:
            self._sinks[name] = self.get("sink", name)
        return self._sinks[name]

    def get_file_sink(self, name: str) -> type[WritesFiles]:
        """Return the class of a sink that `locate_output` has found. Raises Permanent if it writes no files here."""
        plugin = self.get_sink(name)
        if not issubclass(plugin, WritesFiles):
            raise Permanent(
                f"the sink {name!r} writes no files on this node; install the same version of the plugin on all nodes",
                code="plugin",
            )
        return plugin

    def get_transform(self, name: str) -> type[Transform]:
        return self.get("transform", name)

    def list_names(self, kind: str) -> list[str]:
        """List the names of a kind, sorted, including broken plugins."""
        return sorted(name for entry_kind, name in self._entries if entry_kind == kind)

    def get_version(self, kind: str, name: str) -> str:
        """Return the version of the class, else that of its package, else "0"."""
        entry = self._entries[kind, name]
        return str((_load_plugin(kind, entry) or Plugin).version or entry.package_version or "0")

    def select_loaded(self) -> "Registry":
        """Return a registry with only the plugins that were used so far. A node imports all that it offers."""
        registry = Registry()
        registry._entries = {key: entry for key, entry in self._entries.items() if entry.loaded}
        return registry

    def has_loaded_only_own_plugins(self) -> bool:
        """Check whether all plugins that were used so far are part of collect-node."""
        used = (entry for entry in self._entries.values() if entry.loaded or entry.error)
        return all(entry.loaded and is_built_in(entry.loaded) for entry in used)

    def list_versions(self) -> dict[str, str]:
        """Map `kind:name` to the version of every working plugin. A node announces this list."""
        return {":".join(key): self.get_version(*key) for key in sorted(self._entries) if self.find_plugin(*key)}

    def list_outside_options(self) -> dict[str, list[str]]:
        """Map `kind:name` to the option names of every working outside plugin. A node announces this list."""
        return {key: _list_options(plugin) for key, plugin in self._map_outside_plugins().items()}

    def outline_outside_plugins(self) -> dict[str, Outline]:
        """Map `kind:name` to the outline of every working outside plugin. A node announces this list."""
        plugins = self._map_outside_plugins()
        return {key: outline_plugin(plugin, BASES[key.partition(":")[0]]) for key, plugin in plugins.items()}

    def _map_outside_plugins(self) -> dict[str, type[Plugin]]:
        plugins = {":".join(key): self.find_plugin(*key) for key in sorted(self._entries)}
        return {key: plugin for key, plugin in plugins.items() if plugin is not None and not is_built_in(plugin)}

    def describe_all(self) -> list[PluginInfo]:
        """Describe all plugins by kind and name, broken ones with the reason. Imports every plugin."""
        known = [self.describe_plugin(kind, name) for kind in KINDS for name in self.list_names(kind)]
        return known + self._name_conflicts

    def describe_plugin(self, kind: str, name: str) -> PluginInfo:
        entry = self._entries[kind, name]
        plugin = _load_plugin(kind, entry)
        version = self.get_version(kind, name)
        if plugin is None:
            return PluginInfo(kind=kind, name=name, version=version, error=entry.error)

        mark = maturity.PLUGINS.get(name, maturity.UNTESTED) if is_built_in(plugin) else maturity.UNTESTED
        summary = (plugin.__doc__ or "").strip().partition("\n")[0]
        return PluginInfo(
            kind=kind,
            name=name,
            version=version,
            description=summary,
            modes=sorted(plugin.modes),
            effect=plugin.effect.value if issubclass(plugin, Source | Sink) else None,
            sharded=plugin.sharded if issubclass(plugin, Source) else True,
            reads_tables=issubclass(plugin, Source) and plugin.reads_tables,
            options=build_schema(plugin.Options),
            maturity=mark.level,
            tested=mark.tested,
        )


def is_built_in(plugin: type[Plugin]) -> bool:
    """Check whether a plugin is part of collect-node. Any other one is called an *outside* plugin."""
    return plugin.__module__.partition(".")[0] in INTERNAL_PACKAGES


def list_plugin_packages(plugin: type) -> set[str]:
    """Return the top-level packages that hold the code of an outside plugin, including that of its base classes."""
    packages = {base.__module__.partition(".")[0] for base in plugin.__mro__}
    return packages - {"collect_node", *INTERNAL_PACKAGES, *sys.stdlib_module_names}


@functools.cache
def _list_options(plugin: type[Plugin]) -> list[str]:
    return list_option_names(plugin.Options)


def _load_plugin(kind: str, entry: _Registration) -> type[Plugin] | None:
    if entry.loaded is None and entry.error is None:
        try:
            plugin = entry.load()
            entry.error = _check_class(plugin, kind) if isinstance(plugin, type) else find_fault(plugin, BASES[kind])
            if entry.error is None:
                entry.loaded = plugin
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- a plugin that fails to import must not stop the node
            entry.error = format_plugin_error(error)
    return entry.loaded


@functools.cache
def _check_class(plugin: type[Plugin], kind: str) -> str | None:
    """Return the fault of a plugin. Cached, so that a forked worker does not repeat the checks of its parent."""
    if (fault := find_fault(plugin, BASES[kind])) is None:
        build_schema(plugin.Options)
    return fault


def format_plugin_error(error: BaseException) -> str:
    """Describe an unexpected exception of a plugin. If it points to a common mistake, add the remedy."""
    text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
    match error:
        case AttributeError(obj=Plugin(), name="context" | "options"):
            return f"{text}; begin initialize with `await super().initialize(context)`"
        case asyncio.CancelledError():
            return f"{text}: a call of the plugin was cancelled, although the task was not stopped"
        case ImportError(name=str(name)) | AttributeError(obj=ModuleType(__name__=name)):
            if (package := name.partition(".")[0]) in INTERNAL_PACKAGES:
                return f"{text}; {package!r} is a package of the node, so rename your own module of that name"
    return text

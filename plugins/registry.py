"""Finds the plugins that are installed on this host, by kind and name.

One entry-point line in a package's metadata names a plugin, in the group of its kind (`collect_node.sinks`). The
plugin's module is imported on first use. A plugin is *broken* if it does not load or lacks part of its contract.
`describe` reports broken plugins with the reason; the others keep working.

If two packages use one name, collect-node's own plugin wins, else the package that sorts first by name. `describe`
reports the other as broken.
"""

import functools
import importlib.metadata
from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

import msgspec

from collect_node.plugin import Permanent, Plugin, Sink, Source, Transform
from collect_node.plugin.base import find_fault
from collect_node.plugin.data import OutputFiles
from plugins.option_decoding import build_schema, find_nearest_name

OWN = "collect-node"
BASES: dict[str, type[Plugin]] = {"collector": Source, "sink": Sink, "transform": Transform}
"""The kinds of plugins, as the API and the wire name them, and their base classes."""
KINDS = tuple(BASES)


class UnknownPlugin(Permanent):
    """The plugin is not installed, or it is broken. `suggestion`: the nearest name. `reason`: why it is broken."""

    code = "plugin"

    def __init__(self, kind: str, name: str, known: list[str], reason: str | None = None) -> None:
        self.kind, self.name, self.known, self.reason = kind, name, known, reason
        self.suggestion = None if reason else find_nearest_name(name, known)
        hint = f"; did you mean {self.suggestion}?" if self.suggestion else f"; available: {', '.join(known)}"
        super().__init__(f"{kind} {name!r} does not load: {reason}" if reason else f"there is no {kind} {name!r}{hint}")


class PluginInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One plugin as `/v1/plugins` shows it. `error`: why it is broken; most other fields are then empty."""

    kind: str
    name: str
    version: str
    description: str = ""
    modes: list[str] = []
    effect: str | None = None
    sharded: bool = True
    inline: bool = False
    options: dict[str, Any] = {}
    error: str | None = None


class _Entry:
    """One registered name: how to load its class, then the class or the error."""

    def __init__(self, load: Callable[[], Any], version: str | None) -> None:
        self.load = load
        self.distribution = version
        self.loaded: type[Any] | None = None
        self.error: str | None = None


class Registry:
    """Plugins by kind and name. The constructor makes an empty registry; `installed` finds the host's plugins."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], _Entry] = {}
        self._refused: list[PluginInfo] = []

    @classmethod
    def installed(cls, points: Iterable[importlib.metadata.EntryPoint] | None = None) -> "Registry":
        """The plugins that the given entry points name; default: those of this environment. Imports nothing yet."""
        registry = cls()
        known = importlib.metadata.entry_points() if points is None else importlib.metadata.EntryPoints(points)
        for kind, base in BASES.items():
            for point in sorted(known.select(group=f"collect_node.{base.__name__.lower()}s"), key=_precedence):
                registry._register(kind, point)
        return registry

    def _register(self, kind: str, point: importlib.metadata.EntryPoint) -> None:
        package, version = _origin(point.dist)
        if (kind, point.name) not in self._entries:
            self._entries[kind, point.name] = _Entry(point.load, version)
            return
        error = f"the name is taken by another package; rename the plugin in {package or point.value}"
        self._refused.append(PluginInfo(kind=kind, name=point.name, version=version or "0", error=error))

    def add(self, kind: str, name: str, plugin: type[Any]) -> None:
        """Register a class directly. Raises ValueError if it lacks part of the contract of its kind."""
        if fault := find_fault(plugin, BASES[kind]):
            raise ValueError(f"{kind} {name}: {fault}")
        self._entries[kind, name] = _Entry(lambda: plugin, None)

    def get(self, kind: str, name: str) -> type[Any]:
        """The class. Raises UnknownPlugin."""
        entry = self._entries.get((kind, name))
        if entry is None:
            raise UnknownPlugin(kind, name, self.names(kind))
        plugin = _loaded(kind, entry)
        if plugin is None:
            raise UnknownPlugin(kind, name, self.names(kind), entry.error)
        return plugin

    def find(self, kind: str, name: str) -> type[Plugin] | None:
        """The class, or None if there is no working plugin of this name."""
        entry = self._entries.get((kind, name))
        return None if entry is None else _loaded(kind, entry)

    def find_source(self, name: str) -> type[Source] | None:
        """Return the class, or None if there is no working source of this name."""
        return cast("type[Source] | None", self.find("collector", name))

    def locate_output(self, table: Mapping[str, Any]) -> OutputFiles | None:
        """Return the files that the sink with this table of a task writes; None if it writes none, or is unknown."""
        plugin, path = cast("type[Sink] | None", self.find("sink", table["plugin"])), table.get("path")
        return plugin.locate_output(path) if plugin is not None and isinstance(path, str) else None

    def collector(self, name: str) -> type[Source]:
        return self.get("collector", name)

    def sink(self, name: str) -> type[Sink]:
        return self.get("sink", name)

    def transform(self, name: str) -> type[Transform]:
        return self.get("transform", name)

    def names(self, kind: str) -> list[str]:
        """The names of a kind, sorted, including broken plugins."""
        return sorted(name for of, name in self._entries if of == kind)

    def nearest(self, kind: str, name: str) -> str | None:
        return find_nearest_name(name, self.names(kind))

    def version(self, kind: str, name: str) -> str:
        """The version of the class, else that of its package, else "0"."""
        entry = self._entries[kind, name]
        return str((_loaded(kind, entry) or Plugin).version or entry.distribution or "0")

    def versions(self) -> dict[str, str]:
        """`kind:name` -> version of every working plugin. A node announces this list."""
        return {":".join(key): self.version(*key) for key in sorted(self._entries) if self.find(*key)}

    def describe(self) -> list[PluginInfo]:
        """All plugins by kind and name, broken ones with the reason. Imports every plugin."""
        known = [self.info(kind, name) for kind in KINDS for name in self.names(kind)]
        return known + self._refused

    def broken(self) -> list[PluginInfo]:
        return [self.info(*key) for key in sorted(self._entries) if not self.find(*key)] + self._refused

    def info(self, kind: str, name: str) -> PluginInfo:
        """Describes one registered plugin."""
        entry = self._entries[kind, name]
        plugin, version = _loaded(kind, entry), self.version(kind, name)
        if plugin is None:
            return PluginInfo(kind=kind, name=name, version=version, error=entry.error)
        return PluginInfo(
            kind=kind,
            name=name,
            version=version,
            description=(plugin.__doc__ or "").strip().partition("\n")[0],
            modes=sorted(plugin.modes),
            effect=plugin.effect.value if issubclass(plugin, Source | Sink) else None,
            sharded=plugin.sharded if issubclass(plugin, Source) else True,
            inline=plugin.inline,
            options=build_schema(plugin.Options),
        )


def _loaded(kind: str, entry: _Entry) -> type[Plugin] | None:
    if entry.loaded is None and entry.error is None:
        try:
            plugin = entry.load()
            entry.error = find_fault(plugin, BASES[kind])
            if entry.error is None:
                build_schema(plugin.Options)
                entry.loaded = plugin
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- a plugin that fails to import must not stop the node
            entry.error = f"{type(error).__name__}: {error}"
    return entry.loaded


def _precedence(point: importlib.metadata.EntryPoint) -> tuple[bool, str, str, str]:
    package, _ = _origin(point.dist)
    return (package != OWN, package or "", point.name, point.value)


@functools.lru_cache(maxsize=32)
def _origin(distribution: importlib.metadata.Distribution | None) -> tuple[str | None, str | None]:
    """Name and version of a package. Reading either parses all its metadata again."""
    return (None, None) if distribution is None else (distribution.name, distribution.version)

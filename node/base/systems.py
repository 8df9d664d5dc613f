"""Finds the installed systems by the scheme of a URL, or by the name of a plugin; see `collect_node.plugin.System`.

A system is *broken* if it does not load, names a plugin that is not installed, or claims a name or a scheme that is
taken. It is then left out as a whole, and the others keep working.
"""

import functools
import re
import sys
from importlib.metadata import EntryPoint

import msgspec

from collect_node.plugin import System
from plugins.catalog.entry_points import read_entry_points, read_name_and_version
from plugins.catalog.maturity import ENVIRONMENTS
from plugins.catalog.registry import PluginInfo, Registry, format_plugin_error
from plugins.files.stores.schemes import STORE_OPTIONS

ENTRY_POINTS = "collect_node.systems"
FILE_SCHEMES = frozenset({"file", "delta", "iceberg", *STORE_OPTIONS})
"""The schemes that name files. No system can have them."""
DRIVER_SYSTEM = "sqlalchemy"
"""The system of each unknown scheme that names a driver, as `db2+ibm_db` does."""
_SCHEME = re.compile(r"[a-z][a-z0-9+.-]*")


class SystemCatalog:
    """The systems of this host.

    `by_name`, `by_scheme`: the systems that work. `broken`: the others, with the reason.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, System] = {}
        self.by_scheme: dict[str, System] = {}
        self.broken: list[PluginInfo] = []
        self._by_plugin: dict[str, System] = {}
        self._plugin_packages = {role: _find_plugin_packages(role) for role in ("source", "sink")}
        for point in read_entry_points(ENTRY_POINTS):
            self._add_entry_point(point)

    def find_by_scheme(self, scheme: str) -> System | None:
        """Return the system for a scheme in lower case."""
        if scheme in self.by_scheme:
            return self.by_scheme[scheme]
        return self.by_name.get(DRIVER_SYSTEM) if "+" in scheme else None

    def find_by_plugin(self, plugin: str) -> System | None:
        """Return the first system that names this source or sink. Several systems share the plugin `sql`."""
        return self._by_plugin.get(plugin)

    def describe_broken(self) -> list[str]:
        """Say why each broken system does not work, for the message about an unknown scheme."""
        return [f"the system {info.name} does not load: {info.error}" for info in self.broken]

    def _add_entry_point(self, point: EntryPoint) -> None:
        package, version = read_name_and_version(point.dist)
        try:
            system = _load_system(point)
            self._check_system(point.name, system)
        except (Exception, SystemExit) as error:  # noqa: BLE001 -- a broken package must not disable the other systems
            reason = str(error) if isinstance(error, _InvalidSystem) else format_plugin_error(error)
            remedy = f"correct or uninstall the package {package}"
            info = PluginInfo(kind="system", name=point.name, version=version or "0", error=f"{reason}; {remedy}")
            self.broken.append(info)
            return
        self.by_name[point.name] = system
        self.by_scheme |= dict.fromkeys(system.ports, system)
        for role, plugin in _list_plugins(system):
            if self._plugin_packages[role][plugin] == package:  # no package redefines the plugins of another
                self._by_plugin.setdefault(plugin, system)

    def _check_system(self, name: str, system: System) -> None:
        """Raise _InvalidSystem if the system is incomplete, or conflicts with one that was added before."""
        if name in self.by_name:
            raise _InvalidSystem(f"the name is taken by {self.by_name[name].title}")
        if not (system.title and system.ports and system.default_plugin):
            raise _InvalidSystem("it needs a title, a scheme in ports, and a source or a sink")

        for scheme, port in system.ports.items():
            if not _SCHEME.fullmatch(scheme) or not 0 <= port < 1 << 16:
                raise _InvalidSystem(f'ports has {scheme!r}: {port}, but must be like {{"acme": 4711}}, in lower case')
            if scheme in FILE_SCHEMES or scheme in self.by_scheme:
                owner = self.by_scheme[scheme].title if scheme in self.by_scheme else "the file plugins"
                raise _InvalidSystem(f"the scheme {scheme}:// is taken by {owner}")

        for role, plugin in _list_plugins(system):
            if plugin not in self._plugin_packages[role]:
                raise _InvalidSystem(f"its {role} {plugin!r} has no entry point in the group collect_node.{role}s")


class _InvalidSystem(Exception):
    """A system loads, but cannot be used."""


def load_systems() -> SystemCatalog:
    """Return the installed systems. It imports no plugin and no driver."""
    return _build_catalog(tuple(sys.path))


@functools.lru_cache(maxsize=1)
def _build_catalog(_path: tuple[str, ...]) -> SystemCatalog:
    return SystemCatalog()


def describe_installation(registry: Registry) -> list[PluginInfo]:
    """List the plugins, the systems that do not load, and the services and platforms. Imports every plugin."""
    environments = [
        PluginInfo(kind=kind, name=name, version="", maturity=mark.level, tested=mark.tested)
        for kind, marks in ENVIRONMENTS.items()
        for name, mark in marks.items()
    ]
    return [*registry.describe_all(), *load_systems().broken, *environments]


def find_table_option(plugin: str) -> str:
    """Return the option in which a source or sink takes the name of a table; "" if it has none."""
    system = load_systems().find_by_plugin(plugin)
    return system.table_option if system else ""


def _load_system(point: EntryPoint) -> System:
    system = point.load()
    if not isinstance(system, System):
        raise _InvalidSystem(f"{point.value} is not a collect_node.plugin.System")
    try:
        return msgspec.convert(msgspec.to_builtins(system), System)  # the constructor checks no types
    except msgspec.ValidationError as error:
        raise _InvalidSystem(f"a field has the wrong type: {error}") from None


def _list_plugins(system: System) -> list[tuple[str, str]]:
    plugins = [("source", name) for name in system.sources]
    return [*plugins, ("sink", system.sink)] if system.sink else plugins


def _find_plugin_packages(role: str) -> dict[str, str | None]:
    """Map the name of each source or sink to the package that provides it."""
    points = reversed(read_entry_points(f"collect_node.{role}s"))
    return {point.name: read_name_and_version(point.dist)[0] for point in points}

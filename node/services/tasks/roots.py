"""Which folders of this node a task uses, and what its user should know about them."""

from collections.abc import Iterable

from collect_node.plugin import Effect, Plugin, Sink
from collect_node.schema.spec import TaskSpec
from node.core.machine import Core
from node.execution.roots import split
from node.runtime.health import NodeHealth
from node.spec import credentials
from node.spec.check import Checked
from node.spec.plugins import HOST_KEYS, KINDS
from plugins.option_decoding import decode_options
from plugins.registry import Registry


class TaskRoots:
    def __init__(self, core: Core, registry: Registry, health: NodeHealth) -> None:
        self._core, self._registry, self._health = core, registry, health

    def used_by(self, specs: Iterable[Checked]) -> dict[str, str]:
        """Root name -> fingerprint on this node, for the roots that these specs use."""
        names = {name for checked in specs if b'"path"' in checked.data for name in self._names(checked.spec)}
        own = self._health.roots
        return {name: own[name][1] for name in sorted(names) if name in own}

    def tied(self, roots: Iterable[str]) -> bool:
        """Whether one of these roots is a folder of this machine only."""
        return any(not self._health.roots[name][0] for name in roots)

    def warnings(self, spec: TaskSpec) -> list[str]:
        """What the user should know when the task is submitted or read."""
        found = credentials.warnings(spec)
        found += [
            f"root {name} is not shared: the task runs only on machines that see the same folder as this node; set "
            f"shared = true in [roots.{name}] if all nodes see the same files there"
            for name in sorted(self._names(spec))
            if self._differs(name)
        ]
        for sink in spec.sink:
            plugin = self._registry.find("sink", str(sink["plugin"]))
            if plugin is not None and issubclass(plugin, Sink) and plugin.effect is Effect.AT_LEAST_ONCE:
                found.append(
                    f"sink {sink['plugin']} is at least once: a crash or a network partition may duplicate records"
                )
        return found

    def _differs(self, name: str) -> bool:
        """Whether a live node lacks this folder of this node."""
        shared, fingerprint = self._health.roots.get(name, (True, ""))
        facts, live = self._core.steward.leasing.facts, self._core.ownership.live()
        return not shared and any(
            told.roots.get(name, (False, ""))[1] != fingerprint for node, told in facts.items() if node in live
        )

    def _names(self, spec: TaskSpec) -> set[str]:
        return {split(path)[0] for path in paths_of(self._registry, spec)}


def paths_of(registry: Registry, spec: TaskSpec) -> list[str]:
    """The root paths that the spec's plugins touch, as the plugins say."""
    found: list[str] = []
    for role, sections in (("source", [spec.source]), ("sink", spec.sink), ("transform", spec.transform)):
        for section in sections:
            plugin = registry.find(KINDS[role], str(section["plugin"]))
            if plugin is not None and plugin.list_paths is not Plugin.list_paths:
                options = {k: v for k, v in section.items() if k not in HOST_KEYS[role]}
                found.extend(plugin.list_paths(decode_options(plugin.Options, options)))
    return found

"""Refuses the features of a task that a member of the mesh would misread, during a rolling upgrade.

Each gate names the protocol that has brought its feature, and has a line in `tests/scenarios/new_features.py`. Delete
both when `gossip.versions.OLDEST_PROTOCOL` reaches that number.
"""

from collections.abc import Callable, Iterator

from collect_node._plugin.outcomes import DISMISSIBLE
from collect_node.schema.spec import PluginTable, TaskSpec
from gossip.versions import OLDEST_PROTOCOL
from node.spec.model import SpecContext
from node.spec.problems import SpecProblems
from plugins.catalog.traits import get_traits
from plugins.shared.options.url_masks import WEBHOOK_PLUGIN


def check_new_features(spec: TaskSpec, context: Callable[[], SpecContext], problems: SpecProblems) -> None:
    """Add an error for each feature of the task that a member does not know."""
    if not DISMISSIBLE.keys().isdisjoint(spec.expect.dismissed):
        require_protocol(10, "/expect/dismiss", context(), problems)
    for pointer, table in _list_plugin_tables(spec):
        store = table.get("s3")
        if isinstance(store, dict) and "addressing_style" in store:
            require_protocol(10, f"{pointer}/s3/addressing_style", context(), problems)
    if any(get_traits(sink).escapes_formulas and "exact" in sink for sink in spec.sink):
        require_protocol(10, "/sink/exact", context(), problems)
    if any(sink.get("plugin") == WEBHOOK_PLUGIN and isinstance(sink.get("url"), dict) for sink in spec.sink):
        require_protocol(10, "/sink/url", context(), problems)
    if spec.targets is not None:
        has_document_scopes = spec.targets.one_result is False and any(
            get_traits(sink).has_optional_scopes for sink in spec.sink
        )
        used = {
            "version": spec.targets.version,
            "max_failed": spec.targets.max_failed,
            "one_result": has_document_scopes,
        }
        for key in filter(used.get, used):
            require_protocol(10, f"/targets/{key}", context(), problems)


def require_protocol(
    protocol: int, pointer: str, context: SpecContext, problems: SpecProblems, *, subject: str = "this key"
) -> None:
    """Add an error for the key at `pointer`, if a member may not speak this protocol. `subject`: what is new."""
    if protocol > OLDEST_PROTOCOL and context.outdated_nodes:
        names = ", ".join(sorted(context.outdated_nodes))
        problems.add(pointer, f"{subject} needs this version on all nodes", remedy=f"upgrade {names}")


def _list_plugin_tables(spec: TaskSpec) -> Iterator[tuple[str, PluginTable]]:
    """Yield the pointer and the options of each source and sink that runs in this mesh."""
    if spec.sites is None:
        yield "/source", spec.source
    if spec.targets is not None and spec.targets.source:
        yield "/targets/source", spec.targets.source
    for sink in spec.sink:
        yield "/sink", sink

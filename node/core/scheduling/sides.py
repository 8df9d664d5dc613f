"""Splits what a task needs into the needs of its *sides*: the source with the transforms, and each sink.

A node that can run all sides runs the whole job. If there is none, the job runs on a node for the source, and
`Job.sink_nodes` names the nodes that run its sinks. Each side needs the classes of all plugins of the other, because
they decide how a run is planned, but only its own secrets, connections, programs and folders. Likewise, only the
plugins that it runs itself must have the run's versions.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.schema.spec import PlacementSpec, PluginTable
from gossip.identity import NodeId
from node.core.protocol.messages import NodeInfo
from node.core.scheduling.eligibility import NO_FOLDER, TaskRequirements, explain_placement_mismatch
from node.core.scheduling.task import derive_requirements
from node.spec.effective import get_placement
from node.spec.streams import list_all_transforms


class PluginUse(NamedTuple):
    """What one plugin of a task needs from a node.

    Attributes:
        roots: The names of the roots that the plugin uses with its options; None if they are unknown.
        runs_sql: Whether it is a sink that can run the SQL of a step.

    """

    roots: frozenset[str] | None = None
    runs_sql: bool = False


InspectPlugin = Callable[[str, PluginTable], PluginUse]
"""A function that returns what a plugin needs, given its role ("source", "transform" or "sink") and its table."""


def derive_sides(
    needs: TaskRequirements, nodes: Mapping[NodeId, NodeInfo], inspect: InspectPlugin
) -> list[TaskRequirements]:
    """Return the needs of the node that gets the job, followed by the needs of each sink that it may reach remotely."""
    if (spec := needs.spec) is None or spec.targets:
        return [needs]

    def derive_side(
        table: PluginTable, uses: Sequence[PluginUse], versions: Mapping[str, str], **parts: object
    ) -> TaskRequirements:
        placement = get_placement(spec, table)
        side = derive_requirements(replace(spec, **parts, placement=placement), {}, needs.origin)
        names = {name for use in uses for name in (needs.roots if use.roots is None else use.roots)}
        roots = {name: choose_folder(name, needs, placement, nodes) for name in names}
        return replace(
            side, references=needs.references, versions=versions, roots=roots, spec=None, has_placed_sides=False
        )

    sink_versions = {key: version for key, version in needs.versions.items() if key.startswith("sink:")}
    uses = [inspect("sink", table) for table in spec.sink]
    bare = {"plugin": spec.source["plugin"]}
    sinks = [
        derive_side(table, [use], sink_versions, source=bare, sink=[table], transform=[], streams={})
        for table, use in zip(spec.sink, uses, strict=True)
    ]
    # These are the needs of the job that runs the task's `[[steps]]`. It runs on one node, and reads no source.
    if needs.steps is not None:
        return [_derive_step_side(needs.steps, sinks, uses, has_sql=any(step.sql for step in spec.steps))]
    reading = [inspect("source", spec.source), *(inspect("transform", table) for table in list_all_transforms(spec))]
    versions = {key: version for key, version in needs.versions.items() if key not in sink_versions}
    bare_sinks = [{"plugin": table["plugin"]} for table in spec.sink]
    return [derive_side(spec.source, reading, versions, sink=bare_sinks), *sinks]


def _derive_step_side(
    steps: TaskRequirements, sinks: Sequence[TaskRequirements], uses: Sequence[PluginUse], *, has_sql: bool
) -> TaskRequirements:
    """Return the needs of the job that runs a task's `[[steps]]`.

    Steps run at a sink: the one that runs SQL, or else the first that writes files, or else the first.
    """
    index = min(range(len(sinks)), key=lambda index: (not (has_sql and uses[index].runs_sql), not sinks[index].roots))
    sink = sinks[index] if has_sql else replace(sinks[index], plugins=frozenset(), secrets=frozenset())
    return replace(sink, plugins=sink.plugins | steps.plugins, secrets=sink.secrets | steps.secrets)


def remove_placement(
    side: TaskRequirements, needs: TaskRequirements, nodes: Mapping[NodeId, NodeInfo]
) -> TaskRequirements:
    """Return what a task's source or sink (`side`) would need from a node if it had no placement.

    Its folders are chosen again, because a placement also limits those.
    """
    roots = {name: choose_folder(name, needs, PlacementSpec(), nodes) for name in side.roots}
    return replace(side, placement=None, roots=roots)


def choose_folder(
    root: str, needs: TaskRequirements, placement: PlacementSpec, nodes: Mapping[NodeId, NodeInfo]
) -> str:
    """Return the fingerprint of the folder that a root means for a source or a sink, so that all jobs use the same one.

    A root is a name that each node maps to a folder, below which tasks may use files. The folder that the task's `Home`
    records wins, unless the source or sink is placed only on nodes that lack it. Next comes the folder of the home
    node, if the placement allows that node. Both win even if the nodes have different folders. Otherwise, the result is
    the folder that all allowed nodes with this root have, or `NO_FOLDER` if there is no such folder.
    """
    submitted = needs.roots.get(root)
    if submitted and not (needs.has_placed_sides and placement != PlacementSpec()):
        return submitted

    folders = {
        node: info.roots[root][1]
        for node, info in nodes.items()
        if info.roots.get(root, (False, ""))[1] and not explain_placement_mismatch(node, info, placement)
    }
    if submitted and submitted in folders.values():
        return submitted
    if (own := folders.get(NodeId(needs.origin))) is not None:
        return own
    distinct = set(folders.values())
    return distinct.pop() if len(distinct) == 1 else NO_FOLDER

"""Lists the nodes that can run a task or its sinks, and explains why the others cannot.

The rules for one node are in `eligibility`. Load plays no part here; see `balancing`.

Two versions of an outside plugin may read or write rows differently, so one version should serve a whole run. A run is
pinned to the versions with which its first job begins, which are the newest that can run the task. If such a version
leaves the mesh, the run continues with the newest that is left, and the worker that runs it adds a warning.
"""

from collections.abc import Callable, Mapping

import msgspec

from collect_node._plugin.faults import Fault
from collect_node.schema.tasks import NO_NODE
from gossip.identity import NodeId
from node.core.protocol.jobs import NO_SINK_NODE
from node.core.scheduling.eligibility import TaskRequirements, explain_ineligible_node
from node.core.scheduling.fault_hosts import find_remote_sink
from node.core.scheduling.run import LiveRun
from node.core.scheduling.shards import LiveShard
from node.core.scheduling.sides import InspectPlugin, PluginUse, derive_sides, remove_placement
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from plugins.catalog.versions import rank_version
from sharding.placement import choose_node

SelectNodes = Callable[[list[NodeId]], list[NodeId]]
"""A function that narrows a list of eligible nodes to the ones on which a job is least likely to fail."""


class EligibleNodes:
    """Matches the needs of tasks against what the live nodes offer."""

    def __init__(self, scheduler: SchedulerState) -> None:
        self._scheduler = scheduler
        self._node_info = scheduler.node_info
        self.inspect_plugin: InspectPlugin = lambda _role, _table: PluginUse()

    def list_eligible_nodes(self, needs: TaskRequirements) -> list[NodeId]:
        """List the nodes that can run a whole job. If there are none, list those that can run it with remote sinks."""
        if not needs.has_placed_sides:
            nodes = self.list_matching_nodes(needs)
            if nodes:
                return nodes

        readers, *writers = map(self.list_matching_nodes, self.split_needs(needs))
        whole = [node for node in readers if all(node in nodes for nodes in writers)]
        if whole:
            return whole
        return readers if all(writers) else []

    def list_matching_nodes(self, needs: TaskRequirements) -> list[NodeId]:
        """List the live nodes that meet all these needs by themselves."""
        live = self._scheduler.ownership.get_live_nodes()
        return [
            node
            for node in sorted(self._node_info)
            if node in live and not explain_ineligible_node(node, self._node_info[node], needs, self._scheduler.region)
        ]

    def split_needs(self, needs: TaskRequirements) -> list[TaskRequirements]:
        """Split the needs of a task into the needs of its source, followed by the needs of each sink."""
        return derive_sides(needs, self._node_info, self.inspect_plugin)

    def list_sink_nodes(self, needs: TaskRequirements) -> list[list[NodeId]]:
        """List the nodes that can run each sink of a task by itself, for work that needs no source."""
        whole = [] if needs.has_placed_sides or needs.steps else self.list_matching_nodes(needs)
        sinks = [] if whole else self.split_needs(msgspec.structs.replace(needs, steps=None))[1:]
        count = len(needs.spec.sink) if needs.spec else 1
        return list(map(self.list_matching_nodes, sinks)) or [whole or self.list_matching_nodes(needs)] * count

    def choose_sink_nodes(
        self, needs: TaskRequirements, node: NodeId, seed: str = "", select: SelectNodes = list
    ) -> tuple[str, ...]:
        """Return `Job.sink_nodes` for a job on `node`: the node that runs each sink, or `()` if `node` runs them all.

        An entry is "" for a sink that `node` runs, and `NO_SINK_NODE` if no node can run it. Jobs with different seeds
        are spread over the candidates.
        """

        def is_local(side: TaskRequirements) -> bool:
            if (info := self._node_info.get(node)) is None:
                return not needs.has_placed_sides
            if info.paused:  # it finishes its jobs
                info = msgspec.structs.replace(info, paused=False)
            return not explain_ineligible_node(node, info, side, self._scheduler.region)

        def choose_remote(side: TaskRequirements) -> str:
            nodes = select(self.list_matching_nodes(side))
            return (choose_node(seed, dict.fromkeys(nodes, 0)) if nodes else None) or NO_SINK_NODE

        if not needs.has_placed_sides and is_local(needs):
            return ()
        chosen = tuple("" if is_local(side) else choose_remote(side) for side in self.split_needs(needs)[1:])
        return chosen if any(chosen) else ()

    def list_alternative_nodes(self, task: LiveTask, shard: LiveShard, fault: Fault) -> list[NodeId]:
        """List the nodes that can run the failed part: the job, or its remote sink. The failed node counts too."""
        assert task.run is not None
        sink = find_remote_sink(fault, task.run.effective.spec, shard.sink_nodes)
        needs = self.choose_run_versions(task)
        return self.list_eligible_nodes(needs) if sink is None else self.list_sink_nodes(needs)[sink]

    # ---- versions of outside plugins

    def list_outside_plugin_nodes(self, needs: TaskRequirements) -> list[NodeId]:
        """List the live nodes that have any of the outside plugins of a task."""
        live = self._scheduler.ownership.get_live_nodes()
        having = (node for node, info in self._node_info.items() if needs.plugins.intersection(info.outside_options))
        return sorted(node for node in having if node in live)

    def choose_run_versions(self, task: LiveTask) -> TaskRequirements:
        """Return the needs of a task's next job, with the versions that its open run, or else a new one, uses now."""
        return self.choose_versions(task.needs, task.run.plugin_versions if task.run else {})

    def choose_versions(self, needs: TaskRequirements, pinned: Mapping[str, str]) -> TaskRequirements:
        """Return the needs with one version of each outside plugin: the pinned one if possible, else the newest.

        Only versions for which a node is eligible count, so the choice never keeps a task from running.
        """
        keys = self._node_info.outside_plugins.intersection(needs.plugins)
        # The pinned versions go first, so that the newest version of another plugin cannot rule out their nodes.
        choices = [(key, pinned[key]) for key in sorted(keys) if key in pinned]
        for key in sorted(keys):
            offered = {info.plugins[key] for info in self._node_info.values() if key in info.plugins}
            choices += [(key, version) for version in sorted(offered, key=rank_version, reverse=True)]

        for key, version in choices:
            if key not in needs.versions:
                narrowed = msgspec.structs.replace(needs, versions={**needs.versions, key: version})
                if self.list_eligible_nodes(narrowed):
                    needs = narrowed
        return needs

    def pin_node_versions(self, task: LiveTask, run: LiveRun, node: NodeId) -> None:
        """Pin a run that has no versions yet to those of a node that is already running one of its jobs.

        That job was leased in a `BulkGroup`, or by a steward that could not record its versions.
        """
        info = self._node_info.get(node)
        if info is not None and self._node_info.outside_plugins and not run.plugin_versions:
            run.pin_versions(self.choose_versions(task.needs, info.plugins).versions)

    def has_run_versions(self, task: LiveTask, node: NodeId) -> bool:
        """Check whether a node has the versions of the outside plugins that the task's run uses now."""
        needs = self.choose_run_versions(task)
        return not needs.versions or node in self.list_eligible_nodes(needs)

    # ---- explanations

    def explain_node_eligibility(self, needs: TaskRequirements) -> dict[NodeId, list[str]]:
        """Return every known node, with the reasons why it gets no job of the task; no reasons if it can get one."""
        eligible = self.list_eligible_nodes(needs)
        sides = self.split_needs(needs) if needs.has_placed_sides else [needs]
        objections = [self._explain_nodes(side) for side in sides]
        explained: dict[NodeId, list[str]] = {node: [] for node in objections[0]}
        for node in explained.keys() - eligible:
            explained[node] = list(dict.fromkeys(reason for side in objections for reason in side[node]))
        return explained

    def _explain_nodes(self, needs: TaskRequirements) -> dict[NodeId, list[str]]:
        live = self._scheduler.ownership.get_live_nodes()
        members = self._scheduler.ownership.members
        drained = {node for node, member in members.items() if not member.meta.weight}
        return {
            node: ([] if node in live else ["is not alive"])
            + explain_ineligible_node(node, info, needs, self._scheduler.region, drained=node in drained)
            for node, info in sorted(self._node_info.items())
        }

    def explain_no_node(self, needs: TaskRequirements) -> str | None:
        """Say why no node can run a task with these needs. Returns None if a node can."""
        if not self._node_info or self.list_eligible_nodes(needs):
            return None

        sides = self.split_needs(needs)
        blocked = [index for index, side in enumerate(sides) if not self.list_matching_nodes(side)]
        has_open_side = len(blocked) < len(sides)
        reason = self._summarize_objections(needs)
        parts = [self._summarize_objections(sides[index]) for index in blocked]
        if needs.has_placed_sides or (has_open_side and parts != [reason]):
            labels = _label_sides(len(sides))
            reason = "; ".join(labels[index] + part for index, part in zip(blocked, parts, strict=True))

        # If only the task's placement blocks these sides, a placement for each side would help.
        unplaced = (remove_placement(sides[index], needs, self._node_info) for index in blocked)
        if not needs.has_placed_sides and has_open_side and all(map(self.list_matching_nodes, unplaced)):
            reason += "; to read and write on different nodes, set placement in [source] or [sink]"
        return f"{NO_NODE}: {reason}"

    def _summarize_objections(self, needs: TaskRequirements) -> str:
        names: dict[str, list[str]] = {}
        for node, reasons in self._explain_nodes(needs).items():
            names.setdefault(" and ".join(reasons), []).append(self._node_info[node].name)
        return ", and ".join(
            f"node {min(nodes)}{f' (and {len(nodes) - 1} more)' if len(nodes) > 1 else ''} {reasons}"
            for reasons, nodes in sorted(names.items())
        )


def _label_sides(count: int) -> list[str]:
    """Return the words that introduce the objections for each side of a task: its source, then its sinks."""
    if count == 1:
        return [""]
    if count == 2:
        return ["for its source, ", "for its sink, "]
    return ["for its source, ", *(f"for its sink {number}, " for number in range(1, count))]

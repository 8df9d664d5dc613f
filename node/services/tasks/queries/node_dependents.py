"""Lists the tasks that cannot run without a node. A drain moves their state, but not the node's files and secrets."""

import asyncio
import itertools
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node.schema.cluster import DependentTask, NodeDependents
from collect_node.schema.tasks import TASK_STATES, TERMINAL
from gossip.identity import NodeId
from gossip.member import MemberState
from node.api.request import PathId
from node.api.route import get
from node.base.calls import TaskSearch, handles
from node.base.problems import build_not_found
from node.core.machine import Core
from node.core.protocol.messages import NodeInfo
from node.core.scheduling.eligibility import TaskRequirements, explain_ineligible_node
from node.core.scheduling.task import derive_requirements, derive_step_requirements
from node.core.task_view import TaskReader
from node.services.tasks.hosts.local_paths import PathLocator
from node.services.tasks.queries.listing import ITEMS_PER_YIELD, SlotSearch, TaskLists
from node.spec.endpoints import build_label
from node.spec.functions import DIGEST_MARK

MAX_DEPENDENTS = 200
MAX_EXAMINED_TASKS = 5000
"""Maximum tasks whose needs one node examines."""


class FindDependents(TaskSearch[NodeDependents], name="node-dependents", kw_only=True):
    """Any node -> each node: which tasks in these slots need `node`?"""

    node: NodeId


@dataclass(eq=False, repr=False)
class DependentTasks:
    tag = "mesh"

    locator: PathLocator
    lists: TaskLists
    search: SlotSearch

    @get("/v1/nodes/{id}/dependents", role="viewer", problems=(404, 503))
    async def list_node_dependents(self, node: PathId) -> NodeDependents:
        """List the tasks that only the node with this id can run, for example because of its files or secrets."""
        if node not in self.locator.core.ownership.members:
            raise build_not_found(f"there is no node with the id {node[:64]!r}")
        search = FindDependents(slots=[], limit=MAX_DEPENDENTS, node=NodeId(node))
        answers, missing = await self.lists.search_mesh(search)
        tasks = sorted((task for answer in answers for task in answer.tasks), key=lambda task: task.name or task.id)
        return NodeDependents(tasks=tasks, partial=bool(missing) or any(answer.partial for answer in answers))

    @handles
    async def _find_dependents(self, call: FindDependents) -> NodeDependents:
        # A task with a name counts even if it has ended, because it is likely to be run again.
        unfinished = replace(call, state=tuple(state for state in TASK_STATES if state not in TERMINAL))
        readers = itertools.chain(self.search.iter_named(call), self.search.iter_unnamed(unfinished))
        tasks: list[DependentTask] = []
        examined = 0
        for count, reader in enumerate(readers, 1):
            if reader is not None:
                if len(tasks) == call.limit or examined == MAX_EXAMINED_TASKS:
                    return NodeDependents(tasks=tasks, partial=True)
                examined += 1
                if needs := self._list_needs(reader, call.node):
                    submission = reader.submission
                    tasks.append(
                        DependentTask(
                            id=str(reader.id),
                            name=submission.name,
                            tenant=submission.tenant,
                            needs=needs,
                            label=build_label(reader.effective.spec),
                        )
                    )
            if count % ITEMS_PER_YIELD == 0:
                await asyncio.sleep(0)
        return NodeDependents(tasks=tasks)

    def _list_needs(self, reader: TaskReader, node: NodeId) -> list[str]:
        """List what the task needs of this node, and gets from no other."""
        locator = self.locator
        core = locator.core
        peers = _list_working_nodes(core) - {node}
        others = {other: facts for other, facts in locator.nodes.items() if other in peers and not facts.paused}
        spec = reader.effective.spec
        home = reader.home

        needs = [
            f"the path {path.key}"
            for path in locator.locate_paths(spec, home)
            if locator.is_on_node(path, node) and not any(locator.is_on_node(path, other) for other in others)
        ]
        if node not in locator.nodes:
            return needs

        sides = core.steward.eligibility.split_needs(derive_requirements(spec, home.roots, home.node))
        if spec.steps:
            sides += core.steward.eligibility.split_needs(derive_step_requirements(spec, home))
        candidates = others | {node: replace(locator.nodes[node], paused=False)}
        # A task stays in its home region while that has a node. Without one, another region takes it over.
        has_home = any(core.ownership.members[peer].meta.region == reader.id.region for peer in peers)
        region = reader.id.region if has_home else ""
        is_needed = False
        for side in sides:
            if _list_able_nodes(side, candidates, region) == [node]:
                is_needed = True
                needs += _list_missing_items(side, others, region)
        return list(dict.fromkeys(needs)) or (["its placement or roots"] if is_needed else [])


def _list_working_nodes(core: Core) -> frozenset[NodeId]:
    """List the live nodes, and the nodes of unreachable regions, which may only be cut off."""
    ownership = core.ownership
    dead = (member for member in ownership.members.values() if member.state is MemberState.DEAD)
    cut_off = {member.id for member in dead if member.meta.region in ownership.regions.unreachable}
    return ownership.get_live_nodes() | cut_off


def _list_able_nodes(side: TaskRequirements, nodes: dict[NodeId, NodeInfo], region: str) -> list[NodeId]:
    return [node for node, info in nodes.items() if not explain_ineligible_node(node, info, side, region)]


def _list_missing_items(side: TaskRequirements, others: dict[NodeId, NodeInfo], region: str) -> list[str]:
    """Name the secrets, connections, plugins and programs that the nodes of the same placement lack."""
    placed = [others[node] for node in _list_able_nodes(TaskRequirements(placement=side.placement), others, region)]
    secrets = {name for info in placed for name in side.secrets.difference(info.secrets)}
    plugins = {name for info in placed for name in side.plugins.difference(info.plugins)}
    # A connection is stored as a secret with the name NAME@TENANT.
    items = [f"the connection {name.partition('@')[0]}" if "@" in name else f"the secret {name}" for name in secrets]
    items += ["the " + name.partition(DIGEST_MARK)[0].replace(":", " ", 1) for name in plugins]
    return sorted(items)

"""Chooses the home of a new task. Among the nodes that its placement allows, the first rule that applies decides:

1. The host on which other tasks already use one of its paths.
2. The node that took the request, if the task has no placement or reads files. The user most likely has them there.
3. The first node by name.

A task that reads a file which no other task writes skips rule 1, because another host may have other data under that
name. Whenever one path ends up on two hosts, both tasks warn of it.
"""

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Task
from gossip.identity import NodeId
from gossip.member import MemberState
from node.base.calls import Call, handles
from node.base.problems import Refused
from node.runtime.calls import Rpc
from node.services.tasks.hosts.local_paths import ANYWHERE, LocalPath, PathKey, PathLocator
from node.services.tasks.hosts.path_index import MAX_INDEXED_TASKS, FindPathUsers, PathUser
from node.services.tasks.hosts.roots import TaskRoots, may_have_paths
from node.services.tasks.storage.replicas import Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore
from node.spec.check import CheckedSpec
from node.spec.effective import decode_spec, may_have_key
from state.commands import Home

Users = Mapping[PathKey, Sequence[PathUser]]


class LocateTaskPaths(Call[list[LocalPath]], name="task-paths"):
    """Any node -> a replica: list the local paths of a task."""

    id: str


class DescribeMove(Call[str], name="path-move"):
    """Any node -> a replica: which paths would this edit move? See `PathLocator.plan_change`."""

    id: str
    spec: bytes
    home: Home


class HomeChoice(NamedTuple):
    """`users`: the other tasks that name the paths. It is empty if the nodes have the same folders."""

    home: Home
    users: Users = {}


@dataclass(eq=False, repr=False)
class TaskHomes:
    locator: PathLocator
    roots: TaskRoots
    rpc: Rpc
    replicas: Replicas
    store: TaskStore

    async def choose_home(self, specs: Sequence[CheckedSpec], *, reserve: bool = False) -> HomeChoice:
        """Choose one home for tasks that are stored together. `reserve`: they are about to be created."""
        here = Home(self.roots.find_used_roots(specs), self.locator.core.me)
        if not here.roots:
            return HomeChoice(here)
        sample = list(itertools.islice(filter(may_have_paths, specs), MAX_INDEXED_TASKS))
        is_placed = any(may_have_key(checked.data, "placement") for checked in sample)
        if not (is_placed or self.locator.has_separate_hosts()):
            return HomeChoice(here)
        return await self.choose_among_hosts([checked.spec for checked in sample], here, reserve=reserve)

    async def choose_among_hosts(self, specs: Sequence[TaskSpec], here: Home, *, reserve: bool = False) -> HomeChoice:
        """Apply the rules of this module. `here`: the home on this node."""
        paths = self._locate_all(specs, here)
        if not paths:
            return HomeChoice(here)

        ranked = self._rank_nodes(paths)
        home = self.find_allowed_home(specs, here, ranked)
        if home is None:
            # The task waits for its node. Without a fingerprint, it takes the folder of the node that turns up.
            return HomeChoice(Home(here.roots | {path.key.root: "" for path in paths}, here.node))
        if not self.locator.has_separate_hosts():
            return HomeChoice(home)

        users, reserved = await self._fetch_users(self._locate_all(specs, home), reserve=reserve)
        hosts = _list_hosts_to_join(paths, users, reserved)
        # A node that has left the mesh would keep the task waiting forever.
        members = self.locator.core.ownership.members
        hosts = [host for host in hosts if host in members and members[host].state is not MemberState.LEFT]
        return HomeChoice(self.find_allowed_home(specs, here, hosts) or home, users)

    def _locate_all(self, specs: Sequence[TaskSpec], home: Home) -> list[LocalPath]:
        return [path for spec in specs for path in self.locator.locate_paths(spec, home)]

    def _rank_nodes(self, paths: Sequence[LocalPath]) -> list[NodeId]:
        core = self.locator.core
        nodes = self.locator.nodes
        live = core.ownership.get_live_nodes()
        ranked = sorted(nodes, key=lambda node: (node not in live, nodes[node].paused, nodes[node].name, node))
        reads_files = not all(path.is_written for path in paths)
        is_unplaced = any(path.placement == ANYWHERE for path in paths)
        if reads_files or (is_unplaced and not core.copies.draining):
            return [core.me, *ranked]
        return ranked

    def find_allowed_home(self, specs: Sequence[TaskSpec], here: Home, nodes: Sequence[NodeId]) -> Home | None:
        """Return the home on the first of these nodes that the placements allow."""
        for node in nodes:
            if node == here.node or node in self.locator.nodes:  # otherwise its folders are unknown
                home = self.locator.build_home(node, here.roots)
                if all(map(self.locator.obeys_placement, self._locate_all(specs, home))):
                    return home
        return None

    async def _fetch_users(self, paths: Sequence[LocalPath], *, reserve: bool = False) -> tuple[Users, NodeId | None]:
        """Return the users of each path, and the reserved host. Other replicas make up for a node that is silent."""
        call = FindPathUsers(list(dict.fromkeys(path.key for path in paths)))
        if reserve:
            call = FindPathUsers(call.keys, [(path.key, path.host) for path in paths if path.is_written and path.host])
        members = self.locator.core.ownership.members
        alive = [node for node, member in members.items() if member.state is MemberState.ALIVE]
        answers = [answer for answer in (await self.rpc.call_all(alive, call)).values() if answer is not None]

        users = {}
        for index, key in enumerate(call.keys):
            distinct = {user for answer in answers for user in answer.users[index]}
            users[key] = sorted(distinct, key=lambda user: (not user.is_writer, user.label))
        # The answers are sorted by node, so every submit follows the reservation of the same node.
        return users, answers[0].reserved if answers else None

    def list_new_warnings(self, spec: TaskSpec, choice: HomeChoice) -> list[str]:
        """Say where the paths of a new task are, and on which other hosts they are used."""
        if not choice.users:
            return []
        paths = self.locator.locate_paths(spec, choice.home)
        return self._list_warnings(paths, choice.users, tenant=spec.tenant, label=spec.name)

    async def fetch_warnings(self, task: Task, spec: TaskSpec) -> list[str]:
        """Say the same of a task that exists."""
        paths: list[LocalPath] = []
        if self.locator.has_separate_hosts() and self.roots.list_root_names(spec):
            with contextlib.suppress(Refused):  # a warning is no reason to fail the request
                paths = await self.replicas.read_about(TaskRef(task.id), LocateTaskPaths)
        if not paths:
            return []
        users, _ = await self._fetch_users(paths)
        return self._list_warnings(paths, users, tenant=task.tenant, label=task.name or task.id)

    def _list_warnings(self, paths: Sequence[LocalPath], users: Users, *, tenant: str, label: str | None) -> list[str]:
        locator = self.locator
        live = locator.core.ownership.get_live_nodes() & locator.nodes.keys()
        warnings = []
        for path in paths:
            if path.host is None:
                continue
            host = locator.name_node(path.host)
            root = path.key.root
            # With `placement.nodes`, the user has chosen the host.
            is_stated = len(path.placement.nodes or ()) == 1
            if not is_stated and not all(locator.is_on_node(path, node) for node in live):
                warnings.append(
                    f"root {root} is not shared: the task uses the folder on node {host}, and waits while that is "
                    f"down; set shared = true in [roots.{root}] if all nodes see the same files there"
                )

            others = (user for user in users.get(path.key, ()) if (user.tenant, user.label) != (tenant, label))
            if other := next((user for user in others if not locator.is_on_node(path, user.host)), None):
                who = f"task {other.label}" if other.tenant == tenant else "a task of another tenant"
                warnings.append(
                    f"{path.key} is on two hosts: this task uses it on node {host}, and {who} on node "
                    f"{locator.name_node(other.host)}; give both the same placement.nodes, or different paths"
                )
        return list(dict.fromkeys(warnings))

    async def fetch_move(self, task: Task, checked: CheckedSpec, home: Home) -> str:
        """Describe the paths that an edit would move; "" if none. Raises Refused as the edit would."""
        if not home.roots:
            return ""
        return await self.replicas.read_about(TaskRef(task.id), lambda ref: DescribeMove(ref, checked.data, home))

    @handles
    async def _locate_task_paths(self, call: LocateTaskPaths) -> list[LocalPath]:
        reader = self.store.open_task(call.id)
        return self.locator.locate_paths(reader.effective.spec, reader.home)

    @handles
    async def _describe_move(self, call: DescribeMove) -> str:
        return self.locator.plan_change(self.store.open_task(call.id), decode_spec(call.spec), call.home).move


def _list_hosts_to_join(paths: Sequence[LocalPath], users: Users, reserved: NodeId | None) -> list[NodeId]:
    """List the hosts on which other tasks use one of these paths, and write all that are to be read."""
    hosts = list(dict.fromkeys(user.host for path in paths for user in users.get(path.key, ())))
    if reserved is not None:
        hosts.append(reserved)
    for path in paths:
        if not path.is_written:
            writers = {user.host for user in users.get(path.key, ()) if user.is_writer}
            hosts = [host for host in hosts if host in writers]
    return hosts

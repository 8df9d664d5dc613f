"""Finds the hosts of a task's local paths, and decides whether an edit moves them.

A path is *local* if its root is not shared, so that it means another file on each host. The *home* of a task is the
node whose folders it uses. It is stored, because the files do not move when nodes or labels change.
"""

import itertools
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from collect_node.schema.spec import PlacementSpec, TaskSpec
from gossip.identity import NodeId
from node.base.problems import build_refusal
from node.core.machine import Core
from node.core.protocol.messages import NodeInfo
from node.core.scheduling.eligibility import NO_FOLDER, TaskRequirements, explain_placement_mismatch
from node.core.scheduling.sides import choose_folder
from node.core.task_view import TaskReader
from node.execution.host.roots import split_root
from node.runtime.health import NodeHealth
from node.services.tasks.hosts.roots import list_plugin_tables, list_table_paths
from node.spec.effective import get_placement, has_placed_sides
from node.spec.model import DEFAULT_ROOT
from plugins.catalog.registry import Registry
from state.commands import Command, Home, SetHome

ANYWHERE = PlacementSpec()
_WILDCARD = re.compile(r"[*?\[{]")


class PathKey(NamedTuple):
    """Equal for all spellings of a path. `tenant`: set if the path is in the folder of an isolated tenant."""

    tenant: str
    root: str
    path: str

    def __str__(self) -> str:
        return self.path if self.root == DEFAULT_ROOT else f"{self.root}:{self.path}"


class LocalPath(msgspec.Struct, frozen=True, kw_only=True):
    """A local path of a task. `host`: a node that has its folder; None if the placement does not lead to one."""

    key: PathKey
    is_written: bool
    placement: PlacementSpec
    host: NodeId | None


class HomeChange(NamedTuple):
    """What an edit does to the home of a task. `move`: as in "out from node a to node b"; "" if all paths stay."""

    commands: Sequence[Command] = ()
    move: str = ""


@dataclass(eq=False, repr=False)
class PathLocator:
    core: Core
    registry: Registry
    health: NodeHealth

    @property
    def nodes(self) -> Mapping[NodeId, NodeInfo]:
        """The nodes that this one has heard from since it started, including those that have died since."""
        return self.core.scheduler.node_info

    def has_separate_hosts(self) -> bool:
        """Check whether a path can mean different files on two nodes of the mesh."""
        if any(info.roots != self.health.roots for info in self.nodes.values()):
            return True
        return any(node not in self.nodes for node in self.core.ownership.members if node != self.core.me)

    def name_node(self, node: NodeId) -> str:
        member = self.core.ownership.members.get(node)
        return member.meta.name if member else node

    def _get_roots(self, node: NodeId) -> Mapping[str, tuple[bool, str]]:
        if node == self.core.me:
            return self.health.roots
        return self.nodes[node].roots if node in self.nodes else {}

    def is_on_node(self, path: LocalPath, node: NodeId) -> bool:
        """Check whether the node sees the folder of the path. Several nodes of one machine may do so."""
        if path.host is None or path.host == node:
            return path.host == node
        folder = self._get_roots(node).get(path.key.root)
        return folder is not None and folder == self._get_roots(path.host).get(path.key.root)

    def build_home(self, node: NodeId, names: Iterable[str]) -> Home:
        """Build a home with the folders that this node has as the named roots. One that it lacks is another node's."""
        known = {**self.health.find_peer_roots(), **self.health.roots, **self._get_roots(node)}
        return Home({name: known.get(name, (False, ""))[1] for name in sorted(names)}, node)

    def locate_paths(self, spec: TaskSpec, home: Home) -> list[LocalPath]:
        """List the local paths of a spec, each with the host on which the scheduler would use it."""
        needs = TaskRequirements(roots=home.roots, origin=home.node, has_placed_sides=has_placed_sides(spec))
        located = []
        for role, table in list_plugin_tables(spec):
            placement = get_placement(spec, table if role == "sink" else spec.source)
            for path in list_table_paths(self.registry, role, table):
                key = _build_key(spec, path)
                host = self._find_host(key.root, needs, placement)
                views = {**self.health.roots, **self._get_roots(host or self.core.me)}
                is_shared, _ = views.get(key.root, (False, ""))
                if not is_shared:
                    located.append(LocalPath(key=key, is_written=role == "sink", placement=placement, host=host))
        return located

    def _find_host(self, root: str, needs: TaskRequirements, placement: PlacementSpec) -> NodeId | None:
        folder = choose_folder(root, needs, placement, self.nodes)
        if folder == NO_FOLDER:
            return None
        holders = [node for node, info in self.nodes.items() if info.roots.get(root, (False, ""))[1] == folder]
        # Without a holder, the home is down, or its folder was created again and has a new fingerprint.
        return min(holders) if holders and needs.origin not in holders else NodeId(needs.origin)

    def obeys_placement(self, path: LocalPath) -> bool:
        """Check whether a node that sees the path may also run the source or the sink that names it."""
        placement = path.placement
        if path.host is not None and path.host not in self.nodes:  # only its name is known
            names = {path.host, self.name_node(path.host)}
            return placement == ANYWHERE or not names.isdisjoint(placement.nodes or ())

        for node, info in self.nodes.items():
            is_in_region = placement.region or placement.nodes or info.region in ("", self.core.config.region)
            may_run = info.collects and is_in_region and not explain_placement_mismatch(node, info, placement)
            if may_run and self.is_on_node(path, node):
                return True
        return False

    def plan_change(self, reader: TaskReader, spec: TaskSpec, proposed: Home) -> HomeChange:
        """Decide the home of a task that gets a new spec. Its paths stay where they are if the placement allows that.

        `proposed`: the home that a new task with this spec would get.
        Raises Refused if the paths must leave their host, and no other is known.
        """
        current = reader.home
        before = [path for path in self.locate_paths(reader.effective.spec, current) if path.host]
        home = self._choose_next_home(before, spec, current, proposed)
        move = self._describe_move(before, self.locate_paths(spec, home))

        # An open run keeps its spec, and so needs the folders that the new one no longer names.
        if not move and reader.get_state()[0] in ("running", "paused"):
            home = Home(current.roots | home.roots, home.node)
        return HomeChange([] if home == current else [SetHome(home.roots, home.node)], move)

    def _choose_next_home(self, before: list[LocalPath], spec: TaskSpec, current: Home, proposed: Home) -> Home:
        added = self.build_home(NodeId(current.node), proposed.roots).roots
        kept = Home({name: current.roots.get(name) or folder for name, folder in added.items()}, current.node)
        if not before:
            return proposed if self.locate_paths(spec, proposed) else kept

        # A source or a sink with a placement of its own may have its files on another node than the home.
        at_paths = [
            self.build_home(path.host, proposed.roots) for path in before if path.host and path.host in self.nodes
        ]
        for home in (kept, *at_paths):
            after = self.locate_paths(spec, home)
            if all(self._may_stay(path, before) for path in after) and not self._describe_move(before, after):
                return home

        # If only one side moves, the other keeps its host.
        for home in (kept, proposed):
            if all(map(self.obeys_placement, self.locate_paths(spec, home))):
                return home
        if all(_is_unchanged(path, before) for path in self.locate_paths(spec, kept)):
            return kept  # the task has waited for a node before this edit
        raise build_refusal(
            409,
            "no-node",
            f"placement: {before[0].key} is a local path, and no node with that placement can take it over; "
            "start or label that node first, or name one in placement.nodes",
        )

    def _may_stay(self, path: LocalPath, before: list[LocalPath]) -> bool:
        """A host that is down keeps its paths, although its labels are unknown, unless the placement changes."""
        return self.obeys_placement(path) or (path.host not in self.nodes and _is_unchanged(path, before))

    def _describe_move(self, before: list[LocalPath], after: list[LocalPath]) -> str:
        moves = []
        for old, new in itertools.product(before, after):
            if old.is_written != new.is_written or not (old.host and new.host):
                continue
            if old.key.root == new.key.root and not self.is_on_node(old, new.host):
                moves.append(f"{new.key} from node {self.name_node(old.host)} to node {self.name_node(new.host)}")
        return " and ".join(dict.fromkeys(moves))


def _is_unchanged(path: LocalPath, before: list[LocalPath]) -> bool:
    return any((old.host, old.placement) == (path.host, path.placement) for old in before)


def _build_key(spec: TaskSpec, path: str) -> PathKey:
    """Normalise a path. A pattern such as `out/*.csv` stands for its folder, unless that is the whole root."""
    root, relative = split_root(path)
    parts = posixpath.normpath(relative).split("/")
    folder = list(itertools.takewhile(lambda part: not _WILDCARD.search(part), parts))
    tenant = spec.tenant if spec.isolated and root == DEFAULT_ROOT else ""
    return PathKey(tenant, root, "/".join(folder or parts))

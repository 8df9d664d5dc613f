"""The base class of request bodies, and what a check needs to know about the mesh and its roots."""

from collections.abc import Mapping, Sequence

import msgspec

from collect_node.schema.connections import ConnectionInfo
from plugins.shared.network.policy import NODE_POLICY, ProcessPolicy

DEFAULT_ROOT = "default"


class RequestBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A table that a client sends. Unknown keys are errors."""


class SpecContext(msgspec.Struct, kw_only=True):
    """What a check needs to know about this node and the mesh."""

    roots: dict[str, bool]
    """Roots of this node, and those that only other nodes have: name -> whether it is shared."""
    folders: dict[str, str] = {}
    """Root name -> absolute path on this node. If given, a submit checks that the source files exist."""
    secrets: frozenset[str]
    """Names of the secrets that any live node has."""
    has_mesh: bool = True
    """Whether there is a mesh. False for `collect try`, which uses the secrets and programs of this host."""
    bindings: Sequence[tuple[str, tuple[str, ...]]] = ()
    """Secrets that a live node binds, each with the only hosts that it may go to."""
    programs: frozenset[str] = frozenset()
    """Names of the programs that any live node allows and has."""
    plugins: frozenset[str] = frozenset()
    """Has "kind:name" of each plugin that works on a live node."""
    nodes: frozenset[str]
    """Ids and names of the members."""
    regions: frozenset[str] = frozenset()
    """Regions of all members, dead ones included. If given, a task may name only these."""
    voters: int = 1
    """Replicas of a slot in this region that vote on its lease, dead ones included."""
    voters_in: Mapping[str, int] = {}
    """The number of voting replicas of a slot in each region, dead ones included."""
    outdated_nodes: Sequence[str] = ()
    """Names of the nodes that run the previous protocol, or may return with it; see `gossip.versions`."""
    policy: ProcessPolicy = NODE_POLICY
    """The policy of the process that will run the task."""
    tenant: str | None = None
    """The isolated tenant to which roots and secrets were narrowed."""
    connections: Mapping[str, ConnectionInfo] = {}
    """The connections of all tenants, by `make_connection_key`."""

    @property
    def runs_here(self) -> bool:
        """Whether the task runs in this process instead of being submitted, as in `collect try` and `collect copy`."""
        return self.policy.is_temporary or not self.has_mesh


def split_path(path: str) -> tuple[str, str]:
    """Split "root:relative" into (root, relative). Without a root it is the default root."""
    root, colon, relative = path.partition(":")
    # The colon in a placeholder such as {due:%Y} names no root.
    names_root = colon and "/" not in root and "{" not in root
    return (root, relative) if names_root else (DEFAULT_ROOT, path)

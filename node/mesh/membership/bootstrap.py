"""Decides at startup whether the node founds a mesh, joins one, resumes or refuses to start.

    data directory has a key   Resume. `--join` and `--key-file` must name the same mesh. Of two keys of one mesh the
                               later one is kept, so the command line of the first start stays valid.
                               Only a node that was never used follows them into another mesh.
    --join and --key-file      Both must name the same mesh. The token is used.
    --join TOKEN               Try the token's addresses. Keep the key in the token. For a one-time token, keep the
                               key that a member sends.
    --key-file FILE            Keep that key. Found the mesh if the key is new, and nothing points to another node:
                               no seed, no token, no advert by mDNS. See `founding`.
    --seed only                Refuse: there is a mesh, but no key for it.
    none of these              Refuse if the directory has a roster: it belongs to a mesh and has lost its key.
                               Otherwise search for a mesh by mDNS. If there is one, refuse and say how to join it.
                               If there is none, make a cluster key and start a mesh of one node.

A refusal changes nothing and says what to do.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from collect_node.platform.files import path_exists
from node.mesh.membership.founding import FoundingReason, read_founder_mark, take_key_mark, write_founder_mark
from node.security.join_tokens import OneTimeToken, parse_token
from node.security.keys import (
    CLUSTER_KEY_FILE,
    ClusterKey,
    generate_cluster_key,
    load_cluster_key,
    read_cluster_key,
    store_cluster_key,
)
from node.security.roster import ROSTER_FILE

if TYPE_CHECKING:
    from node.mesh.membership.mdns import MdnsAdvert

MDNS_SEARCH_SECONDS = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinOptions:
    """The user's input. `seeds`: they imply that a mesh exists, so a start without a key is refused."""

    join: str | None = None
    key_file: Path | None = None
    seeds: tuple[str, ...] = ()
    mdns: bool = True


@dataclass(frozen=True, slots=True)
class StartDecision:
    """The node can start; its cluster key is in the data directory.

    `founded`: this is a new mesh. `addresses`: join sockets to try first.
    """

    cluster: ClusterKey = field(repr=False)
    founded: bool = False
    addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RefuseDecision:
    """The node must not start. Nothing was changed. `message` says what to do; the caller prints it, exits with 2."""

    message: str


Finder = Callable[[float], Awaitable[list["MdnsAdvert"]]]
TokenJoiner = Callable[[OneTimeToken], Awaitable[ClusterKey]]
"""Joins with a one-time token. On return the cluster key is in the data directory."""


async def _discover_nodes(seconds: float) -> list["MdnsAdvert"]:
    from node.mesh.membership.mdns import discover_nodes  # zeroconf is slow to import, and most starts do not search

    return await discover_nodes(seconds)


async def decide_startup(
    data_dir: Path, options: JoinOptions, finder: Finder = _discover_nodes, enter: TokenJoiner | None = None
) -> StartDecision | RefuseDecision:
    """Decide how the node starts, by the table in the module's docstring.

    Raises BadKey or BadToken for input that cannot be read, and whatever `enter` raises.
    """
    stored = load_cluster_key(data_dir)
    token = parse_token(options.join) if options.join is not None else None
    addresses = token.addresses if token else ()
    file_key = read_cluster_key(options.key_file) if options.key_file else None
    if token and file_key and token.mesh_id != file_key.mesh_id:
        return RefuseDecision(describe_mesh_mismatch(token.mesh_id, file_key.mesh_id))

    given = token or file_key
    if stored and given and stored.mesh_id != given.mesh_id:
        from node.mesh.membership.unused import list_uses, set_mesh_aside  # `collect copy` does not need it

        if not (uses := list_uses(data_dir)):
            with set_mesh_aside(data_dir):
                return await decide_startup(data_dir, options, finder, enter)
        return RefuseDecision(
            f"{data_dir} belongs to mesh {stored.mesh_id}, but the given key is for mesh {given.mesh_id}. "
            f"Only an unused node can change its mesh, and this one has had {', '.join(uses)}. "
            "Use another --data-dir, or start without --join and --key-file to stay in the first mesh."
        )

    # A one-time token works only once. At a restart with the same command line, the stored key is used.
    if isinstance(token, OneTimeToken):
        if stored is None:
            assert enter is not None
            stored = await enter(token)
    else:
        given_key = token.cluster if token else file_key
        if given_key and (stored is None or given_key.is_newer_than(stored)):
            store_cluster_key(data_dir, given_key)
            stored = given_key

    if stored is None:
        return await _decide_keyless_startup(data_dir, options, finder)

    # A node that joins also uses up the mark: from now on the mesh may exist.
    if options.key_file and file_key and take_key_mark(options.key_file, file_key):
        write_founder_mark(data_dir, FoundingReason.NEW_KEY)
    founded = await _is_founder(data_dir, stored, options, finder)
    return StartDecision(stored, founded=founded, addresses=addresses)


async def _is_founder(data_dir: Path, cluster: ClusterKey, options: JoinOptions, finder: Finder) -> bool:
    reason = read_founder_mark(data_dir)
    if reason is None:
        return False
    if reason is FoundingReason.OPERATOR:
        return True

    # Hosts with a copy of the new key may have started first, and this node may be cut off from them.
    if options.join is not None or options.seeds:
        return False
    adverts = await finder(MDNS_SEARCH_SECONDS) if options.mdns else []
    return all(advert.mesh != cluster.mesh_id for advert in adverts)


async def _decide_keyless_startup(
    data_dir: Path, options: JoinOptions, finder: Finder
) -> StartDecision | RefuseDecision:
    if options.seeds:
        return RefuseDecision(f"--seed {options.seeds[0]} names a mesh, but this node has no key for it. {REMEDY}")
    if path_exists(data_dir / ROSTER_FILE):
        return RefuseDecision(
            f"{data_dir} belongs to a mesh, but its {CLUSTER_KEY_FILE} is missing. No new mesh was started. {REMEDY} "
            "To start a new mesh, use another --data-dir."
        )
    adverts = await finder(MDNS_SEARCH_SECONDS) if options.mdns else []
    if adverts:
        from node.mesh.membership.hints import describe_meshes  # it imports zeroconf

        where = describe_meshes(adverts) or "its advert is malformed"
        return RefuseDecision(
            f"there is already a mesh on this network: {where}. No new one was started. {REMEDY} "
            "To start a separate mesh anyway, use --no-mdns."
        )

    cluster = generate_cluster_key()
    store_cluster_key(data_dir, cluster)
    return StartDecision(cluster, founded=True)


REMEDY = (
    "To join, start this node with `--join TOKEN` (run `collect token join` on a member to get a token), or with "
    "`--key-file FILE` (a copy of cluster.key from a member's data directory)."
)


def describe_mesh_mismatch(token: str, key_file: str) -> str:
    """Return the message for a join token and a key file of different meshes."""
    return f"--join is for mesh {token}, but mesh.key_file is for mesh {key_file}: remove the wrong one"

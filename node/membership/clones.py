"""Refuses to start from a copy of the data directory of a node that is still running.

The members would take the copy's later boot for a restart, and drop the original. So before it listens, a node says
hello at its own last address. If it was on another host, it also asks some members for its current address, since the
original may have moved. Only an answer with the cluster key and this node's id counts. Without one the node starts: its
folder was moved or restored, or the original cannot be reached.
"""

import asyncio
import random
import socket
from collections.abc import Iterable
from pathlib import Path

import zmq

from collect_node.plugin.hosts import is_loopback
from node.address import get_host, list_local_addresses
from node.files import CannotStart
from node.membership.join_client import JoinResult, join_with_key
from node.membership.join_server import JoinFailed
from node.security.keys import ClusterKey, NodeKeys, load_node_keys
from node.security.roster import Roster, RosterEntry
from node.transport.base import SyncContext

HELLO_TIMEOUT = 3.0
"""Seconds. A start takes this much longer if a former address drops packets."""
MAX_ASKED_MEMBERS = 8


async def refuse_clone(data_dir: Path, roster: Roster, cluster: ClusterKey, *, follows_network: bool) -> None:
    """Raise CannotStart if another process runs as this node. `follows_network`: it chooses its own address."""
    keys = load_node_keys(data_dir)
    former = roster.get_entry(keys.id)
    if former is None or not former.join:
        return
    asked = {former.join}
    former_host = get_host(former.join)
    was_offline = follows_network and is_loopback(former_host)
    if was_offline or former_host not in list_local_addresses(socket.AF_INET, socket.AF_INET6):
        members = [entry.join for entry in roster.list_entries() if entry.join and not entry.revoked]
        asked.update(random.sample(members, min(len(members), MAX_ASKED_MEMBERS)))
    answers = await _collect_answers(asked, keys, cluster)
    reported = {entry.join for answer in answers for entry in answer.roster if entry.id == keys.id and entry.join}
    answers += await _collect_answers(reported - asked, keys, cluster)
    if original := next((answer.server for answer in answers if answer.server.id == keys.id), None):
        raise CannotStart(
            f"{data_dir} is a copy of the data directory of the node {original.name}, which is running at "
            f"{original.gossip}. To add a node, start with an empty --data-dir, and with --join or --key-file. "
            f"To move {original.name} here, stop it first"
        )


async def _collect_answers(addresses: Iterable[str], keys: NodeKeys, cluster: ClusterKey) -> list[JoinResult]:
    me = RosterEntry(public_key=keys.pair.public)  # without a boot, so that it replaces no entry
    context: SyncContext = zmq.Context()

    async def say_hello(address: str) -> JoinResult | None:
        try:
            return await join_with_key(context, address, cluster=cluster, pair=keys.pair, me=me, within=HELLO_TIMEOUT)
        except JoinFailed:
            return None

    try:
        return [answer for answer in await asyncio.gather(*map(say_hello, addresses)) if answer]
    finally:
        context.destroy(linger=0)

"""Searches for another process that runs with a copy of this node's data directory, at the start and later.

A search says hello at some join sockets, and then at the addresses that their rosters have for this id.

Before it listens, a node searches at its own last address. If it was on another host, it also asks some members, since
the original may have moved. Any answer with the cluster key and this node's id refuses the start.
Without one the node starts: its folder was moved or restored, or it is cut off.

The hellos of a running node carry a challenge, and `clone_guard` decides. Only the node's own key can stop it: the
connection proves the key of a challenge, and a keyed hash proves that of an answer.
"""

import asyncio
import contextlib
import random
import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import zmq

from collect_node._plugin.hosts import is_loopback
from collect_node.platform.files import path_exists
from node.base.address import get_host, list_local_addresses
from node.base.clock import read_boottime
from node.base.data_directory import CannotStart
from node.mesh.membership.clone_guard import CloneGuard
from node.mesh.membership.join_client import JoinResult, join_with_key
from node.mesh.membership.join_server import JoinFailed
from node.mesh.transport.base import SyncContext
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, NodeKeys, load_node_keys
from node.security.roster import Roster, RosterEntry
from state.storage.durable import replace_file

ORIGINS_FILE = "origins"
"""Join addresses on other hosts at which this directory was used, the latest first."""
ORIGINAL_FILE = "original"
"""The join address of the process for which this node last stopped."""
MAX_ORIGINS = 4
HELLO_TIMEOUT = 3.0
"""Seconds. A start takes this much longer if a former address drops packets."""
MAX_ASKED_MEMBERS = 8
POLL_INTERVAL = 0.5  # seconds


@dataclass(frozen=True, slots=True)
class CloneSearch:
    """One search for this node's id. `guard`: makes the challenges and gets their answers; None before the start."""

    context: SyncContext
    keys: NodeKeys
    cluster: ClusterKey
    guard: CloneGuard | None = None

    async def collect_answers(self, addresses: set[str]) -> list[JoinResult]:
        answers = await self._ask_all(addresses)
        reported = {address for _, address in self.list_reports(answers)}
        return answers + await self._ask_all(reported - addresses)

    def list_reports(self, answers: Iterable[JoinResult]) -> list[tuple[int, str]]:
        """Return the boot and the join address that each answer has for this node."""
        entries = (entry for answer in answers for entry in answer.roster)
        return [(entry.boot, entry.join) for entry in entries if entry.id == self.keys.id and entry.join]

    async def _ask_all(self, addresses: Iterable[str]) -> list[JoinResult]:
        return [answer for answer in await asyncio.gather(*map(self._say_hello, addresses)) if answer]

    async def _say_hello(self, address: str) -> JoinResult | None:
        try:
            answer = await join_with_key(
                self.context,
                address,
                cluster=self.cluster,
                pair=self.keys.pair,
                me=RosterEntry(public_key=self.keys.pair.public),  # without a boot, so that it replaces no entry
                within=HELLO_TIMEOUT,
                challenge=self.guard.build_report(read_boottime()) if self.guard else None,
            )
        except (JoinFailed, zmq.ZMQError):  # ZMQError: too many open files
            return None
        if self.guard and answer.report:
            self.guard.handle_answer(answer.report)
        return answer


async def refuse_clone(data_dir: Path, roster: Roster, cluster: ClusterKey, *, follows_network: bool) -> None:
    """Raise CannotStart if another process runs as this node. `follows_network`: it chooses its own address."""
    keys = load_node_keys(data_dir)
    former = roster.get_entry(keys.id)
    if former is None or not former.join:
        return

    origins = load_addresses(data_dir / ORIGINS_FILE)
    new_origins = load_addresses(data_dir / ORIGINAL_FILE)
    former_host = get_host(former.join)
    if not is_loopback(former_host) and former_host not in list_local_addresses(socket.AF_INET, socket.AF_INET6):
        new_origins.append(former.join)  # this directory was last used on another host
    asked = {former.join, *new_origins}
    # The original may have moved, so ask further. A node that chooses its address has loopback only while it has no
    # network, so that address does not show on which host the directory was used.
    if new_origins or (follows_network and is_loopback(former_host)):
        asked.update(origins, _sample_members(list_join_addresses(roster)))

    context: SyncContext = zmq.Context()
    try:
        answers = await CloneSearch(context, keys, cluster).collect_answers(asked)
    finally:
        context.destroy(linger=0)

    if original := next((answer.server for answer in answers if answer.server.id == keys.id), None):
        raise CannotStart(describe_clone(data_dir, f"the node {original.name}", original.gossip))
    if new_origins:
        save_addresses(data_dir / ORIGINS_FILE, [*new_origins, *origins])
        (data_dir / ORIGINAL_FILE).unlink(missing_ok=True)


async def challenge_forever(
    guard: CloneGuard, *, context: SyncContext, keys: NodeKeys, ring: KeyRing, list_members: Callable[[], list[str]]
) -> None:
    """Carry out the guard's rounds. A node that has never moved, and sees no sign of a clone, sends nothing."""
    while True:
        if addresses := guard.start_round(read_boottime(), _sample_members(list_members())):
            has_conflict = bool(guard.conflicting_boot)
            search = CloneSearch(context, keys, ring.current, guard)
            answers = await search.collect_answers(set(addresses))
            if has_conflict:
                guard.resolve_conflict(search.list_reports(answers))
        await asyncio.sleep(POLL_INTERVAL)


def describe_clone(data_dir: Path, original: str, address: str) -> str:
    return (
        f"{data_dir} is a copy of the data directory of {original}, which is running at {address}. To add a node, "
        "start with an empty --data-dir, and with --join or --key-file. To move that node here, stop it first"
    )


def load_addresses(path: Path) -> list[str]:
    return path.read_text(errors="replace").split() if path_exists(path) else []


def save_addresses(path: Path, addresses: Iterable[str]) -> None:
    """Keep the first few. A full disk is no reason to fail: gossip and adverts reveal a clone too."""
    with contextlib.suppress(OSError):
        replace_file(path, "\n".join(list(dict.fromkeys(addresses))[:MAX_ORIGINS]).encode())


def list_join_addresses(roster: Roster) -> list[str]:
    return [entry.join for entry in roster.list_entries() if entry.join and not entry.revoked]


def _sample_members(members: list[str]) -> list[str]:
    return random.SystemRandom().sample(members, min(len(members), MAX_ASKED_MEMBERS))

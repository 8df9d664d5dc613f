"""Runs the pure SWIM machine of `gossip`: feeds it events and carries out its effects.

It also connects the roster exchange and the join socket to the network, and saves contacts, roster,
join tokens and cluster key.
"""

import asyncio
import contextlib
import random
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, assert_never

import msgspec

from collect_node._plugin.hosts import is_loopback
from collect_node.platform.files import path_exists
from gossip.config import SwimConfig
from gossip.effects import Changed, Conflict, Contact, Event, Forget, Lagged, Left, Readmit, Received, Send, Tick
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, MemberState, Meta
from gossip.swim import Swim
from node.base.address import choose_advertised_address, get_host, join_address, shift_port, split_address
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.mesh.membership.clone_guard import CloneGuard, ProcessReport
from node.mesh.membership.clones import challenge_forever, list_join_addresses
from node.mesh.membership.enrollment import Enrollment
from node.mesh.membership.join_client import JoinAttempts, JoinResult
from node.mesh.membership.join_server import JoinHooks, JoinRecords, JoinServer, sign_answer
from node.mesh.membership.own_address import read_host_network
from node.mesh.membership.roster_sync import RosterExchange, RosterSync
from node.mesh.membership.seeds import JOIN_OFFSET
from node.mesh.membership.timer import LagAwareTimer
from node.mesh.transport.base import SyncContext
from node.mesh.transport.plane import ZmqPlane
from node.security.join_tokens import JoinTokenRecord, JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, NodeKeys
from node.security.roster import BadRoster, Roster, RosterEntry
from node.security.shared_records import SharedRecords
from state.storage.durable import replace_file

CONTACTS_FILE = "contacts"
SWIM_PREFIX = b"\x01\x01"
ROSTER_PREFIX = b"\x01\x02"
"""The first two bytes of each message: the version of this framing, and the kind of message."""
MAX_NEW_CONTACTS = 16  # nodes of one roster message to contact if gossip has not announced them
SAVE_INTERVAL = 2.0  # seconds between two checks for changes to save
SAVE_DEBOUNCE = 0.05  # seconds after a new member: members that come together are saved once
TOKEN_ADDRESSES = 3  # join sockets named in a one-time token
CALL_BACK_DELAY = 3.0  # seconds; by then, a newcomer that can reach this node is a member
DIGESTS_PER_SYNC = 3  # roster digests in the time between two push-pulls

log = get_logger(__name__)
OnEffect = Callable[[Changed | Conflict], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeCredentials:
    """This node's keys and boot, the cluster key, and the nodes and join tokens that it knows.

    `shared_records`: what members share besides the join tokens. `clone_guard`: None if clones may run.
    """

    keys: NodeKeys
    boot: Boot
    ring: KeyRing
    roster: Roster
    join_tokens: JoinTokens
    shared_records: Sequence[SharedRecords[Any]] = ()
    clone_guard: CloneGuard | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipConfig:
    """Where this node listens and what it publishes.

    `bind`: `host:port` of the control plane. The join socket is two ports above, or on a free port if this is 0.
    `advertise`: the host or `host:port` that others dial; None: derived from `bind`. `bulk`: the advertised address
    of the bulk plane. `meta.join` is filled in by the driver. `data_dir`: where known members are saved.
    `follows_network`: the node has chosen `advertise` itself, so it may be dialled on its other interfaces too.
    """

    bind: str
    bulk: str
    meta: Meta
    config: SwimConfig
    data_dir: Path
    advertise: str | None = None
    follows_network: bool = False


class SwimDriver:
    """Created and used on the membership loop. Any thread may read `members`, `last_heard_at`, `refusing`, `left`
    and `welcomed_at`.
    """

    def __init__(
        self, context: SyncContext, credentials: NodeCredentials, settings: MembershipConfig, on_effect: OnEffect
    ) -> None:
        """Open the sockets. Raises CannotBind, BadAddress, MetaTooLarge; no socket stays open then."""
        self._context = context
        self._credentials = credentials
        self._settings = settings
        self._is_offline = settings.follows_network and is_loopback(settings.advertise or "")
        self._roster = credentials.roster
        self._guard = credentials.clone_guard
        self._on_effect = on_effect
        self._rng = random.Random()

        self._contacts_path = settings.data_dir / CONTACTS_FILE
        self._saving = threading.Lock()
        self._saved = b""
        self._stores = (credentials.join_tokens, *credentials.shared_records)
        self._saved_digests = (b"", credentials.ring.compute_digest())
        self._new_member = asyncio.Event()

        with contextlib.ExitStack() as opening:
            self._open_sockets(context, settings, opening)
            self._swim = self._create_swim(settings)
            self._stack = opening.pop_all()

        self.join_attempts = JoinAttempts(
            context,
            credentials.ring,
            pair=credentials.keys.pair,
            me=lambda: self._own,
            rng=self._rng,
            on_met=self._on_join_accepted,
            on_own_id=self._guard.suspect_address if self._guard else lambda _: None,
        )
        exchange = RosterExchange(
            self._roster, credentials.join_tokens, credentials.ring, self._get_live_boot, credentials.shared_records
        )
        self._sync = RosterSync(
            exchange,
            self._rng,
            send=self._send_roster,
            live=self._list_live_peers,
            on_learned=self._on_entries_learned,
            pause=settings.config.sync_interval / DIGESTS_PER_SYNC,
        )
        self.enrollment = Enrollment(
            credentials.keys.id,
            ring=credentials.ring,
            roster=self._roster,
            join_tokens=credentials.join_tokens,
            sync=self._sync,
            addresses=self._list_join_addresses,
            save=self._save_records,
        )

        self._probe_interval = settings.config.probe_interval
        self._dialled: dict[NodeId, float] = {}
        self._loop = asyncio.get_running_loop()
        self._timer = LagAwareTimer(self._loop, read_boottime, on_due=self._tick, on_late=self._on_timer_late)
        self._closed = False
        self.last_heard_at = float("-inf")
        """when the last message from another member arrived"""
        self._revoked: set[NodeId] = set()
        self._unsubscribe: Callable[[], None] = lambda: None
        self.left = threading.Event()
        self.members: dict[NodeId, Member] = dict(self._swim.members)
        self.refusing: frozenset[NodeId] = frozenset()
        self.welcomed_at: dict[NodeId, float] = {}

    def start(self) -> None:
        if self._guard:
            self._guard.address = self.join_address
        self._unsubscribe = self._roster.subscribe(self._on_roster_changed)
        self._roster.merge_entries([self._own])
        self._apply_revocations(self._roster.view.entries)
        self._plane.start(self._handle_message)
        self._join.start(
            JoinHooks(
                me=lambda: self._own,
                on_joined=self._on_node_admitted,
                on_redeemed=self._on_token_redeemed,
                save=self._save_records,
                answer_challenge=self._answer_challenge,
                on_welcomed=self._on_node_welcomed,
            )
        )
        self._credentials.ring.subscribe(self._on_key_changed)
        self._sync.start()
        self._tick()

    async def close(self) -> None:
        self._closed = True
        self._unsubscribe()
        self._timer.cancel()
        self._sync.close()
        await self.join_attempts.close()
        self._stack.close()
        self._save_contacts_and_records(self._swim.list_contacts())

    def handle_event(self, event: Event) -> None:
        """Pass an event to the SWIM machine and carry out the effects. Does nothing after `close`."""
        if self._closed:
            return
        effects = self._swim.handle(event, read_boottime())
        if any(isinstance(effect, Changed) for effect in effects):
            self.members = dict(self._swim.members)  # before the callbacks, which read it
        for effect in effects:
            match effect:
                case Send(to, address, payload):
                    self._send_payload(to, address, SWIM_PREFIX + payload)
                case Changed():
                    self._on_member_changed(effect)
                case Conflict():
                    self._on_conflict(effect)
                case Left():
                    self.left.set()
                case _:
                    assert_never(effect)
        self._timer.set(self._swim.next_deadline())

    def propose_addresses(self, addresses: tuple[str, ...], *, untrusted: bool = False) -> None:
        """Try to join at these addresses unless a live member has one of them. `untrusted`: they may be forged."""
        if self._closed:
            return
        occupied = {member.meta.join for member in self._swim.members.values() if member.state in LIVE}
        if occupied.isdisjoint(addresses) and all(map(self._may_dial, addresses)):
            self.join_attempts.try_join(addresses, untrusted=untrusted)

    def list_alternate_addresses(self) -> list[str]:
        """Return the addresses of the join socket on this host's other interfaces. Any thread may call this."""
        if not self._settings.follows_network:
            return []
        advertised, port = split_address(self.join_address)
        network = read_host_network(split_address(self._settings.bind)[0])
        return [join_address(host, port) for host in network.addresses if host != advertised]

    @property
    def refused(self) -> int:
        return self._plane.unlisted_drops + self._join.refused

    async def run_autosave(self) -> None:
        """Save contacts and roster soon after they change, off this loop. Runs until it is cancelled.

        New members are saved at once: if all nodes die together, no other node can tell this one where they are.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SAVE_INTERVAL):  # `wait_for` can lose a cancellation in Python 3.11
                    await self._new_member.wait()
                self._new_member.clear()
                await asyncio.sleep(SAVE_DEBOUNCE)
            try:
                await asyncio.to_thread(self._save_contacts_and_records, self._swim.list_contacts())
            except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started
                log.warning("cannot save contacts and roster", error=str(error))

    async def watch_for_clones(self) -> None:
        if self._guard:
            await challenge_forever(
                self._guard,
                context=self._context,
                keys=self._credentials.keys,
                ring=self._credentials.ring,
                list_members=lambda: self._list_peer_addresses() or list_join_addresses(self._roster),
            )

    def _answer_challenge(self, challenge: ProcessReport) -> tuple[ProcessReport | None, bytes]:
        answer = self._guard.answer_challenge(challenge, read_boottime()) if self._guard else None
        return answer, sign_answer(self._credentials.keys.pair, challenge, answer)

    def _on_conflict(self, conflict: Conflict) -> None:
        if self._guard and conflict.id == self._credentials.keys.id:
            log.warning("the members know another process with the key of this node", boot=conflict.boot)
            self._guard.on_conflict(conflict.boot)
        else:
            self._on_effect(conflict)

    def _open_sockets(self, context: SyncContext, settings: MembershipConfig, opening: contextlib.ExitStack) -> None:
        credentials = self._credentials
        self._plane = ZmqPlane(
            context, bind=settings.bind, keys=credentials.keys, roster=self._roster, on_refused=self._on_key_refused
        )
        opening.callback(self._plane.close)
        join_bind = shift_port(settings.bind, JOIN_OFFSET)
        self._join = JoinServer(
            context,
            bind=join_bind,
            records=JoinRecords(credentials.ring, credentials.roster, credentials.join_tokens),
        )
        opening.callback(self._join.close)
        self.address = choose_advertised_address(self._plane.bound_address, settings.advertise)
        self.join_address = choose_advertised_address(self._join.bound_address, settings.advertise, JOIN_OFFSET)

    def _create_swim(self, settings: MembershipConfig) -> Swim:
        meta = msgspec.structs.replace(settings.meta, join=self.join_address)
        keys = self._credentials.keys
        self._own = RosterEntry(
            public_key=keys.pair.public,
            boot=self._credentials.boot,
            name=meta.name,
            gossip=self.address,
            bulk=settings.bulk,
            join=self.join_address,
        )
        return Swim(
            me=keys.id,
            boot=self._credentials.boot,
            address=self.address,
            meta=meta,
            config=settings.config,
            rng=self._rng,
            contacts=load_contacts(self._contacts_path),
        )

    def _tick(self) -> None:
        self._plane.drain()
        self.handle_event(Tick())

    def _on_timer_late(self, seconds: float) -> None:
        """Read what has arrived meanwhile before the machine judges any member."""
        self._plane.drain()
        self.handle_event(Lagged(seconds))

    def _handle_message(self, sender: NodeId, payload: bytes) -> None:
        self.last_heard_at = read_boottime()
        if self.refusing:
            self.refusing -= {sender}
        kind = payload[:2]
        body = payload[2:]
        if kind == SWIM_PREFIX:
            self.handle_event(Received(sender, body))
        elif kind == ROSTER_PREFIX:
            self._sync.handle_message(sender, body)
        else:
            log.debug("unknown kind of message", sender=sender, kind=kind.hex())

    def _may_dial(self, address: str) -> bool:
        """Keep a node that started without a network on its host. It has no address yet, and it may be a clone."""
        return not self._is_offline or is_loopback(get_host(address))

    def _send_payload(self, to: NodeId, address: str, payload: bytes) -> None:
        if not self._may_dial(address):
            return
        self._drop_stale_messages(to)
        if to not in self._roster.keys:
            self._sync.request_key(to)
        elif not self._plane.send(to, address, payload):
            log.debug("message not queued", to=to, address=address)

    def _drop_stale_messages(self, to: NodeId) -> None:
        """Drop old messages that wait for a dead member.

        Do not let them arrive when a partition heals. They could report the death of a live node, and the
        receiver would believe it. The connection is renewed once per probe interval, which is long enough for a
        handshake, so only recent messages wait.
        """
        member = self._swim.members.get(to)
        if member is None or member.state in LIVE:
            self._dialled.pop(to, None)
            return
        now = read_boottime()
        if now - self._dialled.setdefault(to, now) >= self._probe_interval:
            self._dialled[to] = now
            self._plane.disconnect(to)

    def _send_roster(self, to: NodeId, payload: bytes) -> None:
        member = self._swim.members.get(to)
        entry = self._roster.get_entry(to)
        listed_address = entry.gossip if entry else ""
        address = member.address if member else listed_address
        if address:
            self._send_payload(to, address, ROSTER_PREFIX + payload)

    def _list_live_peers(self) -> list[NodeId]:
        me = self._credentials.keys.id
        return sorted(id_ for id_, member in self._swim.members.items() if member.state in LIVE and id_ != me)

    def _get_live_boot(self, node: NodeId) -> Boot | None:
        member = self._swim.members.get(node)
        return member.boot if member is not None and member.state in LIVE else None

    def _on_member_changed(self, effect: Changed) -> None:
        self._on_effect(effect)
        member = effect.member
        if member.id == self._credentials.keys.id:
            return
        if member.state in (MemberState.DEAD, MemberState.LEFT):
            self._plane.disconnect(member.id)
        elif effect.before not in LIVE:
            self._new_member.set()
            self._sync.send_digest(member.id)
            if self._guard:
                self._guard.on_member_met()

    def _on_roster_changed(self, ids: frozenset[NodeId]) -> None:
        """Pass the change on from the thread that made it."""
        with contextlib.suppress(RuntimeError):  # this loop has ended
            self._loop.call_soon_threadsafe(self._apply_revocations, ids)

    def _apply_revocations(self, ids: Iterable[NodeId]) -> None:
        for node in sorted(ids):
            entry = self._roster.get_entry(node)
            if entry is not None and entry.revoked:
                log.warning("revoked", node=node, name=entry.name)
                self._revoked.add(node)
                self.handle_event(Forget(node))
            elif entry is not None and node in self._revoked:
                log.info("admitted again", node=node, name=entry.name)
                self._revoked.remove(node)
                self.handle_event(Readmit(node))
                self._on_entries_learned(frozenset([node]))

    def _on_entries_learned(self, ids: frozenset[NodeId]) -> None:
        """Contact new roster entries after a probe interval. By then gossip has usually made them members."""
        self._loop.call_later(self._probe_interval, self._contact_absent_nodes, sorted(ids)[:MAX_NEW_CONTACTS])

    def _contact_absent_nodes(self, ids: list[NodeId]) -> None:
        for node in ids:
            entry = self._roster.get_entry(node)
            member = self._swim.members.get(node)
            absent = member is None or member.state not in LIVE
            if absent and entry is not None and entry.gossip and not entry.revoked:
                self.handle_event(Contact(node, entry.gossip))

    def _on_node_admitted(self, entry: RosterEntry) -> None:
        """Announce a newcomer that this node's join socket has admitted."""
        log.info("joined", node=entry.id, name=entry.name, address=entry.gossip)
        self._sync.broadcast_entries([entry.id])
        if self._settings.follows_network and entry.join:  # if it cannot reach this node, find an address that it can
            self._loop.call_later(CALL_BACK_DELAY, self.propose_addresses, (entry.join,))

    def _on_node_welcomed(self, entry: RosterEntry) -> None:
        if entry.gossip:  # a node that only redeems its token, or looks for clones, has not opened its ports yet
            self.welcomed_at = self.welcomed_at | {entry.id: read_boottime()}

    def _on_token_redeemed(self, join_token: JoinTokenRecord) -> None:
        log.info("a join token was used", token=join_token.id, uses=len(join_token.used), of=join_token.uses)
        self._sync.broadcast_records(self._credentials.join_tokens, join_token)

    def _on_key_changed(self, key: ClusterKey) -> None:
        log.info("the cluster key was replaced", generation=key.generation)
        self._join.switch_key()
        self._new_member.set()

    def _list_peer_addresses(self) -> list[str]:
        return [address for node in self._list_live_peers() if (address := self._swim.members[node].meta.join)]

    def _list_join_addresses(self) -> list[str]:
        """Return this node's join socket, and a few others in case it cannot be reached when a token is used."""
        return [self.join_address, *self._list_peer_addresses(), *self.list_alternate_addresses()][:TOKEN_ADDRESSES]

    def _on_join_accepted(self, answer: JoinResult) -> None:
        try:
            self._sync.exchange.merge_entries(answer.roster)
        except BadRoster as error:
            log.warning("roster rejected", sender=answer.server.id, error=str(error))
            return
        self.handle_event(Contact(answer.server.id, answer.server.gossip))

    def _on_key_refused(self, node: NodeId) -> None:
        """Join again at a member that refused this node's key: it does not know it yet, or has lost its roster."""
        self.refusing |= {node}
        entry = self._roster.get_entry(node)
        if entry is not None and entry.join:
            self.join_attempts.try_join((entry.join,))

    def _save_contacts_and_records(self, contacts: list[tuple[NodeId, str]]) -> None:
        with self._saving:
            encoded = msgspec.msgpack.encode(contacts)
            if encoded != self._saved:
                replace_file(self._contacts_path, encoded)
            self._saved = encoded
        self._save_records()

    def _save_records(self) -> None:
        """Save the roster, cluster key and shared records if they changed. Any thread may call this."""
        roster = self._roster
        ring = self._credentials.ring
        with self._saving:
            digests = (roster.compute_digest(), ring.compute_digest())
            for digest, saved, save in zip(digests, self._saved_digests, (roster.save, ring.save), strict=True):
                if digest != saved:
                    save()
            self._saved_digests = digests
            for store in self._stores:
                store.save()


def load_contacts(path: Path) -> list[tuple[NodeId, str]]:
    """Return the members known before the restart. If the file is damaged, warn and return none: seeds remain."""
    if not path_exists(path):
        return []
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=list[tuple[NodeId, str]])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        log.warning("contacts are damaged and were ignored", path=str(path), error=str(error))
        return []

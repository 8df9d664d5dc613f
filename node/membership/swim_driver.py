"""Runs the pure SWIM machine of `gossip`: feeds it events and carries out its effects.

It also connects the roster exchange and the join socket to the network, and saves contacts, roster,
join tokens and cluster key.
"""

import asyncio
import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, assert_never

import msgspec
from structlog import get_logger

from gossip.config import SwimConfig
from gossip.effects import (
    Changed,
    Conflict,
    Contact,
    Event,
    Forget,
    Lagged,
    Leave,
    Left,
    Readmit,
    Received,
    Send,
    Tick,
)
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, Meta, State
from gossip.swim import Swim
from node.address import advertised, shifted
from node.clock import boottime
from node.membership.enrollment import Enrollment
from node.membership.join_client import Introductions, JoinAnswer
from node.membership.join_server import JoinHooks, JoinRecords, JoinServer
from node.membership.roster_sync import Spread
from node.membership.timer import Alarm
from node.security.join_tokens import JOIN_TOKENS_FILE, JoinTokenRecord, JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, NodeKeys
from node.security.roster import BadRoster, Entry, Roster
from node.security.shared_records import Commons
from node.transport.base import SyncContext
from node.transport.plane import Plane
from state.storage.durable import replace_file

CONTACTS_FILE = "contacts"
JOIN_OFFSET = 2  # ports from mesh.bind to the join socket
SWIM = b"\x01\x01"
ROSTER = b"\x01\x02"
"""The first two bytes of each message: the version of this framing, and the kind of message."""
MAX_SOUGHT = 16  # nodes of one roster message to contact if gossip has not announced them
SAVE_PAUSE = 2.0  # seconds between two checks for changes to save
SAVE_SOON = 0.05  # seconds after a new member: members that come together are saved once
TOKEN_ADDRESSES = 3  # join sockets named in a one-time token
OFFERS_PER_SYNC = 3  # roster offers in the time between two push-pulls

log = get_logger(__name__)
Tell = Callable[[Changed | Conflict], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """This node's keys and boot, the cluster key, and the nodes and join tokens that it knows.

    `commons`: what members share besides the join tokens.
    """

    keys: NodeKeys
    boot: Boot
    ring: KeyRing
    roster: Roster
    join_tokens: JoinTokens
    commons: Sequence[Commons[Any]] = ()

    @classmethod
    def load(
        cls,
        data_dir: Path,
        *,
        keys: NodeKeys,
        boot: Boot,
        ring: KeyRing,
        roster: Roster,
        commons: Sequence[Commons[Any]] = (),
    ) -> Self:
        """Read the join tokens from the data directory. Raises BadRoster."""
        join_tokens = JoinTokens.load(data_dir / JOIN_TOKENS_FILE, time.time())
        return cls(keys=keys, boot=boot, ring=ring, roster=roster, join_tokens=join_tokens, commons=commons)


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Where this node listens and what it publishes.

    `bind`: `host:port` of the control plane. The join socket is two ports above, or on a free port if this is 0.
    `advertise`: the host or `host:port` that others dial; None: derived from `bind`. `bulk`: the advertised address
    of the bulk plane. `meta.join` is filled in by the driver. `data_dir`: where known members are saved.
    """

    bind: str
    bulk: str
    meta: Meta
    config: SwimConfig
    data_dir: Path
    advertise: str | None = None


class SwimDriver:
    """Created and used on the membership loop. Any thread may read `members`, `heard`, `refusing` and `left`."""

    def __init__(self, context: SyncContext, identity: Identity, settings: Settings, tell: Tell) -> None:
        """Raises CannotBind, BadAddress, MetaTooLarge. No socket stays open then."""
        self._identity, self._roster, self._tell = identity, identity.roster, tell
        self._rng = random.Random()
        self._contacts_path = settings.data_dir / CONTACTS_FILE
        self._saving = threading.Lock()
        self._saved = b""
        self._commons = (identity.join_tokens, *identity.commons)
        self._records_saved = (b"", identity.ring.digest(), *(each.encode() for each in self._commons))
        self._new_member = asyncio.Event()
        with contextlib.ExitStack() as opening:
            self._open(context, settings, opening)
            self._swim = self._machine(settings)
            self._stack = opening.pop_all()
        self.introductions = Introductions(
            context,
            identity.ring,
            pair=identity.keys.pair,
            me=lambda: self._own,
            rng=self._rng,
            on_met=self._met,
        )
        self._spread = Spread(
            self._roster,
            self._rng,
            join_tokens=identity.join_tokens,
            ring=identity.ring,
            commons=identity.commons,
            send=self._send_roster,
            live=self._live,
            lives=self._speaks_in,
            on_learned=self._learned,
            pause=settings.config.sync_interval / OFFERS_PER_SYNC,
        )
        self.enrollment = Enrollment(
            identity.keys.id,
            ring=identity.ring,
            roster=self._roster,
            join_tokens=identity.join_tokens,
            spread=self._spread,
            addresses=self._join_addresses,
            save=self._save_records,
        )
        self._probe_interval = settings.config.probe_interval
        self._dialled: dict[NodeId, float] = {}
        self._loop = asyncio.get_running_loop()
        self.alarm = Alarm(self._loop, boottime, on_due=self._tick, on_late=self._late)
        self._closed = False
        self.heard = float("-inf")
        """when the last message from another member arrived"""
        self._revoked: set[NodeId] = set()
        self._unsubscribe: Callable[[], None] = lambda: None
        self.left = threading.Event()
        self.members: dict[NodeId, Member] = dict(self._swim.members)
        self.refusing: frozenset[NodeId] = frozenset()

    def start(self) -> None:
        self._unsubscribe = self._roster.subscribe(self._roster_changed)
        self._roster.join([self._own])
        self._apply_verdicts(self._roster.view.entries)
        self._plane.start(self._received)
        self._join.start(
            JoinHooks(
                me=lambda: self._own,
                on_joined=self._joined,
                on_redeemed=self._redeemed,
                save=self._save_records,
            )
        )
        self._identity.ring.subscribe(self._key_changed)
        self._spread.start()
        self._tick()

    async def close(self) -> None:
        self._closed = True
        self._unsubscribe()
        self.alarm.cancel()
        self._spread.close()
        await self.introductions.close()
        self._stack.close()
        self._save(self._swim.contacts())

    def handle(self, event: Event) -> None:
        """Pass an event to the SWIM machine and carry out the effects. Does nothing after `close`."""
        if self._closed:
            return
        effects = self._swim.handle(event, boottime())
        if any(isinstance(effect, Changed) for effect in effects):
            self.members = dict(self._swim.members)  # before the callbacks, which read it
        for effect in effects:
            match effect:
                case Send(to, address, payload):
                    self._send(to, address, SWIM + payload)
                case Changed():
                    self._changed(effect)
                case Conflict():
                    self._tell(effect)
                case Left():
                    self.left.set()
                case _:
                    assert_never(effect)
        self.alarm.set(self._swim.due())

    def leave(self) -> None:
        self.handle(Leave())

    def propose(self, addresses: tuple[str, ...], *, guess: bool = False) -> None:
        """Say hello at these addresses unless a live member has one of them. `guess`: anyone could have forged them."""
        if self._closed:
            return
        occupied = {member.meta.join for member in self._swim.members.values() if member.state in LIVE}
        if occupied.isdisjoint(addresses):
            self.introductions.greet(addresses, guess=guess)

    @property
    def refused(self) -> int:
        return self._plane.unlisted + self._join.refused

    @property
    def failures(self) -> dict[str, str]:
        """Join address -> why the last attempt there failed."""
        return dict(self.introductions.failures)

    async def keep_saved(self) -> None:
        """Save contacts and roster soon after they change, off this loop. Runs until it is cancelled.

        New members are saved at once: if all nodes die together, no other node can tell this one where they are.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._new_member.wait(), SAVE_PAUSE)
                self._new_member.clear()
                await asyncio.sleep(SAVE_SOON)
            try:
                await asyncio.to_thread(self._save, self._swim.contacts())
            except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started
                log.warning("cannot save contacts and roster", error=str(error))

    def _open(self, context: SyncContext, settings: Settings, opening: contextlib.ExitStack) -> None:
        mine = self._identity
        self._plane = Plane(
            context, bind=settings.bind, keys=mine.keys, roster=self._roster, on_refused=self._turned_away
        )
        opening.callback(self._plane.close)
        join_bind = shifted(settings.bind, JOIN_OFFSET)
        records = JoinRecords(mine.ring, mine.roster, mine.join_tokens)
        self._join = JoinServer(context, bind=join_bind, records=records)
        opening.callback(self._join.close)
        self.address = advertised(self._plane.bound_address, settings.advertise)
        self.join_address = advertised(self._join.bound_address, settings.advertise, JOIN_OFFSET)

    def _machine(self, settings: Settings) -> Swim:
        meta = msgspec.structs.replace(settings.meta, join=self.join_address)
        keys, boot = self._identity.keys, self._identity.boot
        self._own = Entry(
            public_key=keys.pair.public,
            boot=boot,
            name=meta.name,
            gossip=self.address,
            bulk=settings.bulk,
            join=self.join_address,
        )
        return Swim(
            me=keys.id,
            boot=boot,
            address=self.address,
            meta=meta,
            config=settings.config,
            rng=self._rng,
            contacts=load_contacts(self._contacts_path),
        )

    def _tick(self) -> None:
        self._plane.drain()
        self.handle(Tick())

    def _late(self, seconds: float) -> None:
        """Read what has arrived meanwhile before the machine judges any member."""
        self._plane.drain()
        self.handle(Lagged(seconds))

    def _received(self, sender: NodeId, payload: bytes) -> None:
        self.heard = boottime()
        if self.refusing:
            self.refusing -= {sender}
        kind, body = payload[:2], payload[2:]
        if kind == SWIM:
            self.handle(Received(sender, body))
        elif kind == ROSTER:
            self._spread.received(sender, body)
        else:
            log.debug("unknown kind of message", sender=sender, kind=kind.hex())

    def _send(self, to: NodeId, address: str, payload: bytes) -> None:
        self._drop_old(to)
        if to not in self._roster.keys:
            self._spread.ask(to)
        elif not self._plane.send(to, address, payload):
            log.debug("message not queued", to=to, address=address)

    def _drop_old(self, to: NodeId) -> None:
        """Drop old messages that wait for a dead member.

        Do not let them arrive when a partition heals. They could report the death of a live node, and the
        receiver would believe it. The connection is renewed once per probe interval, which is long enough for a
        handshake, so only recent messages wait.
        """
        member = self._swim.members.get(to)
        if member is None or member.state in LIVE:
            self._dialled.pop(to, None)
            return
        now = boottime()
        if now - self._dialled.setdefault(to, now) >= self._probe_interval:
            self._dialled[to] = now
            self._plane.disconnect(to)

    def _send_roster(self, to: NodeId, payload: bytes) -> None:
        member, entry = self._swim.members.get(to), self._roster.entry(to)
        listed_address = entry.gossip if entry else ""
        address = member.address if member else listed_address
        if address:
            self._send(to, address, ROSTER + payload)

    def _live(self) -> list[NodeId]:
        me = self._identity.keys.id
        return sorted(id_ for id_, member in self._swim.members.items() if member.state in LIVE and id_ != me)

    def _speaks_in(self, node: NodeId) -> Boot | None:
        member = self._swim.members.get(node)
        return member.boot if member is not None and member.state in LIVE else None

    def _changed(self, effect: Changed) -> None:
        self._tell(effect)
        member, me = effect.member, self._identity.keys.id
        if member.id == me:
            return
        if member.state in (State.DEAD, State.LEFT):
            self._plane.disconnect(member.id)
        elif effect.before not in LIVE:
            self._new_member.set()
            self._spread.offer(member.id)

    def _roster_changed(self, ids: frozenset[NodeId]) -> None:
        """Called on the thread that changed the roster."""
        with contextlib.suppress(RuntimeError):  # this loop has ended
            self._loop.call_soon_threadsafe(self._apply_verdicts, ids)

    def _apply_verdicts(self, ids: Iterable[NodeId]) -> None:
        for node in sorted(ids):
            entry = self._roster.entry(node)
            if entry is not None and entry.revoked:
                log.warning("revoked", node=node, name=entry.name)
                self._revoked.add(node)
                self.handle(Forget(node))
            elif entry is not None and node in self._revoked:
                log.info("admitted again", node=node, name=entry.name)
                self._revoked.remove(node)
                self.handle(Readmit(node))
                self._learned(frozenset([node]))

    def _learned(self, ids: frozenset[NodeId]) -> None:
        """Contact new roster entries after a probe interval. By then gossip has usually made them members."""
        self._loop.call_later(self._probe_interval, self._seek, sorted(ids)[:MAX_SOUGHT])

    def _seek(self, ids: list[NodeId]) -> None:
        for node in ids:
            entry = self._roster.entry(node)
            member = self._swim.members.get(node)
            absent = member is None or member.state not in LIVE
            if absent and entry is not None and entry.gossip and not entry.revoked:
                self.handle(Contact(node, entry.gossip))

    def _joined(self, entry: Entry) -> None:
        """This node's join socket has admitted a newcomer."""
        log.info("joined", node=entry.id, name=entry.name, address=entry.gossip)
        self._spread.news([entry.id])

    def _redeemed(self, join_token: JoinTokenRecord) -> None:
        log.info("a join token was used", token=join_token.id, uses=len(join_token.used), of=join_token.uses)
        self._spread.record_news(self._identity.join_tokens, join_token)

    def _key_changed(self, key: ClusterKey) -> None:
        log.info("the cluster key was replaced", generation=key.generation)
        self._join.rekey()
        self._new_member.set()

    def _join_addresses(self) -> list[str]:
        """This node's join socket, and a few others in case this node is down when a token is used."""
        live = [self._swim.members[node].meta.join for node in self._live()]
        return [self.join_address, *[address for address in live if address][: TOKEN_ADDRESSES - 1]]

    def _met(self, answer: JoinAnswer) -> None:
        try:
            self._spread.met(answer.roster)
        except BadRoster as error:
            log.warning("roster rejected", sender=answer.server.id, error=str(error))
            return
        self.handle(Contact(answer.server.id, answer.server.gossip))

    def _turned_away(self, node: NodeId) -> None:
        """A member refused this node's key: it does not know the key yet, or has lost its roster. Say hello there."""
        self.refusing |= {node}
        entry = self._roster.entry(node)
        if entry is not None and entry.join:
            self.introductions.greet((entry.join,))

    def _save(self, contacts: list[tuple[NodeId, str]]) -> None:
        with self._saving:
            encoded = msgspec.msgpack.encode(contacts)
            if encoded != self._saved:
                replace_file(self._contacts_path, encoded)
            self._saved = encoded
        self._save_records()

    def _save_records(self) -> None:
        """Save roster, cluster key and commons if they changed. Any thread may call this."""
        roster, ring = self._roster, self._identity.ring
        with self._saving:
            held = (roster.digest(), ring.digest(), *(each.encode() for each in self._commons))
            saves = (roster.save, ring.save, *(each.save for each in self._commons))
            for now_held, saved, save in zip(held, self._records_saved, saves, strict=True):
                if now_held != saved:
                    save()
            self._records_saved = held


def load_contacts(path: Path) -> list[tuple[NodeId, str]]:
    """Return the members known before the restart. Logs a warning and returns none if the file
    is damaged: seeds remain.
    """
    if not path.exists():
        return []
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=list[tuple[NodeId, str]])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        log.warning("contacts are damaged and were ignored", path=str(path), error=str(error))
        return []

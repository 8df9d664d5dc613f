"""Announces this node's own state, and answers when others make claims about it."""

import msgspec

from gossip.boots import Boots
from gossip.codec import encode, head
from gossip.core import Core
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import MAX_JUMP, Member, Meta, State, encode_meta
from gossip.messages import Alive, Departed


class LocalMember:
    """This node's own entry. Only this class raises its incarnation."""

    def __init__(self, core: Core, boots: Boots) -> None:
        self._core = core
        self._boots = boots
        self._addresses = [core.own.address]

    @property
    def leaving(self) -> bool:
        return self._core.own.state is State.LEFT

    def alive(self) -> Alive:
        own = self._core.own
        return Alive(own.id, own.boot, own.incarnation, own.address, self._core.table.metas[own.id])

    def encoded(self) -> bytes:
        return encode(self.alive())

    def set_meta(self, meta: Meta, now: float) -> None:
        """Raises MetaTooLarge."""
        encoded, own = encode_meta(meta), self._core.own
        if meta != own.meta:
            self._show(msgspec.structs.replace(own, meta=meta), encoded, now)

    def set_address(self, address: str, now: float) -> None:
        own = self._core.own
        if address != own.address:
            self._addresses.append(address)
            self._show(msgspec.structs.replace(own, address=address), None, now)

    def leave(self, now: float) -> None:
        core, own = self._core, self._core.own
        core.table.put(msgspec.structs.replace(own, state=State.LEFT, since=now))
        core.tell(own.id, Departed(own.id, own.boot, own.incarnation), now)
        core.changed(core.own, own.state)

    def accused(self, boot: Boot, incarnation: int, accuser: NodeId, now: float) -> bool:
        """Another member considers this node suspect, dead or departed. Returns True if that member should get the
        current Alive.
        """
        own = self._core.own
        if boot != own.boot or self.leaving:
            self._boots.own_boot_reported(boot, accuser, now)
            return False
        self._plausible(incarnation)
        if incarnation >= own.incarnation:
            self._refute(incarnation, now)
        return True

    def described(self, claim: Alive, sender: NodeId, now: float) -> None:
        """Another member claims that this node is alive. Refutes the claim if its content is wrong, or if its
        incarnation is newer than any that this node has announced.
        """
        core, own = self._core, self._core.own
        self._boots.own_boot_reported(claim.boot, sender, now)
        if claim.boot != own.boot or claim.incarnation < own.incarnation or self.leaving:
            return
        if claim.address not in self._addresses:
            reported = core.conflict(own.id, (own.address, claim.address), claim.boot, now)
            if reported and claim.incarnation > own.incarnation:
                # Refute only when the conflict is reported: two duplicates would outbid each other forever.
                self._plausible(claim.incarnation)
                self._refute(claim.incarnation, now)
            return
        self._plausible(claim.incarnation)
        if claim != self.alive():
            self._refute(claim.incarnation, now)

    def _plausible(self, incarnation: int) -> None:
        if incarnation - self._core.own.incarnation > MAX_JUMP:
            raise Malformed(f"incarnation {incarnation} of this node, whose own is {self._core.own.incarnation}")

    def _refute(self, accused: int, now: float) -> None:
        self._raise(self._core.own, accused, None, now)
        self._core.health.apply(1)

    def _show(self, own: Member, encoded_meta: bytes | None, now: float) -> None:
        if self.leaving:
            return
        self._raise(own, own.incarnation, encoded_meta, now)
        self._core.changed(self._core.own, own.state)

    def _raise(self, own: Member, above: int, encoded_meta: bytes | None, now: float) -> None:
        core = self._core
        core.table.put(msgspec.structs.replace(own, incarnation=above + 1), encoded_meta)
        core.header = head(own.boot, above + 1, own.address)
        core.tell(own.id, self.alive(), now)

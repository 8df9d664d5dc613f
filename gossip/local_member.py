"""Announces this node's own state, and answers when others make claims about it."""

import msgspec

from gossip.boots import BootVerifier
from gossip.codec import encode_header
from gossip.core import SwimContext
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import MAX_INCARNATION_JUMP, Member, MemberState, Meta, encode_meta
from gossip.messages import Alive, Departed


class LocalMember:
    """This node's own entry. Only this class raises its incarnation."""

    def __init__(self, core: SwimContext, boots: BootVerifier) -> None:
        self._core = core
        self._boots = boots
        self._addresses = [core.own.address]

    @property
    def leaving(self) -> bool:
        return self._core.own.state is MemberState.LEFT

    def build_alive_claim(self) -> Alive:
        own = self._core.own
        return Alive(own.id, own.boot, own.incarnation, own.address, self._core.table.metas[own.id])

    def set_meta(self, meta: Meta, now: float) -> None:
        """Announce the metadata if it has changed. Raises MetaTooLarge."""
        encoded = encode_meta(meta)
        own = self._core.own
        if meta != own.meta:
            self._announce_change(msgspec.structs.replace(own, meta=meta), encoded, now)

    def set_address(self, address: str, now: float) -> None:
        own = self._core.own
        if address != own.address:
            self._addresses.append(address)
            self._announce_change(msgspec.structs.replace(own, address=address), None, now)

    def leave(self, now: float) -> None:
        core = self._core
        own = self._core.own
        core.table.put(msgspec.structs.replace(own, state=MemberState.LEFT, since=now))
        core.broadcast(own.id, Departed(own.id, own.boot, own.incarnation), now)
        core.emit_change(core.own, own.state)

    def handle_accusation(self, boot: Boot, incarnation: int, accuser: NodeId, now: float) -> bool:
        """Refute a claim that this node is suspect, dead or departed, unless a newer incarnation has already done so.

        Returns whether the accuser should be sent the current Alive. It is False, and nothing is refuted, if the claim
        is about another boot or this node is leaving.
        """
        own = self._core.own
        if boot != own.boot or self.leaving:
            self._boots.on_own_boot_reported(boot, accuser, now)
            return False
        self._validate_incarnation_jump(incarnation)
        if incarnation >= own.incarnation:
            self._refute_claim(incarnation, now)
        return True

    def handle_alive_claim(self, claim: Alive, sender: NodeId, now: float) -> None:
        """Handle a claim that this node is alive. Refutes the claim if its content is wrong, or if its
        incarnation is newer than any that this node has announced.
        """
        core = self._core
        own = self._core.own
        self._boots.on_own_boot_reported(claim.boot, sender, now)
        if claim.boot != own.boot or claim.incarnation < own.incarnation or self.leaving:
            return
        if claim.address not in self._addresses:  # this node never had the address, so another one runs with its key
            reported = core.report_conflict(own.id, (own.address, claim.address), claim.boot, now)
            if reported and claim.incarnation > own.incarnation:
                # Refute only when the conflict is reported: two duplicates would outbid each other forever.
                self._validate_incarnation_jump(claim.incarnation)
                self._refute_claim(claim.incarnation, now)
            return
        self._validate_incarnation_jump(claim.incarnation)
        if claim != self.build_alive_claim():
            self._refute_claim(claim.incarnation, now)

    def _validate_incarnation_jump(self, incarnation: int) -> None:
        if incarnation - self._core.own.incarnation > MAX_INCARNATION_JUMP:
            raise Malformed(f"incarnation {incarnation} of this node, whose own is {self._core.own.incarnation}")

    def _refute_claim(self, incarnation: int, now: float) -> None:
        self._bump_incarnation(self._core.own, incarnation, None, now)
        self._core.health.adjust_score(1)

    def _announce_change(self, own: Member, encoded_meta: bytes | None, now: float) -> None:
        if self.leaving:
            return
        self._bump_incarnation(own, own.incarnation, encoded_meta, now)
        self._core.emit_change(self._core.own, own.state)

    def _bump_incarnation(self, own: Member, above: int, encoded_meta: bytes | None, now: float) -> None:
        core = self._core
        core.table.put(msgspec.structs.replace(own, incarnation=above + 1), encoded_meta)
        core.header = encode_header(own.boot, above + 1, own.address)
        core.broadcast(own.id, self.build_alive_claim(), now)

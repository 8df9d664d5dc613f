"""Decides whether to believe that a member has restarted, and notices when this node's own boot is outdated.

Each restart of a node is a new boot. A later boot has larger incarnations than anything an earlier one can say.
So a member that could invent a later boot of another could silence it. Therefore:

- Only a live member itself can confirm that it has restarted. A report by others is a *rumour*:
  this node pings the member and takes its packet header as the answer.
- Reports about a member that is not live here are accepted as *hearsay* until the member itself speaks with
  another boot.
- An earlier boot is accepted from a member that has been dead here for some time. Its data directory was lost or
  restored from a copy while its clock was set back.
- This node believes that it has itself run with a later boot if more than half of the other live members say so. That
  happens when its data directory was restored, or is used by two nodes.
"""

from gossip.codec import Packet, encode
from gossip.core import SwimContext
from gossip.identity import Boot, NodeId
from gossip.member import LIVE, Member, MemberState
from gossip.messages import Alive, Ping

BOOT_QUERY = 0
"""The sequence number of a ping that only asks for a member's boot. Probes count from 1, so its Ack matches none."""


class BootVerifier:
    """Checks reports that a member has restarted, and detects when this node's own boot number is outdated."""

    def __init__(self, core: SwimContext) -> None:
        self._core = core
        self._rumours: dict[NodeId, Alive] = {}
        self._last_query_at: dict[NodeId, float] = {}
        self._hearsay: set[NodeId] = set()
        self._later_boots: dict[NodeId, Boot] = {}

    def accept_claim(self, claim: Alive, sender: NodeId, now: float) -> bool:
        """Decide whether an Alive claim with a newer incarnation may be applied now.

        It may not if another node says that a live member has restarted, because a false report would silence that
        member. The claim is then kept as a rumour, and the member is pinged to confirm it.
        """
        known = self._core.table.members.get(claim.id)
        if known is None or known.state not in LIVE or claim.boot <= known.boot or sender == claim.id:
            self.record_boot(claim.id, claim.boot, sender)
            return True

        # Another node says that a live member has restarted. Ask the member itself, once per probe interval.
        self._rumours[claim.id] = claim
        if now - self._last_query_at.get(claim.id, float("-inf")) >= self._core.config.probe_interval:
            self._last_query_at[claim.id] = now
            self._core.send(claim.id, claim.address, encode(Ping(BOOT_QUERY, claim.id)))
        return False

    def record_boot(self, node: NodeId, boot: Boot, sender: NodeId) -> None:
        """Mark a member's new boot number as hearsay if another node has reported it, and not the member itself."""
        known = self._core.table.members.get(node)
        if sender != node and (known is None or boot > known.boot):
            self._hearsay.add(node)

    def find_correction(self, sender: NodeId, packet: Packet, now: float) -> Member | None:
        """Return a corrected entry for the sender if its packet proves that this node knows too high a boot for it.

        A lower boot (restart number) is believed only if the known one was merely reported by others, or if the sender
        has been dead or departed for some time. Otherwise return None. Call it before reading the packet's messages.
        """
        known = self._core.table.members.get(sender)
        consistent = packet.incarnation >> 32 == packet.boot  # see `first_incarnation`
        if known is None or packet.boot >= known.boot or not consistent:
            return None
        long_dead = known.state not in LIVE and now - known.since > self._core.config.gossip_to_dead
        if sender not in self._hearsay and not long_dead:
            return None
        return Member(sender, packet.boot, packet.incarnation, MemberState.ALIVE, packet.address, known.meta, now)

    def pop_confirmed_rumour(self, sender: NodeId, packet: Packet) -> Alive | None:
        """Remove and return another node's report that the sender has restarted, if the sender's packet confirms it.

        Returns None if there is no such report, or if its boot is known already. From now on, the sender's boot no
        longer counts as hearsay. Call it before reading the packet's messages.
        """
        self._hearsay.discard(sender)
        rumour = self._rumours.get(sender)
        if rumour is None or rumour.boot > packet.boot:
            return None
        del self._rumours[sender]
        new = rumour.boot == packet.boot > self._core.table.members[sender].boot
        return rumour if new else None

    def on_own_boot_reported(self, boot: Boot, sender: NodeId, now: float) -> None:
        """Record which boot of this node another member knows.

        If it is later than the running boot, `check_own_boot` is scheduled, after a pause in which the other members
        can report theirs.
        """
        core = self._core
        if boot <= core.own.boot:
            self._later_boots.pop(sender, None)
            return
        self._later_boots[sender] = boot
        if ("own boot", "") not in core.timers:
            core.timers.set(("own boot", ""), now + core.config.probe_interval)

    def check_own_boot(self, now: float) -> None:
        """Emit a `Conflict` if more than half of the other live members know a later boot of this node.

        The conflict names the largest boot that such a majority has reported or exceeded. If no other member is live,
        the members that have reported a later boot count instead. They ignore the packets of this earlier boot, so they
        would never become live here.
        """
        core = self._core
        others = [m.id for m in core.table.members.values() if m.state in LIVE and m.id != core.me]
        others = others or list(self._later_boots)
        boots = sorted((self._later_boots[node] for node in others if node in self._later_boots), reverse=True)
        majority = len(others) // 2 + 1
        if len(boots) >= majority:
            core.report_conflict(core.me, (core.own.address,), boots[majority - 1], now)

    def forget_member(self, node: NodeId) -> None:
        """Drop all records about a member that is being removed from the member list."""
        for records in (self._rumours, self._last_query_at, self._later_boots):
            records.pop(node, None)
        self._hearsay.discard(node)

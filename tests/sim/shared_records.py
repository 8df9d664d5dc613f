"""Settings and access tokens change on any node, under the cuts and crashes of the world.

The real exchange carries them, over links that lose, repeat and reorder messages. In the end all nodes hold the same
records, each key has the value of its largest revision, the history is whole, and no withdrawn token is valid.
"""

import random
from typing import TYPE_CHECKING, Any

from msgspec import structs

from node.mesh.membership.roster_sync import RosterExchange, encode_records
from node.security.access_tokens import AccessTokenRecord, AccessTokens
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import generate_cluster_key
from node.security.revisions import UNSET, Revision, find_effective_revisions
from node.security.roster import Roster
from node.security.setting_history import MAX_HISTORY, Revisions
from node.security.shared_records import SharedRecords
from tests.sim.node import SimNode

if TYPE_CHECKING:
    from tests.sim.world import World

RING = KeyRing(generate_cluster_key())
KEYS = {"often": 100, "sometimes": 30, "seldom": 1, "rarely": 1}
"""Some keys must outlive the history."""


class RecordHolder:
    """The shared records of a node. They survive its crashes."""

    def __init__(self, node: SimNode) -> None:
        self.node, self.settings, self.tokens = node, Revisions(), AccessTokens()
        self.exchange = RosterExchange(Roster(), JoinTokens(), RING, shared_records=(self.settings, self.tokens))


class SimSharedRecords:
    def __init__(self, world: "World") -> None:
        self._world, self._clock, self._rng = world, world.clock, random.Random(f"commons {world.seed}")
        self._holders = [RecordHolder(node) for node in world.members]
        self._revisions: list[Revision] = []
        self._withdrawn: set[bytes] = set()

    def step(self) -> None:
        holder, other = self._rng.choices(self._holders, k=2)
        self._send_message(holder, other, holder.exchange.encode_digest(self._clock.now))
        if holder.node.is_responsive and self._rng.random() < 0.5:
            self._rng.choices(
                (self._change_settings, self._create_token, self._withdraw_token, self._use_tokens), (8, 1, 1, 1)
            )[0](holder)

    def _change_settings(self, holder: RecordHolder) -> None:
        rng = self._rng
        values = {key: rng.choice((UNSET, b"1", b"2", b"3")) for key in rng.choices([*KEYS], [*KEYS.values()], k=2)}
        lasts = rng.choice((None, None, None, 5, 5000))
        self._revisions.append(
            holder.settings.draft_revision(values, node=holder.node.name, who="", now=self._clock.now, lasts=lasts)
        )
        self._share_records(holder, holder.settings, self._revisions[-1])

    def _create_token(self, holder: RecordHolder) -> None:
        self._share_records(
            holder,
            holder.tokens,
            AccessTokenRecord(verifier=self._rng.randbytes(32), name="t", role="admin", created=0),
        )

    def _withdraw_token(self, holder: RecordHolder) -> None:
        for token in [each for each in holder.tokens.list_records(0) if not each.withdrawn][:1]:
            self._withdrawn.add(token.key)
            self._share_records(holder, holder.tokens, structs.replace(token, withdrawn=True))

    def _use_tokens(self, holder: RecordHolder) -> None:
        self._share_records(
            holder,
            holder.tokens,
            *(structs.replace(token, used=int(self._clock.now)) for token in holder.tokens.list_records(0)),
        )

    def _share_records(self, holder: RecordHolder, commons: SharedRecords[Any], *records: Any) -> None:
        commons.merge_records(records, self._clock.now)
        for message in encode_records(commons, records):
            for other in self._holders:
                self._send_message(holder, other, message)

    def _send_message(self, source: RecordHolder, to: RecordHolder, message: bytes) -> None:
        def arrive() -> None:
            if to.node.is_responsive:
                for answer in to.exchange.handle_message(message, source.node.name, self._clock.now)[0]:
                    self._send_message(to, source, answer)

        if source.node.is_responsive and self._world.network.can_reach(source.node.name, to.node.name):
            for _ in range(self._rng.choice((0, 1, 1, 1, 2))):
                self._clock.call_later(self._rng.expovariate(2), arrive)

    def settle(self) -> None:
        """Without faults, two rounds of offers along a ring bring everything everywhere."""
        holders, now = self._holders, self._clock.now
        for receiver, sender in 2 * list(zip(holders, holders[1:] + holders[:1], strict=True)):
            for answer in receiver.exchange.handle_message(sender.exchange.encode_digest(now), sender.node.name, now)[
                0
            ]:
                sender.exchange.handle_message(answer, receiver.node.name, now)
        revisions = sorted(self._revisions, key=lambda revision: revision.stamp)
        assert len({holder.exchange.encode_digest(now) for holder in holders}) == 1, "the commons differ"
        held, tokens = holders[0].settings.ordered, holders[0].tokens.list_records(now)
        for at in (now, now + 5000):
            assert find_effective_revisions(held, at) == find_effective_revisions(revisions, at), (
                "a setting has lost its value"
            )
        assert list(held[-MAX_HISTORY:]) == revisions[-MAX_HISTORY:], "the history of the settings has a gap"
        assert {token.key for token in tokens if token.withdrawn} == self._withdrawn, "a withdrawn token is valid"
        self._world.hits["conflict of settings"] += len(holders[0].settings.conflicts)
        self._world.hits["revision dropped"] += len(revisions) - len(held)

"""Settings and access tokens change on any node, under the cuts and crashes of the world.

The real exchange carries them, over links that lose, repeat and reorder messages. In the end all nodes hold the same
records, each key has the value of its largest revision, the history is whole, and no withdrawn token is valid.
"""

import random
from typing import TYPE_CHECKING, Any

from msgspec import structs

from node.membership.roster_sync import Exchange, record_news
from node.security.access_tokens import AccessTokenRecord, AccessTokens
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import new_cluster_key
from node.security.revisions import HISTORY, UNSET, Revision, Revisions, conflicts, counting
from node.security.roster import Roster
from node.security.shared_records import Commons
from tests.sim.node import SimNode

if TYPE_CHECKING:
    from tests.sim.world import World

RING = KeyRing(new_cluster_key())
KEYS = {"often": 100, "sometimes": 30, "seldom": 1, "rarely": 1}
"""Some keys must outlive the history."""


class Holder:
    """The commons of a node. They outlive its crashes."""

    def __init__(self, node: SimNode) -> None:
        self.node, self.settings, self.tokens = node, Revisions(), AccessTokens()
        self.exchange = Exchange(Roster(), JoinTokens(), RING, commons=(self.settings, self.tokens))


class SimCommons:
    def __init__(self, world: "World") -> None:
        self._world, self._clock, self._rng = world, world.clock, random.Random(f"commons {world.seed}")
        self._holders = [Holder(node) for node in world.members]
        self._made: list[Revision] = []
        self._withdrawn: set[bytes] = set()

    def step(self) -> None:
        holder, other = self._rng.choices(self._holders, k=2)
        self._send(holder, other, holder.exchange.offer(self._clock.now))
        if holder.node.able and self._rng.random() < 0.5:
            self._rng.choices((self._set, self._create, self._withdraw, self._use), (8, 1, 1, 1))[0](holder)

    def _set(self, holder: Holder) -> None:
        rng = self._rng
        values = {key: rng.choice((UNSET, b"1", b"2", b"3")) for key in rng.choices([*KEYS], [*KEYS.values()], k=2)}
        lasts = rng.choice((None, None, None, 5, 5000))
        self._made.append(
            holder.settings.draft(values, node=holder.node.name, who="", now=self._clock.now, lasts=lasts)
        )
        self._share(holder, holder.settings, self._made[-1])

    def _create(self, holder: Holder) -> None:
        self._share(
            holder,
            holder.tokens,
            AccessTokenRecord(verifier=self._rng.randbytes(32), name="t", role="admin", created=0),
        )

    def _withdraw(self, holder: Holder) -> None:
        for token in [each for each in holder.tokens.all(0) if not each.withdrawn][:1]:
            self._withdrawn.add(token.key)
            self._share(holder, holder.tokens, structs.replace(token, withdrawn=True))

    def _use(self, holder: Holder) -> None:
        self._share(
            holder,
            holder.tokens,
            *(structs.replace(token, used=int(self._clock.now)) for token in holder.tokens.all(0)),
        )

    def _share(self, holder: Holder, commons: Commons[Any], *records: Any) -> None:
        commons.join(records, self._clock.now)
        for message in record_news(commons, records):
            for other in self._holders:
                self._send(holder, other, message)

    def _send(self, source: Holder, to: Holder, message: bytes) -> None:
        def arrive() -> None:
            if to.node.able:
                for answer in to.exchange.receive(message, source.node.name, self._clock.now)[0]:
                    self._send(to, source, answer)

        if source.node.able and self._world.network.passes(source.node.name, to.node.name):
            for _ in range(self._rng.choice((0, 1, 1, 1, 2))):
                self._clock.after(self._rng.expovariate(2), arrive)

    def settle(self) -> None:
        """Without faults, two rounds of offers along a ring bring everything everywhere."""
        holders, now = self._holders, self._clock.now
        for one, other in 2 * list(zip(holders, holders[1:] + holders[:1], strict=True)):
            for answer in one.exchange.receive(other.exchange.offer(now), other.node.name, now)[0]:
                other.exchange.receive(answer, one.node.name, now)
        made = sorted(self._made, key=lambda revision: revision.stamp)
        assert len({holder.exchange.offer(now) for holder in holders}) == 1, "the commons differ"
        held, tokens = holders[0].settings.ordered, holders[0].tokens.all(now)
        for at in (now, now + 5000):
            assert counting(held, at) == counting(made, at), "a setting has lost its value"
        assert list(held[-HISTORY:]) == made[-HISTORY:], "the history of the settings has a gap"
        assert {token.key for token in tokens if token.withdrawn} == self._withdrawn, "a withdrawn token is valid"
        self._world.hits["conflict of settings"] += len(list(conflicts(held)))
        self._world.hits["revision dropped"] += len(made) - len(held)

"""A node is drained under faults, and its machine is scrapped as soon as it says that it may be."""

import pytest

from tests.sim import faults
from tests.sim.world import World
from tests.support.repetitions import list_seeds

FAULTS = tuple(name for name in faults.NAMES if name not in ("older copy", "empty disk", "weight"))
"""Disks keep what they say that they hold; the weight is what is tested."""


class DrainWorld(World):
    """The first node is drained from the tenth second on; the wish outlives its crashes, as its file does."""

    def run(self) -> None:
        self.clock.call_later(10.0, self._request_drain)
        self.clock.call_later(10.0, self._poll_safety)
        super().run()

    def __post_init__(self) -> None:
        super().__post_init__()
        self._seen: set[tuple[int, str, int]] = set()
        self._first, self._all = self.members[0], list(self.members)

    def _request_drain(self) -> None:
        """Request the drain now, and again after each restart."""
        node = self._first
        if node.up and not node.core.copies.draining:
            node.core.copies.draining = True
            node.core.executor.set_paused(paused=True)
            node.set_weight(0.0)
        self.clock.call_later(0.1, self._request_drain)

    def _poll_safety(self) -> None:
        """So often that an answer given before its disk was done would be seen."""
        if self._first in self.members:
            if self._first.up and not self._first.frozen:
                self._check_safe_slots()
            self.clock.call_later(0.002, self._poll_safety)

    def _check_safe_slots(self) -> None:
        """I19: what the node takes for safe is on so many other disks, whatever happens around it."""
        core = self._first.core
        custody, owners = core.copies, core.ownership.placement.get_replicas
        unsafe, copies = set(custody.list_unsafe_slots()), max(1, custody.get_wanted_copies(0))
        others = [node.disk.synced for node in self._all if node is not self._first]
        for slot, ledger in core.replicator.ledgers.items():
            if not ledger.heads or slot in unsafe or self._first.name in owners(slot):
                continue
            self.hits["slot safe"] += 1
            for author, seq in ledger.heads.items():
                if (slot, author, seq) in self._seen:
                    continue
                self._seen.add((slot, author, seq))
                disks = sum((slot, author, seq) in synced for synced in others)
                assert disks >= copies, f"I19: slot {slot} {author}:{seq} is on {disks} disks, not {copies}"

    def settle(self) -> None:
        """Once it is empty, it is gone for ever with its disk: nothing was only there."""
        if self._first in self.members:
            self.wait_until(90.0, lambda _: self._assert_drained())
            self._first.crash()
            self.members.remove(self._first)
            self.hits["scrapped"] += 1
        super().settle()

    def _assert_drained(self) -> None:
        core = self._first.core
        assert core.copies.draining
        assert self._first.name not in {c.id for c in core.ownership.placement.candidates}, "it ranks"
        assert not core.scheduler.owned_slots, f"it still stewards {sorted(core.scheduler.owned_slots)}"
        assert not (unsafe := core.copies.list_unsafe_slots()), f"copies of {unsafe} are not elsewhere"
        assert not core.executor.active_count, "it still has jobs"
        assert not core.leases.is_vote_needed, "it still votes on leases"


@pytest.mark.parametrize("seed", list_seeds(suite=3, campaign=8))
@pytest.mark.campaign("1", "3")
def test_a_drained_node_is_scrapped_without_loss(seed: int) -> None:
    world = DrainWorld(seed, seconds=30.0, faults=FAULTS, counted=False)
    print(f"seed {seed} faults={world.enabled}")
    world.run()
    assert world.hits["slot safe"]

"""Divides the rate and the concurrency of a key among the regions, so that each side of a partition goes on. Pure.

Each region that has voters has one share of a key, and one lock for it, on which its own nodes vote. A coordinator
takes all these locks that it can, in the order of their names, and grants that part of the limits. If the first lock
that it reaches belongs to another node that answers it, it takes none and sends its callers there. So a connected mesh
has one coordinator with the whole rate, and a partition has one on each side.

Invariant: each share has at most one holder, and all holders divide by the same regions. So all together never grant
more than the limit.

- The regions come from the stored electorates, not from gossip. They outlast a restart and a partition of any length.
  The nodes of a new region vote only after all voters have stored an electorate with that region.
- A mesh with one region has only the *mesh lock*, which stands for the whole key. While any node may still see one
  region, a coordinator needs that lock in addition to the regions' locks. Nodes may stop needing it at different
  times, because the regions' locks keep them apart in either case.
- The time of day is cut into reservations of the rate, which belong to the regions in rotation. A coordinator that
  lacks a share grants only the reservations of its own shares. Otherwise both sides could send their request of "1/min"
  at once.
- A coordinator cannot ask what a node beyond the partition has granted. If it takes a key over, it assumes a token at
  the last possible moment, and that all permits are in use for `MAX_REQUEST_TIME`. If it had the key before, it keeps
  counting for that long the permits that are no longer renewed.

The limits of this:

- A region without a majority of its own withholds its share. That includes a region whose nodes have all stopped in
  good order, because they may start again beyond a partition. Its share is free once they are drained or forgotten.
- A request that is open when the partition begins, and lasts longer than `MAX_REQUEST_TIME`, is not counted on the
  other side. The same holds if a partition moves a share between two sides that stay apart. The permits of API clients
  are always counted, because every node renews them.
- If the clocks of two sides differ, their requests may be closer together than the rate allows. The mean rate holds.
- Each side divides the limit that it knows, so a limit that is lowered during a partition applies to one side only.
- The sides divide by different numbers if a partition begins while a region is being removed, or if an operator forgets
  nodes that still run.
"""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from node.core.quorum.electorate import Electorate

MESH_LOCK = ""
"""Names the lock for the whole key, where the other locks are named by their regions."""
MAX_REQUEST_TIME = 15.0
"""Seconds for which a request beyond a partition is assumed to stay open. Longer: permits pause for longer."""


class LockPlan(NamedTuple):
    """The locks that a coordinator asks for.

    Attributes:
        regions: The regions that have a share, sorted by name. Empty if the key is not divided.
        needs_mesh_lock: Whether nothing may be granted without the mesh lock.

    """

    regions: tuple[str, ...] = ()
    needs_mesh_lock: bool = True


def plan_locks(electorates: Sequence[Electorate]) -> LockPlan:
    """Choose the locks from the electorates in force, of which the oldest comes first."""
    # The newest electorate of a node decides, because the first one of a mesh has its founder in the default region.
    region_by_voter = {voter.id: voter.region for electorate in electorates for voter in electorate.candidates}
    regions = set(region_by_voter.values())
    if len(regions) <= 1:
        return LockPlan()

    region_counts = (len({voter.region for voter in electorate.candidates}) for electorate in electorates)
    may_seem_undivided = 1 in region_counts  # to a node that has only that electorate
    return LockPlan(tuple(sorted(regions)), needs_mesh_lock=may_seem_undivided)


@dataclasses.dataclass(frozen=True, slots=True)
class Share:
    """The part of a key that one coordinator grants. The default is a key that is not divided.

    Attributes:
        regions: The regions that have a share, sorted by name.
        held: The regions whose shares the coordinator has.

    """

    regions: tuple[str, ...] = ()
    held: frozenset[str] = frozenset()

    @property
    def is_whole(self) -> bool:
        return len(self.held) == len(self.regions)

    def divide_rate(self, rate: float) -> float:
        return rate if self.is_whole else rate * len(self.held) / len(self.regions)

    def divide_concurrency(self, concurrency: int) -> int:
        """Return the part of a concurrency, which may be 0. The remainder goes to the first regions by name."""
        if self.is_whole:
            return concurrency
        each, remainder = divmod(concurrency, len(self.regions))
        return each * len(self.held) + len(self.held.intersection(self.regions[:remainder]))

    def find_reservation(self, first: int, count: int = 1) -> int:
        """Return the number of the `count`-th reservation that belongs to this share, from the number `first` on."""
        period = len(self.regions)
        distances = sorted((self.regions.index(region) - first) % period for region in self.held)
        periods, index = divmod(count - 1, len(distances))
        return first + periods * period + distances[index]

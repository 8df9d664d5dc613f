"""Ranks the nodes for each slot: up to R replicas in the home region, and one asynchronous copy in another.

The replicas are spread over zones. If all members of the home region are drained, departed or long dead, the
members of all regions are ranked instead.

Invariant: removing a member moves only its own slots, each to the next node of the same ranking. Adding a
member only gives slots to that member. A change in one region moves no replica in another.

A change of members is cheap in a mesh of any size, because the new placement inherits the rankings of the previous one
(`Placement.inherit_rankings`). All members are ranked only for the slots that have lost a holder. A node that starts
has no previous placement, and ranks all members for all slots once.

`choose_node` picks the node for the next piece of work: consistent hashing with bounded loads (Mirrokni, Thorup,
Zadimoghaddam 2016).
"""

import math
from array import array
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple, Self

import xxhash

from gossip.identity import NodeId
from sharding.slots import DEFAULT_REGION, SLOTS, get_region, get_slot_in_region, is_valid_slot

_HASH_RANGE = float(1 << 64)


class Candidate(NamedTuple):
    """A member that can hold slots, with the properties by which it is ranked. With a `weight` of 0 it holds none."""

    id: NodeId
    weight: float = 1.0
    zone: str = ""
    region: str = DEFAULT_REGION


_Column = tuple[NodeId, float, Sequence[float]]
"""A node, its weight, and its distance from each slot number."""


@lru_cache(maxsize=2048)  # with more members than this, each placement hashes all of them again
def _compute_distances(node: NodeId, slots: int) -> Sequence[float]:
    """Return the node's pseudo-random distance from each slot, for rendezvous hashing.

    A distance is `-ln(u)`, with u uniform in (0, 1]. The node with the smallest distance divided by its weight ranks
    first.
    """
    prefix = f"{node}:"
    digest = xxhash.xxh3_64_intdigest
    return array("d", (-math.log((digest(f"{prefix}{slot}".encode()) + 1) / _HASH_RANGE) for slot in range(slots)))


class Placement:
    """Assigns each slot to its replicas, by rendezvous hashing over a fixed set of candidates.

    A placement is immutable. The nodes for a slot are ranked when the slot is first asked for.

    Args:
        replicas: The replication factor R: how many nodes of its home region hold a slot.
        slots: The number of slots in each region.

    """

    def __init__(self, candidates: Iterable[Candidate], *, replicas: int = 3, slots: int = SLOTS) -> None:
        self.candidates: tuple[Candidate, ...] = tuple(sorted(c for c in candidates if c.weight > 0))
        self.replicas = replicas
        self.slots = slots
        self._columns = [(c.id, c.weight, _compute_distances(c.id, slots)) for c in self.candidates]
        self._zones = {c.id: f"{c.region}/{c.zone}" if c.zone else "" for c in self.candidates}
        self._by_region: dict[str, list[_Column]] = {}
        for candidate, column in zip(self.candidates, self._columns, strict=True):
            self._by_region.setdefault(candidate.region, []).append(column)
        self._cache: dict[int, tuple[NodeId, ...]] = {}
        self._ranges: dict[range, list[tuple[NodeId, ...]]] = {}
        self._copies: dict[int, NodeId | None] = {}
        self._holders: dict[int, tuple[NodeId, ...]] = {}

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Placement):
            return NotImplemented
        return (self.candidates, self.replicas, self.slots) == (other.candidates, other.replicas, other.slots)

    def __hash__(self) -> int:
        return hash((self.candidates, self.replicas, self.slots))

    def inherit_rankings(self, previous: Self) -> None:
        """Fill the cache of rankings from the previous placement, at a cost that does not grow with the mesh.

        A node that did not hold a slot cannot get it while all its holders stay. So only the holders and the added
        candidates are ranked, and the result equals that of ranking all. Other slots are ranked when asked for.
        """
        if (previous.replicas, previous.slots) != (self.replicas, self.slots):
            return

        # A candidate whose weight, zone or region has changed counts as removed and added.
        kept_nodes = {candidate.id for candidate in set(self.candidates).intersection(previous.candidates)}
        kept = {column[0]: column for column in self._columns if column[0] in kept_nodes}
        regions = self._by_region.keys() & previous._by_region.keys()
        added = {
            region: [column for column in columns if column[0] not in kept]
            for region, columns in self._by_region.items()
        }

        for slot, replicas in previous._cache.items():
            home = get_region(slot)
            if home not in regions or not kept_nodes.issuperset(replicas):
                continue
            if added[home]:
                columns = [kept[node] for node in replicas] + added[home]
                self._cache[slot] = self._spread_over_zones(_rank_nodes_for_slot(columns, slot))
            else:
                self._cache[slot] = replicas

        for slot, copy in previous._copies.items():
            home = get_region(slot)
            if home in regions and copy in kept:
                rivals = [column for region, columns in added.items() if region != home for column in columns]
                self._copies[slot] = _rank_nodes_for_slot([kept[copy], *rivals], slot)[0]

    def is_valid_slot(self, slot: int) -> bool:
        return is_valid_slot(slot, self.slots)

    def is_region_empty(self, slot: int) -> bool:
        """Return True if the slot's home region has no candidates."""
        return get_region(slot) not in self._by_region

    def list_eligible_nodes(self, slot: int) -> list[NodeId]:
        """Return the nodes that can be replicas of the slot."""
        return [node for node, _, _ in self._by_region.get(get_region(slot), self._columns)]

    def get_replicas(self, slot: int) -> tuple[NodeId, ...]:
        """Return the replicas of the slot, the preferred one first. Fewer than R if there are not enough members."""
        if (replicas := self._cache.get(slot)) is None:
            columns = self._by_region.get(get_region(slot), self._columns)
            if len(columns) == 1:  # nothing to rank
                replicas = (columns[0][0],)
            else:
                replicas = self._spread_over_zones(_rank_nodes_for_slot(columns, slot))
            self._cache[slot] = replicas
        return replicas

    def list_replicas(self, slots: range) -> list[tuple[NodeId, ...]]:
        """Return the replicas of each of these slots. Callers share the list, so do not change it."""
        if slots not in self._ranges:
            self._ranges[slots] = list(map(self.get_replicas, slots))
        return self._ranges[slots]

    def get_remote_copy(self, slot: int) -> NodeId | None:
        """Return the node that keeps the asynchronous copy: the best ranked of all other regions. None if there is no
        other region.
        """
        if slot not in self._copies:
            home = get_region(slot)
            others = [column for region, columns in self._by_region.items() if region != home for column in columns]
            has_remote = bool(others) and home in self._by_region
            self._copies[slot] = _rank_nodes_for_slot(others, slot)[0] if has_remote else None
        return self._copies[slot]

    def get_holders(self, slot: int) -> tuple[NodeId, ...]:
        """Return all nodes that store the slot: its replicas, then the node with the asynchronous copy."""
        if (holders := self._holders.get(slot)) is None:
            copy = self.get_remote_copy(slot)
            holders = self._holders[slot] = self.get_replicas(slot) + (() if copy is None else (copy,))
        return holders

    def _spread_over_zones(self, ranked: Sequence[NodeId]) -> tuple[NodeId, ...]:
        """Pick R nodes: first the best of each zone, then the best of the rest. Returns them in rank order."""
        chosen: list[NodeId] = []
        zones: set[str] = set()
        for node in ranked:
            zone = self._zones[node]
            if len(chosen) == self.replicas:
                return tuple(chosen)
            if not zone or zone not in zones:
                chosen.append(node)
                zones.add(zone)
        chosen += [node for node in ranked if node not in chosen][: self.replicas - len(chosen)]
        return tuple(node for node in ranked if node in chosen)


def _rank_nodes_for_slot(columns: Iterable[_Column], slot: int) -> list[NodeId]:
    number = get_slot_in_region(slot)
    return [node for _, node in sorted((column[number] / weight, node) for node, weight, column in columns)]


def rank_nodes(key: str, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Sort the nodes by their rendezvous hash for a key, the preferred node first.

    It makes shards with the same `affinity` prefer the same nodes.
    """
    return sorted(nodes, key=lambda node: xxhash.xxh3_64_intdigest(f"{node}:{key}".encode()), reverse=True)


MAX_LOAD_FACTOR = 1.25
"""`choose_node` gives no node more than this multiple of the mean load, rounded up to a whole unit of work.

A smaller value spreads the load more evenly. With a larger one, work runs on its preferred node more often.
"""


def choose_node(affinity: str, loads: Mapping[NodeId, float]) -> NodeId | None:
    """Choose the node for a unit of work, by consistent hashing with bounded loads.

    Args:
        affinity: Work with the same value prefers the same nodes.
        loads: The current load of each node that could do the work.

    Returns:
        The most preferred node whose load stays within the limit of `MAX_LOAD_FACTOR`, or None if there are no nodes.

    """
    if not loads:
        return None
    limit = max(1.0, math.ceil(MAX_LOAD_FACTOR * (sum(loads.values()) + 1) / len(loads)))
    ranked = rank_nodes(affinity, loads)
    return next((node for node in ranked if loads[node] + 1 <= limit), ranked[0])

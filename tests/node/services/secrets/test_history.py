"""Three regions store and delete a secret apart. It exists afterwards only if somebody has created it again."""

import functools
import itertools
import random

from node.security.secret_catalog import SecretVersion
from node.services.secrets.history import MAX_KNOWN_NODES, SecretHeads


class Replica:
    """The two records of a secret on one node. `seen`: each known change -> those that its author knew."""

    def __init__(self) -> None:
        self.version: SecretVersion | None = None
        self.heads = SecretHeads("KEY")
        self.seen: dict[SecretVersion, frozenset[SecretVersion]] = {}

    def change(self, node: str, clock: int, *, deleted: bool) -> None:
        last_ms = max((version.at_ms for version in self.seen), default=0)
        version = SecretVersion(name="KEY", at_ms=max(clock, last_ms + 1), node=node, deleted=deleted)
        self.heads = self.heads.merge(SecretHeads("KEY", (self.heads.draft_edit(version, self.version, node),)))
        self.seen[version] = frozenset(self.seen)
        self.version = version

    def learn_from(self, other: "Replica") -> None:
        assert other.version is not None
        self.version = other.version.merge(self.version or other.version)
        self.heads = self.heads.merge(other.heads)
        self.seen |= other.seen

    @property
    def has_secret(self) -> bool:
        assert self.version is not None
        return not (self.version.deleted or self.heads.is_overridden_by_deletion(self.version))


def test_a_deleted_secret_returns_only_if_it_is_created_again() -> None:
    for seed in range(500):
        rng = random.Random(seed)
        replicas = {name: Replica() for name in "abc"}
        replicas["a"].change("a", 0, deleted=False)
        for replica in replicas.values():
            replica.learn_from(replicas["a"])
        for step in range(rng.randint(1, 10)):
            name, other = rng.sample(sorted(replicas), 2)
            replica = replicas[name]
            if rng.random() < 0.3:
                replica.learn_from(replicas[other])
            else:
                clock = 10 * step + rng.randint(-50, 50)
                replica.change(name, clock, deleted=replica.has_secret and rng.random() < 0.4)

        parts = [replica.heads for replica in replicas.values()]
        assert len({functools.reduce(SecretHeads.merge, order) for order in itertools.permutations(parts)}) == 1
        merged = Replica()
        for replica in replicas.values():
            merged.learn_from(replica)

        last = [version for version in merged.seen if not any(version in seen for seen in merged.seen.values())]
        assert {edit.stamp for edit in merged.heads.edits} == {version.stamp for version in last}
        if not any(version.deleted for version in last):
            assert merged.has_secret, seed
        elif merged.has_secret:
            stores = [version for version in last if not version.deleted]
            assert any(known.deleted for version in stores for known in merged.seen[version]), seed


def test_the_history_of_a_secret_that_many_nodes_rotate_stays_small() -> None:
    replica = Replica()
    replica.change("first", 0, deleted=False)
    stale = replica.heads
    for number in range(3 * MAX_KNOWN_NODES):
        replica.change(f"node-{number}", 0, deleted=False)
    (edit,) = replica.heads.merge(stale).edits
    assert len(edit.known) == MAX_KNOWN_NODES

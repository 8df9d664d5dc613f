"""Holds the current cluster key and replaces it while nodes run.

Each rotation makes the next generation. On every member, a later generation replaces an earlier one; of two keys of
one generation the larger secret wins. Members send the key to each other over the mesh. Those connections depend on
the roster and not on this key, so a rotation disturbs no member. A member that was away gets the new key at its
first contact. A node that is not on the roster needs the new key, or a token.

Used on one loop; any thread may read `current`.
"""

import hashlib
from collections.abc import Callable
from pathlib import Path

from node.security.keys import ClusterKey, store_cluster_key, unpack_cluster_key
from node.security.roster import BadRoster

MAX_GENERATION_JUMP = 64
MIN_JUMP_INTERVAL = 1.0
"""Generations that a member may have missed, and seconds between two such leaps.

Beyond the last generation (2^32) the key could never be replaced. With these bounds, a member that invents keys
needs two years to get there.
"""


class KeyRing:
    """Holds and rotates the cluster key. `data_dir`: where `save` writes the key."""

    def __init__(self, key: ClusterKey, data_dir: Path | None = None) -> None:
        self.current = key
        self._data_dir = data_dir
        self._last_jump_at = float("-inf")
        self._listeners: list[Callable[[ClusterKey], None]] = []

    def subscribe(self, listener: Callable[[ClusterKey], None]) -> None:
        """Call the listener with each new key."""
        self._listeners.append(listener)

    def rotate_key(self) -> ClusterKey:
        """Make the next generation and switch to it."""
        self._switch_key(self.current.generate_next_key())
        return self.current

    def merge_key(self, encoded: bytes, now: float) -> bool:
        """Switch to this key if it is later than the current one. Returns whether it was.

        Raises BadRoster for an invalid key, and for a key more than one generation ahead if the last such key came less
        than `MIN_JUMP_INTERVAL` seconds ago. It will be offered again.
        """
        try:
            key = unpack_cluster_key(encoded)
        except ValueError as error:
            raise BadRoster(f"not a cluster key: {error}") from error
        if key.mesh_id != self.current.mesh_id:
            raise BadRoster("a cluster key of another mesh")
        later = key.is_newer_than(self.current)
        ahead = key.generation - self.current.generation
        if ahead > 1:
            if ahead > MAX_GENERATION_JUMP or abs(now - self._last_jump_at) < MIN_JUMP_INTERVAL:
                raise BadRoster(f"a cluster key {ahead} generations ahead")
            self._last_jump_at = now
        if later:
            self._switch_key(key)
        return later

    def save(self) -> None:
        """Write the key durably."""
        if self._data_dir is not None:
            store_cluster_key(self._data_dir, self.current)

    def compute_digest(self) -> bytes:
        """Return 8 bytes that tell two keys apart without revealing either."""
        return hashlib.blake2b(self.current.to_bytes(), digest_size=8, person=b"key-digest").digest()

    def _switch_key(self, key: ClusterKey) -> None:
        self.current = key
        for listener in self._listeners:
            listener(key)

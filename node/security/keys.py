"""Makes, reads and stores the node's own key, its boot counter and the cluster key."""

import base64
import hashlib
import secrets
from dataclasses import dataclass, field
from pathlib import Path

import zmq
from zmq.utils import z85

from collect_node.platform.files import get_permissions, path_exists
from gossip.identity import Boot, NodeId, derive_node_id
from gossip.member import MAX_BOOT
from state.storage.durable import replace_file

NODE_KEY_FILE = "node.key"
BOOT_FILE = "boot"
_BOOT_EPOCH = 1_735_689_600
"""2025-01-01 in UTC, seconds since the epoch."""
_MAX_BOOT_FLOOR = 2**30
"""Half of the range of boots. However wrong a clock is, later boots can still be counted."""
CLUSTER_KEY_FILE = "cluster.key"
CLUSTER_KEY_PREFIX = "cmk1-"
ROTATED_KEY_PREFIX = "cmk2-"
KEY_LENGTH = 40  # a CURVE key in Z85
SECRET_LENGTH = 32
MESH_LENGTH = 8
GENERATION_LENGTH = 4
ROTATED_LENGTH = SECRET_LENGTH + GENERATION_LENGTH + MESH_LENGTH


class BadKey(Exception):
    """A key file cannot be used. The message names the file, the fault and the remedy."""


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A CURVE key pair, both halves in Z85 (40 bytes). `repr` leaves out the secret half."""

    public: bytes
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class NodeKeys:
    """This node's CURVE pair, and its id, which is the hash of the public key."""

    pair: KeyPair
    id: NodeId


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """The secret that all members share and a newcomer proves. Only `mesh_id` may be shown or advertised.

    `generation`: how often it was rotated. `mesh`: the mesh id (8 bytes), which stays when the key is rotated. It
    is empty in the first key, because the id is the hash of that key.
    """

    secret: bytes = field(repr=False)
    generation: int = 0
    mesh: bytes = b""

    @property
    def mesh_id(self) -> str:
        """16 hex digits. Public: mDNS advertises it."""
        return self.mesh.hex() or hashlib.blake2b(self.secret, digest_size=8, person=b"mesh-id").hexdigest()

    @property
    def join_server(self) -> KeyPair:
        """The key pair of every join socket of this mesh."""
        secret = z85.encode(hashlib.blake2b(self.secret, digest_size=32, person=b"join-server").digest())
        return KeyPair(zmq.curve_public(secret), secret)

    def compute_proof(self, public_key: bytes) -> bytes:
        """Return a proof that the owner of `public_key` holds this cluster key. It is useless with any other key."""
        message = public_key + self.join_server.public
        return hashlib.blake2b(message, digest_size=32, key=self.secret, person=b"join-proof").digest()

    def derive_checkpoint_key(self, submission: str) -> str:
        """Return `SubmitPart.checkpoint_key`. A submit that is repeated through another node gets the same one."""
        return hashlib.blake2b(
            submission.encode(), digest_size=16, key=self.secret, person=b"checkpoint-key"
        ).hexdigest()

    def generate_next_key(self) -> "ClusterKey":
        """Return the next generation of this mesh's key, with a new random secret."""
        return ClusterKey(secrets.token_bytes(SECRET_LENGTH), self.generation + 1, bytes.fromhex(self.mesh_id))

    def is_newer_than(self, other: "ClusterKey") -> bool:
        """Check whether this is the later of two keys of one mesh. Within a generation, the larger secret is later."""
        return self.mesh_id == other.mesh_id and ((self.generation, self.secret) > (other.generation, other.secret))

    def to_bytes(self) -> bytes:
        """Return 32 bytes for a first key, 44 for a rotated one."""
        if not self.generation:
            return self.secret
        return self.secret + self.generation.to_bytes(GENERATION_LENGTH, "big") + self.mesh

    def to_text(self) -> str:
        """Return the content of a key file: one line."""
        prefix = ROTATED_KEY_PREFIX if self.generation else CLUSTER_KEY_PREFIX
        return prefix + to_base32(self.to_bytes())


def unpack_cluster_key(data: bytes) -> ClusterKey:
    """Reverse `ClusterKey.to_bytes`. Raises ValueError."""
    if len(data) == SECRET_LENGTH:
        return ClusterKey(data)
    if len(data) != ROTATED_LENGTH:
        raise ValueError("not a cluster key")
    generation = int.from_bytes(data[SECRET_LENGTH:-MESH_LENGTH], "big")
    if not generation:
        raise ValueError("a first key has no mesh id beside it")
    return ClusterKey(data[:SECRET_LENGTH], generation, data[-MESH_LENGTH:])


def to_base32(data: bytes) -> str:
    """Encode in lower case without padding: one word that people can copy and read aloud."""
    return base64.b32encode(data).decode().rstrip("=").lower()


def from_base32(text: str) -> bytes:
    """Reverse `to_base32`. Raises ValueError."""
    return base64.b32decode(text.upper() + "=" * (-len(text) % 8))


def generate_cluster_key() -> ClusterKey:
    return ClusterKey(secrets.token_bytes(SECRET_LENGTH))


def parse_cluster_key(text: str, where: str) -> ClusterKey:
    """Parse the text of a key file. Raises BadKey, which names `where` and never the key."""
    line = text.strip()
    try:
        key = unpack_cluster_key(from_base32(line.partition("-")[2]))
        if line.lower() != key.to_text():
            raise ValueError("another form")
    except ValueError:
        raise BadKey(
            f"{where} holds no cluster key (one line, {CLUSTER_KEY_PREFIX}…): "
            f"copy {CLUSTER_KEY_FILE} from the data directory of a member"
        ) from None
    return key


def read_cluster_key(path: Path) -> ClusterKey:
    """Read a key file. Raises BadKey if it is missing, unreadable or has no key."""
    try:
        text = path.read_text(encoding="ascii", errors="replace")
    except OSError as error:
        raise BadKey(f"cannot read the key file {path}: {error.strerror}") from error
    return parse_cluster_key(text, str(path))


def load_cluster_key(data_dir: Path) -> ClusterKey | None:
    """Return the cluster key in this data directory. None if the directory belongs to no mesh."""
    path = data_dir / CLUSTER_KEY_FILE
    if not path_exists(path):
        return None
    _require_private_file(path)
    return read_cluster_key(path)


def store_cluster_key(data_dir: Path, key: ClusterKey) -> None:
    replace_file(data_dir / CLUSTER_KEY_FILE, key.to_text().encode() + b"\n")


def load_node_keys(data_dir: Path) -> NodeKeys:
    """Return the node key in this data directory, which is made on first use. Raises BadKey."""
    path = data_dir / NODE_KEY_FILE
    if not path_exists(path):
        public, secret = zmq.curve_keypair()
        replace_file(path, secret + b"\n")
        return NodeKeys(KeyPair(public, secret), derive_node_id(public))
    _require_private_file(path)
    secret = path.read_bytes().strip()
    try:
        public = zmq.curve_public(secret)
    except (ValueError, KeyError, zmq.ZMQError) as error:
        raise BadKey(
            f"{path} holds no node key: restore it from a backup, or remove it to start as a new node"
        ) from error
    return NodeKeys(KeyPair(public, secret), derive_node_id(public))


def compute_boot_floor(wall_s: float) -> int:
    """Return a boot number above all earlier ones: whole seconds since 2025, by the clock.

    A counter alone would repeat boots if the data directory was restored from a backup, or only its key was kept.
    The node's envelopes would then reuse sequence numbers that the replicas already hold.
    """
    return max(0, min(int(wall_s) - _BOOT_EPOCH, _MAX_BOOT_FLOOR))


def increment_boot(data_dir: Path, above: int = 0) -> Boot:
    """Return the boot number for this start: the last one plus one, saved before it is used. Raises BadKey.

    `above`: a boot of this node that others have seen, in case the data directory was restored from a backup.
    """
    boot = peek_next_boot(data_dir, above)
    replace_file(data_dir / BOOT_FILE, b"%d\n" % boot)
    return boot


def peek_next_boot(data_dir: Path, above: int = 0) -> Boot:
    """Return the next boot without saving it, as the start may still be refused. Raises BadKey."""
    path = data_dir / BOOT_FILE
    last = path.read_bytes().strip() if path_exists(path) else b"0"
    if not last.isdigit() or len(last) > 10 or int(last) >= MAX_BOOT:
        raise BadKey(
            f"{path} holds no boot counter: write the node's last boot from `collect cluster` into it, or 1 for a new "
            "node"
        )
    return Boot(max(int(last), above) + 1)


def _require_private_file(path: Path) -> None:
    if get_permissions(path.stat()) & 0o077:
        raise BadKey(f"{path} can be read by others: chmod 600 {path}")

"""Join tokens: the text that lets a node join a mesh, and the record that members keep of each one-time token.

The text is `cm1-` and Base32 of a checksum (4 bytes, against typing errors) and a body. The body is MessagePack,
`[kind, secret, addresses, ...]`. The addresses are those of join sockets, `host:port`.

    kind 0   `secret` is the first cluster key of the mesh (32 bytes).
    kind 1   A one-time token with a secret of its own (16 bytes). Then follow the public key of the join sockets
             (32 bytes), so that only a member can receive the secret, and the mesh id (8 bytes).
    kind 2   `secret` is a rotated cluster key (44 bytes).

Each one-time token has a *record*. All members hold it, so any of them can admit the bearer of the token.
It has the hash of the secret, never the secret. Two copies merge as a lattice join: the union of the uses, the
earlier expiry, the smaller number of uses, and a withdrawal that stays.

A member redeems a token based on what it knows locally, and tells all others at once. During a partition, two members
may both redeem the last use. When they meet, both see this and revoke the nodes that came too late (`excess_users`):
the earliest uses stay valid, with ties broken by id. So no member ever admits more nodes than a token allows, and the
mesh corrects an excess once the partition heals. Expiry goes by the wall clock of the admitting member. A record is
forgotten a week after its expiry.

Used on one loop; any thread may call `encode`.
"""

import hashlib
import secrets
from dataclasses import dataclass, field
from typing import Any

import msgspec
from zmq.utils import z85

from gossip.identity import NodeId
from node.base.address import BadAddress, split_address
from node.security.keys import MESH_LENGTH, ClusterKey, from_base32, to_base32, unpack_cluster_key
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords

PREFIX = "cm1-"
CLUSTER_KEY = 0
ONE_TIME = 1
ROTATED_KEY = 2
CHECKSUM_LENGTH = 4
RAW_KEY_LENGTH = 32
SECRET_LENGTH = 16
JOIN_TOKENS_FILE = "join_tokens"
MAX_JOIN_TOKENS = 256
MAX_USES = 100
MAX_TOKEN_TTL = 30 * 86_400
"""Seconds from now to the latest expiry."""
EXPIRED_RETENTION = 7 * 86_400
"""Seconds for which a record is kept after its expiry. A partition longer than this hides a double use."""
MAX_RECORDED_USES = 2 * MAX_USES
MAX_ID_LENGTH = 64
VERIFIER_LENGTH = 32


class BadToken(Exception):
    """The token cannot be used. The message says why and what to do, and never repeats the token."""


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A token with the cluster key in it.

    `addresses`: join sockets to try, in this order. `cluster`: the key to keep once one of them has answered.
    """

    addresses: tuple[str, ...]
    cluster: ClusterKey = field(repr=False)

    @property
    def mesh_id(self) -> str:
        return self.cluster.mesh_id

    def to_text(self) -> str:
        kind = ROTATED_KEY if self.cluster.generation else CLUSTER_KEY
        return _encode_token((kind, self.cluster.to_bytes(), self.addresses))


@dataclass(frozen=True, slots=True)
class OneTimeToken:
    """A one-time token. `addresses`: join sockets, the issuer's first. `server_key`: their public key (Z85)."""

    addresses: tuple[str, ...]
    secret: bytes = field(repr=False)
    server_key: bytes
    mesh_id: str

    def to_text(self) -> str:
        key = z85.decode(self.server_key)
        mesh = bytes.fromhex(self.mesh_id)
        return _encode_token((ONE_TIME, self.secret, self.addresses, key, mesh))


def parse_token(text: str) -> JoinToken | OneTimeToken:
    """Parse the text of a join token. Raises BadToken."""
    body = _decode_token_body(text.strip())
    try:
        kind, secret, addresses, *more = msgspec.msgpack.decode(body, type=tuple[Any, ...])
        if kind not in (CLUSTER_KEY, ONE_TIME, ROTATED_KEY):
            raise BadToken(
                f"the join token is of kind {kind}, but this version knows only kinds 0 to {ROTATED_KEY}: upgrade"
            )
        for address in addresses:
            split_address(address)
        if kind == ONE_TIME:
            return _build_one_time_token(tuple(addresses), secret, *more)
        return JoinToken(tuple(addresses), unpack_cluster_key(secret))
    except (ValueError, TypeError, AttributeError, RecursionError, msgspec.MsgspecError, BadAddress) as error:
        raise BadToken("the join token cannot be read: it was made by another version of collect-node") from error


def _build_one_time_token(addresses: tuple[str, ...], secret: bytes, key: bytes, mesh: bytes, *_: Any) -> OneTimeToken:
    """Build the token, ignoring further elements that a later version may add. Raises ValueError, TypeError."""
    if (len(secret), len(key), len(mesh)) != (SECRET_LENGTH, RAW_KEY_LENGTH, MESH_LENGTH) or not addresses:
        raise ValueError("a part of the one-time token has the wrong length")
    return OneTimeToken(addresses, secret, z85.encode(key), mesh.hex())


def _encode_token(body: tuple[Any, ...]) -> str:
    encoded = msgspec.msgpack.encode(body)
    return PREFIX + to_base32(_compute_checksum(encoded) + encoded)


def _decode_token_body(text: str) -> bytes:
    if text.startswith("cs1-"):
        raise BadToken("this is the token of a site: give it as --upstream, not as --join")
    if not text.startswith(PREFIX):
        raise BadToken(f"a join token begins with {PREFIX}: copy the whole token that a member printed")
    try:
        data = from_base32(text.removeprefix(PREFIX))
    except ValueError as error:
        raise BadToken("the join token contains an invalid character: copy it again") from error
    checksum = data[:CHECKSUM_LENGTH]
    body = data[CHECKSUM_LENGTH:]
    if checksum != _compute_checksum(body):
        raise BadToken("the join token is damaged (its checksum is wrong): copy the whole token again")
    return body


def _compute_checksum(body: bytes) -> bytes:
    return hashlib.blake2b(body, digest_size=CHECKSUM_LENGTH, person=b"join-token").digest()


class JoinTokenRefused(Exception):
    """The one-time token does not admit the node. Nothing was changed. The text is for people."""


class JoinTokenRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """What members know about a one-time token.

    `verifier`: the hash of its secret. `expires`: Unix seconds. `uses`: how many nodes it may admit. `used`: (node,
    Unix milliseconds) of each admission, sorted by node.
    """

    verifier: bytes
    expires: int
    uses: int
    issuer: NodeId
    used: tuple[tuple[NodeId, int], ...] = ()
    withdrawn: bool = False

    @property
    def key(self) -> bytes:
        return self.verifier

    @property
    def kept_until(self) -> float:
        return self.expires + EXPIRED_RETENTION

    @property
    def id(self) -> str:
        """The name that people use for the token. It reveals nothing about the secret."""
        return self.verifier[:6].hex()

    @property
    def users_in_order(self) -> list[NodeId]:
        """The nodes that used it, earliest first."""
        return [node for _, node in sorted((used_at, node) for node, used_at in self.used)]

    @property
    def excess_users(self) -> frozenset[NodeId]:
        """Nodes that were admitted after all uses were spent. Members see this once they know all uses."""
        return frozenset(self.users_in_order[self.uses :])

    def is_valid(self, now: float) -> bool:
        """Check whether it would admit a new node."""
        return self.explain_refusal(NodeId(""), now) is None

    def merge(self, other: "JoinTokenRecord") -> "JoinTokenRecord":
        """Merge with another copy."""
        used = dict(self.used)
        for node, used_at in other.used:
            used[node] = min(used_at, used.get(node, used_at))
        return JoinTokenRecord(
            verifier=self.verifier,
            expires=min(self.expires, other.expires),
            uses=min(self.uses, other.uses),
            issuer=min(self.issuer, other.issuer),
            used=tuple(sorted(used.items())),
            withdrawn=self.withdrawn or other.withdrawn,
        )

    def validate(self, now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        has_valid_limits = 1 <= self.uses <= MAX_USES and 0 <= self.expires <= now + 2 * MAX_TOKEN_TTL
        has_valid_ids = len(self.verifier) == VERIFIER_LENGTH and _is_valid_node_id(self.issuer)
        are_uses_valid = (0 <= used_at < 1 << 53 and _is_valid_node_id(node) for node, used_at in self.used)
        has_valid_uses = len(self.used) <= MAX_RECORDED_USES and all(are_uses_valid)
        if not (has_valid_limits and has_valid_ids and has_valid_uses):
            raise BadRoster("the record of a join token has a value out of bounds")

    def explain_refusal(self, node: NodeId, now: float) -> str | None:
        """Return why it does not admit this node now, or None if it does.

        A node that it has admitted is admitted again, because the answer may have been lost.
        """
        if self.withdrawn:
            return "was withdrawn"
        if now >= self.expires:
            return "has expired"
        if len(self.used) >= self.uses and node not in dict(self.used):
            return "has been used"
        return None


class JoinTokens(SharedRecords[JoinTokenRecord]):
    """All join tokens that this member knows."""

    name = "join_tokens"
    label = "join tokens"
    file = JOIN_TOKENS_FILE
    record_type = JoinTokenRecord
    max_records = MAX_JOIN_TOKENS

    def issue_token(self, *, uses: int, ttl: float, issuer: NodeId, now: float) -> tuple[JoinTokenRecord, bytes]:
        """Make a join token, and its secret, which is stored nowhere. Raises BadRoster if there are too many."""
        secret = secrets.token_bytes(SECRET_LENGTH)
        join_token = JoinTokenRecord(
            verifier=hash_join_secret(secret), expires=int(now + ttl), uses=uses, issuer=issuer
        )
        self.add(join_token, now)
        return join_token, secret

    def redeem_token(self, secret: bytes, node: NodeId, now: float) -> JoinTokenRecord:
        """Record a use by this node. Raises JoinTokenRefused."""
        join_token = self.get(hash_join_secret(secret))
        if join_token is None:
            raise JoinTokenRefused(
                "the join token is not known here: it is for another mesh, or expired long ago; make another with "
                "`collect token join`"
            )
        if (reason := join_token.explain_refusal(node, now)) is not None:
            raise JoinTokenRefused(f"the join token {join_token.id} {reason}; make another with `collect token join`")
        used = msgspec.structs.replace(join_token, used=((node, int(now * 1000)),))
        self.merge_records([used], now)
        return self._records[join_token.verifier]

    def withdraw_token(self, id_: str, now: float) -> JoinTokenRecord | None:
        """Make a token invalid. Returns None if there is no such token."""
        for join_token in self.list_records(now):
            if join_token.id == id_:
                self.merge_records([msgspec.structs.replace(join_token, withdrawn=True)], now)
                return self._records[join_token.verifier]
        return None


def hash_join_secret(secret: bytes) -> bytes:
    return hashlib.blake2b(secret, digest_size=VERIFIER_LENGTH, person=b"join-ticket").digest()


def _is_valid_node_id(node: NodeId) -> bool:
    return len(node) <= MAX_ID_LENGTH and node.isascii()

"""The messages that nodes send each other, and their encoding.

Each message is a MessagePack array that begins with the message's name. The receiver knows the sender by its key,
never by the content. `gossip.versions` says what may change between versions.
"""

import zlib
from typing import Annotated, Any, get_args

import msgspec

from collect_node._data.nesting import NestedTooDeeply, check_packed_depth
from node.core.protocol.jobs import DoneReport, JobCounts, JobKey
from node.core.protocol.leases import ElectorateList, Promise, VoteReply, VoteRequest, VoterStatuses
from node.core.protocol.wire import WireBundle, WireJob, WireReport
from sharding.slots import REGION_PATTERN
from state.replication.messages import (
    ArchivedRows,
    CopyQuery,
    CopyReply,
    Digest,
    Envelopes,
    Heads,
    ReplicaMessage,
    SlotDigests,
    SnapshotChunk,
    StoredAck,
)

__all__ = [
    "ArchivedRows",
    "CopyQuery",
    "CopyReply",
    "Digest",
    "Envelopes",
    "Heads",
    "ReplicaMessage",
    "SlotDigests",
    "SnapshotChunk",
    "StoredAck",
]
"""Re-exported, so that every message can be named as `messages.Name`."""

VERSION = 1
COMPRESSED_VERSION = 2
"""Version byte of a compressed message. Messages to other regions are compressed."""
MIN_COMPRESS_BYTES = 512
"""The size from which a message is compressed. Compressing shorter messages gains nothing."""
MAX_DECOMPRESSED_BYTES = 32 << 20


class NodeInfo(ReplicaMessage, frozen=True, array_like=True, tag="Facts"):
    """Any node -> any node, at first contact and on change: what this node offers. Answer: NodeInfoReceived.

    The receiver uses it to decide which tasks the node can run, and to display the node.

    Attributes:
        roots: Maps the name of each root to whether it is shared, and to its fingerprint.
        plugins: Maps "kind:name" of each plugin to its version.
        load: The figures of `collect_node.schema.cluster.Node.load`.
        holds: The regions whose tasks the node stores.
        bindings: Maps a secret to the only hosts to which it may be sent.
        root_errors: Maps a root to the reason why the node cannot use it.
        outside_options: Maps "kind:name" of each plugin that is not part of collect-node to the names of its options.
        outside_outlines: Maps the same plugins to what their classes declare; see `plugins.catalog.outlines`.

    """

    name: str
    roots: dict[str, tuple[bool, str]]
    plugins: dict[str, str]
    secrets: list[str]
    labels: dict[str, str]
    http: str
    version: str
    paused: bool = False
    load: dict[str, float] = {}
    region: Annotated[str, msgspec.Meta(pattern=REGION_PATTERN.pattern + "|^\\Z")] = ""
    zone: str = ""
    holds: list[Annotated[str, msgspec.Meta(pattern=REGION_PATTERN.pattern)]] = []
    bindings: dict[str, tuple[str, ...]] = {}
    collects: bool = True
    root_errors: dict[str, str] = {}
    outside_options: dict[str, list[str]] = {}
    outside_outlines: dict[str, dict[str, Any]] = {}


class NodeInfoReceived(ReplicaMessage, frozen=True, array_like=True, tag="FactsReceived"):
    """The answer to NodeInfo, which confirms that it has arrived.

    Attributes:
        boot: The boot of the node that answers.
        digest: A hash of the NodeInfo that it has received.

    """

    boot: int
    digest: bytes


class LeaseJobs(ReplicaMessage, frozen=True, array_like=True, tag="Lease"):
    """Steward -> executor: run these jobs. Answer: Reports, while they run. A job that already runs there continues
    under the new token.
    """

    jobs: list[WireJob]


class LeaseBundle(ReplicaMessage, frozen=True, array_like=True):
    """Steward -> executor: run all jobs of this bundle, as with LeaseJobs. Answer: BundleSucceeded, or else Reports."""

    bundle: WireBundle


class BundleSucceeded(ReplicaMessage, frozen=True, array_like=True, tag="Succeeded"):
    """Executor -> steward: these jobs of one bundle have succeeded, each with these counts. Answer: Acknowledged.

    Without an answer, the executor repeats it as Reports.

    Attributes:
        has_waited: No longer read. It keeps the position of the later fields.
        sizes: The bytes that each job has read, which replace `counts.bytes`. Empty if all have read that many.

    """

    keys: list[JobKey]
    counts: JobCounts
    token: tuple[int, str, int]
    has_waited: bool = True
    sizes: list[int] = []

    def list_sizes(self) -> list[int]:
        """Return the bytes that each job has read, in the order of `keys`."""
        return self.sizes if len(self.sizes) == len(self.keys) else [self.counts.bytes] * len(self.keys)

    def build_report(self, key: JobKey) -> DoneReport:
        """Return the report that the job with this key would have sent by itself."""
        counts = msgspec.structs.replace(self.counts, bytes=self.list_sizes()[self.keys.index(key)])
        return DoneReport(key=key, token=self.token, counts=counts)


class RevokeJobs(ReplicaMessage, frozen=True, array_like=True, tag="Revoke"):
    """Steward -> executor: stop these jobs, if they were leased under `token` or an older one. Answer: Reports.

    With `drain`, the jobs commit before they stop. With `finish`, their open requests and function calls end first.
    """

    keys: list[JobKey]
    token: tuple[int, str, int]
    drain: bool = True
    finish: bool = False


class Rates(ReplicaMessage, frozen=True, array_like=True):
    """Steward -> executor: new rates for running jobs, in units per second. Sent when other shards of the task have
    ended or its limits have changed, for jobs leased under `token` or an older one. 0 stands for no limit. No answer.
    """

    rates: list[tuple[JobKey, float]]
    token: tuple[int, str, int]


class Reports(ReplicaMessage, frozen=True, array_like=True):
    """Executor -> steward: the progress and results of jobs. Answer: Acknowledged, for final reports.

    `credit` says how many more short jobs and long jobs the executor would take now; see `Credit`.
    """

    reports: list[WireReport]
    credit: tuple[int, int]


class EndpointFailure(msgspec.Struct, frozen=True, array_like=True):
    """An executor's announcement that its jobs fail at one server or connection.

    Attributes:
        endpoint: The digest that identifies it; see `node.core.scheduling.endpoints`.
        age: The seconds since the failure. It is not a timestamp, because clocks may differ.
        backoff: The seconds for which stewards should avoid the executor after the failure.

    """

    endpoint: int
    age: float
    backoff: float


class HeldJobs(ReplicaMessage, frozen=True, array_like=True, tag="Holding"):
    """Executor -> steward, every few seconds: the jobs of this steward that still run here.

    If a job was leased a while ago and is missing, the lease was lost on the way, and the steward leases the job again.
    `failing` lists the endpoints at which jobs of any steward fail on this executor.
    """

    keys: list[JobKey]
    failing: list[EndpointFailure] = []


class HeldJobsQuery(ReplicaMessage, frozen=True, array_like=True):
    """Steward -> executor from which it has not heard as expected. Answer: HeldJobs, and Reports with the credit."""


class Acknowledged(ReplicaMessage, frozen=True, array_like=True, tag="Noted"):
    """Steward -> executor: these final reports are recorded, or no longer needed."""

    keys: list[JobKey]


class NameClaim(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Says which task has a name in one region. Regions compare these claims to find names that are used twice.

    Attributes:
        version: A number that grows with every command for the tasks of that name.
        digest: A hash of the current definitions of these tasks.

    """

    tenant: str
    name: str
    task: str
    accepted_ms: int
    is_recurring: bool
    is_superseded: bool
    version: int
    digest: bytes = b""


class NameQuery(ReplicaMessage, frozen=True, array_like=True):
    """Steward of `slot` -> the steward of the slot with the same number in `region`: do you have these names too?"""

    slot: Annotated[int, msgspec.Meta(ge=0)]
    region: str
    claims: list[NameClaim]


class NameReply(ReplicaMessage, frozen=True, array_like=True):
    """The answer to a `NameQuery`. `claims` has the answering region's own claims to the names in the query."""

    query: NameQuery
    claims: list[NameClaim]


class Handover(ReplicaMessage, frozen=True, array_like=True):
    """Steward -> replica that should succeed it: become the steward of these slots."""

    slots: list[int]


class VoteRequests(ReplicaMessage, frozen=True, array_like=True, tag="LeaseAsk"):
    """Proposer -> voter: take, release or read these leases. Answer: VoteReplies, once the promises are on disk.

    The proposer is the node that asks. `version` holds the hashes of the electorates (sets of voting nodes) in force
    there.
    """

    version: bytes
    items: list[VoteRequest]


class VoteReplies(ReplicaMessage, frozen=True, array_like=True, tag="LeaseTold"):
    """Voter -> proposer: the answer to VoteRequests.

    `maps` lists the electorates (sets of voting nodes) in force at the voter, if they differ from the proposer's.
    """

    items: list[VoteReply]
    maps: list[ElectorateList] = []


class ElectorateSync(ReplicaMessage, frozen=True, array_like=True, tag="LeaseMaps"):
    """Any node -> any node: the electorates (sets of nodes that vote on majority leases) in force at the sender.

    It is sent twice a second while an electorate changes, but only to a peer for which an `ElectorateDigest` was not
    enough. If `asks` is set, the receiver answers with the same message once its own electorates are on disk. If both
    have the same newest electorate, the answer includes all that the receiver has promised.
    """

    number: int
    asks: bool
    maps: list[ElectorateList]
    settled: bool
    forgotten: list[str] = []
    promises: list[Promise] = []
    statuses: VoterStatuses = {}


class ElectorateDigest(ReplicaMessage, frozen=True, array_like=True, tag="Maps"):
    """An `ElectorateSync` with hashes in place of its lists.

    An answer with a hash that the receiver does not know is treated as if it had not arrived.

    Attributes:
        versions: The hash of each electorate in `ElectorateSync.maps`.
        status_hash: The hash of `ElectorateSync.forgotten` and `ElectorateSync.statuses`.

    """

    number: int
    asks: bool
    versions: list[bytes]
    settled: bool
    status_hash: bytes
    promises: list[Promise] = []


class PermitRequest(ReplicaMessage, frozen=True, array_like=True, tag="PauseAsk"):
    """Executor -> steward: how long may these jobs run under the majority leases of their slots? Answer: PermitReply.

    Attributes:
        stamp: When the request was sent, on the executor's clock.
        slots: The slots of the jobs.

    """

    stamp: float
    slots: list[int]
    jobs: list[JobKey] = []


class PermitReply(ReplicaMessage, frozen=True, array_like=True, tag="PauseTold"):
    """Steward -> executor: the answer to a PermitRequest.

    Attributes:
        stamp: The `stamp` of the request.
        slots: Maps each slot to the seconds from `stamp` for which its jobs may run. A slot is missing if the steward
            does not hold its lease.
        not_leased: The jobs in the request that are no longer leased to this executor.

    """

    stamp: float
    slots: dict[int, float]
    not_leased: list[JobKey] = []


class RpcRequest(ReplicaMessage, frozen=True, array_like=True, tag="Call"):
    """Any node -> any node: carry out this operation of the HTTP API. Answer: RpcResponse."""

    id: int
    operation: str
    arguments: dict[str, Any]


class RpcResponse(ReplicaMessage, frozen=True, array_like=True, tag="Answer"):
    """The answer to a call from another node. `value` is the result if `ok` is true, and otherwise a problem."""

    id: int
    ok: bool
    value: Any = None


AnyMessage = (
    Envelopes
    | StoredAck
    | Digest
    | SlotDigests
    | Heads
    | ArchivedRows
    | SnapshotChunk
    | NodeInfo
    | NodeInfoReceived
    | LeaseJobs
    | LeaseBundle
    | BundleSucceeded
    | RevokeJobs
    | Rates
    | Reports
    | HeldJobs
    | HeldJobsQuery
    | Acknowledged
    | Handover
    | NameQuery
    | NameReply
    | CopyQuery
    | CopyReply
    | VoteRequests
    | VoteReplies
    | ElectorateSync
    | ElectorateDigest
    | PermitRequest
    | PermitReply
    | RpcRequest
    | RpcResponse
)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(AnyMessage)


_array_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])
_tag_decoder = msgspec.msgpack.Decoder(str)
_KINDS = frozenset(message.__struct_config__.tag for message in get_args(AnyMessage))


class BadMessage(ValueError):
    """The bytes are not a valid message of this version."""


class UnknownKind(BadMessage):
    """A kind of message that only later versions know. The receiver skips it."""


def encode_message(message: ReplicaMessage, *, compress: bool = False) -> bytes:
    """Encode a message. With `compress`, a message of at least `MIN_COMPRESS_BYTES` is compressed."""
    body = _encoder.encode(message)
    if compress and len(body) >= MIN_COMPRESS_BYTES:
        return bytes((COMPRESSED_VERSION,)) + zlib.compress(body, 1)
    return bytes((VERSION,)) + body


def decode_message(data: bytes) -> Any:
    """Decode a message. Raises BadMessage; its subclass UnknownKind means that the sender runs a later version."""
    if data and data[0] == COMPRESSED_VERSION:
        data = bytes((VERSION,)) + _decompress_body(data[1:])
    if not data or data[0] != VERSION:
        raise BadMessage(f"unknown message version {data[:1].hex() or '(none)'}; this node speaks {VERSION}")
    try:
        check_packed_depth(data[1:])
        return _decoder.decode(memoryview(data)[1:])
    except NestedTooDeeply as error:
        raise BadMessage(str(error)) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        kind = _read_message_tag(data)
        if kind is not None and kind not in _KINDS:
            raise UnknownKind(f"unknown message kind {kind[:40]!r}, from a later version") from None
        raise BadMessage(str(error)) from None


def _read_message_tag(data: bytes) -> str | None:
    """Return the message's name; None if the bytes have none."""
    try:
        parts = _array_decoder.decode(memoryview(data)[1:])
        return _tag_decoder.decode(parts[0]) if parts else None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def _decompress_body(data: bytes) -> bytes:
    inflater = zlib.decompressobj()
    try:
        body = inflater.decompress(data, MAX_DECOMPRESSED_BYTES)
    except zlib.error as error:
        raise BadMessage(f"damaged compressed message: {error}") from None
    if not inflater.eof:
        raise BadMessage(f"compressed message is incomplete, or has more than {MAX_DECOMPRESSED_BYTES} bytes")
    return body

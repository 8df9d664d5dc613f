"""The join protocol, and the join socket on which a member admits newcomers to the roster.

    client   Hello    (version, its entry, its proof)
    server   Welcome  (version, its entry, the whole roster), or JoinRefusal (code, message)

The client connects with its node key, so CURVE proves that it holds the secret half of the key that it wants on the
roster. The server takes the key from the connection, never from the body.

The proof is a keyed hash of that key under the cluster key. It shows that the client holds the cluster key,
and is useless to any other node. The server's CURVE pair is derived from the cluster key, which shows that
the server holds it too.

A client with a one-time token sends the token's secret instead of a proof. The welcome then contains the cluster
key. That connection is encrypted to the client's own key and to the key of the join sockets, which the token names.

A hello with the server's own node key changes no roster. It may carry a challenge; see `clones`.

When the cluster key is replaced, the socket keeps its port and switches to the new pair. A client that connected
before has to send a new proof.
"""

import asyncio
import contextlib
import enum
import hmac
import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
import zmq

from node.base.logs import get_logger
from node.mesh.membership.clone_guard import ProcessReport
from node.mesh.transport.base import SocketReader, SyncContext
from node.mesh.transport.gate import JOIN_ZAP_DOMAIN
from node.mesh.transport.plane import SocketLimits, bind_server_socket, get_bound_address
from node.security.join_tokens import JoinTokenRecord, JoinTokenRefused, JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import KeyPair
from node.security.roster import BadRoster, Roster, RosterEntry
from plugins.shared.concurrency import TaskSet

VERSION = 2


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """From a newcomer to any member's join socket. `join_token`: the secret of a one-time token, instead of `proof`."""

    version: int
    entry: RosterEntry
    proof: bytes = b""
    join_token: bytes = b""
    challenge: ProcessReport | None = None


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Accepts a hello. `entry`: the sender. `roster`: all members. `key`: the cluster key, for a one-time token.

    `report`: the answer to a challenge, with its `signature`.
    """

    version: int
    entry: RosterEntry
    roster: list[RosterEntry]
    key: bytes = b""
    report: ProcessReport | None = None
    signature: bytes = b""


class JoinRefusal(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Rejects a hello. Nothing was changed."""

    code: str
    message: str


encode = msgspec.msgpack.Encoder().encode
decode_hello = msgspec.msgpack.Decoder(Hello).decode
decode_answer: Callable[[bytes], Welcome | JoinRefusal] = msgspec.msgpack.Decoder(Welcome | JoinRefusal).decode

DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""All errors that decoding can raise. Only the first is msgspec's own."""


def sign_answer(pair: KeyPair, challenge: ProcessReport | None, answer: ProcessReport | None) -> bytes:
    """Return a proof that a holder of this node key gave this answer to this challenge."""
    return hmac.digest(pair.secret, encode(("clone-answer", challenge, answer)), "sha256")


class JoinReason(enum.StrEnum):
    UNREACHABLE = "unreachable"
    WRONG_KEY = "wrong key"
    NO_ANSWER = "no answer"
    VERSION = "version"
    REVOKED = "revoked"
    REFUSED = "refused"
    TOKEN = "token"  # noqa: S105 -- a reason, not a secret


class JoinFailed(Exception):
    """This node was not admitted to the mesh. `reason` decides whether to try again; the text is for people."""

    def __init__(self, reason: JoinReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


LIMITS = SocketLimits(max_message=16 * 1024, hwm=100)
MAX_REDEEMING = 32
"""Maximum one-time tokens being redeemed at once. Each waits for the disk."""
REBIND_INTERVAL = 0.02  # seconds; libzmq releases a port a moment after the unbind

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class JoinRecords:
    """The records that a newcomer is checked against and written to."""

    ring: KeyRing
    roster: Roster
    join_tokens: JoinTokens


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinHooks:
    """What the join socket needs from its node.

    `me`: returns this node's entry. `on_joined`: called with each entry that changed the roster.
    `on_redeemed`: called with the record of a one-time token after each use. `save`: writes the records to
    disk; it blocks and runs on a thread. `answer_challenge`: returns the answer, if any, and its signature.
    `on_welcomed`: called with the entry of each hello that is accepted, even if the roster has it already.
    """

    me: Callable[[], RosterEntry]
    on_joined: Callable[[RosterEntry], None]
    on_redeemed: Callable[[JoinTokenRecord], None]
    save: Callable[[], None]
    answer_challenge: Callable[[ProcessReport], tuple[ProcessReport | None, bytes]] = lambda _: (None, b"")
    on_welcomed: Callable[[RosterEntry], None] = lambda _: None


class JoinServer:
    """Admits nodes that send a valid hello. Created and used on one loop. Raises CannotBind."""

    def __init__(self, context: SyncContext, *, bind: str, records: JoinRecords) -> None:
        self._records = records
        self._socket = bind_server_socket(
            context,
            bind=bind,
            pair=records.ring.current.join_server,
            domain=JOIN_ZAP_DOMAIN,
            limits=LIMITS,
        )
        self._reader = SocketReader(self._socket, self._handle_hello)
        self.bound_address = get_bound_address(self._socket)
        self._hooks: JoinHooks
        self._redeeming = TaskSet()
        self._rebinding: asyncio.TimerHandle | None = None
        self.refused = 0
        """hellos that were rejected"""

    def start(self, hooks: JoinHooks) -> None:
        self._hooks = hooks
        self._reader.start()

    def close(self) -> None:
        self._redeeming.cancel()
        if self._rebinding is not None:
            self._rebinding.cancel()
        self._reader.stop()
        self._socket.close()

    def switch_key(self) -> None:
        """Switch to the pair of the current cluster key."""
        pair = self._records.ring.current.join_server
        if self._rebinding is None:
            self._socket.unbind(f"tcp://{self.bound_address}")
        else:
            self._rebinding.cancel()
        self._socket.curve_publickey = pair.public
        self._socket.curve_secretkey = pair.secret
        self._rebind_socket()

    def _rebind_socket(self) -> None:
        self._rebinding = None
        try:
            self._socket.bind(f"tcp://{self.bound_address}")
        except zmq.ZMQError:
            self._rebinding = asyncio.get_running_loop().call_later(REBIND_INTERVAL, self._rebind_socket)

    def _handle_hello(self, route: bytes, frame: zmq.Frame) -> None:
        hello = self._validate_hello(str(frame.get("User-Id")).encode(), frame.bytes)
        if isinstance(hello, JoinRefusal):
            self._send_reply(route, hello)
        elif not hello.join_token and hello.entry.public_key == self._hooks.me().public_key:
            self._send_reply(route, self._answer_own_key(hello.challenge))
        elif not hello.join_token:
            self._send_reply(route, self._admit_node(hello.entry))
        elif len(self._redeeming) >= MAX_REDEEMING:
            self._send_reply(route, JoinRefusal(JoinReason.REFUSED, "too many nodes are joining at once: try again"))
        else:
            self._redeeming.start(self._redeem_token(route, hello))

    def _send_reply(self, route: bytes, answer: Welcome | JoinRefusal) -> None:
        if isinstance(answer, JoinRefusal):
            self.refused += 1
        with contextlib.suppress(zmq.ZMQError):  # the client has gone, or sent a hundred hellos without reading
            self._socket.send_multipart([route, encode(answer)], zmq.NOBLOCK)

    def _validate_hello(self, public_key: bytes, payload: bytes) -> Hello | JoinRefusal:
        """Return the hello if its sender may join, else a refusal.

        The hello must name the key of its connection, prove the cluster key unless it has a token,
        and name no revoked node.
        """
        try:
            hello = decode_hello(payload)
        except DECODE_ERRORS as error:
            return JoinRefusal(JoinReason.VERSION, f"the hello cannot be read: {error}")
        if hello.version != VERSION:
            return JoinRefusal(
                JoinReason.VERSION,
                f"the node speaks join protocol {hello.version}, the mesh {VERSION}: install the mesh's version of "
                "collect-node there, and join with an empty --data-dir",
            )
        if hello.entry.public_key != public_key:
            return JoinRefusal(JoinReason.REFUSED, "the hello names another key than its connection uses")
        proof = self._records.ring.current.compute_proof(public_key)
        if not hello.join_token and not hmac.compare_digest(hello.proof, proof):
            return JoinRefusal(
                JoinReason.WRONG_KEY, "the hello does not prove that its sender has the key of this mesh"
            )
        return self._check_node_not_revoked(hello)

    def _check_node_not_revoked(self, hello: Hello) -> Hello | JoinRefusal:
        try:
            hello.entry.validate()
        except BadRoster as error:
            return JoinRefusal(JoinReason.REFUSED, str(error))
        known = self._records.roster.get_entry(hello.entry.id)
        if known is not None and known.revoked:
            return JoinRefusal(
                JoinReason.REVOKED,
                f"node {known.id} was revoked: run `collect token readmit-node` on a member, or start with a new "
                "data directory",
            )
        return hello

    def _answer_own_key(self, challenge: ProcessReport | None) -> Welcome:
        report, signature = self._hooks.answer_challenge(challenge) if challenge else (None, b"")
        return Welcome(VERSION, self._hooks.me(), [], report=report, signature=signature)

    def _admit_node(self, entry: RosterEntry) -> Welcome | JoinRefusal:
        try:
            changed = self._records.roster.merge_entries([entry.with_verdicts(0)])
        except BadRoster as error:
            return JoinRefusal(JoinReason.REFUSED, str(error))
        if changed:
            self._hooks.on_joined(entry)
        self._hooks.on_welcomed(entry)
        return Welcome(VERSION, self._hooks.me(), self._records.roster.list_entries())

    async def _redeem_token(self, route: bytes, hello: Hello) -> None:
        """Admit a node with a one-time token. The use counts at once, and is on disk before the node is answered."""
        node = hello.entry.id
        try:
            join_token = self._records.join_tokens.redeem_token(hello.join_token, node, time.time())
        except (JoinTokenRefused, BadRoster) as error:
            self._send_reply(route, JoinRefusal(JoinReason.TOKEN, str(error)))
            return
        self._hooks.on_redeemed(join_token)
        answer = self._admit_node(hello.entry)
        if isinstance(answer, Welcome):
            answer = msgspec.structs.replace(answer, key=self._records.ring.current.to_bytes())
        try:
            await asyncio.to_thread(self._hooks.save)
        except OSError as error:
            log.error("cannot save the use of a join token", error=str(error))
            answer = JoinRefusal(JoinReason.REFUSED, "this member cannot write to its disk: try another member")
        self._send_reply(route, answer)

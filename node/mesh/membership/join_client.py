"""Joins a mesh through the join socket of a member.

`join_with_key` makes one attempt with the cluster key, `join_with_token` with a one-time token. `JoinAttempts` decides
which proposed addresses to try and when: one attempt per address at a time, with back-off after failures.
`enroll_with_token` joins with a one-time token before anything else of the node runs. `join_server` describes the
protocol.
"""

import asyncio
import hmac
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import zmq
from zmq.utils.monitor import parse_monitor_message

from node.base.address import BadAddress, find_source_address, join_address, split_address
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.mesh.membership.clone_guard import ProcessReport
from node.mesh.membership.join_server import (
    DECODE_ERRORS,
    VERSION,
    Hello,
    JoinFailed,
    JoinReason,
    JoinRefusal,
    Welcome,
    decode_answer,
    encode,
    sign_answer,
)
from node.mesh.membership.own_address import Admission
from node.mesh.transport.base import Backoff, SyncContext, SyncSocket
from node.security.join_tokens import OneTimeToken
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, KeyPair, load_node_keys, store_cluster_key, unpack_cluster_key
from node.security.roster import ROSTER_FILE, Roster, RosterEntry
from plugins.shared.concurrency import cancel_and_wait

HANDSHAKE_FAILURES = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
)
MAX_RESPONSE_BYTES = 8 * 1024 * 1024
POLL_INTERVAL = 0.005  # seconds
MAX_HANDSHAKE_FAILURES = 2
"""Failed handshakes after which the key is to blame, not the connection."""
CONNECT_TIMEOUT = 3.0
"""Seconds for a TCP connection. A longer wait would keep an attempt busy with hosts that drop packets."""
JOIN_TIMEOUT = 10.0
"""Seconds for a whole attempt: about six round trips including the handshakes, each 0.8 s over a satellite."""

MAX_CONCURRENT_JOINS = 16
MAX_UNTRUSTED_JOINS = 8
"""How many of those attempts may go to addresses that anyone on the network could forge. The rest are for seeds."""
MIN_BACKOFF = 0.2  # seconds
MAX_BACKOFF = 30.0  # seconds
MAX_RECORDED_FAILURES = 64

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class JoinResult:
    """What a node learns when it joins a mesh.

    `server`: the member that answered. `roster`: all members, including the server and this node.
    `report`: the answer to a challenge, if this node's own key has signed it.
    """

    server: RosterEntry
    roster: list[RosterEntry]
    report: ProcessReport | None = None


async def join_with_key(
    context: SyncContext,
    address: str,
    *,
    cluster: ClusterKey,
    pair: KeyPair,
    me: RosterEntry,
    within: float = JOIN_TIMEOUT,
    challenge: ProcessReport | None = None,
) -> JoinResult:
    """Say hello at the join socket at `address` (`host:port`, with a name or an IP address). Raises JoinFailed.

    `pair`: this node's key, which proves that `me` is its own entry. `within`: seconds for the whole attempt. An
    answer from a server without this mesh's key is never read.
    """
    hello = Hello(VERSION, me, cluster.compute_proof(pair.public), challenge=challenge)
    answer = await _send_hello(context, address, (pair, cluster.join_server.public), hello, within)
    is_signed = hmac.compare_digest(answer.signature, sign_answer(pair, challenge, answer.report))
    return JoinResult(answer.entry, answer.roster, answer.report if is_signed else None)


async def join_with_token(
    context: SyncContext, token: OneTimeToken, *, pair: KeyPair, me: RosterEntry, within: float = JOIN_TIMEOUT
) -> tuple[JoinResult, ClusterKey]:
    """Join with a one-time token, at the first of its addresses that accepts it. Also returns the mesh's key.

    Raises JoinFailed with the most informative of the failures.
    """
    failure = JoinFailed(JoinReason.UNREACHABLE, "the join token names no address")
    for address in token.addresses:
        try:
            hello = Hello(VERSION, me, join_token=token.secret)
            answer = await _send_hello(context, address, (pair, token.server_key), hello, within)
            key = unpack_cluster_key(answer.key)
        except JoinFailed as error:
            informative = error.reason not in (JoinReason.UNREACHABLE, JoinReason.NO_ANSWER)
            if informative or failure.reason is JoinReason.UNREACHABLE:
                failure = error
        except ValueError:
            failure = JoinFailed(JoinReason.VERSION, f"{address} sent no key that this version can read: upgrade")
        else:
            return JoinResult(answer.entry, answer.roster), key
    raise failure


async def _send_hello(
    context: SyncContext, address: str, keys: tuple[KeyPair, bytes], hello: Hello, within: float
) -> Welcome:
    """Return the server's welcome. Raises JoinFailed. `keys`: this node's pair, and the join socket's public key."""
    deadline = time.monotonic() + within
    numeric = await _probe_address(address, min(within, CONNECT_TIMEOUT))
    with _connect_client(context, *keys, numeric) as (client, monitor):
        client.send(encode(hello))
        answer = _decode_reply(await _await_reply(client, monitor, address, deadline))
    if isinstance(answer, JoinRefusal):
        known = {reason.value: reason for reason in JoinReason}
        raise JoinFailed(known.get(answer.code, JoinReason.REFUSED), f"{address} refused: {answer.message}")
    return answer


async def _probe_address(address: str, within: float) -> str:
    """Return the numeric form of `address` that accepts connections. Raises JoinFailed."""
    try:
        host, port = split_address(address)
        async with asyncio.timeout(within):
            _, writer = await asyncio.open_connection(host, port)
    except BadAddress as error:
        raise JoinFailed(JoinReason.UNREACHABLE, str(error)) from error
    except TimeoutError as error:
        raise JoinFailed(JoinReason.UNREACHABLE, f"{address} does not answer; does a firewall block it?") from error
    except OSError as error:
        text = error.strerror or str(error)
        raise JoinFailed(JoinReason.UNREACHABLE, f"cannot reach {address}: {text}; is a node running there?") from error
    peer = writer.get_extra_info("peername")
    writer.transport.abort()
    return join_address(peer[0], peer[1])


@contextmanager
def _connect_client(
    context: SyncContext, pair: KeyPair, server_key: bytes, numeric: str
) -> Iterator[tuple[SyncSocket, SyncSocket]]:
    with context.socket(zmq.DEALER, socket_class=zmq.Socket) as client:
        client.linger = 0
        client.maxmsgsize = MAX_RESPONSE_BYTES
        client.ipv6 = numeric.startswith("[")
        client.curve_publickey = pair.public
        client.curve_secretkey = pair.secret
        client.curve_serverkey = server_key
        with client.get_monitor_socket() as monitor:
            client.connect(f"tcp://{numeric}")
            try:
                yield client, monitor
            finally:
                client.disable_monitor()


async def _await_reply(client: SyncSocket, monitor: SyncSocket, address: str, deadline: float) -> bytes:
    """Wait for the answer, polling every few milliseconds. Joins are rare, and this can be cancelled at any point.

    A single failed handshake may be a broken connection. libzmq then retries automatically.
    """
    failed = 0
    while time.monotonic() < deadline:
        try:
            return client.recv(zmq.NOBLOCK)
        except zmq.Again:
            failed += _has_handshake_failed(monitor)
            if failed == MAX_HANDSHAKE_FAILURES:
                raise JoinFailed(
                    JoinReason.WRONG_KEY,
                    f"{address} refused the key: it belongs to another mesh, it is not a join port, or the "
                    "mesh's key was rotated; copy the key file from a member of the mesh that you want to join, or get "
                    "a new token there. A seed needs no port, or else the mesh port (8701), not that of HTTP. "
                    "If the network was just interrupted, try again first: a broken connection looks the same",
                ) from None
        await asyncio.sleep(POLL_INTERVAL)
    raise JoinFailed(JoinReason.NO_ANSWER, f"{address} accepts connections but is not a collect-node join port")


def _has_handshake_failed(monitor: SyncSocket) -> bool:
    try:
        return parse_monitor_message(monitor.recv_multipart(zmq.NOBLOCK))["event"] in HANDSHAKE_FAILURES
    except zmq.Again:
        return False


def _decode_reply(payload: bytes) -> Welcome | JoinRefusal:
    try:
        return decode_answer(payload)
    except DECODE_ERRORS as error:
        raise JoinFailed(
            JoinReason.VERSION, f"the mesh's answer cannot be read ({error}): upgrade the older node"
        ) from error


class JoinAttempts:
    """Decides which join addresses to try, and when, on one loop. `me`: this node's entry. `on_met` gets answers.

    `on_own_id` gets each address at which this node's id answers: it leads back here, or to a clone.
    """

    def __init__(
        self,
        context: SyncContext,
        ring: KeyRing,
        *,
        pair: KeyPair,
        me: Callable[[], RosterEntry],
        rng: random.Random,
        on_met: Callable[[JoinResult], None],
        on_own_id: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._context = context
        self._ring = ring
        self._pair = pair
        self._me = me
        self._on_met = on_met
        self._on_own_id = on_own_id
        self._backoff: Backoff[str] = Backoff(first=MIN_BACKOFF, limit=MAX_BACKOFF, rng=rng)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._untrusted: set[str] = set()
        self._own_addresses: set[str] = set()
        self.failures: dict[str, str] = {}
        """join address -> why the last attempt there failed, for people; bounded"""
        self.admitted_by = ""
        """join address of the member that last admitted this node"""
        self.admission: Admission | None = None

    def try_join(self, addresses: tuple[str, ...], *, untrusted: bool = False) -> None:
        """Say hello at the first of `addresses` that answers. Skips this node's own, and those tried too recently.

        `untrusted`: anyone on the network could have made these addresses up.
        """
        key = addresses[0]
        if untrusted:
            has_capacity = len(self._untrusted) < MAX_UNTRUSTED_JOINS
        else:
            has_capacity = len(self._tasks) < MAX_CONCURRENT_JOINS
        if key in self._tasks or not has_capacity:
            return
        if not self._own_addresses.isdisjoint(addresses) or not self._backoff.is_ready(key, time.monotonic()):
            return

        task = self._tasks[key] = asyncio.create_task(self._try_addresses(addresses, untrusted=untrusted))
        if untrusted:
            self._untrusted.add(key)
        task.add_done_callback(lambda _: self._on_attempt_done(key))

    def _on_attempt_done(self, key: str) -> None:
        self._tasks.pop(key, None)
        self._untrusted.discard(key)

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks.values())

    async def _try_addresses(self, addresses: tuple[str, ...], *, untrusted: bool) -> None:
        for address in addresses:
            try:
                answer = await join_with_key(
                    self._context, address, cluster=self._ring.current, pair=self._pair, me=self._me()
                )
            except JoinFailed as error:
                self._record_failure(address, error, untrusted=untrusted)
                continue
            self._backoff.record_success(addresses[0])
            self.failures.pop(address, None)
            if answer.server.id == self._me().id:
                self._own_addresses.add(address)
                self._on_own_id(address)
            else:
                self._record_admission(address)
                self._on_met(answer)
            return
        self._backoff.record_failure(addresses[0], time.monotonic())

    def _record_admission(self, address: str) -> None:
        self.admitted_by = address
        source = find_source_address(address)
        if source not in ("", split_address(address)[0]):
            self.admission = Admission(source, read_boottime())

    def _record_failure(self, address: str, error: JoinFailed, *, untrusted: bool) -> None:
        """Warn of a refusal once. A seed that is not up yet, or an untrusted address, is no reason to warn."""
        repeated = self.failures.get(address) == str(error)
        if repeated or len(self.failures) < (MAX_RECORDED_FAILURES // 2 if untrusted else MAX_RECORDED_FAILURES):
            self.failures[address] = str(error)
        if repeated or untrusted or error.reason in (JoinReason.UNREACHABLE, JoinReason.NO_ANSWER):
            log.debug("cannot join here", address=address, error=str(error))
        else:
            log.warning("cannot join here", address=address, reason=error.reason.value, error=str(error))


async def enroll_with_token(data_dir: Path, name: str, token: OneTimeToken) -> ClusterKey:
    """Join with this directory's node key. On return the directory holds the cluster key and the roster.

    Raises JoinFailed; you can then try again with this token or another. Until it expires, the token stays valid
    for this node key, so a crash halfway does no harm.
    """
    keys = load_node_keys(data_dir)
    context: SyncContext = zmq.Context()
    try:
        answer, cluster = await join_with_token(
            context,
            token,
            pair=keys.pair,
            me=RosterEntry(public_key=keys.pair.public, name=name),
        )
    finally:
        context.destroy(linger=0)
    roster = Roster.load(data_dir / ROSTER_FILE)
    roster.merge_entries(answer.roster)
    roster.save()
    store_cluster_key(data_dir, cluster)
    return cluster

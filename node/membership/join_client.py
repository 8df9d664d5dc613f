"""Joins a mesh through the join socket of a member.

`introduce` makes one attempt with the cluster key, `redeem` with a one-time token. `Introductions` decides which
proposed addresses to try and when: one attempt per address at a time, with back-off after failures. `enter` joins
with a one-time token before anything else of the node runs. `join_server` describes the protocol.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import zmq
from structlog import get_logger
from zmq.utils.monitor import parse_monitor_message

from node.address import BadAddress, join, split
from node.membership.join_server import (
    UNREADABLE,
    VERSION,
    Hello,
    JoinFailed,
    JoinReason,
    Refusal,
    Welcome,
    decode_answer,
    encode,
)
from node.security.join_tokens import OneTimeToken
from node.security.keyring import KeyRing
from node.security.keys import ClusterKey, Pair, load_keys, store_cluster_key, unpack_cluster_key
from node.security.roster import ROSTER_FILE, Entry, Roster
from node.transport.base import Backoff, SyncContext, SyncSocket

HANDSHAKE_FAILURES = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
)
ANSWER_LIMIT = 8 * 1024 * 1024
POLL = 0.005  # seconds
FAILURES = 2
"""Failed handshakes after which the key is to blame, not the connection."""
CONNECT_WITHIN = 3.0
"""Seconds for a TCP connection. A longer wait would keep an attempt busy with hosts that drop packets."""
WITHIN = 10.0
"""Seconds for a whole attempt: about six round trips including the handshakes, each 0.8 s over a satellite."""

MAX_AT_ONCE = 16
MAX_GUESSES = 8
"""How many of those attempts may go to addresses that anyone on the network could forge. The rest are for seeds."""
FIRST_PAUSE = 0.2  # seconds
LONGEST_PAUSE = 30.0  # seconds
MAX_FAILURES = 64

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class JoinAnswer:
    """`server`: the member that answered. `roster`: all members, including the server and this node."""

    server: Entry
    roster: list[Entry]


async def introduce(
    context: SyncContext, address: str, *, cluster: ClusterKey, pair: Pair, me: Entry, within: float = WITHIN
) -> JoinAnswer:
    """Say hello at the join socket at `address` (`host:port`, with a name or an IP address). Raises JoinFailed.

    `pair`: this node's key, which proves that `me` is its own entry. `within`: seconds for the whole attempt. An
    answer from a server without this mesh's key is never read.
    """
    hello = Hello(VERSION, me, cluster.proof(pair.public))
    answer = await _send_hello(context, address, (pair, cluster.join_server.public), hello, within)
    return JoinAnswer(answer.entry, answer.roster)


async def redeem(
    context: SyncContext, token: OneTimeToken, *, pair: Pair, me: Entry, within: float = WITHIN
) -> tuple[JoinAnswer, ClusterKey]:
    """Join with a one-time token, at the first of its addresses that accepts it. Returns the
    mesh's key with the answer.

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
            return JoinAnswer(answer.entry, answer.roster), key
    raise failure


async def _send_hello(
    context: SyncContext, address: str, keys: tuple[Pair, bytes], hello: Hello, within: float
) -> Welcome:
    """Return the server's welcome. Raises JoinFailed. `keys`: this node's pair, and the join socket's public key."""
    deadline = time.monotonic() + within
    numeric = await _reachable(address, min(within, CONNECT_WITHIN))
    with _client(context, *keys, numeric) as (client, monitor):
        client.send(encode(hello))
        answer = _read(await _reply(client, monitor, address, deadline))
    if isinstance(answer, Refusal):
        known = {reason.value: reason for reason in JoinReason}
        raise JoinFailed(known.get(answer.code, JoinReason.REFUSED), f"{address} refused: {answer.message}")
    return answer


async def _reachable(address: str, within: float) -> str:
    """Return the numeric form of `address` that accepts connections. Raises JoinFailed."""
    try:
        host, port = split(address)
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
    return join(peer[0], peer[1])


@contextmanager
def _client(
    context: SyncContext, pair: Pair, server_key: bytes, numeric: str
) -> Iterator[tuple[SyncSocket, SyncSocket]]:
    with context.socket(zmq.DEALER, socket_class=zmq.Socket) as client:
        client.linger = 0
        client.maxmsgsize = ANSWER_LIMIT
        client.ipv6 = numeric.startswith("[")
        client.curve_publickey, client.curve_secretkey = pair.public, pair.secret
        client.curve_serverkey = server_key
        with client.get_monitor_socket() as monitor:
            client.connect(f"tcp://{numeric}")
            try:
                yield client, monitor
            finally:
                client.disable_monitor()


async def _reply(client: SyncSocket, monitor: SyncSocket, address: str, deadline: float) -> bytes:
    """Wait for the answer, polling every few milliseconds. Joins are rare, and this can be cancelled at any point.

    A single failed handshake may be a broken connection. libzmq then retries automatically.
    """
    failed = 0
    while time.monotonic() < deadline:
        try:
            return client.recv(zmq.NOBLOCK)
        except zmq.Again:
            failed += _failed(monitor)
            if failed == FAILURES:
                raise JoinFailed(
                    JoinReason.WRONG_KEY,
                    f"{address} refused the key: it belongs to another mesh, it is not a join port, or the "
                    "mesh's key was rotated; get a new token from a member of the mesh that you want to join",
                ) from None
        await asyncio.sleep(POLL)
    raise JoinFailed(JoinReason.NO_ANSWER, f"{address} accepts connections but is not a collect-node join port")


def _failed(monitor: SyncSocket) -> bool:
    try:
        return parse_monitor_message(monitor.recv_multipart(zmq.NOBLOCK))["event"] in HANDSHAKE_FAILURES
    except zmq.Again:
        return False


def _read(payload: bytes) -> Welcome | Refusal:
    try:
        return decode_answer.decode(payload)
    except UNREADABLE as error:
        raise JoinFailed(
            JoinReason.VERSION, f"the mesh's answer cannot be read ({error}): upgrade the older node"
        ) from error


class Introductions:
    """Decides which join addresses to try, and when. Used on one loop. `me`: returns this node's entry. `on_met`:
    called with each answer.
    """

    def __init__(
        self,
        context: SyncContext,
        ring: KeyRing,
        *,
        pair: Pair,
        me: Callable[[], Entry],
        rng: random.Random,
        on_met: Callable[[JoinAnswer], None],
    ) -> None:
        self._context = context
        self._ring = ring
        self._pair = pair
        self._me = me
        self._on_met = on_met
        self._backoff: Backoff[str] = Backoff(first=FIRST_PAUSE, limit=LONGEST_PAUSE, rng=rng)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._guesses: set[str] = set()
        self._ourselves: set[str] = set()
        self.failures: dict[str, str] = {}
        """join address -> why the last attempt there failed, for people; bounded"""
        self.welcomed = ""
        """join address of the member that last admitted this node"""

    def greet(self, addresses: tuple[str, ...], *, guess: bool = False) -> None:
        """Say hello at the first of `addresses` that answers. Skips addresses of this node and
        those tried too recently.

        `guess`: anyone on the network could have made these addresses up.
        """
        key = addresses[0]
        room = len(self._guesses) < MAX_GUESSES if guess else len(self._tasks) < MAX_AT_ONCE
        busy = key in self._tasks or not room
        if busy or not self._ourselves.isdisjoint(addresses) or not self._backoff.ready(key, time.monotonic()):
            return
        task = asyncio.ensure_future(self._try(addresses, guess=guess))
        self._tasks[key] = task
        if guess:
            self._guesses.add(key)
        task.add_done_callback(lambda _: self._done(key))

    def _done(self, key: str) -> None:
        self._tasks.pop(key, None)
        self._guesses.discard(key)

    async def close(self) -> None:
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _try(self, addresses: tuple[str, ...], *, guess: bool) -> None:
        for address in addresses:
            try:
                answer = await introduce(
                    self._context, address, cluster=self._ring.current, pair=self._pair, me=self._me()
                )
            except JoinFailed as error:
                self._report(address, error, guess=guess)
                continue
            self._backoff.succeeded(addresses[0])
            self.failures.pop(address, None)
            if answer.server.id == self._me().id:
                self._ourselves.add(address)
            else:
                self.welcomed = address
                self._on_met(answer)
            return
        self._backoff.failed(addresses[0], time.monotonic())

    def _report(self, address: str, error: JoinFailed, *, guess: bool) -> None:
        """Log a refusal once, as a warning. A seed that is not up yet or a wrong guess is no reason to warn."""
        repeated = self.failures.get(address) == str(error)
        if repeated or len(self.failures) < (MAX_FAILURES // 2 if guess else MAX_FAILURES):
            self.failures[address] = str(error)
        if repeated or guess or error.reason in (JoinReason.UNREACHABLE, JoinReason.NO_ANSWER):
            log.debug("cannot join here", address=address, error=str(error))
        else:
            log.warning("cannot join here", address=address, reason=error.reason.value, error=str(error))


async def enter(data_dir: Path, name: str, token: OneTimeToken) -> ClusterKey:
    """Join with this directory's node key. On return the directory holds the cluster key and the roster.

    Raises JoinFailed; you can then try again with this token or another. Until it expires, the token stays valid
    for this node key, so a crash halfway does no harm.
    """
    keys = load_keys(data_dir)
    context: SyncContext = zmq.Context()
    try:
        me = Entry(public_key=keys.pair.public, name=name)
        answer, cluster = await redeem(context, token, pair=keys.pair, me=me)
    finally:
        context.destroy(linger=0)
    roster = Roster.load(data_dir / ROSTER_FILE)
    roster.join(answer.roster)
    roster.save()
    store_cluster_key(data_dir, cluster)
    return cluster

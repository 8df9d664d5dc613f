"""How a browser proves that it may use the API: a session, which stands for the token that opened it.

The session has two halves. The browser keeps one in a cookie that no script can read. The page keeps the other, the
key, and sends it in a header, which a page from another origin cannot do. A cookie alone grants no access: browsers
send it to every port of the host, and with requests that another page on this host has made.

`collect open` asks for a code, which stands for the token in one request.

A session or a code exists only in the memory of its issuer, and the key or the code begins with that node's id. Behind
a load balancer, the other nodes ask the issuer on every request and cache nothing. So a sign-out holds everywhere at
once, and a code works only once even during a network partition. In return, a session ends when its issuer stops.

Nodes keep and exchange only hashes: the *digest* of a session or a code, and the *verifier* of its token.
"""

import asyncio
import hashlib
import secrets
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple, TypeVar

from aiohttp import web

from gossip.identity import NodeId
from node.api.connections import CONNECTIONS
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.problems import Refused, build_refusal
from node.runtime.calls import NoAnswer, Rpc

T = TypeVar("T")

HEADER = "X-Collect-Session"
CODE_TTL = 120.0
"""Seconds for which a code is valid."""
SESSION_TTL = 12 * 3600.0
"""Seconds without a request after which a session ends."""
MAX_SESSIONS = 1000
"""Maximum sessions, and maximum codes. A new one replaces the oldest of the token that has the most."""
ISSUER_TIMEOUT = 5.0
"""Seconds to wait for the answer of an issuer."""
STREAM_CHECK_INTERVAL = 1.0
"""Seconds between two checks of the session of an open stream."""


class RedeemCode(Call[bytes | None], name="sign-in-redeem"):
    """Any node -> the issuer: use up a code. Answer: the verifier of its token, or None if the code is not valid."""

    digest: bytes


class RenewSession(Call[bytes | None], name="sign-in-renew"):
    """Any node -> the issuer: prolong a session. Answer: the verifier of its token, or None if it has ended."""

    digest: bytes


class EndSession(Call[None], name="sign-in-end"):
    """Any node -> the issuer: the browser signs out."""

    digest: bytes


class SessionGrant(NamedTuple):
    """What an issuer keeps of a session or a code: the verifier of the token, and the time of its expiry."""

    verifier: bytes
    until: float


class SessionProof(NamedTuple):
    """The session that a request claims to have."""

    issuer: NodeId
    digest: bytes


class SessionStore:
    """The sessions and codes that this node has issued, by their digests."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._codes: dict[bytes, SessionGrant] = {}
        self._sessions: dict[bytes, SessionGrant] = {}

    def issue_code(self, verifier: bytes) -> str:
        """Issue a single-use code that stands for the token with this verifier."""
        code = self._generate_secret()
        _store_grant(self._codes, _compute_digest(code), SessionGrant(verifier, read_boottime() + CODE_TTL))
        return code

    def open_session(self, verifier: bytes) -> tuple[str, str]:
        """Open a session for the token with this verifier. Returns the cookie and the key."""
        cookie = secrets.token_urlsafe(32)
        key = self._generate_secret()
        _store_grant(
            self._sessions, _compute_digest(cookie, key), SessionGrant(verifier, read_boottime() + SESSION_TTL)
        )
        return cookie, key

    def _generate_secret(self) -> str:
        return f"{self._me}.{secrets.token_urlsafe(32)}"

    @handles
    async def _redeem_code(self, call: RedeemCode) -> bytes | None:
        grant = self._codes.pop(call.digest, None)
        return grant.verifier if grant and read_boottime() < grant.until else None

    @handles
    async def _renew_session(self, call: RenewSession) -> bytes | None:
        grant = self._sessions.get(call.digest)
        now = read_boottime()
        if grant is None or now >= grant.until:
            return None
        self._sessions[call.digest] = grant._replace(until=now + SESSION_TTL)
        return grant.verifier

    @handles
    async def _end_session(self, call: EndSession) -> None:
        self._sessions.pop(call.digest, None)


class SessionClients:
    """Checks the sessions and codes of requests with their issuers. `get_live_nodes`: the live members."""

    def __init__(self, rpc: Rpc, get_live_nodes: Callable[[], Collection[NodeId]]) -> None:
        self._rpc = rpc
        self._get_live_nodes = get_live_nodes
        self._reading: dict[web.RequestHandler, tuple[web.Request, SessionProof]] = {}

    def forget_connection(self, request: web.Request) -> None:
        """Forget the connection's previous session: a proxy sends the requests of several browsers over it."""
        self._reading.pop(request.protocol, None)

    async def redeem_code(self, code: str) -> bytes:
        """Use up a code, and return the verifier of its token. Raises Refused 401, 503."""
        verifier = await self._fetch_verifier(_get_issuer(code), RedeemCode(_compute_digest(code)))
        if verifier is None:
            raise build_refusal(401, "unauthorized", "this link was used, or is too old: run `collect open` again")
        return verifier

    async def check_session(self, request: web.Request, proof: SessionProof) -> bytes:
        """Return the verifier of the token of the request's session. Raises Refused 401, 503."""
        verifier = await self._fetch_verifier(proof.issuer, RenewSession(proof.digest))
        if verifier is None and self._is_gone(proof.issuer):
            raise build_session_end("the node that signed you in was stopped, or cannot be reached")
        if verifier is None:
            idle = f"it was not used for {SESSION_TTL / 3600:.0f} hours"
            raise build_session_end(f"{idle}, you have signed out, or the node that signed you in was restarted")
        if request.method == "GET":
            self._reading[request.protocol] = request, proof
        return verifier

    async def _fetch_verifier(self, issuer: NodeId, call: Call[bytes | None]) -> bytes | None:
        if self._is_gone(issuer):
            return None
        return await ask_issuer(self._rpc, issuer, call)

    def _is_gone(self, issuer: NodeId) -> bool:
        return issuer != self._rpc.me and issuer not in self._get_live_nodes()

    async def disconnect_ended_sessions_forever(self) -> None:
        """End the streams of sessions that have ended, for as long as the node runs."""
        while True:
            earlier = list(self._reading.values())  # an ordinary request is answered before it would be checked
            await asyncio.sleep(STREAM_CHECK_INTERVAL)
            self._reading = {
                connection: (request, proof)
                for connection, (request, proof) in self._reading.items()
                if connection in request.app[CONNECTIONS].busy
            }
            await asyncio.gather(*(self._check_stream(request, proof) for request, proof in earlier))

    async def _check_stream(self, request: web.Request, proof: SessionProof) -> None:
        if not self._is_reading(request):
            return
        try:
            verifier = await self._fetch_verifier(proof.issuer, RenewSession(proof.digest))
        except Refused:
            return  # the issuer will answer again, or be declared dead
        if verifier is None and self._is_reading(request) and request.transport is not None:
            request.transport.abort()

    def _is_reading(self, request: web.Request) -> bool:
        latest, _ = self._reading.get(request.protocol, (None, None))
        return latest is request


async def ask_issuer(rpc: Rpc, issuer: NodeId, call: Call[T]) -> T:
    """Return the answer of an issuer. Raises Refused 503 without one, because the session may still be valid."""
    try:
        return await rpc.call_node(issuer, call, timeout=ISSUER_TIMEOUT)
    except (NoAnswer, Refused):
        detail = "the node that signed you in does not answer: try again in a few seconds"
        raise build_refusal(503, "issuer-unreachable", detail, retry_after=1) from None


def build_session_end(reason: str) -> Refused:
    """Build the refusal whose text the sign-in form shows."""
    return build_refusal(401, "session-ended", f"your session has ended: {reason}. Sign in again")


def is_signed_out_page(request: web.Request, response: web.StreamResponse) -> bool:
    """Check whether the web page has only learned that it must show the sign-in form. It has tried no token or code."""
    scheme = request.headers.get("Authorization", "").partition(" ")[0].lower()
    return response.status == 401 and HEADER in request.headers and scheme not in ("bearer", "code")


def read_session_proof(request: web.Request) -> SessionProof | None:
    """Read the session from the cookie and the key of a request. None if one of them is missing."""
    key = request.headers.get(HEADER, "")
    issuer = _get_issuer(key)
    cookie = request.cookies.get(get_cookie_name(issuer))
    return SessionProof(issuer, _compute_digest(cookie, key)) if cookie else None


def get_cookie_name(issuer: NodeId) -> str:
    """Return a name specific to the issuer, because a browser sends the cookies of all nodes on a host to each."""
    return f"collect-{issuer}"


def _get_issuer(secret: str) -> NodeId:
    return NodeId(secret.rpartition(".")[0])


def _compute_digest(*parts: str) -> bytes:
    return hashlib.sha256("\n".join(parts).encode("utf-8", "surrogateescape")).digest()


def _store_grant(grants: dict[bytes, SessionGrant], digest: bytes, grant: SessionGrant) -> None:
    now = read_boottime()
    for expired in [key for key, other in grants.items() if now >= other.until]:
        del grants[expired]
    while len(grants) >= MAX_SESSIONS:
        greediest = Counter(other.verifier for other in grants.values()).most_common(1)[0][0]
        del grants[next(key for key, other in grants.items() if other.verifier == greediest)]
    grants[digest] = grant

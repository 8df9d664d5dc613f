"""How a browser proves that it may use the API: a session, which stands for the token that opened it.

The session has two halves. The browser keeps one in a cookie that no script can read. The page keeps the other and
sends it in a header, which a page from another origin cannot do. A cookie alone grants no access: browsers send it to
every port of the host, and with requests that another page on this host has made.

`collect open` asks for a code, which stands for the token in one request.
"""

import hmac
import secrets
from collections import Counter
from typing import NamedTuple

from aiohttp import web

from node.api.context import CONTEXT
from node.clock import read_boottime

HEADER = "X-Collect-Session"
CODE_TTL = 120.0
"""Seconds for which a code is valid."""
SESSION_TTL = 12 * 3600.0
"""Seconds without a request after which a session ends."""
MAX_SESSIONS = 1000
"""Maximum sessions, and maximum codes. A new one replaces the oldest of the token that has the most."""


class Session(NamedTuple):
    """The session of a browser. `authorization`: the header that it stands for. `until`: when it ends."""

    page_half: str
    authorization: str
    until: float


class Sessions:
    """The sessions and codes of one node, kept in memory."""

    def __init__(self) -> None:
        self._codes: dict[str, Session] = {}
        self._open: dict[str, Session] = {}

    def issue_code(self, request: web.Request) -> str:
        """Issue a single-use code that stands for this request's token."""
        return _store_session(self._codes, Session("", self.get_authorization(request), read_boottime() + CODE_TTL))

    def open(self, request: web.Request) -> tuple[str, str]:
        """Open a session for this request's token. Returns the cookie's half and the page's half."""
        page_half = secrets.token_urlsafe(32)
        session = Session(page_half, self.get_authorization(request), read_boottime() + SESSION_TTL)
        return _store_session(self._open, session), page_half

    def close(self, cookie: str) -> None:
        self._open.pop(cookie, None)

    def get_authorization(self, request: web.Request) -> str:
        """Return the `Authorization` header of this request, or the header that its code or session stands for."""
        if AUTHORIZATION not in request:
            request[AUTHORIZATION] = self._resolve_authorization(request)
        return request[AUTHORIZATION]

    def _resolve_authorization(self, request: web.Request) -> str:
        given = request.headers.get("Authorization", "")
        scheme, _, code = given.partition(" ")
        if scheme.lower() == "code":
            session = self._codes.pop(code.strip(), None)
            return session.authorization if session and read_boottime() < session.until else ""
        return given or self._resolve_session(request)

    def _resolve_session(self, request: web.Request) -> str:
        cookie = request.cookies.get(get_cookie_name(request), "")
        session = self._open.get(cookie)
        now = read_boottime()
        sent = request.headers.get(HEADER, "").encode("utf-8", "surrogateescape")
        if session is None or now >= session.until or not hmac.compare_digest(sent, session.page_half.encode()):
            return ""
        self._open[cookie] = session._replace(until=now + SESSION_TTL)
        return session.authorization


SESSIONS = web.AppKey("sessions", Sessions)
AUTHORIZATION = web.RequestKey("authorization", str)


def get_cookie_name(request: web.Request) -> str:
    """Return a name specific to this node, because a browser sends the cookies of all nodes on a host to each."""
    return f"collect-{request.app[CONTEXT].node_id}"


def _store_session(sessions: dict[str, Session], session: Session) -> str:
    """Store the session under a new secret, and return the secret."""
    now = read_boottime()
    for key in [key for key, other in sessions.items() if now >= other.until]:
        del sessions[key]
    while len(sessions) >= MAX_SESSIONS:
        greediest = Counter(other.authorization for other in sessions.values()).most_common(1)[0][0]
        del sessions[next(key for key, other in sessions.items() if other.authorization == greediest)]
    secret = secrets.token_urlsafe(32)
    sessions[secret] = session
    return secret

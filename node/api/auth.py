"""Every request needs a token, except for open routes: the API token, or an access token (`node.api.access`). A
browser has a session instead, which stands for its token (`node.api.sessions`).

A node derives the API token from the mesh key. So one token works on all nodes of the mesh, and `collect`
can switch to another node when one fails. The node writes it to `api.token` in its data directory, which only its own
user can read. `http.token_file` replaces it. A new mesh key or a changed `http.token_file` takes effect within seconds.
"""

import asyncio
import hashlib
import hmac
import logging
import re
from collections.abc import Callable
from pathlib import Path

from aiohttp import web

from collect_node.platform.files import get_permissions
from collect_node.schema.access import ROLES
from node.api.access import TokenClients, explain_unknown_token, require_role, require_scope
from node.api.context import CALLER, VERIFIER, Caller
from node.api.route import get_route
from node.api.sessions import HEADER, SessionClients, build_session_end, read_session_proof
from node.base.clock import read_boottime
from node.base.data_directory import CannotStart
from node.base.problems import Refused, build_refusal
from node.security.access_tokens import PREFIX, hash_access_token
from node.security.keys import ClusterKey
from state.storage.durable import replace_file

TOKEN_FILE = "api.token"  # noqa: S105 -- a file name
REFRESH_INTERVAL = 2.0
"""Seconds between two checks of the token's source."""
WARNING_INTERVAL = 10.0
"""Seconds between two log lines about wrong tokens."""
OWNER = Caller(TOKEN_FILE, ROLES[-1])
"""The identity of a client that sends the API token."""
_NO_CREDENTIALS = (
    "this node needs its token: send Authorization: Bearer TOKEN. The token is in the file api.token of "
    "the node's data directory; `collect` finds it if it runs as the same user"
)
_TOKEN = re.compile(r"[\x21-\x7e]{16,}")

log = logging.getLogger(__name__)


class TokenFileError(CannotStart):
    """`http.token_file` cannot be used. The message says why and what to do."""


class ApiToken:
    """The API token, which has all rights. Raises TokenFileError if the given file holds no token.

    Args:
        given: `http.token_file`. Without it, the token is derived from `key()` and written to the data directory.
        bearers: The clients with access tokens.
        browsers: The clients with sessions.

    """

    def __init__(
        self,
        data_dir: Path,
        given: Path | None,
        key: Callable[[], ClusterKey],
        bearers: TokenClients,
        browsers: SessionClients,
    ) -> None:
        self.path = given or data_dir / TOKEN_FILE
        self._token_file = given
        self._key = key
        self._bearers = bearers
        self._browsers = browsers
        self._value = ""
        self._verifier = b""
        self._next_warning_at = 0.0
        self._reload_token()

    def _reload_token(self) -> None:
        if self._token_file is not None:
            value = read_token(self._token_file)
        else:
            value = derive_api_token(self._key())
            if value != self._value:
                replace_file(self.path, f"{value}\n".encode())
        self._value = value
        self._verifier = hash_access_token(value)

    async def reload_forever(self) -> None:
        """Look for a new token for as long as the node runs. If it cannot be read or written, the old one stays."""
        while True:
            await asyncio.sleep(REFRESH_INTERVAL)
            try:
                self._reload_token()
            except (TokenFileError, OSError) as error:
                log.warning("the API keeps its old token: %s", error)

    async def authorize_request(self, request: web.Request) -> None:
        """Refuse a request unless it has a valid token with a sufficient role."""
        self._bearers.forget_connection(request)
        self._browsers.forget_connection(request)
        header = request.headers.get("Authorization", "").encode("utf-8", "surrogateescape")
        if hmac.compare_digest(header, f"Bearer {self._value}".encode()):  # a shortcut: the owner may do everything
            request[CALLER] = OWNER
            request[VERIFIER] = self._verifier
            return

        route = get_route(request)
        try:
            request[CALLER] = await self._identify_caller(request)
        except Refused as refused:
            if route is not None and route.open:
                return
            if refused.problem.status == 401:
                self._log_wrong_token(request)
            raise
        if route is not None and not route.open:
            require_scope(request, route)
            require_role(request[CALLER], route)

    async def _identify_caller(self, request: web.Request) -> Caller:
        """Return the owner of the request's token, code or session. Raises Refused 401, 503."""
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        given = given.strip()
        request[VERIFIER] = verifier = await self._find_verifier(request, scheme.lower(), given)
        if hmac.compare_digest(verifier, self._verifier):
            return OWNER
        is_browser = scheme.lower() != "bearer"
        if (caller := self._bearers.identify_caller(request, verifier, is_browser=is_browser)) is not None:
            return caller

        if is_browser:
            raise build_session_end("this node does not accept the token with which you signed in")
        detail = explain_unknown_token(given) if given.startswith(PREFIX) else _NO_CREDENTIALS
        raise build_refusal(401, "unauthorized", detail)

    async def _find_verifier(self, request: web.Request, scheme: str, given: str) -> bytes:
        """Return the hash of the token that the request sends or stands for. `scheme`, `given`: its Authorization."""
        if scheme == "bearer":
            return hash_access_token(given)
        if scheme == "code":
            return await self._browsers.redeem_code(given)
        # Any other scheme is meant for a proxy in front of the node, such as its Basic authentication.
        if (proof := read_session_proof(request)) is not None:
            return await self._browsers.check_session(request, proof)
        if request.headers.get(HEADER):
            raise build_session_end("the browser has dropped its cookie, for example because it was closed")
        raise build_refusal(401, "unauthorized", _NO_CREDENTIALS)

    def _log_wrong_token(self, request: web.Request) -> None:
        if request.headers.get("Authorization") and read_boottime() >= self._next_warning_at:
            self._next_warning_at = read_boottime() + WARNING_INTERVAL
            log.warning("a client at %s sent a wrong token", request.remote)


def derive_api_token(key: ClusterKey) -> str:
    """Derive the API token of a mesh. It does not reveal the key."""
    return hashlib.blake2b(key.secret, digest_size=24, person=b"api-token").hexdigest()


def read_token(path: Path) -> str:
    """Read the token from a file of one line. Raises TokenFileError if it is unfit for a header or easy to guess."""
    try:
        text = path.read_text("ascii").strip()
    except OSError as error:
        raise TokenFileError(f"http.token_file {path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        text = ""
    if not _TOKEN.fullmatch(text):
        raise TokenFileError(
            f"http.token_file {path} holds no token: it must be one line of at least 16 visible ASCII characters "
            f"without a space; `openssl rand -hex 32 > {path}` makes one"
        )
    if get_permissions(path.stat()) & 0o007:
        log.warning("others can read the token of the API: chmod 600 %s", path)
    return text
